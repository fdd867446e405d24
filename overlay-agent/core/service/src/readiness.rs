//! The readiness that a node gossips for each of its backends.
//!
//! A row lists only faults. A backend without a row, such as one on a node that runs release 0.4,
//! therefore counts as ready.

use std::{
    collections::{BTreeMap, BTreeSet},
    fmt,
    net::IpAddr,
    ops::RangeInclusive,
};

use overlay_cluster::rows::{NodeRow, NodeRowValue, RowFields, RowKey, RowSubject, RowValue};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_primitives::address::{family::Family, port::Protocol, service_port::ServicePort};
use serde::{Deserialize, Serialize};

use super::http_check::HttpFailure;

/// Maximum size of a row's value in bytes, so that the row fits in a gossip record.
const MAX_ROW_BYTES: usize = 768;
/// Maximum number of rows per endpoint, which protects the node's quota of gossip records.
pub const MAX_ROWS: usize = 16;

/// Identifies an endpoint among those that exist at the same time.
pub type EndpointKey = (Vni, MacAddr);

#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EndpointReadiness {
    /// A random number that distinguishes the endpoint from later ones with the same MAC address.
    pub instance: u64,
    pub runtime: RuntimeHealth,
    /// The faults by service name. Services without faults are omitted.
    pub faults: BTreeMap<String, Faults>,
}

/// The state of a container according to its runtime.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum RuntimeHealth {
    /// The container passes the runtime's health check, or has none.
    #[default]
    Healthy,
    Starting,
    Unhealthy,
    Paused,
}

pub type Faults = BTreeSet<Fault>;

/// A reason why a backend cannot serve one of its services.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Fault {
    /// The backend is new, and its sockets have not been inspected yet.
    Unchecked,
    /// No socket accepts traffic to the target at the backend's address of this family.
    Closed(Family, Target),
    Http(HttpFailure),
}

/// The ports of a backend whose readiness is tracked as one unit.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Target {
    Tcp(u16),
    Udp(u16),
    /// The service's port ranges, or all ports if the service declares none. Applications open such
    /// ports on demand, so this target is open if any port of the service is.
    Any,
}

impl Target {
    pub fn of(port: &ServicePort) -> Self {
        match port.protocol {
            _ if !port.targets().is_single() => Self::Any,
            Protocol::Tcp => Self::Tcp(port.target.get()),
            Protocol::Udp => Self::Udp(port.target.get()),
        }
    }

    /// Returns the distinct targets of a service that has these ports.
    pub fn all(ports: &BTreeSet<ServicePort>) -> BTreeSet<Self> {
        let all_ports = ports.is_empty().then_some(Self::Any);
        ports.iter().map(Self::of).chain(all_ports).collect()
    }
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Tcp(port) => write!(f, "{port}/tcp"),
            Self::Udp(port) => write!(f, "{port}/udp"),
            Self::Any => f.write_str("any port of the service"),
        }
    }
}

fn target_ports(port: &ServicePort) -> RangeInclusive<u16> {
    port.targets().first().get()..=port.targets().last().get()
}

/// Returns a [`Fault::Closed`] for each target of a service on which a backend does not listen.
/// `has_socket` reports whether a socket accepts traffic to the address on any port in the range.
pub fn closed_targets(
    ports: &BTreeSet<ServicePort>,
    addresses: &[IpAddr],
    mut has_socket: impl FnMut(IpAddr, Protocol, RangeInclusive<u16>) -> bool,
) -> Faults {
    let declared = ports.iter().map(|it| (it.protocol, target_ports(it)));
    let all_ports = [Protocol::Tcp, Protocol::Udp].map(|protocol| (protocol, 1..=u16::MAX));
    let ranges = declared.chain(all_ports.into_iter().filter(|_| ports.is_empty()));
    let mut faults = Faults::new();
    for &address in addresses {
        let mut is_any_open = false;
        // `Target::Any` sorts last, so it reuses the results for the single ports.
        for target in Target::all(ports) {
            let is_open = match target {
                Target::Tcp(port) => has_socket(address, Protocol::Tcp, port..=port),
                Target::Udp(port) => has_socket(address, Protocol::Udp, port..=port),
                Target::Any => {
                    let mut ranges = ranges.clone().filter(|(_, range)| range.len() > 1);
                    is_any_open || ranges.any(|(kind, range)| has_socket(address, kind, range))
                }
            };
            is_any_open |= is_open;
            if !is_open {
                faults.insert(Fault::Closed(Family::from_address(address), target));
            }
        }
    }
    faults
}

impl RowValue for EndpointReadiness {
    const KIND: &'static str = "readiness";
}

impl NodeRowValue for EndpointReadiness {}

impl EndpointReadiness {
    pub fn key((vni, mac): EndpointKey, part: usize) -> RowKey {
        RowKey::new::<Self>(RowSubject::Endpoint { vni, mac }, &part.to_string())
    }

    /// Decodes one part of an endpoint's readiness. Returns `None` for any other kind of row.
    pub fn from_row(row: &NodeRow) -> Option<(EndpointKey, Self)> {
        match row.key.of {
            RowSubject::Endpoint { vni, mac } => Some(((vni, mac), row.read()?)),
            _ => None,
        }
    }

    /// Splits the value into one to [`MAX_ROWS`] rows, which readers recombine with
    /// [`Self::merge`]. Faults that do not fit are omitted.
    pub fn to_rows(&self, endpoint: EndpointKey) -> Vec<NodeRow> {
        let empty = Self {
            instance: self.instance,
            runtime: self.runtime,
            faults: BTreeMap::new(),
        };
        let faults = self.faults.iter();
        let faults = faults.flat_map(|(service, all)| all.iter().map(move |it| (service, *it)));
        let (mut parts, mut current) = (Vec::new(), empty.clone());
        for (service, fault) in faults {
            let with_fault = |mut part: Self| {
                let faults = part.faults.entry(service.clone()).or_default();
                faults.insert(fault);
                part
            };
            let extended = with_fault(current.clone());
            if RowFields::from_value(&extended).len() <= MAX_ROW_BYTES {
                current = extended;
            } else if parts.len() + 1 < MAX_ROWS {
                parts.push(std::mem::replace(&mut current, with_fault(empty.clone())));
            } else {
                break;
            }
        }
        parts.push(current);
        let row = |(number, part)| NodeRow {
            key: Self::key(endpoint, number),
            fields: RowFields::from_value(part),
        };
        parts.iter().enumerate().map(row).collect()
    }

    pub fn merge(&mut self, part: Self) {
        self.instance = part.instance;
        self.runtime = self.runtime.max(part.runtime);
        for (service, faults) in part.faults {
            self.faults.entry(service).or_default().extend(faults);
        }
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, ip, vni};

    use super::*;

    #[test]
    fn port_ranges_are_open_if_any_port_of_the_service_is() {
        let closed = |ports: &[&str], open: u16| -> Vec<Fault> {
            let ports = ports.iter().map(|it| it.parse().unwrap()).collect();
            let has_socket = |_, protocol, range: RangeInclusive<u16>| {
                protocol == Protocol::Tcp && range.contains(&open)
            };
            let faults = closed_targets(&ports, &[ip(BLUE, 1, 9)], has_socket);
            faults.into_iter().collect()
        };
        let [control, any] = [Target::Tcp(21), Target::Any].map(|it| Fault::Closed(Family::V4, it));
        let ftp = ["21", "5000-5009"];
        assert_eq!(closed(&ftp, 21), []);
        assert_eq!(closed(&ftp, 5009), [control]);
        assert_eq!(closed(&ftp, 5010), [control, any]);
        assert_eq!(closed(&[], 9), []);
        assert_eq!(closed(&[], 0), [any]);
    }

    #[test]
    fn faults_of_the_largest_service_survive_the_split_into_rows() {
        let ports = (60_000..60_064).map(Target::Tcp);
        let closed = ports.flat_map(|it| [Family::V4, Family::V6].map(|of| Fault::Closed(of, it)));
        let readiness = EndpointReadiness {
            instance: u64::MAX,
            runtime: RuntimeHealth::Unhealthy,
            faults: [("a".repeat(63), closed.collect())].into(),
        };
        let mut read = EndpointReadiness::default();
        for row in readiness.to_rows((vni(BLUE), MacAddr([2; 6]))) {
            assert!(row.fields.len() <= MAX_ROW_BYTES);
            read.merge(EndpointReadiness::from_row(&row).unwrap().1);
        }
        assert_eq!(read, readiness);
    }
}
