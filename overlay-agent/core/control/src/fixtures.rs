//! Test fixtures for the control protocol: a cluster with a CA, join tokens and cluster state.

use overlay_cluster::{
    id::{ClusterId, EpochName, NodeId},
    identity::{
        Role,
        authority::{Authority, Validity},
        csr::CertificateRequest,
        node_key::NodeKey,
        token::JoinToken,
        trust::TrustBundle,
    },
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, Tokens},
    },
    member::MemberKey,
    member_list::JoinCandidate,
    names::NodeName,
    replicated::{
        command::{Command, CommandOutcome, Genesis},
        fixtures::{contact, now},
        state::{ClusterState, LogState},
    },
};
use overlay_primitives::time::Timestamp;
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    handler::{Caller, ControlHandler},
    join::JoinParams,
};

pub(super) const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);

pub(super) fn rng(seed: u64) -> StdRng {
    StdRng::seed_from_u64(seed)
}

pub(super) fn key(n: u8) -> NodeKey {
    NodeKey::generate(&mut rng(1000 + u64::from(n)))
}

pub(super) fn node(n: u8) -> NodeId {
    key(n).node_id()
}

/// Returns the DER-encoded certificate request of node `n`.
pub(super) fn request(n: u8) -> Vec<u8> {
    CertificateRequest::sign(&key(n)).expect("signs")
}

pub(super) fn applicant(n: u8) -> JoinCandidate {
    JoinCandidate {
        key: MemberKey::new(key(n).public().to_bytes()).expect("a key"),
        ..overlay_cluster::replicated::fixtures::applicant(n)
    }
}

/// Returns an epoch with deterministic secrets and a name whose hash matches them.
pub(super) fn epoch(number: u32) -> NewEpoch {
    let secrets = EpochSecrets::random(&mut rng(number.into()));
    NewEpoch {
        name: secrets.name(0, number),
        secrets,
    }
}

/// An initialized cluster whose only member is node 1, a manager.
pub(super) struct ControlFixture {
    pub(super) authority: Authority,
    pub(super) trust: TrustBundle,
    pub(super) state: LogState,
    pub(super) worker_token: JoinToken,
    pub(super) manager_token: JoinToken,
}

impl ControlFixture {
    pub(super) fn new() -> Self {
        let authority = Authority::generate(CLUSTER, &Validity::default(), now(0), &mut rng(1))
            .expect("an authority");
        let trust = TrustBundle::new(authority.root().clone());
        let root = authority.root().digest();
        let [worker_token, manager_token] =
            Role::ALL.map(|role| JoinToken::generate(role, root, &mut rng(10 + role as u64)));
        let mut fixture = Self {
            authority,
            trust,
            state: LogState::default(),
            worker_token,
            manager_token,
        };
        let token = |token: &JoinToken, expires| Token {
            secret: token.secret.clone(),
            expires,
        };
        let genesis = Genesis {
            cluster: CLUSTER,
            authority: fixture.authority.clone(),
            manager: applicant(1),
            tokens: Tokens {
                worker: token(&fixture.worker_token, Some(now(3600))),
                manager: token(&fixture.manager_token, None),
            },
            epoch: epoch(1),
            policy: RotationPolicy::default(),
            settings: ClusterSettings::default(),
        };
        fixture.apply(Command::Initialise(Box::new(genesis)));
        fixture
    }

    pub(super) fn apply(&mut self, command: Command) -> CommandOutcome {
        let outcome = self.state.apply(now(0), command);
        outcome.unwrap_or_else(|error| panic!("{error}"))
    }

    /// Applies the command that adds node `n` to the cluster.
    pub(super) fn admit(&mut self, n: u8, token: &JoinToken) -> CommandOutcome {
        self.apply(Command::Join {
            token: token.hash(CLUSTER),
            applicant: applicant(n),
        })
    }

    pub(super) fn log(&self) -> &ClusterState {
        self.state.cluster().expect("a cluster")
    }

    pub(super) fn handler_at(&self, now: Timestamp) -> ControlHandler<'_> {
        ControlHandler {
            local_node: node(1),
            trust: &self.trust,
            log: self.state.cluster(),
            now,
        }
    }

    pub(super) fn handler(&self) -> ControlHandler<'_> {
        self.handler_at(now(0))
    }

    pub(super) fn current_epoch(&self) -> EpochName {
        self.log().epochs().current()
    }

    /// Returns valid parameters for node `n` to join as a worker.
    pub(super) fn join_params(&self, n: u8) -> JoinParams {
        JoinParams {
            token: self.worker_token.clone(),
            request: request(n),
            name: NodeName::new(format!("node-{n}")).expect("a name"),
            contact: contact(n),
            labels: Default::default(),
            clock: now(0),
        }
    }

    pub(super) fn issue_certificate(&self, n: u8, role: Role) -> Vec<u8> {
        self.authority
            .issue(
                &key(n).public(),
                role,
                &Validity::default(),
                now(0),
                &mut rng(5),
            )
            .expect("issues")
    }
}

pub(super) fn worker(n: u8) -> Caller {
    Caller {
        node: node(n),
        role: Role::Worker,
    }
}

pub(super) fn manager(n: u8) -> Caller {
    Caller {
        node: node(n),
        role: Role::Manager,
    }
}
