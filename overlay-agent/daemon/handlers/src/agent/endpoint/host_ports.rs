//! Checks an endpoint's published ports against the host's addresses and sockets.

use std::{
    collections::BTreeSet,
    io::{self, ErrorKind},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
};

use overlay_api::{ApiError, Code};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::address::{
    coalesce::coalesce,
    host_socket::HostSocket,
    kept_sockets::{can_share, is_wide, within},
    port::{MAX_PORTS, Protocol, PublishedPort},
};
use socket2::{Domain, Socket, Type};

use crate::agent::service::ingress;

/// Checks that `ports` can be published on this host.
///
/// Rejects IP addresses that the host does not have. Unless a range [is wide](is_wide), also
/// rejects the overlay's own tunnel ports, and ports that another process has bound. The latter
/// check is skipped if `caller_holds_ports` is set.
pub(crate) async fn check(
    runtime: &NodeRuntime,
    ports: &[PublishedPort],
    caller_holds_ports: bool,
) -> Result<(), ApiError> {
    // The node rejects a list that is too long, so it needs no check here.
    if ports.is_empty() || ports.len() > MAX_PORTS {
        return Ok(());
    }
    // The node needs the current sockets before it opens the ports.
    let is_listed = ingress::check_ports(runtime, true).await;
    let sockets = is_listed.then(|| runtime.read(|machine| machine.ports().host_sockets().clone()));
    let settings = &runtime.view().settings;
    let tunnels = [Some(settings.port), settings.esp_in_udp_port];
    for range in coalesce(ports.to_vec()) {
        let reject = |reason: &str, remedy| {
            let message = format!("cannot publish {range}: {reason}");
            Err(ApiError::new(Code::Conflict, message, remedy))
        };
        if let Some(address) = range.only_at()
            && try_bind(range.protocol, (address, 0).into())
                .is_err_and(|error| error.kind() == ErrorKind::AddrNotAvailable)
        {
            return reject(
                "it specifies an IP address that this host does not have",
                "run `ip address` to list this host's addresses",
            );
        }
        if is_wide(&range) {
            if sockets.is_none() {
                return reject(
                    "the agent failed to list the ports that the host uses",
                    "allow the agent to read /proc/net, or publish a smaller range",
                );
            }
            continue;
        }
        let mut tunnels = tunnels.into_iter().flatten();
        if range.protocol == Protocol::Udp
            && let Some(port) = tunnels.find(|it| range.host_ports().contains(*it))
        {
            return reject(
                &format!("port {port} is used by the overlay's own tunnels"),
                "choose another port",
            );
        }
        if !caller_holds_ports && let Some(port) = find_used_port(&range, sockets.as_ref()) {
            return reject(
                &format!("port {port} is in use by another process on this host"),
                "choose another port or a specific address, or find the process with `ss -tulnp`",
            );
        }
    }
    Ok(())
}

/// Returns the first port of `range` that a process uses and cannot share. `sockets` is `None` if
/// the host's sockets are unknown.
fn find_used_port(range: &PublishedPort, sockets: Option<&BTreeSet<HostSocket>>) -> Option<u16> {
    let may_conflict = |port: &PublishedPort| {
        let Some(sockets) = sockets else {
            return true;
        };
        let mut listeners = within(port, sockets).peekable();
        match listeners.peek() {
            // A socket that does not listen yet is not listed. In a range, it is more likely to be
            // an outgoing TCP connection, which keeps working.
            None => range.host_ports().is_single(),
            Some(_) => listeners
                .any(|it| it.is_connected || (it.is_hidden_by(port) && !can_share(port, it))),
        }
    };
    // Only the kernel knows whether an IPv6 socket also occupies the IPv4 port.
    let used = range.singles().filter(may_conflict).find(is_bound);
    used.map(|port| port.host.get())
}

fn is_bound(port: &PublishedPort) -> bool {
    let wildcards: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv6Addr::UNSPECIFIED.into()];
    let mut families = wildcards.into_iter().filter(|any| port.serves(*any));
    families.any(|any| {
        let at = SocketAddr::new(port.address.unwrap_or(any), port.host.get());
        try_bind(port.protocol, at).is_err_and(|error| error.kind() == ErrorKind::AddrInUse)
    })
}

fn try_bind(protocol: Protocol, at: SocketAddr) -> io::Result<()> {
    let is_tcp = protocol == Protocol::Tcp;
    let socket = Socket::new(
        Domain::for_address(at),
        if is_tcp { Type::STREAM } else { Type::DGRAM },
        None,
    )?;
    // With `SO_REUSEADDR`, closed TCP connections in `TIME_WAIT` do not count as using the port.
    socket.set_reuse_address(is_tcp)?;
    if at.is_ipv6() {
        socket.set_only_v6(true)?;
    }
    socket.bind(&at.into())
}

/// Lists the ports that stay with the host, although an endpoint publishes them as part of `ports`.
pub(crate) fn kept_by_host(runtime: &NodeRuntime, ports: &[PublishedPort]) -> Vec<String> {
    if ports.is_empty() {
        return Vec::new();
    }
    let sockets = runtime.read(|machine| machine.ports().kept_sockets(ports));
    let mut seen = BTreeSet::new();
    let names = sockets.iter().map(ToString::to_string);
    // The wildcard sockets of the two IP families have the same text.
    names.filter(|name| seen.insert(name.clone())).collect()
}
