//! The limits of the policy maps, and the problems that report what exceeds them.

use std::{collections::BTreeMap, fmt::Display};

use ipnet::IpNet;
use overlay_ebpf::abi::{MAX_POLICY_BLOCKS, PolicyClassKey, PolicyRuleKey, Vni};
use overlay_policy::{PolicyId, PolicyMode};
use overlay_primitives::{diagnostic::ProblemCode, text::name_list::with_omitted};

use super::targets::Rejected;
use crate::{
    desired::DataPlane,
    problem::{Problem, ProblemSubject},
};

#[derive(Debug, Clone, Copy)]
pub struct Limits {
    /// Maximum number of entries in `policy_rules`.
    pub rules: usize,
    /// Maximum number of entries in `policy_blocks`.
    pub blocks: usize,
    /// Maximum number of selectors in a class. It must be at least 1.
    pub selectors: usize,
}

/// Half of each trie stays free, because old and new entries coexist during a change.
impl Default for Limits {
    fn default() -> Self {
        Self {
            rules: PolicyRuleKey::CAPACITY / 2,
            blocks: MAX_POLICY_BLOCKS / 2,
            selectors: PolicyClassKey::MAX_SELECTORS as usize,
        }
    }
}

impl Limits {
    pub fn report_rules(
        self,
        desired: &DataPlane,
        rejected: &[Rejected],
        problems: &mut Vec<Problem>,
    ) {
        for &Rejected {
            endpoint,
            direction,
            mode,
            size,
        } in rejected
        {
            let mut local = desired.local_endpoints.iter();
            let Some(endpoint) = local.find(|it| (it.vni, it.mac) == endpoint) else {
                continue;
            };
            let effect = match mode {
                PolicyMode::Enforce => "is denied",
                PolicyMode::Audit => "would be denied outside audit mode",
            };
            let problem = Problem::closing(
                ProblemCode::POLICY_RULES_FULL,
                ProblemSubject::endpoint(desired, endpoint),
                format!(
                    "the endpoint's {direction} rules need {size} entries in the BPF map \
                     `policy_rules`, which has room for {} entries for all endpoints on this node, \
                     so all of its {direction} traffic {effect}",
                    self.rules
                ),
                "reduce the number of peers and ports in the network policies that select the \
                 endpoint (a rule needs entries for every combination of a peer and a port)",
            );
            problems.push(Problem {
                closes: mode == PolicyMode::Enforce,
                ..problem
            });
        }
    }

    pub fn report_blocks(
        self,
        desired: &DataPlane,
        omitted: &[(Vni, PolicyId)],
        problems: &mut Vec<Problem>,
    ) {
        let policies = omitted.iter().map(|(vni, policy)| (*vni, policy));
        for (subject, policies) in summarize(desired, policies) {
            problems.push(Problem::warning(
                ProblemCode::POLICY_BLOCKS_FULL,
                subject,
                format!(
                    "the BPF map `policy_blocks` is limited to {} prefixes, so the `ipBlock` peers \
                     of policy {policies} allow no connections on this node",
                    self.blocks
                ),
                "merge `cidr` and `except` entries into fewer, larger prefixes",
            ));
        }
    }

    pub fn report_classes(
        self,
        desired: &DataPlane,
        truncated: impl Iterator<Item = (Vni, IpNet)>,
        problems: &mut Vec<Problem>,
    ) {
        for (subject, addresses) in summarize(desired, truncated) {
            problems.push(Problem::warning(
                ProblemCode::POLICY_SELECTORS_FULL,
                subject,
                format!(
                    "more than {} different peers in the network policies on this node match \
                     {addresses}, so some allowed connections with these addresses are denied",
                    self.selectors
                ),
                "use fewer different selectors and `ipBlock`s for these addresses, for example \
                 by selecting one common label",
            ));
        }
    }
}

/// Returns each network with a text that has its first item and the number of its other items.
fn summarize<T: Display>(
    desired: &DataPlane,
    items: impl Iterator<Item = (Vni, T)>,
) -> Vec<(ProblemSubject, String)> {
    let mut networks: BTreeMap<Vni, (T, usize)> = BTreeMap::new();
    for (vni, item) in items {
        networks.entry(vni).or_insert((item, 0)).1 += 1;
    }
    let summaries = networks.into_iter().map(|(vni, (first, count))| {
        let name = desired.networks.get(&vni).map(|it| it.name.clone());
        let text = with_omitted(first, count - 1);
        (ProblemSubject::Network(vni, name.unwrap_or_default()), text)
    });
    summaries.collect()
}
