//! Decides when a node renews its certificate and when the cluster replaces its root CA.

use std::time::Duration;

use overlay_primitives::time::Timestamp;
use sha2::{Digest as _, Sha256};

use super::{
    Role,
    certificate::{self, CertificateError, CertificateIdentity},
    trust::{RootCertificate, TrustBundle},
};
use crate::id::NodeId;

/// The period over which nodes spread their certificate renewals after a new root CA starts
/// issuing.
pub const ROOT_CHANGE_RENEWAL_WINDOW: Duration = Duration::from_secs(60 * 60);

/// Maximum delay between two renewal attempts.
pub const MAX_RETRY_DELAY: Duration = Duration::from_secs(10 * 60);

/// The action that a node must take for its own certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RenewalDecision {
    /// No renewal is needed before this time.
    At(Timestamp),
    /// Renew now, over a connection authenticated with the current certificate.
    Due,
    /// The certificate has expired. Renew it now through the renewal service for expired
    /// certificates.
    Expired,
    /// The certificate cannot be renewed, because every manager would reject it.
    Invalid(CertificateError),
}

/// Decides whether this node must renew its certificate `der`. `role` is the node's role in the
/// member list.
///
/// A node renews immediately if its role has changed, or if its root is no longer trusted. A manager
/// also renews immediately if the issuing root has changed, because join tokens pin the new root and
/// joining nodes would reject the old certificate. Workers renew within
/// [`ROOT_CHANGE_RENEWAL_WINDOW`] of a root change.
pub fn decide(der: &[u8], role: Role, trust: &TrustBundle, now: Timestamp) -> RenewalDecision {
    let identity = match certificate::verify_member(der, trust, now) {
        Ok(identity) => identity,
        Err(CertificateError::Expired { .. }) => return RenewalDecision::Expired,
        Err(error) => return RenewalDecision::Invalid(error),
    };
    let is_current = identity.role == role
        && (identity.issuer)
            .is_some_and(|it| role == Role::Worker || it == trust.issuer().digest());
    let after = renew_after(&identity, trust);
    if is_current && now < after {
        RenewalDecision::At(after)
    } else {
        RenewalDecision::Due
    }
}

/// Returns the delay before the next attempt after `failures` consecutive failures.
///
/// The delay grows exponentially. `random` adds jitter, so that nodes that failed together do not
/// retry together.
pub fn retry_after(failures: u32, random: u32) -> Duration {
    let max_delay = MAX_RETRY_DELAY.min(Duration::from_secs(1 << failures.min(10)));
    let half = max_delay / 2;
    half + half.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

/// Returns the time at which a node starts trying to renew its certificate.
///
/// Renewal starts after two thirds of the lifetime plus a per-node offset of up to one twelfth. The
/// offset keeps nodes that joined together from renewing together. At least a quarter of the
/// lifetime remains for retries. If the issuing root has changed, renewal starts within
/// [`ROOT_CHANGE_RENEWAL_WINDOW`] of the change.
pub fn renew_after(identity: &CertificateIdentity, trust: &TrustBundle) -> Timestamp {
    let lifetime = identity.not_after.since(identity.not_before);
    let regular = identity
        .not_before
        .saturating_add(lifetime / 3 * 2)
        .saturating_add(node_jitter(lifetime / 12, identity.node));
    if identity.issuer == Some(trust.issuer().digest()) {
        return regular;
    }
    let crossover = trust
        .promoted_at()
        .saturating_add(node_jitter(ROOT_CHANGE_RENEWAL_WINDOW, identity.node));
    regular.min(crossover)
}

/// Returns the time at which managers should replace a root CA: after two thirds of its lifetime.
/// This is long before the root's expiry would shorten the certificates that it issues.
pub fn replace_after(root: &RootCertificate) -> Timestamp {
    let lifetime = root.not_after().since(root.not_before());
    root.not_before().saturating_add(lifetime / 3 * 2)
}

/// Returns an offset within `window` that is derived from the node id. The offsets of different
/// nodes are uniformly distributed.
fn node_jitter(window: Duration, node: NodeId) -> Duration {
    let hash: [u8; 32] = Sha256::new()
        .chain_update(b"overlay-cluster renewal jitter v1")
        .chain_update(node.as_bytes())
        .finalize()
        .into();
    let (first, _) = hash.split_first_chunk::<4>().expect("a hash has 32 bytes");
    let millis = (window.as_millis() * u128::from(u32::from_be_bytes(*first))) >> 32;
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::identity::testing::{DAY, NOW, Pki};

    #[test]
    fn renewals_spread_between_two_thirds_and_three_quarters_of_lifetime() {
        let pki = Pki::new(1);
        let mut times = Vec::new();
        for seed in 0..200 {
            let identity = pki.identity(&pki.node_key(seed));
            let after = renew_after(&identity, &pki.trust);
            assert_eq!(after, renew_after(&identity, &pki.trust));
            times.push(after.since(NOW).as_secs_f64() / DAY.as_secs_f64());
        }
        times.sort_by(f64::total_cmp);
        assert!(times[0] > 59.9 && times[0] < 60.5, "{times:?}");
        assert!(times[199] > 67.0 && times[199] < 67.6, "{times:?}");
        let middle = times[100];
        assert!(middle > 62.5 && middle < 65.0, "{middle}");
    }

    #[test]
    fn root_is_replaced_years_before_expiry() {
        let pki = Pki::new(1);
        let root = pki.authority.root();
        let remains = root.not_after().since(replace_after(root));
        assert!(remains > 1216 * DAY && remains < 1217 * DAY, "{remains:?}");
    }

    #[test]
    fn root_change_triggers_renewal_within_an_hour_and_never_delays_it() {
        let mut pki = Pki::new(2);
        let identity = pki.identity(&pki.node_key(9));
        let regular = renew_after(&identity, &pki.trust);
        let next = pki.next_authority(3);
        pki.trust.introduce(next.root().clone()).expect("trusted");
        assert_eq!(renew_after(&identity, &pki.trust), regular);
        let promoted_at = |promoted| {
            let mut trust = pki.trust.clone();
            trust
                .promote(next.root().digest(), promoted)
                .expect("known");
            renew_after(&identity, &trust)
        };
        let promoted = NOW.saturating_add(DAY);
        let after = promoted_at(promoted);
        assert!(after >= promoted && after < promoted.saturating_add(ROOT_CHANGE_RENEWAL_WINDOW));
        assert_eq!(promoted_at(regular.saturating_add(DAY)), regular);
    }

    #[test]
    fn renewal_check_distinguishes_valid_due_expired_and_invalid_certificates() {
        let pki = Pki::new(4);
        let key = pki.node_key(1);
        let der = pki.issue(&key, Role::Worker);
        let at = |now| decide(&der, Role::Worker, &pki.trust, now);
        let after = renew_after(&pki.identity(&key), &pki.trust);
        assert_eq!(at(NOW), RenewalDecision::At(after));
        assert_eq!(at(after), RenewalDecision::Due);
        assert_eq!(at(NOW.saturating_add(91 * DAY)), RenewalDecision::Expired);
        assert!(matches!(
            at(NOW.saturating_sub(DAY)),
            RenewalDecision::Invalid(CertificateError::NotYetValid { .. })
        ));
        let other = Pki::new(5).trust;
        let untrusted = |now| decide(&der, Role::Worker, &other, now);
        assert_eq!(untrusted(NOW), RenewalDecision::Due);
        assert_eq!(
            untrusted(NOW.saturating_add(91 * DAY)),
            RenewalDecision::Expired
        );
    }

    #[test]
    fn renewal_is_due_on_role_change_and_for_managers_on_root_ca_change() {
        let mut pki = Pki::new(6);
        let key = pki.node_key(1);
        let [worker, manager] = Role::ALL.map(|role| (role, pki.issue(&key, role)));
        assert_eq!(
            decide(&worker.1, Role::Manager, &pki.trust, NOW),
            RenewalDecision::Due
        );
        assert_eq!(
            decide(&manager.1, Role::Worker, &pki.trust, NOW),
            RenewalDecision::Due
        );
        let next = pki.next_authority(7);
        pki.trust.introduce(next.root().clone()).expect("trusted");
        let root = next.root().digest();
        pki.trust.promote(root, NOW).expect("known");
        let decide = |(role, der): &(Role, Vec<u8>)| decide(der, *role, &pki.trust, NOW);
        assert_eq!(decide(&manager), RenewalDecision::Due);
        assert!(
            matches!(decide(&worker), RenewalDecision::At(at) if at < NOW.saturating_add(ROOT_CHANGE_RENEWAL_WINDOW))
        );
    }

    #[test]
    fn retries_back_off_with_jitter() {
        let secs = |failures, random| retry_after(failures, random).as_secs_f64();
        assert!(secs(1, 0) >= 1.0 && secs(1, u32::MAX) <= 2.0);
        assert!(secs(5, 0) < secs(5, u32::MAX));
        for failures in 1..100 {
            assert!(secs(failures, 0) >= secs(failures - 1, 0));
            assert!(retry_after(failures, u32::MAX) <= MAX_RETRY_DELAY);
        }
        assert!(secs(100, 0) >= 300.0);
    }
}
