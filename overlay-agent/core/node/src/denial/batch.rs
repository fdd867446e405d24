//! Reduces the increments of one reading to a bounded number of denials.

use std::{cmp::Reverse, collections::BTreeMap, net::IpAddr};

use overlay_dataplane::step::from_mapped_bytes;
use overlay_ebpf::abi::{MacAddr, PolicyDenialKey, Vni};
use overlay_policy::{PolicyDirection, PolicyMode};

use super::DeniedTarget;

/// Maximum number of ports of one pair that are reported individually for one reading.
const MAX_PORTS_PER_PAIR: usize = 8;
/// Maximum number of denials of one reading whose names are looked up.
const MAX_NAMED: usize = 256;

/// A local endpoint and the remote address with which it may not communicate.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct DeniedPair {
    pub vni: Vni,
    /// The local endpoint's MAC address.
    pub mac: MacAddr,
    pub local: IpAddr,
    pub remote: IpAddr,
    pub direction: PolicyDirection,
    pub is_audit: bool,
}

/// Identifies a denial before its names are known.
pub type DenialKey = (DeniedPair, DeniedTarget);

impl DeniedPair {
    pub const fn mode(&self) -> PolicyMode {
        match self.is_audit {
            true => PolicyMode::Audit,
            false => PolicyMode::Enforce,
        }
    }

    /// Returns the two ends, each of which has a share of the reports. A scan has one of them in
    /// all of its denials.
    pub(super) const fn ends(&self) -> [(Vni, IpAddr); 2] {
        [(self.vni, self.local), (self.vni, self.remote)]
    }
}

/// Reorders denials so that their ends take turns, and otherwise keeps the order.
pub(super) fn take_turns<T>(denials: Vec<T>, pair: impl Fn(&T) -> DeniedPair) -> Vec<T> {
    let mut counts: BTreeMap<(Vni, IpAddr), usize> = BTreeMap::new();
    let mut turns = Vec::new();
    for denial in denials {
        let mut turn = 0;
        for end in pair(&denial).ends() {
            let count = counts.entry(end).or_default();
            *count += 1;
            turn = turn.max(*count);
        }
        turns.push((turn, denial));
    }
    turns.sort_by_key(|(turn, _)| *turn);
    turns.into_iter().map(|(_, denial)| denial).collect()
}

/// Decodes a key of `policy_denials`. Returns `None` if its VNI is invalid.
pub fn decode_key(key: &PolicyDenialKey) -> Option<DenialKey> {
    let pair = DeniedPair {
        vni: Vni::new(key.endpoint.vni).ok()?,
        mac: MacAddr(key.endpoint.mac),
        local: from_mapped_bytes(&key.local.bytes),
        remote: from_mapped_bytes(&key.remote.bytes),
        direction: match key.flags & PolicyDenialKey::INGRESS {
            0 => PolicyDirection::Egress,
            _ => PolicyDirection::Ingress,
        },
        is_audit: key.flags & PolicyDenialKey::AUDIT != 0,
    };
    let target = match [key.local.bytes, key.remote.bytes] == [[0; 16]; 2] {
        true => DeniedTarget::NotIp,
        false if key.flags & PolicyDenialKey::EVICTED != 0 => DeniedTarget::EvictedReply,
        false => DeniedTarget::new(key.protocol, key.port),
    };
    Some((pair, target))
}

/// The denials of one reading, with their counts.
#[derive(Debug)]
pub struct DenialBatch {
    /// The most frequent denials of each address.
    pub named: Vec<(DenialKey, u64)>,
    /// The remaining denials, which are only counted.
    pub unnamed: Vec<(DenialKey, u64)>,
}

impl DenialBatch {
    pub fn new(increments: &[(PolicyDenialKey, u64)]) -> Self {
        let mut pairs: BTreeMap<DeniedPair, BTreeMap<DeniedTarget, u64>> = BTreeMap::new();
        for (key, count) in increments {
            if let Some((pair, target)) = decode_key(key) {
                *pairs.entry(pair).or_default().entry(target).or_default() += count;
            }
        }
        let mut named: Vec<(DenialKey, u64)> = Vec::new();
        for (pair, mut targets) in pairs {
            if let Some((target, count)) = targets.remove_entry(&DeniedTarget::EvictedReply) {
                named.push(((pair, target), count));
            }
            if targets.len() > MAX_PORTS_PER_PAIR {
                named.push(((pair, DeniedTarget::ManyPorts), targets.values().sum()));
            } else {
                named.extend(targets.into_iter().map(|(it, count)| ((pair, it), count)));
            }
        }
        named.sort_by_key(|(_, count)| Reverse(*count));
        let mut named = take_turns(named, |((pair, _), _)| *pair);
        let unnamed = named.split_off(named.len().min(MAX_NAMED));
        Self { named, unnamed }
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::step::mapped_ip;
    use overlay_ebpf::{abi::Ip, packet::ip_protocol::TCP};

    use super::{
        super::testing::{DB, WEB, map_key},
        *,
    };

    #[test]
    fn map_key_is_decoded_with_its_direction_and_mode() {
        let mut key = map_key(5432);
        let (pair, target) = decode_key(&key).unwrap();
        assert_eq!((pair.local, pair.remote), (DB, WEB));
        assert_eq!(pair.direction, PolicyDirection::Ingress);
        assert_eq!(pair.mode(), PolicyMode::Enforce);
        assert_eq!(target, DeniedTarget::new(TCP, 5432));
        key.flags = PolicyDenialKey::AUDIT;
        (key.local, key.remote) = (Ip::of([0; 2]), Ip::of([0; 2]));
        let (pair, target) = decode_key(&key).unwrap();
        assert_eq!(pair.direction, PolicyDirection::Egress);
        assert_eq!(pair.mode(), PolicyMode::Audit);
        assert_eq!(target, DeniedTarget::NotIp);
    }

    #[test]
    fn port_scan_becomes_one_denial() {
        let scan = |ports: usize| {
            let increments: Vec<_> = (1..=ports).map(|it| (map_key(it as u16), 2)).collect();
            DenialBatch::new(&increments).named
        };
        assert_eq!(scan(MAX_PORTS_PER_PAIR).len(), MAX_PORTS_PER_PAIR);
        let named = scan(5000);
        assert!(
            matches!(named[..], [((_, DeniedTarget::ManyPorts), 10_000)]),
            "{named:?}"
        );
    }

    #[test]
    fn replies_on_evicted_connections_are_not_part_of_a_port_scan() {
        let mut evicted = map_key(0);
        evicted.flags |= PolicyDenialKey::EVICTED;
        let scan = (1..=100).map(|port| (map_key(port), 1));
        let increments: Vec<_> = scan.chain([(evicted, 7)]).collect();
        let named = DenialBatch::new(&increments).named;
        assert_eq!(
            Vec::from_iter(named.iter().map(|((_, target), count)| (*target, *count))),
            [
                (DeniedTarget::ManyPorts, 100),
                (DeniedTarget::EvictedReply, 7)
            ]
        );
    }

    #[test]
    fn address_scan_does_not_displace_a_frequent_denial() {
        let scan = (0..1000_u16).map(|host| {
            let [high, low] = host.to_be_bytes();
            let mut key = map_key(22);
            key.remote = mapped_ip([1, 1, high, low].into());
            (key, 1)
        });
        let increments: Vec<_> = scan.chain([(map_key(5432), 3)]).collect();
        let batch = DenialBatch::new(&increments);
        assert_eq!(batch.named[0], (decode_key(&map_key(5432)).unwrap(), 3));
        assert_eq!(batch.named.len(), MAX_NAMED);
        assert_eq!(batch.unnamed.len(), 1001 - MAX_NAMED);
    }

    #[test]
    fn address_scan_does_not_displace_a_rare_denial_of_a_neighbour() {
        let scan = (0..1000_u32).map(|host| {
            let mut key = map_key(22);
            key.local = mapped_ip([10, 0, 1, 9].into());
            key.remote = mapped_ip(host.to_be_bytes().into());
            (key, 5)
        });
        let increments: Vec<_> = scan.chain([(map_key(5432), 1)]).collect();
        let batch = DenialBatch::new(&increments);
        assert_eq!(batch.named[1], (decode_key(&map_key(5432)).unwrap(), 1));
    }
}
