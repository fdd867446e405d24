//! Turns probe results for blocked paths and small path MTUs into problem messages with remedies.

use std::{collections::BTreeMap, fmt, net::SocketAddr};

use overlay_cluster::log::settings::ClusterSettings;
use overlay_dataplane::path::PathKind;
use overlay_ebpf::packet::mtu::MIN_INNER_MTU_IPV6;
use overlay_primitives::diagnostic::{Finding, LABELLED_REMEDY, ProblemCode, Subject};

use super::PathReport;

/// Maximum number of node names listed in a message. Longer lists are shortened.
const MAX_LISTED_NODES: usize = 3;
/// Tunnel packets have no UDP checksum, which IPv6 permits only by exception (RFC 6936).
const ZERO_CHECKSUM_REMEDY: &str = "; if the port is open, a device may drop IPv6 datagrams whose \
    UDP checksum is zero: permit them, or give both nodes an IPv4 address with `overlay node \
    update --advertise`";

/// The underlay protocol and port that carry a path's packets, in the terms used by firewall rules.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum WireProtocol {
    /// VXLAN on this UDP port.
    Udp(u16),
    /// Native ESP (IP protocol 50).
    Esp,
    EspInUdp(u16),
    /// Native ESP, and the fallback to ESP in UDP on this port.
    EspOrUdp(u16),
}

impl WireProtocol {
    pub fn for_path(kind: PathKind, settings: &ClusterSettings) -> Self {
        match (kind, settings.esp_in_udp_port) {
            (PathKind::Plain, _) => Self::Udp(settings.port),
            (PathKind::Encrypted, None) => Self::Esp,
            (PathKind::Encrypted, Some(port)) => Self::EspInUdp(port),
        }
    }
}

impl fmt::Display for WireProtocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Udp(port) => write!(f, "UDP {port} (VXLAN)"),
            Self::Esp => f.write_str("IP protocol 50 (ESP)"),
            Self::EspInUdp(port) => write!(f, "UDP {port} (ESP in UDP)"),
            Self::EspOrUdp(port) => write!(f, "IP protocol 50 (ESP) or ESP in UDP {port}"),
        }
    }
}

/// The evidence for the cause of lost probes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Evidence {
    /// The address may be outdated, the network may be down, or a filter may drop the packets.
    Inconclusive,
    /// The peer has no entry for this node, because it rejects this node's endpoints.
    AddressesUnleased,
    /// The two nodes have not agreed on their newest encryption keys.
    KeysPending,
    /// The peer responds on this TCP port at the same address, so the address and the link work.
    RespondsOnTcp(u16),
}

/// The probe results for a path, with the details about its peer that are needed to explain a
/// fault.
#[derive(Debug, Clone, Copy)]
pub struct ObservedPath<'a> {
    pub name: &'a str,
    pub kind: PathKind,
    pub report: PathReport,
    pub protocol: WireProtocol,
    /// The address of the route on which the probes were sent.
    pub address: SocketAddr,
    pub evidence: Evidence,
    /// Whether this node still receives frames from the peer, so that only the outbound direction
    /// is blocked.
    pub receives_from_peer: bool,
}

/// A fault of a path. Paths with equal faults are reported together as one problem.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Blocked {
        protocol: WireProtocol,
        evidence: Evidence,
        receives_from_peer: bool,
    },
    MtuTooSmall {
        kind: PathKind,
        mtu: u32,
        endpoint_mtu: u32,
    },
}

impl Fault {
    fn from_observed(observed: &ObservedPath<'_>) -> Option<Self> {
        let ObservedPath {
            report,
            protocol,
            evidence,
            receives_from_peer,
            kind,
            ..
        } = *observed;
        if report.reachable == Some(false) {
            return Some(Self::Blocked {
                protocol,
                evidence,
                receives_from_peer,
            });
        }
        Some(Self::MtuTooSmall {
            kind,
            // Report a reduced MTU only if it is below the IPv6 minimum. Path MTU discovery makes
            // containers send smaller packets, but they are not required to go below that minimum.
            mtu: report
                .reduced_mtu()
                .filter(|mtu| *mtu < MIN_INNER_MTU_IPV6)?,
            endpoint_mtu: report.endpoint_mtu,
        })
    }

    fn explain(self, paths: &[ObservedPath<'_>]) -> Finding {
        let names = Vec::from_iter(paths.iter().map(|it| it.name));
        let nodes = format_node_list(&names);
        let subjects = Subject::nodes(&names);
        match self {
            Self::Blocked {
                protocol,
                evidence,
                receives_from_peer,
            } => {
                let (reach, direction) = if receives_from_peer {
                    (
                        "containers there receive no traffic from this host",
                        "from this host to",
                    )
                } else {
                    (
                        "containers on this host and containers there cannot reach each other",
                        "in both directions between this host and",
                    )
                };
                let locate = |it: &ObservedPath<'_>| format!("{} at {}", it.name, it.address.ip());
                let tried = Vec::from_iter(paths.iter().map(locate));
                let tried = format_node_list(&Vec::from_iter(tried.iter().map(String::as_str)));
                let lost = format!("probes to {tried} over {protocol} get no response");
                let verb = if paths.len() == 1 {
                    "receives"
                } else {
                    "receive"
                };
                let (symptom, mut remedy) = match evidence {
                    Evidence::Inconclusive => (lost, inconclusive_remedy(protocol)),
                    Evidence::AddressesUnleased => (
                        format!(
                            "this node has no leased address in a network that it shares with {nodes}"
                        ),
                        "run `overlay status` on this node, and follow the remedy for the address"
                            .to_owned(),
                    ),
                    Evidence::KeysPending => (
                        format!("{lost}, and the newest encryption keys are not in place"),
                        "run `overlay keys status` and `overlay status` on both nodes".to_owned(),
                    ),
                    Evidence::RespondsOnTcp(port) => (
                        format!(
                            "{nodes} {verb} this node's traffic on TCP {port} but not on {protocol}"
                        ),
                        format!(
                            "check that the hosts and all devices between them allow {protocol} \
                             {direction} {tried}"
                        ),
                    ),
                };
                let has_zero_checksum = protocol != WireProtocol::Esp
                    && matches!(
                        evidence,
                        Evidence::Inconclusive | Evidence::RespondsOnTcp(_)
                    )
                    && paths.iter().any(|it| it.address.is_ipv6());
                if has_zero_checksum {
                    remedy.push_str(ZERO_CHECKSUM_REMEDY);
                }
                let text = format_args!("{symptom}: {reach}{LABELLED_REMEDY}{remedy}");
                Finding::new(ProblemCode::PATH_BLOCKED, text).with_subjects(subjects)
            }
            Self::MtuTooSmall {
                kind,
                mtu,
                endpoint_mtu,
            } => {
                let networks = match kind {
                    PathKind::Plain => "unencrypted",
                    PathKind::Encrypted => "encrypted",
                };
                let text = format_args!(
                    "packets of {networks} networks larger than {mtu} bytes are lost on the path \
                     to {nodes}, but containers send up to {endpoint_mtu} \
                     bytes{LABELLED_REMEDY}raise the MTU of the devices on the path, allow ICMP \
                     \"fragmentation needed\" messages, or run `overlay network update --opt \
                     mtu={mtu} NETWORK`"
                );
                Finding::new(ProblemCode::PATH_MTU_TOO_SMALL, text).with_subjects(subjects)
            }
        }
    }
}

/// Returns the remedy for probes that are lost for an unknown reason.
pub fn inconclusive_remedy(protocol: WireProtocol) -> String {
    format!(
        "check the network links and the routes of both hosts, that the address is current, and \
         that {protocol} passes in both directions"
    )
}

/// Formats node names as an English list. A long list is shortened to its first names and a count.
fn format_node_list(names: &[&str]) -> String {
    match names {
        [] => "no node".to_owned(),
        [one] => (*one).to_owned(),
        [others @ .., last] if names.len() <= MAX_LISTED_NODES => {
            format!("{} and {last}", others.join(", "))
        }
        _ => format!(
            "{} and {} other nodes",
            names[..MAX_LISTED_NODES - 1].join(", "),
            names.len() - MAX_LISTED_NODES + 1
        ),
    }
}

/// Returns the problems of the observed paths. A fault that several paths share becomes a single
/// problem.
pub fn problems<'a>(observed: impl IntoIterator<Item = ObservedPath<'a>>) -> Vec<Finding> {
    let mut faults: BTreeMap<Fault, Vec<ObservedPath<'a>>> = BTreeMap::new();
    for path in observed {
        if let Some(fault) = Fault::from_observed(&path) {
            faults.entry(fault).or_default().push(path);
        }
    }
    let faults = faults.into_iter();
    faults.map(|(fault, paths)| fault.explain(&paths)).collect()
}
