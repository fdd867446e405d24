//! Names of the networks that this node hosts endpoints of.
//!
//! A name is one of a network's: endpoints on one node or several may share it. The
//! same name in two networks is two names, and who is in both finds that of the network that was
//! attached first, or asks for `NAME.NETWORK`.
//!
//! A [service](crate::service) hides the endpoints of its name behind its own addresses; `tasks.NAME` has theirs.
//!
//! Endpoints of nodes that this one does not hear, or not on the data path, are answered only where there are no others:
//! their host may be down or behind a firewall, and their address lead nowhere.

use std::{collections::BTreeMap, net::IpAddr};

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;

use crate::{
    cluster::id::NodeId,
    dataplane::{desired::LocalEndpoint, path::PathKind},
    endpoint::{aliases::Alias, claims::AcceptedEndpoints},
    replicated::view::ClusterView,
    service::backends::Services,
};

/// Bytes of a DNS label (RFC 1035 section 2.3.4).
const MAX_LABEL: usize = 63;

/// The names of all networks.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Names {
    networks: BTreeMap<Vni, Network>,
    /// Whether other nodes may have names that they have not told yet. Then nobody hears that there is no such name.
    pub partial: bool,
}

/// The names of one network, in lower case. There are tens of thousands: they stand in three
/// allocations.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
struct Network {
    name: String,
    subnets: Vec<IpNet>,
    /// All labels, one after the other.
    text: String,
    /// Ascending by label and address, each once.
    labels: Vec<Named>,
    /// Ascending by address, each once.
    pointers: Vec<Named>,
}

/// An address and its label.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Named {
    /// Where the label begins in the text, and its length.
    start: u32,
    length: u8,
    /// Whether its node is not heard.
    away: bool,
    /// Whether it is the address of a service.
    hides: bool,
    address: IpAddr,
}

impl Named {
    fn label<'a>(&self, text: &'a str) -> &'a str {
        let start = self.start as usize;
        &text[start..start + usize::from(self.length)]
    }
}

impl Network {
    fn sort(&mut self) {
        let text = &self.text;
        self.pointers.clone_from(&self.labels);
        // The label that was given last counts.
        self.pointers.reverse();
        self.pointers.sort_by_key(|named| named.address);
        self.pointers.dedup_by_key(|named| named.address);
        let key = |named: &Named| (named.label(text), !named.hides, named.away, named.address);
        self.labels.sort_by(|one, other| key(one).cmp(&key(other)));
        self.labels.dedup_by(|one, other| key(one) == key(other));
        self.text.shrink_to_fit();
        self.labels.shrink_to_fit();
        self.pointers.shrink_to_fit();
    }

    fn addresses(&self, label: &str) -> &[Named] {
        let first = self
            .labels
            .partition_point(|named| named.label(&self.text) < label);
        let rest = &self.labels[first..];
        let count = rest.partition_point(|named| named.label(&self.text) == label);
        let all = &rest[..count];
        match all.partition_point(|named| named.hides) {
            0 => all,
            of_service => &all[..of_service],
        }
    }

    fn pointer(&self, address: IpAddr) -> Option<&str> {
        let at = self
            .pointers
            .binary_search_by_key(&address, |named| named.address);
        Some(self.pointers[at.ok()?].label(&self.text))
    }
}

/// Names as they are gathered.
#[derive(Debug, Default)]
pub struct Gathered(Names);

impl Gathered {
    /// Adds a network. Addresses of its subnets are asked of nobody else.
    pub fn network(&mut self, vni: Vni, name: &str, subnets: impl IntoIterator<Item = IpNet>) {
        let network = self.0.networks.entry(vni).or_default();
        network.name = name.to_ascii_lowercase();
        network.subnets = subnets.into_iter().collect();
    }

    /// Adds addresses of a node that is heard or `away` to a name of a network. What is no label, and a network that was
    /// not added, is passed over.
    pub fn add(
        &mut self,
        vni: Vni,
        label: &str,
        away: bool,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) {
        self.insert(vni, label, away, false, addresses);
    }

    /// Gives a name these addresses, whichever endpoints have it.
    pub fn add_service(&mut self, vni: Vni, label: &str, addresses: &[IpAddr]) {
        self.insert(vni, label, false, true, addresses.iter().copied());
    }

    fn insert(
        &mut self,
        vni: Vni,
        label: &str,
        away: bool,
        hides: bool,
        addresses: impl IntoIterator<Item = IpAddr>,
    ) {
        let Some(network) = self.0.networks.get_mut(&vni) else {
            return;
        };
        let Some(length) = length_of(label) else {
            return;
        };
        let Ok(start) = u32::try_from(network.text.len()) else {
            return;
        };
        network
            .text
            .extend(label.chars().map(|c| c.to_ascii_lowercase()));
        let named = |address| Named {
            start,
            length,
            away,
            hides,
            address,
        };
        network.labels.extend(addresses.into_iter().map(named));
    }

    pub fn done(mut self) -> Names {
        for network in self.0.networks.values_mut() {
            network.sort();
        }
        self.0
    }
}

/// The addresses of a name, each once.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct Service {
    pub heard: Vec<IpAddr>,
    /// Those on nodes that are not heard.
    pub away: Vec<IpAddr>,
}

/// What there is to a name.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Found<T> {
    Ours(T),
    /// It would be ours, and does not exist.
    Nothing,
    /// Others may know it.
    NotOurs,
}

impl Names {
    /// Names in those networks of the view that have local endpoints. `reaches` says whether another node is heard, and
    /// answers over the data path of a network.
    pub fn of<'a>(
        view: &ClusterView,
        local: impl IntoIterator<Item = &'a LocalEndpoint>,
        remote: &AcceptedEndpoints,
        aliases: impl IntoIterator<Item = (NodeId, &'a Alias)>,
        services: &Services,
        reaches: impl Fn(&NodeId, PathKind) -> bool,
    ) -> Self {
        let mut names = Gathered::default();
        let local: Vec<_> = local.into_iter().collect();
        for endpoint in &local {
            let Some(network) = view.networks.get(&endpoint.vni) else {
                continue;
            };
            if !names.0.networks.contains_key(&endpoint.vni) {
                let subnets = network.subnets.values().map(|subnet| subnet.net());
                names.network(endpoint.vni, network.name.as_str(), subnets);
            }
        }
        // Before the endpoints: an address has the name of its endpoint.
        for (service, backends) in services.iter() {
            let Some(network) = view.networks.get(&service.network) else {
                continue;
            };
            names.add_service(network.vni, &service.name, &service.facts.addresses);
            let (tasks, kind) = (
                format!("tasks.{}", service.name),
                PathKind::of(network.encrypted),
            );
            for backend in backends {
                let away = backend.node != view.node && !reaches(&backend.node, kind);
                names.add(network.vni, &tasks, away, backend.addresses.iter().copied());
            }
        }
        for (node, alias) in aliases {
            let Some(network) = view.networks.get(&alias.vni) else {
                continue;
            };
            let away = node != view.node && !reaches(&node, PathKind::of(network.encrypted));
            let addresses = alias.addresses.iter().copied();
            names.add(alias.vni, &alias.name, away, addresses);
        }
        for endpoint in local {
            let addresses = endpoint.addresses.iter().map(|(address, _)| *address);
            names.add(endpoint.vni, &endpoint.name, false, addresses);
        }
        // The endpoints of an owner follow each other.
        let mut known = None;
        for (node, endpoint) in remote.endpoints() {
            let Some(network) = view.networks.get(&endpoint.vni) else {
                continue;
            };
            let path = (node, PathKind::of(network.encrypted));
            let away = match known {
                Some((asked, away)) if asked == path => away,
                _ => !reaches(path.0, path.1),
            };
            known = Some((path, away));
            let addresses = endpoint.ips.iter().copied();
            names.add(endpoint.vni, &endpoint.name, away, addresses);
        }
        names.done()
    }

    /// Addresses of a name, given as its labels, for who is in the networks `scope`.
    pub fn addresses<'a>(
        &self,
        scope: &[Vni],
        labels: impl IntoIterator<Item = &'a [u8]>,
    ) -> Found<Service> {
        let mut labels = labels.into_iter();
        let Some(first) = labels.next() else {
            return Found::NotOurs;
        };
        let rest: Vec<_> = labels.collect();
        let label = joined(&[first]);
        // A further name may have dots itself.
        let whole = joined(&[&[first], rest.as_slice()].concat());
        let networks = scope.iter().filter_map(|vni| self.networks.get(vni));
        let found = networks.clone().find_map(|network| {
            let addresses = network.addresses(whole.as_deref()?);
            (!addresses.is_empty()).then_some(addresses)
        });
        let of_network = || {
            let mut named = networks.filter(|network| is_name(&network.name, &rest));
            named.find_map(|network| {
                let addresses = network.addresses(label.as_deref()?);
                (!addresses.is_empty()).then_some(addresses)
            })
        };
        let found = found.or_else(of_network);
        match found {
            Some(named) => {
                let (away, heard): (Vec<&Named>, _) = named.iter().partition(|named| named.away);
                let addresses = |named: Vec<&Named>| named.iter().map(|it| it.address).collect();
                Found::Ours(Service {
                    heard: addresses(heard),
                    away: addresses(away),
                })
            }
            // Names without a dot are of nobody but the networks: no answer from elsewhere may send
            // what is for an endpoint out of the network while the endpoint is away.
            None if rest.is_empty() => Found::Nothing,
            None => Found::NotOurs,
        }
    }

    /// Label and network of an address, for who is in the networks `scope`.
    pub fn name(&self, scope: &[Vni], address: IpAddr) -> Found<(&str, &str)> {
        let networks = scope.iter().filter_map(|vni| self.networks.get(vni));
        let mut within = false;
        for network in networks {
            if let Some(label) = network.pointer(address) {
                return Found::Ours((label, &network.name));
            }
            within |= network
                .subnets
                .iter()
                .any(|subnet| subnet.contains(&address));
        }
        match within {
            true => Found::Nothing,
            false => Found::NotOurs,
        }
    }
}

/// Whether these are letters, digits, hyphens and underscores, what endpoints are named with.
fn is_label(label: &[u8]) -> bool {
    let inner = |b: &u8| b.is_ascii_alphanumeric() || b"-_".contains(b);
    (1..=MAX_LABEL).contains(&label.len()) && label.iter().all(inner)
}

/// The length of a name, of one label or several.
fn length_of(name: &str) -> Option<u8> {
    let mut labels = name.split('.');
    let length = u8::try_from(name.len()).ok()?;
    labels
        .all(|label| is_label(label.as_bytes()))
        .then_some(length)
}

/// The name of these labels in lower case, if endpoints can have it.
fn joined(labels: &[&[u8]]) -> Option<String> {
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

/// Whether a network's name, which may have dots, is these labels.
fn is_name(name: &str, labels: &[&[u8]]) -> bool {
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

    fn names(local: &[LocalEndpoint], told: &[(u8, EndpointRecord)]) -> Names {
        let view = view();
        let told = told.iter().map(|(n, endpoint)| (id(*n), endpoint.clone()));
        let (accepted, rejected) =
            claims::judge(&view, &AcceptedEndpoints::default(), &BTreeSet::new(), told);
        assert_eq!(rejected, []);
        Names::of(&view, local, &accepted, [], &Services::default(), |_, _| {
            true
        })
    }

    fn find(names: &Names, scope: &[u32], name: &str) -> Found<Vec<IpAddr>> {
        let scope: Vec<_> = scope.iter().copied().map(vni).collect();
        let labels = name.split('.').map(str::as_bytes);
        match names.addresses(&scope, labels) {
            Found::Ours(found) => Found::Ours([found.heard, found.away].concat()),
            Found::Nothing => Found::Nothing,
            Found::NotOurs => Found::NotOurs,
        }
    }

    #[test]
    fn endpoints_of_this_node_and_of_others_are_found_whatever_the_case() {
        let names = names(
            &[local(BLUE, "Web-1", 1)],
            &[(2, remote(BLUE, "db_1", 2, 1))],
        );
        let web = Found::Ours(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "web-1"), web);
        assert_eq!(find(&names, &[BLUE], "WEB-1"), web);
        assert_eq!(
            find(&names, &[BLUE], "DB_1"),
            Found::Ours(vec![ip(BLUE, 2, 1)])
        );
    }

    #[test]
    fn endpoints_with_one_name_are_one_service() {
        let names = names(
            &[local(BLUE, "web", 1)],
            &[
                (2, remote(BLUE, "web", 2, 1)),
                (3, remote(BLUE, "web", 3, 1)),
            ],
        );
        let all = vec![ip(BLUE, 1, 1), ip(BLUE, 2, 1), ip(BLUE, 3, 1)];
        assert_eq!(find(&names, &[BLUE], "web"), Found::Ours(all));
    }

    #[test]
    fn what_is_on_a_node_that_is_not_reached_comes_last() {
        let told = [
            (2, remote(BLUE, "web", 2, 1)),
            (3, remote(BLUE, "web", 3, 1)),
        ];
        let view = view();
        let (accepted, _) = claims::judge(
            &view,
            &AcceptedEndpoints::default(),
            &BTreeSet::new(),
            told.iter().map(|(n, endpoint)| (id(*n), endpoint.clone())),
        );
        let found = |up: &[u8]| {
            let reaches = |node: &NodeId, kind| {
                assert_eq!(kind, PathKind::Encrypted);
                up.iter().any(|n| id(*n) == *node)
            };
            let names = Names::of(
                &view,
                &[local(BLUE, "db", 1)],
                &accepted,
                [],
                &Services::default(),
                reaches,
            );
            match names.addresses(&[vni(BLUE)], [b"web".as_slice()]) {
                Found::Ours(service) => (service.heard, service.away),
                other => panic!("{other:?}"),
            }
        };
        let [two, three] = [ip(BLUE, 2, 1), ip(BLUE, 3, 1)];
        assert_eq!(found(&[2, 3]), (vec![two, three], vec![]));
        assert_eq!(found(&[3]), (vec![three], vec![two]));
        assert_eq!(found(&[]), (vec![], vec![two, three]));
    }

    #[test]
    fn same_name_in_two_networks_is_two_services() {
        let names = names(
            &[local(BLUE, "web", 1), local(GREEN, "web", 1)],
            &[(2, remote(GREEN, "db", 2, 1))],
        );
        let (blue, green) = (vec![ip(BLUE, 1, 1)], vec![ip(GREEN, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "web"), Found::Ours(blue.clone()));
        assert_eq!(find(&names, &[GREEN], "web"), Found::Ours(green.clone()));
        // The network attached first.
        assert_eq!(
            find(&names, &[GREEN, BLUE], "web"),
            Found::Ours(green.clone())
        );
        let view = view();
        let name = |number| view.networks[&vni(number)].name.to_string();
        let qualified = |number| format!("web.{}", name(number).to_uppercase());
        let both = [GREEN, BLUE];
        assert_eq!(find(&names, &both, &qualified(BLUE)), Found::Ours(blue));
        assert_eq!(find(&names, &both, &qualified(GREEN)), Found::Ours(green));
        // Not of a network that the asker is not in.
        assert_eq!(find(&names, &[BLUE], "db"), Found::Nothing);
        assert_eq!(find(&names, &[BLUE], &qualified(GREEN)), Found::NotOurs);
        assert_eq!(find(&names, &[], "web"), Found::Nothing);
    }

    #[test]
    fn networks_without_local_endpoints_have_no_names() {
        let names = names(&[local(BLUE, "web", 1)], &[(2, remote(GREEN, "db", 2, 1))]);
        assert_eq!(find(&names, &[GREEN], "db"), Found::Nothing);
        assert_eq!(names.networks.len(), 1);
    }

    #[test]
    fn unknown_name_is_asked_of_others_only_if_it_has_a_dot() {
        let names = names(&[local(BLUE, "web", 1)], &[]);
        assert_eq!(find(&names, &[BLUE], "wbe"), Found::Nothing);
        assert_eq!(find(&names, &[BLUE], "example.com"), Found::NotOurs);
        assert_eq!(find(&names, &[BLUE], "web.com"), Found::NotOurs);
        // A dot within a label is no dot between labels.
        let scope = [vni(BLUE)];
        let odd: [&[u8]; 1] = [b"web.blue"];
        assert_eq!(names.addresses(&scope, odd), Found::Nothing);
        let none: [&[u8]; 0] = [];
        assert_eq!(names.addresses(&scope, none), Found::NotOurs);
    }

    #[test]
    fn network_name_with_dots_is_compared_label_by_label() {
        let mut names = Gathered::default();
        names.network(vni(BLUE), "My.Net", []);
        names.add(vni(BLUE), "web", false, [ip(BLUE, 1, 1)]);
        let names = names.done();
        let found = Found::Ours(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "web.my.net"), found);
        for other in ["web.my", "web.my.net.org", "web.net", "my.net"] {
            assert_eq!(find(&names, &[BLUE], other), Found::NotOurs, "{other}");
        }
    }

    #[test]
    fn a_further_name_with_dots_is_found_as_it_is() {
        let mut names = Gathered::default();
        names.network(vni(BLUE), "blue", []);
        names.add(vni(BLUE), "Api.Example.com", false, [ip(BLUE, 1, 1)]);
        let names = names.done();
        let found = Found::Ours(vec![ip(BLUE, 1, 1)]);
        assert_eq!(find(&names, &[BLUE], "api.example.COM"), found);
        assert_eq!(
            find(&names, &[BLUE], "api.example.com.blue"),
            Found::NotOurs
        );
        assert_eq!(find(&names, &[BLUE], "example.com"), Found::NotOurs);
        assert_eq!(find(&names, &[GREEN], "api.example.com"), Found::NotOurs);
    }

    #[test]
    fn address_has_the_name_of_its_endpoint_and_network() {
        let names = names(&[local(BLUE, "web", 1)], &[(2, remote(BLUE, "db", 2, 1))]);
        let scope = [vni(BLUE)];
        let view = view();
        let network = view.networks[&vni(BLUE)].name.as_str();
        assert_eq!(
            names.name(&scope, ip(BLUE, 2, 1)),
            Found::Ours(("db", network))
        );
        assert_eq!(names.name(&scope, ip(BLUE, 2, 9)), Found::Nothing);
        let elsewhere: IpAddr = [203, 0, 113, 1].into();
        assert_eq!(names.name(&scope, elsewhere), Found::NotOurs);
        assert_eq!(names.name(&[vni(GREEN)], ip(BLUE, 2, 1)), Found::NotOurs);
    }

    #[test]
    fn what_is_no_label_is_no_name() {
        let mut names = Gathered::default();
        names.network(vni(BLUE), "blue", []);
        for label in ["", "a..b", ".a", "a b", "ä", &"a".repeat(64)] {
            names.add(vni(BLUE), label, false, [ip(BLUE, 1, 1)]);
        }
        let network = &names.done().networks[&vni(BLUE)];
        assert!(network.labels.is_empty() && network.text.is_empty());
    }

    #[test]
    fn an_address_given_twice_is_there_once_and_has_the_label_given_last() {
        let mut names = Gathered::default();
        names.network(vni(BLUE), "blue", []);
        for label in ["web", "db", "web", "db"] {
            names.add(vni(BLUE), label, false, [ip(BLUE, 1, 1), ip(BLUE, 1, 2)]);
        }
        names.add(vni(BLUE), "web", false, [ip(BLUE, 1, 2)]);
        let names = names.done();
        let both = Found::Ours(vec![ip(BLUE, 1, 1), ip(BLUE, 1, 2)]);
        assert_eq!(find(&names, &[BLUE], "web"), both);
        assert_eq!(find(&names, &[BLUE], "db"), both);
        let scope = [vni(BLUE)];
        assert_eq!(
            names.name(&scope, ip(BLUE, 1, 1)),
            Found::Ours(("db", "blue"))
        );
        assert_eq!(
            names.name(&scope, ip(BLUE, 1, 2)),
            Found::Ours(("web", "blue"))
        );
    }
}
