//! Parses the host's `resolv.conf` for its upstream resolvers and search domains.

use std::net::{IpAddr, Ipv4Addr, SocketAddr, SocketAddrV6};

use hickory_proto::rr::Name;
use overlay_primitives::{address::resolver::is_valid_resolver, text::encoding};
use resolv_conf::ScopedIp;

/// Path of the host's resolver configuration.
pub const RESOLV_CONF: &str = "/etc/resolv.conf";
/// Maximum number of resolvers that are taken from `resolv.conf`.
pub const MAX_RESOLVERS: usize = 8;
/// The number of resolvers that glibc and musl use (`MAXNS`).
const MAX_LIBC_RESOLVERS: usize = 3;
/// Maximum number of search domains that are taken from `resolv.conf`.
const MAX_SEARCH_DOMAINS: usize = 32;

/// Returns the name servers of a resolv.conf(5) file in order, or localhost if it lists none.
/// Duplicates and non-unicast addresses are skipped. `ifindex` looks up the zone of an IPv6 address,
/// as in `fe80::1%eth0`, and an address with an unknown zone is skipped too.
pub fn parse_resolvers(text: &[u8], ifindex: impl Fn(&str) -> Option<u32>) -> Vec<SocketAddr> {
    let configured = parse(text).nameservers;
    if configured.is_empty() {
        return vec![SocketAddr::new(Ipv4Addr::LOCALHOST.into(), 53)];
    }
    let mut resolvers: Vec<SocketAddr> = Vec::new();
    for ip in configured {
        let resolver = match ip {
            ScopedIp::V4(v4) => SocketAddr::new(IpAddr::V4(v4), 53),
            ScopedIp::V6(v6, None) => SocketAddr::new(IpAddr::V6(v6), 53),
            ScopedIp::V6(v6, Some(zone)) => match ifindex(&zone).or_else(|| zone.parse().ok()) {
                Some(scope) => SocketAddrV6::new(v6, 53, 0, scope).into(),
                None => continue,
            },
        };
        if is_valid_resolver(resolver)
            && !resolvers.contains(&resolver)
            && resolvers.len() < MAX_RESOLVERS
        {
            resolvers.push(resolver);
        }
    }
    resolvers
}

/// Returns the servers that the C library queries besides the host's resolver. The list is empty
/// unless the resolv.conf(5) file names that resolver.
pub fn servers_beside_host_resolver(
    text: &[u8],
    ifindex: impl Fn(&str) -> Option<u32>,
) -> Vec<SocketAddr> {
    let mut servers = parse_resolvers(text, ifindex);
    servers.truncate(MAX_LIBC_RESOLVERS);
    let count = servers.len();
    servers.retain(|it| it.ip().to_canonical() != *super::ADDRESS.ip());
    if servers.len() == count {
        servers.clear();
    }
    servers
}

/// Returns the search domains of a resolv.conf(5) file, which Docker copies into its containers. If
/// the file lists none, the domain part of `host_name` is used, as in libc.
pub fn search_domains(text: &[u8], host_name: &str) -> Vec<Name> {
    let config = parse(text);
    let mut configured: Vec<&str> = config
        .get_last_search_or_domain()
        .map(String::as_str)
        .collect();
    if configured.is_empty() {
        configured.extend(host_name.split_once('.').map(|(_, domain)| domain));
    }
    let mut domains: Vec<Name> = configured
        .into_iter()
        .take(MAX_SEARCH_DOMAINS)
        .filter_map(|domain| Name::from_ascii(domain).ok())
        .filter(|domain| domain.iter().next().is_some())
        .collect();
    for domain in &mut domains {
        domain.set_fqdn(true);
    }
    domains
}

/// Parses a resolv.conf(5) file. Invalid lines are skipped, as in libc.
fn parse(text: &[u8]) -> resolv_conf::Config {
    let decoded = encoding::decode(text).unwrap_or_default();
    let text = if decoded.is_empty() {
        text
    } else {
        decoded.as_bytes()
    };
    let (config, _errors) = resolv_conf::Config::parse_with_errors(text);
    config
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn search_domains_match_libc() {
        let domains = |text: &str, host: &str| {
            let domains = search_domains(text.as_bytes(), host);
            domains.iter().map(Name::to_string).collect::<Vec<_>>()
        };
        let search = "search corp.example eu.corp.example.\nnameserver 192.0.2.2\n";
        let both = ["corp.example.", "eu.corp.example."];
        assert_eq!(domains(search, "node-1.example.org"), both);
        assert_eq!(
            domains("search a.example\ndomain b.example\n", "node-1"),
            ["b.example."]
        );
        assert_eq!(domains("", "node-1.example.org"), ["example.org."]);
        assert_eq!(domains("", "node-1"), Vec::<String>::new());
        // `search .` means "no search domains" to libc, and systemd-resolved writes it for that
        // purpose.
        assert_eq!(
            domains("search .\n", "node-1.example.org"),
            Vec::<String>::new()
        );
        assert_eq!(domains("search ..\n", "node-1"), Vec::<String>::new());
    }

    fn resolvers(text: &str) -> Vec<String> {
        let resolvers = parse_resolvers(text.as_bytes(), |it| (it == "eth1").then_some(7));
        resolvers.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn resolvers_keep_their_order_without_duplicates() {
        let text = "# made by hand\nsearch example.com\nnameserver 192.0.2.2\nnameserver 2001:db8::1\n\
                    nameserver 192.0.2.2\noptions ndots:1\n";
        assert_eq!(resolvers(text), ["192.0.2.2:53", "[2001:db8::1]:53"]);
    }

    #[test]
    fn host_resolver_forwards_only_if_it_is_listed_and_never_to_itself() {
        for (listed, expected) in [
            ("127.0.0.11 192.0.2.1", "192.0.2.1"),
            ("127.0.0.11 ::ffff:127.0.0.11 ::1 192.0.2.4", "::1"),
            ("127.0.0.11", ""),
            ("127.0.0.1 192.0.2.1", ""),
        ] {
            let text = format!("nameserver {}", listed.replace(' ', "\nnameserver "));
            let servers = servers_beside_host_resolver(text.as_bytes(), |_| None);
            let servers = Vec::from_iter(servers.iter().map(|it| it.ip().to_string()));
            assert_eq!(servers.join(" "), expected, "{listed}");
        }
    }

    #[test]
    fn link_local_resolver_keeps_its_zone() {
        let text = "nameserver fe80::1%eth1\nnameserver fe80::1%3\n";
        assert_eq!(resolvers(text), ["[fe80::1%7]:53", "[fe80::1%3]:53"]);
    }

    #[test]
    fn resolv_conf_with_bom_and_crlf_is_accepted() {
        let text = "\u{feff}nameserver 192.0.2.2\r\nnameserver 2001:db8::1\r\n";
        assert_eq!(resolvers(text), ["192.0.2.2:53", "[2001:db8::1]:53"]);
    }

    #[test]
    fn missing_nameserver_defaults_to_localhost() {
        for text in ["", "search example.com\n", "# nameserver 192.0.2.2\n"] {
            assert_eq!(resolvers(text), ["127.0.0.1:53"], "{text}");
        }
    }

    #[test]
    fn malformed_resolv_conf_lines_are_skipped() {
        let text = "nameserver\nnonsense\nnameserver 192.0.2.300\nnameserver 192.0.2.2\n\u{0}\n";
        assert_eq!(resolvers(text), ["192.0.2.2:53"]);
    }

    #[test]
    fn unusable_and_excess_resolvers_are_omitted() {
        let text = "nameserver 0.0.0.0\nnameserver fe80::1%eth0\nnameserver 224.0.0.1\n";
        assert_eq!(resolvers(text), Vec::<String>::new());
        let many: String = (1..20)
            .map(|n| format!("nameserver 192.0.2.{n}\n"))
            .collect();
        assert_eq!(resolvers(&many).len(), MAX_RESOLVERS);
    }
}
