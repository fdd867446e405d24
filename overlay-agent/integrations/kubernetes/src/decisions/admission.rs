//! Decides whether a host may join the overlay of a Kubernetes cluster.
//!
//! Every Node can read the join token, so the token does not identify a host. A host must also
//! connect from an address of the Node whose name it claims. If that Node has no address yet,
//! or the cluster spans NAT, the host must instead present a token that Kubernetes issued for the
//! agent on that Node.
//!
//! Without the address check, a worker could add members under any name, and a deleted Node could
//! rejoin until its pod's token expires. The check also lets a manager detect that a Node's host
//! has lost its state, which a worker cannot report through the API server.

use std::net::IpAddr;

use overlay_cluster::{identity::Role, names::NodeName};
use overlay_control::join::JoinSource;

use super::members::KubernetesNode;

/// Why a host with a valid token may not join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    #[error(
        "{name} cannot join, because Kubernetes has no Node for it: register the Node, or add the host to \
         the chart's value `externalMembers` or to `external_members` in overlay.yaml"
    )]
    NoNode { name: NodeName },
    #[error(
        "{name} cannot join from {from}, which is not an address of its Node, without a valid identity token for that \
         Node: check kubelet's `--node-ip`, or apply this release's chart or overlay.yaml if the host is behind NAT"
    )]
    WrongAddress { name: NodeName, from: IpAddr },
    #[error(
        "{name} cannot join, because its Node has no address and the host has no valid identity token for that Node: \
         apply this release's chart or overlay.yaml, or set kubelet's `--node-ip`"
    )]
    NoProof { name: NodeName },
    #[error(
        "{name} cannot join, because the cluster spans NAT and the host has no valid identity token for that Node: \
         apply this release's chart or overlay.yaml"
    )]
    AmbiguousAddress { name: NodeName },
    #[error(
        "{name} cannot join as a manager, because the leader chooses the managers in Kubernetes: use the worker token"
    )]
    ManagerToken { name: NodeName },
}

/// Returns whether `source` is insufficient to identify the host of `kube_node`.
pub fn needs_identity(kube_node: &KubernetesNode, source: JoinSource) -> bool {
    source.spans_sites || !kube_node.addresses.contains(&source.address.to_canonical())
}

/// Checks whether a host that connects from `source` may join as the Node `name`. `kube_node` is
/// that Node, if it exists. `has_identity` is whether the host has a valid token for that Node.
pub fn check(
    name: &NodeName,
    role: Role,
    source: JoinSource,
    has_identity: bool,
    kube_node: Option<&KubernetesNode>,
) -> Result<(), AdmissionError> {
    let (name, from) = (name.clone(), source.address.to_canonical());
    match kube_node {
        None => Err(AdmissionError::NoNode { name }),
        Some(it) if it.addresses.is_empty() && !has_identity => {
            Err(AdmissionError::NoProof { name })
        }
        Some(_) if source.spans_sites && !has_identity => {
            Err(AdmissionError::AmbiguousAddress { name })
        }
        Some(it) if needs_identity(it, source) && !has_identity => {
            Err(AdmissionError::WrongAddress { name, from })
        }
        Some(_) if role == Role::Manager => Err(AdmissionError::ManagerToken { name }),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn source(address: &str) -> JoinSource {
        JoinSource {
            address: address.parse().unwrap(),
            spans_sites: false,
        }
    }

    #[test]
    fn address_identifies_no_host_in_a_cluster_that_spans_nat() {
        let name = NodeName::new("node-1").unwrap();
        let from = JoinSource {
            spans_sites: true,
            ..source("192.0.2.1")
        };
        let node = KubernetesNode {
            addresses: vec![from.address],
            ..KubernetesNode::default()
        };
        let join = |has_identity| check(&name, Role::Worker, from, has_identity, Some(&node));
        assert!(needs_identity(&node, from));
        assert_eq!(join(true), Ok(()));
        assert!(matches!(
            join(false),
            Err(AdmissionError::AmbiguousAddress { .. })
        ));
    }

    #[test]
    fn host_without_an_address_of_its_node_needs_an_identity_token() {
        let name = NodeName::new("node-1").unwrap();
        let from = source("192.0.2.2");
        let join = |role, has_identity, node| check(&name, role, from, has_identity, node);
        let uninitialized = KubernetesNode::default();
        let elsewhere = KubernetesNode {
            addresses: vec!["192.0.2.1".parse().unwrap()],
            ..KubernetesNode::default()
        };
        assert_eq!(join(Role::Worker, true, Some(&uninitialized)), Ok(()));
        assert!(join(Role::Worker, false, Some(&uninitialized)).is_err());
        assert!(join(Role::Manager, true, Some(&uninitialized)).is_err());
        assert_eq!(join(Role::Worker, true, Some(&elsewhere)), Ok(()));
        assert!(join(Role::Worker, false, Some(&elsewhere)).is_err());
        assert!(join(Role::Manager, true, Some(&elsewhere)).is_err());
        assert!(join(Role::Worker, true, None).is_err());
    }

    #[test]
    fn join_requires_matching_node_address_and_worker_role() {
        let name = NodeName::new("node-1").unwrap();
        let kube_node = KubernetesNode {
            addresses: vec!["192.0.2.1".parse().unwrap()],
            ..KubernetesNode::default()
        };
        let join = |role, from: &str, kube_node| check(&name, role, source(from), false, kube_node);
        for own in ["192.0.2.1", "::ffff:192.0.2.1"] {
            assert_eq!(join(Role::Worker, own, Some(&kube_node)), Ok(()));
        }
        assert!(matches!(
            join(Role::Worker, "192.0.2.2", Some(&kube_node)),
            Err(AdmissionError::WrongAddress { .. })
        ));
        assert!(matches!(
            join(Role::Manager, "192.0.2.1", Some(&kube_node)),
            Err(AdmissionError::ManagerToken { .. })
        ));
        assert!(matches!(
            join(Role::Worker, "192.0.2.1", None),
            Err(AdmissionError::NoNode { .. })
        ));
    }
}
