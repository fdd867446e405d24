//! Checks that the host's queries to port 53 reach the agent's resolver, which has another port.

use std::{
    io::{self, ErrorKind},
    net::{Ipv4Addr, UdpSocket},
};

use overlay_dns::ADDRESS;
use overlay_primitives::diagnostic::Message;

/// The header of a DNS response without records. No server replies to it.
const PROBE: [u8; 12] = [0, 0, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Fails if the kernel refuses a datagram for the resolver's address.
pub(super) fn check() -> Result<(), Message> {
    if !send_probe().is_err_and(|it| it.kind() == ErrorKind::ConnectionRefused) {
        return Ok(());
    }
    let text = format!(
        "the host's DNS queries to {ADDRESS} do not reach the agent, because a firewall rule rejects \
         them or exempts them from connection tracking"
    );
    Err(Message::from(text).with_remedy(format!(
        "find the `notrack` or `reject` rule with `nft list ruleset`, and exclude {} from it",
        ADDRESS.ip()
    )))
}

/// The loopback device delivers an ICMP error before `send` returns.
fn send_probe() -> io::Result<()> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(ADDRESS)?;
    socket.send(&PROBE)?;
    socket.take_error()?.map_or(Ok(()), Err)
}
