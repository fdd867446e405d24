//! Extracts the fields that the agent needs from Kubernetes objects. This module performs no I/O.

use std::{collections::BTreeMap, net::IpAddr, num::NonZeroU16};

use ipnet::IpNet;
use k8s_openapi::api::{
    core::v1::{self as core, ConfigMap, Endpoints, Node},
    discovery::v1::{Endpoint, EndpointSlice},
    networking::v1::ServiceCIDR,
};
use kube::ResourceExt as _;
use overlay_cluster::identity::Role;
use overlay_config::{HostPort, PublicAddress, PublicAddressError};
use overlay_dataplane::cluster_ips::{NodePort, PortProtocol};
use overlay_primitives::address::port::Protocol;
use serde::Deserialize;

use crate::decisions::{
    members::{KubernetesNode, NetworkCondition, ROLE_LABEL, STANDBY_LABEL},
    node_marks::{MEMBER_ID_ANNOTATION, MarkKey},
    services::{AddressKind, EndpointSliceInfo, ServiceInfo, SliceBackend},
};

pub const CONTROL_PLANE_LABELS: [&str; 2] = [
    "node-role.kubernetes.io/control-plane",
    "node-role.kubernetes.io/master",
];
/// The Node condition that prevents pods from being scheduled until the pod network is ready.
pub const NETWORK_UNAVAILABLE: &str = "NetworkUnavailable";
/// The reason that containerd and CRI-O give while they have no CNI configuration. The kubelet copies
/// it into the message of the Node condition `Ready`.
const NETWORK_NOT_READY: &str = "NetworkPluginNotReady";
/// The Node annotation that replaces the setting `public_addresses` with a comma-separated list.
pub const PUBLIC_ADDRESSES_ANNOTATION: &str = "overlay/public-addresses";
/// During a migration from another pod network, this label marks the Nodes whose new pods use the
/// overlay.
const MOVED_LABEL: &str = "overlay/moved";
/// With an external cloud controller, the kubelet copies its `--node-ip` option to this annotation.
const PROVIDED_IP_ANNOTATION: &str = "alpha.kubernetes.io/provided-node-ip";
/// The taints with which autoscalers mark a Node that they are about to delete.
const SCALE_DOWN_TAINTS: [&str; 2] = ["ToBeDeletedByClusterAutoscaler", "karpenter.sh/disrupted"];

/// The relevant fields of this host's Kubernetes Node.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct LocalKubernetesNode {
    pub node: KubernetesNode,
    /// The Node's addresses to advertise, at most one per IP family.
    pub addresses: Vec<IpAddr>,
    /// One sample address for each IP family that the Node's pods must have.
    pub families: Vec<IpAddr>,
    pub zone: Option<String>,
    /// Whether the kubelet reports that the container runtime has no pod network.
    pub runtime_lacks_network: bool,
    /// The value of [`PUBLIC_ADDRESSES_ANNOTATION`]. Port 0 stands for the control port.
    pub public_addresses: Result<Vec<HostPort>, PublicAddressError>,
}

impl LocalKubernetesNode {
    pub fn from_node(node: &Node) -> Self {
        let mut addresses = addresses_of(node, "InternalIP");
        if addresses.is_empty() {
            addresses = all_addresses(node);
        }
        // After `dedup`, the families alternate, so the first two entries are the first address of
        // each family.
        addresses.dedup_by_key(|it| it.is_ipv4());
        addresses.truncate(2);
        let subnets = node
            .spec
            .iter()
            .flat_map(|it| it.pod_cidrs.iter().flatten());
        let mut families = Vec::from_iter(parse_subnets(subnets).iter().map(IpNet::addr));
        if families.is_empty() {
            families.clone_from(&addresses);
        }
        let ready = condition(node, "Ready").filter(|it| it.status == "False");
        let cause = ready.and_then(|it| it.message.as_deref());
        Self {
            node: parse_node(node),
            addresses,
            families,
            zone: node.labels().get("topology.kubernetes.io/zone").cloned(),
            runtime_lacks_network: cause.is_some_and(|it| it.contains(NETWORK_NOT_READY)),
            public_addresses: annotated_addresses(node),
        }
    }
}

pub fn parse_node(node: &Node) -> KubernetesNode {
    let mut taints = node.spec.iter().flat_map(|it| it.taints.iter().flatten());
    let mark = |key: MarkKey| {
        let all = if key.is_label() {
            node.labels()
        } else {
            node.annotations()
        };
        Some((key, all.get(key.name())?.clone()))
    };
    KubernetesNode {
        uid: node.uid().unwrap_or_default(),
        marks: MarkKey::ALL.into_iter().filter_map(mark).collect(),
        is_control_plane: CONTROL_PLANE_LABELS
            .iter()
            .any(|it| node.labels().contains_key(*it)),
        role: match node.labels().get(ROLE_LABEL).map(String::as_str) {
            Some("manager") => Some(Role::Manager),
            Some("worker") => Some(Role::Worker),
            _ => None,
        },
        agent: node
            .annotations()
            .get(MEMBER_ID_ANNOTATION)
            .and_then(|it| it.parse().ok()),
        addresses: all_addresses(node),
        external_addresses: external_addresses(node),
        is_ready: condition(node, "Ready").is_some_and(|it| it.status == "True"),
        is_leaving: node.spec.as_ref().and_then(|it| it.unschedulable) == Some(true)
            || node.metadata.deletion_timestamp.is_some()
            || taints.any(|it| SCALE_DOWN_TAINTS.contains(&it.key.as_str())),
        is_moved: node
            .labels()
            .get(MOVED_LABEL)
            .is_some_and(|it| it != "false"),
        is_standby: node.labels().contains_key(STANDBY_LABEL),
        network: condition(node, NETWORK_UNAVAILABLE)
            .map(|it| NetworkCondition {
                is_unavailable: it.status == "True",
                reason: it.reason.clone().unwrap_or_default(),
                message: it.message.clone().unwrap_or_default(),
            })
            .unwrap_or_default(),
    }
}

fn annotated_addresses(node: &Node) -> Result<Vec<HostPort>, PublicAddressError> {
    let text = node.annotations().get(PUBLIC_ADDRESSES_ANNOTATION);
    let addresses = PublicAddress::parse_list(text.map_or("", String::as_str))?;
    Ok(addresses.iter().map(PublicAddress::get).collect())
}

/// Returns the annotated addresses and names, followed by the `ExternalIP`s. The Node's own agent
/// reports an invalid annotation.
fn external_addresses(node: &Node) -> Vec<HostPort> {
    let mut addresses = annotated_addresses(node).unwrap_or_default();
    let reported = addresses_of(node, "ExternalIP").into_iter();
    addresses.extend(reported.map(|ip| HostPort::Address((ip, 0).into())));
    addresses
}

fn all_addresses(node: &Node) -> Vec<IpAddr> {
    let reported = ["InternalIP", "ExternalIP"].map(|kind| addresses_of(node, kind));
    match (
        reported.concat(),
        node.annotations().get(PROVIDED_IP_ANNOTATION),
    ) {
        (reported, Some(provided)) if reported.is_empty() => {
            provided.split(',').flat_map(str::parse::<IpAddr>).collect()
        }
        (reported, _) => reported,
    }
}

fn addresses_of(node: &Node, kind: &str) -> Vec<IpAddr> {
    let all = node
        .status
        .iter()
        .flat_map(|it| it.addresses.iter().flatten());
    let all = all.filter(|it| it.type_ == kind);
    all.filter_map(|it| it.address.parse().ok()).collect()
}

fn condition<'a>(node: &'a Node, kind: &str) -> Option<&'a core::NodeCondition> {
    let mut all = node
        .status
        .iter()
        .flat_map(|it| it.conditions.iter().flatten());
    all.find(|it| it.type_ == kind)
}

/// Returns `None` if the Service has no ClusterIP, or is assigned to a proxy other than kube-proxy.
pub fn parse_service(service: core::Service) -> Option<ServiceInfo> {
    const DEFAULT_AFFINITY_SECONDS: i32 = 10_800;
    if service
        .labels()
        .contains_key("service.kubernetes.io/service-proxy-name")
    {
        return None;
    }
    let external_addresses = external_service_addresses(&service);
    let spec = service.spec?;
    let source_ranges = spec.load_balancer_source_ranges.filter(|it| !it.is_empty());
    let addresses = spec.cluster_ips.unwrap_or(Vec::from_iter(spec.cluster_ip));
    let addresses = Vec::from_iter(addresses.iter().filter_map(|it| it.parse::<IpAddr>().ok()));
    let is_local = spec.external_traffic_policy.as_deref() == Some("Local");
    let node_ports = spec.ports.iter().flatten();
    let node_ports = Vec::from_iter(node_ports.filter_map(|it| node_port(it, is_local)));
    let (mut ports, mut sctp_ports) = (Vec::new(), Vec::new());
    for port in spec.ports.into_iter().flatten() {
        let Some((name, number)) = named_port(port.name, port.port) else {
            continue;
        };
        match port.protocol.as_deref().unwrap_or("TCP") {
            "SCTP" => sctp_ports.push((name, number)),
            other => ports.extend(Protocol::named(other).map(|protocol| (name, protocol, number))),
        }
    }
    let seconds = spec
        .session_affinity_config
        .and_then(|it| it.client_ip?.timeout_seconds);
    (!addresses.is_empty()).then(|| ServiceInfo {
        addresses,
        external_addresses,
        source_ranges: source_ranges.map(parse_subnets),
        ports,
        sctp_ports,
        node_ports,
        affinity_seconds: match spec.session_affinity.as_deref() {
            Some("ClientIP") => seconds.unwrap_or(DEFAULT_AFFINITY_SECONDS).unsigned_abs(),
            _ => 0,
        },
        has_local_traffic_policy: spec.internal_traffic_policy.as_deref() == Some("Local"),
        prefers_zone: matches!(
            spec.traffic_distribution.as_deref(),
            Some("PreferClose" | "PreferSameZone" | "PreferSameNode")
        ),
    })
}

fn node_port(port: &core::ServicePort, is_local: bool) -> Option<NodePort> {
    let number = |it: i32| NonZeroU16::new(it.try_into().ok()?);
    Some(NodePort {
        port: number(port.node_port?)?,
        protocol: match port.protocol.as_deref().unwrap_or("TCP") {
            "TCP" => PortProtocol::Tcp,
            "UDP" => PortProtocol::Udp,
            "SCTP" => PortProtocol::Sctp,
            _ => return None,
        },
        service_port: number(port.port)?,
        is_local,
    })
}

/// Returns the `externalIPs` and the load balancer addresses. With `ipMode: Proxy`, traffic must pass
/// through the load balancer, so such an address is omitted.
fn external_service_addresses(service: &core::Service) -> BTreeMap<IpAddr, AddressKind> {
    let specified = service.spec.iter();
    let specified = specified.flat_map(|it| it.external_ips.iter().flatten());
    let balancer = service
        .status
        .iter()
        .filter_map(|it| it.load_balancer.as_ref());
    let assigned = balancer
        .flat_map(|it| it.ingress.iter().flatten())
        .filter(|it| it.ip_mode.as_deref().is_none_or(|mode| mode == "VIP"))
        .filter_map(|it| Some((it.ip.as_ref()?, AddressKind::LoadBalancer)));
    // An address of both kinds counts as the load balancer's, so that its source ranges apply.
    let mut addresses = BTreeMap::new();
    for (text, kind) in assigned.chain(specified.map(|it| (it, AddressKind::ExternalIp))) {
        if let Ok(address) = text.parse::<IpAddr>() {
            // The BPF maps do not distinguish an IPv4-mapped address from its IPv4 address.
            addresses.entry(address.to_canonical()).or_insert(kind);
        }
    }
    addresses
}

/// Returns a port's name and number, or `None` if the number is invalid. The name defaults to
/// empty, because a Service with a single port may omit it.
fn named_port(name: Option<String>, port: i32) -> Option<(String, NonZeroU16)> {
    Some((
        name.unwrap_or_default(),
        NonZeroU16::new(port.try_into().ok()?)?,
    ))
}

/// Extracts the backends of an EndpointSlice. Locality and topology hints are
/// evaluated for the Node `node` in `zone`.
pub fn parse_endpoint_slice(
    slice: EndpointSlice,
    node: &str,
    zone: Option<&str>,
) -> Option<Vec<EndpointSliceInfo>> {
    let service = slice.labels().get("kubernetes.io/service-name")?.clone();
    let backend = |endpoint: &Endpoint| {
        let conditions = endpoint.conditions.clone().unwrap_or_default();
        let is_ready = conditions.ready != Some(false);
        let may_serve = is_ready || conditions.terminating == Some(true);
        let hints = endpoint.hints.as_ref();
        let nodes = hints.and_then(|it| it.for_nodes.as_ref());
        let zones = hints.and_then(|it| it.for_zones.as_ref());
        Some(SliceBackend {
            address: endpoint.addresses.first()?.parse().ok()?,
            is_ready,
            is_serving: may_serve && conditions.serving != Some(false),
            is_local: endpoint.node_name.as_deref() == Some(node),
            hints: [
                nodes.map(|all| all.iter().any(|it| it.name == node)),
                zones.map(|all| all.iter().any(|it| Some(it.name.as_str()) == zone)),
            ],
        })
    };
    let ports = slice.ports.iter().flatten();
    let ports = ports.filter_map(|it| named_port(it.name.clone(), it.port?));
    Some(vec![EndpointSliceInfo {
        service: (slice.namespace()?, service),
        ports: ports.collect(),
        backends: slice.endpoints.iter().filter_map(backend).collect(),
    }])
}

/// Like [`parse_endpoint_slice`], but for the Endpoints objects that are used before Kubernetes
/// 1.21.
pub fn parse_endpoints(endpoints: Endpoints, node: &str) -> Option<Vec<EndpointSliceInfo>> {
    let service = (endpoints.namespace()?, endpoints.name_any());
    let slices = endpoints.subsets?.into_iter().map(|subset| {
        let ports = subset.ports.into_iter().flatten();
        let ports = ports.filter_map(|it| named_port(it.name, it.port));
        let ready = subset.addresses.into_iter().flatten().map(|it| (it, true));
        let not_ready = subset.not_ready_addresses.into_iter().flatten();
        let all = ready.chain(not_ready.map(|it| (it, false)));
        let backends = all.filter_map(|(it, is_ready)| {
            Some(SliceBackend {
                address: it.ip.parse().ok()?,
                is_ready,
                is_serving: is_ready,
                is_local: it.node_name.as_deref() == Some(node),
                hints: [None; 2],
            })
        });
        EndpointSliceInfo {
            service: service.clone(),
            ports: ports.collect(),
            backends: backends.collect(),
        }
    });
    Some(slices.collect())
}

pub fn service_subnets(range: ServiceCIDR) -> Option<Vec<IpNet>> {
    Some(parse_subnets(&range.spec?.cidrs?))
}

/// Reads the pod subnets (`clusterCIDR`) from the kube-proxy ConfigMap that kubeadm writes.
pub fn pod_subnets(proxy_config: ConfigMap) -> Option<Vec<IpNet>> {
    #[derive(Deserialize)]
    struct Proxy {
        #[serde(rename = "clusterCIDR")]
        subnets: String,
    }
    let Proxy { subnets } = serde_saphyr::from_str(proxy_config.data?.get("config.conf")?).ok()?;
    Some(parse_subnets(subnets.split(',')))
}

fn parse_subnets(texts: impl IntoIterator<Item = impl AsRef<str>>) -> Vec<IpNet> {
    let subnets = texts.into_iter().map(|it| it.as_ref().trim().parse());
    subnets.flatten().map(|it: IpNet| it.trunc()).collect()
}

#[cfg(test)]
mod tests {
    use serde::de::DeserializeOwned;

    use super::*;

    fn object<T: DeserializeOwned>(yaml: &str) -> T {
        serde_saphyr::from_str(yaml).unwrap()
    }

    #[test]
    fn only_the_kubelets_network_error_shows_that_the_runtime_lacks_a_network() {
        let missing = "container runtime network not ready: NetworkReady=false \
                       reason:NetworkPluginNotReady message:cni plugin not initialized";
        for (status, message, expected) in [
            ("False", missing, true),
            ("False", "container runtime is down", false),
            ("Unknown", missing, false),
        ] {
            let node: Node = object(&format!(
                "status: {{conditions: [{{type: Ready, status: '{status}', message: '{message}'}}]}}"
            ));
            let own = LocalKubernetesNode::from_node(&node);
            assert_eq!(own.runtime_lacks_network, expected, "{status}: {message}");
        }
    }

    #[test]
    fn endpoint_slice_yields_backends_with_ready_as_default() {
        let yaml = "
            metadata: {name: web-1, namespace: shop, labels: {kubernetes.io/service-name: web}}
            addressType: IPv4
            ports: [{name: http, port: 8080}, {port: 53, protocol: UDP}, {name: all}]
            endpoints:
            - {addresses: [10.0.0.1, 10.0.0.9], nodeName: here, hints: {forZones: [{name: east}]}}
            - {addresses: [10.0.0.2], conditions: {ready: false, terminating: true}, hints: {forNodes: [{name: there}]}}
            - {addresses: [10.0.0.3], conditions: {ready: false}}
            - {addresses: [10.0.0.4], conditions: {ready: false, serving: false, terminating: true}}
            - {addresses: [db.example]}";
        let read = parse_endpoint_slice(object(yaml), "here", Some("east"))
            .unwrap()
            .remove(0);
        assert_eq!(read.service, ("shop".into(), "web".into()));
        assert_eq!(format!("{:?}", read.ports), r#"[("http", 8080), ("", 53)]"#);
        let backends = read.backends.iter();
        let backends = backends.map(|it| {
            (
                it.address.to_string(),
                [it.is_ready, it.is_serving],
                it.is_local,
                it.hints,
            )
        });
        assert_eq!(
            Vec::from_iter(backends),
            [
                ("10.0.0.1".into(), [true, true], true, [None, Some(true)]),
                ("10.0.0.2".into(), [false, true], false, [Some(false), None]),
                ("10.0.0.3".into(), [false, false], false, [None; 2]),
                ("10.0.0.4".into(), [false, false], false, [None; 2]),
            ]
        );
    }

    #[test]
    fn service_requires_cluster_ip_and_separates_sctp_ports() {
        for none in [
            "spec: {clusterIP: None, clusterIPs: [None]}",
            "spec: {type: ExternalName}",
            "{metadata: {labels: {service.kubernetes.io/service-proxy-name: x}}, spec: {clusterIP: 10.96.0.7}}",
        ] {
            assert_eq!(parse_service(object(none)), None, "{none}");
        }
        let read = parse_service(object(
            "spec: {clusterIP: 10.96.0.7, sessionAffinity: ClientIP, ports: [{port: 80}, {port: 9, protocol: SCTP}]}",
        ));
        let read = read.unwrap();
        assert_eq!((read.ports.len(), read.affinity_seconds), (1, 10_800));
        assert_eq!(format!("{:?}", read.sctp_ports), r#"[("", 9)]"#);
    }

    #[test]
    fn service_has_its_node_ports_and_their_traffic_policy() {
        let read = parse_service(object(
            "spec: {clusterIP: 10.96.0.7, externalTrafficPolicy: Local, \
             ports: [{port: 80}, {port: 53, protocol: UDP, nodePort: 30053}]}",
        ));
        let expected = NodePort {
            port: NonZeroU16::new(30_053).unwrap(),
            protocol: PortProtocol::Udp,
            service_port: NonZeroU16::new(53).unwrap(),
            is_local: true,
        };
        assert_eq!(read.unwrap().node_ports, [expected]);
    }

    #[test]
    fn external_addresses_of_a_service_omit_proxies_and_host_names() {
        let read = parse_service(object(
            "
            spec:
              clusterIP: 10.96.0.7
              externalIPs: ['::ffff:192.0.2.1', 192.0.2.2]
              loadBalancerSourceRanges: [' 10.0.0.0/8']
            status:
              loadBalancer:
                ingress: [{ip: 192.0.2.2}, {ip: 192.0.2.3, ipMode: VIP}, {ip: 192.0.2.4, ipMode: Proxy}, {hostname: a.example}]",
        ));
        let read = read.unwrap();
        assert_eq!(
            format!("{:?}", read.external_addresses),
            "{192.0.2.1: ExternalIp, 192.0.2.2: LoadBalancer, 192.0.2.3: LoadBalancer}"
        );
        assert_eq!(format!("{:?}", read.source_ranges), "Some([10.0.0.0/8])");
    }

    #[test]
    fn traffic_distribution_is_read_as_a_zone_preference() {
        for (value, expected) in [
            ("PreferClose", true),
            ("PreferSameZone", true),
            ("null", false),
        ] {
            let text = format!("spec: {{clusterIP: 10.96.0.7, trafficDistribution: {value}}}");
            assert_eq!(parse_service(object(&text)).unwrap().prefers_zone, expected);
        }
    }

    #[test]
    fn node_advertises_first_address_of_each_family() {
        let node = LocalKubernetesNode::from_node(&object(
            "
            metadata: {labels: {node-role.kubernetes.io/master: ''}}
            spec: {podCIDRs: [10.244.1.0/24], taints: [{key: karpenter.sh/disrupted, effect: NoSchedule}]}
            status:
              addresses: [{type: ExternalIP, address: 198.51.100.1}, {type: InternalIP, address: 192.0.2.1},
                {type: InternalIP, address: 192.0.2.2}, {type: InternalIP, address: '2001:db8::1'},
                {type: InternalIP, address: 192.0.2.3}]",
        ));
        assert_eq!(format!("{:?}", node.addresses), "[192.0.2.1, 2001:db8::1]");
        assert_eq!(format!("{:?}", node.families), "[10.244.1.0]");
        assert!(node.node.is_control_plane && node.node.is_leaving && !node.node.is_ready);
    }

    #[test]
    fn invalid_public_address_annotation_is_reported_and_keeps_the_external_ip() {
        let node = |value: &str| {
            LocalKubernetesNode::from_node(&object(&format!(
                "{{metadata: {{annotations: {{{PUBLIC_ADDRESSES_ANNOTATION}: '{value}'}}}}, \
                 status: {{addresses: [{{type: ExternalIP, address: 198.51.100.1}}]}}}}"
            )))
        };
        let valid = node("203.0.113.7:7791,east.example.org");
        assert_eq!(
            format!("{:?}", valid.public_addresses),
            r#"Ok([Address(203.0.113.7:7791), Name("east.example.org", 0)])"#
        );
        assert_eq!(
            format!("{:?}", valid.node.external_addresses),
            r#"[Address(203.0.113.7:7791), Name("east.example.org", 0), Address(198.51.100.1:0)]"#
        );
        let invalid = node("203.0.113");
        assert!(invalid.public_addresses.is_err());
        assert_eq!(
            format!("{:?}", invalid.node.external_addresses),
            "[Address(198.51.100.1:0)]"
        );
    }

    #[test]
    fn provided_node_ip_counts_only_until_the_node_has_an_address() {
        let addresses = |status: &str| {
            let annotations = format!("{{{PROVIDED_IP_ANNOTATION}: '192.0.2.1,2001:db8::1'}}");
            let yaml = format!(
                "{{metadata: {{annotations: {annotations}}}, status: {{addresses: [{status}]}}}}"
            );
            let own = LocalKubernetesNode::from_node(&object(&yaml));
            assert_eq!(own.addresses, own.node.addresses);
            format!("{:?}", own.addresses)
        };
        assert_eq!(
            addresses("{type: Hostname, address: a}"),
            "[192.0.2.1, 2001:db8::1]"
        );
        assert_eq!(
            addresses("{type: ExternalIP, address: 192.0.2.9}"),
            "[192.0.2.9]"
        );
    }

    #[test]
    fn pod_subnets_are_read_from_kube_proxy_config() {
        let read = |text: &str| {
            let data = Some([("config.conf".into(), text.into())].into());
            let subnets = pod_subnets(ConfigMap {
                data,
                ..ConfigMap::default()
            });
            format!("{:?}", subnets.unwrap_or_default())
        };
        let both = "mode: ''\nclusterCIDR: 10.1.0.0/16,fd00:1::/56\n";
        assert_eq!(read(both), "[10.1.0.0/16, fd00:1::/56]");
        for none in ["clusterCIDR: ''", "mode: ipvs", "{"] {
            assert_eq!(read(none), "[]");
        }
    }
}
