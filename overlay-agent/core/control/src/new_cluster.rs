//! Generates the initial state of a new cluster: its id, CA, join tokens and first epoch.

use std::time::Duration;

use overlay_cluster::{
    id::ClusterId,
    identity::{
        Role,
        authority::{Authority, AuthorityError, Validity},
        node_key::NodeKey,
    },
    key::epochs::{NewEpoch, RotationPolicy},
    log::{settings::ClusterSettings, tokens::Tokens},
    member::{Contact, InvalidMemberKey, MemberKey},
    member_list::JoinCandidate,
    names::{Labels, NodeName},
    replicated::command::Genesis,
};
use overlay_primitives::time::Timestamp;
use rand::CryptoRng;

/// The identity of a new cluster's first manager, and the initial cluster settings.
#[derive(Debug, Clone)]
pub struct FirstManager<'a> {
    pub key: &'a NodeKey,
    pub name: NodeName,
    pub contact: Contact,
    pub labels: Labels,
    pub settings: ClusterSettings,
    pub policy: RotationPolicy,
    pub validity: Validity,
    /// The lifetime of the initial join tokens. `None` means that they never expire.
    pub token_lifetime: Option<Duration>,
}

/// The initial state of a cluster. The cluster exists once its [`Genesis`] is committed as the
/// first Raft log entry.
///
/// The genesis must be proposed within a few minutes. A certificate that is much older than the
/// manager's recorded join time is rejected as belonging to an earlier membership.
#[derive(Debug, Clone)]
pub struct NewCluster {
    pub genesis: Genesis,
    /// The first manager's DER-encoded certificate.
    pub certificate: Vec<u8>,
}

/// An error from generating a new cluster.
#[derive(Debug, thiserror::Error)]
pub enum NewClusterError {
    /// The first manager's public key is invalid or weak.
    #[error(transparent)]
    Key(#[from] InvalidMemberKey),
    #[error(transparent)]
    Authority(#[from] AuthorityError),
}

/// Generates the id, the CA, the join tokens and the first epoch of a new cluster.
///
/// `first` is not validated here. The Raft state machine rejects an invalid manager, such as one
/// with an unreachable address, when it applies the genesis command.
pub fn new_cluster(
    first: FirstManager<'_>,
    now: Timestamp,
    rng: &mut impl CryptoRng,
) -> Result<NewCluster, NewClusterError> {
    let FirstManager {
        key,
        name,
        contact,
        labels,
        settings,
        policy,
        validity,
        token_lifetime,
    } = first;
    let mut id = [0; 16];
    rng.fill_bytes(&mut id);
    let cluster = ClusterId::from_bytes(id);
    let authority = Authority::generate(cluster, &validity, now, rng)?;
    let role = Role::Manager;
    let certificate = authority.issue_for_member(now, &key.public(), role, &validity, now, rng)?;
    let epoch = NewEpoch::random(0, 1, rng);
    let genesis = Genesis {
        cluster,
        authority,
        manager: JoinCandidate {
            key: MemberKey::new(key.public().to_bytes())?,
            name,
            contact,
            labels,
        },
        tokens: Tokens::random(now, token_lifetime, rng),
        epoch,
        policy,
        settings,
    };
    Ok(NewCluster {
        genesis,
        certificate,
    })
}

#[cfg(test)]
mod tests {
    use overlay_cluster::{
        identity::{certificate, revocation, trust::TrustBundle},
        replicated::{
            command::Command,
            fixtures::{contact, now},
            state::LogState,
        },
    };
    use rand::{SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::{
        handler::ControlHandler,
        join::{JoinParams, JoinRequestError, JoiningNode},
    };

    fn rng(seed: u64) -> StdRng {
        StdRng::seed_from_u64(seed)
    }

    fn bootstrap_cluster(seed: u64) -> (NodeKey, NewCluster) {
        let key = NodeKey::generate(&mut rng(seed));
        let first_manager = FirstManager {
            key: &key,
            name: NodeName::new("first").expect("a name"),
            contact: contact(1),
            labels: Labels::default(),
            settings: ClusterSettings::default(),
            policy: RotationPolicy::default(),
            validity: Validity::default(),
            token_lifetime: Some(Duration::from_secs(3600)),
        };
        let created = new_cluster(first_manager, now(0), &mut rng(seed + 100))
            .expect("the cluster is created");
        (key, created)
    }

    #[test]
    fn cluster_initialisation_applies_and_admits_the_first_manager() {
        let (key, created) = bootstrap_cluster(1);
        let mut state = LogState::default();
        let initialise = Command::Initialise(Box::new(created.genesis.clone()));
        state
            .apply(now(0), initialise)
            .expect("the genesis applies");
        assert_eq!(state.find_inconsistency(), None);
        let cluster = state.cluster().expect("a cluster");
        let trust = TrustBundle::new(created.genesis.authority.root().clone());
        assert_eq!(*cluster.trust(), trust);
        let identity =
            certificate::verify(&created.certificate, &trust, now(0)).expect("valid certificate");
        assert_eq!(
            (identity.node, identity.role),
            (key.node_id(), Role::Manager)
        );
        let member_list = |node| cluster.member_list().member_status(&node);
        let admission = revocation::admit(&identity, &member_list).expect("admitted");
        assert_eq!(
            (admission.role, admission.needs_renewal),
            (Role::Manager, false)
        );
        let secrets = &created.genesis.epoch.secrets;
        assert!(secrets.check(cluster.epochs().current()).is_ok());
        assert_ne!(secrets.gossip, secrets.data);
    }

    #[test]
    fn first_manager_certificate_tolerates_delayed_cluster_initialisation() {
        let (_, created) = bootstrap_cluster(1);
        let admitted = |at| {
            let mut state = LogState::default();
            let initialise = Command::Initialise(Box::new(created.genesis.clone()));
            state
                .apply(now(at), initialise)
                .expect("the genesis applies");
            let cluster = state.cluster().expect("a cluster");
            let (trust, member_list) = (cluster.trust(), cluster.member_list());
            let identity = certificate::verify(&created.certificate, trust, now(at));
            revocation::admit(&identity.expect("valid certificate"), &|node| {
                member_list.member_status(&node)
            })
        };
        assert!(admitted(1).is_ok());
        assert!(admitted(300).is_ok());
        assert!(admitted(302).is_err());
    }

    #[test]
    fn node_joins_with_the_cluster_token() {
        let (first, created) = bootstrap_cluster(1);
        let mut state = LogState::default();
        let initialise = Command::Initialise(Box::new(created.genesis));
        state
            .apply(now(0), initialise)
            .expect("the genesis applies");
        let cluster = state.cluster().expect("a cluster").clone();
        let key = NodeKey::generate(&mut rng(9));
        let joiner = JoiningNode {
            key: &key,
            name: NodeName::new("second").expect("a name"),
            contact: contact(2),
            labels: Labels::default(),
        };
        for role in Role::ALL {
            let text = cluster.join_token(role).to_text();
            let join = JoinParams::new(&text, joiner.clone(), now(1)).expect("joins");
            let handler = ControlHandler {
                local_node: first.node_id(),
                trust: cluster.trust(),
                log: Some(&cluster),
                now: now(1),
            };
            let accepted = handler.check_join(&join).expect("may join");
            assert_eq!(
                (accepted.grant.key, accepted.grant.role),
                (key.public(), role)
            );
            let mut state = state.clone();
            let command = accepted.command.expect("a new node");
            state.apply(now(1), command).expect("joins");
            let issued = state.cluster().expect("a cluster").issue_certificate(
                &accepted.grant.key,
                role,
                &Validity::default(),
                now(1),
                &mut rng(10),
            );
            let identity = certificate::verify(&issued.expect("issued"), cluster.trust(), now(1));
            assert_eq!(identity.expect("valid certificate").role, role);
        }
        assert!(matches!(
            JoinParams::new("OVL1-W-", joiner.clone(), now(1)),
            Err(JoinRequestError::Token(_))
        ));
        let mut without_vteps = joiner;
        without_vteps.contact.vteps = Default::default();
        let text = cluster.join_token(Role::Worker).to_text();
        assert!(matches!(
            JoinParams::new(&text, without_vteps, now(1)),
            Err(JoinRequestError::Contact(_))
        ));
    }

    #[test]
    fn clusters_share_no_ids_or_secrets() {
        let ((_, a), (_, b)) = (bootstrap_cluster(1), bootstrap_cluster(2));
        let (a, b) = (a.genesis, b.genesis);
        assert_ne!(a.cluster, b.cluster);
        assert_ne!(a.authority, b.authority);
        assert_ne!(a.tokens.worker.secret, a.tokens.manager.secret);
        assert_ne!(a.tokens.worker.secret, b.tokens.worker.secret);
        assert_ne!(a.epoch.secrets.data, b.epoch.secrets.data);
    }
}
