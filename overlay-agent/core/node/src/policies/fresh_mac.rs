//! Keeps a new endpoint from inheriting the access of an earlier endpoint with the same address.
//!
//! A node whose agent is down still applies the earlier endpoint's identity to that address. Its BPF
//! programs accept the address only with the MAC and from the node that they know, so a different
//! MAC locks the new endpoint out until the agent returns.

use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::record::RecordKey;
use overlay_policy::PolicySet;
use rand::CryptoRng;

use super::{EndpointLookup, has_policies};
use crate::shared::SharedState;

impl EndpointLookup<'_> {
    /// Returns the MAC for a new endpoint whose address gives the MAC `derived`. Its first two bytes
    /// are random if the network has policies, and another node may still know `derived`.
    pub fn mac_for_new_endpoint(
        self,
        vni: Vni,
        derived: MacAddr,
        rng: &mut impl CryptoRng,
    ) -> MacAddr {
        fresh_mac(self.shared, &self.policies.set, vni, derived, rng)
    }
}

pub(crate) fn fresh_mac(
    shared: &SharedState,
    policies: &PolicySet,
    vni: Vni,
    derived: MacAddr,
    rng: &mut impl CryptoRng,
) -> MacAddr {
    // A tombstone outlasts the time in which gossip detects a failed member.
    let was_used = |mac| {
        let key = RecordKey::Endpoint { vni, mac };
        shared.gossip.store().contains(shared.view.node, &key)
    };
    let all_follow = || {
        let mut others = shared
            .view
            .peers
            .keys()
            .filter(|it| **it != shared.view.node);
        shared.gossip.is_caught_up() && others.all(|it| shared.up_nodes.contains(it))
    };
    if !has_policies(policies, vni) || all_follow() && !was_used(derived) {
        return derived;
    }
    // There are more variants than records of one node.
    let mut variants = variants(derived, rng.next_u32() as u16);
    variants.find(|it| !was_used(*it)).unwrap_or(derived)
}

/// Returns the locally administered unicast addresses with the last four bytes of `mac`, starting at
/// number `first`. The first byte is never `02`, which gateways and services use.
fn variants(mac: MacAddr, first: u16) -> impl Iterator<Item = MacAddr> {
    let [_, _, a, b, c, d] = mac.0;
    let prefixes = (0..=u16::MAX).map(move |n| first.wrapping_add(n).to_be_bytes());
    let macs = prefixes.map(move |[high, low]| MacAddr([high & !1 | 2, low, a, b, c, d]));
    macs.filter(|it| it.0[0] != 2)
}
