//! Detects that a host's IP addresses have changed, and derives the node's new advertised addresses
//! ([`Contact`]).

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
use overlay_primitives::time::Instant;

/// How long a new address must be stable before the node advertises it, if it is on the same device
/// or in the same subnet as the old address.
const SAME_LINK_DELAY: Duration = Duration::from_secs(4);
/// How long a new address must be stable before the node advertises it, if it is in another subnet
/// and not known to be on the old address's device. The delay is long because the old address may
/// return, for example after a link flap or during boot.
const OTHER_LINK_DELAY: Duration = Duration::from_secs(60);

/// The device and prefix length with which an IP address is assigned on the host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressAssignment {
    /// The ifindex of the device.
    pub device: u32,
    pub prefix_length: u8,
}

/// A snapshot of the IP addresses that are assigned on the host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostAddresses {
    pub all: BTreeMap<IpAddr, AddressAssignment>,
    /// The source addresses that the host uses to reach other nodes.
    pub source_addresses: Vteps,
}

/// Tracks the host's addresses over time, and reports when the node should advertise new ones.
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

impl RelocationDetector {
    /// Whether any of the contact's addresses has been seen on this host. If not, the host may be
    /// behind NAT.
    pub fn has_seen(&self, contact: &Contact) -> bool {
        let mut own = contact.addresses();
        own.any(|address| self.known_devices.contains_key(&address))
    }

    /// Whether no address change is pending: at the last poll, the host had all advertised
    /// addresses or no replacement for them.
    pub const fn is_settled(&self) -> bool {
        self.candidate.is_none()
    }

    /// Returns the contact that the node should switch to. Returns `None` if the addresses are
    /// unchanged, or if the new addresses have not been stable for long enough.
    pub fn poll(
        &mut self,
        node: &NodeId,
        contact: &Contact,
        host: &HostAddresses,
        now: Instant,
    ) -> Option<Contact> {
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
        (now.since(*since) >= delay).then_some(moved)
    }
}

/// Returns `contact` with each lost address replaced by the host's current source address. Returns
/// `None` if nothing changes, or if a lost address has no replacement.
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
    let vteps = contact.vteps.iter().map(present).collect::<Option<_>>()?;
    let control = SocketAddr::new(present(contact.control.ip())?, contact.control.port());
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

    fn after(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn new_address_on_same_device_is_advertised_once_stable() {
        let mut relocation = RelocationDetector::default();
        let old = contact(&["192.0.2.2"]);
        let mut poll = |addresses: &[(&str, u32)], at| {
            relocation.poll(&NODE, &old, &host(addresses), after(at))
        };
        assert_eq!(poll(&[("192.0.2.2", 2)], 0), None);
        // The host briefly has no address, and then briefly has a transient one.
        assert_eq!(poll(&[], 3), None);
        assert_eq!(poll(&[("192.0.2.77", 2)], 6), None);
        assert_eq!(poll(&[("192.0.2.52", 2)], 9), None);
        assert_eq!(poll(&[("192.0.2.52", 2)], 12), None);
        let new = contact(&["192.0.2.52"]);
        assert_eq!(poll(&[("192.0.2.52", 2)], 13), Some(new));
        assert_eq!(poll(&[("192.0.2.2", 2)], 15), None);
    }

    #[test]
    fn address_on_other_device_is_advertised_after_longer_delay() {
        let (old, new) = (contact(&["192.0.2.2"]), contact(&["198.51.100.7"]));
        let elsewhere = host(&[("198.51.100.7", 3)]);
        let mut relocation = RelocationDetector::default();
        assert_eq!(relocation.poll(&NODE, &old, &elsewhere, after(0)), None);
        assert!(!relocation.has_seen(&old));
        assert_eq!(relocation.poll(&NODE, &old, &elsewhere, after(59)), None);
        let moved = relocation.poll(&NODE, &old, &elsewhere, after(60));
        assert_eq!(moved.as_ref(), Some(&new), "after a reboot");
        let both = host(&[("192.0.2.2", 2), ("198.51.100.7", 3)]);
        assert_eq!(relocation.poll(&NODE, &old, &both, after(65)), None);
        assert_eq!(relocation.poll(&NODE, &old, &elsewhere, after(66)), None);
        assert_eq!(relocation.poll(&NODE, &old, &elsewhere, after(125)), None);
        let moved = relocation.poll(&NODE, &old, &elsewhere, after(126));
        assert_eq!(moved, Some(new), "after the old device was removed");
    }

    #[test]
    fn new_address_in_same_subnet_after_boot_is_advertised_once_stable() {
        let old = contact(&["192.0.2.2"]);
        let mut relocation = RelocationDetector::default();
        let booted = host(&[("192.0.2.52", 2)]);
        assert_eq!(relocation.poll(&NODE, &old, &booted, after(0)), None);
        let moved = relocation.poll(&NODE, &old, &booted, after(4));
        assert_eq!(moved, Some(contact(&["192.0.2.52"])));
    }

    #[test]
    fn placeholder_node_address_is_replaced_by_the_hosts_real_address() {
        let mut relocation = RelocationDetector::default();
        let placeholder = contact(&["192.0.2.2"]).to_placeholder(&NODE);
        assert_eq!(placeholder.check(), Ok(()));
        let now = host(&[("192.0.2.3", 2)]);
        assert_eq!(relocation.poll(&NODE, &placeholder, &now, after(0)), None);
        let moved = relocation.poll(&NODE, &placeholder, &now, after(4));
        assert_eq!(moved, Some(contact(&["192.0.2.3"])));
    }

    #[test]
    fn node_address_change_waits_until_every_ip_family_has_an_address() {
        let mut relocation = RelocationDetector::default();
        let old = contact(&["192.0.2.2", "2001:db8::2"]);
        for at in [0, 100] {
            let only_one = host(&[("192.0.2.2", 2)]);
            assert_eq!(relocation.poll(&NODE, &old, &only_one, after(at)), None);
        }
        let both = host(&[("192.0.2.2", 2), ("2001:db8::52", 2)]);
        assert_eq!(relocation.poll(&NODE, &old, &both, after(101)), None);
        let new = contact(&["192.0.2.2", "2001:db8::52"]);
        assert_eq!(relocation.poll(&NODE, &old, &both, after(161)), Some(new));
    }
}
