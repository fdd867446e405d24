//! Names the NetworkPolicies to blame when a node exceeds a limit of the policy maps.
//!
//! The policy compiler names them in its problems. Gossip carries the report to the leader, which
//! records the [Events](super::policy_events).

use std::collections::BTreeSet;

use overlay_cluster::rows::{NodeRowValue, RowValue};
use overlay_policy::{PolicyId, PolicySource};
use overlay_primitives::diagnostic::ProblemCode;
use serde::{Deserialize, Serialize};

use super::{NamespacedName, health::MAX_MESSAGE_BYTES};

/// The number of bytes of JSON that an entry needs in addition to its code and its names.
const ENTRY_OVERHEAD: usize = 16;

/// An agent's report about the limits that its own node exceeds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyOverflows {
    /// The code of each problem, with each policy that the problem names.
    pub policies: BTreeSet<(ProblemCode, NamespacedName)>,
}

impl RowValue for PolicyOverflows {
    const KIND: &'static str = "policy-overflows";
}

impl NodeRowValue for PolicyOverflows {}

impl PolicyOverflows {
    /// Reports those of the `named` policies that come from Kubernetes. The result fits in one
    /// gossip record.
    pub fn new<'a>(named: impl Iterator<Item = (&'a ProblemCode, &'a PolicyId)>) -> Self {
        let mut policies = BTreeSet::new();
        for (code, id) in named.filter(|it| it.1.source == PolicySource::Kubernetes) {
            let name = (id.namespace.to_string(), id.name.to_string());
            policies.insert((code.clone(), name));
        }
        let mut bytes = 0;
        policies.retain(|(code, (namespace, name))| {
            bytes += code.as_str().len() + namespace.len() + name.len() + ENTRY_OVERHEAD;
            bytes <= MAX_MESSAGE_BYTES
        });
        Self { policies }
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::view;
    use overlay_node::testing::{NOW, machine};
    use overlay_policy::testing::id;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;

    fn report(count: u8, source: PolicySource) -> PolicyOverflows {
        let policy = |number: u8| PolicyId {
            source,
            ..id(&format!("p{number}"))
        };
        let (code, policies) = (
            ProblemCode::POLICY_RULES_FULL,
            Vec::from_iter((0..count).map(policy)),
        );
        PolicyOverflows::new(policies.iter().map(|it| (&code, it)))
    }

    #[test]
    fn policy_overflows_of_many_kubernetes_policies_are_published() {
        assert!(report(1, PolicySource::Cluster).policies.is_empty());
        let report = report(99, PolicySource::Kubernetes);
        assert!(report.policies.len() > 9);
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        member.publish_node_row(&report, NOW, rng).unwrap();
        assert_eq!(member.node_row(member.view().node), Some(report));
    }
}
