//! Reads from the Kubernetes Nodes the addresses at which other sites reach the agents.

use std::{net::SocketAddr, time::Duration};

use anyhow::Result;
use futures_util::future::join_all;
use overlay_config::HostPort;
use overlay_primitives::diagnostic::{ProblemCode, REMEDY};
use overlay_transport::lookup;
use tokio::time::timeout;

use super::{leader_tasks::LeaderTasks, membership::Membership};
use crate::{
    decisions::members::KubernetesNode,
    kube_api::objects::{LocalKubernetesNode, PUBLIC_ADDRESSES_ANNOTATION},
    problem_warning,
};

/// Time for which a slow DNS name can delay a join through the other addresses.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(5);

impl Membership {
    /// Passes the public addresses in this Node's annotation to the agent. An invalid annotation
    /// leaves the previous addresses in effect.
    pub(crate) fn apply_public_addresses(&self, own: &LocalKubernetesNode) -> Result<()> {
        let addresses = own.public_addresses.clone().map_err(|error| {
            problem_warning(
                ProblemCode::KUBERNETES_CONFIG_INVALID,
                format_args!(
                    "the annotation {PUBLIC_ADDRESSES_ANNOTATION} is ignored \
                     ({error}){REMEDY}correct or remove the annotation on Node {}",
                    self.context.node_name
                ),
            )
        })?;
        self.context.agent.override_public_addresses(addresses);
        Ok(())
    }
}

impl LeaderTasks {
    /// Returns the addresses and names for the join Secret, given the managers' advertised addresses.
    pub(crate) fn join_addresses(&self, managers: &[SocketAddr]) -> Vec<HostPort> {
        let nodes = self.context.admission.nodes().and_then(|it| it.snapshot());
        let nodes = nodes.iter().flat_map(|all| all.values());
        let own = self.context.agent.public_addresses().into_iter();
        let own = own.map(|it| it.or_port(self.context.control_port.get()));
        with_public_addresses(managers, nodes, own)
    }
}

/// Appends the external addresses of the managers' Nodes and then `own` to `managers`. A joining
/// host tries the addresses in order, so a host in the managers' site uses a private address.
fn with_public_addresses<'a>(
    managers: &[SocketAddr],
    nodes: impl Iterator<Item = &'a KubernetesNode>,
    own: impl Iterator<Item = HostPort>,
) -> Vec<HostPort> {
    // A worker's kubelet can claim any address, including that of a manager.
    let eligible = nodes.filter(|node| node.is_manager_eligible());
    let external = eligible.filter_map(|node| {
        let manager = managers
            .iter()
            .find(|it| node.addresses.contains(&it.ip()))?;
        let addresses = node.external_addresses.iter();
        Some(addresses.map(move |it| it.clone().or_port(manager.port())))
    });
    let mut all = Vec::from_iter(managers.iter().copied().map(HostPort::from));
    for address in external.flatten().chain(own) {
        if !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

/// Returns the addresses of `managers` in order, and skips the names that cannot be resolved.
pub(crate) async fn resolve_managers(managers: &[HostPort]) -> Vec<SocketAddr> {
    let lookups = Vec::from_iter(managers.iter().map(resolve));
    let mut all = Vec::new();
    for address in join_all(lookups).await.into_iter().flatten() {
        // A DNS filter can return the unspecified address, for which the agent rejects the join.
        let ip = address.ip();
        if !ip.is_unspecified() && !ip.is_multicast() && !all.contains(&address) {
            all.push(address);
        }
    }
    all
}

async fn resolve(manager: &HostPort) -> Vec<SocketAddr> {
    let (name, port) = match manager {
        HostPort::Address(address) => return vec![*address],
        HostPort::Name(name, port) => (name, *port),
    };
    let error = match timeout(LOOKUP_TIMEOUT, lookup::resolve(name)).await {
        Ok(Ok(found)) => {
            return found
                .into_iter()
                .map(|it| SocketAddr::new(it, port))
                .collect();
        }
        Ok(Err(error)) => error.to_string(),
        Err(elapsed) => elapsed.to_string(),
    };
    tracing::warn!(%name, %error, "failed to look up the name of a manager; trying its other addresses");
    Vec::new()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hosts(texts: &[&str]) -> Vec<HostPort> {
        texts.iter().map(|it| it.parse().unwrap()).collect()
    }

    #[test]
    fn join_secret_lists_the_public_addresses_of_managers_only() {
        let node = |is_control_plane, internal: &str, external: &[&str]| KubernetesNode {
            is_control_plane,
            addresses: vec![internal.parse().unwrap()],
            external_addresses: hosts(external),
            ..KubernetesNode::default()
        };
        let nodes = [
            node(
                true,
                "10.0.0.1",
                &["203.0.113.1:7791", "east.test", "203.0.113.2"],
            ),
            node(true, "10.0.0.2", &["203.0.113.3"]),
            node(false, "10.0.0.1", &["203.0.113.4", "worker.test"]),
        ];
        let own = hosts(&["203.0.113.2:7800", "203.0.113.5:7800"]);
        let managers = [SocketAddr::from(([10, 0, 0, 1], 7800))];
        assert_eq!(
            with_public_addresses(&managers, nodes.iter(), own.into_iter()),
            hosts(&[
                "10.0.0.1:7800",
                "203.0.113.1:7791",
                "east.test:7800",
                "203.0.113.2:7800",
                "203.0.113.5:7800"
            ])
        );
    }

    #[tokio::test]
    async fn joining_host_resolves_the_names_in_the_join_secret() {
        let managers = hosts(&["192.0.2.1:7790", "0.0.0.0:7790", "localhost:7791"]);
        let found = resolve_managers(&managers).await;
        assert_eq!(found[0], SocketAddr::from(([192, 0, 2, 1], 7790)));
        assert!(
            found[1].ip().is_loopback() && found[1].port() == 7791,
            "{found:?}"
        );
    }
}
