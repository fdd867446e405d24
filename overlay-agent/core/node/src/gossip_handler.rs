//! Passes datagrams and anti-entropy messages to the gossip engine, and handles its actions.

use std::net::SocketAddr;

use overlay_cluster::{checkpoint::Checkpoint, id::NodeId};
use overlay_gossip::{
    anti_entropy::SyncError,
    engine::{GossipAction, PublishError, SyncSession},
    envelope::BootNonce,
    record::{NodeRecord, RecordBody, RecordKey},
};
use overlay_paths::traversal::message::is_route_probe;
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::{NodeAction, NodeMachine};

impl NodeMachine {
    /// Publishes this node's own gossip record. Gossip then considers this agent process's records
    /// complete, so the caller must first restore the endpoints of the previous process.
    pub fn announce(&mut self, now: Instant, rng: &mut impl CryptoRng) -> Result<(), PublishError> {
        self.publish_node(now)?;
        self.gossip.finish_publishing(now);
        self.sync_with_view(now, rng);
        Ok(())
    }

    pub(super) fn publish_node(&mut self, now: Instant) -> Result<(), PublishError> {
        let Some(own) = self.view.peers.get(&self.view.node) else {
            return Ok(());
        };
        let body = RecordBody::Node(NodeRecord {
            vteps: own.contact.vteps.iter().collect(),
            control: own.contact.control,
            software: own.contact.software.to_string(),
            // A placeholder: the gossip engine fills in the real boot nonce.
            boot: BootNonce::from_bytes([0; 16]),
        });
        let actions = self.gossip.publish(now, body)?;
        self.handle_gossip_actions(actions, now);
        Ok(())
    }

    /// Announces to the other members that this agent is stopping. The kernel objects stay in
    /// place.
    pub fn leave(&mut self, now: Instant) {
        let actions = self.gossip.leave(now);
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
        // The higher rate limit applies only to the addresses in the member list.
        let listed = self.traversal.listed_source(from).unwrap_or(from);
        if is_route_probe(bytes) {
            self.traversal.handle_datagram(from, bytes, now);
        } else if let Some(checkpoint) = Checkpoint::decode(bytes) {
            self.handle_checkpoint(listed, checkpoint, now, rng);
        } else {
            let actions = self.gossip.handle_datagram(now, listed, bytes);
            self.handle_gossip_actions(actions, now);
        }
        self.recompute(now, rng);
    }

    /// Starts an anti-entropy exchange with a member. Returns the session and the first message to
    /// send. Pass the session and the peer's response to [`Self::continue_sync`].
    pub fn start_sync(&mut self, peer: NodeId) -> (SyncSession, Vec<u8>) {
        self.gossip.start_sync(peer)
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
        let (next, actions) = self.gossip.continue_sync(now, sync, response)?;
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
        let (response, actions) = self.gossip.handle_sync_request(now, peer, message)?;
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
            self.set_has_synced(now);
        }
        let actions = self.gossip.finish_sync(now, peer, sync);
        self.handle_gossip_actions(actions, now);
        self.recompute(now, rng);
    }

    /// Handles the actions that result from one anti-entropy message.
    fn handle_sync_actions(&mut self, actions: Vec<GossipAction>, now: Instant) {
        let is_change = |it: &&GossipAction| matches!(it, GossipAction::RecordChanged { .. });
        let changed = actions.iter().filter(is_change).count();
        let stored = self.gossip.store().len();
        self.validation.on_sync_message(changed, stored, now);
        self.handle_gossip_actions(actions, now);
    }

    pub(super) fn handle_gossip_actions(&mut self, actions: Vec<GossipAction>, now: Instant) {
        for action in actions {
            match action {
                GossipAction::Send { to, bytes } => self.send_datagram(to, bytes),
                GossipAction::RecordChanged { owner, key } => {
                    self.on_record_changed(owner, key, now)
                }
                GossipAction::EndpointRenewed { owner, key } => {
                    if self.superseded.contains_key(&owner) {
                        self.validation.schedule_record(owner, key, now);
                    }
                }
                GossipAction::MemberHint { node, up } => {
                    match up {
                        true => self.up_nodes.insert(node),
                        false => self.up_nodes.remove(&node),
                    };
                    self.traversal.handle_member_hint(node, up, now);
                }
                GossipAction::EpochHint { .. } => self.actions.push(NodeAction::PullView),
                GossipAction::RequestSync { peer } => {
                    if let Some(address) = self.control_address(&peer) {
                        self.actions.push(NodeAction::Sync { peer, address });
                    }
                }
                GossipAction::GenerationRaised { generation } => {
                    self.traversal.raise_generation(generation);
                    self.actions.push(NodeAction::SaveGeneration(generation));
                }
            }
        }
    }

    /// Sends a datagram to the member with this listed address, if it has a route.
    pub(super) fn send_datagram(&mut self, listed: SocketAddr, bytes: Vec<u8>) {
        let to = self.traversal.destination(listed);
        self.actions
            .extend(to.map(|to| NodeAction::Send { to, bytes }));
    }

    fn on_record_changed(&mut self, owner: NodeId, key: RecordKey, now: Instant) {
        match key {
            // Ignore this node's own records. The methods that change local endpoints already
            // update the derived state.
            RecordKey::Endpoint { .. } | RecordKey::Row(_) if owner == self.view.node => {}
            RecordKey::Endpoint { .. } => self.validation.schedule_record(owner, key, now),
            RecordKey::Row(_) => {
                if self.on_address_row_changed(owner, &key, now) {
                    return;
                }
                let is_identity = self.on_identity_row_changed(owner, &key, now);
                if !is_identity {
                    self.validation.schedule_record(owner, key, now);
                }
            }
            RecordKey::Ephemeral { .. } => {
                if let Some(RecordBody::Ephemeral(record)) = self.gossip.store().get(owner, &key) {
                    // The key rotation rejects the record of a node that shares no encrypted
                    // network with this node. `sync_rotation_peers` passes the record again once
                    // the two nodes share one.
                    let _unpaired = self.rotation.handle_record(owner, &record, now);
                }
            }
            RecordKey::Node => {
                self.replace_restored(owner, now);
                // A restart ends the attaches of the previous agent.
                if owner != self.view.node && self.attaching.of(&owner).next().is_some() {
                    self.validation.schedule([owner], now);
                }
                // A manager's address has changed. Pull the view, which may be available only at
                // the new address.
                if self.moved_managers().any(|(manager, _)| manager == owner) {
                    self.actions.push(NodeAction::PullView);
                }
            }
            RecordKey::Floor => {}
        }
    }

    /// Returns the managers whose gossiped control address differs from the address in the view,
    /// each with its gossiped address.
    pub fn moved_managers(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        self.traversal.managers().iter().filter_map(|node| {
            let control = self.gossip.store().node_record(*node)?.1.control;
            (control != self.control_address(node)?).then_some((*node, control))
        })
    }

    fn control_address(&self, node: &NodeId) -> Option<SocketAddr> {
        Some(self.view.peers.get(node)?.contact.control)
    }
}
