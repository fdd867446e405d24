//! The lookups with which the BPF programs [evaluate a connection](overlay_ebpf::abi::policy),
//! performed on [`PolicyEntries`].

use std::{iter, net::IpAddr};

use overlay_ebpf::abi::{
    AddressKey, EndpointKey, PolicyClassKey, PolicyPeer, PolicyRule, PolicyRuleKey, PolicyTarget,
    PrefixKey,
};
use overlay_policy::PolicyDirection;

use super::PolicyEntries;
use crate::step::to_mapped_bytes;

impl PolicyEntries {
    /// Whether the rules of the local `endpoint` allow a new connection from or to `remote`. `port`
    /// is the destination port, or 0 if the protocol has none. The exceptions for the endpoint's
    /// own node and for audit mode are not applied.
    pub fn allows(
        &self,
        endpoint: EndpointKey,
        direction: PolicyDirection,
        remote: IpAddr,
        protocol: u8,
        port: u16,
    ) -> bool {
        let rule_set = match (self.targets.get(&endpoint), direction) {
            (None, _) => PolicyTarget::NOT_ISOLATED,
            (Some(target), PolicyDirection::Ingress) => target.ingress,
            (Some(target), PolicyDirection::Egress) => target.egress,
        };
        if rule_set == PolicyTarget::NOT_ISOLATED {
            return true;
        }
        let address = AddressKey {
            vni: endpoint.vni,
            address: to_mapped_bytes(remote),
        };
        let classes = self.classes_of(address, direction);
        let selectors = self.selectors_in(classes).chain([PolicyRuleKey::ANY_PEER]);
        let rules = selectors.filter_map(|it| self.longest_rule(rule_set, it, protocol, port));
        let first = rules.min_by_key(|it| (it.order, it.action));
        first.is_some_and(|it| it.action == PolicyRule::ALLOW)
    }

    /// Returns the classes that `policy_peers` and `policy_blocks` give for an address.
    pub(crate) fn classes_of(&self, address: AddressKey, direction: PolicyDirection) -> [u64; 2] {
        let applies = |it: &&PolicyPeer| {
            direction == PolicyDirection::Ingress || it.flags & PolicyPeer::OTHER_NODE == 0
        };
        let peer = self.peers.get(&address).filter(applies).map(|it| it.class);
        [peer, self.longest_block(address)].map(|it| it.unwrap_or(PolicyClassKey::EMPTY))
    }

    /// Iterates over the selectors that `policy_classes` lists for the two classes of an address.
    pub(crate) fn selectors_in(&self, classes: [u64; 2]) -> impl Iterator<Item = u64> {
        classes.into_iter().flat_map(move |class| {
            (0..PolicyClassKey::MAX_SELECTORS).map_while(move |position| {
                self.classes
                    .get(&PolicyClassKey { class, position })
                    .copied()
            })
        })
    }

    pub(crate) fn longest_block(&self, address: AddressKey) -> Option<u64> {
        // The keys are sorted by length first, and few lengths are in use.
        let length_from = |length: u32| {
            let first = AddressKey {
                vni: 0,
                address: [0; 16],
            };
            let (key, _) = self.blocks.range(PrefixKey { length, first }..).next()?;
            Some(key.length)
        };
        let lengths = iter::successors(length_from(0), |length| length_from(length + 1));
        let classes = lengths.filter_map(|length| {
            let mask = u128::MAX.unbounded_shl(PrefixKey::WHOLE - length);
            let first = AddressKey {
                vni: address.vni,
                address: (u128::from_be_bytes(address.address) & mask).to_be_bytes(),
            };
            self.blocks.get(&PrefixKey { length, first }).copied()
        });
        classes.last()
    }

    fn longest_rule(
        &self,
        rule_set: u64,
        selector: u64,
        protocol: u8,
        port: u16,
    ) -> Option<PolicyRule> {
        let get = |length: u32, protocol: u8| {
            let mask = u16::MAX.unbounded_shl(PolicyRuleKey::WHOLE - length);
            let key = PolicyRuleKey {
                length,
                rule_set: PolicyRuleKey::id(rule_set),
                selector: PolicyRuleKey::id(selector),
                reserved: 0,
                protocol,
                port: (port & mask).to_be_bytes(),
            };
            self.rules.get(&key).copied()
        };
        let mut lengths = (PolicyRuleKey::ALL_PORTS..=PolicyRuleKey::WHOLE).rev();
        let with_protocol = lengths.find_map(|length| get(length, protocol));
        with_protocol.or_else(|| get(PolicyRuleKey::ALL_PROTOCOLS, 0))
    }
}
