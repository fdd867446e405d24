//! Pairs of named sets that together hold addresses of both IP families.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_nftables::{DataType, Element, Set, TableContents, address_from_octets, octets};
use overlay_primitives::address::family::Family;

/// The IP family and name of each set.
#[derive(Debug, Clone, Copy)]
pub(super) struct AddressSets(pub(super) [(Family, &'static str); 2]);

impl AddressSets {
    /// Whether the table has both sets.
    pub(super) fn are_in(&self, table: &TableContents) -> bool {
        (self.0.iter()).all(|(_, name)| table.sets.contains_key(*name))
    }

    pub(super) fn add_to(self, table: &mut TableContents, addresses: &BTreeSet<IpAddr>) {
        for (family, name) in self.0 {
            table.add_set(address_set(name.to_owned(), family, addresses));
        }
    }

    pub(super) fn addresses(self, table: &TableContents) -> BTreeSet<IpAddr> {
        let sets = self
            .0
            .into_iter()
            .filter_map(|(_, name)| table.sets.get(name));
        let keys = sets
            .flat_map(|set| &set.elements)
            .map(|it| it.key.as_slice());
        keys.filter_map(address_from_octets).collect()
    }
}

/// Returns the set of those `addresses` that are in `family`.
pub(super) fn address_set(name: String, family: Family, addresses: &BTreeSet<IpAddr>) -> Set {
    let addresses = addresses.iter();
    let addresses = addresses.filter(|it| Family::from_address(**it) == family);
    Set {
        name,
        flags: 0,
        key: DataType::address(family),
        value: None,
        elements: addresses.map(|it| Element::new(octets(*it))).collect(),
    }
}
