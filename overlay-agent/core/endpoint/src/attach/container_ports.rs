//! Decides which endpoint of a container publishes each of the container's ports.
//!
//! A runtime passes all of a container's ports to each of its networks, in any order. The first
//! endpoint that can publish a port does so, and passes the port on when it is detached.

use overlay_cluster::{
    network::{connectivity::ConnectivityOptions, networks::ClusterNetwork},
    replicated::view::ClusterView,
};
use overlay_dataplane::desired::{ContainerPorts, LocalEndpoint};
use overlay_primitives::address::{family::Family, port::PublishedPort};

use super::{EndpointRequest, LocalEndpoints};

fn can_publish(network: &ClusterNetwork, port: &PublishedPort) -> bool {
    let has_subnet = |address| network.subnets.contains_key(&Family::from_address(address));
    ConnectivityOptions::from_labels(&network.labels).gateway && port.address.is_none_or(has_subnet)
}

fn belongs_to(endpoint: &LocalEndpoint, container: &str) -> bool {
    let requested = endpoint.exposed.container_ports.as_ref();
    requested.is_some_and(|it| it.container == container)
}

impl LocalEndpoints {
    /// Removes the ports from `request` that `network` cannot publish, or that another endpoint of
    /// the same container publishes.
    pub(super) fn select_container_ports(
        &self,
        network: &ClusterNetwork,
        request: &mut EndpointRequest,
    ) {
        if let Some(requested) = &request.exposed.container_ports {
            let mut ports = self.unpublished_ports(requested);
            ports.retain(|port| can_publish(network, port));
            request.exposed.ports = ports;
        }
    }

    /// Moves the ports of the detached endpoint `old` to other endpoints of its container.
    pub(super) fn pass_on_ports(&mut self, view: &ClusterView, old: &LocalEndpoint) {
        let Some(ContainerPorts { container, .. }) = &old.exposed.container_ports else {
            return;
        };
        let mut orphaned = old.exposed.ports.clone();
        let siblings = self.endpoints.values_mut();
        for sibling in siblings.filter(|it| belongs_to(it, container)) {
            let exposed = &mut sibling.exposed;
            if let (Some(network), Some(requested)) =
                (view.networks.get(&sibling.vni), &exposed.container_ports)
            {
                let fits = |port: &mut PublishedPort| {
                    can_publish(network, port) && requested.ports.contains(port)
                };
                exposed.ports.extend(orphaned.extract_if(.., fits));
            }
        }
    }

    /// Returns the ports in `requested` that no endpoint of the container publishes.
    pub fn unpublished_ports(&self, requested: &ContainerPorts) -> Vec<PublishedPort> {
        let mut ports = requested.ports.clone();
        for sibling in self
            .iter()
            .filter(|it| belongs_to(it, &requested.container))
        {
            ports.retain(|port| !sibling.exposed.ports.contains(port));
        }
        ports
    }
}
