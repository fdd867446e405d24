//! Stores a node's cluster membership: its key and certificate, the trusted root certificates, the
//! agent's generation counter, and the last view of the cluster state.
//!
//! The key is written at the start of a join, and the other files at the end. After an interrupted
//! join, the node joins again with the same key.

use std::{
    net::{IpAddr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
};

use overlay_cluster::{
    Malformed,
    id::{EpochName, Generation, NodeId},
    identity::{
        node_key::NodeKey,
        pem::{self, CERTIFICATE},
        trust::TrustBundle,
    },
    key::sealed::{SealedSecrets, SealingPlan},
    replicated::view::{ClusterView, ViewDelta, ViewUpdate},
};
use overlay_dataplane::path_mtu::MeasuredMtus;
use overlay_endpoint::attach::reservation::Reservation;
use overlay_paths::traversal::StoredRoutes;

use super::{StateError, atomic_file, copies::BackupCopies, path_mtus, private_file, reservations};

const DIRECTORY: &str = "cluster";
const KEY: &str = "node.key";
const CERTIFICATE_FILE: &str = "node.crt";
const ROOTS: &str = "roots";
const GENERATION: &str = "generation";
const EPOCH: &str = "epoch";
const VIEW: &str = "view";
/// The changes since [`VIEW`] was written. This file exists only as a checksummed copy.
const VIEW_CHANGES: &str = "view-changes";
/// The epoch secrets that only other members can unseal. This file exists only as a checksummed copy.
const SEALED_SECRETS: &str = "sealed-secrets";
const LISTEN: &str = "listen";
const ROUTES: &str = "routes.json";
const PRIVATE_ADDRESS: &str = "private-address";
const UPLINK: &str = "uplink-address";
const RESERVATIONS: &str = "reservations.json";
const PATH_MTUS: &str = "path-mtus.json";
const REMOVED: &str = "removed";
/// An empty file that exists from the start of `overlay leave` until its last step.
const LEAVING: &str = "leaving";

const REJOIN_REMEDY: &str =
    "restore the file from a backup of this node, or leave the cluster and join again";

/// The files of this node's membership in a cluster.
#[derive(Debug)]
pub struct MembershipFiles {
    directory: PathBuf,
    copies: BackupCopies,
}

/// The credentials and cluster view that a node has stored.
#[derive(Debug, Clone)]
pub struct StoredMembership {
    pub key: NodeKey,
    /// The node's certificate, DER-encoded.
    pub certificate: Vec<u8>,
    pub trust: TrustBundle,
    pub view: ClusterView,
}

impl MembershipFiles {
    pub fn new(state_dir: &Path) -> Self {
        let directory = state_dir.join(DIRECTORY);
        Self {
            copies: BackupCopies::new(&directory),
            directory,
        }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    fn corrupt_error(&self, name: &str, reason: impl ToString) -> StateError {
        StateError::content(&self.path(name), reason, REJOIN_REMEDY)
    }

    /// Reads the node's key. Returns `None` if this host has not started to join a cluster.
    pub fn key(&self) -> Result<Option<NodeKey>, StateError> {
        let Some(bytes) = private_file::read(&self.path(KEY))? else {
            return Ok(None);
        };
        let text = str::from_utf8(&bytes).map_err(|error| self.corrupt_error(KEY, error))?;
        NodeKey::from_pem(text)
            .map(Some)
            .map_err(|error| self.corrupt_error(KEY, error))
    }

    /// Writes a new node's key. An existing key is never replaced, because it is the node's
    /// identity.
    pub fn save_key(&self, key: &NodeKey) -> Result<(), StateError> {
        if self.key()?.is_some() {
            return Err(StateError::content(
                &self.path(KEY),
                "the file already contains this node's key",
                "leave the cluster first",
            ));
        }
        atomic_file::replace(&self.path(KEY), key.to_pem().as_bytes())
    }

    /// Reads and parses a file. If the file is damaged or missing, restores it from its backup
    /// copy.
    fn read_or_recover<T>(
        &self,
        name: &str,
        parse: impl Fn(&[u8]) -> Result<T, String>,
    ) -> Result<Option<T>, StateError> {
        let content = private_file::read(&self.path(name))?;
        let fault = match content.map(|content| parse(&content)) {
            Some(Ok(value)) => return Ok(Some(value)),
            Some(Err(fault)) => Some(fault),
            None => None,
        };
        let copy = match self.key()? {
            Some(key) => self.copies.read(key.node_id(), name)?,
            None => None,
        };
        let value = copy.as_ref().and_then(|copy| parse(copy).ok());
        match (copy, value, fault) {
            (Some(copy), Some(value), fault) => {
                let path = self.path(name);
                let fault = fault.unwrap_or_else(|| "the file is missing".to_owned());
                tracing::warn!(path = %path.display(), %fault, "restoring a missing or damaged state file from its backup copy");
                atomic_file::replace(&path, &copy)?;
                Ok(Some(value))
            }
            (_, _, Some(fault)) => Err(self.corrupt_error(name, fault)),
            (_, _, None) => Ok(None),
        }
    }

    /// Writes a file and its backup copy.
    fn save_with_copy(&self, name: &str, content: &[u8]) -> Result<(), StateError> {
        atomic_file::replace(&self.path(name), content)?;
        match self.key()? {
            Some(key) => self.copies.write(key.node_id(), name, content),
            None => Ok(()),
        }
    }

    /// Removes a file and its backup copy.
    fn remove_with_copy(&self, name: &str) -> Result<(), StateError> {
        atomic_file::remove(&self.path(name))?;
        self.copies.remove(name)
    }

    /// Returns whether an agent has already run with this membership.
    fn has_run(&self) -> bool {
        self.path(GENERATION).exists()
    }

    /// Loads the stored membership. Returns `None` if this host is not a cluster member.
    pub fn load(&self) -> Result<Option<StoredMembership>, StateError> {
        let Some(key) = self.key()? else {
            return match self.has_run() {
                true => Err(self.corrupt_error(KEY, "the file is missing")),
                false => Ok(None),
            };
        };
        let certificate = self.read_or_recover(CERTIFICATE_FILE, |bytes| {
            let text = str::from_utf8(bytes).map_err(|error| error.to_string())?;
            pem::decode(CERTIFICATE, text).map_err(|error| error.to_string())
        })?;
        let trust = self.read_or_recover(ROOTS, |bytes| {
            postcard::from_bytes(bytes).map_err(|error| Malformed::from(error).to_string())
        })?;
        let view = self.read_or_recover(VIEW, |bytes| decode_view(bytes, key.node_id()))?;
        let missing = [
            (CERTIFICATE_FILE, certificate.is_none()),
            (ROOTS, trust.is_none()),
            (VIEW, view.is_none()),
        ];
        match (certificate, trust, view) {
            (Some(certificate), Some(trust), Some(view)) => Ok(Some(StoredMembership {
                view: self.apply_view_changes(self.pick_newest_view(view)?)?,
                key,
                certificate: certificate.to_vec(),
                trust,
            })),
            // Joining or creating a cluster was interrupted before all files were written.
            _ if !self.has_run() => Ok(None),
            _ => {
                let missing = missing.iter().find(|(_, is_missing)| *is_missing);
                let name = missing.map_or(VIEW, |(name, _)| name);
                Err(self.corrupt_error(name, "the file is missing"))
            }
        }
    }

    /// Chooses between the stored cluster view and its checksummed copy. The copy is preferred
    /// unless it is older, because the stored view may be corrupted and still decode. The stored
    /// view is newer if the agent exited between writing the two files.
    fn pick_newest_view(&self, stored: ClusterView) -> Result<ClusterView, StateError> {
        let copy = self.copies.read(stored.node, VIEW)?;
        let copy = copy.and_then(|copy| decode_view(&copy, stored.node).ok());
        Ok(match copy {
            Some(copy) if copy != stored && copy.version >= stored.version => {
                let path = self.path(VIEW);
                tracing::warn!(path = %path.display(), "a state file is damaged; using its backup copy");
                copy
            }
            _ => stored,
        })
    }

    /// Applies the stored changes to `view`. They are ignored if they are damaged or belong to
    /// another version of the view, because the managers can send them again.
    fn apply_view_changes(&self, mut view: ClusterView) -> Result<ClusterView, StateError> {
        let stored = self.copies.read(view.node, VIEW_CHANGES)?;
        let path = self.copies.path(VIEW_CHANGES);
        if let Some(Ok(delta @ ViewUpdate::Delta(_))) = stored.map(|it| ViewUpdate::decode(&it)) {
            let _outdated = view.apply(delta);
        } else if path.exists() {
            tracing::warn!(
                path = %path.display(),
                "a state file is damaged; using older cluster state until a manager responds"
            );
        }
        Ok(view)
    }

    /// Saves a DER-encoded certificate in PEM format.
    pub fn save_certificate(&self, certificate: &[u8]) -> Result<(), StateError> {
        let text = pem::encode(CERTIFICATE, certificate);
        self.save_with_copy(CERTIFICATE_FILE, text.as_bytes())
    }

    pub fn save_trust(&self, trust: &TrustBundle) -> Result<(), StateError> {
        let bytes = postcard::to_vec(trust).map_err(|error| self.corrupt_error(ROOTS, error))?;
        self.save_with_copy(ROOTS, &bytes)
    }

    pub fn save_view(&self, view: &ClusterView) -> Result<(), StateError> {
        let bytes = ViewUpdate::Full(Box::new(view.clone())).encode();
        self.save_with_copy(VIEW, &bytes)?;
        self.copies.remove(VIEW_CHANGES)
    }

    /// Saves all changes of the view of `node` since the last call of [`Self::save_view`].
    pub fn save_view_changes(&self, node: NodeId, delta: ViewDelta) -> Result<(), StateError> {
        let bytes = ViewUpdate::Delta(Box::new(delta)).encode();
        self.copies.write(node, VIEW_CHANGES, &bytes)
    }

    /// Returns the address on which to listen for other nodes, if the operator has configured one.
    pub fn listen_address(&self) -> Result<Option<SocketAddr>, StateError> {
        self.read_or_recover(LISTEN, |bytes| {
            parse_text(bytes)
                .ok_or_else(|| "the file does not contain a valid address and port".to_owned())
        })
    }

    pub fn save_listen_address(&self, listen: SocketAddr) -> Result<(), StateError> {
        self.save_with_copy(LISTEN, format!("{listen}\n").as_bytes())
    }

    /// Removes the configured listen address, so that the node listens on its control address.
    pub fn remove_listen_address(&self) -> Result<(), StateError> {
        self.remove_with_copy(LISTEN)
    }

    /// Returns this host's own address, if the member list has the different address `listed` for it.
    pub fn private_address(&self, listed: SocketAddr) -> Result<Option<SocketAddr>, StateError> {
        let stored: Option<(SocketAddr, SocketAddr)> = self
            .read_or_recover(PRIVATE_ADDRESS, |bytes| {
                serde_json::from_slice(bytes).map_err(|error| error.to_string())
            })?;
        Ok(stored.and_then(|(of, private)| (of == listed).then_some(private)))
    }

    pub fn save_private_address(
        &self,
        listed: SocketAddr,
        private: SocketAddr,
    ) -> Result<(), StateError> {
        let text = format!("[\"{listed}\", \"{private}\"]\n");
        self.save_with_copy(PRIVATE_ADDRESS, text.as_bytes())
    }

    pub fn remove_private_address(&self) -> Result<(), StateError> {
        self.remove_with_copy(PRIVATE_ADDRESS)
    }

    /// Returns the address of the uplink to which the host has failed over, if any.
    pub fn uplink(&self) -> Result<Option<IpAddr>, StateError> {
        self.read_or_recover(UPLINK, |bytes| {
            parse_text(bytes).ok_or_else(|| "the file does not contain an IP address".to_owned())
        })
    }

    pub fn save_uplink(&self, uplink: Option<IpAddr>) -> Result<(), StateError> {
        match uplink {
            Some(uplink) => self.save_with_copy(UPLINK, format!("{uplink}\n").as_bytes()),
            None => self.remove_with_copy(UPLINK),
        }
    }

    /// Whether the managers last reported that they have removed this node.
    pub fn is_removed(&self) -> bool {
        self.path(REMOVED).exists()
    }

    /// Records the result of [`Self::is_removed`], unless the node has left and deleted its files.
    pub fn set_removed(&self, is_removed: bool) -> Result<(), StateError> {
        atomic_file::set_marker(&self.path(REMOVED), is_removed && self.path(KEY).exists())
    }

    /// Returns the routes of the previous agent process. Without them, the node searches again.
    pub fn routes(&self) -> StoredRoutes {
        let stored = self.read_or_recover(ROUTES, |bytes| {
            serde_json::from_slice(bytes).map_err(|error| error.to_string())
        });
        let stored =
            stored.inspect_err(|error| tracing::warn!(%error, "ignoring the stored routes"));
        stored.ok().flatten().unwrap_or_default()
    }

    pub fn save_routes(&self, routes: &StoredRoutes) -> Result<(), StateError> {
        let bytes =
            serde_json::to_vec(routes).map_err(|error| self.corrupt_error(ROUTES, error))?;
        self.save_with_copy(ROUTES, &bytes)
    }

    /// Increments and persists the generation, which counts the agent's starts. The result is
    /// higher than all earlier generations, even after a crash.
    pub fn next_generation(&self) -> Result<Generation, StateError> {
        let next = Generation(self.generation()?.0.saturating_add(1));
        self.save_generation(next)?;
        Ok(next)
    }

    fn generation(&self) -> Result<Generation, StateError> {
        let stored = self.read_or_recover(GENERATION, |bytes| {
            parse_text(bytes).ok_or_else(|| "the file does not contain a valid number".to_owned())
        })?;
        Ok(Generation(stored.unwrap_or(0)))
    }

    /// Raises the stored generation to `generation`, the value that other nodes know for this node.
    /// Never lowers the stored value.
    pub fn save_generation(&self, generation: Generation) -> Result<(), StateError> {
        let generation = generation.max(self.generation()?);
        self.save_with_copy(GENERATION, format!("{generation}\n").as_bytes())
    }

    /// Returns the newest key epoch that this node has seen.
    pub fn newest_epoch(&self) -> Result<Option<EpochName>, StateError> {
        self.read_or_recover(EPOCH, |bytes| {
            postcard::from_bytes(bytes).map_err(|error| Malformed::from(error).to_string())
        })
    }

    /// Writes the epoch, unless a newer one is on disk.
    pub fn save_epoch(&self, epoch: EpochName) -> Result<(), StateError> {
        let newest = self
            .newest_epoch()?
            .map_or(epoch, |stored| stored.max(epoch));
        let bytes = postcard::to_vec(&newest).map_err(|error| self.corrupt_error(EPOCH, error))?;
        self.save_with_copy(EPOCH, &bytes)
    }

    /// Returns the sealed epoch secrets of `node`. A damaged file counts as empty, because the node
    /// replaces it once another node has supplied the secrets.
    pub fn sealed_secrets(&self, node: NodeId) -> Result<SealedSecrets, StateError> {
        let stored = self.copies.read(node, SEALED_SECRETS)?;
        let sealed = stored.and_then(|bytes| SealedSecrets::decode(&bytes).ok());
        Ok(sealed.unwrap_or_default())
    }

    /// Stores the copies that `plan` calls for, and removes the file if there are none.
    pub fn seal_secrets(&self, plan: &SealingPlan) -> Result<(), StateError> {
        let stored = self.sealed_secrets(plan.owner)?;
        let sealed = stored.updated(plan);
        if sealed.is_empty() {
            self.copies.remove(SEALED_SECRETS)
        } else if sealed == stored {
            Ok(())
        } else {
            (self.copies).write(plan.owner, SEALED_SECRETS, &sealed.encode())
        }
    }

    /// Reads the IP addresses that are reserved on this node.
    pub fn reservations(&self) -> Result<Vec<Reservation>, StateError> {
        reservations::read(&self.path(RESERVATIONS))
    }

    pub fn save_reservations(&self, reservations: &[Reservation]) -> Result<(), StateError> {
        reservations::write(&self.path(RESERVATIONS), reservations)
    }

    pub fn is_leaving(&self) -> bool {
        self.path(LEAVING).exists()
    }

    pub fn set_leaving(&self, is_leaving: bool) -> Result<(), StateError> {
        atomic_file::set_marker(&self.path(LEAVING), is_leaving)
    }

    pub fn path_mtus(&self) -> MeasuredMtus {
        path_mtus::read(&self.path(PATH_MTUS))
    }

    pub fn save_path_mtus(&self, measured: &MeasuredMtus) -> Result<(), StateError> {
        path_mtus::write(&self.path(PATH_MTUS), measured)
    }

    /// Removes all files, the key last, so that an interrupted removal can be repeated.
    pub fn clear(&self) -> Result<(), StateError> {
        for name in [
            VIEW,
            VIEW_CHANGES,
            EPOCH,
            SEALED_SECRETS,
            ROOTS,
            CERTIFICATE_FILE,
            GENERATION,
            LISTEN,
            ROUTES,
            PRIVATE_ADDRESS,
            UPLINK,
            RESERVATIONS,
            PATH_MTUS,
            REMOVED,
            KEY,
        ] {
            self.remove_with_copy(name)?;
        }
        Ok(())
    }
}

fn decode_view(bytes: &[u8], node: NodeId) -> Result<ClusterView, String> {
    match ViewUpdate::decode(bytes).map_err(|error| error.to_string())? {
        ViewUpdate::Full(view) if view.node == node => Ok(*view),
        ViewUpdate::Full(view) => Err(format!("the file belongs to node {}", view.node)),
        ViewUpdate::Delta(_) => Err(
            "the file contains an incremental update instead of the full cluster state".to_owned(),
        ),
    }
}

/// Parses a file's trimmed text, such as a number or a socket address.
fn parse_text<T: FromStr>(bytes: &[u8]) -> Option<T> {
    str::from_utf8(bytes).ok()?.trim().parse().ok()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::PermissionsExt as _};

    use overlay_cluster::{
        id::ClusterId,
        identity::{
            Role,
            authority::{Authority, Validity},
        },
        key::schedule::EpochSecrets,
        testing,
    };
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::atomic_file::testing::Directory;

    /// Writes a complete set of membership files, and returns their handle and content.
    fn write_membership(directory: &Directory) -> (MembershipFiles, StoredMembership) {
        let mut rng = StdRng::seed_from_u64(1);
        let (validity, now) = (Validity::default(), testing::TIME);
        let cluster = ClusterId::from_bytes([7; 16]);
        let authority = Authority::generate(cluster, &validity, now, &mut rng).unwrap();
        let key = NodeKey::generate(&mut rng);
        let certificate = authority
            .issue(&key.public(), Role::Worker, &validity, now, &mut rng)
            .unwrap();
        let view = ClusterView {
            node: key.node_id(),
            ..testing::view()
        };
        let stored = StoredMembership {
            key,
            certificate,
            trust: TrustBundle::new(authority.root().clone()),
            view,
        };
        let files = MembershipFiles::new(directory.path());
        files.save_key(&stored.key).unwrap();
        files.save_certificate(&stored.certificate).unwrap();
        files.save_trust(&stored.trust).unwrap();
        assert!(files.load().unwrap().is_none(), "the view is missing");
        files.save_view(&stored.view).unwrap();
        (files, stored)
    }

    #[test]
    fn membership_round_trips() {
        let directory = Directory::new();
        let (files, stored) = write_membership(&directory);
        let loaded = files.load().unwrap().unwrap();
        assert_eq!(loaded.key.node_id(), stored.key.node_id());
        assert_eq!(loaded.certificate, stored.certificate);
        assert_eq!((loaded.trust, loaded.view), (stored.trust, stored.view));
    }

    #[test]
    fn view_changes_apply_only_to_the_view_that_they_follow() {
        let directory = Directory::new();
        let (files, stored) = write_membership(&directory);
        let mut later = stored.view.clone();
        later.version.revision += 1;
        later.peers.remove(&testing::id(2));
        let delta = ViewDelta {
            from: stored.view.version,
            to: later.version,
            time: later.time,
            trust: None,
            peers: [(testing::id(2), None)].into(),
            networks: Default::default(),
            leases: Default::default(),
            epochs: None,
            settings: None,
            rows: Default::default(),
        };
        let load = || files.load().unwrap().unwrap().view;
        files.save_view_changes(later.node, delta.clone()).unwrap();
        assert_eq!(load(), later);
        files.save_view(&stored.view).unwrap();
        assert_eq!(load(), stored.view);

        // The agent may exit after it writes a view and before it removes the changes.
        let mut newest = stored.view;
        newest.version.revision += 2;
        files.save_view(&newest).unwrap();
        files.save_view_changes(later.node, delta).unwrap();
        assert_eq!(load(), newest);
    }

    #[test]
    fn damaged_view_changes_are_ignored_with_a_warning() {
        let directory = Directory::new();
        let (files, stored) = write_membership(&directory);
        let log_path = directory.path().join("log");
        let log_of_load = || {
            let log = fs::File::create(&log_path).unwrap();
            let subscriber = tracing_subscriber::fmt().with_writer(log).finish();
            let loaded = tracing::subscriber::with_default(subscriber, || files.load());
            assert_eq!(loaded.unwrap().unwrap().view, stored.view);
            fs::read_to_string(&log_path).unwrap()
        };
        assert!(!log_of_load().contains(VIEW_CHANGES));

        // The content does not decode, although the checksum is correct.
        let node = stored.view.node;
        files.copies.write(node, VIEW_CHANGES, &[0xff]).unwrap();
        assert!(log_of_load().contains(VIEW_CHANGES));

        // The checksum is wrong.
        fs::write(files.copies.path(VIEW_CHANGES), [0; 64]).unwrap();
        assert!(log_of_load().contains(VIEW_CHANGES));
    }

    #[test]
    fn sealed_secrets_are_replaced_if_damaged_and_removed_with_their_holders() {
        let directory = Directory::new();
        let files = MembershipFiles::new(directory.path());
        let secrets = EpochSecrets::random(&mut StdRng::seed_from_u64(1));
        let mut plan = SealingPlan {
            cluster: testing::CLUSTER,
            owner: testing::id(1),
            holders: [(testing::id(2), testing::key(2))].into(),
            epochs: vec![(secrets.name(0, 1), Some(secrets))],
        };
        let expected = SealedSecrets::default().updated(&plan);
        let path = files.copies.path(SEALED_SECRETS);
        for _ in 0..2 {
            files.seal_secrets(&plan).unwrap();
            assert_eq!(files.sealed_secrets(plan.owner).unwrap(), expected);
            fs::write(&path, [0; 64]).unwrap();
            assert!(files.sealed_secrets(plan.owner).unwrap().is_empty());
        }
        files.clear().unwrap();
        assert!(!path.exists());

        files.seal_secrets(&plan).unwrap();
        plan.holders.clear();
        files.seal_secrets(&plan).unwrap();
        assert!(!path.exists());
    }

    #[test]
    fn host_without_files_has_no_membership() {
        let directory = Directory::new();
        let files = MembershipFiles::new(directory.path());
        assert!(files.key().unwrap().is_none());
        assert!(files.load().unwrap().is_none());
        assert_eq!(files.newest_epoch().unwrap(), None);
        files.clear().unwrap();
    }

    #[test]
    fn node_generation_number_increases_with_each_start() {
        let directory = Directory::new();
        let files = MembershipFiles::new(directory.path());
        assert_eq!(files.next_generation().unwrap(), Generation(1));
        assert_eq!(files.next_generation().unwrap(), Generation(2));
        files.save_generation(Generation(9)).unwrap();
        files.save_generation(Generation(3)).unwrap();
        assert_eq!(files.next_generation().unwrap(), Generation(10));
    }

    #[test]
    fn older_key_epoch_does_not_replace_newer_on_disk() {
        let directory = Directory::new();
        let files = MembershipFiles::new(directory.path());
        let epoch = |incarnation, number| EpochName {
            incarnation,
            number,
            hash: [1; 8],
        };
        files.save_epoch(epoch(1, 3)).unwrap();
        files.save_epoch(epoch(0, 9)).unwrap();
        assert_eq!(files.newest_epoch().unwrap(), Some(epoch(1, 3)));
    }

    #[test]
    fn node_key_is_never_replaced_until_cleared() {
        let directory = Directory::new();
        let (files, stored) = write_membership(&directory);
        let error = files.save_key(&stored.key).unwrap_err().to_string();
        assert!(error.contains("leave the cluster first"), "{error}");
        files.clear().unwrap();
        assert!(files.key().unwrap().is_none());
        files.save_key(&stored.key).unwrap();
    }

    #[test]
    fn insecure_or_unrecoverable_membership_file_is_reported_by_name() {
        let directory = Directory::new();
        let (files, _) = write_membership(&directory);
        let directory = directory.path().join(DIRECTORY);
        for name in [KEY, CERTIFICATE_FILE, ROOTS, VIEW] {
            let path = directory.join(name);
            let mode = |mode| fs::set_permissions(&path, fs::Permissions::from_mode(mode));
            assert_eq!(
                fs::metadata(&path).unwrap().permissions().mode() & 0o7777,
                0o600
            );
            mode(0o644).unwrap();
            let error = files.load().unwrap_err().to_string();
            assert!(
                error.contains(name) && error.contains("chmod 600"),
                "{error}"
            );
            mode(0o600).unwrap();
            let content = fs::read(&path).unwrap();
            let copy = directory.join("copies").join(name);
            for damage in [&content[..content.len() / 2], b""] {
                fs::write(&path, damage).unwrap();
                if name == KEY {
                    continue;
                }
                assert!(files.load().unwrap().is_some(), "restored from copy");
                assert_eq!(fs::read(&path).unwrap(), content);
                fs::remove_file(&path).unwrap();
                assert!(files.load().unwrap().is_some(), "restored from copy");
            }
            fs::write(&path, &content[..content.len() / 2]).unwrap();
            let stored = fs::read(&copy).ok();
            let _ignored = fs::remove_file(&copy);
            let error = files.load().unwrap_err().to_string();
            assert!(
                error.contains(name) && error.contains("join again"),
                "{error}"
            );
            fs::write(&path, &content).unwrap();
            if let Some(stored) = stored {
                atomic_file::replace(&copy, &stored).unwrap();
            }
            files.load().unwrap();
        }
    }

    #[test]
    fn stored_cluster_view_that_differs_from_its_backup_copy_is_used_only_if_newer() {
        let directory = Directory::new();
        let (files, stored) = write_membership(&directory);
        let write = |view: &ClusterView| {
            let bytes = ViewUpdate::Full(Box::new(view.clone())).encode();
            atomic_file::replace(&files.path(VIEW), &bytes).unwrap();
            files.load().unwrap().unwrap().view
        };
        let mut flipped = stored.view.clone();
        flipped.leases.clear();
        assert_eq!(write(&flipped), stored.view);
        let mut newer = flipped.clone();
        newer.version.revision += 1;
        assert_eq!(write(&newer), newer);
    }

    #[test]
    fn missing_membership_file_is_an_error_after_first_start() {
        let directory = Directory::new();
        let (files, _) = write_membership(&directory);
        files.next_generation().unwrap();
        fs::remove_file(files.path(VIEW)).unwrap();
        files.copies.remove(VIEW).unwrap();
        for missing in [VIEW, KEY] {
            let _ignored = fs::remove_file(files.path(missing));
            let error = files.load().unwrap_err().to_string();
            assert!(
                error.contains(&format!("{missing}: the file is missing")),
                "{error}"
            );
        }
        files.clear().unwrap();
        assert!(files.load().unwrap().is_none());
    }

    #[test]
    fn stored_cluster_view_of_another_node_is_rejected() {
        let directory = Directory::new();
        let (files, _) = write_membership(&directory);
        files.save_view(&testing::view()).unwrap();
        files.copies.remove(VIEW).unwrap();
        let error = files.load().unwrap_err().to_string();
        assert!(error.contains("the file belongs to node"), "{error}");
    }
}
