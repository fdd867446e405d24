//! Detects that a host's IP addresses have changed, and derives the node's new advertised addresses
//! ([`Contact`]).
//!
//! If no manager responds to the proposal of a new address, the node stores the new address,
//! restarts, and announces the address in route probes. The node repeats the proposal until a
//! manager responds.
//!
//! Two hosts may swap their addresses. The first node to report its new address is assigned that
//! address as soon as the other node is considered down. The other node then has a placeholder
//! address until it reports its own new address.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use overlay_cluster::{
    id::NodeId,
    member::{Contact, Vteps},
};
use overlay_dataplane::underlay::AddressAssignment;
use overlay_primitives::time::Instant;

/// How long a new address must be stable before the node uses and advertises it, if it is on the
/// same device or in the same subnet as the old address.
const SAME_LINK_DELAY: Duration = Duration::from_secs(2);
/// How long any other new address must be stable before the node uses it.
const OTHER_LINK_DELAY: Duration = Duration::from_secs(4);
/// How long any other new address must be stable before the node advertises it. The delay is long
/// because the node returns by itself only to an address that the member list still has.
const OTHER_LINK_LISTING_DELAY: Duration = Duration::from_secs(60);

/// A snapshot of the IP addresses that are assigned on the host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostAddresses {
    pub all: BTreeMap<IpAddr, AddressAssignment>,
    /// The source addresses that the host uses to reach other nodes.
    pub source_addresses: Vteps,
}

/// The addresses that a node uses.
#[derive(Debug, Clone, Copy)]
pub struct NodeLocation<'a> {
    pub node: NodeId,
    /// The node's entry in the member list.
    pub listed: &'a Contact,
    /// The host's own address, if the member list has a different one.
    pub private: Option<SocketAddr>,
    /// Whether the node listens on a wildcard address. It may then advertise a public address that
    /// the host has never had.
    pub listens_on_all: bool,
    /// Whether the route to any peer crosses NAT.
    pub crosses_nat: bool,
}

/// The steps with which a node follows its host's addresses.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Relocation {
    /// The contact that the member list should have instead of the current one.
    pub proposal: Option<Contact>,
    /// The value for [`NodeLocation::private`] until the member list changes. The peers learn that
    /// address from the node itself, so it needs no manager.
    pub private: Option<SocketAddr>,
}

/// New addresses that have been stable for long enough to use them.
struct StableChange {
    contact: Contact,
    is_other_link: bool,
    age: Duration,
}

/// Tracks the host's addresses over time, and reports when the node should use new ones.
#[derive(Debug, Default)]
pub struct RelocationDetector {
    /// The ifindex of the device on which each of the node's advertised addresses was last seen.
    known_devices: BTreeMap<IpAddr, u32>,
    candidate: Option<(Contact, Instant)>,
}

impl HostAddresses {
    fn contains(&self, address: IpAddr) -> bool {
        self.all.contains_key(&address)
    }

    /// Whether `other` is in the subnet of `present`, which must be one of the host's addresses.
    fn in_same_subnet(&self, present: IpAddr, other: IpAddr) -> bool {
        let assignment = self.all.get(&present);
        let subnet =
            assignment.and_then(|assignment| IpNet::new(present, assignment.prefix_length).ok());
        subnet.is_some_and(|subnet| subnet.contains(&other))
    }
}

impl NodeLocation<'_> {
    /// Returns the node's control addresses that `host` lacks. If the host is a clone, the original
    /// runs at one of them. The public address of a node that has not moved is not lost.
    pub fn lost_addresses(&self, host: &HostAddresses) -> Vec<SocketAddr> {
        let has_private = self.private.is_some_and(|it| host.contains(it.ip()));
        let is_foreign =
            self.listed.is_placeholder(&self.node) || (self.listens_on_all && has_private);
        let listed = (!is_foreign).then_some(self.listed.control);
        let addresses = self.private.into_iter().chain(listed);
        addresses.filter(|it| !host.contains(it.ip())).collect()
    }
}

impl RelocationDetector {
    /// Decides how the node follows `host`. `is_shared` returns whether a member in another site may
    /// have an address in the member list.
    pub fn poll(
        &mut self,
        location: &NodeLocation<'_>,
        host: &HostAddresses,
        is_shared: impl Fn(IpAddr) -> bool,
        now: Instant,
    ) -> Relocation {
        let (node, listed) = (&location.node, location.listed);
        let without_proposal = |private| Relocation {
            proposal: None,
            private,
        };
        let is_placeholder = listed.is_placeholder(node);
        let has_listed = host.contains(listed.control.ip());
        let is_public = location.listens_on_all
            && !is_placeholder
            && !has_listed
            && !self.known_devices.contains_key(&listed.control.ip());
        let keeps_listed = match location.private {
            Some(private) if is_placeholder => location.crosses_nat || is_shared(private.ip()),
            _ => is_public,
        };
        if keeps_listed {
            return without_proposal(location.private.map(|private| {
                let change = self.stable_change(node, &listed.running_at(Some(private)), host, now);
                change.map_or(private, |it| it.contact.control)
            }));
        }
        let Some(change) = self.stable_change(node, listed, host, now) else {
            return without_proposal(location.private.filter(|_| !has_listed));
        };
        let control = change.contact.control;
        let private = (control != listed.control).then_some(control);
        // Across NAT, another link is usually a backup, and its address is of no use to the peers.
        let is_backup = location.crosses_nat && private.is_some();
        let is_early = change.age < OTHER_LINK_LISTING_DELAY;
        let lacks_family = change.contact.vteps.iter().count() < listed.vteps.iter().count();
        if lacks_family || (change.is_other_link && (is_backup || is_early)) {
            return without_proposal(private);
        }
        let proposal = match is_shared(control.ip()) {
            // The placeholder releases the old address, once the node runs at the new one.
            true if is_placeholder || location.private != private => None,
            true => Some(listed.to_placeholder(node)),
            false => Some(change.contact),
        };
        Relocation { proposal, private }
    }

    /// Returns `None` if the host has the addresses of `contact`, or if their replacements have not
    /// been stable for long enough.
    fn stable_change(
        &mut self,
        node: &NodeId,
        contact: &Contact,
        host: &HostAddresses,
        now: Instant,
    ) -> Option<StableChange> {
        let own = || contact.vteps.iter().chain([contact.control.ip()]);
        self.known_devices
            .retain(|address, _| own().any(|present| present == *address));
        let here = own().filter_map(|address| Some((address, host.all.get(&address)?.device)));
        self.known_devices.extend(here);
        let Some(moved) = updated_contact(node, contact, host) else {
            self.candidate = None;
            return None;
        };
        let unchanged = self.candidate.take().filter(|(next, _)| *next == moved);
        let (_, since) = self
            .candidate
            .insert(unchanged.unwrap_or((moved.clone(), now)));
        let is_other_link = !contact.is_placeholder(node)
            && own()
                .filter(|address| !host.contains(*address))
                .any(|lost| {
                    let device = self.known_devices.get(&lost);
                    let new = host.source_addresses.same_family_as(lost);
                    let next = new.and_then(|address| Some(&host.all.get(&address)?.device));
                    (device.is_none() || device != next)
                        && !new.is_some_and(|new| host.in_same_subnet(new, lost))
                });
        let delay = if is_other_link {
            OTHER_LINK_DELAY
        } else {
            SAME_LINK_DELAY
        };
        let age = now.since(*since);
        (age >= delay).then_some(StableChange {
            contact: moved,
            is_other_link,
            age,
        })
    }
}

/// Returns `contact` with each lost address replaced by the host's current source address. Returns
/// `None` if nothing changes, or if a lost address has no replacement. If the control address
/// changes, omits a VTEP without a replacement instead.
fn updated_contact(node: &NodeId, contact: &Contact, host: &HostAddresses) -> Option<Contact> {
    if contact.is_placeholder(node) {
        let first = host.source_addresses.iter().next()?;
        return Some(Contact {
            vteps: host.source_addresses,
            control: SocketAddr::new(first, contact.control.port()),
            software: contact.software.clone(),
        });
    }
    let present = |address: IpAddr| match host.contains(address) {
        true => Some(address),
        false => host.source_addresses.same_family_as(address),
    };
    let control = SocketAddr::new(present(contact.control.ip())?, contact.control.port());
    let vteps = match control == contact.control {
        true => contact.vteps.iter().map(present).collect::<Option<_>>()?,
        false => contact.vteps.iter().filter_map(present).collect(),
    };
    let moved = Contact {
        vteps,
        control,
        software: contact.software.clone(),
    };
    (moved != *contact && moved.check().is_ok()).then_some(moved)
}

#[cfg(test)]
mod tests {
    use overlay_cluster::names::SoftwareVersion;

    use super::*;

    const NODE: NodeId = NodeId::from_bytes([7; 16]);

    fn contact(addresses: &[&str]) -> Contact {
        let addresses = addresses
            .iter()
            .map(|text| text.parse().expect("an address"));
        let vteps: Vteps = addresses.collect();
        Contact {
            control: SocketAddr::new(vteps.iter().next().expect("an address"), 7946),
            vteps,
            software: SoftwareVersion::new("0.3.0").expect("a version"),
        }
    }

    fn host(addresses: &[(&str, u32)]) -> HostAddresses {
        let assignment = |device| AddressAssignment {
            device,
            prefix_length: 24,
        };
        let all = addresses
            .iter()
            .map(|(text, device)| (text.parse().expect("an address"), assignment(*device)));
        let all: BTreeMap<IpAddr, AddressAssignment> = all.collect();
        HostAddresses {
            source_addresses: all.keys().copied().collect(),
            all,
        }
    }

    /// A node that applies each relocation, but whose proposals no manager receives.
    struct TestNode {
        detector: RelocationDetector,
        listed: Contact,
        private: Option<SocketAddr>,
        listens_on_all: bool,
        crosses_nat: bool,
        is_shared: bool,
    }

    impl TestNode {
        fn new(listed: Contact) -> Self {
            Self {
                detector: RelocationDetector::default(),
                listed,
                private: None,
                listens_on_all: false,
                crosses_nat: false,
                is_shared: false,
            }
        }

        /// Returns the proposal.
        fn poll(&mut self, addresses: &[(&str, u32)], seconds: u64) -> Option<Contact> {
            let location = NodeLocation {
                node: NODE,
                listed: &self.listed,
                private: self.private,
                listens_on_all: self.listens_on_all,
                crosses_nat: self.crosses_nat,
            };
            let now = Instant::from_start(Duration::from_secs(seconds));
            let (host, is_shared) = (host(addresses), self.is_shared);
            let relocation = self.detector.poll(&location, &host, |_| is_shared, now);
            self.private = relocation.private;
            relocation.proposal
        }
    }

    fn private(address: &str) -> Option<SocketAddr> {
        Some(contact(&[address]).control)
    }

    #[test]
    fn lost_addresses_omit_placeholders_and_the_public_address_of_an_unmoved_host() {
        let (own, other, public) = ("192.0.2.2", "192.0.2.3", "203.0.113.1");
        let placeholder = contact(&[own]).to_placeholder(&NODE);
        for (listed, stored, listens_on_all, present, expected) in [
            (contact(&[own]), None, false, own, &[][..]),
            (contact(&[own]), None, false, other, &[own]),
            (contact(&[own]), None, true, other, &[own]),
            (contact(&[own]), private(other), false, other, &[own]),
            (contact(&[public]), private(own), true, own, &[]),
            (
                contact(&[public]),
                private(own),
                true,
                other,
                &[own, public],
            ),
            (placeholder, private(own), false, other, &[own]),
        ] {
            let location = NodeLocation {
                node: NODE,
                listed: &listed,
                private: stored,
                listens_on_all,
                crosses_nat: false,
            };
            let expected = Vec::from_iter(expected.iter().filter_map(|it| private(it)));
            let lost = location.lost_addresses(&host(&[(present, 2)]));
            assert_eq!(lost, expected, "{location:?} at {present}");
        }
    }

    #[test]
    fn new_address_on_same_device_is_used_and_advertised_once_stable() {
        let mut node = TestNode::new(contact(&["192.0.2.2"]));
        assert_eq!(node.poll(&[("192.0.2.2", 2)], 0), None);
        // The host briefly has no address, and then briefly has a transient one.
        assert_eq!(node.poll(&[], 3), None);
        assert_eq!(node.poll(&[("192.0.2.77", 2)], 6), None);
        assert_eq!(node.poll(&[("192.0.2.52", 2)], 9), None);
        assert_eq!(node.poll(&[("192.0.2.52", 2)], 10), None);
        assert_eq!(node.private, None);
        for at in [11, 100] {
            let proposal = node.poll(&[("192.0.2.52", 2)], at);
            assert_eq!(proposal, Some(contact(&["192.0.2.52"])));
            assert_eq!(node.private, private("192.0.2.52"));
        }
        assert_eq!(node.poll(&[("192.0.2.2", 2)], 101), None);
        assert_eq!(node.private, None);
    }

    #[test]
    fn address_on_other_device_is_used_soon_but_advertised_late_and_only_without_nat() {
        let elsewhere = [("198.51.100.7", 3)];
        let both = [("192.0.2.2", 2), ("198.51.100.7", 3)];
        for crosses_nat in [false, true] {
            let mut node = TestNode::new(contact(&["192.0.2.2"]));
            node.crosses_nat = crosses_nat;
            // The link flaps, and then stays down.
            for (addresses, at) in [(&elsewhere[..], 0), (&both[..], 3), (&elsewhere[..], 5)] {
                assert_eq!((node.poll(addresses, at), node.private), (None, None));
            }
            for at in [9, 64] {
                assert_eq!(node.poll(&elsewhere, at), None);
                assert_eq!(node.private, private("198.51.100.7"));
            }
            let expected = (!crosses_nat).then(|| contact(&["198.51.100.7"]));
            assert_eq!(node.poll(&elsewhere, 65), expected);
            assert_eq!((node.poll(&both, 66), node.private), (None, None));
        }
    }

    #[test]
    fn new_address_in_same_subnet_after_boot_is_advertised_once_stable() {
        let mut node = TestNode::new(contact(&["192.0.2.2"]));
        assert_eq!(node.poll(&[("192.0.2.52", 2)], 0), None);
        let proposal = node.poll(&[("192.0.2.52", 2)], 2);
        assert_eq!(proposal, Some(contact(&["192.0.2.52"])));
    }

    #[test]
    fn shared_address_is_used_first_and_then_listed_as_a_placeholder_until_it_is_free() {
        let mut node = TestNode::new(contact(&["192.0.2.2"]));
        node.is_shared = true;
        let host = [("192.0.2.3", 2)];
        assert_eq!([0, 2].map(|at| node.poll(&host, at)), [None, None]);
        assert_eq!(node.private, private("192.0.2.3"));
        node.listed = node.poll(&host, 3).expect("a proposal");
        assert!(node.listed.is_placeholder(&NODE) && node.listed.check().is_ok());
        assert_eq!([4, 100].map(|at| node.poll(&host, at)), [None, None]);
        assert_eq!(node.private, private("192.0.2.3"));
        node.is_shared = false;
        assert_eq!(node.poll(&host, 101), None);
        assert_eq!(node.poll(&host, 103), Some(contact(&["192.0.2.3"])));
    }

    #[test]
    fn displaced_node_replaces_its_placeholder_with_any_listen_address() {
        for listens_on_all in [false, true] {
            let mut node = TestNode::new(contact(&["192.0.2.2"]).to_placeholder(&NODE));
            node.listens_on_all = listens_on_all;
            let proposals = [0, 2].map(|at| node.poll(&[("192.0.2.3", 2)], at));
            assert_eq!(proposals, [None, Some(contact(&["192.0.2.3"]))]);
        }
    }

    #[test]
    fn advertised_public_address_stays_when_the_private_address_changes() {
        let mut node = TestNode::new(contact(&["203.0.113.1"]));
        (node.listens_on_all, node.private) = (true, private("192.0.2.2"));
        for (address, at) in [("192.0.2.2", 0), ("192.0.2.3", 100), ("192.0.2.3", 200)] {
            assert_eq!(node.poll(&[(address, 2)], at), None);
        }
        assert_eq!(node.private, private("192.0.2.3"));
    }

    #[test]
    fn node_address_change_waits_until_every_ip_family_has_an_address() {
        let mut node = TestNode::new(contact(&["192.0.2.2", "2001:db8::2"]));
        for at in [0, 100] {
            assert_eq!(node.poll(&[("192.0.2.2", 2)], at), None);
        }
        let both = [("192.0.2.2", 2), ("2001:db8::52", 2)];
        assert_eq!(node.poll(&both, 101), None);
        let new = contact(&["192.0.2.2", "2001:db8::52"]);
        assert_eq!((node.poll(&both, 161), node.private), (Some(new), None));
        // A backup link without IPv6 is used, but never advertised.
        for at in [200, 300] {
            assert_eq!(node.poll(&[("198.51.100.7", 3)], at), None);
        }
        assert_eq!(node.private, private("198.51.100.7"));
    }
}
