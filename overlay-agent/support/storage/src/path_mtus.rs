//! Stores the measured path MTUs, so that a restarted agent or host does not lose large packets
//! while it measures them again.

use std::path::Path;

use overlay_dataplane::{
    path::{PathId, PathKind},
    path_mtu::{MeasuredMtu, MeasuredMtus, PathRoute},
};
use overlay_ebpf::{abi::PeerIndex, packet::mtu::MIN_INNER_MTU};
use serde::{Deserialize, Serialize};

use super::{StateError, atomic_file};

#[derive(Serialize, Deserialize)]
struct StoredPath {
    peer: PeerIndex,
    encrypted: bool,
    route: PathRoute,
    limit: Option<u32>,
}

/// Returns no measurements if the file is missing or damaged, because probes replace them.
pub fn read(path: &Path) -> MeasuredMtus {
    let stored = atomic_file::read_json::<Vec<StoredPath>>(path, "delete the file");
    let stored =
        stored.inspect_err(|error| tracing::warn!(%error, "ignoring the stored path MTUs"));
    let stored = stored.ok().flatten().unwrap_or_default().into_iter();
    let valid = stored.filter(|it| it.limit.is_none_or(|limit| limit >= MIN_INNER_MTU));
    let entries = valid.map(|it| {
        let (peer, kind) = (it.peer, PathKind::from_encrypted(it.encrypted));
        let (route, limit) = (it.route, it.limit);
        (PathId { peer, kind }, MeasuredMtu { route, limit })
    });
    entries.collect()
}

pub fn write(path: &Path, measured: &MeasuredMtus) -> Result<(), StateError> {
    let stored = measured.iter().map(|(id, known)| StoredPath {
        peer: id.peer,
        encrypted: id.kind == PathKind::Encrypted,
        route: known.route,
        limit: known.limit,
    });
    atomic_file::replace_json(path, &Vec::from_iter(stored))
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::testing::index;

    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn path_mtus_are_read_back_and_a_missing_or_damaged_file_has_none() {
        let directory = Directory::new();
        let file = directory.path().join("path-mtus.json");
        assert!(read(&file).is_empty());
        let (peer, local, remote) = (index(2), [10, 1, 0, 1].into(), [203, 0, 113, 1].into());
        let entries = [(PathKind::Plain, Some(1300)), (PathKind::Encrypted, None)];
        let measured = MeasuredMtus::from(entries.map(|(kind, limit)| {
            let route = PathRoute::new(kind, local, remote, Some(remote));
            (PathId { peer, kind }, MeasuredMtu { route, limit })
        }));
        write(&file, &measured).unwrap();
        assert_eq!(read(&file), measured);
        std::fs::write(&file, "[{").unwrap();
        assert!(read(&file).is_empty());
    }
}
