//! Decides which of the host's sockets keep their traffic when an endpoint publishes their port.
//!
//! The decision depends only on the current sockets and not on which came first, so it is the same
//! after an agent restart or a reboot.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
};

use super::{host_socket::HostSocket, port::PublishedPort};

/// A range with more ports than this is *wide*. It leaves out the ports that the host uses, whereas
/// a conflict with a narrower range is an error.
const MAX_NARROW_PORTS: u16 = 1024;
/// By default, only privileged processes can bind lower ports.
pub(super) const FIRST_UNPRIVILEGED_PORT: u16 = 1024;
/// Maximum number of sockets that one range leaves out. It bounds the size of the firewall rules.
const MAX_KEPT: usize = 4096;

pub const fn is_wide(published: &PublishedPort) -> bool {
    published.count.get() > MAX_NARROW_PORTS
}

/// Iterates over the `sockets` whose port is one of the host ports of `published`.
pub fn within<'a>(
    published: &PublishedPort,
    sockets: &'a BTreeSet<HostSocket>,
) -> impl Iterator<Item = &'a HostSocket> + use<'a> {
    let (ports, protocol) = (published.host_ports(), published.protocol);
    let first = HostSocket {
        port: ports.first().get(),
        is_udp: false,
        address: Ipv4Addr::UNSPECIFIED.into(),
        is_root: false,
        is_connected: false,
    };
    let sockets = sockets.range(first..);
    let sockets = sockets.take_while(move |it| ports.contains(it.port));
    sockets.filter(move |it| it.protocol() == protocol)
}

/// Whether `socket` keeps its address while `published` serves the host's other addresses.
///
/// Other users must not be able to divert a published port. An unprivileged socket therefore
/// qualifies only at a loopback address where no client expects that port.
pub fn can_share(published: &PublishedPort, socket: &HostSocket) -> bool {
    let is_trusted = socket.port < FIRST_UNPRIVILEGED_PORT
        || socket.has_private_address()
        || (socket.is_root && !socket.address.is_loopback());
    published.only_at().is_none() && !socket.address.is_unspecified() && is_trusted
}

/// Returns the `sockets` that keep their traffic although `published` covers them.
pub fn kept(published: &PublishedPort, sockets: &BTreeSet<HostSocket>) -> Vec<HostSocket> {
    let hidden = within(published, sockets).filter(|it| it.is_hidden_by(published));
    let mut kept: Vec<_> = hidden.copied().collect();
    if is_wide(published) {
        let reserved = reserved_addresses(published, &kept);
        kept.retain(|it| !reserved.contains(&it.address));
    } else {
        kept.retain(|it| can_share(published, it));
    }
    kept.sort_by_key(|it| !it.is_privileged());
    kept.truncate(MAX_KEPT);
    kept
}

/// Returns the addresses at which every port of `published` has a socket. Podman reserves a
/// container's ports in this way, and never reads from those sockets.
fn reserved_addresses(published: &PublishedPort, sockets: &[HostSocket]) -> BTreeSet<IpAddr> {
    let mut ports: BTreeMap<IpAddr, BTreeSet<u16>> = BTreeMap::new();
    for socket in sockets {
        ports.entry(socket.address).or_default().insert(socket.port);
    }
    ports.retain(|_, ports| ports.len() == usize::from(published.count.get()));
    ports.into_keys().collect()
}

/// Returns the UDP `sockets` that occupy a wide range of consecutive ports at one address, as a
/// reservation does.
pub fn in_wide_udp_runs(sockets: &[HostSocket]) -> BTreeSet<HostSocket> {
    let mut udp: Vec<_> = sockets.iter().copied().filter(|it| it.is_udp).collect();
    udp.sort_unstable_by_key(|it| (it.address, it.port));
    let runs = udp.chunk_by(|a, b| a.address == b.address && b.port - a.port <= 1);
    let wide = runs.filter(|run| run[run.len() - 1].port - run[0].port >= MAX_NARROW_PORTS);
    wide.flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use std::net::SocketAddr;

    use super::*;

    fn socket(at: &str, is_root: bool) -> HostSocket {
        let at: SocketAddr = at.parse().unwrap();
        HostSocket {
            port: at.port(),
            is_udp: false,
            address: at.ip(),
            is_root,
            is_connected: false,
        }
    }

    #[test]
    fn narrow_ranges_yield_only_to_trusted_sockets_at_other_addresses() {
        for (published, at, is_root, is_kept) in [
            ("53:53", "127.0.0.53:53", false, true),
            ("53:53", "127.0.0.1:53", false, true),
            ("53:53", "10.88.0.1:53", false, true),
            ("53:53", "0.0.0.0:53", true, false),
            ("53:53/udp", "127.0.0.53:53", true, false),
            ("10.88.0.1:53:53", "10.88.0.1:53", true, false),
            ("8080:80", "127.0.0.2:8080", false, true),
            ("8080:80", "127.0.0.1:8080", true, false),
            ("8080:80", "192.0.2.1:8080", true, true),
            ("8080:80", "192.0.2.1:8080", false, false),
            ("1-1024:1-1024", "[::]:22", true, false),
            ("1-1025:1-1025", "[::]:22", true, true),
            ("192.0.2.1:1-65535:1-65535", "0.0.0.0:65535", false, true),
            ("192.0.2.1:1-65535:1-65535", "192.0.2.2:22", true, false),
        ] {
            let kept = kept(&published.parse().unwrap(), &[socket(at, is_root)].into());
            assert_eq!(kept.len(), usize::from(is_kept), "{published} and {at}");
        }
    }

    #[test]
    fn only_wide_runs_of_udp_sockets_count_as_reservations() {
        let udp = |port: u16| HostSocket {
            is_udp: true,
            ..socket(&format!("0.0.0.0:{port}"), true)
        };
        let reserved: BTreeSet<_> = (32_000..=33_024).map(udp).collect();
        let others = (40_000..41_024).chain([33_026]).map(udp);
        let sockets: Vec<_> = others.chain(reserved.iter().copied()).collect();
        assert_eq!(in_wide_udp_runs(&sockets), reserved);
    }

    #[test]
    fn connected_socket_is_kept_only_within_a_wide_range() {
        let client = HostSocket {
            is_udp: true,
            is_connected: true,
            ..socket("192.0.2.1:51820", true)
        };
        let kept = |published: &str| kept(&published.parse().unwrap(), &[client].into());
        assert_eq!(kept("1-65535:1-65535/udp"), [client]);
        assert!(kept("51820:51820/udp").is_empty());
    }

    #[test]
    fn wide_range_ignores_a_reservation_and_prefers_privileged_sockets() {
        let published = "10000-20000:10000-20000".parse().unwrap();
        let any = |port: u16| socket(&format!("0.0.0.0:{port}"), false);
        let server = socket("192.0.2.1:20000", true);
        let mut sockets: BTreeSet<_> = (10_000..=20_000).map(any).chain([server]).collect();
        assert_eq!(kept(&published, &sockets), [server]);
        sockets.remove(&any(15_000));
        let kept = kept(&published, &sockets);
        assert_eq!((kept.len(), kept[0]), (MAX_KEPT, server));
    }
}
