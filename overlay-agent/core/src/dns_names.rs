//! The DNS records for the networks in which this node has endpoints.
//!
//! Names are scoped to a network, and several endpoints on any nodes may share a name. If a client
//! is in two networks that both define the same name, the network that was attached first wins. The
//! client can query `NAME.NETWORK` to select the other network.
//!
//! The name of a [service](crate::service) resolves to the service's virtual addresses, and shadows
//! endpoints with the same name. `tasks.NAME` resolves to the service's backends.
//!
//! Endpoints on nodes that are unreachable by gossip or over the data path are returned only if the
//! name has no other endpoints, because their host may be down or behind a firewall.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;

use crate::{
    cluster::id::NodeId,
    dataplane::{desired::LocalEndpoint, path::PathKind},
    endpoint::{aliases::Alias, claims::AcceptedEndpoints},
    replicated::view::ClusterView,
    service::backends::ServiceBackends,
};

/// Maximum length of a DNS label in bytes (RFC 1035 section 2.3.4).
const MAX_LABEL_LEN: usize = 63;

/// The forward and reverse DNS records of all networks that have local endpoints.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct DnsNames {
    networks: BTreeMap<Vni, NetworkZone>,
    /// Whether names from other nodes may still be missing. While this is set, the DNS server must
    /// not respond that a name does not exist.
    pub incomplete: bool,
}

/// The names of one network, in lower case. A network can have tens of thousands of names, so they
/// are packed into three allocations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct NetworkZone {
    name: String,
    subnets: Vec<IpNet>,
    /// All names, concatenated. Each [`NameEntry`] refers to a range of this string.
    text: String,
    /// The entries for forward lookups, sorted by name and without duplicates.
    by_label: Vec<NameEntry>,
    /// The entries for reverse lookups, sorted by address, with one entry per address.
    by_address: Vec<NameEntry>,
}

/// Associates one IP address with one name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct NameEntry {
    /// The byte offset of the name in [`NetworkZone::text`].
    start: u32,
    length: u8,
    /// Whether the node that hosts this address is unreachable.
    unreachable: bool,
    /// Whether the address is a service's virtual IP.
    is_service: bool,
    address: IpAddr,
}

impl NameEntry {
    fn label<'a>(&self, text: &'a str) -> &'a str {
        let start = self.start as usize;
        &text[start..start + usize::from(self.length)]
    }
}

impl NetworkZone {
    fn sort(&mut self) {
        let text = &self.text;
        self.by_address.clone_from(&self.by_label);
        // If an address has several names, the name added last wins. Reverse the list, because the
        // deduplication keeps the first entry.
        self.by_address.reverse();
        self.by_address.sort_by_key(|named| named.address);
        self.by_address.dedup_by_key(|named| named.address);
        let key = |named: &NameEntry| {
            (
                named.label(text),
                !named.is_service,
                named.unreachable,
                named.address,
            )
        };
        self.by_label
            .sort_by(|one, other| key(one).cmp(&key(other)));
        self.by_label.dedup_by(|one, other| key(one) == key(other));
        self.text.shrink_to_fit();
        self.by_label.shrink_to_fit();
        self.by_address.shrink_to_fit();
    }

    fn lookup(&self, label: &str) -> &[NameEntry] {
        let first = self
            .by_label
            .partition_point(|named| named.label(&self.text) < label);
        let rest = &self.by_label[first..];
        let count = rest.partition_point(|named| named.label(&self.text) == label);
        let all = &rest[..count];
        match all.partition_point(|named| named.is_service) {
            0 => all,
            service_count => &all[..service_count],
        }
    }

    fn reverse_lookup(&self, address: IpAddr) -> Option<&str> {
        let at = self
            .by_address
            .binary_search_by_key(&address, |named| named.address);
        Some(self.by_address[at.ok()?].label(&self.text))
    }
}

/// Collects networks and names, and then sorts them into a [`DnsNames`].
#[derive(Debug, Default)]
pub struct DnsNamesBuilder(DnsNames);

impl DnsNamesBuilder {
    /// Adds a network. Reverse lookups within its `subnets` are resolved locally and never
    /// forwarded upstream.
    pub fn add_network(&mut self, vni: Vni, name: &str, subnets: impl IntoIterator<Item = IpNet>) {
        let network = self.0.networks.entry(vni).or_default();
        network.name = name.to_ascii_lowercase();
        network.subnets = subnets.into_iter().collect();
    }

    /// Adds `addresses` to the name `label` in a network. `unreachable` marks them as hosted on an
    /// unreachable node.
    ///
    /// Does nothing if the name is invalid or the network has not been added.
    pub fn add_addresses(
        &mut self,
        vni: Vni,
        label: &str,
        unreachable: bool,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) {
        self.insert(vni, label, unreachable, false, addresses);
    }

    /// Adds a service's virtual IPs under its name. They shadow any endpoints that have the same
    /// name.
    pub fn add_service(&mut self, vni: Vni, label: &str, addresses: &[IpAddr]) {
        self.insert(vni, label, false, true, addresses.iter().copied());
    }

    fn insert(
        &mut self,
        vni: Vni,
        label: &str,
        unreachable: bool,
        is_service: bool,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) {
        let Some(network) = self.0.networks.get_mut(&vni) else {
            return;
        };
        let Some(length) = valid_name_len(label) else {
            return;
        };
        let Ok(start) = u32::try_from(network.text.len()) else {
            return;
        };
        network
            .text
            .extend(label.chars().map(|c| c.to_ascii_lowercase()));
        let named = |address| NameEntry {
            start,
            length,
            unreachable,
            is_service,
            address,
        };
        network.by_label.extend(addresses.into_iter().map(named));
    }

    pub fn build(mut self) -> DnsNames {
        for network in self.0.networks.values_mut() {
            network.sort();
        }
        self.0
    }
}

/// The addresses that a name resolves to, grouped by whether their node is reachable.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct NameAddresses {
    pub reachable: Vec<IpAddr>,
    /// The addresses of endpoints on unreachable nodes.
    pub unreachable: Vec<IpAddr>,
}

/// The result of a forward or reverse DNS lookup.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NameLookup<T> {
    Found(T),
    /// The overlay is authoritative for the name, and the name does not exist.
    NotFound,
    /// The name is unknown here, but an upstream DNS server may resolve it.
    NotAuthoritative,
}

impl DnsNames {
    /// Builds the DNS records for the networks in `view` that have local endpoints.
    ///
    /// `is_reachable` returns whether a remote node is reachable both by gossip and over the given
    /// kind of data path.
    pub fn build<'a>(
        view: &ClusterView,
        local: impl IntoIterator<Item = &'a LocalEndpoint>,
        remote: &AcceptedEndpoints,
        aliases: impl IntoIterator<Item = (NodeId, &'a Alias)>,
        services: &ServiceBackends,
        is_reachable: impl Fn(&NodeId, PathKind) -> bool,
    ) -> Self {
        let mut names = DnsNamesBuilder::default();
        let local: Vec<_> = local.into_iter().collect();
        for endpoint in &local {
            let Some(network) = view.networks.get(&endpoint.vni) else {
                continue;
            };
            if !names.0.networks.contains_key(&endpoint.vni) {
                let subnets = network.subnets.values().map(|subnet| subnet.net());
                names.add_network(endpoint.vni, network.name.as_str(), subnets);
            }
        }
        // Add services and aliases before endpoints. The name added last wins in reverse lookups,
        // so an address resolves to its endpoint's own name.
        for (service, backends) in services.iter() {
            let Some(network) = view.networks.get(&service.network) else {
                continue;
            };
            names.add_service(network.vni, &service.name, &service.attributes.addresses);
            let (tasks, kind) = (
                format!("tasks.{}", service.name),
                PathKind::from_encrypted(network.encrypted),
            );
            for backend in backends {
                let unreachable = backend.node != view.node && !is_reachable(&backend.node, kind);
                names.add_addresses(
                    network.vni,
                    &tasks,
                    unreachable,
                    backend.addresses.iter().copied(),
                );
            }
        }
        for (node, alias) in aliases {
            let Some(network) = view.networks.get(&alias.vni) else {
                continue;
            };
            let unreachable = node != view.node
                && !is_reachable(&node, PathKind::from_encrypted(network.encrypted));
            let addresses = alias.addresses.iter().copied();
            names.add_addresses(alias.vni, &alias.name, unreachable, addresses);
        }
        for endpoint in local {
            let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
            names.add_addresses(endpoint.vni, &endpoint.name, false, addresses);
        }
        // Endpoints are grouped by node, so cache the latest reachability result.
        let mut cached = None;
        for (node, endpoint) in remote.endpoints() {
            let Some(network) = view.networks.get(&endpoint.vni) else {
                continue;
            };
            let path = (node, PathKind::from_encrypted(network.encrypted));
            let unreachable = match cached {
                Some((cached_path, unreachable)) if cached_path == path => unreachable,
                _ => !is_reachable(path.0, path.1),
            };
            cached = Some((path, unreachable));
            let addresses = endpoint.ips.iter().copied();
            names.add_addresses(endpoint.vni, &endpoint.name, unreachable, addresses);
        }
        names.build()
    }

    /// Resolves a name, given as its DNS labels, for a client that is attached to the networks in
    /// `scope`. The networks are searched in order.
    pub fn lookup<'a>(
        &self,
        scope: &[Vni],
        labels: impl IntoIterator<Item = &'a [u8]>,
    ) -> NameLookup<NameAddresses> {
        let mut labels = labels.into_iter();
        let Some(first) = labels.next() else {
            return NameLookup::NotAuthoritative;
        };
        let rest: Vec<_> = labels.collect();
        let label = join_labels(&[first]);
        // An alias may contain dots, so try the full name before interpreting it as `NAME.NETWORK`.
        let full_name = join_labels(&[&[first], rest.as_slice()].concat());
        let networks = scope.iter().filter_map(|vni| self.networks.get(vni));
        let found = networks.clone().find_map(|network| {
            let addresses = network.lookup(full_name.as_deref()?);
            (!addresses.is_empty()).then_some(addresses)
        });
        let qualified_lookup = || {
            let mut named = networks.filter(|network| name_equals_labels(&network.name, &rest));
            named.find_map(|network| {
                let addresses = network.lookup(label.as_deref()?);
                (!addresses.is_empty()).then_some(addresses)
            })
        };
        let found = found.or_else(qualified_lookup);
        match found {
            Some(named) => {
                let (unreachable, reachable): (Vec<&NameEntry>, _) =
                    named.iter().partition(|named| named.unreachable);
                let addresses =
                    |named: Vec<&NameEntry>| named.iter().map(|it| it.address).collect();
                NameLookup::Found(NameAddresses {
                    reachable: addresses(reachable),
                    unreachable: addresses(unreachable),
                })
            }
            // Never forward single-label names. While an endpoint is down, an upstream response
            // could otherwise redirect its traffic out of the overlay.
            None if rest.is_empty() => NameLookup::NotFound,
            None => NameLookup::NotAuthoritative,
        }
    }

    /// Returns the name and the network name for an IP address, for a client that is attached to
    /// the networks in `scope`.
    pub fn reverse_lookup(&self, scope: &[Vni], address: IpAddr) -> NameLookup<(&str, &str)> {
        let networks = scope.iter().filter_map(|vni| self.networks.get(vni));
        let mut within = false;
        for network in networks {
            if let Some(label) = network.reverse_lookup(address) {
                return NameLookup::Found((label, &network.name));
            }
            within |= network
                .subnets
                .iter()
                .any(|subnet| subnet.contains(&address));
        }
        match within {
            true => NameLookup::NotFound,
            false => NameLookup::NotAuthoritative,
        }
    }
}

/// Returns whether `label` has 1 to 63 letters, digits, hyphens or underscores, the characters
/// allowed in endpoint names.
fn is_label(label: &[u8]) -> bool {
    let inner = |b: &u8| b.is_ascii_alphanumeric() || b"-_".contains(b);
    (1..=MAX_LABEL_LEN).contains(&label.len()) && label.iter().all(inner)
}

/// Returns the length of `name` if it has at most 255 bytes and all its dot-separated labels are
/// valid.
fn valid_name_len(name: &str) -> Option<u8> {
    let mut labels = name.split('.');
    let length = u8::try_from(name.len()).ok()?;
    labels
        .all(|label| is_label(label.as_bytes()))
        .then_some(length)
}

/// Joins DNS labels into a lower-case, dot-separated name. Returns `None` if any label is invalid.
fn join_labels(labels: &[&[u8]]) -> Option<String> {
    let mut name = String::new();
    for label in labels {
        if !name.is_empty() {
            name.push('.');
        }
        let label = std::str::from_utf8(label)
            .ok()
            .filter(|_| is_label(label))?;
        name.extend(label.chars().map(|c| c.to_ascii_lowercase()));
    }
    Some(name)
}

/// Compares a network name, which may contain dots, with a list of DNS labels, ignoring case.
fn name_equals_labels(name: &str, labels: &[&[u8]]) -> bool {
    let mut parts = name.split('.').map(str::as_bytes);
    let mut labels = labels.iter();
    loop {
        match (parts.next(), labels.next()) {
            (Some(part), Some(label)) if part.eq_ignore_ascii_case(label) => {}
            (None, None) => return true,
            _ => return false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use crate::{
        cluster::gossip::record::EndpointRecord,
        dataplane::desired::NetnsRef,
        endpoint::claims,
        node::plan::testing::{BLUE, GREEN, id, ip, view, vni},
    };
    use overlay_ebpf::abi::MacAddr;

    use super::*;

    fn local(number: u32, name: &str, host: u8) -> LocalEndpoint {
        LocalEndpoint {
            vni: vni(number),
            name: name.into(),
            netns: NetnsRef::Name(name.into()),
            interface: "eth0".into(),
            mac: MacAddr([2, 0, 0, 0, 0, host]),
            addresses: vec![(ip(number, 1, host), 16)],
            routes: vec![],
            labels: Default::default(),
            exposed: Default::default(),
        }
    }

    fn remote(number: u32, name: &str, n: u8, host: u8) -> EndpointRecord {
        EndpointRecord {
            vni: vni(number),
            mac: MacAddr([2, 0, 0, 0, n, host]),
            ips: [ip(number, n, host)].into(),
            name: name.into(),
        }
    }

    fn names(local: &[LocalEndpoint], announced: &[(u8, EndpointRecord)]) -> DnsNames {
        let view = view();
        let announced = announced
            .iter()
            .map(|(n, endpoint)| (id(*n), endpoint.clone()));
        let (accepted, rejected) = claims::validate_claims(
            &view,
            &AcceptedEndpoints::default(),
            &BTreeSet::new(),
            announced,
        );
        assert_eq!(rejected, []);
        DnsNames::build(
            &view,
            local,
            &accepted,
            [],
            &ServiceBackends::default(),
            |_, _| true,
        )
    }

    fn find(names: &DnsNames, scope: &[u32], name: &str) -> NameLookup<Vec<IpAddr>> {
        let scope: Vec<_> = scope.iter().copied().map(vni).collect();
        let labels = name.split('.').map(str::as_bytes);
        match names.lookup(&scope, labels) {
            NameLookup::Found(found) => {
                NameLookup::Found([found.reachable, found.unreachable].concat())
            }
            NameLookup::NotFound => NameLookup::NotFound,
            NameLookup::NotAuthoritative => NameLookup::NotAuthoritative,
        }
    }

    #[test]
    fn local_and_remote_endpoints_resolve_case_insensitively() {
        let names = names(
            &[local(BLUE, "Web-1", 1)],
            &[(2, remote(BLUE, "db_1", 2, 1))],
        );
        let web = NameLookup::Found(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "web-1"), web);
        assert_eq!(find(&names, &[BLUE], "WEB-1"), web);
        assert_eq!(
            find(&names, &[BLUE], "DB_1"),
            NameLookup::Found(vec![ip(BLUE, 2, 1)])
        );
    }

    #[test]
    fn shared_name_resolves_to_all_its_endpoints() {
        let names = names(
            &[local(BLUE, "web", 1)],
            &[
                (2, remote(BLUE, "web", 2, 1)),
                (3, remote(BLUE, "web", 3, 1)),
            ],
        );
        let all = vec![ip(BLUE, 1, 1), ip(BLUE, 2, 1), ip(BLUE, 3, 1)];
        assert_eq!(find(&names, &[BLUE], "web"), NameLookup::Found(all));
    }

    #[test]
    fn dns_lookup_separates_addresses_on_reachable_and_unreachable_nodes() {
        let announced = [
            (2, remote(BLUE, "web", 2, 1)),
            (3, remote(BLUE, "web", 3, 1)),
        ];
        let view = view();
        let (accepted, _) = claims::validate_claims(
            &view,
            &AcceptedEndpoints::default(),
            &BTreeSet::new(),
            announced
                .iter()
                .map(|(n, endpoint)| (id(*n), endpoint.clone())),
        );
        let found = |up: &[u8]| {
            let is_reachable = |node: &NodeId, kind| {
                assert_eq!(kind, PathKind::Encrypted);
                up.iter().any(|n| id(*n) == *node)
            };
            let names = DnsNames::build(
                &view,
                &[local(BLUE, "db", 1)],
                &accepted,
                [],
                &ServiceBackends::default(),
                is_reachable,
            );
            match names.lookup(&[vni(BLUE)], [b"web".as_slice()]) {
                NameLookup::Found(service) => (service.reachable, service.unreachable),
                other => panic!("{other:?}"),
            }
        };
        let [two, three] = [ip(BLUE, 2, 1), ip(BLUE, 3, 1)];
        assert_eq!(found(&[2, 3]), (vec![two, three], vec![]));
        assert_eq!(found(&[3]), (vec![three], vec![two]));
        assert_eq!(found(&[]), (vec![], vec![two, three]));
    }

    #[test]
    fn names_are_scoped_per_network() {
        let names = names(
            &[local(BLUE, "web", 1), local(GREEN, "web", 1)],
            &[(2, remote(GREEN, "db", 2, 1))],
        );
        let (blue, green) = (vec![ip(BLUE, 1, 1)], vec![ip(GREEN, 1, 1)]);
        assert_eq!(
            find(&names, &[BLUE], "web"),
            NameLookup::Found(blue.clone())
        );
        assert_eq!(
            find(&names, &[GREEN], "web"),
            NameLookup::Found(green.clone())
        );
        // If both networks have the name, the network that was attached first wins.
        assert_eq!(
            find(&names, &[GREEN, BLUE], "web"),
            NameLookup::Found(green.clone())
        );
        let view = view();
        let name = |number| view.networks[&vni(number)].name.to_string();
        let qualified = |number| format!("web.{}", name(number).to_uppercase());
        let both = [GREEN, BLUE];
        assert_eq!(
            find(&names, &both, &qualified(BLUE)),
            NameLookup::Found(blue)
        );
        assert_eq!(
            find(&names, &both, &qualified(GREEN)),
            NameLookup::Found(green)
        );
        // A client must not resolve the names of a network that it is not attached to.
        assert_eq!(find(&names, &[BLUE], "db"), NameLookup::NotFound);
        assert_eq!(
            find(&names, &[BLUE], &qualified(GREEN)),
            NameLookup::NotAuthoritative
        );
        assert_eq!(find(&names, &[], "web"), NameLookup::NotFound);
    }

    #[test]
    fn networks_without_local_endpoints_have_no_dns_names() {
        let names = names(&[local(BLUE, "web", 1)], &[(2, remote(GREEN, "db", 2, 1))]);
        assert_eq!(find(&names, &[GREEN], "db"), NameLookup::NotFound);
        assert_eq!(names.networks.len(), 1);
    }

    #[test]
    fn unknown_name_is_forwarded_only_if_it_has_a_dot() {
        let names = names(&[local(BLUE, "web", 1)], &[]);
        assert_eq!(find(&names, &[BLUE], "wbe"), NameLookup::NotFound);
        assert_eq!(
            find(&names, &[BLUE], "example.com"),
            NameLookup::NotAuthoritative
        );
        assert_eq!(
            find(&names, &[BLUE], "web.com"),
            NameLookup::NotAuthoritative
        );
        // A single label that contains a literal dot must not be treated as two labels.
        let scope = [vni(BLUE)];
        let odd: [&[u8]; 1] = [b"web.blue"];
        assert_eq!(names.lookup(&scope, odd), NameLookup::NotFound);
        let none: [&[u8]; 0] = [];
        assert_eq!(names.lookup(&scope, none), NameLookup::NotAuthoritative);
    }

    #[test]
    fn network_name_with_dots_is_compared_label_by_label() {
        let mut names = DnsNamesBuilder::default();
        names.add_network(vni(BLUE), "My.Net", []);
        names.add_addresses(vni(BLUE), "web", false, [ip(BLUE, 1, 1)]);
        let names = names.build();
        let found = NameLookup::Found(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "web.my.net"), found);
        for other in ["web.my", "web.my.net.org", "web.net", "my.net"] {
            assert_eq!(
                find(&names, &[BLUE], other),
                NameLookup::NotAuthoritative,
                "{other}"
            );
        }
    }

    #[test]
    fn alias_with_dots_resolves_only_by_its_exact_name() {
        let mut names = DnsNamesBuilder::default();
        names.add_network(vni(BLUE), "blue", []);
        names.add_addresses(vni(BLUE), "Api.Example.com", false, [ip(BLUE, 1, 1)]);
        let names = names.build();
        let found = NameLookup::Found(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "api.example.COM"), found);
        assert_eq!(
            find(&names, &[BLUE], "api.example.com.blue"),
            NameLookup::NotAuthoritative
        );
        assert_eq!(
            find(&names, &[BLUE], "example.com"),
            NameLookup::NotAuthoritative
        );
        assert_eq!(
            find(&names, &[GREEN], "api.example.com"),
            NameLookup::NotAuthoritative
        );
    }

    #[test]
    fn reverse_lookup_returns_endpoint_and_network() {
        let names = names(&[local(BLUE, "web", 1)], &[(2, remote(BLUE, "db", 2, 1))]);
        let scope = [vni(BLUE)];
        let view = view();
        let network = view.networks[&vni(BLUE)].name.as_str();
        assert_eq!(
            names.reverse_lookup(&scope, ip(BLUE, 2, 1)),
            NameLookup::Found(("db", network))
        );
        assert_eq!(
            names.reverse_lookup(&scope, ip(BLUE, 2, 9)),
            NameLookup::NotFound
        );
        let elsewhere: IpAddr = [203, 0, 113, 1].into();
        assert_eq!(
            names.reverse_lookup(&scope, elsewhere),
            NameLookup::NotAuthoritative
        );
        assert_eq!(
            names.reverse_lookup(&[vni(GREEN)], ip(BLUE, 2, 1)),
            NameLookup::NotAuthoritative
        );
    }

    #[test]
    fn invalid_dns_labels_are_skipped() {
        let mut names = DnsNamesBuilder::default();
        names.add_network(vni(BLUE), "blue", []);
        for label in ["", "a..b", ".a", "a b", "ä", &"a".repeat(64)] {
            names.add_addresses(vni(BLUE), label, false, [ip(BLUE, 1, 1)]);
        }
        let network = &names.build().networks[&vni(BLUE)];
        assert!(network.by_label.is_empty() && network.text.is_empty());
    }

    #[test]
    fn dns_lists_a_repeated_address_once_and_reverse_lookup_gives_its_last_name() {
        let mut names = DnsNamesBuilder::default();
        names.add_network(vni(BLUE), "blue", []);
        for label in ["web", "db", "web", "db"] {
            names.add_addresses(vni(BLUE), label, false, [ip(BLUE, 1, 1), ip(BLUE, 1, 2)]);
        }
        names.add_addresses(vni(BLUE), "web", false, [ip(BLUE, 1, 2)]);
        let names = names.build();
        let both = NameLookup::Found(vec![ip(BLUE, 1, 1), ip(BLUE, 1, 2)]);
        assert_eq!(find(&names, &[BLUE], "web"), both);
        assert_eq!(find(&names, &[BLUE], "db"), both);
        let scope = [vni(BLUE)];
        assert_eq!(
            names.reverse_lookup(&scope, ip(BLUE, 1, 1)),
            NameLookup::Found(("db", "blue"))
        );
        assert_eq!(
            names.reverse_lookup(&scope, ip(BLUE, 1, 2)),
            NameLookup::Found(("web", "blue"))
        );
    }
}
