//! Decides which ports of a Service's addresses the BPF programs load-balance, and to which
//! backends. kube-proxy handles all other ports.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    num::NonZeroU16,
};

use ipnet::IpNet;
use overlay_dataplane::{
    cluster_ips::{
        BackendCondition, DelegatedPort, DelegationReason, NodePort, PortProtocol, ServiceDetails,
    },
    routing::{BackendReadiness, DesiredService},
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::{port::Protocol, service_port::ServicePort};

use super::{NamespacedName, address_claims::Port};

/// The relevant fields of a Kubernetes Service that has a ClusterIP.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ServiceInfo {
    /// The ClusterIPs.
    pub addresses: Vec<IpAddr>,
    /// The `externalIPs`, and the load balancer addresses that kube-proxy would translate.
    pub external_addresses: BTreeMap<IpAddr, AddressKind>,
    /// The clients that may use the load balancer addresses, or `None` if all may.
    pub source_ranges: Option<Vec<IpNet>>,
    /// The name, protocol and number of each TCP or UDP port.
    pub ports: Vec<(String, Protocol, NonZeroU16)>,
    /// The name and number of each SCTP port.
    pub sctp_ports: Vec<(String, NonZeroU16)>,
    pub node_ports: Vec<NodePort>,
    /// The session affinity timeout in seconds, or 0 if the Service has no affinity.
    pub affinity_seconds: u32,
    /// Whether clients may reach only the backends on their own node
    /// (`internalTrafficPolicy: Local`).
    pub has_local_traffic_policy: bool,
    /// Whether `trafficDistribution` prefers the client's zone. The value is only displayed, because
    /// Kubernetes converts the preference to the [hints](SliceBackend::hints) of the backends.
    pub prefers_zone: bool,
}

/// The origin of a Service's address. An earlier kind takes precedence over a later one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum AddressKind {
    ClusterIp,
    LoadBalancer,
    ExternalIp,
}

impl ServiceInfo {
    /// Iterates over the external addresses in the IP families of the ClusterIPs. kube-proxy ignores
    /// the others too.
    pub(super) fn usable_external_addresses(&self) -> impl Iterator<Item = (IpAddr, AddressKind)> {
        let all = self.external_addresses.iter().map(|it| (*it.0, *it.1));
        all.filter(|it| (self.addresses.iter()).any(|own| own.is_ipv4() == it.0.is_ipv4()))
    }

    /// Returns the Service as pods see it at an external address, or `None` if it has no port there.
    /// The traffic policies apply only to ClusterIPs and to clients outside the cluster.
    fn at_external_address(&self, is_granted: impl Fn(Port) -> bool) -> Option<Self> {
        let (mut ports, mut sctp_ports) = (self.ports.clone(), self.sctp_ports.clone());
        ports.retain(|it| is_granted((it.1.number(), it.2)));
        sctp_ports.retain(|it| is_granted((PortProtocol::Sctp.number(), it.1)));
        (!ports.is_empty() || !sctp_ports.is_empty()).then(|| Self {
            ports,
            sctp_ports,
            affinity_seconds: self.affinity_seconds,
            ..Self::default()
        })
    }

    /// Whether the source ranges admit every pod to the load balancer address `address`.
    fn admits_all_pods(&self, address: IpAddr, subnets: &[IpNet]) -> bool {
        let Some(ranges) = &self.source_ranges else {
            return true;
        };
        let is_same_family = |subnet: &&IpNet| subnet.addr().is_ipv4() == address.is_ipv4();
        let mut pods = subnets.iter().filter(is_same_family);
        pods.all(|subnet| ranges.iter().any(|range| range.contains(subnet)))
    }
}

/// A group of backends with the same ports: an EndpointSlice, or one subset of an Endpoints object.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EndpointSliceInfo {
    pub service: NamespacedName,
    /// The backends' target ports, each with the name of the corresponding Service port.
    pub ports: Vec<(String, NonZeroU16)>,
    pub backends: Vec<SliceBackend>,
}

/// A backend in an EndpointSlice.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SliceBackend {
    pub address: IpAddr,
    pub is_ready: bool,
    /// Whether the backend passes its readiness probe. A backend that serves but is not ready is
    /// terminating. The opposite case results from `publishNotReadyAddresses`.
    pub is_serving: bool,
    pub is_local: bool,
    /// Whether the backend's topology hints include this node (index 0) and this node's zone (index
    /// 1). An element is `None` if the backend has no hints of that kind.
    pub hints: [Option<bool>; 2],
}

impl SliceBackend {
    const fn condition(&self) -> BackendCondition {
        match (self.is_ready, self.is_serving) {
            (true, _) => BackendCondition::Ready,
            (false, true) => BackendCondition::Terminating,
            (false, false) => BackendCondition::NotReady,
        }
    }
}

/// Converts the Service called `name` and its EndpointSlices to the data plane's services for
/// network `vni`, whose subnets are `subnets`. `is_granted` returns whether the Service gets a port of
/// an external address.
pub(super) fn convert_service(
    vni: Vni,
    subnets: &[IpNet],
    name: &str,
    service: &ServiceInfo,
    slices: &[&EndpointSliceInfo],
    is_granted: impl Fn(IpAddr, Port) -> bool,
) -> (Vec<DesiredService>, ServiceDetails) {
    let is_inside = |address: &IpAddr| subnets.iter().any(|subnet| subnet.contains(address));
    let (mut desired, mut details) = (Vec::new(), ServiceDetails::default());
    let mut by_address = Vec::new();
    for &address in service.addresses.iter().filter(|it| !is_inside(it)) {
        let groups = group_ports(service, slices, address, false, is_inside, &mut details);
        by_address.push((address, groups));
    }
    let external = service.usable_external_addresses();
    for (address, kind) in external.filter(|it| !is_inside(&it.0)) {
        let Some(mut seen) = service.at_external_address(|port| is_granted(address, port)) else {
            continue;
        };
        // kube-proxy does not translate a port without backends, so a `hostPort` may receive it.
        let has_backends = |name: &str| !backends_for_port(slices, name, address).is_empty();
        seen.ports.retain(|(name, ..)| has_backends(name));
        let is_restricted =
            kind == AddressKind::LoadBalancer && !service.admits_all_pods(address, subnets);
        let groups = group_ports(
            &seen,
            slices,
            address,
            is_restricted,
            is_inside,
            &mut details,
        );
        by_address.push((address, groups));
        details.external_addresses.insert(address);
    }
    for (address, groups) in by_address {
        desired.extend(groups.into_iter().map(|(backends, ports)| DesiredService {
            vni,
            name: name.to_owned(),
            addresses: vec![address],
            ports,
            affinity_seconds: service.affinity_seconds,
            readiness: BackendReadiness {
                draining: backends.draining,
                not_ready: backends.unused,
                none_ready: backends.none_serving,
                target_ports: backends.target_ports,
            },
            published: Vec::new(),
            backends: backends.chosen,
        }));
    }
    details.prefers_zone = service.prefers_zone;
    details.node_ports.clone_from(&service.node_ports);
    let is_delegated = !details.delegated_ports.is_empty();
    let backends = slices.iter().flat_map(|slice| &slice.backends);
    let notable = backends.filter(|it| is_delegated || !it.is_ready || !is_inside(&it.address));
    details.backends = notable.map(|it| (it.address, it.condition())).collect();
    (desired, details)
}

/// Groups the ports of one address by their backends. Adds the ports that the BPF programs cannot
/// load-balance to `details` instead. If `is_restricted`, kube-proxy must check each client's address.
fn group_ports(
    service: &ServiceInfo,
    slices: &[&EndpointSliceInfo],
    address: IpAddr,
    is_restricted: bool,
    is_inside: impl Fn(&IpAddr) -> bool,
    details: &mut ServiceDetails,
) -> BTreeMap<BackendLists, Vec<ServicePort>> {
    let mut delegate = |port: DelegatedPort, backends: &[BackendTarget]| {
        // Whether kube-proxy follows topology hints depends on its version, so they exclude nothing.
        let usable =
            (backends.iter()).filter(|(it, _)| it.is_local || !service.has_local_traffic_policy);
        let targets = usable.map(|(it, target)| SocketAddr::new(it.address, target.get()));
        details.delegated_ports.push(port);
        details.delegated_backends.push(targets.collect());
    };
    // A backend that the hints exclude needs map entries only to keep its UDP flows.
    let keeps_excluded = !service.has_local_traffic_policy
        && (service.ports.iter()).any(|(_, protocol, _)| *protocol == Protocol::Udp);
    let mut groups: BTreeMap<BackendLists, Vec<ServicePort>> = BTreeMap::new();
    for (port_name, protocol, port) in &service.ports {
        let all = backends_for_port(slices, port_name, address);
        let chosen = select_backends(service, all.clone());
        let port = ServicePort {
            port: *port,
            protocol: *protocol,
            target: chosen.first().map_or(*port, |(_, target)| *target),
            count: NonZeroU16::MIN,
        };
        let reason = if chosen.iter().any(|(it, _)| !is_inside(&it.address)) {
            DelegationReason::ExternalBackend
        } else if is_restricted {
            DelegationReason::SourceRanges
        } else {
            let others = all.iter().filter(|(it, _)| is_inside(&it.address));
            let backends = BackendLists::new(&chosen, others, port.target, keeps_excluded);
            groups.entry(backends).or_default().push(port);
            continue;
        };
        delegate(DelegatedPort::new(address, port, reason), &all);
    }
    for (port_name, port) in &service.sctp_ports {
        let backends = backends_for_port(slices, port_name, address);
        let port = DelegatedPort {
            address,
            port: *port,
            protocol: PortProtocol::Sctp,
            target: backends.first().map_or(*port, |(_, target)| *target),
            reason: DelegationReason::Sctp,
        };
        delegate(port, &backends);
    }
    if groups.is_empty() {
        // Keep an entry without ports, so that the connections that the BPF programs already track
        // continue to work.
        groups.insert(BackendLists::default(), Vec::new());
    }
    groups
}

/// A backend and the port on which it listens.
type BackendTarget = (SliceBackend, NonZeroU16);

/// The addresses of the backends of one service port.
#[derive(Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct BackendLists {
    chosen: Vec<IpAddr>,
    /// The backends that keep only their UDP flows: those that are terminating but still serve, and
    /// those that the topology hints exclude.
    draining: Vec<IpAddr>,
    /// The other ready backends that the traffic policy or the topology hints exclude.
    unused: Vec<IpAddr>,
    /// Whether all chosen backends fail their readiness probes.
    none_serving: bool,
    /// See [`BackendReadiness::target_ports`].
    target_ports: BTreeMap<IpAddr, NonZeroU16>,
}

impl BackendLists {
    fn new<'a>(
        chosen: &[BackendTarget],
        all: impl Iterator<Item = &'a BackendTarget>,
        first_target: NonZeroU16,
        keeps_excluded: bool,
    ) -> Self {
        let mut lists = Self {
            chosen: chosen.iter().map(|(it, _)| it.address).collect(),
            none_serving: !chosen.is_empty() && chosen.iter().all(|(it, _)| !it.is_serving),
            ..Self::default()
        };
        // A pod can briefly appear in two EndpointSlices.
        let mut seen: BTreeSet<_> = lists.chosen.iter().copied().collect();
        let mut targets = Vec::from_iter(chosen.iter().map(|(it, port)| (it.address, *port)));
        for (backend, port) in all.filter(|(it, _)| seen.insert(it.address)) {
            if backend.is_ready && !keeps_excluded {
                lists.unused.push(backend.address);
            } else {
                lists.draining.push(backend.address);
                targets.push((backend.address, *port));
            }
        }
        if targets.iter().any(|(_, port)| *port != first_target) {
            lists.target_ports = targets.into_iter().collect();
        }
        lists
    }
}

fn backends_for_port(
    slices: &[&EndpointSliceInfo],
    port: &str,
    family: IpAddr,
) -> Vec<BackendTarget> {
    let per_slice = slices.iter().filter_map(|slice| {
        let (_, target) = slice.ports.iter().find(|(name, _)| name == port)?;
        Some(slice.backends.iter().map(|backend| (*backend, *target)))
    });
    let is_usable = |(it, _): &BackendTarget| {
        it.address.is_ipv4() == family.is_ipv4() && (it.is_ready || it.is_serving)
    };
    per_slice.flatten().filter(is_usable).collect()
}

/// Returns the backends that should receive new connections, following kube-proxy's rules for
/// readiness, traffic policy and topology hints.
fn select_backends(
    service: &ServiceInfo,
    mut candidates: Vec<BackendTarget>,
) -> Vec<BackendTarget> {
    candidates.retain(|(it, _)| it.is_local || !service.has_local_traffic_policy);
    if !candidates.iter().any(|(it, _)| it.is_ready) {
        return candidates;
    }
    candidates.retain(|(it, _)| it.is_ready);
    let hint_applies = |kind: &usize| {
        let hints = || candidates.iter().map(|(it, _)| it.hints[*kind]);
        hints().all(|hint| hint.is_some()) && hints().any(|hint| hint == Some(true))
    };
    if let Some(kind) = (0..2)
        .find(hint_applies)
        .filter(|_| !service.has_local_traffic_policy)
    {
        candidates.retain(|(it, _)| it.hints[kind] == Some(true));
    }
    candidates
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port_number(port: u16) -> NonZeroU16 {
        NonZeroU16::new(port).unwrap()
    }

    fn backend(address: &str) -> SliceBackend {
        SliceBackend {
            address: address.parse().unwrap(),
            is_ready: true,
            is_serving: true,
            is_local: false,
            hints: [None; 2],
        }
    }

    /// Returns the ports and backends of each resulting service as text.
    fn served(
        has_local_traffic_policy: bool,
        slices: &[(&str, u16, &[SliceBackend])],
    ) -> Vec<String> {
        let name = ("shop".to_owned(), "web".to_owned());
        let service = ServiceInfo {
            addresses: vec!["10.96.0.7".parse().unwrap()],
            ports: vec![
                ("http".into(), Protocol::Tcp, port_number(80)),
                ("dns".into(), Protocol::Udp, port_number(53)),
            ],
            sctp_ports: Vec::new(),
            affinity_seconds: 0,
            has_local_traffic_policy,
            ..ServiceInfo::default()
        };
        let slices = slices
            .iter()
            .map(|&(port, target, backends)| EndpointSliceInfo {
                service: name.clone(),
                ports: vec![(port.into(), port_number(target))],
                backends: backends.to_vec(),
            });
        let slices: Vec<_> = slices.collect();
        let (vni, subnets) = (Vni::new(4097).unwrap(), ["10.0.0.0/24".parse().unwrap()]);
        let (all, _) = convert_service(
            vni,
            &subnets,
            "shop/web",
            &service,
            &Vec::from_iter(&slices),
            |_, _| true,
        );
        let text = |it: &DesiredService| {
            let ports: Vec<_> = it.ports.iter().map(ToString::to_string).collect();
            let text = match &it.readiness.target_ports {
                targets if targets.is_empty() => format!("{} {:?}", ports.join(" "), it.backends),
                targets => format!("{} {:?} {targets:?}", ports.join(" "), it.backends),
            };
            match &it.readiness.draining[..] {
                [] if it.readiness.none_ready => format!("{text} none ready"),
                [] => text,
                draining => format!("{text} draining {draining:?}"),
            }
        };
        all.iter().map(text).collect()
    }

    #[test]
    fn backends_are_selected_per_port_and_ip_family() {
        let [a, b, six] = ["10.0.0.1", "10.0.0.2", "fd00::1"].map(backend);
        assert_eq!(
            served(false, &[("http", 8080, &[a, six]), ("http", 8080, &[b])]),
            ["53:53/udp []", "80:8080/tcp [10.0.0.1, 10.0.0.2]"]
        );
        assert_eq!(
            served(false, &[("http", 8080, &[a]), ("dns", 5353, &[a])]),
            ["80:8080/tcp 53:5353/udp [10.0.0.1]"]
        );
    }

    #[test]
    fn backends_on_different_ports_get_their_own_target_ports() {
        let [a, b] = ["10.0.0.1", "10.0.0.2"].map(backend);
        assert_eq!(
            served(
                false,
                &[("http", 1, &[a]), ("http", 2, &[b]), ("dns", 1, &[a, b])]
            ),
            [
                "53:1/udp [10.0.0.1, 10.0.0.2]",
                "80:1/tcp [10.0.0.1, 10.0.0.2] {10.0.0.1: 1, 10.0.0.2: 2}"
            ]
        );
        let terminating = SliceBackend {
            is_ready: false,
            ..a
        };
        assert_eq!(
            served(false, &[("dns", 1, &[terminating]), ("dns", 2, &[b])])[1],
            "53:2/udp [10.0.0.2] {10.0.0.1: 1, 10.0.0.2: 2} draining [10.0.0.1]"
        );
    }

    #[test]
    fn port_with_outside_backend_is_left_to_kube_proxy() {
        let [a, host] = ["10.0.0.1", "192.0.2.1"].map(backend);
        let slices: [(_, _, &[_]); 3] = [
            ("http", 1, &[a, host]),
            ("dns", 1, &[a]),
            ("dns", 2, &[host]),
        ];
        assert_eq!(served(false, &slices), [" []"]);
    }

    #[test]
    fn delegated_ports_list_their_usable_backends_with_target_ports() {
        let here = SliceBackend {
            is_local: true,
            ..backend("192.0.2.1")
        };
        let failed = SliceBackend {
            is_ready: false,
            is_serving: false,
            ..backend("192.0.2.3")
        };
        let slice = |target, backends: &[SliceBackend]| EndpointSliceInfo {
            service: NamespacedName::default(),
            ports: vec![("https".into(), port_number(target))],
            backends: backends.to_vec(),
        };
        let slices = [
            slice(6443, &[here, failed]),
            slice(8443, &[backend("192.0.2.2")]),
        ];
        let listed = |has_local_traffic_policy| {
            let service = ServiceInfo {
                addresses: vec!["10.96.0.1".parse().unwrap()],
                ports: vec![("https".into(), Protocol::Tcp, port_number(443))],
                sctp_ports: vec![("signal".into(), port_number(9))],
                affinity_seconds: 0,
                has_local_traffic_policy,
                ..ServiceInfo::default()
            };
            let vni = Vni::new(4097).unwrap();
            let (_, details) =
                convert_service(vni, &[], "a/b", &service, &slices.each_ref(), |_, _| true);
            format!("{:?}", details.delegated_backends)
        };
        assert_eq!(listed(false), "[[192.0.2.1:6443, 192.0.2.2:8443], []]");
        assert_eq!(listed(true), "[[192.0.2.1:6443], []]");
    }

    #[test]
    fn backends_are_chosen_by_readiness_policy_and_hints() {
        let [a, b] = ["10.0.0.1", "10.0.0.2"].map(backend);
        let terminating = |it| SliceBackend {
            is_ready: false,
            ..it
        };
        let failing = |it| SliceBackend {
            is_serving: false,
            ..it
        };
        let here = |it| SliceBackend {
            is_local: true,
            ..it
        };
        let hinted = |it, hints| SliceBackend { hints, ..it };
        let (yes, no) = (Some(true), Some(false));
        for (is_local, backends, chosen) in [
            (false, [terminating(a), b], "[10.0.0.2] draining [10.0.0.1]"),
            (
                false,
                [terminating(a), terminating(b)],
                "[10.0.0.1, 10.0.0.2]",
            ),
            (true, [terminating(here(a)), b], "[10.0.0.1]"),
            (true, [a, b], "[]"),
            (false, [failing(terminating(a)), b], "[10.0.0.2]"),
            (false, [failing(a), b], "[10.0.0.1, 10.0.0.2]"),
            (
                false,
                [failing(a), failing(b)],
                "[10.0.0.1, 10.0.0.2] none ready",
            ),
            (
                false,
                [hinted(a, [yes, no]), hinted(b, [no, yes])],
                "[10.0.0.1] draining [10.0.0.2]",
            ),
            (
                false,
                [hinted(a, [no, no]), hinted(b, [no, yes])],
                "[10.0.0.2] draining [10.0.0.1]",
            ),
            (
                false,
                [terminating(hinted(a, [None, yes])), hinted(b, [None, no])],
                "[10.0.0.2] draining [10.0.0.1]",
            ),
            (false, [hinted(a, [None, yes]), b], "[10.0.0.1, 10.0.0.2]"),
        ] {
            let all = served(is_local, &[("http", 80, &backends), ("dns", 53, &backends)]);
            assert_eq!(
                all,
                [format!("80:80/tcp 53:53/udp {chosen}")],
                "{backends:?}"
            );
        }
    }
}
