//! Runs the timers, and recomputes the desired data plane when one of its inputs has changed.

use std::collections::BTreeMap;

use rand::CryptoRng;

use super::{
    Member, NodeAction,
    plan::{self, HostSettings, Reached},
};
use crate::{
    dataplane::{desired::DataPlane, routing::KubernetesState},
    time::Instant,
};

impl Member {
    /// Replaces the settings of this host.
    pub fn set_host(&mut self, host: HostSettings, now: Instant, rng: &mut impl CryptoRng) {
        self.host = host;
        self.plan_changed = true;
        self.settle(now, rng);
    }

    /// Does everything that is due at `now`.
    pub fn advance(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.gossip.next_timeout() <= now {
            let actions = self.gossip.handle_timeout(now);
            self.handle_gossip_actions(actions, now);
        }
        self.rotation.handle_timeout(now);
        if self
            .remembered
            .as_ref()
            .is_some_and(|(_, until)| *until <= now)
        {
            self.remembered = None;
            self.services.remember(Default::default());
            self.judge_at_once();
        }
        self.settle(now, rng);
    }

    /// When [`Self::advance`] is due if no input arrives before.
    pub fn deadline(&self) -> Instant {
        let gossip = self.gossip.next_timeout();
        let remembered = self.remembered.as_ref().map(|(_, until)| *until);
        let doubts = self.doubts.deadline();
        [
            self.rotation.deadline(),
            self.claims_due,
            remembered,
            doubts,
        ]
        .into_iter()
        .flatten()
        .fold(gossip, Instant::min)
    }

    /// Recomputes everything whose inputs have changed.
    pub(super) fn settle(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.claims_changed && self.claims_due.is_none_or(|due| due <= now) {
            self.claims_changed = false;
            self.claims_due = None;
            self.judge(now);
            self.reach_changed = true;
        }
        let doubts = self.doubts.take_due(now).into_iter();
        self.actions.extend(doubts.map(NodeAction::ReportRejected));
        if std::mem::take(&mut self.reach_changed) {
            self.reached = Reached::of(&self.view, &self.endpoints.to_vec(), &self.accepted);
            self.pairs_changed = true;
            self.backends_changed = true;
        }
        if std::mem::take(&mut self.backends_changed) {
            self.follow_backends();
        }
        if std::mem::take(&mut self.pairs_changed) {
            self.sync_rotation_peers(now, rng);
            self.plan_changed = true;
        }
        self.handle_rotation_actions(now);
        if std::mem::take(&mut self.plan_changed) {
            let data_plane = plan::data_plane(
                &self.view,
                &self.host,
                &self.endpoints.to_vec(),
                &self.reached,
                self.sas.desired(),
            );
            let data_plane = data_plane.map(|mut data_plane| {
                data_plane.routing.services = self.desired_services.clone();
                let is_hosted =
                    |it: &KubernetesState| self.hosted().contains(&it.cluster_ip_rules.vni);
                data_plane.routing.kubernetes = self.orchestration.clone().filter(is_hosted);
                data_plane
            });
            // A node that was removed gets an empty data plane; the rotation has raised an alarm
            // about it.
            let data_plane = data_plane.unwrap_or_else(|_removed| self.closed());
            self.actions
                .retain(|action| !matches!(action, NodeAction::Apply { .. }));
            self.actions.push(NodeAction::Apply {
                attempt: self.sas.start_attempt(),
                data_plane: Box::new(data_plane),
            });
        }
    }

    /// The data plane of a node that is not a member: every network is closed.
    fn closed(&self) -> DataPlane {
        DataPlane {
            node: self.own.clone(),
            settings: plan::settings(&self.view.settings, &self.host),
            networks: BTreeMap::new(),
            peers: BTreeMap::new(),
            local_endpoints: Vec::new(),
            remote_endpoints: Default::default(),
            probes: BTreeMap::new(),
            path_mtus: BTreeMap::new(),
            // The host's programs keep sending to the containers, so its `unreachable` routes stay until it leaves.
            routing: crate::dataplane::routing::Routing {
                gateway_subnets: plan::routing::enclosed(&self.view),
                ..Default::default()
            },
        }
    }
}
