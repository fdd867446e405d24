//! Exchanges the reports of [`crate::decisions::policy_overflows`] through gossip.

use super::KubernetesHandle;
use crate::decisions::policy_overflows::PolicyOverflows;

impl KubernetesHandle {
    /// Publishes this node's report, if the report has changed. A node that has never exceeded a
    /// limit publishes nothing.
    pub fn publish_policy_overflows(&self) {
        let Ok(runtime) = self.current.runtime() else {
            return;
        };
        let outcome = runtime.outcomes().borrow().clone();
        let named = outcome
            .oversized_policies
            .iter()
            .map(|(code, id)| (code, id));
        let report = PolicyOverflows::new(named);
        let published =
            runtime.read(|machine| machine.node_row::<PolicyOverflows>(machine.view().node));
        if report != published.unwrap_or_default() {
            // The caller repeats this call.
            let _unpublished =
                runtime.update(|machine, now, rng| machine.publish_node_row(&report, now, rng));
        }
    }

    /// Returns the name and the report of each running node that has published one.
    pub fn policy_overflows(&self) -> Vec<(String, PolicyOverflows)> {
        let Ok(runtime) = self.current.runtime() else {
            return Vec::new();
        };
        runtime.read(|machine| {
            let (view, up) = (machine.view(), machine.gossip().membership().up());
            let mut reports = Vec::new();
            for (id, peer) in &view.peers {
                if (*id == view.node || up.contains(id))
                    && let Some(report) = machine.node_row::<PolicyOverflows>(*id)
                {
                    reports.push((peer.name.to_string(), report));
                }
            }
            reports
        })
    }
}
