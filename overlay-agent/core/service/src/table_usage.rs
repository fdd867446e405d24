//! Explains why a node rejects new connections to services, from the contents of its connection
//! tables.
//!
//! The drop counters show that connections were rejected, but not by whom the tables are filled or
//! whether they still are. A shortage is therefore reported only while the tables confirm it.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
};

use overlay_dataplane::step::from_mapped_bytes;
use overlay_ebpf::{
    abi::{Connection, DropReason, EndpointKey, Quota},
    packet::ip_protocol::{TCP, UDP},
};

/// Maximum number of endpoints that are reported for one kind of shortage.
const MAX_ENDPOINTS: usize = 5;
/// Number of connections from one client to one backend port at which source ports count as scarce.
const MANY_SOURCE_PORTS: u64 = 1 << 15;

/// Returns whether an entry of a connection table is an open TCP or UDP connection from a client on
/// this node, or from an external client of this node, to a service.
pub fn is_open_service_connection(entry: &Connection) -> bool {
    matches!(entry.protocol, TCP | UDP)
        && !entry.is_closed()
        && !entry.is_direct()
        && !entry.is_return()
}

/// The live entries of a node's connection tables, excluding those of detached endpoints.
#[derive(Debug, Default)]
pub struct TableUsage {
    /// Capacity of `connections`.
    pub capacity: u64,
    /// Capacity of `external_conns`.
    pub external_capacity: u64,
    /// Number of entries in `external_conns`, by owner.
    external: BTreeMap<ExternalOwner, u64>,
    /// Number of entries in `connections`, by client, protocol and backend.
    internal: BTreeMap<(EndpointKey, u8, SocketAddr), u64>,
}

/// The holder of a quota in `external_conns`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum ExternalOwner {
    /// A published service, on the node that its clients connect to.
    Service { vni: u32, address: IpAddr },
    /// A backend of a published service, on its own node.
    Backend(EndpointKey),
}

/// A resource for connections to services that is used up, or nearly so.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Shortage {
    /// The endpoint holds about as many entries as its quota allows, and connections were rejected.
    Quota { endpoint: EndpointKey, held: u64 },
    /// The endpoint holds most of the table or is close to its quota, but its quota has rejected
    /// no connection.
    LargeShare { endpoint: EndpointKey, held: u64 },
    /// The endpoint uses most source ports for one port of a backend.
    SourcePorts {
        endpoint: EndpointKey,
        backend: SocketAddr,
        held: u64,
    },
    /// New connections found no free entry in `connections`.
    Table { held: u64 },
    /// New connections found no free entry in `external_conns`, or exceeded their quota.
    ExternalTable { held: u64 },
    /// The owner with the most entries in `external_conns`, while that table is short.
    ExternalShare { owner: ExternalOwner, held: u64 },
}

impl TableUsage {
    /// The drop reasons that [`Self::shortages`] explains.
    pub const REJECTIONS: [DropReason; 4] = [
        DropReason::ServiceQuota,
        DropReason::ServicePortsExhausted,
        DropReason::ServiceTableFull,
        DropReason::ExternalTableFull,
    ];

    /// Counts an entry of `connections` that belongs to `client`.
    pub fn add(&mut self, client: EndpointKey, entry: &Connection) {
        let backend = (from_mapped_bytes(&entry.backend.bytes), entry.backend_port);
        let key = (client, entry.protocol, backend.into());
        *self.internal.entry(key).or_default() += 1;
    }

    /// Counts an entry of `external_conns` whose device belongs to `endpoint`.
    pub fn add_external(&mut self, endpoint: EndpointKey, entry: &Connection) {
        let owner = match entry.is_return() {
            true => ExternalOwner::Backend(endpoint),
            false => ExternalOwner::Service {
                vni: endpoint.vni,
                address: from_mapped_bytes(&entry.service.bytes),
            },
        };
        *self.external.entry(owner).or_default() += 1;
    }

    /// Returns the current shortages. `rejections` are the reasons for which connections were
    /// rejected recently.
    pub fn shortages(&self, rejections: &[DropReason]) -> Vec<Shortage> {
        let mut by_endpoint = BTreeMap::<_, u64>::new();
        for ((endpoint, ..), held) in &self.internal {
            *by_endpoint.entry(*endpoint).or_default() += held;
        }
        let total: u64 = by_endpoint.values().sum();
        let mut found = Vec::new();
        for (endpoint, held) in largest(by_endpoint) {
            // Entries expire continuously, so a rejected endpoint is often slightly below its quota.
            let is_near_quota = !Quota::admits(held + held / 2, total, self.capacity);
            if is_near_quota && rejections.contains(&DropReason::ServiceQuota) {
                found.push(Shortage::Quota { endpoint, held });
            } else if is_near_quota || held > self.capacity / 2 {
                found.push(Shortage::LargeShare { endpoint, held });
            }
        }
        if rejections.contains(&DropReason::ServicePortsExhausted) {
            let crowded = self.internal.iter().map(|(key, held)| (*key, *held));
            let crowded = largest(crowded.filter(|(_, held)| *held >= MANY_SOURCE_PORTS));
            found.extend(crowded.into_iter().map(|((endpoint, _, backend), held)| {
                Shortage::SourcePorts {
                    endpoint,
                    backend,
                    held,
                }
            }));
        }
        if rejections.contains(&DropReason::ServiceTableFull) && total > self.capacity / 2 {
            found.push(Shortage::Table { held: total });
        }
        let held: u64 = self.external.values().sum();
        if rejections.contains(&DropReason::ExternalTableFull) && held > self.external_capacity / 2
        {
            found.push(Shortage::ExternalTable { held });
            let most = self.external.iter().max_by_key(|(_, held)| **held);
            found.extend(most.map(|(&owner, &held)| Shortage::ExternalShare { owner, held }));
        }
        found
    }
}

/// Returns the [`MAX_ENDPOINTS`] largest counts, in descending order.
fn largest<K>(counts: impl IntoIterator<Item = (K, u64)>) -> Vec<(K, u64)> {
    let mut counts: Vec<_> = counts.into_iter().collect();
    counts.sort_by_key(|(_, count)| Reverse(*count));
    counts.truncate(MAX_ENDPOINTS);
    counts
}

#[cfg(test)]
mod tests {
    use bytemuck::Zeroable as _;
    use overlay_dataplane::step::mapped_ip;
    use overlay_ebpf::abi::{FINISHED, Ip};

    use super::*;

    fn client(vni: u32) -> EndpointKey {
        EndpointKey {
            vni,
            ..EndpointKey::zeroed()
        }
    }

    fn flow() -> Connection {
        Connection {
            service: mapped_ip([10, 0, 0, 250].into()),
            backend: mapped_ip([10, 0, 0, 2].into()),
            backend_port: 53,
            protocol: UDP,
            ..Connection::zeroed()
        }
    }

    /// Returns tables of 100,000 entries in which client `n` holds `held[n]` flows to one backend.
    fn usage(held: &[u32]) -> TableUsage {
        let mut usage = TableUsage {
            capacity: 100_000,
            external_capacity: 100_000,
            ..TableUsage::default()
        };
        for (number, held) in (0..).zip(held) {
            (0..*held).for_each(|_| usage.add(client(number), &flow()));
        }
        usage
    }

    #[test]
    fn only_endpoints_with_many_entries_are_named() {
        let quota = |number, held| Shortage::Quota {
            endpoint: client(number),
            held,
        };
        let rejected = [DropReason::ServiceQuota];
        assert_eq!(
            usage(&[50, 70_000]).shortages(&rejected),
            [quota(1, 70_000)]
        );
        assert_eq!(
            usage(&[42_000, 50, 43_000]).shortages(&rejected),
            [quota(2, 43_000), quota(0, 42_000)]
        );
        assert_eq!(
            usage(&[4_900; 20]).shortages(&rejected).len(),
            MAX_ENDPOINTS
        );
        let (endpoint, held) = (client(0), 70_000);
        assert_eq!(
            usage(&[70_000]).shortages(&[]),
            [Shortage::LargeShare { endpoint, held }]
        );
    }

    #[test]
    fn each_rejection_is_reported_only_while_its_cause_lasts() {
        assert_eq!(
            usage(&[20_000, 20_000]).shortages(&TableUsage::REJECTIONS),
            []
        );
        let mut busy = usage(&[40_000, 20_000]);
        (0..89_999).for_each(|_| busy.add_external(client(7), &flow()));
        let returning = Connection {
            service: Ip::of([Connection::RETURN, 7]),
            ..flow()
        };
        busy.add_external(client(7), &returning);
        assert_eq!(busy.shortages(&[]), []);
        let ports = Shortage::SourcePorts {
            endpoint: client(0),
            backend: ([10, 0, 0, 2], 53).into(),
            held: 40_000,
        };
        for (reason, expected) in [
            (DropReason::ServicePortsExhausted, ports),
            (
                DropReason::ServiceTableFull,
                Shortage::Table { held: 60_000 },
            ),
        ] {
            assert_eq!(busy.shortages(&[reason]), [expected]);
        }
        let owner = ExternalOwner::Service {
            vni: 7,
            address: [10, 0, 0, 250].into(),
        };
        let held = 89_999;
        assert_eq!(
            busy.shortages(&[DropReason::ExternalTableFull]),
            [
                Shortage::ExternalTable { held: 90_000 },
                Shortage::ExternalShare { owner, held }
            ]
        );
    }

    #[test]
    fn auxiliary_and_closed_entries_are_not_service_connections() {
        assert!(is_open_service_connection(&flow()));
        for other in [
            Connection {
                service: flow().backend,
                ..flow()
            },
            Connection {
                service: Ip::of([Connection::RETURN, 7]),
                ..flow()
            },
            Connection {
                protocol: Connection::FRAGMENT_HINT,
                ..flow()
            },
            Connection {
                protocol: Connection::AFFINITY,
                ..flow()
            },
            Connection {
                protocol: TCP,
                states: [FINISHED; 2],
                ..flow()
            },
        ] {
            assert!(!is_open_service_connection(&other), "{other:?}");
        }
    }
}
