//! Tracks the host's sockets that the published ports of this node's endpoints leave alone.

use std::collections::BTreeSet;

use overlay_dataplane::routing::Gateway;
use overlay_primitives::address::{
    coalesce::coalesce,
    host_socket::{FIRST_EPHEMERAL_PORT, HostSocket},
    kept_sockets,
    port::PublishedPort,
};

use crate::ingress::{HostPorts, PublishedPorts};

impl HostPorts {
    /// Removes the UDP sockets on ephemeral ports that were not in the previous listing. Otherwise
    /// every DNS query of the host could change the firewall rules. While ports are published,
    /// conntrack recognizes the replies to such short-lived sockets. A runtime's reservation of a
    /// wide range stays, because it is only recognized if it is complete.
    pub(crate) fn settled_sockets(
        &mut self,
        sockets: Option<&[HostSocket]>,
        publishes_ports: bool,
    ) -> Option<Vec<HostSocket>> {
        let previous = self.ephemeral.take().filter(|_| publishes_ports);
        let mut sockets = sockets?.to_vec();
        let is_ephemeral = |it: &HostSocket| it.is_udp && it.port >= FIRST_EPHEMERAL_PORT;
        self.ephemeral = Some(sockets.iter().copied().filter(is_ephemeral).collect());
        if let Some(previous) = previous {
            let reserved = kept_sockets::in_wide_udp_runs(&sockets);
            sockets
                .retain(|it| !is_ephemeral(it) || previous.contains(it) || reserved.contains(it));
        }
        Some(sockets)
    }
}

impl<'a> PublishedPorts<'a> {
    /// Whether an endpoint or a service publishes a port on this node.
    pub fn publishes_ports(self) -> bool {
        self.endpoints.iter().any(|it| !it.exposed.ports.is_empty())
            || self.published_services().next().is_some()
    }

    /// Returns the host's sockets at the last time that the agent listed them.
    pub const fn host_sockets(self) -> &'a BTreeSet<HostSocket> {
        &self.state.sockets
    }

    /// Returns the sockets that keep their traffic although one endpoint publishes `ports`.
    pub fn kept_sockets(self, ports: &[PublishedPort]) -> BTreeSet<HostSocket> {
        let mut kept = BTreeSet::new();
        for range in coalesce(ports.to_vec()) {
            kept.extend(kept_sockets::kept(&range, &self.state.sockets));
            if kept_sockets::is_wide(&range) {
                kept.extend(self.own_sockets().filter(|it| it.is_hidden_by(&range)));
            }
        }
        kept
    }

    pub(crate) fn add_kept_sockets(self, gateways: &mut [Gateway]) {
        for gateway in gateways {
            for endpoint in self.endpoints.iter().filter(|it| it.vni == gateway.vni) {
                gateway
                    .kept_sockets
                    .extend(self.kept_sockets(&endpoint.exposed.ports));
            }
        }
    }

    pub(crate) fn all_kept_sockets(self) -> BTreeSet<HostSocket> {
        let endpoints = self.endpoints.iter();
        endpoints
            .flat_map(|it| self.kept_sockets(&it.exposed.ports))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ephemeral_udp_socket_counts_from_its_second_listing_while_ports_are_published() {
        let [server, client] = [53, 40_000].map(|port| HostSocket {
            port,
            is_udp: true,
            address: [0; 4].into(),
            is_root: true,
            is_connected: false,
        });
        for publishes_ports in [true, false] {
            let mut ports = HostPorts::default();
            let mut list = |sockets: &[HostSocket]| {
                ports
                    .settled_sockets(Some(sockets), publishes_ports)
                    .unwrap()
            };
            assert_eq!(list(&[]), []);
            assert_eq!(list(&[server, client]).contains(&client), !publishes_ports);
            assert_eq!(list(&[server, client]), [server, client]);
        }
    }
}
