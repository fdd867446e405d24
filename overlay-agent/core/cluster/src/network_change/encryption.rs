//! How far a network is encrypted on a node, and the setting that refuses new unencrypted networks.

use overlay_ebpf::abi::Vni;
use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};

use super::NetworkChange;
use crate::{
    network::{networks::ClusterNetwork, origin::ORCHESTRATOR_ID_LABEL},
    replicated::view::ClusterView,
    rows::{
        ManagerRowValue, RowFields, RowKey, RowReaders, RowSubject, RowValue,
        log::{self, Row, RowWrite, Rows},
    },
};

/// The states through which a node takes a network when its encryption is turned on.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EncryptionStage {
    #[default]
    Off,
    /// The node sends cleartext, and also accepts ESP.
    Accepting,
    /// The node sends ESP, and also accepts cleartext.
    Sending,
    On,
}

impl EncryptionStage {
    pub const fn sends_esp(self) -> bool {
        matches!(self, Self::Sending | Self::On)
    }

    /// Whether the node accepts both cleartext and ESP.
    pub const fn is_mixed(self) -> bool {
        matches!(self, Self::Accepting | Self::Sending)
    }
}

/// The row that a node puts into its own view if the managers have lost a network's encryption. Its
/// name is the VNI. If the managers have lost a whole Swarm network, which they create again from
/// Docker's unchanged options, the name is the ID of that network.
#[derive(Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct SeenEncryption {
    stage: EncryptionStage,
    /// The network's creation time. The row does not apply to a later network with the same VNI.
    created: Option<Timestamp>,
    /// The network's fixed MTU. The MTU in the backup may be too large for ESP.
    mtu: Option<u32>,
}

impl RowValue for SeenEncryption {
    const KIND: &'static str = "seen_encryption";
}

impl SeenEncryption {
    fn key(network: Vni) -> RowKey {
        RowKey::new::<Self>(RowSubject::Cluster, &network.to_string())
    }

    fn orchestrator_key(network: &ClusterNetwork) -> Option<RowKey> {
        let id = network.labels.get(ORCHESTRATOR_ID_LABEL)?;
        Some(RowKey::new::<Self>(RowSubject::Cluster, id))
    }

    fn of(view: &ClusterView, network: &ClusterNetwork) -> Option<Self> {
        let read = |key| Some(view.rows.get(&key)?.fields.read::<Self>());
        let by_vni = read(Self::key(network.vni)).filter(|it| Some(network.created) <= it.created);
        by_vni.or_else(|| read(Self::orchestrator_key(network)?))
    }

    fn to_row(&self) -> Row {
        Row {
            version: 0,
            readers: RowReaders::Nodes,
            fields: RowFields::from_value(self),
        }
    }
}

impl ClusterView {
    /// Returns the stage of a network on this node. An unknown network has the stage `Off`.
    pub fn encryption(&self, network: Vni) -> EncryptionStage {
        match self.networks.get(&network) {
            Some(network) if network.encrypted => EncryptionStage::On,
            Some(network) => {
                let seen = SeenEncryption::of(self, network).unwrap_or_default();
                let change = NetworkChange::from_rows(&self.rows, network.vni);
                change.stage().max(seen.stage)
            }
            None => EncryptionStage::Off,
        }
    }

    /// Returns `network` with the MTU that this node uses for it.
    pub fn as_running(&self, network: &ClusterNetwork) -> ClusterNetwork {
        let seen = SeenEncryption::of(self, network).filter(|_| !network.encrypted);
        ClusterNetwork {
            mtu: seen.map_or(network.mtu, |it| it.mtu),
            ..network.clone()
        }
    }

    /// Whether this node encrypts a network that the managers neither list as encrypted nor are
    /// encrypting.
    pub fn has_lost_encryption(&self, network: &ClusterNetwork) -> bool {
        !network.encrypted
            && SeenEncryption::of(self, network).is_some()
            && !NetworkChange::from_rows(&self.rows, network.vni).is_encrypting()
    }

    /// Keeps encrypting the networks that the view `previous` encrypts, even if this view comes from
    /// an older backup. If `is_restored`, a missing network has been lost instead of removed.
    pub(crate) fn inherit_encryption(&mut self, previous: &Self, is_restored: bool) {
        let of_swarm = previous.rows.iter().filter(|(key, row)| {
            key.kind == SeenEncryption::KIND
                && row.fields.read::<SeenEncryption>().created.is_none()
        });
        for (key, row) in of_swarm {
            self.rows.insert(key.clone(), row.clone());
        }
        for old in previous.networks.values() {
            let stage = previous.encryption(old.vni);
            let seen = SeenEncryption::of(previous, old).and_then(|it| it.created);
            let created = seen.unwrap_or(old.created);
            let is_reverted = (self.networks.get(&old.vni)).is_some_and(|it| it.created <= created)
                && self.encryption(old.vni) < stage;
            let is_missing =
                (self.networks.get(&old.vni)).is_none_or(|it| it.created != old.created);
            let (key, created) = match SeenEncryption::orchestrator_key(old) {
                _ if !stage.sends_esp() => continue,
                _ if is_reverted => (SeenEncryption::key(old.vni), Some(created)),
                Some(key) if is_restored && is_missing => (key, None),
                _ => continue,
            };
            let seen = SeenEncryption {
                stage,
                created,
                mtu: previous.as_running(old).mtu,
            };
            self.rows.insert(key, seen.to_row());
        }
    }
}

/// The cluster's setting that refuses new unencrypted networks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct EncryptionRequirement {
    pub enabled: bool,
}

impl RowValue for EncryptionRequirement {
    const KIND: &'static str = "require_encryption";
}

impl ManagerRowValue for EncryptionRequirement {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl EncryptionRequirement {
    pub fn from_rows(rows: &Rows) -> Self {
        log::read(rows, RowSubject::Cluster, "")
    }

    pub fn to_row_write(self, rows: &Rows) -> RowWrite {
        RowWrite::set(rows, RowSubject::Cluster, "", &self)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::{
        names::Labels,
        testing::{self, BLUE},
    };

    fn view_with(encrypted: bool, age_seconds: u64) -> ClusterView {
        let (mut view, mut network) = (testing::view(), testing::network(BLUE, encrypted));
        network.created = testing::TIME.saturating_add(Duration::from_secs(100 - age_seconds));
        view.networks.insert(network.vni, network);
        view
    }

    #[test]
    fn swarm_network_stays_encrypted_if_it_is_created_again_after_a_restore() {
        let (vni, empty) = (testing::vni(BLUE), testing::view());
        let of_swarm = |mut view: ClusterView, id: &str| {
            let mut network = view.networks[&vni].clone();
            let labels = [(ORCHESTRATOR_ID_LABEL.to_owned(), id.to_owned())];
            network.labels = Labels::new(labels.into()).unwrap();
            view.networks.insert(vni, network);
            view
        };
        let mut restored = empty;
        restored.networks.remove(&vni);
        restored.version.incarnation += 1;
        restored.inherit_irreversible(&of_swarm(view_with(true, 50), "abc"));
        for (id, expected) in [("abc", EncryptionStage::On), ("def", EncryptionStage::Off)] {
            let mut view = of_swarm(view_with(false, 10), id);
            view.version = restored.version;
            view.inherit_irreversible(&restored);
            assert_eq!(view.encryption(vni), expected, "{id}");
        }
    }

    #[test]
    fn only_a_later_network_with_the_same_vni_may_be_unencrypted() {
        let vni = testing::vni(BLUE);
        for (age, expected) in [
            (50, EncryptionStage::On),
            (60, EncryptionStage::On),
            (40, EncryptionStage::Off),
        ] {
            let mut previous = view_with(true, 50);
            // The second round is a repeated restore of the same backup.
            for _ in 0..2 {
                let mut view = view_with(false, age);
                view.inherit_irreversible(&previous);
                assert_eq!(view.encryption(vni), expected, "{age}");
                assert_eq!(view.has_lost_encryption(&view.networks[&vni]), age != 40);
                previous = view;
            }
        }
    }
}
