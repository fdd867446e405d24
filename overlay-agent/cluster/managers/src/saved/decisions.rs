//! Decides how the leader continues after an attempt to save. This module has no I/O and no clock.

use overlay_control::member::CommandProposalError;

use super::SaveError;

/// The progress of the saved state, which determines where the leader records the next command.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) enum Phase {
    /// Commands go to the journal, if the store has a copy.
    #[default]
    Current,
    /// An attempt to save has begun. The next holder of the lock finds this phase only if the attempt's
    /// caller has given up. The write can then still take effect.
    Writing,
    /// The last attempt has failed.
    Deferred,
}

impl Phase {
    /// `result` has passed [`classify_denial`].
    pub const fn after(result: &Result<(), SaveError>) -> Self {
        match result {
            // After these errors, the cluster runs without a copy.
            Ok(()) | Err(SaveError::Denied(_) | SaveError::TooLarge(_)) => Self::Current,
            Err(_) => Self::Deferred,
        }
    }

    /// Returns whether commands go to the intent log until the leader has written a new snapshot.
    pub const fn needs_catch_up(self) -> bool {
        matches!(self, Self::Writing | Self::Deferred)
    }
}

/// The treatment of joins and leases while the saved state cannot be written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Fallback {
    IntentLog,
    Refusal,
}

impl Fallback {
    /// A manager of release 0.7 would ignore the intent log.
    pub const fn new(is_intent_log_full: bool, has_old_manager: bool) -> Self {
        match is_intent_log_full || has_old_manager {
            true => Self::Refusal,
            false => Self::IntentLog,
        }
    }

    /// Returns whether the leader gives the saved state up after `error` has prevented a snapshot. A quota
    /// would otherwise stop all joins.
    pub const fn must_clear(self, error: &SaveError) -> bool {
        matches!((self, error), (Self::Refusal, SaveError::Denied(_)))
    }

    /// Returns the error that the leader reports.
    pub fn classify(self, error: SaveError) -> SaveError {
        match (self, error) {
            (Self::IntentLog, SaveError::Unavailable(cause)) => SaveError::Deferred(cause),
            (_, error) => error,
        }
    }
}

/// Treats a denial as an outage if the store has a copy, because a takeover from that copy would lack
/// the unsaved leases.
pub(super) fn classify_denial(error: SaveError, has_copy: bool) -> SaveError {
    match error {
        SaveError::Denied(cause) if has_copy => SaveError::Unavailable(cause),
        error => error,
    }
}

/// Returns whether the saved state is newer than the leader's, or `None` if `result` does not show that.
pub(super) const fn supersession<T>(result: &Result<T, SaveError>) -> Option<bool> {
    match result {
        Ok(_) => Some(false),
        Err(SaveError::Superseded) => Some(true),
        Err(_) => None,
    }
}

/// Returns how many commands a proposal has applied, or `None` if the log may still commit it.
pub(super) const fn applied_commands<T>(result: &Result<T, CommandProposalError>) -> Option<u64> {
    match result {
        Ok(_) => Some(1),
        Err(CommandProposalError::Log(_)) => Some(0),
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn denied() -> SaveError {
        SaveError::Denied("no quota".into())
    }

    fn unavailable() -> SaveError {
        SaveError::Unavailable("no quota".into())
    }

    #[test]
    fn only_a_success_or_a_store_without_a_copy_needs_no_catch_up() {
        for (error, has_copy, expected) in [
            (denied(), false, Phase::Current),
            (SaveError::TooLarge(1), false, Phase::Current),
            (denied(), true, Phase::Deferred),
            (unavailable(), false, Phase::Deferred),
            (SaveError::Conflict, true, Phase::Deferred),
            (SaveError::Superseded, true, Phase::Deferred),
        ] {
            let result = Err(classify_denial(error, has_copy));
            assert_eq!(Phase::after(&result), expected, "{result:?}");
        }
        assert!(!Phase::after(&Ok(())).needs_catch_up());
        assert!(Phase::Writing.needs_catch_up() && Phase::Deferred.needs_catch_up());
    }

    #[test]
    fn outage_counts_as_deferred_only_while_joins_continue() {
        for (is_full, has_old_manager, expected) in [
            (false, false, SaveError::Deferred("no quota".into())),
            (true, false, unavailable()),
            (false, true, unavailable()),
        ] {
            let fallback = Fallback::new(is_full, has_old_manager);
            assert_eq!(fallback.classify(unavailable()), expected);
            assert_eq!(fallback.classify(denied()), denied());
        }
    }

    #[test]
    fn copy_is_cleared_only_if_a_denial_would_stop_joins() {
        assert!(Fallback::Refusal.must_clear(&denied()));
        assert!(!Fallback::Refusal.must_clear(&unavailable()));
        assert!(!Fallback::IntentLog.must_clear(&denied()));
    }

    #[test]
    fn failed_request_shows_neither_the_saved_version_nor_a_commit() {
        let results = [Ok(()), Err(SaveError::Superseded), Err(unavailable())];
        assert_eq!(
            results.each_ref().map(supersession),
            [Some(false), Some(true), None]
        );
        let results = [Ok(()), Err(CommandProposalError::Store("down".into()))];
        assert_eq!(results.each_ref().map(applied_commands), [Some(1), None]);
    }
}
