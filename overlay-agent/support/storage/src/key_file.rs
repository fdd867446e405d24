//! Reads, creates and extends the keys files that supply SA keys to a data-plane file.

use std::{
    collections::BTreeMap,
    fs::{File, OpenOptions},
    io::Write as _,
    os::unix::fs::OpenOptionsExt as _,
    path::Path,
};

use overlay_dataplane::file::keys::{self, KeyEntry};
use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Slot};
use overlay_primitives::{secret::KeyMaterial, text::encoding};
use zeroize::Zeroizing;

use super::{StateError, atomic_file, private_file};

/// Reads a keys file. The file must belong to this process's user and be inaccessible to other
/// users.
pub fn read(path: &Path) -> Result<Vec<KeyEntry>, StateError> {
    let text = encoding::decode(&read_bytes(path)?).map_err(|error| {
        let reason = format!("the file {error}");
        StateError::content(path, reason, "specify a text file that contains keys")
    })?;
    keys::parse(&text).map_err(|error| StateError::content(path, error, "correct the line"))
}

fn read_bytes(path: &Path) -> Result<Zeroizing<Vec<u8>>, StateError> {
    let remedy = "create a keys file with `overlay dataplane keygen`";
    private_file::read(path)?
        .ok_or_else(|| StateError::content(path, "the file does not exist", remedy))
}

/// Generates a random key for each SA lane (parallel SA) of every ordered pair of nodes.
pub fn generate(
    nodes: &[PeerIndex],
    lanes: u8,
    epoch: Epoch,
    slot: Slot,
) -> Result<Vec<KeyEntry>, getrandom::Error> {
    let mut entries = Vec::new();
    for &sender in nodes {
        for &receiver in nodes {
            if sender == receiver {
                continue;
            }
            for lane in (0..lanes).filter_map(|lane| Lane::new(lane).ok()) {
                let mut bytes = Zeroizing::new([0; KeyMaterial::LEN]);
                getrandom::fill(bytes.as_mut())?;
                entries.push(KeyEntry {
                    sender,
                    receiver,
                    epoch,
                    slot,
                    lane,
                    key: KeyMaterial::new(*bytes),
                });
            }
        }
    }
    Ok(entries)
}

/// Creates a keys file with mode 0600. Fails if the file exists.
pub fn create(path: &Path, entries: &[KeyEntry]) -> Result<(), StateError> {
    let file = private_file::create(path).map_err(|error| {
        if error.kind() == std::io::ErrorKind::AlreadyExists {
            let remedy = "use --append to add keys to it, or choose another file name";
            StateError::content(path, "the file already exists", remedy)
        } else {
            StateError::io("create the keys file", path)(error)
        }
    })?;
    write(file, path, entries)
}

/// Appends keys to a file. Fails if the file already has a key for one of the same SAs.
pub fn append(path: &Path, entries: &[KeyEntry]) -> Result<(), StateError> {
    let known: BTreeMap<_, Epoch> = read(path)?
        .iter()
        .map(|entry| (sa_identity(entry), entry.epoch))
        .collect();
    if let Some(entry) = entries.iter().find(|e| known.contains_key(&sa_identity(e))) {
        let reason = format!(
            "the file already contains a key from node {} to {} for slot {} lane {}",
            entry.sender, entry.receiver, entry.slot, entry.lane
        );
        return Err(StateError::content(path, reason, "use another --slot"));
    }
    let before = read_bytes(path)?;
    if encoding::is_utf16(&before) {
        return Err(StateError::content(
            path,
            "the file is encoded in UTF-16, but keys can only be appended in UTF-8",
            "save it as UTF-8, or create another file",
        ));
    }
    let mut file = OpenOptions::new()
        .append(true)
        .custom_flags(libc::O_NOFOLLOW | libc::O_CLOEXEC)
        .open(path)
        .map_err(StateError::io("open the keys file", path))?;
    // An editor may have saved the file without a trailing newline.
    if !before.is_empty() && !before.ends_with(b"\n") {
        file.write_all(b"\n")
            .map_err(StateError::io("write the keys file", path))?;
    }
    write(file, path, entries)
}

fn sa_identity(entry: &KeyEntry) -> (PeerIndex, PeerIndex, Slot, Lane) {
    (entry.sender, entry.receiver, entry.slot, entry.lane)
}

fn write(mut file: File, path: &Path, entries: &[KeyEntry]) -> Result<(), StateError> {
    file.write_all(keys::write(entries).as_bytes())
        .and_then(|()| file.sync_all())
        .map_err(StateError::io("write the keys file", path))?;
    atomic_file::sync_parent_dir(path)
}

#[cfg(test)]
mod tests {
    use std::{
        fs,
        os::unix::fs::{MetadataExt as _, PermissionsExt as _},
    };

    use overlay_dataplane::testing::index;

    use super::*;
    use crate::atomic_file::testing::Directory;

    fn keys(slot: u8) -> Vec<KeyEntry> {
        generate(
            &[index(1), index(2), index(3)],
            2,
            Epoch::new(1),
            Slot::new(slot),
        )
        .unwrap()
    }

    #[test]
    fn every_ordered_node_pair_and_sa_lane_has_a_distinct_key() {
        let keys = keys(0);
        assert_eq!(keys.len(), 3 * 2 * 2);
        for (i, a) in keys.iter().enumerate() {
            assert!(a.key != KeyMaterial::new([0; KeyMaterial::LEN]));
            assert!(keys[..i].iter().all(|b| a.key != b.key));
        }
    }

    #[test]
    fn keys_file_is_root_only_and_never_overwritten() {
        // The test changes the file's owner, which requires root.
        if !is_root() {
            eprintln!("SKIPPED: this test needs root");
            return;
        }
        let directory = Directory::new();
        let path = directory.path().join("keys.toml");
        let first = keys(0);
        create(&path, &first).unwrap();
        assert_eq!(fs::metadata(&path).unwrap().mode() & 0o7777, 0o600);
        assert_eq!(read(&path).unwrap(), first);
        assert!(
            create(&path, &first)
                .unwrap_err()
                .to_string()
                .contains("--append")
        );
        assert!(
            append(&path, &keys(0))
                .unwrap_err()
                .to_string()
                .contains("--slot")
        );
        append(&path, &keys(1)).unwrap();
        assert_eq!(read(&path).unwrap().len(), 2 * first.len());
        for mode in [0o640, 0o604, 0o700, 0o4600] {
            fs::set_permissions(&path, fs::Permissions::from_mode(mode)).unwrap();
            let error = read(&path).unwrap_err().to_string();
            assert!(error.contains("chmod 600"), "{error}");
        }
        fs::set_permissions(&path, fs::Permissions::from_mode(0o400)).unwrap();
        read(&path).unwrap();
        if std::os::unix::fs::chown(&path, Some(1000), None).is_err() {
            return eprintln!("SKIPPED: this process may not change the owner of a file");
        }
        assert!(matches!(
            read(&path),
            Err(StateError::InsecurePermissions { owner: 1000, .. })
        ));
    }

    #[test]
    fn keys_file_handles_bom_crlf_and_utf16() {
        let directory = Directory::new();
        let path = directory.path().join("keys.toml");
        create(&path, &keys(0)).unwrap();
        let text = fs::read_to_string(&path).unwrap();
        let windows = format!("\u{feff}{}", text.trim_end().replace('\n', "\r\n"));
        fs::write(&path, &windows).unwrap();
        append(&path, &keys(1)).unwrap();
        assert_eq!(read(&path).unwrap().len(), 2 * keys(0).len());
        let utf16: Vec<u8> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        fs::write(&path, &utf16).unwrap();
        assert_eq!(read(&path).unwrap().len(), keys(0).len());
        let error = append(&path, &keys(1)).unwrap_err().to_string();
        assert!(error.contains("save it as UTF-8"), "{error}");
        assert_eq!(fs::read(&path).unwrap(), utf16);
    }

    #[test]
    fn symlinked_keys_file_is_rejected() {
        let directory = Directory::new();
        let path = directory.path().join("keys.toml");
        let link = directory.path().join("link.toml");
        create(&path, &keys(0)).unwrap();
        std::os::unix::fs::symlink(&path, &link).unwrap();
        assert!(matches!(read(&link), Err(StateError::Io { .. })));
    }

    fn is_root() -> bool {
        fs::metadata("/proc/self").is_ok_and(|metadata| metadata.uid() == 0)
    }
}
