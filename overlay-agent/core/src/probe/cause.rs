//! Blocked and narrow paths in words, with what helps.

use std::{collections::BTreeMap, fmt};

use overlay_ebpf::packet::mtu::MIN_INNER_IPV6;

use super::PathReport;
use crate::{
    cluster::log::settings::ClusterSettings,
    dataplane::path::PathKind,
    diagnostic::{ProblemCode, Subject},
};

/// So many nodes are named one by one.
const NAMED: usize = 3;

/// What carries the packets of a path on the wire, as a firewall calls it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    /// VXLAN.
    Udp(u16),
    /// IP protocol 50.
    Esp,
    EspInUdp(u16),
}

impl Protocol {
    pub fn of(kind: PathKind, settings: &ClusterSettings) -> Self {
        match (kind, settings.esp_in_udp_port) {
            (PathKind::Plain, _) => Self::Udp(settings.port),
            (PathKind::Encrypted, None) => Self::Esp,
            (PathKind::Encrypted, Some(port)) => Self::EspInUdp(port),
        }
    }
}

impl fmt::Display for Protocol {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Udp(port) => write!(f, "UDP {port} (VXLAN)"),
            Self::Esp => f.write_str("IP protocol 50 (ESP)"),
            Self::EspInUdp(port) => write!(f, "UDP {port} (ESP in UDP)"),
        }
    }
}

/// A path, and what else is known of its peer.
#[derive(Debug, Clone, Copy)]
pub struct Observed<'a> {
    pub name: &'a str,
    pub kind: PathKind,
    pub report: PathReport,
    pub protocol: Protocol,
    /// The port on which the peer hears this node.
    pub control: u16,
    /// Whether frames of the peer still come.
    pub hears: bool,
}

/// What is wrong with one or more paths.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub struct PathProblem {
    pub message: String,
    pub remedy: String,
    pub code: ProblemCode,
    pub subjects: Vec<Subject>,
}

/// The same fault has the same key.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fault {
    Blocked {
        protocol: Protocol,
        control: u16,
        hears: bool,
    },
    Narrow {
        kind: PathKind,
        mtu: u32,
        wanted: u32,
    },
}

impl Fault {
    fn of(observed: &Observed<'_>) -> Option<Self> {
        let Observed {
            report,
            protocol,
            control,
            hears,
            kind,
            ..
        } = *observed;
        if report.answers == Some(false) {
            return Some(Self::Blocked {
                protocol,
                control,
                hears,
            });
        }
        Some(Self::Narrow {
            kind,
            // Containers are told to send less, but none has to take less than this.
            mtu: report.narrow().filter(|mtu| *mtu < MIN_INNER_IPV6)?,
            wanted: report.wanted,
        })
    }

    fn explain(self, names: &[&str]) -> PathProblem {
        let one = names.len() == 1;
        let who = listed(names);
        let subjects = Subject::nodes(names);
        match self {
            Self::Blocked {
                protocol,
                control,
                hears,
            } => {
                let hear = if one { "receives" } else { "receive" };
                let (reach, direction) = if hears {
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
                PathProblem {
                    code: ProblemCode::PATH_BLOCKED,
                    subjects,
                    message: format!(
                        "{who} {hear} this node's traffic on port {control} but not on \
                         {protocol}: {reach}"
                    ),
                    remedy: format!(
                        "allow {protocol} {direction} {who}, in the host firewalls and in any \
                         firewall between the hosts"
                    ),
                }
            }
            Self::Narrow { kind, mtu, wanted } => {
                let networks = match kind {
                    PathKind::Plain => "unencrypted",
                    PathKind::Encrypted => "encrypted",
                };
                PathProblem {
                    code: ProblemCode::PATH_MTU_TOO_SMALL,
                    subjects,
                    message: format!(
                        "packets of {networks} networks larger than {mtu} bytes are lost on the \
                         path to {who}, but containers send up to {wanted} bytes"
                    ),
                    remedy: format!(
                        "raise the MTU of the devices on the path, allow ICMP \"fragmentation \
                         needed\" messages, or create the networks with `--opt mtu={mtu}`"
                    ),
                }
            }
        }
    }
}

/// The names, the first of them if there are many.
fn listed(names: &[&str]) -> String {
    match names {
        [] => "no node".to_owned(),
        [one] => (*one).to_owned(),
        [others @ .., last] if names.len() <= NAMED => format!("{} and {last}", others.join(", ")),
        _ => format!(
            "{} and {} other nodes",
            names[..NAMED - 1].join(", "),
            names.len() - NAMED + 1
        ),
    }
}

/// What is wrong with these paths; the same fault of many is one problem.
pub fn problems<'a>(observed: impl IntoIterator<Item = Observed<'a>>) -> Vec<PathProblem> {
    let mut faults: BTreeMap<Fault, Vec<&str>> = BTreeMap::new();
    for path in observed {
        if let Some(fault) = Fault::of(&path) {
            faults.entry(fault).or_default().push(path.name);
        }
    }
    let faults = faults.into_iter();
    faults.map(|(fault, names)| fault.explain(&names)).collect()
}
