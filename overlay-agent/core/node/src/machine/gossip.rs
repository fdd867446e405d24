//! Passes datagrams and anti-entropy messages to the gossip engine, and handles its actions.

use std::net::SocketAddr;

use overlay_cluster::{checkpoint::Checkpoint, id::NodeId, rows::NodeRowValue};
use overlay_ebpf::packet::relay::RelayHeader;
use overlay_gossip::{
    anti_entropy::SyncError,
    engine::{GossipAction, PublishError, SyncSession},
    record::{RecordBody, RecordKey},
};
use overlay_paths::traversal::message::is_route_probe;
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;
use crate::NodeAction;

impl NodeMachine {
    /// Publishes this node's own gossip record. Gossip then considers this agent process's records
    /// complete, so the caller must first restore the endpoints of the previous process.
    pub fn announce(&mut self, now: Instant, rng: &mut impl CryptoRng) -> Result<(), PublishError> {
        self.shared.publish_node(now)?;
        self.shared.gossip.finish_publishing(now);
        self.shared.update_heartbeat_support(&self.members);
        self.sync_with_view(now, rng);
        Ok(())
    }

    /// Announces to the other members that this agent is stopping. The kernel objects stay in
    /// place.
    pub fn leave(&mut self, now: Instant) {
        let actions = self.shared.gossip.leave(now);
        self.handle_gossip_actions(actions, now);
    }

    /// Processes a received gossip datagram, route probe or checkpoint.
    pub fn handle_datagram(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let traversal = &mut self.routes.traversal;
        let delivery = traversal.open_delivery(from, bytes);
        // The higher rate limit applies only to the addresses in the member list.
        let (listed, bytes) = match delivery {
            Some(it) => (self.shared.control_address(&it.sender), it.payload),
            // The sender or the relay is not known to this node yet.
            None if bytes.first_chunk().and_then(RelayHeader::parse).is_some() => return,
            None => (traversal.table().listed_source(from), bytes),
        };
        let listed = listed.unwrap_or(from);
        if is_route_probe(bytes) {
            match delivery {
                Some(delivery) => traversal.handle_relayed_probe(delivery, now),
                None => traversal.handle_datagram(from, bytes, now),
            }
        } else if let Some(checkpoint) = Checkpoint::decode(bytes) {
            let (sender, before) = (checkpoint.node, self.resume.position_of(&checkpoint.node));
            if let Some(regression) =
                self.resume
                    .handle_checkpoint(&self.shared, listed, checkpoint, now)
            {
                self.handle_regression(regression, now, rng);
            } else if self.resume.position_of(&sender) > before {
                self.shared.gossip.handle_heartbeat(now, sender);
            }
        } else {
            let actions = self.shared.gossip.handle_datagram(now, listed, bytes);
            self.handle_gossip_actions(actions, now);
        }
        self.recompute(now, rng);
    }

    /// Starts an anti-entropy exchange with a member. Returns the session and the first message to
    /// send. Pass the session and the peer's response to [`Self::continue_sync`].
    pub fn start_sync(&mut self, peer: NodeId) -> (SyncSession, Vec<u8>) {
        self.shared.gossip.start_sync(peer)
    }

    /// Processes the peer's anti-entropy response. Returns the next message to send, or `None` when
    /// the exchange is complete.
    pub fn continue_sync(
        &mut self,
        sync: &mut SyncSession,
        response: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<Option<Vec<u8>>, SyncError> {
        let (next, actions) = self.shared.gossip.continue_sync(now, sync, response)?;
        self.handle_sync_actions(actions, now);
        self.recompute(now, rng);
        Ok(next)
    }

    /// Processes an anti-entropy request from a member, and returns the response.
    pub fn respond_to_sync(
        &mut self,
        peer: NodeId,
        message: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, SyncError> {
        let (response, actions) = self.shared.gossip.handle_sync_request(now, peer, message)?;
        self.handle_sync_actions(actions, now);
        self.recompute(now, rng);
        Ok(response)
    }

    /// Finishes an anti-entropy exchange. `sync` is `None` if the exchange failed.
    pub fn finish_sync(
        &mut self,
        peer: NodeId,
        sync: Option<SyncSession>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if sync.is_some() {
            self.remote.set_has_synced(&self.shared, now);
        }
        let actions = self.shared.gossip.finish_sync(now, peer, sync);
        self.handle_gossip_actions(actions, now);
        self.recompute(now, rng);
    }

    /// Handles the actions that result from one anti-entropy message.
    fn handle_sync_actions(&mut self, actions: Vec<GossipAction>, now: Instant) {
        let is_change = |it: &&GossipAction| matches!(it, GossipAction::RecordChanged { .. });
        let changed = actions.iter().filter(is_change).count();
        let stored = self.shared.gossip.store().len();
        self.remote.validation.on_sync_message(changed, stored, now);
        self.handle_gossip_actions(actions, now);
    }

    pub(super) fn handle_gossip_actions(&mut self, actions: Vec<GossipAction>, now: Instant) {
        for action in actions {
            match action {
                GossipAction::Send { to, bytes } => {
                    self.actions.extend(self.routes.send(to, bytes))
                }
                GossipAction::RecordChanged { owner, key } => {
                    self.on_record_changed(owner, key, now)
                }
                GossipAction::EndpointRenewed { owner, key } => {
                    self.remote.on_renewed(owner, key, now)
                }
                GossipAction::MemberHint { node, up } => {
                    match up {
                        true => self.shared.up_nodes.insert(node),
                        false => self.shared.up_nodes.remove(&node),
                    };
                    self.routes.traversal.handle_member_hint(node, up, now);
                    // The hint decides only whether a group's single router is probed.
                    self.outdated.plan |= self.routers.is_router(node);
                }
                GossipAction::EpochHint { .. } => self.actions.push(NodeAction::PullView),
                GossipAction::RequestSync { peer } => {
                    if let Some(address) = self.shared.control_address(&peer) {
                        self.actions.push(NodeAction::Sync { peer, address });
                    }
                }
                GossipAction::GenerationRaised { generation } => {
                    self.routes.traversal.raise_generation(generation);
                    self.actions.push(NodeAction::SaveGeneration(generation));
                }
            }
        }
    }

    fn on_record_changed(&mut self, owner: NodeId, key: RecordKey, now: Instant) {
        match key {
            // Ignore this node's own records. The methods that change local endpoints already
            // update the derived state.
            RecordKey::Endpoint { .. } | RecordKey::Row(_) if owner == self.shared.view.node => {}
            RecordKey::Endpoint { .. } => self.remote.validation.schedule_record(owner, key, now),
            RecordKey::Row(_) if self.routers.depends_on(owner, key) => self.outdated.plan = true,
            RecordKey::Row(_) => {
                if self.routes.on_row_changed(&self.shared, owner, &key, now) {
                    return;
                }
                let identities = &mut self.policies.identities;
                let is_identity =
                    identities.on_row_changed(&self.shared, &mut self.remote, owner, &key, now);
                if !is_identity {
                    self.remote.validation.schedule_record(owner, key, now);
                }
            }
            RecordKey::Ephemeral { .. } => {
                if let Some(RecordBody::Ephemeral(record)) =
                    self.shared.gossip.store().get(owner, &key)
                {
                    (self.keys).observe_epoch(&self.shared.view, owner, record.epoch);
                    // The key rotation rejects the record of a node that shares no encrypted
                    // network with this node. `Keys::sync_peers` passes the record again once
                    // the two nodes share one.
                    let _unpaired = self.keys.rotation.handle_record(owner, &record, now);
                }
            }
            RecordKey::Node => {
                self.remote.replace_restored(&self.shared, owner, now);
                // A restart ends the attaches of the previous agent.
                if owner != self.shared.view.node && self.attaching.of(&owner).next().is_some() {
                    self.remote.validation.schedule([owner], now);
                }
                // A manager's address has changed. Pull the view, which may be available only at
                // the new address.
                if self
                    .reachability()
                    .moved_managers()
                    .any(|(manager, _)| manager == owner)
                {
                    self.actions.push(NodeAction::PullView);
                }
            }
            RecordKey::Floor => {}
        }
    }

    /// Publishes a row about this node.
    pub fn publish_node_row<T: NodeRowValue>(
        &mut self,
        value: &T,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), PublishError> {
        self.shared.publish_node_row(value, now)?;
        self.recompute(now, rng);
        Ok(())
    }
}
