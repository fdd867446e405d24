//! The contact of a node whose host has other addresses than before.

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;

use crate::{
    cluster::{
        id::NodeId,
        member::{Contact, Vteps},
    },
    time::Instant,
};

/// A new address on the device of the old one must stay for this long before the node takes it.
const SETTLED: Duration = Duration::from_secs(4);
/// An address of another subnet on another device, or on one that is not known to have had the old one, must stay for
/// this long. The old one may come back meanwhile, after a link was down or while the host starts.
const ELSEWHERE: Duration = Duration::from_secs(60);

/// Where a host has an address.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AddressPlace {
    /// Index of the device.
    pub device: u32,
    pub prefix_length: u8,
}

/// The addresses of a host.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct HostAddresses {
    pub all: BTreeMap<IpAddr, AddressPlace>,
    /// Those from which the host sends to other nodes.
    pub sends_from: Vteps,
}

/// Follows the addresses of a host, and says when its node has moved.
#[derive(Debug, Default)]
pub struct Relocation {
    /// The devices that had the addresses of the node.
    known: BTreeMap<IpAddr, u32>,
    next: Option<(Contact, Instant)>,
}

impl HostAddresses {
    fn has(&self, address: IpAddr) -> bool {
        self.all.contains_key(&address)
    }

    /// Whether both addresses are of one subnet. The host has the first one.
    fn are_neighbours(&self, present: IpAddr, other: IpAddr) -> bool {
        let place = self.all.get(&present);
        let subnet = place.and_then(|place| IpNet::new(present, place.prefix_length).ok());
        subnet.is_some_and(|subnet| subnet.contains(&other))
    }
}

impl Relocation {
    /// Whether the host has had one of these addresses. Otherwise another host may translate them.
    pub fn has_seen(&self, contact: &Contact) -> bool {
        let mut own = contact.addresses();
        own.any(|address| self.known.contains_key(&address))
    }

    /// Whether the host had all addresses of the node at the last look, or none that is new.
    pub const fn is_settled(&self) -> bool {
        self.next.is_none()
    }

    /// The contact that the node should have now; `None` if it stays as it is, or for the moment.
    pub fn look(
        &mut self,
        node: &NodeId,
        contact: &Contact,
        host: &HostAddresses,
        now: Instant,
    ) -> Option<Contact> {
        let own = || contact.vteps.iter().chain([contact.control.ip()]);
        self.known
            .retain(|address, _| own().any(|present| present == *address));
        let here = own().filter_map(|address| Some((address, host.all.get(&address)?.device)));
        self.known.extend(here);
        let Some(moved) = moved(node, contact, host) else {
            self.next = None;
            return None;
        };
        let stays = self.next.take().filter(|(next, _)| *next == moved);
        let (_, since) = self.next.insert(stays.unwrap_or((moved.clone(), now)));
        let is_elsewhere = !contact.is_placeholder(node)
            && own().filter(|address| !host.has(*address)).any(|gone| {
                let device = self.known.get(&gone);
                let new = host.sends_from.same_family_as(gone);
                let next = new.and_then(|address| Some(&host.all.get(&address)?.device));
                (device.is_none() || device != next)
                    && !new.is_some_and(|new| host.are_neighbours(new, gone))
            });
        let patience = if is_elsewhere { ELSEWHERE } else { SETTLED };
        (now.since(*since) >= patience).then_some(moved)
    }
}

/// The contact with the present addresses of the host; `None` if it is the same, or if no address
/// can replace one that is gone.
fn moved(node: &NodeId, contact: &Contact, host: &HostAddresses) -> Option<Contact> {
    if contact.is_placeholder(node) {
        let first = host.sends_from.iter().next()?;
        return Some(Contact {
            vteps: host.sends_from,
            control: SocketAddr::new(first, contact.control.port()),
            software: contact.software.clone(),
        });
    }
    let present = |address: IpAddr| match host.has(address) {
        true => Some(address),
        false => host.sends_from.same_family_as(address),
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
    use super::*;
    use crate::cluster::names::SoftwareVersion;

    const NODE: NodeId = NodeId::from_bytes([7; 16]);

    fn contact(addresses: &[&str]) -> Contact {
        let addresses = addresses.iter().map(|text| text.parse().expect("one"));
        let vteps: Vteps = addresses.collect();
        Contact {
            control: SocketAddr::new(vteps.iter().next().expect("one"), 7946),
            vteps,
            software: SoftwareVersion::new("0.3.0").expect("a version"),
        }
    }

    fn host(addresses: &[(&str, u32)]) -> HostAddresses {
        let place = |device| AddressPlace {
            device,
            prefix_length: 24,
        };
        let all = addresses
            .iter()
            .map(|(text, device)| (text.parse().expect("one"), place(*device)));
        let all: BTreeMap<IpAddr, AddressPlace> = all.collect();
        HostAddresses {
            sends_from: all.keys().copied().collect(),
            all,
        }
    }

    fn after(seconds: u64) -> Instant {
        Instant::from_start(Duration::from_secs(seconds))
    }

    #[test]
    fn a_node_takes_the_new_address_of_its_device_when_it_has_settled() {
        let mut relocation = Relocation::default();
        let old = contact(&["192.0.2.2"]);
        let mut look = |addresses: &[(&str, u32)], at| {
            relocation.look(&NODE, &old, &host(addresses), after(at))
        };
        assert_eq!(look(&[("192.0.2.2", 2)], 0), None);
        // For a moment it has none, and for another one a wrong one.
        assert_eq!(look(&[], 3), None);
        assert_eq!(look(&[("192.0.2.77", 2)], 6), None);
        assert_eq!(look(&[("192.0.2.52", 2)], 9), None);
        assert_eq!(look(&[("192.0.2.52", 2)], 12), None);
        let new = contact(&["192.0.2.52"]);
        assert_eq!(look(&[("192.0.2.52", 2)], 13), Some(new));
        assert_eq!(look(&[("192.0.2.2", 2)], 15), None);
    }

    #[test]
    fn another_device_must_wait_unless_the_old_one_is_unknown() {
        let (old, new) = (contact(&["192.0.2.2"]), contact(&["198.51.100.7"]));
        let elsewhere = host(&[("198.51.100.7", 3)]);
        let mut relocation = Relocation::default();
        assert_eq!(relocation.look(&NODE, &old, &elsewhere, after(0)), None);
        assert!(!relocation.has_seen(&old));
        assert_eq!(relocation.look(&NODE, &old, &elsewhere, after(59)), None);
        let moved = relocation.look(&NODE, &old, &elsewhere, after(60));
        assert_eq!(moved.as_ref(), Some(&new), "after a reboot");
        let both = host(&[("192.0.2.2", 2), ("198.51.100.7", 3)]);
        assert_eq!(relocation.look(&NODE, &old, &both, after(65)), None);
        assert_eq!(relocation.look(&NODE, &old, &elsewhere, after(66)), None);
        assert_eq!(relocation.look(&NODE, &old, &elsewhere, after(125)), None);
        let moved = relocation.look(&NODE, &old, &elsewhere, after(126));
        assert_eq!(moved, Some(new), "the device is gone");
    }

    #[test]
    fn a_host_that_boots_with_another_address_of_its_subnet_takes_that_when_it_has_settled() {
        let old = contact(&["192.0.2.2"]);
        let mut relocation = Relocation::default();
        let booted = host(&[("192.0.2.52", 2)]);
        assert_eq!(relocation.look(&NODE, &old, &booted, after(0)), None);
        let moved = relocation.look(&NODE, &old, &booted, after(4));
        assert_eq!(moved, Some(contact(&["192.0.2.52"])));
    }

    #[test]
    fn a_node_whose_address_another_has_takes_what_its_host_has() {
        let mut relocation = Relocation::default();
        let nowhere = contact(&["192.0.2.2"]).to_placeholder(&NODE);
        assert_eq!(nowhere.check(), Ok(()));
        let now = host(&[("192.0.2.3", 2)]);
        assert_eq!(relocation.look(&NODE, &nowhere, &now, after(0)), None);
        let moved = relocation.look(&NODE, &nowhere, &now, after(4));
        assert_eq!(moved, Some(contact(&["192.0.2.3"])));
    }

    #[test]
    fn what_cannot_be_replaced_is_waited_for() {
        let mut relocation = Relocation::default();
        let old = contact(&["192.0.2.2", "2001:db8::2"]);
        for at in [0, 100] {
            let only_one = host(&[("192.0.2.2", 2)]);
            assert_eq!(relocation.look(&NODE, &old, &only_one, after(at)), None);
        }
        let both = host(&[("192.0.2.2", 2), ("2001:db8::52", 2)]);
        assert_eq!(relocation.look(&NODE, &old, &both, after(101)), None);
        let new = contact(&["192.0.2.2", "2001:db8::52"]);
        assert_eq!(relocation.look(&NODE, &old, &both, after(161)), Some(new));
    }
}
