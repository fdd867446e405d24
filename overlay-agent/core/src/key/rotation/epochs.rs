//! The live epochs of this node: their roles, and the key material for new SAs.

use std::collections::BTreeMap;

use overlay_ebpf::abi::{Epoch, PeerIndex};

use super::log_view::EpochRole;
use crate::{
    cluster::id::{EpochName, Generation},
    key::schedule::{EphemeralKey, EpochSecrets},
};

/// One live epoch.
#[derive(Debug)]
pub(crate) struct LiveEpoch {
    pub role: EpochRole,
    /// The secrets and this node's ephemeral key. It is `None` before the secrets are pulled, and
    /// once the epoch retires.
    pub material: Option<EpochKeyMaterial>,
}

/// The material from which the keys of an epoch are derived. All of it is dropped together.
#[derive(Debug)]
pub(crate) struct EpochKeyMaterial {
    pub secrets: EpochSecrets,
    pub ephemeral: EphemeralKey,
    /// For each peer, the last of its stagings from which outbound keys were derived. Only later
    /// stagings are accepted, so no key is derived twice. The entry of a peer that has left is
    /// kept, because the peer may come back while `ephemeral` lives.
    pub last_used_staging: BTreeMap<PeerIndex, StagingId>,
}

/// The generation and the session of a staging. They are ordered, because the sessions of a later
/// generation start again.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct StagingId {
    pub generation: Generation,
    pub session: u64,
}

/// The live epochs by name. Before the first view of the log, no epoch counts as retired.
#[derive(Debug, Default)]
pub(crate) struct LiveEpochs {
    pub is_synced: bool,
    pub live: BTreeMap<EpochName, LiveEpoch>,
}

impl LiveEpochs {
    /// The role of the epoch of an SA; `None` if the epoch has retired. An adopted SA has only the
    /// number of its epoch, which then decides.
    pub fn role(&self, number: Epoch, name: Option<EpochName>) -> Option<EpochRole> {
        if let Some(name) = name {
            return self.live.get(&name).map(|epoch| epoch.role);
        }
        if !self.is_synced {
            return Some(EpochRole::Active);
        }
        let last = self.live.keys().next_back()?;
        if number.get() > last.number {
            // The earlier agent that installed the SA had read a newer log.
            return Some(EpochRole::Staged);
        }
        self.live
            .iter()
            .rev()
            .find(|(name, _)| name.number == number.get())
            .map(|(_, epoch)| epoch.role)
    }

    /// The newest epoch that is not retiring, for which keys are exchanged.
    pub fn target(&self) -> Option<EpochName> {
        self.live
            .iter()
            .rev()
            .find(|(_, epoch)| epoch.role != EpochRole::Retiring)
            .map(|(name, _)| *name)
    }

    /// Whether messages about an epoch are kept, because it is live or newer than every known one.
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
    fn an_adopted_sa_has_the_role_of_its_number() {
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
            "the log that we see is behind"
        );
    }

    #[test]
    fn no_epoch_is_retired_before_the_first_log_view() {
        assert_eq!(
            LiveEpochs::default().role(Epoch::new(1), None),
            Some(EpochRole::Active)
        );
    }

    #[test]
    fn same_number_in_an_older_incarnation_is_retired() {
        let epochs = epochs(&[(name(1, 5), EpochRole::Active)]);
        assert_eq!(epochs.role(Epoch::new(5), Some(name(0, 5))), None);
        assert!(!epochs.is_live_or_future(name(0, 5)));
        assert!(epochs.is_live_or_future(name(1, 6)));
    }
}
