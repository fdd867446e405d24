//! The DNS settings that a runtime or a network configuration requests for a container.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};

use overlay_cluster::names::Labels;
use overlay_primitives::address::resolver::is_valid_resolver;
use serde_json::Value;

use super::{field, labels::DNS_LABEL, strings};

/// The address of the overlay's resolver, which must not forward queries to itself.
const OWN_RESOLVER: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 11));
const DNS_PORT: u16 = 53;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct DnsSettings {
    /// The servers for names outside the overlay. If empty, the host's resolvers are used.
    pub(super) servers: Vec<IpAddr>,
    pub(super) domain: Option<String>,
    pub(super) search: Vec<String>,
    pub(super) options: Vec<String>,
}

impl DnsSettings {
    /// Combines the `dns` field of a CNI configuration with the `dns` capability, which takes
    /// precedence.
    pub(super) fn from_cni(configured: &Value, requested: &Value) -> Self {
        let list = |requested_name: &str, configured_name: &str| -> Vec<String> {
            let mut found: Vec<_> = strings(field(requested, requested_name)).collect();
            if found.is_empty() {
                found.extend(strings(&configured[configured_name]));
            }
            found.into_iter().map(str::to_owned).collect()
        };
        Self {
            servers: parse_servers(list("servers", "nameservers").iter().map(String::as_str)),
            domain: configured["domain"].as_str().map(str::to_owned),
            search: list("searches", "search"),
            options: list("options", "options"),
        }
    }
}

/// Returns the usable addresses among `texts`, as many as fit in a label's value.
pub(super) fn parse_servers<'a>(texts: impl Iterator<Item = &'a str>) -> Vec<IpAddr> {
    let mut servers = Vec::new();
    for server in texts.filter_map(|text| text.trim().parse::<IpAddr>().ok()) {
        let server = server.to_canonical();
        let is_usable = server != OWN_RESOLVER && is_valid_resolver((server, DNS_PORT).into());
        if is_usable && !servers.contains(&server) {
            servers.push(server);
        }
        if join(&servers).len() > Labels::MAX_VALUE {
            servers.pop();
            break;
        }
    }
    servers
}

fn join(servers: &[IpAddr]) -> String {
    let servers: Vec<_> = servers.iter().map(IpAddr::to_string).collect();
    servers.join(",")
}

/// Returns the label that records an endpoint's DNS servers, or `None` if there are none.
pub(super) fn to_label(servers: &[IpAddr]) -> Option<(String, String)> {
    (!servers.is_empty()).then(|| (DNS_LABEL.to_owned(), join(servers)))
}

/// Returns the DNS servers that an endpoint's labels record.
pub fn servers_of(endpoint: &Labels) -> Vec<SocketAddr> {
    let servers = parse_servers(endpoint.get(DNS_LABEL).unwrap_or_default().split(','));
    servers
        .into_iter()
        .map(|it| (it, DNS_PORT).into())
        .collect()
}

/// Returns an endpoint's labels with `servers` as its DNS servers. Returns `None` if `servers` is
/// empty, or if the endpoint has too many labels.
pub fn with_servers(endpoint: &Labels, servers: &[IpAddr]) -> Option<Labels> {
    let labels = endpoint
        .iter()
        .map(|(key, value)| (key.to_owned(), value.to_owned()));
    let label = to_label(servers)?;
    Labels::new(labels.chain([label]).collect()).ok()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn unusable_servers_are_skipped() {
        let texts = "127.0.0.11,::ffff:127.0.0.11,0.0.0.0,x,192.0.2.1, 192.0.2.1,2001:db8::1";
        assert_eq!(
            join(&parse_servers(texts.split(','))),
            "192.0.2.1,2001:db8::1"
        );
    }

    proptest! {
        #[test]
        fn servers_round_trip_through_a_label(addresses in any::<Vec<IpAddr>>()) {
            let servers = parse_servers(join(&addresses).split(','));
            let labels = with_servers(&Labels::default(), &servers).unwrap_or_default();
            let found: Vec<_> = servers_of(&labels).iter().map(SocketAddr::ip).collect();
            prop_assert_eq!(found, servers);
        }
    }
}
