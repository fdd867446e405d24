//! Encodes route probes, and processes those that arrive.

use std::net::{IpAddr, SocketAddr};

use overlay_cluster::id::NodeId;
use overlay_primitives::{secret::Secret, time::Instant};
use rand::RngExt as _;

use super::Traversal;
use crate::traversal::{
    TransportPolicy,
    addresses::is_usable,
    message::{PairStatus, ProbeKind, RouteProbe, pair_key},
    peer::{Request, Selection},
};

/// A route probe to send.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct OutgoingProbe {
    /// The source address, which must be the same as that of the ESP packets.
    pub from: IpAddr,
    pub to: SocketAddr,
    /// Whether to send the probe from a temporary port, and to wait there for the reply.
    pub from_temporary_port: bool,
    /// The IPv4 TTL or IPv6 hop limit, if it differs from the default.
    pub hop_limit: Option<u8>,
    pub bytes: Vec<u8>,
}

impl Traversal {
    pub fn take_probes(&mut self) -> Vec<OutgoingProbe> {
        std::mem::take(&mut self.outbox)
    }

    /// Returns this host's address of the same IP family as `to`.
    pub(super) fn source_for(&self, to: SocketAddr) -> Option<IpAddr> {
        self.own_ips().find(|ip| ip.is_ipv4() == to.is_ipv4())
    }

    fn is_dual_stack(&self) -> bool {
        self.own_ips().any(|ip| ip.is_ipv4()) && self.own_ips().any(|ip| ip.is_ipv6())
    }

    pub(super) fn is_own_address(&self, address: SocketAddr) -> bool {
        self.own_port() == address.port() && self.own_ips().any(|ip| ip == address.ip())
    }

    pub(super) fn send_request(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        hop_limit: Option<u8>,
        now: Instant,
    ) {
        let nonce = self.rng.random();
        if let Some(search) = self.searches.get_mut(&node) {
            search.on_sent(Request {
                nonce,
                to,
                is_unsolicited: kind == ProbeKind::UnsolicitedRequest,
                sent_at: now,
            });
        }
        let probe = self.build_probe(node, to, kind, nonce, now);
        (self.outbox).extend(probe.map(|it| OutgoingProbe { hop_limit, ..it }));
    }

    pub(super) fn build_probe(
        &mut self,
        node: NodeId,
        to: SocketAddr,
        kind: ProbeKind,
        nonce: [u8; 12],
        now: Instant,
    ) -> Option<OutgoingProbe> {
        let from = self.source_for(to)?;
        let search = self.searches.get(&node);
        let spread = search.map(|it| it.fallback.request(self.policy));
        let spread = spread.unwrap_or_default();
        self.sequence.1 += 1;
        let probe = RouteProbe {
            sender: self.local,
            sequence: self.sequence,
            nonce,
            sent_to: to,
            kind,
            status: PairStatus {
                forces_udp: self.policy == TransportPolicy::Udp || spread.wants_udp,
                found_esp_blocked: search
                    .is_some_and(|it| it.fallback.has_just_found_esp_blocked(now)),
                receiver_is_open: search.is_some_and(|it| it.peer_is_open),
                is_dual_stack: self.is_dual_stack(),
                spread,
            },
        };
        Some(OutgoingProbe {
            from,
            to,
            from_temporary_port: kind == ProbeKind::UnsolicitedRequest,
            hop_limit: None,
            bytes: probe.seal(self.pair_key(node)?),
        })
    }

    pub(super) fn pair_key(&mut self, node: NodeId) -> Option<&Secret> {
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
        let probe = RouteProbe::open(bytes, |node| self.pair_key(node));
        let Some(probe) = probe.filter(|_| is_usable(from, self.vxlan_port)) else {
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
        let kind = ProbeKind::Reply { is_own_address };
        let reply = self.build_probe(node, from, kind, probe.nonce, now);
        self.outbox.extend(reply);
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
        let search = self.searches.get_mut(&node);
        let Some(request) = search.and_then(|it| it.take_request(probe.nonce, from, now)) else {
            return;
        };
        self.accept_status(probe, now);
        if request.is_unsolicited {
            self.update_search(node, |search| search.on_unsolicited_reply(from, now));
            return;
        }
        self.observe(node, from, probe.sent_to, now);
        let found = Selection {
            address: from,
            avoids_uplink,
            is_translated: !is_own_address
                || !self.is_own_address(probe.sent_to)
                || self.is_taken(from.ip(), node),
        };
        let fallback = self.searches.get(&node).map(|it| &it.fallback);
        let uses_udp =
            found.is_translated || fallback.and_then(|it| it.reason(self.policy)).is_some();
        let (keepalive, compares) = (
            self.keepalive(&node, uses_udp),
            self.compares_families(&node),
        );
        self.update_search(node, |search| {
            search.on_reply(found, keepalive, compares, now)
        });
        self.remember(node, Some(from));
        self.check_relay_need(node, now);
    }

    /// Applies the sender's view of the pair. Returns `false` for a replayed or reordered probe.
    fn accept_status(&mut self, probe: &RouteProbe, now: Instant) -> bool {
        let policy = self.policy;
        let is_dual_stack = probe.status.is_dual_stack && self.is_dual_stack();
        let accepted = self.update_search(probe.sender, |search| {
            let is_new = search.accept_sequence(probe.sequence);
            if is_new {
                let before = search.fallback.reason(policy);
                search.is_dual_stack = is_dual_stack;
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

    /// Records the address at which a peer sees this node, according to its reply from `from`.
    ///
    /// A report that changed with each candidate would change this node's row in every recheck.
    /// Without NAT, a reply that has crossed a load balancer must not cause a row at all.
    fn observe(&mut self, node: NodeId, from: SocketAddr, mut address: SocketAddr, now: Instant) {
        if self.own_ips().any(|ip| ip == address.ip()) {
            if self.observed.withdraw(node, now) {
                (self.has_changed, self.is_own_row_stale) = (true, true);
            }
            return;
        }
        let selected = self.searches.get(&node).and_then(|it| it.selected);
        let translated = selected.filter(|it| it.is_translated);
        let counts = translated.map_or(self.has_address_rows(), |it| it.address == from);
        if counts && is_usable(address, self.vxlan_port) {
            if translated.is_none() || address.port() == self.own_port() {
                address.set_port(0);
            }
            let is_manager = self.managers.contains(&node);
            let before = self.observed.ips.get(&node);
            if is_manager && before.is_some_and(|it| *it != address.ip()) {
                self.moved.insert(node);
            }
            if self.observed.insert(node, is_manager, address, now) {
                (self.has_changed, self.is_own_row_stale) = (true, true);
            }
        }
    }
}
