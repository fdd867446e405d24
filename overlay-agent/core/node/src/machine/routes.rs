//! The inputs that change how this node reaches the other members.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use ipnet::IpNet;
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::owned_limits::DirectSubnets;
use overlay_paths::{
    probe::EspEvent,
    traversal::{HostPort, StoredRoutes},
};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;
use crate::routes;

impl NodeMachine {
    /// Continues with the routes of the previous agent process. Call it before [`Self::announce`].
    /// `private` is this host's address if the member list has a different one.
    pub fn restore_routes(
        &mut self,
        stored: &StoredRoutes,
        private: Option<SocketAddr>,
        now: Instant,
    ) {
        self.routes
            .restore(&self.shared, &self.host, stored, private, now);
        self.routes.update_topology(&mut self.topology);
    }

    /// Processes a route probe that has not crossed a relay. `avoids_uplink` is whether the host has
    /// an uplink, but reaches `from` from its VTEP.
    pub fn handle_route_probe(
        &mut self,
        from: SocketAddr,
        avoids_uplink: bool,
        bytes: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        (self.routes.traversal).handle_probe(from, avoids_uplink, bytes, now);
        self.recompute(now, rng);
    }

    /// Tests all addresses of all peers and replaces the connections to them, because this host's
    /// addresses or routes have changed.
    pub fn on_host_routes_changed(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.routes.traversal.recheck_all(now);
        let peers = self.shared.view.peers.keys();
        self.actions
            .extend(peers.filter_map(|peer| routes::reconnect(&self.shared, *peer)));
        self.recompute(now, rng);
    }

    /// Adds names and addresses at which to look for the managers when their paths fail.
    pub fn add_join_hosts(&mut self, hosts: &[HostPort], now: Instant, rng: &mut impl CryptoRng) {
        self.routes.traversal.add_join_hosts(hosts, now);
        self.recompute(now, rng);
    }

    /// Processes the result of [`crate::NodeAction::LookUp`]. It is empty if the lookup has failed.
    pub fn handle_lookup(
        &mut self,
        name: &str,
        found: &[IpAddr],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        self.routes.traversal.handle_lookup(name, found, now);
        self.recompute(now, rng);
    }

    /// Sets the time since the Unix epoch, by which two hidden nodes synchronize their probes.
    pub const fn set_wall_clock(&mut self, wall: Duration, now: Instant) {
        self.routes.traversal.set_wall_clock(wall, now);
    }

    /// Processes the results of probes on the encrypted paths.
    pub fn handle_esp_events(
        &mut self,
        events: &[(PeerIndex, EspEvent)],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, event) in events {
            if let Some(member) = self.topology.encrypted_peers().get(peer) {
                self.routes
                    .traversal
                    .handle_esp_event(member.node, *event, now);
            }
        }
        self.recompute(now, rng);
    }

    /// Records and publishes the subnets that this host reaches without a router.
    pub fn set_direct_subnets(
        &mut self,
        direct: Vec<IpNet>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let own = self.shared.own();
        let row = own.map(|own| DirectSubnets::new(&direct, &own.contact));
        let subnets = &mut self.planner.subnets;
        self.outdated.plan |= subnets.filter.direct != direct && !subnets.grants.is_empty();
        subnets.filter.direct = direct;
        if let Some(row) = row
            && self
                .node_row::<DirectSubnets>(self.shared.view.node)
                .as_ref()
                != Some(&row)
        {
            // The agent repeats this call periodically.
            let _unpublished = self.shared.publish_node_row(&row, now);
        }
        self.recompute(now, rng);
    }
}
