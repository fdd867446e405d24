//! Reads from the Kubernetes Nodes the addresses at which other sites reach the agents.

use std::net::SocketAddr;

use anyhow::Result;
use overlay_api::status::Severity;
use overlay_node::kubernetes::members::KubernetesNode;
use overlay_primitives::diagnostic::ProblemCode;

use super::{
    Controller,
    objects::{LocalKubernetesNode, PUBLIC_ADDRESSES_ANNOTATION},
    problem_error,
};

impl Controller {
    /// Passes the public addresses in this Node's annotation to the agent. An invalid annotation
    /// leaves the previous addresses in effect.
    pub(super) fn apply_public_addresses(&self, own: &LocalKubernetesNode) -> Result<()> {
        let addresses = own.public_addresses.clone().map_err(|error| {
            problem_error(
                Severity::Warning,
                ProblemCode::KUBERNETES_CONFIG_INVALID,
                &format!("the annotation {PUBLIC_ADDRESSES_ANNOTATION} is ignored ({error})"),
                &format!(
                    "correct or remove the annotation on Node {}",
                    self.node_name
                ),
            )
        })?;
        self.api.0.override_public_addresses(addresses);
        Ok(())
    }

    /// Returns the addresses for the join Secret, given the managers' advertised addresses.
    pub(super) fn join_addresses(&self, managers: Vec<SocketAddr>) -> Vec<SocketAddr> {
        let nodes = self.admission.nodes().and_then(|it| it.snapshot());
        let nodes = nodes.iter().flat_map(|all| all.values());
        let own = self.api.0.public_addresses().into_iter();
        let own = own.filter_map(|it| it.or_port(self.control_port.get()).address());
        with_public_addresses(managers, nodes, own)
    }
}

/// Appends the external addresses of the managers' Nodes and then `own` to `managers`. A joining
/// host tries the addresses in order, so a host in the managers' site uses a private address.
fn with_public_addresses<'a>(
    managers: Vec<SocketAddr>,
    nodes: impl Iterator<Item = &'a KubernetesNode>,
    own: impl Iterator<Item = SocketAddr>,
) -> Vec<SocketAddr> {
    // A worker's kubelet can claim any address, including that of a manager.
    let eligible = nodes.filter(|node| node.is_manager_eligible());
    let external = eligible.filter_map(|node| {
        let manager = managers
            .iter()
            .find(|it| node.addresses.contains(&it.ip()))?;
        let addresses = node.external_addresses.iter();
        Some(addresses.map(move |it| with_default_port(*it, manager.port())))
    });
    let public = Vec::from_iter(external.flatten().chain(own));
    let mut all = managers;
    for address in public {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

fn with_default_port(address: SocketAddr, port: u16) -> SocketAddr {
    match address.port() {
        0 => SocketAddr::new(address.ip(), port),
        _ => address,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_secret_lists_the_public_addresses_of_managers_only() {
        let socket = |text: &str| text.parse::<SocketAddr>().unwrap();
        let node = |is_control_plane, internal: &str, external: &[&str]| KubernetesNode {
            is_control_plane,
            addresses: vec![internal.parse().unwrap()],
            external_addresses: external.iter().map(|it| socket(it)).collect(),
            ..KubernetesNode::default()
        };
        let nodes = [
            node(true, "10.0.0.1", &["203.0.113.1:7791", "203.0.113.2:0"]),
            node(true, "10.0.0.2", &["203.0.113.3:0"]),
            node(false, "10.0.0.1", &["203.0.113.4:0"]),
        ];
        let own = ["203.0.113.2:7800", "203.0.113.5:7800"].map(socket);
        let all =
            with_public_addresses(vec![socket("10.0.0.1:7800")], nodes.iter(), own.into_iter());
        assert_eq!(
            format!("{all:?}"),
            "[10.0.0.1:7800, 203.0.113.1:7791, 203.0.113.2:7800, 203.0.113.5:7800]"
        );
    }
}
