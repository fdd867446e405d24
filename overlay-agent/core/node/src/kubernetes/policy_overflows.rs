//! Names the NetworkPolicies to blame when a node exceeds a limit of the policy maps.
//!
//! The limits apply to the sum of several policies, so the report names the largest of them. Gossip
//! carries it to the leader, which records the [Events](super::policy_events).

use std::{collections::BTreeSet, sync::Arc};

use overlay_cluster::rows::{NodeRowValue, RowValue};
use overlay_ebpf::abi::Vni;
use overlay_policy::{Identity, NetworkPolicy, PolicyPeer, PolicyRule, PolicySet, PolicySource};
use overlay_primitives::diagnostic::{ProblemCode, Subject};
use serde::{Deserialize, Serialize};

use super::{
    NamespacedName,
    health::{MAX_MESSAGE_BYTES, NodeProblem},
};

/// The number of bytes of JSON that an entry needs in addition to its code and its names.
const ENTRY_OVERHEAD: usize = 16;

/// A limit of the policy maps.
pub(super) struct Limit {
    pub code: ProblemCode,
    /// The reason of the Event.
    pub reason: &'static str,
    /// The items that the limit counts.
    pub items: &'static str,
    /// Estimates the number of those items in a rule.
    size: fn(&PolicyRule) -> usize,
}

pub(super) static LIMITS: [Limit; 3] = [
    Limit {
        code: ProblemCode::POLICY_RULES_FULL,
        reason: "PolicyRulesFull",
        items: "combinations of a peer and a port",
        size: |rule| rule.peers.len().max(1) * rule.ports.len().max(1),
    },
    Limit {
        code: ProblemCode::POLICY_BLOCKS_FULL,
        reason: "PolicyBlocksFull",
        items: "ipBlock ranges",
        size: |rule| rule.peers.iter().map(count_ranges).sum(),
    },
    Limit {
        code: ProblemCode::POLICY_SELECTORS_FULL,
        reason: "PolicySelectorsFull",
        items: "peers",
        size: |rule| rule.peers.len(),
    },
];

fn count_ranges(peer: &PolicyPeer) -> usize {
    match peer {
        PolicyPeer::Block(block) => 1 + block.except.len(),
        PolicyPeer::Endpoints { .. } => 0,
    }
}

impl Limit {
    fn size_of(&self, policy: &NetworkPolicy) -> usize {
        let rules = policy.ingress.iter().chain(&policy.egress).flatten();
        rules.map(self.size).sum()
    }
}

/// An agent's report about the limits that its own node exceeds.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PolicyOverflows {
    /// The code of each problem, with the policy that contributes most to it.
    pub policies: BTreeSet<(ProblemCode, NamespacedName)>,
}

impl RowValue for PolicyOverflows {
    const KIND: &'static str = "policy-overflows";
}

impl NodeRowValue for PolicyOverflows {}

impl PolicyOverflows {
    /// Attributes the `problems` of the pod network, which has the name `network`. `pods` has the
    /// endpoint names and the identities of the local pods. The result fits in one gossip record.
    pub fn find(
        set: &PolicySet,
        (vni, network): (Vni, &str),
        pods: &[(String, Arc<Identity>)],
        problems: &[NodeProblem],
    ) -> Self {
        let mut policies = BTreeSet::new();
        for problem in problems {
            let Some(limit) = LIMITS.iter().find(|it| it.code == problem.code) else {
                continue;
            };
            let is_affected = |name: &str| {
                problem.subjects.contains(&Subject::network(network))
                    || problem.subjects.contains(&Subject::endpoint(network, name))
            };
            let affected = pods.iter().filter(|it| is_affected(&it.0));
            let selecting = affected.flat_map(|it| set.selecting(vni, &it.1));
            let largest = selecting.max_by_key(|it| (limit.size_of(it.1), it.0));
            if let Some((id, _)) = largest.filter(|it| it.0.source == PolicySource::Kubernetes) {
                let name = (id.namespace.to_string(), id.name.to_string());
                policies.insert((limit.code.clone(), name));
            }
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
    use overlay_cluster::testing::{view, vni};
    use overlay_policy::{PolicyId, testing::allow};
    use overlay_primitives::diagnostic::Message;
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::attributes::tests::{NOW, machine};

    /// Each element of `policies` has an app, and the name and the number of rules of a policy that
    /// selects the app's pod. Each of `subjects` has a problem with the code `code`.
    fn find(
        policies: &[(String, String, usize)],
        code: &ProblemCode,
        subjects: Vec<Subject>,
    ) -> PolicyOverflows {
        let (mut set, mut pods) = (PolicySet::default(), Vec::new());
        for (app, name, rules) in policies {
            let id = PolicyId {
                namespace: "default".into(),
                name: name.as_str().into(),
                network: Some(vni(4097)),
                source: PolicySource::Kubernetes,
            };
            let mut policy = allow("client", app, 80);
            policy.ingress = policy.ingress.map(|it| vec![it[0].clone(); *rules]);
            set.policies.insert(id, Arc::new(policy));
            let identity = Identity::from_labels([("com.docker.compose.service", app.as_str())]);
            pods.push((app.clone(), Arc::new(identity)));
        }
        let problems = subjects.into_iter().map(|subject| NodeProblem {
            code: code.clone(),
            subjects: vec![subject],
            is_error: true,
            message: Message::from("full"),
        });
        PolicyOverflows::find(&set, (vni(4097), "pods"), &pods, &Vec::from_iter(problems))
    }

    #[test]
    fn policy_overflow_names_the_largest_policy_of_the_affected_pods() {
        let policies = [("db", "large", 5), ("db", "small", 1), ("web", "huge", 9)];
        let policies = policies.map(|it| (it.0.to_owned(), it.1.to_owned(), it.2));
        let named = |code: ProblemCode, subject: Subject| {
            let found = find(&policies, &code, vec![subject]).policies;
            Vec::from_iter(found.into_iter().map(|(_, (_, name))| name)).join(" ")
        };
        let (db, pods) = (Subject::endpoint("pods", "db"), Subject::network("pods"));
        assert_eq!(named(ProblemCode::POLICY_RULES_FULL, db), "large");
        assert_eq!(named(ProblemCode::POLICY_SELECTORS_FULL, pods), "huge");
        let other = Subject::network("blue");
        assert_eq!(named(ProblemCode::POLICY_BLOCKS_FULL, other), "");
    }

    #[test]
    fn policy_overflows_of_many_pods_are_published() {
        let policies = Vec::from_iter((0..99).map(|it| (it.to_string(), format!("p{it}"), 1)));
        let subjects = policies.iter().map(|it| Subject::endpoint("pods", &it.0));
        let report = find(
            &policies,
            &ProblemCode::POLICY_RULES_FULL,
            subjects.collect(),
        );
        assert!(report.policies.len() > 9);
        let (mut member, rng) = (machine(view()), &mut StdRng::seed_from_u64(2));
        member.publish_node_row(&report, NOW, rng).unwrap();
        assert_eq!(member.node_row(member.view.node), Some(report));
    }
}
