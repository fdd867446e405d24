//! The view of the log that the rotation needs.

use super::{PeerTopology, pairs};
use crate::{
    key::rotation::{LogView, RotationMember},
    replicated::view::ClusterView,
};

/// The view of the log for the rotation, in which the peers are the nodes that share an encrypted
/// network with this one. `revision` must grow with every call; the revision of the log is not
/// enough, because the shared networks can change without a log entry.
pub fn log_view(view: &ClusterView, revision: u64, topology: &PeerTopology) -> LogView {
    let encrypted = topology
        .peers
        .iter()
        .filter(|(_, (_, networks))| pairs::any_encrypted(networks, &view.networks));
    LogView {
        revision,
        epochs: LogView::roles(view.epochs.current, view.epochs.phase),
        is_member: view.peers.contains_key(&view.node),
        peers: encrypted
            .filter_map(|(node, _)| {
                Some((view.peers.get(node)?.index, RotationMember { node: *node }))
            })
            .collect(),
    }
}
