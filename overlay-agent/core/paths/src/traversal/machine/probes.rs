//! Sends the probes of the direct paths, and processes those that arrive.

use std::net::SocketAddr;

use overlay_cluster::id::NodeId;
use overlay_primitives::time::Instant;

use super::Traversal;
use crate::traversal::{
    OutgoingProbe, TransportPolicy,
    message::{PairStatus, ProbeKind, RouteProbe},
    own_addresses::Observation,
    peer::{Request, Selection},
};

impl Traversal {
    pub fn take_probes(&mut self) -> Vec<OutgoingProbe> {
        std::mem::take(&mut self.prober.outbox)
    }

    pub(super) fn send_request(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        hop_limit: Option<u8>,
        now: Instant,
    ) {
        let nonce = self.prober.next_nonce();
        let request = Request {
            nonce,
            to,
            is_unsolicited: kind == ProbeKind::UnsolicitedRequest,
            sent_at: now,
        };
        self.searches.on_sent(node, request);
        let probe = self.build_probe(node, to, kind, nonce, now);
        (self.prober.outbox).extend(probe.map(|it| OutgoingProbe { hop_limit, ..it }));
    }

    pub(super) fn build_probe(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        nonce: [u8; 12],
        now: Instant,
    ) -> Option<OutgoingProbe> {
        let search = self.searches.get(&node);
        let spread = search.map(|it| it.spreading.request(self.policy));
        let spread = spread.unwrap_or_default();
        let status = PairStatus {
            forces_udp: self.policy == TransportPolicy::Udp || spread.wants_udp,
            found_esp_blocked: search.is_some_and(|it| it.fallback.has_just_found_esp_blocked(now)),
            receiver_is_open: search.is_some_and(|it| it.spreading.peer_is_open()),
            is_dual_stack: self.members.is_dual_stack(),
            spread,
        };
        self.prober
            .seal(node, to, kind, nonce, status, &self.members)
    }

    /// Processes a received route probe. A probe that fails authentication has no effect.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        self.handle_probe(from, false, bytes, now);
    }

    /// Like [`Self::handle_datagram`], for a host with an uplink. `avoids_uplink` is whether the host
    /// reaches `from` from its VTEP instead.
    pub fn handle_probe(
        &mut self,
        from: SocketAddr,
        avoids_uplink: bool,
        bytes: &[u8],
        now: Instant,
    ) {
        let probe = self.prober.open(bytes, &self.members);
        let Some(probe) = probe.filter(|_| self.members.is_usable(from)) else {
            return;
        };
        match probe.kind {
            ProbeKind::Reply { is_own_address } => {
                self.handle_reply(from, &probe, is_own_address, avoids_uplink, now)
            }
            ProbeKind::Request | ProbeKind::UnsolicitedRequest => {
                self.handle_request(from, &probe, now)
            }
        }
        self.update_scope(now);
    }

    fn handle_request(&mut self, from: SocketAddr, probe: &RouteProbe, now: Instant) {
        let node = probe.sender;
        let is_own_address = self.members.is_own_address(probe.sent_to);
        let listed = self.members.listed(&node);
        let PairStatus {
            forces_udp,
            found_esp_blocked,
            ..
        } = probe.status;
        // A manager keeps no state for the ordinary requests of a cluster without NAT.
        if forces_udp || found_esp_blocked || !is_own_address || listed != Some(from) {
            self.ensure_search(node, now);
        }
        let is_new = self.accept_status(probe, now);
        let kind = ProbeKind::Reply { is_own_address };
        let reply = self.build_probe(node, from, kind, probe.nonce, now);
        self.prober.outbox.extend(reply);
        if !is_new || probe.kind != ProbeKind::Request {
            return;
        }
        if self.update_search(node, |search| search.learn(from, now)) == Some(true) {
            self.send_request(node, from, ProbeKind::Request, None, now);
        }
    }

    fn handle_reply(
        &mut self,
        from: SocketAddr,
        probe: &RouteProbe,
        is_own_address: bool,
        avoids_uplink: bool,
        now: Instant,
    ) {
        let node = probe.sender;
        let Some(request) = self.searches.take_request(node, probe.nonce, from, now) else {
            return;
        };
        self.accept_status(probe, now);
        if request.is_unsolicited {
            self.update_search(node, |search| search.on_unsolicited_reply(from, now));
            return;
        }
        let observation = Observation {
            reporter: node,
            address: probe.sent_to,
            from,
            selected: self.searches.selected(&node),
        };
        let has_rows = self.has_address_rows();
        self.own
            .observe(observation, has_rows, &self.members, &mut self.changes, now);
        let found = Selection {
            address: from,
            avoids_uplink,
            is_translated: !is_own_address
                || !self.members.is_own_address(probe.sent_to)
                || self.table.is_taken(from.ip(), node, &self.members),
        };
        let search = self.searches.get(&node);
        let uses_udp =
            found.is_translated || search.and_then(|it| it.udp_reason(self.policy)).is_some();
        let (keepalive, compares) = (
            self.keepalive(&node, uses_udp),
            self.compares_families(&node),
        );
        self.update_search(node, |search| {
            search.on_reply(found, keepalive, compares, now)
        });
        self.book
            .remember(node, Some(from), &self.members, &mut self.changes);
        self.with_relays(|relays, context| relays.check_need(node, now, context));
    }

    /// Applies the sender's view of the pair. Returns `false` for a replayed or reordered probe.
    fn accept_status(&mut self, probe: &RouteProbe, now: Instant) -> bool {
        let policy = self.policy;
        let is_dual_stack = probe.status.is_dual_stack && self.members.is_dual_stack();
        let accepted = self.update_search(probe.sender, |search| {
            let is_new = search.accept_sequence(probe.sequence);
            if is_new {
                let before = search.udp_reason(policy);
                search.is_dual_stack = is_dual_stack;
                search.spreading.on_peer_status(probe.status);
                search.fallback.on_peer_status(probe.status);
                if search.udp_reason(policy) != before {
                    search.probe_by(now);
                }
            }
            is_new
        });
        accepted == Some(true)
    }
}
