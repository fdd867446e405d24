//! Finds the records of one node that a newer record has replaced at the same address.
//!
//! A container that is replaced at its address can get another MAC address, and therefore another
//! record. Gossip can deliver that record long before the tombstone of the old one.

use std::{cmp::Reverse, collections::BTreeSet};

use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::EndpointRecord;

use super::claims::endpoint_key;

/// Returns the keys of the `records` that share an address with a record of a higher version, or
/// that list an address twice. All records must belong to one node.
pub fn superseded<V: Ord + Copy>(
    records: impl IntoIterator<Item = (V, EndpointRecord)>,
) -> BTreeSet<(Vni, MacAddr)> {
    let mut records = Vec::from_iter(records);
    records.sort_by_key(|(version, _)| Reverse(*version));
    let (mut used, mut superseded) = (BTreeSet::new(), BTreeSet::new());
    for (_, record) in &records {
        for address in &record.ips {
            if !used.insert((record.vni, *address)) {
                superseded.insert(endpoint_key(record));
            }
        }
    }
    superseded
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, GREEN, ip, vni};

    use super::*;

    #[test]
    fn only_the_newest_record_of_each_address_remains() {
        let record = |version: u8, network, hosts: &[u8]| {
            let record = EndpointRecord {
                vni: vni(network),
                mac: MacAddr([2, 0, 0, 0, 0, version]),
                ips: hosts.iter().map(|host| ip(BLUE, 2, *host)).collect(),
                name: "db".into(),
            };
            (version, record)
        };
        let found = superseded([
            record(1, BLUE, &[1, 2]),
            record(5, BLUE, &[2]),
            record(2, BLUE, &[2]),
            record(3, GREEN, &[2]),
            record(4, BLUE, &[3, 3]),
            record(6, BLUE, &[4]),
        ]);
        let versions = Vec::from_iter(found.iter().map(|(_, mac)| mac.0[5]));
        assert_eq!(versions, [1, 2, 4]);
    }
}
