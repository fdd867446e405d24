//! The root CAs in the cluster state. Their private keys are replicated too, so that every manager
//! can issue certificates.
//!
//! A CA rotation has three steps: introduce the new root, promote it, and retire the old root (see
//! [`crate::identity::trust`]). Each step is a compare-and-set on the currently issuing
//! root.

use std::{collections::BTreeMap, time::Duration};

use overlay_primitives::{diagnostic::REMEDY, secret::Secret, time::Timestamp};
use serde::{Deserialize, Serialize};

use crate::{
    id::ClusterId,
    identity::{
        authority::{Authority, AuthorityError},
        renewal::{ROOT_CHANGE_RENEWAL_WINDOW, replace_after},
        trust::{MAX_ROOTS, RootDigest, TrustBundle, TrustError},
    },
};

/// A step of a CA rotation that must wait until the nodes have had time to apply the previous step.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum RootStep {
    Promoted,
    Retired,
}

impl std::fmt::Display for RootStep {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(match self {
            Self::Promoted => "promoted",
            Self::Retired => "retired",
        })
    }
}

/// The reason why a step of a CA rotation was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
pub enum RootRotationError {
    /// The compare-and-set failed, because another command changed the issuing root first.
    #[error(
        "the issuing root CA has changed: the command expected {expected}, but the current one \
         is {found}{REMEDY}check the cluster state and try again"
    )]
    IssuerChanged {
        expected: RootDigest,
        found: RootDigest,
    },
    /// The root belongs to another cluster.
    #[error(
        "root CA {root} belongs to cluster {theirs}, not to cluster {ours}{REMEDY}create a root \
         CA for this cluster"
    )]
    Foreign {
        root: RootDigest,
        theirs: ClusterId,
        ours: ClusterId,
    },
    /// The cluster already trusts [`MAX_ROOTS`] roots.
    #[error(
        "the cluster already trusts the maximum of {MAX_ROOTS} root CAs{REMEDY}retire one of \
         them first"
    )]
    Full,
    /// The root CA is not among the trusted roots.
    #[error("root CA {root} is not trusted{REMEDY}add it to the trusted root CAs first")]
    Unknown { root: RootDigest },
    /// The root currently issues certificates, so it cannot be retired.
    #[error(
        "cannot retire root CA {root}, because it issues the certificates of this \
         cluster{REMEDY}promote another root CA first"
    )]
    ActiveIssuer { root: RootDigest },
    /// The previous step is too recent. Some nodes may not trust the new root yet, or may not have
    /// a certificate from it.
    #[error(
        "root CA {root} cannot be {what} before {due}, because the nodes need time to apply the \
         previous step of the CA rotation{REMEDY}run `overlay ca rotate` again after that time"
    )]
    TooEarly {
        root: RootDigest,
        what: RootStep,
        due: Timestamp,
    },
    /// The root has expired, or is not valid yet.
    #[error(
        "root CA {root} is valid from {begins} to {ends}, but the time in the Raft log is \
         {now}{REMEDY}correct the clock and create a new root CA"
    )]
    OutsideValidity {
        root: RootDigest,
        begins: Timestamp,
        ends: Timestamp,
        now: Timestamp,
    },
}

impl From<TrustError> for RootRotationError {
    fn from(error: TrustError) -> Self {
        match error {
            TrustError::ForeignRoot { root, theirs, ours } => Self::Foreign { root, theirs, ours },
            TrustError::Unknown { root } => Self::Unknown { root },
            TrustError::ActiveIssuer { root } => Self::ActiveIssuer { root },
            TrustError::Full | TrustError::Root(_) | TrustError::CorruptBundle { .. } => Self::Full,
        }
    }
}

/// The next step of an automatic CA rotation, which the leader must propose.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RootAction {
    /// Generate and introduce a new root, because the issuing root has passed two thirds of its
    /// lifetime.
    Introduce,
    /// Switch certificate issuance to this root CA.
    Promote(RootDigest),
    /// Stop trusting this root CA.
    Retire(RootDigest),
}

/// The private key of a trusted root, and the time at which the root was introduced.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
struct RootKey {
    key: Secret,
    introduced: Timestamp,
}

/// The cluster's trusted root certificates and their private keys.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Authorities {
    trust: TrustBundle,
    keys: BTreeMap<RootDigest, RootKey>,
}

impl Authorities {
    /// Minimum time between two rotation steps, which lets the nodes apply the first step. A forced
    /// step ignores it.
    pub const MIN_STEP_INTERVAL: Duration = ROOT_CHANGE_RENEWAL_WINDOW;
    /// Time from introducing a root to promoting it in an automatic rotation.
    pub const PROMOTE_AFTER: Duration = Duration::from_secs(7 * 24 * 3600);
    /// Time from promoting a root to retiring the old root in an automatic rotation. With the
    /// default validity, all certificates from the old root have expired by then.
    pub const RETIRE_AFTER: Duration = Duration::from_secs(100 * 24 * 3600);

    /// Creates the CA state of a new cluster, with `authority` as its only root.
    pub fn new(
        cluster: ClusterId,
        authority: &Authority,
        now: Timestamp,
    ) -> Result<Self, RootRotationError> {
        let root = authority.root();
        if root.cluster() != cluster {
            return Err(RootRotationError::Foreign {
                root: root.digest(),
                theirs: root.cluster(),
                ours: cluster,
            });
        }
        check_validity(authority, now)?;
        Ok(Self {
            trust: TrustBundle::new(root.clone()),
            keys: BTreeMap::from([(root.digest(), root_key(authority, now))]),
        })
    }

    pub const fn trust(&self) -> &TrustBundle {
        &self.trust
    }

    /// Returns the CA that currently issues certificates.
    pub fn issuer(&self) -> Result<Authority, AuthorityError> {
        self.authority(self.trust.issuer().digest())
    }

    fn authority(&self, root: RootDigest) -> Result<Authority, AuthorityError> {
        match (self.keys.get(&root), self.trust.get(root)) {
            (Some(entry), Some(trusted)) => Authority::restore(&entry.key, trusted.clone()),
            _ => Err(AuthorityError::KeyMismatch { root }),
        }
    }

    /// Adds a trusted root and its private key. Does nothing if the root is already trusted.
    pub fn introduce(
        &mut self,
        expected: RootDigest,
        authority: &Authority,
        now: Timestamp,
    ) -> Result<(), RootRotationError> {
        self.check_expected(expected)?;
        check_validity(authority, now)?;
        let root = authority.root();
        self.trust.introduce(root.clone())?;
        self.keys
            .entry(root.digest())
            .or_insert_with(|| root_key(authority, now));
        Ok(())
    }

    /// Checks that `root` may become the issuing root at the time `now`.
    pub fn check_promote(
        &self,
        expected: RootDigest,
        root: RootDigest,
        force: bool,
        now: Timestamp,
    ) -> Result<(), RootRotationError> {
        self.check_expected(expected)?;
        let authority = self
            .authority(root)
            .map_err(|_| RootRotationError::Unknown { root })?;
        check_validity(&authority, now)?;
        let introduced = self.keys.get(&root).map_or(now, |entry| entry.introduced);
        check_step_interval(root, RootStep::Promoted, introduced, force, now)
    }

    pub fn promote(
        &mut self,
        expected: RootDigest,
        root: RootDigest,
        force: bool,
        now: Timestamp,
    ) -> Result<(), RootRotationError> {
        self.check_promote(expected, root, force, now)?;
        Ok(self.trust.promote(root, now)?)
    }

    /// Removes a trusted root and deletes its private key.
    pub fn retire(
        &mut self,
        expected: RootDigest,
        root: RootDigest,
        force: bool,
        now: Timestamp,
    ) -> Result<(), RootRotationError> {
        self.check_expected(expected)?;
        // Try the step on a copy first. If it can never succeed, report that reason instead of a
        // time to wait.
        self.trust.clone().retire(root)?;
        check_step_interval(
            root,
            RootStep::Retired,
            self.trust.promoted_at(),
            force,
            now,
        )?;
        self.trust.retire(root)?;
        self.keys.remove(&root);
        Ok(())
    }

    /// Returns the root that was introduced last. The times of introduction cannot show that, because
    /// two roots may share one second.
    pub fn newest_root(&self) -> RootDigest {
        let newest = self.trust.roots().last();
        newest.unwrap_or_else(|| self.trust.issuer()).digest()
    }

    /// Returns the root that has been introduced but not yet promoted, and the time of its
    /// introduction.
    pub fn pending_root(&self) -> Option<(RootDigest, Timestamp)> {
        let root = self.newest_root();
        let introduced = self.keys.get(&root)?.introduced;
        let is_pending =
            root != self.trust.issuer().digest() && introduced >= self.trust.promoted_at();
        is_pending.then_some((root, introduced))
    }

    /// Like [`Self::pending_root`], but omits the root of the automatic rotation. That is the first
    /// root to be introduced after the issuer has become due for replacement.
    pub fn requested_root(&self) -> Option<(RootDigest, Timestamp)> {
        let (root, introduced) = self.pending_root()?;
        let due = replace_after(self.trust.issuer());
        let mut others = self.keys.iter().filter(|(other, _)| **other != root);
        let is_requested = introduced < due || others.any(|(_, it)| it.introduced >= due);
        is_requested.then_some((root, introduced))
    }

    /// Returns the step of the automatic CA rotation that is due at `now`, if any.
    pub fn due_action(&self, now: Timestamp) -> Option<RootAction> {
        let issuer = self.trust.issuer();
        if let Some((newest, introduced)) = self.pending_root() {
            let promote = now >= introduced.saturating_add(Self::PROMOTE_AFTER);
            return promote.then_some(RootAction::Promote(newest));
        }
        if now >= replace_after(issuer) && self.trust.roots().len() < MAX_ROOTS {
            return Some(RootAction::Introduce);
        }
        let old = self
            .trust
            .roots()
            .iter()
            .find(|root| root.digest() != issuer.digest())?;
        let retire = now >= self.trust.promoted_at().saturating_add(Self::RETIRE_AFTER);
        retire.then_some(RootAction::Retire(old.digest()))
    }

    fn check_expected(&self, expected: RootDigest) -> Result<(), RootRotationError> {
        let found = self.trust.issuer().digest();
        if found == expected {
            Ok(())
        } else {
            Err(RootRotationError::IssuerChanged { expected, found })
        }
    }

    /// Checks that the roots belong to `cluster` and that each has a matching private key. Returns
    /// a description of the first violation.
    pub fn find_inconsistency(&self, cluster: ClusterId) -> Option<String> {
        if self.trust.cluster() != cluster {
            return Some(format!(
                "the root CAs belong to cluster {}",
                self.trust.cluster()
            ));
        }
        if self.keys.len() != self.trust.roots().len() {
            return Some("the number of CA keys differs from the number of root CAs".into());
        }
        let mut roots = self.trust.roots().iter();
        roots.find_map(|root| Some(self.authority(root.digest()).err()?.to_string()))
    }
}

fn root_key(authority: &Authority, now: Timestamp) -> RootKey {
    RootKey {
        key: authority.key(),
        introduced: now,
    }
}

fn check_validity(authority: &Authority, now: Timestamp) -> Result<(), RootRotationError> {
    let root = authority.root();
    let (begins, ends) = (root.not_before(), root.not_after());
    if now < begins || now >= ends {
        return Err(RootRotationError::OutsideValidity {
            root: root.digest(),
            begins,
            ends,
            now,
        });
    }
    Ok(())
}

fn check_step_interval(
    root: RootDigest,
    what: RootStep,
    since: Timestamp,
    force: bool,
    now: Timestamp,
) -> Result<(), RootRotationError> {
    let due = since.saturating_add(Authorities::MIN_STEP_INTERVAL);
    if force || now >= due {
        Ok(())
    } else {
        Err(RootRotationError::TooEarly { root, what, due })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        identity::{authority::Validity, certificate, revocation},
        member::Role,
        member_list::MemberListError,
        replicated::{
            command::Command,
            error::LogCommandError,
            fixtures::{CLUSTER, apply, authority, initial_state, join, key, node, now, tokens},
            issue::IssueError,
            state::{ClusterState, LogState},
            view::{ClusterView, ViewUpdate, ViewUpdateError},
        },
    };

    const STEP_INTERVAL_SECS: u64 = Authorities::MIN_STEP_INTERVAL.as_secs();

    fn root(n: u8) -> RootDigest {
        authority(n).root().digest()
    }

    fn cluster(state: &LogState) -> &ClusterState {
        state.cluster().expect("a cluster")
    }

    fn introduce(expected: u8, n: u8) -> Command {
        Command::IntroduceRoot {
            expected: root(expected),
            authority: Box::new(authority(n)),
        }
    }

    fn promote(expected: u8, n: u8, force: bool) -> Command {
        Command::PromoteRoot {
            expected: root(expected),
            root: root(n),
            tokens: tokens(20 + n),
            force,
        }
    }

    fn retire(expected: u8, n: u8, force: bool) -> Command {
        Command::RetireRoot {
            expected: root(expected),
            root: root(n),
            force,
        }
    }

    fn apply_error(state: &LogState, at: u64, command: Command) -> RootRotationError {
        match state.clone().apply(now(at), command) {
            Err(LogCommandError::Authority(error)) => error,
            other => panic!("{other:?}"),
        }
    }

    fn issue(state: &LogState, n: u8, role: Role, at: u64) -> Result<Vec<u8>, IssueError> {
        use rand::{SeedableRng as _, rngs::StdRng};

        let rng = &mut StdRng::seed_from_u64(5);
        let key = *key(n).verifying_key();
        cluster(state).issue_certificate(&key, role, &Validity::default(), now(at), rng)
    }

    fn issuer(state: &LogState, der: &[u8], at: u64) -> RootDigest {
        let trust = cluster(state).trust();
        certificate::verify(der, trust, now(at))
            .expect("valid certificate")
            .issuer
            .expect("a trusted root")
    }

    fn full_view(state: &LogState) -> ClusterView {
        match cluster(state).view_update(&node(1), None) {
            Ok(ViewUpdate::Full(view)) => *view,
            other => panic!("{other:?}"),
        }
    }

    #[test]
    fn leader_promotes_a_requested_root_ca_and_replaces_the_tokens() {
        use rand::{SeedableRng as _, rngs::StdRng};

        let step = |state: &LogState, at| {
            let rng = &mut StdRng::seed_from_u64(5);
            cluster(state).next_root_step(now(at), rng).expect("keys")
        };
        let mut state = initial_state();
        let token = cluster(&state).join_token(Role::Worker);
        apply(&mut state, 11, introduce(1, 2));
        assert_eq!(step(&state, 30), None);
        let promote = step(&state, 31).expect("the promotion is due");
        apply(&mut state, 31, promote);
        assert_eq!(cluster(&state).join_token(Role::Worker).root, root(2));
        assert_ne!(
            cluster(&state).join_token(Role::Worker).secret,
            token.secret
        );
        assert_eq!(step(&state, 32), None);
    }

    #[test]
    fn root_ca_is_introduced_promoted_to_issuer_and_retired() {
        let mut state = initial_state();
        join(&mut state, 2);
        let old = issue(&state, 2, Role::Worker, 0).expect("issued");
        assert_eq!(issuer(&state, &old, 0), root(1));

        apply(&mut state, 10, introduce(1, 2));
        let der = issue(&state, 2, Role::Worker, 10).expect("issued");
        assert_eq!(
            issuer(&state, &der, 10),
            root(1),
            "the old one still issues"
        );
        assert_eq!(cluster(&state).join_token(Role::Worker).root, root(1));

        let at = 10 + STEP_INTERVAL_SECS;
        apply(&mut state, at, promote(1, 2, false));
        let der = issue(&state, 2, Role::Worker, at).expect("issued");
        assert_eq!(issuer(&state, &der, at), root(2));
        assert_eq!(issuer(&state, &old, at), root(1), "it is still trusted");
        let token = cluster(&state).join_token(Role::Manager);
        assert_eq!((token.root, token.role), (root(2), Role::Manager));
        assert_eq!(token.secret, tokens(22).manager.secret);

        let at = at + STEP_INTERVAL_SECS;
        apply(&mut state, at, retire(2, 1, false));
        let trust = cluster(&state).trust();
        assert!(certificate::verify(&old, trust, now(at)).is_err());
        assert!(certificate::verify(&der, trust, now(at)).is_ok());
        let bytes = state.encode();
        let key = authority(1).key();
        let has_key = bytes.windows(32).any(|window| window == key.expose());
        assert!(!has_key, "the key of a retired root is deleted");
    }

    #[test]
    fn root_ca_rotation_steps_check_current_issuer_and_order() {
        let mut state = initial_state();
        let expected = RootRotationError::IssuerChanged {
            expected: root(2),
            found: root(1),
        };
        assert_eq!(apply_error(&state, 0, introduce(2, 3)), expected);
        assert_eq!(apply_error(&state, 0, promote(2, 2, true)), expected);
        assert_eq!(apply_error(&state, 0, retire(2, 2, true)), expected);
        let unknown = RootRotationError::Unknown { root: root(2) };
        assert_eq!(apply_error(&state, 0, promote(1, 2, true)), unknown);
        assert_eq!(apply_error(&state, 0, retire(1, 2, true)), unknown);
        let issues = RootRotationError::ActiveIssuer { root: root(1) };
        assert_eq!(apply_error(&state, 0, retire(1, 1, true)), issues);

        apply(&mut state, 0, introduce(1, 2));
        let early = apply_error(&state, STEP_INTERVAL_SECS - 1, promote(1, 2, false));
        assert!(matches!(early, RootRotationError::TooEarly { .. }));
        assert!(early.to_string().contains("promoted"), "{early}");
        apply(&mut state, 1, promote(1, 2, true));
        let early = apply_error(&state, STEP_INTERVAL_SECS, retire(2, 1, false));
        assert!(matches!(early, RootRotationError::TooEarly { .. }));
        apply(&mut state, 2, introduce(2, 3));
        assert_eq!(
            apply_error(&state, 3, introduce(2, 4)),
            RootRotationError::Full
        );
        // Introducing the same root twice must not count towards `MAX_ROOTS`.
        apply(&mut state, 4, introduce(2, 3));
        apply(&mut state, 5, retire(2, 1, true));
    }

    #[test]
    fn foreign_or_expired_root_is_rejected() {
        use rand::{SeedableRng as _, rngs::StdRng};

        let state = initial_state();
        let make = |id: u8, at| {
            let rng = &mut StdRng::seed_from_u64(50);
            let id = ClusterId::from_bytes([id; 16]);
            let authority = Authority::generate(id, &Validity::default(), at, rng);
            Command::IntroduceRoot {
                expected: root(1),
                authority: Box::new(authority.expect("an authority")),
            }
        };
        let foreign = apply_error(&state, 0, make(9, now(0)));
        assert!(matches!(foreign, RootRotationError::Foreign { ours, .. } if ours == CLUSTER));
        for at in [
            now(0).saturating_sub(11 * 365 * Duration::from_secs(86400)),
            now(1 << 20),
        ] {
            let error = apply_error(&state, 0, make(7, at));
            assert!(matches!(error, RootRotationError::OutsideValidity { .. }));
        }
    }

    #[test]
    fn cluster_view_applies_root_ca_changes_and_rejects_foreign_roots() {
        let mut state = initial_state();
        let mut view = full_view(&state);
        apply(&mut state, 0, introduce(1, 2));
        let delta = cluster(&state).view_update(&node(1), Some(view.version));
        let delta = delta.expect("an update");
        assert!(matches!(&delta, ViewUpdate::Delta(delta) if delta.trust.is_some()));
        view.apply(delta).expect("fits");
        assert_eq!(view, full_view(&state));
        assert_eq!(view.trust.roots().len(), 2);

        let rng = &mut <rand::rngs::StdRng as rand::SeedableRng>::seed_from_u64(60);
        let id = ClusterId::from_bytes([9; 16]);
        let foreign = Authority::generate(id, &Validity::default(), now(0), rng);
        let foreign = TrustBundle::new(foreign.expect("an authority").root().clone());
        let mut forged = view.clone();
        forged.trust = foreign;
        let before = view.clone();
        let result = view.apply(ViewUpdate::Full(Box::new(forged)));
        assert!(matches!(result, Err(ViewUpdateError::ForeignRoots { .. })));
        assert_eq!(view, before);
    }

    #[test]
    fn only_members_get_certificates_in_their_current_role() {
        let mut state = initial_state();
        join(&mut state, 2);
        let other = issue(&state, 2, Role::Manager, 0);
        assert!(matches!(other, Err(IssueError::RoleChanged { .. })));
        assert!(matches!(
            issue(&state, 3, Role::Worker, 0),
            Err(IssueError::MemberList(MemberListError::Unknown(_)))
        ));
        let old = issue(&state, 2, Role::Worker, 0).expect("issued");
        apply(&mut state, 3600, Command::Leave { node: node(2) });
        assert!(matches!(
            issue(&state, 2, Role::Worker, 3600),
            Err(IssueError::MemberList(MemberListError::HasLeft { .. }))
        ));
        // After the node rejoins, its old certificate must be rejected and its new certificate
        // accepted.
        let command = Command::Join {
            token: crate::replicated::fixtures::worker_token_hash(1),
            applicant: crate::replicated::fixtures::applicant(2),
        };
        apply(&mut state, 7200, command);
        let new = issue(&state, 2, Role::Worker, 7200).expect("issued");
        let admit = |der: &[u8]| {
            let log = cluster(&state);
            let peer = certificate::verify(der, log.trust(), now(7200)).expect("valid certificate");
            revocation::admit(&peer, &|node| log.member_list().member_status(&node))
        };
        let error = admit(&old).expect_err("the certificate is from an earlier membership");
        assert!(matches!(
            error,
            revocation::MemberStatusError::EarlierMembership { .. }
        ));
        assert!(admit(&new).is_ok());
    }

    #[test]
    fn automatic_root_ca_rotation_steps_become_due_on_schedule() {
        use rand::{SeedableRng as _, rngs::StdRng};

        let days = |n: u64| now(n * 86_400);
        let mut roots = Authorities::new(CLUSTER, &authority(1), now(0)).expect("an authority");
        assert_eq!(roots.due_action(days(2000)), None);
        assert_eq!(roots.due_action(days(2434)), Some(RootAction::Introduce));
        let rng = &mut StdRng::seed_from_u64(70);
        let next = Authority::generate(CLUSTER, &Validity::default(), days(2434), rng);
        let next = next.expect("an authority");
        let digest = next.root().digest();
        roots
            .introduce(root(1), &next, days(2434))
            .expect("introduced");
        assert_eq!(roots.due_action(days(2440)), None);
        // An operator's rotation does not wait for the automatic one.
        assert_eq!(roots.requested_root(), None);
        let mut hurried = roots.clone();
        (hurried.introduce(root(1), &authority(2), days(2435))).expect("introduced");
        assert_eq!(hurried.requested_root(), Some((root(2), days(2435))));
        assert_eq!(
            roots.due_action(days(2441)),
            Some(RootAction::Promote(digest))
        );
        roots
            .promote(root(1), digest, false, days(2441))
            .expect("promoted");
        assert_eq!(roots.due_action(days(2540)), None);
        assert_eq!(
            roots.due_action(days(2541)),
            Some(RootAction::Retire(root(1)))
        );
        roots
            .retire(digest, root(1), false, days(2541))
            .expect("retired");
        assert_eq!(roots.due_action(days(4000)), None);
    }

    #[test]
    fn later_of_two_roots_from_the_same_second_is_pending() {
        for (first, second) in [(2, 3), (3, 2)] {
            let mut roots = Authorities::new(CLUSTER, &authority(1), now(0)).expect("an authority");
            for n in [first, second] {
                (roots.introduce(root(1), &authority(n), now(5))).expect("introduced");
            }
            assert_eq!(roots.pending_root(), Some((root(second), now(5))));
            (roots.promote(root(1), root(second), true, now(5))).expect("promoted");
            assert_eq!(roots.pending_root(), None);
            assert_eq!(roots.due_action(now(10 * 86_400)), None);
        }
    }

    #[test]
    fn unattended_cluster_rotates_roots_repeatedly() {
        use rand::{SeedableRng as _, rngs::StdRng};

        let mut state = initial_state();
        let rng = &mut StdRng::seed_from_u64(80);
        let (mut steps, mut issuers) = (Vec::new(), vec![root(1)]);
        // Simulate 20 years in steps of three days, because the Raft log limits how far its time
        // advances per command.
        for day in (0..7300).step_by(3) {
            let at = day * 86_400;
            apply(&mut state, at, Command::ConfirmTime);
            let command = cluster(&state)
                .next_root_step(now(at), rng)
                .expect("the next step is computed");
            let Some(command) = command else { continue };
            steps.push(match &command {
                Command::IntroduceRoot { .. } => 'i',
                Command::PromoteRoot { .. } => 'p',
                Command::RetireRoot { .. } => 'r',
                other => panic!("{other:?}"),
            });
            apply(&mut state, at, command);
            let issuer = cluster(&state).trust().issuer();
            assert!(issuer.not_after() > now(at + 1000 * 86_400), "day {day}");
            if issuers.last() != Some(&issuer.digest()) {
                issuers.push(issuer.digest());
            }
        }
        assert_eq!(steps.iter().collect::<String>(), "ipripr");
        assert_eq!(issuers.len(), 3);
    }

    #[test]
    fn debug_redacts_secrets() {
        let authorities = Authorities::new(CLUSTER, &authority(1), now(0)).expect("ok");
        let printed = format!("{authorities:?} {:?}", introduce(1, 1));
        let key = authority(1).key();
        assert!(printed.contains("Secret(…)"));
        assert!(!printed.contains(&format!("{:?}", key.expose())));
        assert!(!printed.contains(&data_encoding::HEXLOWER.encode(key.expose())));
    }
}
