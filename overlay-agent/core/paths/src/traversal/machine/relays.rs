//! Connects the relay router to the direct paths, and sends its probes.

use std::{collections::BTreeSet, net::SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{
    Delivery, OutgoingProbe, RelayRouter, message::ProbeKind, relay_router::RelayContext,
};

impl Traversal {
    /// Sets the members that may relay. Every node then watches its direct paths.
    pub fn set_relays(&mut self, allowed: &BTreeSet<NodeId>, now: Instant) {
        if self.relays.allowed() == allowed {
            return;
        }
        let had_no_relay = self.relays.allowed().is_empty();
        self.with_relays(|relays, context| relays.set_allowed(allowed, now, context));
        self.update_scope(now);
        if had_no_relay {
            self.recheck_all(now);
        }
    }

    /// Records whether `node` shares an encrypted network with this node.
    pub fn set_encrypted(&mut self, node: NodeId, is_encrypted: bool, now: Instant) {
        self.with_relays(|relays, context| relays.set_encrypted(node, is_encrypted, now, context));
    }

    /// Returns the destination and the contents of a datagram for the member that is listed at
    /// `listed`, or `None` if that member is unreachable.
    pub fn address_datagram(
        &self,
        listed: SocketAddr,
        bytes: Vec<u8>,
    ) -> Option<(SocketAddr, Vec<u8>)> {
        match self.relays.route_to_listed(listed) {
            Some(route) => Some((route.address, route.wrap(&bytes))),
            None => Some((self.table.destination(listed)?, bytes)),
        }
    }

    /// Returns `None` unless `datagram` is a delivery, and comes from the address of its relay.
    pub fn open_delivery<'a>(&self, from: SocketAddr, datagram: &'a [u8]) -> Option<Delivery<'a>> {
        (self.relays).open_delivery(from, datagram, &self.members, &self.table)
    }

    /// Processes a delivered route probe. A probe that fails authentication has no effect.
    pub fn handle_relayed_probe(&mut self, delivery: Delivery<'_>, now: Instant) {
        let node = delivery.sender;
        let probe = self.prober.open(delivery.payload, &self.members);
        let Some(probe) = probe.filter(|it| it.sender == node) else {
            return;
        };
        let tests_direct = if let ProbeKind::Reply { .. } = probe.kind {
            let keepalive = self.udp_keepalive(&node);
            self.with_relays(|relays, context| {
                relays.on_reply(delivery, probe.nonce, keepalive, now, context)
            })
        } else {
            let is_own_address = false;
            let kind = ProbeKind::Reply { is_own_address };
            self.send_relayed_probe(node, delivery.relay, kind, probe.nonce, now);
            self.with_relays(|relays, context| relays.on_request(delivery, now, context))
        };
        if tests_direct {
            self.update_search(node, |search| search.probe_by(now));
        }
    }

    pub(super) fn run_relay_round(&mut self, node: NodeId, now: Instant) {
        let keepalive = self.udp_keepalive(&node);
        let probed =
            self.with_relays(|relays, context| relays.start_round(node, keepalive, now, context));
        for relay in probed {
            let nonce = self.prober.next_nonce();
            self.send_relayed_probe(node, relay, ProbeKind::Request, nonce, now);
            self.with_relays(|relays, context| relays.on_sent(node, relay, nonce, now, context));
        }
    }

    fn send_relayed_probe(
        &mut self,
        node: NodeId,
        relay: NodeId,
        kind: ProbeKind,
        nonce: [u8; 12],
        now: Instant,
    ) {
        let route = self.with_relays(|relays, context| relays.route_through(node, relay, context));
        if let Some(route) = route
            && let Some(probe) = self.build_probe(node, route.address, kind, nonce, now)
        {
            let bytes = route.wrap(&probe.bytes);
            self.prober.outbox.push(OutgoingProbe { bytes, ..probe });
        }
    }

    /// Calls the relay router with the current state of the direct paths.
    pub(super) fn with_relays<T>(
        &mut self,
        call: impl FnOnce(&mut RelayRouter, &mut RelayContext<'_>) -> T,
    ) -> T {
        let mut context = RelayContext {
            members: &self.members,
            own: &self.own,
            book: &self.book,
            direct: &self.searches,
            table: &self.table,
            changes: &mut self.changes,
        };
        call(&mut self.relays, &mut context)
    }
}
