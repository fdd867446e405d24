//! Changes to the settings of an existing network. Its name, VNI and constraints are fixed.

use std::collections::BTreeMap;

use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::subnet::Subnet, time::Timestamp};
use serde::{Deserialize, Serialize};

use super::{
    connectivity::{GATEWAY_LABEL, LINK_MTU_LABEL},
    growth,
    networks::{ClusterNetwork, NetworkError},
};
use crate::{
    log::settings::check_mtu,
    names::Labels,
    rows::{
        ManagerRowValue, RowKey, RowSubject, RowValue,
        log::{RowWrite, Rows},
    },
};

/// The first release that can change a network.
pub const MIN_RELEASE: (u32, u32) = (0, 7);

/// Marks a network that was created without encryption. Its Docker containers keep their egress.
pub const ENCRYPTED_LATER_LABEL: &str = "overlay.encrypted-later";

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum MtuSetting {
    Derived,
    Fixed(u32),
}

/// The settings to change. No value turns encryption off.
///
/// The struct is part of a Raft command, so its fields must not change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkEdit {
    pub encrypts: bool,
    pub attachable: Option<bool>,
    pub replicate: Option<bool>,
    pub mtu: Option<MtuSetting>,
    /// The new value of each label, including the labels that store options. `None` removes it.
    pub labels: BTreeMap<String, Option<String>>,
}

impl NetworkEdit {
    /// Returns the edit that gives `network` the settings of `target`.
    pub fn between(network: &ClusterNetwork, target: &ClusterNetwork) -> Self {
        let changed = |old: bool, new: bool| (old != new).then_some(new);
        let keys = network.labels.iter().chain(target.labels.iter());
        let labels = keys.filter_map(|(key, _)| {
            let new = target.labels.get(key);
            (network.labels.get(key) != new).then(|| (key.to_owned(), new.map(str::to_owned)))
        });
        let mtu = target.mtu.map_or(MtuSetting::Derived, MtuSetting::Fixed);
        Self {
            encrypts: target.encrypted && !network.encrypted,
            attachable: changed(network.attachable, target.attachable),
            replicate: changed(network.replicate, target.replicate),
            mtu: (network.mtu != target.mtu).then_some(mtu),
            labels: labels.collect(),
        }
    }

    pub fn is_empty(&self) -> bool {
        *self == Self::default()
    }

    /// Whether the edit could close the network on a node, so that the nodes must check it first.
    pub fn needs_check(&self) -> bool {
        self.encrypts
            || self.mtu.is_some()
            || self.replicate == Some(true)
            || self.labels.contains_key(LINK_MTU_LABEL)
            || self.adds_gateways()
            || self.added_subnets().next().is_some()
    }

    pub fn added_subnets(&self) -> impl Iterator<Item = Subnet> {
        let labels = self.labels.iter();
        labels.filter_map(|(key, value)| growth::parse_label(key, value.as_deref()?))
    }

    pub fn adds_gateways(&self) -> bool {
        matches!(self.labels.get(GATEWAY_LABEL), Some(Some(_)))
    }

    /// Returns the edit that has the effect of this one and then of `later`.
    pub fn followed_by(mut self, later: Self) -> Self {
        self.labels.extend(later.labels);
        Self {
            encrypts: self.encrypts || later.encrypts,
            attachable: later.attachable.or(self.attachable),
            replicate: later.replicate.or(self.replicate),
            mtu: later.mtu.or(self.mtu),
            labels: self.labels,
        }
    }

    /// Returns `network` with the new settings.
    pub fn apply(&self, network: &ClusterNetwork) -> Result<ClusterNetwork, NetworkError> {
        if let Some(MtuSetting::Fixed(mtu)) = self.mtu {
            for family in network.subnets.keys() {
                check_mtu(mtu, *family)?;
            }
        }
        let mut labels = BTreeMap::from(network.labels.clone());
        for (key, value) in &self.labels {
            match value {
                Some(value) => labels.insert(key.clone(), value.clone()),
                None => labels.remove(key),
            };
        }
        if self.encrypts && !network.encrypted && labels.len() < Labels::MAX {
            labels.insert(ENCRYPTED_LATER_LABEL.to_owned(), "true".to_owned());
        }
        Ok(ClusterNetwork {
            encrypted: network.encrypted || self.encrypts,
            attachable: self.attachable.unwrap_or(network.attachable),
            replicate: self.replicate.unwrap_or(network.replicate),
            mtu: match self.mtu {
                None => network.mtu,
                Some(MtuSetting::Derived) => None,
                Some(MtuSetting::Fixed(mtu)) => Some(mtu),
            },
            labels: Labels::new(labels).map_err(|it| NetworkError::Labels(it.to_string()))?,
            ..network.clone()
        })
    }
}

/// The argument of the Raft command that edits a network and writes rows in one step.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NetworkEditCommand {
    pub vni: Vni,
    /// The network's creation time, because a later network can have the same VNI.
    pub created: Timestamp,
    pub edit: NetworkEdit,
    pub rows: RowWrite,
}

/// The row that every [`NetworkEditCommand`] writes. Release 0.6 cannot decode that command, but can
/// load a snapshot that contains its result. The managers therefore compact their logs whenever this
/// row changes.
#[derive(Debug, Default, Serialize, Deserialize)]
pub struct LastNetworkEdit {}

impl RowValue for LastNetworkEdit {
    const KIND: &'static str = "last_network_edit";
}

impl ManagerRowValue for LastNetworkEdit {}

impl LastNetworkEdit {
    /// Returns the revision of the last edit, if there was one.
    pub fn revision(rows: &Rows) -> Option<u64> {
        let row = rows.get(&RowKey::new::<Self>(RowSubject::Cluster, ""));
        row.map(|it| it.version)
    }

    pub fn add_to(write: &mut RowWrite, rows: &Rows) {
        let own = RowWrite::set(rows, RowSubject::Cluster, "", &Self {});
        write.expected_versions.extend(own.expected_versions);
        write.rows.extend(own.rows);
    }
}
