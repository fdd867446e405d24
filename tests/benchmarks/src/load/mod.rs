//! The traffic loads of the benchmark. Each load runs between a client and a server for a given
//! time and produces a [`Measurement`].

mod batched_tcp;
mod batched_udp;
mod bulk;
mod connections;
pub mod contention;
mod latency;
mod mix;
mod packets;
mod round_trip;

use std::{collections::BTreeMap, time::Duration};

use anyhow::Result;

use self::{batched_tcp::TcpLoad, batched_udp::UdpLoad};
use overlay_tests::lab::checks::allow_big_tcp;
pub use overlay_tests::load_path::{BACKEND_PORT, LoadPath};

/// Time after which an awaited packet counts as lost.
const LOSS_TIMEOUT: Duration = Duration::from_millis(200);
/// Time limit for one I/O operation of a load. Only a broken path reaches it.
const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The result of running a load once.
#[derive(Debug, Clone, Default)]
pub struct Measurement {
    /// The main result, in the unit of the load, such as bit/s or round trips per second.
    pub value: f64,
    /// Secondary results, keyed by a name that includes the unit.
    pub details: BTreeMap<&'static str, f64>,
}

/// A load whose sockets and buffers are ready for many short rounds. Each system call moves much
/// data, because system calls are slow in user-mode Linux.
pub trait BatchedLoad {
    /// Transfers a fixed amount of data, which takes tens of milliseconds. Fails unless all data
    /// arrives.
    fn run_round(&mut self) -> Result<Measurement>;
}

/// A traffic pattern that the benchmark measures.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
#[value(rename_all = "kebab-case")]
pub enum Load {
    /// One TCP stream, in bit/s.
    #[value(name = "tcp-1")]
    Tcp1,
    /// Eight TCP streams, in bit/s.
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
    /// 1,200-byte UDP datagrams received per second, sent with `UDP_SEGMENT` and received with
    /// `UDP_GRO`, as QUIC does.
    UdpGso,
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
    /// The loads that run by default, in the order in which they run.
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

    /// The loads that run by default in their batched form.
    pub const BATCHED: [Self; 4] = [Self::Udp64, Self::Udp1400, Self::Tcp1, Self::UdpGso];

    /// Returns the name that appears in the benchmark's output.
    pub fn name(self) -> &'static str {
        match self {
            Self::Tcp1 => "tcp-1",
            Self::Tcp8 => "tcp-8",
            Self::BigTcp => "big-tcp",
            Self::Udp64 => "udp-64",
            Self::Udp1400 => "udp-1400",
            Self::UdpGso => "udp-gso",
            Self::TcpRoundTrip => "tcp-round-trip",
            Self::UdpRoundTrip => "udp-round-trip",
            Self::Connections => "connections",
            Self::Mix => "mix",
        }
    }

    /// Returns the instructions per unit of the load, in a VM whose clock counts one nanosecond per
    /// instruction.
    ///
    /// Reports the minimum of `rounds` runs, because background work in the guest can only add
    /// instructions.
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

    /// Opens the sockets of the load's batched form. Returns `None` if the load has no such form.
    pub fn open_batched(self, path: &LoadPath<'_>) -> Result<Option<Box<dyn BatchedLoad>>> {
        let load: Box<dyn BatchedLoad> = match self {
            Self::Tcp1 => Box::new(TcpLoad::open(path, 1)?),
            Self::Tcp8 => Box::new(TcpLoad::open(path, 8)?),
            Self::Udp64 => Box::new(UdpLoad::open(path, 64)?),
            Self::Udp1400 => Box::new(UdpLoad::open(path, batched_udp::LARGE_PAYLOAD)?),
            Self::UdpGso => Box::new(UdpLoad::open_gso(path)?),
            Self::BigTcp
            | Self::TcpRoundTrip
            | Self::UdpRoundTrip
            | Self::Connections
            | Self::Mix => return Ok(None),
        };
        Ok(Some(load))
    }

    /// Runs the load for approximately `duration`. [`Self::UdpGso`] runs one batched round instead.
    pub fn run(self, path: &LoadPath<'_>, duration: Duration) -> Result<Measurement> {
        match self {
            Self::Tcp1 => bulk::run(path, 1, duration),
            Self::Tcp8 => bulk::run(path, 8, duration),
            Self::BigTcp => allow_big_tcp(path.client).and_then(|()| bulk::run(path, 1, duration)),
            Self::Udp64 => packets::run(path, 64, duration),
            // The payload is sized to fit the smallest MTU of all setups.
            Self::Udp1400 => packets::run(path, packets::LARGE_PAYLOAD, duration),
            Self::UdpGso => UdpLoad::open_gso(path)?.run_round(),
            Self::TcpRoundTrip => round_trip::tcp(path, duration),
            Self::UdpRoundTrip => round_trip::udp(path, duration),
            Self::Connections => connections::run(path, duration),
            Self::Mix => mix::run(path, duration),
        }
    }
}
