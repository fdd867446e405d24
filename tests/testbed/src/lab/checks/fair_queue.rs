//! Checks how a fair qdisc on a full link treats the flows between two containers.

use std::{
    net::{IpAddr, UdpSocket},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};

use crate::lab::{Family, Netns, WIRE, set_option};

/// The qdiscs have limits under which they drop nothing.
pub const FQ_CODEL: &str = "fq_codel target 60s interval 120s";
pub const FQ: &str = "fq flow_limit 10000";

const LIGHT_FLOWS: usize = 48;
/// A qdisc has 1,024 queues, so a light flow may share one with the heavy flow's first packets.
const MAX_LATE_FLOWS: usize = 3;
const HEAVY_LEN: usize = 600;
const SEGMENTS_PER_SEND: usize = 50;

/// Limits the rate of the host's underlay device. A qdisc below the shaper has the parent `7:1`.
pub fn set_rate(host: &Netns, rate: &str) -> Result<()> {
    let shaper =
        format!("qdisc replace dev {WIRE} root handle 7: tbf rate {rate} burst 2k limit 1m");
    host.run("tc", &shaper).map(drop)
}

/// A sender whose host has a full link, and a receiver on another host.
#[derive(Debug, Clone, Copy)]
pub struct FullLink<'a> {
    pub host: &'a Netns,
    pub sender: &'a Netns,
    pub receiver: &'a Netns,
    pub address: IpAddr,
}

impl FullLink<'_> {
    /// Queues `backlog` datagrams of one flow in `qdisc`, and then one datagram for each of several
    /// light flows. Checks that those overtake the backlog, and that no datagram is lost.
    pub fn light_flows_overtake(self, qdisc: &str, backlog: usize) -> Result<()> {
        let receiver = self
            .receiver
            .enter(|| UdpSocket::bind((self.address, 0)))??;
        receiver.set_read_timeout(Some(Duration::from_secs(20)))?;
        set_option(&receiver, libc::SOL_SOCKET, libc::SO_RCVBUFFORCE, 64 << 20)?;
        let connect = || {
            let socket = UdpSocket::bind((Family::from_ip(self.address).unspecified(), 0))?;
            socket.connect(receiver.local_addr()?)?;
            anyhow::Ok(socket)
        };
        // The link almost stops, so that a slow machine builds a backlog too.
        set_rate(self.host, "32kbit")?;
        (self.host).run("tc", &format!("qdisc add dev {WIRE} parent 7:1 {qdisc}"))?;
        self.sender.enter(|| {
            let heavy = connect()?;
            set_option(&heavy, libc::SOL_UDP, libc::UDP_SEGMENT, HEAVY_LEN as i32)?;
            for _ in 0..backlog / SEGMENTS_PER_SEND {
                heavy.send(&[0; SEGMENTS_PER_SEND * HEAVY_LEN])?;
            }
            (0..LIGHT_FLOWS)
                .try_for_each(|_| Ok::<_, anyhow::Error>(connect()?.send(&[0]).map(drop)?))
        })??;
        set_rate(self.host, "100mbit")?;
        let mut late = 0;
        for position in 0..backlog + LIGHT_FLOWS {
            let received = receiver.recv(&mut [0; HEAVY_LEN]);
            let len = received.with_context(|| format!("only {position} datagrams arrived"))?;
            late += usize::from(len == 1 && position > backlog / 2);
        }
        (self.host).run("tc", &format!("qdisc del dev {WIRE} root"))?;
        ensure!(
            late <= MAX_LATE_FLOWS,
            "{late} of {LIGHT_FLOWS} light flows waited behind the backlog in {qdisc}"
        );
        Ok(())
    }
}
