//! The inputs that change how this node reaches the other members.

use std::{collections::BTreeMap, net::SocketAddr, time::Duration};

use ipnet::IpNet;
use overlay_ebpf::abi::PeerIndex;
use overlay_endpoint::owned_limits::DirectSubnets;
use overlay_paths::traversal::{SpreadRequest, StoredRoutes};
use overlay_primitives::time::Instant;
use rand::CryptoRng;

use super::NodeMachine;
use crate::routes::input::RouteInput;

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

    pub fn update_routes(&mut self, input: RouteInput<'_>, now: Instant, rng: &mut impl CryptoRng) {
        (self.routes).handle_input(input, &self.shared, &self.topology, &mut self.actions, now);
        self.recompute(now, rng);
    }

    /// Passes the [requests for busy pairs](overlay_paths::spreading::Decisions::requests) to the key
    /// rotation and to the peers.
    pub fn request_spreading(
        &mut self,
        requests: &BTreeMap<PeerIndex, Option<SpreadRequest>>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, request) in requests {
            self.keys.rotation.set_busy(*peer, request.is_some(), now);
            if let Some(node) = self.reachability().busy_peer(*peer) {
                let request = request.unwrap_or_default();
                self.routes.traversal.request_spreading(node, request, now);
            }
        }
        self.recompute(now, rng);
    }

    /// Sets the time since the Unix epoch, by which two hidden nodes synchronize their probes.
    pub const fn set_wall_clock(&mut self, wall: Duration, now: Instant) {
        self.routes.traversal.set_wall_clock(wall, now);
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
