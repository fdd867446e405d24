//! Tracks the host's sockets that the published ports of this node's endpoints leave alone.

use std::collections::BTreeSet;

use overlay_dataplane::routing::Gateway;
use overlay_primitives::address::{
    coalesce::coalesce, host_socket::HostSocket, kept_sockets, port::PublishedPort,
};

use super::NodeMachine;

/// The default start of `net.ipv4.ip_local_port_range`.
const FIRST_EPHEMERAL_PORT: u16 = 32_768;

impl NodeMachine {
    /// Whether an endpoint or a service publishes a port on this node.
    pub fn publishes_ports(&self) -> bool {
        self.endpoints.iter().any(|it| !it.exposed.ports.is_empty())
            || self.published_services().next().is_some()
    }

    /// Returns the host's sockets at the last time that the agent listed them.
    pub const fn host_sockets(&self) -> &BTreeSet<HostSocket> {
        &self.host_sockets
    }

    /// Returns the sockets that keep their traffic although one endpoint publishes `ports`.
    pub fn kept_sockets(&self, ports: &[PublishedPort]) -> BTreeSet<HostSocket> {
        let mut kept = BTreeSet::new();
        for range in coalesce(ports.to_vec()) {
            kept.extend(kept_sockets::kept(&range, &self.host_sockets));
            if kept_sockets::is_wide(&range) {
                kept.extend(self.own_sockets().filter(|it| it.is_hidden_by(&range)));
            }
        }
        kept
    }

    /// Removes the UDP sockets on ephemeral ports that were not in the previous listing. Otherwise
    /// every DNS query of the host could change the firewall rules. While ports are published,
    /// conntrack recognizes the replies to such short-lived sockets. A runtime's reservation of a
    /// wide range stays, because it is only recognized if it is complete.
    pub(super) fn settled_sockets(
        &mut self,
        sockets: Option<&[HostSocket]>,
    ) -> Option<Vec<HostSocket>> {
        let previous = self
            .ephemeral_sockets
            .take()
            .filter(|_| self.publishes_ports());
        let mut sockets = sockets?.to_vec();
        let is_ephemeral = |it: &HostSocket| it.is_udp && it.port >= FIRST_EPHEMERAL_PORT;
        self.ephemeral_sockets = Some(sockets.iter().copied().filter(is_ephemeral).collect());
        if let Some(previous) = previous {
            let reserved = kept_sockets::in_wide_udp_runs(&sockets);
            sockets
                .retain(|it| !is_ephemeral(it) || previous.contains(it) || reserved.contains(it));
        }
        Some(sockets)
    }

    pub(super) fn remember_host_sockets(&mut self, sockets: &[HostSocket]) {
        let sockets = sockets.iter().copied().collect();
        if sockets == self.host_sockets {
            return;
        }
        let all_kept = |machine: &Self| -> BTreeSet<_> {
            let endpoints = machine.endpoints.iter();
            endpoints
                .flat_map(|it| machine.kept_sockets(&it.exposed.ports))
                .collect()
        };
        let before = all_kept(self);
        self.host_sockets = sockets;
        let has_changed = all_kept(self) != before;
        self.plan_changed |= has_changed;
    }

    pub(super) fn add_kept_sockets(&self, gateways: &mut [Gateway]) {
        for gateway in gateways {
            for endpoint in self.endpoints.iter().filter(|it| it.vni == gateway.vni) {
                gateway
                    .kept_sockets
                    .extend(self.kept_sockets(&endpoint.exposed.ports));
            }
        }
    }
}
