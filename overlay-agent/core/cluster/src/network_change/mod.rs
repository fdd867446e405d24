//! A change of a network that the nodes must check or confirm, and the nodes' reports about it.
//!
//! The leader starts each phase when all nodes of the network have confirmed the previous one.
//! Neighbouring phases can exchange traffic, so no packet is lost.
//!
//! | Phase | A node sends | A node accepts | A node confirms when |
//! |---|---|---|---|
//! | `Checking` | Cleartext | Both | The new settings fit, and encrypted probes reach its peers |
//! | `Sending` | ESP | Both | The phase is on its disk and in its kernel |
//! | `Enforcing` | ESP | ESP | The phase is on its disk and in its kernel |
//!
//! A change without encryption ends after the check.

pub mod encryption;

use std::collections::BTreeSet;

use overlay_ebpf::abi::Vni;
use serde::{Deserialize, Serialize};

use self::encryption::EncryptionStage;
use crate::{
    id::NodeId,
    network::edit::NetworkEdit,
    replicated::view::ViewVersion,
    rows::{
        ManagerRowValue, NodeRowValue, RowKey, RowReaders, RowSubject, RowValue,
        log::{self, RowWrite, Rows},
    },
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Default, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum ChangePhase {
    Checking,
    Sending,
    Enforcing,
    #[default]
    Done,
    /// The check has failed, and the network is unchanged.
    Failed,
}

impl ChangePhase {
    pub const fn is_active(self) -> bool {
        !matches!(self, Self::Done | Self::Failed)
    }
}

/// The row with a network's current or last change.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkChange {
    /// The version of the cluster state on which the request was based.
    pub id: Option<ViewVersion>,
    pub phase: ChangePhase,
    /// The part of the request that is not applied yet.
    pub edit: NetworkEdit,
    /// Whether the change ends after the check.
    pub is_dry_run: bool,
    /// The nodes for which the leader does not wait.
    pub cut_off: BTreeSet<NodeId>,
    /// Why the check has failed.
    pub failures: Vec<String>,
}

impl RowValue for NetworkChange {
    const KIND: &'static str = "network_change";
}

impl ManagerRowValue for NetworkChange {
    const READERS: RowReaders = RowReaders::Nodes;
}

impl NetworkChange {
    /// Maximum size of [`Self::cut_off`], so that the row has room for [`Self::failures`].
    pub const MAX_CUT_OFF: usize = 32;

    pub fn from_rows(rows: &Rows, network: Vni) -> Self {
        log::read(rows, RowSubject::Network(network), "")
    }

    pub fn active(rows: &Rows, network: Vni) -> Option<Self> {
        Some(Self::from_rows(rows, network)).filter(|it| it.phase.is_active())
    }

    pub fn to_row_write(&self, rows: &Rows, network: Vni) -> RowWrite {
        RowWrite::set(rows, RowSubject::Network(network), "", self)
    }

    /// Whether the change is on its way to encrypting the network.
    pub const fn is_encrypting(&self) -> bool {
        self.phase.is_active() && self.edit.encrypts && !self.is_dry_run
    }

    /// Returns the stage that the change requires of an unencrypted network.
    pub const fn stage(&self) -> EncryptionStage {
        match self.phase {
            ChangePhase::Checking if self.edit.encrypts => EncryptionStage::Accepting,
            ChangePhase::Sending => EncryptionStage::Sending,
            ChangePhase::Enforcing => EncryptionStage::On,
            ChangePhase::Checking | ChangePhase::Done | ChangePhase::Failed => EncryptionStage::Off,
        }
    }
}

/// A node's progress in one phase.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum NodeProgress {
    Ready,
    /// The node is not ready yet, for this reason.
    Waiting(String),
    /// The change would close the network on the node, for this reason.
    Blocked(String),
}

/// The row that a node publishes through gossip while a change is active.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct ChangeReport {
    pub id: Option<ViewVersion>,
    pub phase: ChangePhase,
    pub progress: Option<NodeProgress>,
}

impl RowValue for ChangeReport {
    const KIND: &'static str = "network_change_report";
}

impl NodeRowValue for ChangeReport {}

impl ChangeReport {
    pub fn key(node: NodeId, network: Vni) -> RowKey {
        RowKey::new::<Self>(RowSubject::Node(node), &network.to_string())
    }
}
