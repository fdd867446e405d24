//! Sends the route probes that are due, and processes those that arrive.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use overlay_cluster::{id::NodeId, identity::Role};
use overlay_primitives::{secret::Secret, time::Instant};
use rand::RngExt as _;

use super::Traversal;
use crate::traversal::{
    TransportPolicy,
    addresses::is_usable,
    message::{PairStatus, ProbeKind, RouteProbe, pair_key},
    peer::{Request, Selection},
};

/// The keepalive interval through NAT to a peer that shares a network with this node. It bounds
/// the time until the peer learns a new mapping.
const ACTIVE_KEEPALIVE: Duration = Duration::from_secs(4);
/// The keepalive interval to other peers. Linux forgets an idle UDP mapping after 30 s.
const IDLE_KEEPALIVE: Duration = Duration::from_secs(20);
/// The keepalive interval is at least this long per active peer, which bounds their total rate.
const KEEPALIVE_SPACING: Duration = Duration::from_millis(4);
/// A peer that is up counts as unreachable if no address has responded for this long.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(10);

/// A route probe to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingProbe {
    /// The source address, which must be the same as that of the ESP packets.
    pub from: IpAddr,
    pub to: SocketAddr,
    /// Whether to send the probe from a temporary port, and to wait there for the reply.
    pub from_temporary_port: bool,
    pub bytes: Vec<u8>,
}

impl Traversal {
    /// Returns the time at which [`Self::advance`] must be called.
    pub fn deadline(&self) -> Option<Instant> {
        self.timers.first().map(|(at, _)| *at)
    }

    pub fn take_probes(&mut self) -> Vec<OutgoingProbe> {
        std::mem::take(&mut self.outbox)
    }

    /// Sends the requests that are due. `is_up` returns whether gossip reports a node as up.
    pub fn advance(&mut self, now: Instant, is_up: impl Fn(&NodeId) -> bool) {
        let due = self.timers.iter().take_while(|(at, _)| *at <= now);
        for node in Vec::from_iter(due.map(|(_, node)| *node)) {
            let (uses_udp, interval) = (self.uses_udp(&node), self.keepalive_interval(&node));
            let involves_nat =
                self.announced.contains_key(&node) || !self.own_addresses().is_empty();
            let can_give_up = involves_nat && is_up(&node);
            let round = self.update_search(node, |search| {
                // A peer whose agent is down cannot respond, but its traffic may still flow.
                if search.selected.is_none() && !can_give_up {
                    search.started = now;
                }
                let has_timed_out = now.since(search.started) >= UNREACHABLE_AFTER;
                search.is_unreachable |= search.selected.is_none() && has_timed_out;
                let round = search.advance(now, uses_udp, interval);
                if search.selected.is_none() && can_give_up && !search.is_unreachable {
                    search.probe_by(search.started + UNREACHABLE_AFTER);
                }
                (round, search.selected.map(|it| it.address))
            });
            let Some((round, selected)) = round else {
                continue;
            };
            let mut targets = Vec::from_iter(selected.filter(|_| round.selected));
            if round.all_candidates {
                targets.extend(self.candidates(&node));
                targets.sort_unstable();
                targets.dedup();
            }
            for to in targets {
                self.send_request(node, to, false, now);
            }
            if let Some(to) = selected.filter(|_| round.unsolicited) {
                self.send_request(node, to, true, now);
            }
        }
    }

    fn keepalive_interval(&self, node: &NodeId) -> Duration {
        let peers = u32::try_from(self.active.len()).unwrap_or(u32::MAX);
        match self.active.contains(node) {
            true => (KEEPALIVE_SPACING * peers).clamp(ACTIVE_KEEPALIVE, IDLE_KEEPALIVE),
            false => IDLE_KEEPALIVE,
        }
    }

    fn candidates(&self, node: &NodeId) -> Vec<SocketAddr> {
        let (Some(member), Some(search)) = (self.members.get(node), self.searches.get(node)) else {
            return Vec::new();
        };
        let is_placeholder = member.contact.is_placeholder(node);
        let mut candidates = Vec::from_iter((!is_placeholder).then_some(member.contact.control));
        if let Some(row) = self.announced.get(node) {
            candidates.extend(row.private.iter().chain(&row.public));
        }
        candidates.extend(search.learned.map(|(address, _)| address));
        // Without NAT, the join address can be a load balancer. Try it only if it is needed.
        if member.role == Role::Manager && search.misses > 1 {
            candidates.extend(self.join_address);
        }
        candidates.retain(|it| is_usable(*it, self.vxlan_port) && !self.is_own_address(*it));
        candidates
    }

    fn is_own_address(&self, address: SocketAddr) -> bool {
        let own = self.members.get(&self.local);
        own.is_some_and(|own| own.contact.control.port() == address.port())
            && self.own_ips().any(|ip| ip == address.ip())
    }

    fn send_request(&mut self, node: NodeId, to: SocketAddr, is_unsolicited: bool, now: Instant) {
        let nonce = self.rng.random();
        if let Some(search) = self.searches.get_mut(&node) {
            search.on_sent(Request {
                nonce,
                to,
                is_unsolicited,
                sent_at: now,
            });
        }
        let kind = match is_unsolicited {
            true => ProbeKind::UnsolicitedRequest,
            false => ProbeKind::Request,
        };
        self.send(node, to, kind, nonce, now);
    }

    fn send(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        nonce: [u8; 12],
        now: Instant,
    ) {
        let Some(from) = self.own_ips().find(|ip| ip.is_ipv4() == to.is_ipv4()) else {
            return;
        };
        let search = self.searches.get(&node);
        self.sequence.1 += 1;
        let probe = RouteProbe {
            sender: self.local,
            sequence: self.sequence,
            nonce,
            sent_to: to,
            kind,
            status: PairStatus {
                forces_udp: self.policy == TransportPolicy::Udp,
                found_esp_blocked: search
                    .is_some_and(|it| it.fallback.has_just_found_esp_blocked(now)),
                receiver_is_open: search.is_some_and(|it| it.peer_is_open),
            },
        };
        if let Some(bytes) = self.pair_key(node).map(|key| probe.seal(key)) {
            self.outbox.push(OutgoingProbe {
                from,
                to,
                from_temporary_port: kind == ProbeKind::UnsolicitedRequest,
                bytes,
            });
        }
    }

    fn pair_key(&mut self, node: NodeId) -> Option<&Secret> {
        let member = self.members.get(&node).filter(|_| node != self.local)?;
        let derive = || {
            Box::new(pair_key(
                self.cluster,
                &self.key,
                member.key.verifying_key(),
            ))
        };
        Some(self.pair_keys.entry(node).or_insert_with(derive))
    }

    /// Processes a received route probe. A probe that fails authentication has no effect.
    pub fn handle_datagram(&mut self, from: SocketAddr, bytes: &[u8], now: Instant) {
        let probe = RouteProbe::open(bytes, |node| self.pair_key(node));
        let Some(probe) = probe.filter(|_| is_usable(from, self.vxlan_port)) else {
            return;
        };
        match probe.kind {
            ProbeKind::Reply { is_own_address } => {
                self.handle_reply(from, &probe, is_own_address, now)
            }
            ProbeKind::Request | ProbeKind::UnsolicitedRequest => {
                self.handle_request(from, &probe, now)
            }
        }
        self.update_scope(now);
    }

    fn handle_request(&mut self, from: SocketAddr, probe: &RouteProbe, now: Instant) {
        let node = probe.sender;
        let is_own_address = self.is_own_address(probe.sent_to);
        let listed = self.members.get(&node).map(|it| it.contact.control);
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
        self.send(
            node,
            from,
            ProbeKind::Reply { is_own_address },
            probe.nonce,
            now,
        );
        if !is_new || probe.kind != ProbeKind::Request {
            return;
        }
        self.observe(node, probe.sent_to, now);
        if self.update_search(node, |search| search.learn(from, now)) == Some(true) {
            self.send_request(node, from, false, now);
        }
    }

    fn handle_reply(
        &mut self,
        from: SocketAddr,
        probe: &RouteProbe,
        is_own_address: bool,
        now: Instant,
    ) {
        let node = probe.sender;
        let search = self.searches.get_mut(&node);
        let Some(request) = search.and_then(|it| it.take_request(probe.nonce, from, now)) else {
            return;
        };
        self.accept_status(probe, now);
        if request.is_unsolicited {
            self.update_search(node, |search| search.on_unsolicited_reply(from, now));
            return;
        }
        self.observe(node, probe.sent_to, now);
        let found = Selection {
            address: from,
            is_translated: !is_own_address
                || !self.is_own_address(probe.sent_to)
                || self.is_taken(from.ip(), node),
        };
        let (interval, policy) = (self.keepalive_interval(&node), self.policy);
        self.update_search(node, |search| {
            let uses_udp = found.is_translated || search.fallback.reason(policy).is_some();
            search.on_reply(found, uses_udp.then_some(interval), now);
        });
        if self.is_manager(&node) && !found.is_translated {
            self.has_changed |= self.join_address.take().is_some();
        }
    }

    /// Applies the sender's view of the pair. Returns `false` for a replayed or reordered probe.
    fn accept_status(&mut self, probe: &RouteProbe, now: Instant) -> bool {
        let policy = self.policy;
        let accepted = self.update_search(probe.sender, |search| {
            let is_new = search.accept_sequence(probe.sequence);
            if is_new {
                let before = search.fallback.reason(policy);
                search.self_is_open = probe.status.receiver_is_open;
                search.fallback.on_peer_status(probe.status);
                if search.fallback.reason(policy) != before {
                    search.probe_by(now);
                }
            }
            is_new
        });
        accepted == Some(true)
    }

    /// Records the address at which a peer sees this node.
    fn observe(&mut self, node: NodeId, address: SocketAddr, now: Instant) {
        if self.own_ips().any(|ip| ip == address.ip()) {
            self.has_changed |= self.observed.withdraw(node, now);
        } else if is_usable(address, self.vxlan_port) {
            let is_manager = self.is_manager(&node);
            self.has_changed |= (self.observed).insert(node, is_manager, address.ip(), Some(now));
        }
    }

    fn is_manager(&self, node: &NodeId) -> bool {
        (self.members.get(node)).is_some_and(|it| it.role == Role::Manager)
    }
}
