//! The loads: between two ends, for a time, to a number.

mod bulk;
mod connections;
mod latency;
mod mix;
mod packets;
mod round_trip;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use anyhow::Result;

use crate::lab::{Netns, checks::allow_big_tcp};

/// Whatever waits for a packet gives up after this: it was lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(200);
/// No step of a load takes longer, unless the path is broken.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// Between whom.
#[derive(Debug, Clone, Copy)]
pub struct LoadPath<'a> {
    pub client: &'a Netns,
    pub server: &'a Netns,
    /// Of the server.
    pub address: IpAddr,
    /// What connections and datagrams go to in its place. The server has the same port then.
    pub service: Option<SocketAddr>,
}

impl LoadPath<'_> {
    fn bind_address(self) -> (IpAddr, u16) {
        (self.address, self.service.map_or(0, |it| it.port()))
    }
}

/// What came out.
#[derive(Debug, Clone, Default)]
pub struct Measurement {
    /// In the unit of the load.
    pub value: f64,
    /// By name with its unit.
    pub details: BTreeMap<&'static str, f64>,
}

/// A kind of traffic.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "kebab-case")]
pub enum Load {
    /// One iperf3 TCP stream, in bit/s.
    #[value(name = "tcp-1")]
    Tcp1,
    /// Eight iperf3 TCP streams, in bit/s.
    #[value(name = "tcp-8")]
    Tcp8,
    /// One TCP stream with GSO packets of up to 192 KiB, in bit/s. Runs only when selected; list it last.
    BigTcp,
    /// 64-byte UDP datagrams received per second.
    #[value(name = "udp-64")]
    Udp64,
    /// UDP datagrams of about 1,400 bytes received per second.
    #[value(name = "udp-1400")]
    Udp1400,
    /// Round trips per second with 64-byte messages on one TCP connection.
    TcpRoundTrip,
    /// Round trips per second with 64-byte UDP datagrams.
    UdpRoundTrip,
    /// Sequential TCP connections per second, each with one request and one response.
    Connections,
    /// A TCP stream, connections and UDP round trips at the same time, in round trips per second.
    Mix,
}

impl Load {
    /// All of them, in the order in which they run.
    pub const ALL: [Self; 8] = [
        Self::Tcp1,
        Self::Tcp8,
        Self::Udp64,
        Self::Udp1400,
        Self::TcpRoundTrip,
        Self::UdpRoundTrip,
        Self::Connections,
        Self::Mix,
    ];

    /// As in the samples.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp1 => "tcp-1",
            Self::Tcp8 => "tcp-8",
            Self::BigTcp => "big-tcp",
            Self::Udp64 => "udp-64",
            Self::Udp1400 => "udp-1400",
            Self::TcpRoundTrip => "tcp-round-trip",
            Self::UdpRoundTrip => "udp-round-trip",
            Self::Connections => "connections",
            Self::Mix => "mix",
        }
    }

    /// Instructions for one of its units, where time counts them: the fewest of some rounds. What else the guest has to do
    /// now and then only adds to it.
    pub fn min_instruction_cost(
        self,
        path: &LoadPath<'_>,
        rounds: u32,
        duration: Duration,
    ) -> Result<f64> {
        (0..rounds).try_fold(f64::MAX, |cost, _| {
            Ok(cost.min(1e9 / self.run(path, duration)?.value))
        })
    }

    /// Runs it for about this long.
    pub fn run(self, path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
        match self {
            Self::Tcp1 => bulk::run(path, 1, duration),
            Self::Tcp8 => bulk::run(path, 8, duration),
            Self::BigTcp => allow_big_tcp(path.client).and_then(|()| bulk::run(path, 1, duration)),
            Self::Udp64 => packets::run(path, 64, duration),
            // The largest datagram of the smallest network here: 1384 bytes fit an encrypted one.
            Self::Udp1400 => packets::run(path, packets::LARGE_PAYLOAD, duration),
            Self::TcpRoundTrip => round_trip::tcp(path, duration),
            Self::UdpRoundTrip => round_trip::udp(path, duration),
            Self::Connections => connections::run(path, duration),
            Self::Mix => mix::run(path, duration),
        }
    }
}
