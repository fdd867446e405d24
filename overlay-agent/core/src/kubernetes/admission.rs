//! Decides whether a host may join the overlay of a Kubernetes cluster.
//!
//! Every Node can read the join token, so the token does not identify a host. A host must also
//! connect from an address of the Node whose name it claims.

use std::net::IpAddr;

use super::members::KubernetesNode;
use crate::cluster::{identity::Role, names::NodeName};

/// Why a host with a valid token may not join.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum AdmissionError {
    #[error(
        "{name} cannot join, because Kubernetes has no Node for it: register the Node, or add the host to \
         `kubernetes.external_members` in overlay.yaml"
    )]
    NoNode { name: NodeName },
    #[error(
        "{name} cannot join from {from}, which is not an address of its Node: check kubelet's `--node-ip`, and \
         remove any NAT between the nodes"
    )]
    WrongAddress { name: NodeName, from: IpAddr },
    #[error(
        "{name} cannot join as a manager, because the leader chooses the managers in Kubernetes: use the worker token"
    )]
    ManagerToken { name: NodeName },
}

/// Checks whether a host that connects from address `from` may join as the Node `name`. `kube_node`
/// is that Node, if it exists.
pub fn check(
    name: &NodeName,
    role: Role,
    from: IpAddr,
    kube_node: Option<&KubernetesNode>,
) -> Result<(), AdmissionError> {
    let (name, from) = (name.clone(), from.to_canonical());
    match kube_node {
        None => Err(AdmissionError::NoNode { name }),
        Some(it) if !it.addresses.contains(&from) => {
            Err(AdmissionError::WrongAddress { name, from })
        }
        Some(_) if role == Role::Manager => Err(AdmissionError::ManagerToken { name }),
        Some(_) => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn join_requires_matching_node_address_and_worker_role() {
        let name = NodeName::new("node-1").unwrap();
        let kube_node = KubernetesNode {
            addresses: vec!["192.0.2.1".parse().unwrap()],
            ..KubernetesNode::default()
        };
        let join =
            |role, from: &str, kube_node| check(&name, role, from.parse().unwrap(), kube_node);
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
