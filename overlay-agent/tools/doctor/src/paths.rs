//! Checks whether peers are reachable on the data path, based on the agent's probe results.

use overlay_api::status::{NetworkKind, Peer};

use super::{
    Check,
    check::{failed_check, passed_check},
};

const CHECK: &str = "data path";

/// Summarizes the paths to all peers. The check fails if any path does not respond to probes.
pub fn check_data_path(peers: &[Peer]) -> Check {
    let paths = || {
        let all = peers.iter();
        all.flat_map(|peer| peer.paths.iter().map(move |path| (peer, path)))
    };
    let paths_with = |reachable| paths().filter(move |(_, path)| path.answers == reachable);
    let blocked: Vec<String> = paths_with(Some(false))
        .map(|(peer, path)| {
            let kind = match path.network {
                NetworkKind::Encrypted => "encrypted",
                NetworkKind::Plain | NetworkKind::Unknown => "unencrypted",
            };
            format!("{} ({kind} networks)", peer.name)
        })
        .collect();
    if !blocked.is_empty() {
        return failed_check(
            CHECK,
            format!("no response to probes from {}", blocked.join(", ")),
            "run `overlay status`, which shows the addresses that were tried and what to check",
        );
    }
    let (open, unknown) = (paths_with(Some(true)).count(), paths_with(None).count());
    let detail = match (open, unknown) {
        (0, 0) => "no other node shares a network with this node".to_owned(),
        (open, 0) => format!("paths to peers: {open} open"),
        (open, unknown) => format!("paths to peers: {open} open, {unknown} unknown"),
    };
    passed_check(CHECK, detail)
}
