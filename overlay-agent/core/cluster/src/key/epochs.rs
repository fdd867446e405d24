//! The key epochs in the cluster state, and the progress of the current key rotation.
//!
//! Only Raft commands change this state, each by compare-and-set on the expected epoch. All timing
//! uses the Raft log's time, so a leader change neither triggers nor delays a rotation. Rotations
//! never overlap:
//!
//! `Stable(e)` → `Staging(e+1)` → `Activated(e+1, retiring e)` → `Stable(e+1)`

use std::{collections::BTreeMap, fmt, time::Duration};

use overlay_primitives::{diagnostic::REMEDY, time::Timestamp};
use rand::CryptoRng;
use serde::{Deserialize, Serialize};

use super::schedule::EpochSecrets;
use crate::id::EpochName;

/// A newly generated epoch. Its name contains a hash of its secrets.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewEpoch {
    pub name: EpochName,
    pub secrets: EpochSecrets,
}

impl NewEpoch {
    pub fn random(incarnation: u32, number: u32, rng: &mut impl CryptoRng) -> Self {
        let secrets = EpochSecrets::random(rng);
        Self {
            name: secrets.name(incarnation, number),
            secrets,
        }
    }
}

/// The reason why a key rotation was started.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationReason {
    /// The rotation interval has elapsed.
    Schedule,
    /// An operator ran `overlay keys rotate`.
    Operator,
    /// An SA has reached its soft limit for sequence numbers or bytes.
    Volume,
    /// An evicted node knows the secrets of the current epoch.
    Eviction,
}

impl fmt::Display for RotationReason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Schedule => "schedule",
            Self::Operator => "operator",
            Self::Volume => "volume",
            Self::Eviction => "eviction",
        })
    }
}

/// The condition under which a staged epoch is activated.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Readiness {
    /// All live nodes have reported that they staged the epoch.
    All,
    /// The staging deadline passed before all nodes were ready. The lagging nodes catch up on their
    /// own.
    Deadline,
}

/// The current phase of the cluster's key rotation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RotationPhase {
    Stable,
    /// Nodes are installing the SAs of the epoch `next`, but still send with the current epoch.
    Staging {
        next: EpochName,
        reason: RotationReason,
        since: Timestamp,
    },
    /// Nodes send with the new current epoch, but still accept packets of the epoch `retiring`.
    Activated {
        retiring: EpochName,
        since: Timestamp,
    },
}

/// The cluster-wide timing of key rotations.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct RotationPolicy {
    /// The time between the starts of two scheduled rotations.
    pub interval: Duration,
    /// Maximum time from staging to activation when some nodes are not ready. Such nodes can also
    /// delay the old epoch's retirement by this long.
    pub deadline: Duration,
    /// Minimum time from activating the new epoch to retiring the old one.
    pub grace: Duration,
    /// The value used instead of `deadline` while an evicted node knows the secrets of a live
    /// epoch. `urgent_grace` likewise replaces `grace`.
    pub urgent_deadline: Duration,
    pub urgent_grace: Duration,
}

impl Default for RotationPolicy {
    fn default() -> Self {
        Self {
            interval: Duration::from_secs(12 * 3600),
            deadline: Duration::from_secs(60),
            grace: Duration::from_secs(60),
            urgent_deadline: Duration::from_secs(2),
            urgent_grace: Duration::from_secs(2),
        }
    }
}

impl RotationPolicy {
    pub const MIN_INTERVAL: Duration = Duration::from_secs(600);
    pub const MAX_INTERVAL: Duration = Duration::from_secs(7 * 24 * 3600);

    pub fn check(&self) -> Result<(), EpochError> {
        if !(Self::MIN_INTERVAL..=Self::MAX_INTERVAL).contains(&self.interval) {
            return Err(EpochError::Interval {
                given: self.interval,
            });
        }
        let rotation = self.deadline.saturating_add(self.grace);
        if rotation >= self.interval {
            return Err(EpochError::TooSlow {
                rotation,
                interval: self.interval,
            });
        }
        if self.urgent_deadline > self.deadline || self.urgent_grace > self.grace {
            return Err(EpochError::UrgentSlower);
        }
        Ok(())
    }
}

/// The reason why a key rotation command or a request for epoch secrets was rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum EpochError {
    /// The compare-and-set failed, because another command changed the epochs first.
    #[error(
        "the current epoch has changed: the command expected epoch {expected:?}, but the cluster \
         state has {found:?}{REMEDY}check `overlay keys status` and try again"
    )]
    EpochChanged {
        expected: EpochName,
        found: EpochName,
    },
    /// A rotation is already in progress.
    #[error(
        "a key rotation to epoch {to} is already in progress{REMEDY}wait for it to finish \
         (`overlay keys rotate --wait`)"
    )]
    Rotating { to: EpochName },
    /// The command requires a staged or retiring epoch, but the rotation is in a different phase.
    #[error(
        "no epoch is {wanted}, because the key rotation is in a different phase{REMEDY}check \
         `overlay keys status`"
    )]
    NotInPhase { wanted: RequiredPhase },
    /// The new epoch's incarnation and number do not directly follow those of the current epoch.
    #[error("epoch {given:?} cannot follow epoch {after:?}: a new epoch must have the next number")]
    NotNext { given: EpochName, after: EpochName },
    /// The new epoch reuses a secret or the hash of a live epoch.
    #[error(
        "epoch {given:?} reuses a secret or hash of epoch {of:?}{REMEDY}generate new random \
         secrets"
    )]
    ReusedSecret { given: EpochName, of: EpochName },
    /// The epoch's gossip secret and data secret are identical.
    #[error(
        "the gossip secret and the data secret of epoch {given:?} are identical{REMEDY}generate \
         two different random secrets"
    )]
    SameSecrets { given: EpochName },
    /// A scheduled rotation was proposed before the rotation interval had elapsed.
    #[error(
        "the next scheduled key rotation is not due until {due}{REMEDY}run `overlay keys rotate` \
         to rotate the keys immediately"
    )]
    NotDue { due: Timestamp },
    /// The staging deadline or the grace period has not elapsed yet.
    #[error("epoch {epoch} cannot be {wanted} before {due}{REMEDY}wait until then")]
    TooEarly {
        epoch: EpochName,
        wanted: RequiredPhase,
        due: Timestamp,
    },
    /// The rotation's stated reason is an eviction, but no evicted node knows the current epoch.
    #[error(
        "the reason given for the key rotation is an eviction, but no evicted node has the \
         secrets of epoch {current}{REMEDY}specify a different reason"
    )]
    NoEviction { current: EpochName },
    /// The rotation interval is shorter than 10 minutes or longer than 7 days.
    #[error(
        "a key rotation interval of {given:?} is outside the allowed range{REMEDY}use an \
         interval between 10 minutes and 7 days"
    )]
    Interval { given: Duration },
    /// The deadline and the grace period together are at least as long as the rotation interval.
    #[error(
        "the deadline and grace period of a key rotation add up to {rotation:?}, which is too \
         long for the rotation interval of {interval:?}{REMEDY}shorten them, or rotate less often"
    )]
    TooSlow {
        rotation: Duration,
        interval: Duration,
    },
    /// The urgent deadline or grace period is longer than its normal counterpart.
    #[error(
        "the deadline or grace period of an urgent key rotation is longer than that of a normal \
         rotation{REMEDY}shorten the urgent value"
    )]
    UrgentSlower,
    /// The requested epoch has retired or never existed, so its secrets are not stored.
    #[error(
        "the managers do not have the secrets of epoch {wanted:?}; the current epoch is \
         {current:?}{REMEDY}request the current epoch"
    )]
    Unknown {
        wanted: EpochName,
        current: EpochName,
    },
}

/// The phase that a rejected command required or tried to reach, for use in error messages.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RequiredPhase {
    Staged,
    Activated,
    Retired,
}

impl fmt::Display for RequiredPhase {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Staged => "staged",
            Self::Activated => "activated",
            Self::Retired => "retired",
        })
    }
}

/// The key rotation step that the leader must take next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EpochAction {
    /// Generate new secrets and propose staging the next epoch.
    Stage(RotationReason),
    /// Propose activating this epoch, because the staging deadline has passed.
    Activate(EpochName),
    /// Propose retiring this epoch, unless a live node is not ready yet (see
    /// [`Epochs::retirement_deadline`]).
    Retire(EpochName),
    /// No step is due before `until`. A staged epoch may still be activated earlier, if all live
    /// nodes are ready.
    Wait { until: Timestamp },
}

/// The secrets and the staging time of an epoch that has not been retired.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct StoredEpoch {
    name: EpochName,
    secrets: EpochSecrets,
    since: Timestamp,
}

/// The cluster's live key epochs with their secrets, and the state of the key rotation.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Epochs {
    current: EpochName,
    phase: RotationPhase,
    /// The live epochs by number: the current epoch, plus the staged or retiring epoch during a
    /// rotation.
    live: BTreeMap<u32, StoredEpoch>,
    /// The time at which the latest rotation started.
    rotated: Timestamp,
    /// The number of the newest epoch that an evicted node may know. `None` once all such epochs
    /// have retired.
    newest_compromised: Option<u32>,
    policy: RotationPolicy,
}

impl Epochs {
    /// Creates the epoch state of a new cluster. `first` must be epoch 1 of incarnation 0.
    pub fn new(
        now: Timestamp,
        first: NewEpoch,
        policy: RotationPolicy,
    ) -> Result<Self, EpochError> {
        policy.check()?;
        check_secrets(&first)?;
        let NewEpoch { name, secrets } = first;
        if name.incarnation != 0 || name.number != 1 {
            let after = EpochName {
                incarnation: 0,
                number: 0,
                hash: [0; 8],
            };
            return Err(EpochError::NotNext { given: name, after });
        }
        let stored = StoredEpoch {
            name,
            secrets,
            since: now,
        };
        Ok(Self {
            current: name,
            phase: RotationPhase::Stable,
            live: BTreeMap::from([(name.number, stored)]),
            rotated: now,
            newest_compromised: None,
            policy,
        })
    }

    pub const fn current(&self) -> EpochName {
        self.current
    }

    pub const fn phase(&self) -> RotationPhase {
        self.phase
    }

    /// Returns the epoch for which nodes should set up SAs: the staged epoch if there is one, and
    /// otherwise the current epoch.
    pub const fn target(&self) -> EpochName {
        match self.phase {
            RotationPhase::Staging { next, .. } => next,
            RotationPhase::Stable | RotationPhase::Activated { .. } => self.current,
        }
    }

    pub const fn policy(&self) -> &RotationPolicy {
        &self.policy
    }

    /// Returns the previous incarnation's last epoch if it is still retiring after a restore from a
    /// backup.
    ///
    /// During this period, nodes learn of the new incarnation and reclaim the address blocks that
    /// they hold.
    pub fn restoring(&self) -> Option<EpochName> {
        match self.phase {
            RotationPhase::Activated { retiring, .. }
                if retiring.incarnation != self.current.incarnation =>
            {
                Some(retiring)
            }
            RotationPhase::Stable
            | RotationPhase::Staging { .. }
            | RotationPhase::Activated { .. } => None,
        }
    }

    /// Returns the time at which the latest rotation started.
    pub const fn rotated(&self) -> Timestamp {
        self.rotated
    }

    /// Iterates over the epochs that have not been retired, oldest first.
    pub fn names(&self) -> impl Iterator<Item = EpochName> {
        self.live.values().map(|stored| stored.name)
    }

    /// Returns the secrets of a live epoch. The caller must have checked that the requester is a
    /// member.
    pub fn secrets(&self, name: EpochName) -> Result<&EpochSecrets, EpochError> {
        self.live
            .get(&name.number)
            .filter(|stored| stored.name == name)
            .map(|stored| &stored.secrets)
            .ok_or(EpochError::Unknown {
                wanted: name,
                current: self.current,
            })
    }

    /// Returns the number of the newest epoch whose secrets a node may have fetched.
    pub fn newest(&self) -> u32 {
        self.live
            .last_key_value()
            .map_or(self.current.number, |(number, _)| *number)
    }

    /// Returns the number of the oldest epoch that has not been retired.
    pub fn oldest(&self) -> u32 {
        self.live
            .first_key_value()
            .map_or(self.current.number, |(number, _)| *number)
    }

    /// Returns whether an evicted node may know the secrets of a live epoch. If so, rotations use
    /// the urgent deadline and grace period.
    pub const fn is_urgent(&self) -> bool {
        self.newest_compromised.is_some()
    }

    fn deadline(&self) -> Duration {
        if self.is_urgent() {
            self.policy.urgent_deadline
        } else {
            self.policy.deadline
        }
    }

    fn grace(&self) -> Duration {
        if self.is_urgent() {
            self.policy.urgent_grace
        } else {
            self.policy.grace
        }
    }

    /// Returns the latest time at which the previous epoch is retired, or `None` if no epoch is
    /// retiring.
    ///
    /// Until then, live nodes that are not ready for the new epoch delay the retirement, because
    /// they can send only with the previous epoch. They get no extra time during an urgent
    /// rotation.
    pub fn retirement_deadline(&self) -> Option<Timestamp> {
        let RotationPhase::Activated { since, .. } = self.phase else {
            return None;
        };
        let extension = if self.is_urgent() {
            Duration::ZERO
        } else {
            self.policy.deadline
        };
        Some(since.saturating_add(self.grace().saturating_add(extension)))
    }

    /// Returns whether an evicted node may know the secrets of the current epoch.
    fn is_current_compromised(&self) -> bool {
        self.newest_compromised
            .is_some_and(|number| self.current.number <= number)
    }

    /// Returns the step that is due at the time `at`. The result depends only on the replicated
    /// state and the time, so a new leader computes the same step.
    pub fn due_action(&self, at: Timestamp) -> EpochAction {
        let (until, action) = match self.phase {
            RotationPhase::Stable if self.is_current_compromised() => {
                return EpochAction::Stage(RotationReason::Eviction);
            }
            RotationPhase::Stable => (
                self.rotated.saturating_add(self.policy.interval),
                EpochAction::Stage(RotationReason::Schedule),
            ),
            RotationPhase::Staging { next, since, .. } => (
                since.saturating_add(self.deadline()),
                EpochAction::Activate(next),
            ),
            RotationPhase::Activated { retiring, since } => (
                since.saturating_add(self.grace()),
                EpochAction::Retire(retiring),
            ),
        };
        if at >= until {
            action
        } else {
            EpochAction::Wait { until }
        }
    }

    /// Starts a rotation by staging `next`. Fails unless `expected` is the current epoch and no
    /// rotation is in progress.
    pub fn stage(
        &mut self,
        now: Timestamp,
        expected: EpochName,
        next: NewEpoch,
        reason: RotationReason,
    ) -> Result<(), EpochError> {
        match self.phase {
            RotationPhase::Stable => {}
            RotationPhase::Staging { next, .. } => return Err(EpochError::Rotating { to: next }),
            RotationPhase::Activated { .. } => {
                return Err(EpochError::Rotating { to: self.current });
            }
        }
        if expected != self.current {
            return Err(EpochError::EpochChanged {
                expected,
                found: self.current,
            });
        }
        let is_successor = next.name.incarnation == self.current.incarnation
            && self.current.number.checked_add(1) == Some(next.name.number);
        if !is_successor {
            return Err(EpochError::NotNext {
                given: next.name,
                after: self.current,
            });
        }
        self.check_new(&next)?;
        match reason {
            RotationReason::Schedule => {
                let due = self.rotated.saturating_add(self.policy.interval);
                if now < due {
                    return Err(EpochError::NotDue { due });
                }
            }
            RotationReason::Eviction if !self.is_current_compromised() => {
                return Err(EpochError::NoEviction {
                    current: self.current,
                });
            }
            RotationReason::Operator | RotationReason::Volume | RotationReason::Eviction => {}
        }
        self.phase = RotationPhase::Staging {
            next: next.name,
            reason,
            since: now,
        };
        self.rotated = now;
        self.insert(now, next);
        Ok(())
    }

    /// Promotes the staged epoch to the current epoch. The previous epoch starts retiring.
    pub fn activate(
        &mut self,
        now: Timestamp,
        expected: EpochName,
        readiness: Readiness,
    ) -> Result<(), EpochError> {
        let wanted = RequiredPhase::Staged;
        let RotationPhase::Staging { next, since, .. } = self.phase else {
            return Err(EpochError::NotInPhase { wanted });
        };
        if next != expected {
            return Err(EpochError::EpochChanged {
                expected,
                found: next,
            });
        }
        let due = since.saturating_add(self.deadline());
        if readiness == Readiness::Deadline && now < due {
            return Err(EpochError::TooEarly {
                epoch: next,
                wanted: RequiredPhase::Activated,
                due,
            });
        }
        self.phase = RotationPhase::Activated {
            retiring: self.current,
            since: now,
        };
        self.current = next;
        Ok(())
    }

    /// Deletes the secrets of the retiring epoch, and returns the number of the oldest remaining
    /// epoch.
    pub fn retire(&mut self, now: Timestamp, expected: EpochName) -> Result<u32, EpochError> {
        let wanted = RequiredPhase::Activated;
        let RotationPhase::Activated { retiring, since } = self.phase else {
            return Err(EpochError::NotInPhase { wanted });
        };
        if retiring != expected {
            return Err(EpochError::EpochChanged {
                expected,
                found: retiring,
            });
        }
        let due = since.saturating_add(self.grace());
        if now < due {
            return Err(EpochError::TooEarly {
                epoch: retiring,
                wanted: RequiredPhase::Retired,
                due,
            });
        }
        self.live.remove(&retiring.number);
        self.phase = RotationPhase::Stable;
        self.clear_retired_compromise();
        Ok(self.oldest())
    }

    /// Leaves urgent mode once every epoch that an evicted node may know has been retired.
    fn clear_retired_compromise(&mut self) {
        let oldest = self.oldest();
        self.newest_compromised = self.newest_compromised.filter(|number| *number >= oldest);
    }

    /// Records that an evicted node may know all live epochs. A new rotation becomes due as soon as
    /// none is in progress.
    pub fn mark_compromised(&mut self) {
        self.newest_compromised = Some(self.newest());
    }

    pub fn set_policy(&mut self, policy: RotationPolicy) -> Result<(), EpochError> {
        policy.check()?;
        self.policy = policy;
        Ok(())
    }

    /// Switches to the next incarnation after the cluster state was restored from a backup.
    ///
    /// Nodes may be using epochs that the backup does not contain, so all epochs of the old
    /// incarnation retire together.
    pub fn restore(&mut self, now: Timestamp, next: NewEpoch) -> Result<(), EpochError> {
        if self.current.incarnation.checked_add(1) != Some(next.name.incarnation) {
            return Err(EpochError::NotNext {
                given: next.name,
                after: self.current,
            });
        }
        self.start_incarnation(now, next)
    }

    /// Like [`Self::restore`], but for any later incarnation. No Raft command has this effect.
    pub fn start_incarnation(&mut self, now: Timestamp, next: NewEpoch) -> Result<(), EpochError> {
        if next.name.incarnation <= self.current.incarnation || next.name.number <= self.newest() {
            return Err(EpochError::NotNext {
                given: next.name,
                after: self.current,
            });
        }
        self.check_new(&next)?;
        let retiring = self.current;
        self.live.retain(|number, _| *number == retiring.number);
        self.clear_retired_compromise();
        self.phase = RotationPhase::Activated {
            retiring,
            since: now,
        };
        self.current = next.name;
        self.rotated = now;
        self.insert(now, next);
        Ok(())
    }

    fn insert(&mut self, now: Timestamp, epoch: NewEpoch) {
        let NewEpoch { name, secrets } = epoch;
        let stored = StoredEpoch {
            name,
            secrets,
            since: now,
        };
        self.live.insert(name.number, stored);
    }

    fn check_new(&self, next: &NewEpoch) -> Result<(), EpochError> {
        check_secrets(next)?;
        let repeats = |stored: &&StoredEpoch| {
            let old = [&stored.secrets.gossip, &stored.secrets.data];
            stored.name.hash == next.name.hash
                || old.contains(&&next.secrets.gossip)
                || old.contains(&&next.secrets.data)
        };
        match self.live.values().find(repeats) {
            Some(stored) => Err(EpochError::ReusedSecret {
                given: next.name,
                of: stored.name,
            }),
            None => Ok(()),
        }
    }

    /// Checks the invariants of the epoch state, and returns a description of the first violation.
    pub fn find_inconsistency(&self) -> Option<String> {
        if let Err(error) = self.policy.check() {
            return Some(error.to_string());
        }
        let other = match self.phase {
            RotationPhase::Stable => None,
            RotationPhase::Staging { next, .. } => Some((next, next > self.current)),
            RotationPhase::Activated { retiring, .. } => Some((retiring, retiring < self.current)),
        };
        if let Some((other, false)) = other {
            return Some(format!(
                "epoch {other:?} is out of order relative to the current epoch {:?}",
                self.current
            ));
        }
        let names: Vec<_> = self.names().collect();
        let mut expected: Vec<_> = [self.current]
            .into_iter()
            .chain(other.map(|(name, _)| name))
            .collect();
        expected.sort_unstable();
        if names != expected {
            return Some(format!(
                "secrets are stored for epochs {names:?}, but the epochs in use are {expected:?}"
            ));
        }
        if self
            .live
            .iter()
            .any(|(number, stored)| stored.name.number != *number)
        {
            return Some("an epoch is stored under the wrong number".into());
        }
        self.newest_compromised
            .filter(|number| !(self.oldest()..=self.newest()).contains(number))
            .map(|number| {
                format!("epoch {number} is marked as known outside the cluster, but is not stored")
            })
    }
}

fn check_secrets(epoch: &NewEpoch) -> Result<(), EpochError> {
    if epoch.secrets.gossip == epoch.secrets.data {
        Err(EpochError::SameSecrets { given: epoch.name })
    } else {
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use overlay_primitives::secret::Secret;

    use super::*;
    use crate::replicated::fixtures::{epoch, now};

    const HOUR: u64 = 3600;

    fn epochs() -> Epochs {
        Epochs::new(now(0), epoch(0, 1), RotationPolicy::default()).expect("a first epoch")
    }

    #[test]
    fn key_rotation_stages_and_activates_a_new_epoch_and_retires_the_old() {
        let mut epochs = epochs();
        let (first, second) = (epoch(0, 1).name, epoch(0, 2).name);
        epochs
            .stage(now(5), first, epoch(0, 2), RotationReason::Operator)
            .expect("stages");
        assert_eq!(epochs.current(), first);
        assert_eq!(epochs.names().collect::<Vec<_>>(), [first, second]);
        epochs
            .activate(now(6), second, Readiness::All)
            .expect("activates");
        assert_eq!(epochs.current(), second);
        assert_eq!(
            epochs.due_action(now(65)),
            EpochAction::Wait { until: now(66) }
        );
        assert_eq!(epochs.due_action(now(66)), EpochAction::Retire(first));
        assert_eq!(epochs.retirement_deadline(), Some(now(6 + 60 + 60)));
        assert!(epochs.secrets(first).is_ok());
        assert_eq!(epochs.retire(now(66), first), Ok(2));
        assert!(epochs.secrets(first).is_err());
        assert_eq!(epochs.find_inconsistency(), None);
    }

    #[test]
    fn scheduled_rotation_becomes_due_by_raft_log_time() {
        let mut epochs = epochs();
        let due = now(12 * HOUR);
        assert_eq!(epochs.due_action(now(1)), EpochAction::Wait { until: due });
        assert_eq!(
            epochs.due_action(due),
            EpochAction::Stage(RotationReason::Schedule)
        );
        let first = epochs.current();
        assert_eq!(
            epochs.stage(now(1), first, epoch(0, 2), RotationReason::Schedule),
            Err(EpochError::NotDue { due })
        );
        epochs
            .stage(due, first, epoch(0, 2), RotationReason::Schedule)
            .expect("stages");
        assert_eq!(epochs.rotated(), due);
    }

    #[test]
    fn only_one_of_two_concurrent_rotations_succeeds() {
        let mut epochs = epochs();
        let first = epochs.current();
        let mut other = epoch(0, 2);
        other.name.hash = [0xee; 8];
        other.secrets.data = Secret::new([0xee; 32]);
        epochs
            .stage(now(1), first, epoch(0, 2), RotationReason::Operator)
            .expect("stages");
        assert_eq!(
            epochs.stage(now(1), first, other.clone(), RotationReason::Operator),
            Err(EpochError::Rotating {
                to: epoch(0, 2).name
            })
        );
        let error = epochs.activate(now(2), other.name, Readiness::All);
        assert!(matches!(error, Err(EpochError::EpochChanged { .. })));
        assert_eq!(epochs.find_inconsistency(), None);
    }

    #[test]
    fn slow_node_delays_epoch_activation_only_until_the_deadline() {
        let mut epochs = epochs();
        let (first, second) = (epochs.current(), epoch(0, 2).name);
        epochs
            .stage(now(0), first, epoch(0, 2), RotationReason::Operator)
            .expect("stages");
        let early = epochs.activate(now(59), second, Readiness::Deadline);
        assert!(matches!(early, Err(EpochError::TooEarly { .. })));
        assert_eq!(epochs.due_action(now(60)), EpochAction::Activate(second));
        epochs
            .activate(now(60), second, Readiness::Deadline)
            .expect("activates");
    }

    #[test]
    fn eviction_triggers_an_immediate_rotation() {
        let mut epochs = epochs();
        let (first, second) = (epochs.current(), epoch(0, 2).name);
        epochs.mark_compromised();
        assert_eq!(
            epochs.due_action(now(0)),
            EpochAction::Stage(RotationReason::Eviction)
        );
        epochs
            .stage(now(0), first, epoch(0, 2), RotationReason::Eviction)
            .expect("stages");
        assert_eq!(epochs.due_action(now(2)), EpochAction::Activate(second));
        epochs
            .activate(now(2), second, Readiness::Deadline)
            .expect("activates");
        assert!(epochs.is_urgent(), "the old epoch still opens packets");
        assert_eq!(
            epochs.retirement_deadline(),
            Some(now(4)),
            "an urgent rotation does not wait for lagging nodes"
        );
        epochs.retire(now(4), first).expect("retires");
        assert!(!epochs.is_urgent());
        assert!(matches!(
            epochs.due_action(now(4)),
            EpochAction::Wait { .. }
        ));
    }

    #[test]
    fn eviction_while_staging_a_key_epoch_expedites_and_repeats_the_rotation() {
        let mut epochs = epochs();
        let (first, second) = (epochs.current(), epoch(0, 2).name);
        epochs
            .stage(now(0), first, epoch(0, 2), RotationReason::Operator)
            .expect("stages");
        epochs.mark_compromised();
        assert_eq!(epochs.due_action(now(2)), EpochAction::Activate(second));
        epochs
            .activate(now(2), second, Readiness::Deadline)
            .expect("activates");
        epochs.retire(now(4), first).expect("retires");
        assert_eq!(
            epochs.due_action(now(4)),
            EpochAction::Stage(RotationReason::Eviction)
        );
    }

    #[test]
    fn next_epoch_needs_next_number_and_fresh_secrets() {
        let mut epochs = epochs();
        let first = epochs.current();
        let mut stage = |next| {
            epochs
                .stage(now(1), first, next, RotationReason::Operator)
                .expect_err("must be rejected")
        };
        for (incarnation, number) in [(0, 1), (0, 3), (1, 2)] {
            let error = stage(epoch(incarnation, number));
            assert!(matches!(error, EpochError::NotNext { .. }), "{error}");
        }
        let mut next = epoch(0, 2);
        next.secrets.gossip = epoch(0, 1).secrets.data.clone();
        assert!(matches!(stage(next), EpochError::ReusedSecret { .. }));
        let mut next = epoch(0, 2);
        next.secrets.gossip = next.secrets.data.clone();
        assert!(matches!(stage(next), EpochError::SameSecrets { .. }));
    }

    #[test]
    fn backup_restore_starts_a_key_epoch_of_the_next_cluster_incarnation() {
        let mut epochs = epochs();
        let first = epochs.current();
        epochs
            .stage(now(0), first, epoch(0, 2), RotationReason::Operator)
            .expect("stages");
        assert!(
            epochs.restore(now(1), epoch(1, 2)).is_err(),
            "an epoch number cannot be reused"
        );
        epochs.restore(now(1), epoch(1, 3)).expect("restored");
        assert_eq!(epochs.current(), epoch(1, 3).name);
        assert!(epochs.secrets(epoch(0, 2).name).is_err());
        assert_eq!(epochs.find_inconsistency(), None);
        epochs.retire(now(61), first).expect("retires");
        assert_eq!(epochs.find_inconsistency(), None);
    }

    #[test]
    fn restore_ends_urgent_rotation_if_it_drops_the_compromised_epochs() {
        let mut epochs = epochs();
        let (first, second) = (epochs.current(), epoch(0, 2).name);
        epochs.mark_compromised();
        epochs
            .stage(now(0), first, epoch(0, 2), RotationReason::Eviction)
            .expect("stages");
        epochs
            .activate(now(0), second, Readiness::All)
            .expect("activates");
        epochs.restore(now(1), epoch(1, 3)).expect("restored");
        assert!(!epochs.is_urgent());
        assert_eq!(epochs.find_inconsistency(), None);
    }

    #[test]
    fn rotation_interval_must_be_between_10_minutes_and_7_days() {
        let policy = |minutes: u64| RotationPolicy {
            interval: Duration::from_secs(minutes * 60),
            ..RotationPolicy::default()
        };
        assert!(policy(9).check().is_err());
        assert!(policy(10).check().is_ok());
        assert!(policy(7 * 24 * 60).check().is_ok());
        assert!(policy(7 * 24 * 60 + 1).check().is_err());
        let slow = RotationPolicy {
            grace: Duration::from_secs(600),
            ..policy(10)
        };
        assert!(matches!(slow.check(), Err(EpochError::TooSlow { .. })));
    }

    #[test]
    fn secrets_are_not_printed() {
        assert!(!format!("{:?}", epochs()).contains("[1"), "{:?}", epochs());
    }
}
