//! Finds the service addresses that list a backend.

use std::net::{IpAddr, Ipv4Addr};

use overlay_ebpf::abi::Vni;
use overlay_primitives::shared_map::SharedSet;

use super::NetworkAddress;

/// The address of a backend, and the address of a service that lists it.
pub type Pair = (NetworkAddress, IpAddr);
type Ipv4Pair = (Vni, Ipv4Addr, Ipv4Addr);

/// A set of [`Pair`]s. A clone shares its contents with the original.
#[derive(Debug, Clone, Default)]
pub struct BackendIndex {
    /// The pairs of two IPv4 addresses, which take 12 bytes each instead of 44.
    ipv4: SharedSet<Ipv4Pair>,
    other: SharedSet<Pair>,
}

impl BackendIndex {
    /// Inserts or removes a pair.
    pub fn set(&mut self, pair: Pair, is_member: bool) {
        match pair {
            ((vni, IpAddr::V4(backend)), IpAddr::V4(service)) => {
                self.ipv4.set((vni, backend, service), is_member)
            }
            _ => self.other.set(pair, is_member),
        };
    }

    /// Iterates over the addresses of the services that list `backend`, in ascending order.
    pub fn services_of(&self, backend: NetworkAddress) -> impl Iterator<Item = IpAddr> {
        let ipv4 = self.ipv4.group(backend, |it| (it.0, IpAddr::V4(it.1)));
        let other = self.other.group(backend, |it| it.0);
        ipv4.map(|it| IpAddr::V4(it.2)).chain(other.map(|it| it.1))
    }

    /// Iterates over the backend of each pair that is in only one of the two sets.
    pub fn changed<'a>(&'a self, new: &'a Self) -> impl Iterator<Item = NetworkAddress> {
        let ipv4 = self.ipv4.diff(&new.ipv4);
        let other = self.other.diff(&new.other).map(|(it, _)| it.0);
        ipv4.map(|(it, _)| (it.0, IpAddr::V4(it.1))).chain(other)
    }
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeSet, net::Ipv6Addr};

    use proptest::prelude::*;

    use super::*;

    fn address(number: u8) -> IpAddr {
        match number {
            0..3 => Ipv4Addr::new(10, 0, 0, number).into(),
            _ => Ipv6Addr::from_bits(number.into()).into(),
        }
    }

    proptest! {
        #[test]
        fn index_behaves_like_one_set_for_both_ip_families(
            changes in prop::collection::vec((4096..4098_u32, 0..5_u8, 0..5_u8, any::<bool>()), 0..80),
        ) {
            let (mut index, mut model) = (BackendIndex::default(), BTreeSet::<Pair>::new());
            for (vni, backend, service, is_member) in changes {
                let backend = (Vni::new(vni).unwrap(), address(backend));
                let (pair, before) = ((backend, address(service)), index.clone());
                index.set(pair, is_member);
                let has_changed = match is_member {
                    true => model.insert(pair),
                    false => model.remove(&pair),
                };
                prop_assert!(before.changed(&index).eq(has_changed.then_some(backend)));
                let expected = model.iter().filter(|it| it.0 == backend).map(|it| it.1);
                prop_assert!(index.services_of(backend).eq(expected));
            }
        }
    }
}
