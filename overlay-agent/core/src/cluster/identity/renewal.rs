//! When a node renews its certificate, and a cluster its root.

use std::time::Duration;

use sha2::{Digest as _, Sha256};

use super::{
    Role,
    certificate::{self, CertificateError, CertificateIdentity},
    trust::{RootCertificate, TrustBundle},
};
use crate::{cluster::id::NodeId, time::Timestamp};

/// The time over which the nodes of a cluster spread their renewals after the root has changed.
pub const CROSSOVER: Duration = Duration::from_secs(60 * 60);

/// Longest time between two attempts.
pub const LONGEST_RETRY: Duration = Duration::from_secs(10 * 60);

/// The next step of a node for its certificate.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Renewal {
    /// Do nothing before this time.
    At(Timestamp),
    /// Renew the certificate now, over a connection that it authenticates.
    Due,
    /// Renew the certificate now, with the service for expired ones.
    Expired,
    /// The certificate cannot be renewed, because every manager would refuse it.
    Refused(CertificateError),
}

/// Decides about the node's own certificate `der`. `role` is the node's role in the roster.
///
/// A node renews its certificate at once when its role has changed. A manager also does when the
/// root has changed: join tokens name the new root, so a joining node refuses a manager that shows
/// the old one. The other nodes renew within [`CROSSOVER`] after a change of the root.
pub fn decide(der: &[u8], role: Role, trust: &TrustBundle, now: Timestamp) -> Renewal {
    let own = match certificate::verify(der, trust, now) {
        Ok(own) => own,
        Err(CertificateError::Expired { .. }) => return Renewal::Expired,
        Err(error) => return Renewal::Refused(error),
    };
    let follows =
        own.role == role && (role == Role::Worker || own.issuer == trust.issuer().digest());
    let after = renew_after(&own, trust);
    if follows && now < after {
        Renewal::At(after)
    } else {
        Renewal::Due
    }
}

/// The delay after the `failures`-th failure in a row, which about doubles each time. The random
/// number spreads nodes that failed together.
pub fn retry_after(failures: u32, random: u32) -> Duration {
    let longest = LONGEST_RETRY.min(Duration::from_secs(1 << failures.min(10)));
    let half = longest / 2;
    half + half.mul_f64(f64::from(random) / f64::from(u32::MAX))
}

/// The time from which the owner renews its certificate and tries until it succeeds.
///
/// It is after two thirds of the lifetime and up to a twelfth more. Each node has its own share of
/// that twelfth, so that nodes that joined together do not renew together. A quarter of the
/// lifetime remains for attempts. After a change of the root the time is within [`CROSSOVER`].
pub fn renew_after(own: &CertificateIdentity, trust: &TrustBundle) -> Timestamp {
    let lifetime = own.not_after.since(own.not_before);
    let regular = own
        .not_before
        .saturating_add(lifetime / 3 * 2)
        .saturating_add(share(lifetime / 12, own.node));
    if own.issuer == trust.issuer().digest() {
        return regular;
    }
    let crossover = trust
        .promoted_at()
        .saturating_add(share(CROSSOVER, own.node));
    regular.min(crossover)
}

/// The time from which managers should replace a root. It is after two thirds of the root's
/// lifetime, long before the root would shorten the certificates that it issues.
pub fn replace_after(root: &RootCertificate) -> Timestamp {
    let lifetime = root.not_after().since(root.not_before());
    root.not_before().saturating_add(lifetime / 3 * 2)
}

/// A part of `whole` that depends only on the node. The parts of all nodes are spread evenly.
fn share(whole: Duration, node: NodeId) -> Duration {
    let hash: [u8; 32] = Sha256::new()
        .chain_update(b"overlay-cluster renewal jitter v1")
        .chain_update(node.as_bytes())
        .finalize()
        .into();
    let (first, _) = hash.split_first_chunk::<4>().expect("a hash has 32 bytes");
    let millis = (whole.as_millis() * u128::from(u32::from_be_bytes(*first))) >> 32;
    Duration::from_millis(u64::try_from(millis).unwrap_or(u64::MAX))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::identity::testing::{DAY, NOW, Pki};

    #[test]
    fn nodes_renew_between_two_thirds_and_three_quarters_each_at_its_time() {
        let pki = Pki::new(1);
        let mut times = Vec::new();
        for seed in 0..200 {
            let own = pki.identity(&pki.node_key(seed));
            let after = renew_after(&own, &pki.trust);
            assert_eq!(after, renew_after(&own, &pki.trust));
            times.push(after.since(NOW).as_secs_f64() / DAY.as_secs_f64());
        }
        times.sort_by(f64::total_cmp);
        assert!(times[0] > 59.9 && times[0] < 60.5, "{times:?}");
        assert!(times[199] > 67.0 && times[199] < 67.6, "{times:?}");
        let middle = times[100];
        assert!(middle > 62.5 && middle < 65.0, "{middle}");
    }

    #[test]
    fn a_root_is_replaced_years_before_its_end() {
        let pki = Pki::new(1);
        let root = pki.authority.root();
        let remains = root.not_after().since(replace_after(root));
        assert!(remains > 1216 * DAY && remains < 1217 * DAY, "{remains:?}");
    }

    #[test]
    fn a_new_root_is_followed_within_the_hour_and_puts_nothing_off() {
        let mut pki = Pki::new(2);
        let own = pki.identity(&pki.node_key(9));
        let regular = renew_after(&own, &pki.trust);
        let next = pki.next_authority(3);
        pki.trust.introduce(next.root().clone()).expect("trusted");
        assert_eq!(renew_after(&own, &pki.trust), regular);
        let promoted_at = |promoted| {
            let mut trust = pki.trust.clone();
            trust
                .promote(next.root().digest(), promoted)
                .expect("known");
            renew_after(&own, &trust)
        };
        let promoted = NOW.saturating_add(DAY);
        let after = promoted_at(promoted);
        assert!(after >= promoted && after < promoted.saturating_add(CROSSOVER));
        assert_eq!(promoted_at(regular.saturating_add(DAY)), regular);
    }

    #[test]
    fn a_good_certificate_waits_and_an_expired_one_is_renewed_elsewhere() {
        let pki = Pki::new(4);
        let key = pki.node_key(1);
        let der = pki.issue(&key, Role::Worker);
        let at = |now| decide(&der, Role::Worker, &pki.trust, now);
        let after = renew_after(&pki.identity(&key), &pki.trust);
        assert_eq!(at(NOW), Renewal::At(after));
        assert_eq!(at(after), Renewal::Due);
        assert_eq!(at(NOW.saturating_add(91 * DAY)), Renewal::Expired);
        assert!(matches!(
            at(NOW.saturating_sub(DAY)),
            Renewal::Refused(CertificateError::ClockBehind { .. })
        ));
        let other = Pki::new(5).trust;
        assert!(matches!(
            decide(&der, Role::Worker, &other, NOW),
            Renewal::Refused(CertificateError::UnknownIssuer { .. })
        ));
    }

    #[test]
    fn a_new_role_is_followed_at_once_and_a_new_root_by_managers() {
        let mut pki = Pki::new(6);
        let key = pki.node_key(1);
        let [worker, manager] = Role::ALL.map(|role| (role, pki.issue(&key, role)));
        assert_eq!(
            decide(&worker.1, Role::Manager, &pki.trust, NOW),
            Renewal::Due
        );
        assert_eq!(
            decide(&manager.1, Role::Worker, &pki.trust, NOW),
            Renewal::Due
        );
        let next = pki.next_authority(7);
        pki.trust.introduce(next.root().clone()).expect("trusted");
        let root = next.root().digest();
        pki.trust.promote(root, NOW).expect("known");
        let decide = |(role, der): &(Role, Vec<u8>)| decide(der, *role, &pki.trust, NOW);
        assert_eq!(decide(&manager), Renewal::Due);
        assert!(matches!(decide(&worker), Renewal::At(at) if at < NOW.saturating_add(CROSSOVER)));
    }

    #[test]
    fn retries_come_later_and_later_and_not_all_at_once() {
        let secs = |failures, random| retry_after(failures, random).as_secs_f64();
        assert!(secs(1, 0) >= 1.0 && secs(1, u32::MAX) <= 2.0);
        assert!(secs(5, 0) < secs(5, u32::MAX));
        for failures in 1..100 {
            assert!(secs(failures, 0) >= secs(failures - 1, 0));
            assert!(retry_after(failures, u32::MAX) <= LONGEST_RETRY);
        }
        assert!(secs(100, 0) >= 300.0);
    }
}
