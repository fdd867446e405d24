//! A manager's address as stored in the Raft membership: its node ID, which TLS verifies, and its
//! control address.

use std::{fmt, net::SocketAddr, str::FromStr};

use openraft::BasicNode;
use overlay_cluster::{id::NodeId, replicated::state::ClusterState};
use overlay_ebpf::abi::PeerIndex;

/// The node ID and control address of a manager. Its text form is `<node ID>@<socket address>`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ManagerAddress {
    pub node: NodeId,
    pub control: SocketAddr,
}

/// Error for a string that is not a valid [`ManagerAddress`].
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is not a valid manager address: expected a node ID, an @ and a socket address")]
pub struct ManagerAddressError(String);

impl ManagerAddress {
    pub fn to_raft(self) -> BasicNode {
        BasicNode::new(self)
    }

    pub fn from_raft(node: &BasicNode) -> Result<Self, ManagerAddressError> {
        node.addr.parse()
    }
}

impl fmt::Display for ManagerAddress {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.node, self.control)
    }
}

impl FromStr for ManagerAddress {
    type Err = ManagerAddressError;

    fn from_str(text: &str) -> Result<Self, ManagerAddressError> {
        text.split_once('@')
            .and_then(|(node, control)| {
                Some(Self {
                    node: node.parse().ok()?,
                    control: control.parse().ok()?,
                })
            })
            .ok_or_else(|| ManagerAddressError(text.to_owned()))
    }
}

/// Returns a manager's Raft ID, which equals its node index.
pub fn raft_id(index: PeerIndex) -> u64 {
    index.get().into()
}

/// Converts a Raft ID to a node index. Returns `None` if the ID is out of range.
pub fn peer_index(id: u64) -> Option<PeerIndex> {
    u32::try_from(id)
        .ok()
        .and_then(|index| PeerIndex::new(index).ok())
}

/// Returns the current address of the member with Raft ID `id`, according to the member list.
pub fn lookup_in_member_list(log: &ClusterState, id: u64) -> Option<ManagerAddress> {
    let index = peer_index(id)?;
    log.member_list()
        .iter()
        .find(|(_, member)| member.index == index && member.is_present())
        .map(|(node, member)| ManagerAddress {
            node: *node,
            control: member.contact.control,
        })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn manager_address_round_trips_and_malformed_text_is_rejected() {
        for control in ["192.0.2.1:7946", "[2001:db8::1]:7946"] {
            let address = ManagerAddress {
                node: NodeId::from_bytes([0xab; 16]),
                control: control.parse().expect("an address"),
            };
            assert_eq!(ManagerAddress::from_raft(&address.to_raft()), Ok(address));
        }
        for text in [
            "",
            "@",
            "192.0.2.1:7946",
            "ab@192.0.2.1:7946",
            "@192.0.2.1:1",
        ] {
            let error = text.parse::<ManagerAddress>().expect_err("no address");
            assert!(error.to_string().starts_with(&format!("`{text}`")));
        }
    }
}
