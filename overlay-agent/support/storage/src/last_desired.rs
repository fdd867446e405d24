//! Stores the last applied data plane, without its keys. `overlay dataplane show` compares the
//! kernel with it, and `overlay dataplane clear` uses its settings to find the overlay's objects.

use std::path::{Path, PathBuf};

use overlay_dataplane::{
    desired::{self, DataPlane, Direction, Keying, SecurityAssociation},
    file::{DataPlaneAsFile, File, FileError, LazySeq, SettingsSection},
    key_id::KeyId,
    routing::Routing,
};
use overlay_ebpf::abi::{Epoch, Lane, PeerIndex, Slot};
use overlay_policy::PolicySet;
use serde::{Deserialize, Serialize, Serializer, de::IgnoredAny, ser::SerializeStruct as _};

use super::{StateError, applied_policies, atomic_file};

const FILE_NAME: &str = "desired.json";
const MAX_INDENTED_ENDPOINTS: usize = 4096;
const REMEDY: &str = "remove the file and apply the data plane again";

/// The last applied data plane, as read from its file. The SAs have key IDs instead of keys.
#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct LastDesired {
    file: File,
    sas: Vec<StoredSa>,
    /// The settings of earlier data planes whose objects may remain in the kernel, because no apply
    /// has completed since.
    #[serde(default)]
    before: Vec<SettingsSection>,
    /// Omitted from the file if empty, so that release 0.3 can still read it.
    #[serde(default)]
    routing: Routing,
}

/// The parts of [`LastDesired`] that a starting agent needs. Reading them skips the peers, SAs and
/// endpoints, which the agent finds in the kernel.
#[derive(Debug, Deserialize)]
pub struct DesiredSummary {
    file: FileSummary,
    #[serde(default)]
    before: Vec<SettingsSection>,
    #[serde(default)]
    pub routing: Routing,
}

#[derive(Debug, Deserialize)]
struct FileSummary {
    #[serde(default)]
    settings: SettingsSection,
    #[serde(default)]
    policies: Vec<IgnoredAny>,
}

impl DesiredSummary {
    pub fn read(run_dir: &Path) -> Result<Option<Self>, StateError> {
        atomic_file::read_json(&path(run_dir), REMEDY)
    }

    /// Reads the policy set from the same file. The whole file is parsed only if it has a policy.
    pub fn read_policies(&self, run_dir: &Path) -> Result<PolicySet, StateError> {
        if self.file.policies.is_empty() {
            return Ok(PolicySet::default());
        }
        let Some(last) = LastDesired::read(run_dir)? else {
            return Ok(PolicySet::default());
        };
        match last.file.to_data_plane(&[]) {
            Ok(desired) => Ok(desired.policies),
            Err(error) => Err(StateError::content(&path(run_dir), error, REMEDY)),
        }
    }

    /// See [`LastDesired::settings`].
    pub fn settings(&self) -> Vec<desired::DataPlaneSettings> {
        all_settings(&self.file.settings, &self.before)
    }
}

fn all_settings(
    current: &SettingsSection,
    before: &[SettingsSection],
) -> Vec<desired::DataPlaneSettings> {
    let all = std::iter::once(current).chain(before);
    all.map(|settings| settings.clone().into()).collect()
}

#[derive(Debug, Clone, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct StoredSa {
    peer: u32,
    outbound: bool,
    epoch: u32,
    slot: u8,
    lane: u8,
    #[serde(default)]
    sender_generation: u64,
    #[serde(default)]
    receiver_generation: u64,
    key_id: Option<String>,
}

impl StoredSa {
    fn new(peer: PeerIndex, sa: &SecurityAssociation) -> Self {
        Self {
            peer: peer.get(),
            outbound: sa.direction == Direction::Out,
            epoch: sa.epoch.get(),
            slot: sa.slot.get(),
            lane: sa.lane.get(),
            sender_generation: sa.sender_generation,
            receiver_generation: sa.receiver_generation,
            key_id: match &sa.keying {
                Keying::Keyed(material) => Some(KeyId::from_material(material).to_string()),
                Keying::Adopted => None,
            },
        }
    }
}

/// A borrowed desired data plane that serializes to the format of [`LastDesired`].
#[derive(Debug)]
pub struct DesiredRecord<'a> {
    desired: &'a DataPlane,
    previous_settings: Vec<desired::DataPlaneSettings>,
}

impl<'a> DesiredRecord<'a> {
    /// Creates a record for an apply that has not completed. `previous` holds the settings of
    /// earlier data planes whose objects may still be in the kernel.
    pub fn new(desired: &'a DataPlane, previous: &[desired::DataPlaneSettings]) -> Self {
        let others = previous.iter().filter(|one| **one != desired.settings);
        let mut previous: Vec<_> = others.cloned().collect();
        previous.dedup();
        Self {
            desired,
            previous_settings: previous,
        }
    }

    /// Creates a record for a completed apply, after which no objects of earlier settings remain.
    pub const fn settled(desired: &'a DataPlane) -> Self {
        let previous_settings = Vec::new();
        Self {
            desired,
            previous_settings,
        }
    }

    /// Returns the current settings followed by the earlier ones, like [`LastDesired::settings`].
    pub fn settings(self) -> Vec<desired::DataPlaneSettings> {
        let mut all = vec![self.desired.settings.clone()];
        all.extend(self.previous_settings);
        all
    }

    pub fn write(&self, run_dir: &Path) -> Result<(), StateError> {
        atomic_file::replace_with(&path(run_dir), |file| {
            // The run directory is in memory, and indentation doubles the size of the file.
            let written = match self.desired.remote_endpoints.len() > MAX_INDENTED_ENDPOINTS {
                true => serde_json::to_writer(file, self),
                false => serde_json::to_writer_pretty(file, self),
            };
            written.map_err(Into::into)
        })
    }
}

impl Serialize for DesiredRecord<'_> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let sas = self.desired.peers.values().flat_map(|peer| {
            let sas = peer.sas.iter();
            sas.map(|sa| StoredSa::new(peer.index, sa))
        });
        let mut record = serializer.serialize_struct("LastDesired", 3)?;
        record.serialize_field("file", &DataPlaneAsFile(self.desired))?;
        record.serialize_field("sas", &LazySeq(sas))?;
        let before = self.previous_settings.iter().map(SettingsSection::from);
        record.serialize_field("before", &LazySeq(before))?;
        if !self.desired.routing.is_empty() {
            record.serialize_field("routing", &self.desired.routing)?;
        }
        record.end()
    }
}

fn path(run_dir: &Path) -> PathBuf {
    run_dir.join(FILE_NAME)
}

impl LastDesired {
    /// Returns all settings whose objects may be in the kernel, starting with this data plane's
    /// settings.
    pub fn settings(&self) -> Vec<desired::DataPlaneSettings> {
        all_settings(&self.file.settings, &self.before)
    }

    /// Reconstructs the data plane. The file does not contain the SAs' keys, so the SAs are marked
    /// [`Keying::Adopted`], like SAs that a previous agent left in the kernel.
    pub fn desired(&self) -> Result<DataPlane, FileError> {
        let mut desired = self.file.to_data_plane(&[])?;
        desired.routing = self.routing.clone();
        for sa in &self.sas {
            let index = PeerIndex::new(sa.peer).ok();
            let peer = index.and_then(|index| desired.peers.get_mut(&index));
            if let (Some(peer), Ok(lane)) = (peer, Lane::new(sa.lane)) {
                peer.sas.push(SecurityAssociation {
                    direction: if sa.outbound {
                        Direction::Out
                    } else {
                        Direction::In
                    },
                    epoch: Epoch::new(sa.epoch),
                    slot: Slot::new(sa.slot),
                    lane,
                    sender_generation: sa.sender_generation,
                    receiver_generation: sa.receiver_generation,
                    keying: Keying::Adopted,
                });
            }
        }
        Ok(desired)
    }

    pub fn read(run_dir: &Path) -> Result<Option<Self>, StateError> {
        atomic_file::read_json(&path(run_dir), REMEDY)
    }

    /// Removes the file, and the policies that were saved for the same data plane.
    pub fn remove(run_dir: &Path) -> Result<(), StateError> {
        applied_policies::remove(run_dir)?;
        atomic_file::remove(&path(run_dir))
    }
}

#[cfg(test)]
mod tests {
    use overlay_dataplane::{
        file::{Format, keys::KeyEntry},
        testing,
    };

    use super::*;
    use crate::atomic_file::testing::Directory;

    #[test]
    fn starting_agent_reads_the_stored_policy_set() {
        use overlay_policy::{Identity, PolicyId, PolicySource};

        let text = crate::docs::read("examples/node-1.toml");
        let file = File::parse(&text, Format::Toml).unwrap();
        let mut desired = file.to_data_plane(&[]).unwrap();
        let endpoint = testing::local(4096, 1);
        let id = PolicyId {
            namespace: "shop".into(),
            name: "isolate".into(),
            network: Some(endpoint.vni),
            source: PolicySource::Kubernetes,
        };
        let identity = Identity::from_labels([("app", "db")]);
        let set = &mut desired.policies;
        set.policies.insert(id, Default::default());
        set.identities
            .insert((endpoint.vni, endpoint.mac), identity.into());
        let directory = Directory::new();
        DesiredRecord::settled(&desired)
            .write(directory.path())
            .unwrap();
        let summary = DesiredSummary::read(directory.path()).unwrap().unwrap();
        assert_eq!(
            summary.read_policies(directory.path()).unwrap(),
            desired.policies
        );
    }

    #[test]
    fn last_desired_state_round_trips_without_key_material() {
        let text = crate::docs::read("examples/node-1.toml");
        let file = File::parse(&text, Format::Toml).unwrap();
        let key = KeyEntry {
            sender: testing::index(1),
            receiver: testing::index(2),
            epoch: Epoch::new(1),
            slot: Slot::new(1),
            lane: Lane::new(0).unwrap(),
            key: testing::key(Direction::Out, 2, 1, 0, 0),
        };
        let mut desired = file.to_data_plane(std::slice::from_ref(&key)).unwrap();
        let modes = &mut desired.policies.modes.scopes;
        modes.insert((None, None), overlay_policy::PolicyMode::Audit);
        let directory = Directory::new();
        let other = desired::DataPlaneSettings {
            port: 4790,
            ..desired.settings.clone()
        };
        let record =
            DesiredRecord::new(&desired, &[other.clone(), desired.settings.clone(), other]);
        record.write(directory.path()).unwrap();
        let settings = record.settings();
        let stored = std::fs::read_to_string(directory.path().join(FILE_NAME)).unwrap();
        let hex: String = key
            .key
            .expose()
            .iter()
            .map(|b| format!("{b:02x}"))
            .collect();
        assert!(!stored.contains(&hex));
        assert!(stored.contains(&KeyId::from_material(&key.key).to_string()));
        let restored = LastDesired::read(directory.path()).unwrap().unwrap();
        assert_eq!(restored.settings(), settings);
        assert_eq!(settings.len(), 2);
        let summary = DesiredSummary::read(directory.path()).unwrap().unwrap();
        assert_eq!(summary.settings(), settings);
        for peer in desired.peers.values_mut() {
            for sa in &mut peer.sas {
                sa.keying = Keying::Adopted;
            }
        }
        assert_eq!(restored.desired().unwrap(), desired);
    }
}
