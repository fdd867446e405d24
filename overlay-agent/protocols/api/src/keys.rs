//! API types for key rotation: the current epoch, a rotation's progress, and the nodes that delay
//! it.

use overlay_cluster::{id::EpochName, key::epochs::RotationPhase as LogPhase};
use overlay_ebpf::abi::PeerIndex;
use overlay_key_rotation::{
    schedule::Laggard as Lagging,
    status::{ClusterRotationStatus, PeerRotationStatus},
};
use serde::{Deserialize, Serialize};

use super::Time;

/// Identifies a key epoch. Two epochs with the same number are distinguished by incarnation and
/// hash.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epoch {
    /// Increases by one with each key rotation.
    pub number: u32,
    /// Number of times that the cluster state has been restored from a backup.
    pub incarnation: u32,
    /// Hex-encoded hash that identifies the epoch's secrets without revealing them.
    pub hash: String,
}

impl From<EpochName> for Epoch {
    fn from(name: EpochName) -> Self {
        Self {
            number: name.number,
            incarnation: name.incarnation,
            hash: data_encoding::HEXLOWER.encode(&name.hash),
        }
    }
}

string_enum! {
    /// The phase of a key rotation.
    pub enum Phase {
        /// No rotation is in progress.
        Stable = "stable",
        /// Nodes are installing inbound SAs for the next epoch. Traffic still uses the current
        /// epoch.
        Staging = "staging",
        /// Senders are switching to the new epoch. Inbound SAs of the previous epoch remain
        /// installed.
        Activated = "activated",
        /// The rotation has finished, but some nodes still hold inbound SAs of the previous epoch.
        Retiring = "retiring",
        #[serde(other)]
        Unknown = "unknown",
    }
}

/// Response to `GET /v1/keys`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct KeysStatus {
    /// The cluster-wide rotation state from the managers. `None` if no manager is reachable.
    pub cluster: Option<ClusterKeys>,
    /// Key state for each peer that shares an encrypted network with this node.
    pub peers: Vec<PeerKeys>,
}

/// The cluster-wide state of key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterKeys {
    /// The epoch whose keys currently encrypt traffic.
    pub epoch: Epoch,
    pub phase: Phase,
    /// The epoch that is being staged. Only set in the `staging` phase.
    #[serde(default)]
    pub next: Option<Epoch>,
    /// When the current phase started. `None` in the `stable` and `retiring` phases.
    #[serde(default)]
    pub since: Option<Time>,
    /// Time since the newest epoch was staged.
    pub age_seconds: u64,
    pub interval_seconds: u64,
    pub next_rotation: Time,
    /// Number of nodes that are alive. `staged` counts how many of them are ready for the newest
    /// epoch.
    pub live: usize,
    pub staged: usize,
    pub laggards: Vec<Laggard>,
    /// Number of live nodes that still hold SAs of an epoch older than the current one.
    #[serde(default)]
    pub keepers: usize,
}

/// A node that is not ready for the newest key epoch, and so delays the rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Laggard {
    pub index: PeerIndex,
    pub name: String,
    pub reason: String,
    /// Number of other nodes that report waiting for this node.
    pub blamed_by: u32,
}

/// State of the IPsec SAs between this node and one peer.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct PeerKeys {
    pub index: PeerIndex,
    pub name: String,
    /// The outbound SAs that are in use. `None` if there are none, so that encrypted networks'
    /// traffic to the peer is dropped.
    pub sends: Option<Sends>,
    /// Why this node and the peer are not ready for the newest epoch. `None` if they are.
    #[serde(default)]
    pub lag: Option<String>,
}

/// The outbound IPsec SAs that carry traffic to one peer.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct Sends {
    pub epoch: u32,
    pub slot: u8,
    pub lanes: u8,
    pub age_seconds: u64,
    /// Bytes sent, summed over all parallel SAs (lanes).
    pub bytes: u64,
    /// Fraction of its packet limit that the busiest SA has used, from 0 to 1.
    pub sequence_share: f64,
}

impl ClusterKeys {
    pub fn new(
        status: &ClusterRotationStatus,
        interval_seconds: u64,
        name: impl Fn(PeerIndex) -> String,
    ) -> Self {
        let (phase, next, since) = match status.phase {
            LogPhase::Stable if status.old_sa_holders > 0 => (Phase::Retiring, None, None),
            LogPhase::Stable => (Phase::Stable, None, None),
            LogPhase::Staging { next, since, .. } => (Phase::Staging, Some(next), Some(since)),
            LogPhase::Activated { since, .. } => (Phase::Activated, None, Some(since)),
        };
        let mut laggards: Vec<Laggard> = status
            .laggards
            .iter()
            .map(|(index, laggard)| Laggard {
                index: *index,
                name: name(*index),
                reason: match laggard {
                    Lagging::NoDigest => "has not reported its status in this epoch".into(),
                    Lagging::NoSecrets => "has not fetched the secrets for this epoch".into(),
                    Lagging::Pairs(1) => "is waiting for one peer".into(),
                    Lagging::Pairs(pairs) => format!("is waiting for {pairs} peers"),
                },
                blamed_by: status
                    .reported_lagging
                    .get(index)
                    .map_or(0, |blame| blame.reporters),
            })
            .collect();
        for (index, blame) in &status.reported_lagging {
            if !status.laggards.contains_key(index) {
                laggards.push(Laggard {
                    index: *index,
                    name: name(*index),
                    reason: blame.reason.to_string(),
                    blamed_by: blame.reporters,
                });
            }
        }
        Self {
            epoch: status.epoch.into(),
            phase,
            next: next.map(Into::into),
            since: since.map(Into::into),
            age_seconds: status.age.as_secs(),
            interval_seconds,
            next_rotation: status.next_rotation.into(),
            live: status.live,
            staged: status.staged,
            laggards,
            keepers: status.old_sa_holders,
        }
    }
}

impl PeerKeys {
    pub fn new(status: &PeerRotationStatus, name: impl Fn(PeerIndex) -> String) -> Self {
        Self {
            index: status.peer,
            name: name(status.peer),
            sends: status.transmit.map(|sends| Sends {
                epoch: sends.epoch.get(),
                slot: sends.slot.get(),
                lanes: sends.lanes,
                age_seconds: sends.age.as_secs(),
                bytes: sends.bytes,
                sequence_share: sends.sequence_share(),
            }),
            lag: status.lag.map(|lag| lag.to_string()),
        }
    }
}

/// Response to `POST /v1/keys/rotate`, which starts a rotation without waiting for it to finish.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationBegun {
    /// The new epoch. The rotation has finished when this epoch is current and the phase is
    /// `stable`.
    pub epoch: Epoch,
}

/// Request body of `PUT /v1/keys/policy`. Omitted fields keep their current values.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct PolicyRequest {
    /// Interval between rotations, from 10 minutes to 7 days.
    #[serde(default)]
    pub interval_seconds: Option<u64>,
    /// Maximum time from staging an epoch to activating it, even if some nodes are not ready.
    #[serde(default)]
    pub deadline_seconds: Option<u64>,
    /// Time from activating an epoch until the previous epoch's keys are removed.
    #[serde(default)]
    pub grace_seconds: Option<u64>,
}

/// Response to `PUT /v1/keys/policy`: the key rotation policy after the update.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Policy {
    pub interval_seconds: u64,
    pub deadline_seconds: u64,
    pub grace_seconds: u64,
}

#[cfg(test)]
mod tests {
    use std::{collections::BTreeMap, time::Duration};

    use overlay_cluster::key::epochs::RotationReason;
    use overlay_key_rotation::{LagReason, status::LagReport};
    use overlay_primitives::time::Timestamp;

    use super::*;

    #[test]
    fn key_rotation_status_reports_phase_and_lagging_nodes_by_name() {
        let index = |index| PeerIndex::new(index).unwrap();
        let epoch = |number| EpochName {
            incarnation: 0,
            number,
            hash: [0xab; 8],
        };
        let since = Timestamp::from_secs(1_796_000_000);
        let blame = |reporters| LagReport {
            reporters,
            reason: LagReason::NoKey,
        };
        let status = ClusterRotationStatus {
            epoch: epoch(7),
            phase: LogPhase::Staging {
                next: epoch(8),
                reason: RotationReason::Operator,
                since,
            },
            age: Duration::from_secs(3),
            next_rotation: since,
            live: 3,
            staged: 2,
            laggards: BTreeMap::from([(index(2), Lagging::Pairs(2))]),
            reported_lagging: BTreeMap::from([(index(2), blame(1)), (index(9), blame(2))]),
            old_sa_holders: 0,
        };
        let keys = ClusterKeys::new(&status, 43_200, |index| format!("n{index}"));
        assert_eq!(keys.phase, Phase::Staging);
        assert_eq!(keys.next.unwrap().number, 8);
        assert_eq!(keys.epoch.hash, "abababababababab");
        let lag: Vec<_> = keys
            .laggards
            .iter()
            .map(|lag| (lag.name.as_str(), lag.reason.as_str(), lag.blamed_by))
            .collect();
        assert_eq!(
            lag,
            [
                ("n2", "is waiting for 2 peers", 1),
                ("n9", "has published no key for the epoch", 2)
            ]
        );
        let over = |old_sa_holders| ClusterRotationStatus {
            phase: LogPhase::Stable,
            old_sa_holders,
            ..status.clone()
        };
        let phase = |old_sa_holders| {
            ClusterKeys::new(&over(old_sa_holders), 43_200, |_| String::new()).phase
        };
        assert_eq!((phase(0), phase(1)), (Phase::Stable, Phase::Retiring));
    }
}
