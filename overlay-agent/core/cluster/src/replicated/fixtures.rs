//! Test fixtures for the replicated state: nodes, networks, tokens and epochs.

use std::sync::LazyLock;

use overlay_primitives::{address::subnet::SubnetRequest, secret::Secret, time::Timestamp};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    command::{Command, CommandOutcome, Genesis},
    history::ViewSigner,
    state::LogState,
    view::{ClusterView, ViewUpdate},
};
pub use crate::testing::{CLUSTER, id as node, key};
use crate::{
    id::EpochName,
    identity::authority::{Authority, Validity},
    key::{
        epochs::{NewEpoch, RotationPolicy},
        schedule::EpochSecrets,
    },
    log::{
        settings::ClusterSettings,
        tokens::{Token, TokenHash, TokenSecret, Tokens},
    },
    member::{Contact, Vteps},
    member_list::JoinCandidate,
    names::{Labels, NetworkName, NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    testing::signing_key,
};

/// Returns the timestamp that is `seconds` after the fixtures' fixed start time.
pub fn now(seconds: u64) -> Timestamp {
    Timestamp::from_secs(1_800_000_000 + seconds)
}

pub fn contact(n: u8) -> Contact {
    Contact {
        vteps: Vteps {
            v4: Some([192, 0, 2, n].into()),
            v6: None,
        },
        control: ([192, 0, 2, n], 7946).into(),
        software: SoftwareVersion::new("0.5.0").expect("a version"),
    }
}

pub fn applicant(n: u8) -> JoinCandidate {
    JoinCandidate {
        key: key(n),
        name: NodeName::new(format!("node-{n}")).expect("a name"),
        contact: contact(n),
        labels: Labels::default(),
    }
}

/// Returns the `n`th test CA of [`CLUSTER`], created at the fixtures' start time.
pub fn authority(n: u8) -> Authority {
    static AUTHORITIES: LazyLock<Vec<Authority>> = LazyLock::new(|| {
        let make = |n| {
            let rng = &mut StdRng::seed_from_u64(n);
            Authority::generate(CLUSTER, &Validity::default(), now(0), rng).expect("an authority")
        };
        (0..10).map(make).collect()
    });
    AUTHORITIES[usize::from(n)].clone()
}

/// Returns join tokens whose secrets are filled with the bytes `n` (worker) and `n + 1` (manager).
pub fn tokens(n: u8) -> Tokens {
    let token = |n| Token {
        secret: TokenSecret::new([n; TokenSecret::LEN]),
        expires: None,
    };
    Tokens {
        worker: token(n),
        manager: token(n + 1),
    }
}

/// The hash of the worker token of [`tokens`].
pub fn worker_token_hash(n: u8) -> TokenHash {
    tokens(n).worker.hash(CLUSTER)
}

/// Returns an epoch whose secrets are derived from its incarnation and number.
pub fn epoch(incarnation: u32, number: u32) -> NewEpoch {
    let byte = |salt: u32| u8::try_from((incarnation * 64 + number * 4 + salt) % 251).unwrap_or(0);
    NewEpoch {
        name: EpochName {
            incarnation,
            number,
            hash: [byte(1); 8],
        },
        secrets: EpochSecrets {
            gossip: Secret::new([byte(2); 32]),
            data: Secret::new([byte(3); 32]),
        },
    }
}

pub fn labels(pairs: &[(&str, &str)]) -> Labels {
    let pairs = pairs
        .iter()
        .map(|(key, value)| ((*key).to_owned(), (*value).to_owned()));
    Labels::new(pairs.collect()).expect("labels")
}

/// Returns the request for an attachable, encrypted network.
pub fn network(name: &str, subnet: &str) -> NetworkRequest {
    NetworkRequest {
        name: NetworkName::new(name).expect("a name"),
        vni: None,
        encrypted: true,
        attachable: true,
        replicate: false,
        mtu: None,
        subnets: vec![SubnetRequest {
            net: subnet.parse().expect("a net"),
            gateway: None,
            range: None,
            block_prefix: None,
        }],
        rules: Vec::new(),
        labels: Labels::default(),
    }
}

/// Returns the command that creates a cluster with node 1 as its manager and `tokens(1)` as its
/// join tokens.
pub fn genesis() -> Command {
    Command::Initialise(Box::new(Genesis {
        cluster: CLUSTER,
        authority: authority(1),
        manager: applicant(1),
        tokens: tokens(1),
        epoch: epoch(0, 1),
        policy: RotationPolicy::default(),
        settings: ClusterSettings::default(),
    }))
}

/// The state after [`genesis`].
pub fn initial_state() -> LogState {
    let mut state = LogState::default();
    apply(&mut state, 0, genesis());
    state
}

/// Applies a command. Panics if the command is rejected or leaves the state inconsistent.
pub fn apply(state: &mut LogState, at: u64, command: Command) -> CommandOutcome {
    let outcome = state.apply(now(at), command);
    assert_eq!(state.find_inconsistency(), None);
    outcome.unwrap_or_else(|error| panic!("{error}"))
}

/// Joins node `n` as a worker, using the initial worker token.
pub fn join(state: &mut LogState, n: u8) -> CommandOutcome {
    let command = Command::Join {
        token: worker_token_hash(1),
        applicant: applicant(n),
    };
    apply(state, 0, command)
}

/// Returns the full view that node `n` receives from node 1, including the eviction notices.
pub fn view_of(state: &LogState, n: u8) -> ClusterView {
    let log = state.cluster().expect("a cluster");
    let mut update = log.view_update(&node(n), None).expect("a member");
    ViewSigner::new(signing_key(1)).sign(log, &node(n), None, &mut update);
    match update {
        ViewUpdate::Full(view) => *view,
        ViewUpdate::Delta(_) => unreachable!("a node without a view gets a full one"),
    }
}
