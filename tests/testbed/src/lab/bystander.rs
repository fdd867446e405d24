//! A host on the lab's WAN that is not a cluster member, and that sends copies of captured
//! datagrams from its own address.

use std::net::{Ipv4Addr, UdpSocket};

use anyhow::{Context as _, Result};

use super::{CONTROL_PORT, Underlay, set_option, wire::UdpDatagram};

/// A UDP socket in the namespace of a routed underlay. A capture of the underlay contains the
/// packets that are sent to the bystander, but not the packets that the bystander sends.
#[derive(Debug)]
pub struct Bystander {
    socket: UdpSocket,
}

impl Bystander {
    pub const ADDRESS: Ipv4Addr = Ipv4Addr::new(198, 18, 250, 1);

    pub fn new(underlay: &Underlay) -> Result<Self> {
        let netns = &underlay.netns;
        netns.ip(&format!("addr add {}/32 dev lo", Self::ADDRESS))?;
        let socket = netns
            .enter(|| UdpSocket::bind((Self::ADDRESS, CONTROL_PORT)))?
            .context("open the bystander's socket")?;
        Ok(Self { socket })
    }

    /// Sends the payload of `datagram` to its destination. The copy has a UDP checksum only if the
    /// original has one, because nodes recognize ESP in UDP by the missing checksum.
    pub fn send(&self, datagram: &UdpDatagram<'_>) -> Result<()> {
        let no_checksum = libc::c_int::from(!datagram.has_checksum);
        set_option(
            &self.socket,
            libc::SOL_SOCKET,
            libc::SO_NO_CHECK,
            no_checksum,
        )
        .context("set SO_NO_CHECK")?;
        self.socket
            .send_to(datagram.payload, datagram.destination)
            .with_context(|| format!("send a datagram to {}", datagram.destination))
            .map(drop)
    }
}
