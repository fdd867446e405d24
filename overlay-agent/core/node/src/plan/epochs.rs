//! Extracts the parts of the cluster view that the key rotation needs.

use overlay_cluster::replicated::view::ClusterView;
use overlay_key_rotation::LogView;

use super::topology::PeerTopology;

/// Builds the key rotation's view, whose peers are the nodes that share an encrypted network with
/// this node.
///
/// `revision` must increase with every call. The cluster state's revision cannot be used, because
/// the shared networks can change without a Raft log entry.
pub fn log_view(view: &ClusterView, revision: u64, topology: &PeerTopology) -> LogView {
    LogView {
        revision,
        epochs: LogView::roles(view.epochs.current, view.epochs.phase),
        is_member: view.peers.contains_key(&view.node),
        peers: topology.encrypted_peers().clone(),
    }
}
