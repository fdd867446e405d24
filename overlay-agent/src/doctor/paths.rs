//! Whether the other nodes are reached on the data path, by what the agent has found.

use super::{
    Check, Verdict,
    check::{bad, ok},
};
use crate::api::status::{NetworkKind, Peer};

const CHECK: &str = "data path";

/// Judges the paths to all peers.
pub fn data_path(peers: &[Peer]) -> Check {
    let paths = || {
        let all = peers.iter();
        all.flat_map(|peer| peer.paths.iter().map(move |path| (peer, path)))
    };
    let answering = |answers| paths().filter(move |(_, path)| path.answers == answers);
    let blocked: Vec<String> = answering(Some(false))
        .map(|(peer, path)| {
            let over = match path.network {
                NetworkKind::Encrypted => "encrypted",
                NetworkKind::Plain | NetworkKind::Unknown => "unencrypted",
            };
            format!("{} ({over} networks)", peer.name)
        })
        .collect();
    if !blocked.is_empty() {
        return bad(
            Verdict::Fail,
            CHECK,
            format!("no response to probes from {}", blocked.join(", ")),
            "allow the ports and protocols that `overlay status` lists, in the firewalls of both \
             hosts and in any firewall between them",
        );
    }
    let (open, unknown) = (answering(Some(true)).count(), answering(None).count());
    let detail = match (open, unknown) {
        (0, 0) => "no other node shares a network with this node".to_owned(),
        (open, 0) => format!("paths to peers: {open} open"),
        (open, unknown) => format!("paths to peers: {open} open, {unknown} unknown"),
    };
    ok(CHECK, detail)
}
