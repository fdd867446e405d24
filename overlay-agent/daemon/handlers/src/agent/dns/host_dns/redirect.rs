//! Checks that the host's queries to port 53 reach the agent's resolver, which has another port.

use std::{
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, SocketAddr, UdpSocket},
};

use overlay_dns::ADDRESS;
use overlay_kernel::netfilter::conntrack;
use overlay_primitives::diagnostic::Message;
use overlay_syscalls::udp_sockets;

/// The header of a DNS response without records. No server replies to it.
const PROBE: [u8; 12] = [0, 0, 0x80, 0, 0, 0, 0, 0, 0, 0, 0, 0];

/// Fails if the kernel refuses a datagram for the resolver's address, or delivers it to another server.
pub(super) async fn check() -> Result<(), Message> {
    let is_missed = match send_probe() {
        Ok(source) => reached_other_server(source).await,
        Err(error) => error.kind() == ErrorKind::ConnectionRefused,
    };
    if !is_missed {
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

/// DNAT needs a conntrack entry. Without one, a DNS server that listens on all addresses gets the probe.
async fn reached_other_server(source: SocketAddr) -> bool {
    let bound = udp_sockets::bound_to(ADDRESS.port());
    bound.is_ok_and(|bound| bound.iter().any(IpAddr::is_unspecified))
        && matches!(
            conntrack::has_entry(source, ADDRESS.into()).await,
            Ok(false)
        )
}

/// Returns the probe's source. The loopback device delivers an ICMP error before `send` returns.
fn send_probe() -> io::Result<SocketAddr> {
    let socket = UdpSocket::bind((Ipv4Addr::LOCALHOST, 0))?;
    socket.connect(ADDRESS)?;
    socket.send(&PROBE)?;
    socket
        .take_error()?
        .map_or_else(|| socket.local_addr(), Err)
}
