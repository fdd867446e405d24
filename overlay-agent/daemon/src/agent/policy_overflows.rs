//! Exchanges the reports of [`overlay_node::kubernetes::policy_overflows`] through gossip.

use overlay_api::network::Network;
use overlay_node::kubernetes::policy_overflows::PolicyOverflows;

use super::kubernetes::KubernetesHandle;

impl KubernetesHandle {
    /// Publishes this node's report for the pod network, if the report has changed. A node that has
    /// never exceeded a limit publishes nothing.
    pub fn publish_policy_overflows(&self, network: &Network) {
        let Ok(runtime) = self.current.runtime() else {
            return;
        };
        let (set, pods, published) = runtime.read(|machine| {
            let own = machine
                .endpoints()
                .iter()
                .filter(|it| it.vni == network.vni);
            let set = machine.policy_set().clone();
            let pods = Vec::from_iter(own.filter_map(|it| {
                let identity = set.identities.get(&(it.vni, it.mac))?;
                Some((it.name.clone(), identity.clone()))
            }));
            let published = machine.node_row::<PolicyOverflows>(machine.view().node);
            (set, pods, published.unwrap_or_default())
        });
        let network = (network.vni, network.name.as_str());
        let report = PolicyOverflows::find(&set, network, &pods, &self.node_problems());
        if report != published {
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
