//! This node's state for each live epoch: the epoch's role, and the key material for deriving new
//! SAs.

use std::collections::BTreeMap;

use overlay_cluster::{
    id::{EpochName, Generation},
    key::schedule::{EphemeralKey, EpochSecrets},
};
use overlay_ebpf::abi::{Epoch, PeerIndex};

use super::log_view::EpochRole;

/// This node's state for an epoch that has not been retired.
#[derive(Debug)]
pub(crate) struct LiveEpoch {
    pub role: EpochRole,
    /// The epoch's secrets and this node's ephemeral key. `None` until the secrets have been
    /// fetched, and again once the epoch starts retiring.
    pub material: Option<EpochKeyMaterial>,
}

/// The inputs from which the SA keys of one epoch are derived. They are always dropped together.
#[derive(Debug)]
pub(crate) struct EpochKeyMaterial {
    pub secrets: EpochSecrets,
    pub ephemeral: EphemeralKey,
    /// For each peer, the latest set of inbound SAs that the peer offered and for which this node
    /// derived the matching outbound keys.
    ///
    /// Only later offers are accepted, so no key is derived twice. An entry outlives its peer,
    /// because the peer may return while `ephemeral` is still in use.
    pub last_used_staging: BTreeMap<PeerIndex, StagingId>,
}

/// Identifies a set of SAs that a peer staged. Ids are ordered by generation first, because session
/// numbers restart in each generation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StagingId {
    pub generation: Generation,
    pub session: u64,
}

/// This node's live epochs. No epoch is considered retired until the first view of the cluster
/// state arrives.
#[derive(Debug, Default)]
pub(crate) struct LiveEpochs {
    pub is_synced: bool,
    pub live: BTreeMap<EpochName, LiveEpoch>,
}

impl LiveEpochs {
    /// Returns the role of an SA's epoch, or `None` if the epoch has retired.
    ///
    /// An SA that a previous agent left in the kernel has no epoch `name`, so it is matched by
    /// `number` alone.
    pub fn role(&self, number: Epoch, name: Option<EpochName>) -> Option<EpochRole> {
        if self.is_missing_from_backup(number, name) {
            return Some(EpochRole::Retiring);
        }
        if let Some(name) = name {
            return self.live.get(&name).map(|epoch| epoch.role);
        }
        if !self.is_synced {
            return Some(EpochRole::Active);
        }
        let last = self.live.keys().next_back()?;
        if number.get() > last.number {
            // The previous agent, which installed the SA, had seen newer cluster state than this
            // agent has.
            return Some(EpochRole::Staged);
        }
        self.live
            .iter()
            .rev()
            .find(|(name, _)| name.number == number.get())
            .map(|(_, epoch)| epoch.role)
    }

    /// Whether the cluster was restored from a backup, and the epoch started between the backup and
    /// the restore. Such an epoch retires together with the backup's epoch, because the peers that
    /// have not learned of the restore have no other SAs.
    fn is_missing_from_backup(&self, number: Epoch, name: Option<EpochName>) -> bool {
        let mut names = self.live.keys();
        let (Some(old), Some(new)) = (names.next(), names.next_back()) else {
            return false;
        };
        old.incarnation < new.incarnation
            && match name {
                Some(name) => *old < name && name.incarnation < new.incarnation,
                None => old.number < number.get() && number.get() < new.number,
            }
    }

    /// Returns the newest epoch that is not retiring. This is the epoch for which SAs are being set
    /// up.
    pub fn target(&self) -> Option<EpochName> {
        self.live
            .iter()
            .rev()
            .find(|(_, epoch)| epoch.role != EpochRole::Retiring)
            .map(|(name, _)| *name)
    }

    /// Returns whether the epoch is live or newer than all known epochs. Peer messages about any
    /// other epoch are ignored.
    pub fn is_live_or_future(&self, name: EpochName) -> bool {
        match self.live.keys().next_back() {
            Some(last) => self.live.contains_key(&name) || name > *last,
            None => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn name(incarnation: u32, number: u32) -> EpochName {
        EpochName {
            incarnation,
            number,
            hash: [0; 8],
        }
    }

    fn epochs(live: &[(EpochName, EpochRole)]) -> LiveEpochs {
        LiveEpochs {
            is_synced: true,
            live: live
                .iter()
                .map(|(name, role)| {
                    let (role, material) = (*role, None);
                    (*name, LiveEpoch { role, material })
                })
                .collect(),
        }
    }

    #[test]
    fn sa_left_by_a_previous_agent_is_matched_to_its_epoch_by_number() {
        let epochs = epochs(&[
            (name(0, 4), EpochRole::Retiring),
            (name(0, 5), EpochRole::Active),
        ]);
        let role = |number| epochs.role(Epoch::new(number), None);
        assert_eq!(role(3), None);
        assert_eq!(role(4), Some(EpochRole::Retiring));
        assert_eq!(role(5), Some(EpochRole::Active));
        assert_eq!(
            role(6),
            Some(EpochRole::Staged),
            "the local cluster state is lagging"
        );
    }

    #[test]
    fn epochs_that_a_backup_lacks_retire_together_with_its_epoch() {
        let current = (name(1, 100), EpochRole::Active);
        let restoring = epochs(&[(name(0, 4), EpochRole::Retiring), current]);
        let restored = epochs(&[current]);
        for (number, role) in [(3, None), (7, Some(EpochRole::Retiring))] {
            // A node restarts when it rejoins, and then knows only the epoch numbers of its SAs.
            for known in [Some(name(0, number)), None] {
                assert_eq!(restoring.role(Epoch::new(number), known), role);
                assert_eq!(restored.role(Epoch::new(number), known), None);
            }
        }
        let role = restoring.role(Epoch::new(100), None);
        assert_eq!(role, Some(EpochRole::Active));
    }

    #[test]
    fn no_key_epoch_counts_as_retired_before_cluster_state_first_arrives() {
        assert_eq!(
            LiveEpochs::default().role(Epoch::new(1), None),
            Some(EpochRole::Active)
        );
    }

    #[test]
    fn epoch_of_an_older_incarnation_is_retired_even_if_its_number_is_live() {
        let epochs = epochs(&[(name(1, 5), EpochRole::Active)]);
        assert_eq!(epochs.role(Epoch::new(5), Some(name(0, 5))), None);
        assert!(!epochs.is_live_or_future(name(0, 5)));
        assert!(epochs.is_live_or_future(name(1, 6)));
    }
}
