//! Tests of the replicated state machine. Random command sequences check its invariants and its
//! determinism.

use std::collections::{BTreeMap, BTreeSet};

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::{address::family::Family, time::Timestamp};
use proptest::prelude::*;

use super::{
    command::{Command, CommandOutcome},
    fixtures::{
        applicant, epoch, initial_state, labels, network, node, now, tokens, worker_token_hash,
    },
    random_commands::{NODES, command, nth_network, steps},
    state::{ClusterState, LogState},
    view::{ClusterView, ViewUpdate},
};
use crate::{
    id::{EpochName, NodeId},
    key::schedule::EpochSecrets,
    log::settings::ClusterSettings,
    member::Availability,
    names::NodeName,
    network::networks::NetworkRequest,
};

/// Checks the invariants that span the whole history, such as that no node index, VNI or epoch
/// number is assigned twice.
#[derive(Default)]
struct InvariantChecker {
    indices: BTreeMap<PeerIndex, NodeId>,
    assigned_vnis: BTreeSet<Vni>,
    epochs: BTreeMap<EpochName, EpochSecrets>,
    numbers: BTreeMap<u32, EpochName>,
    /// Evicted nodes with the newest epoch that they may know.
    evicted: BTreeMap<NodeId, u32>,
    /// The blocks of departed nodes, each with the newest epoch that its node may know.
    closed: Vec<(Vni, IpNet, u32)>,
}

impl InvariantChecker {
    fn check(
        &mut self,
        before: &ClusterState,
        after: &ClusterState,
        command: &Command,
        outcome: &CommandOutcome,
    ) -> Result<(), TestCaseError> {
        for (id, member) in after.member_list().iter() {
            let holder = *self.indices.entry(member.index).or_insert(*id);
            prop_assert_eq!(holder, *id, "index {} again", member.index);
        }
        if let (
            Command::CreateNetwork(NetworkRequest { vni: None, .. }),
            CommandOutcome::Created { vni },
        ) = (command, outcome)
        {
            prop_assert!(self.assigned_vnis.insert(*vni), "VNI {} again", vni);
        }
        for name in after.epochs().names() {
            let secrets = after.epochs().secrets(name).expect("a live epoch");
            let known = self.epochs.entry(name).or_insert_with(|| secrets.clone());
            prop_assert_eq!(&*known, secrets);
            let named = *self.numbers.entry(name.number).or_insert(name);
            prop_assert_eq!(named, name, "two epochs of one number");
        }
        prop_assert!(after.member_list().managers().next().is_some());
        if let Command::Evict { node, .. } = command {
            self.evicted.insert(*node, before.epochs().newest());
            prop_assert!(after.epochs().is_urgent());
        }
        for (id, known) in &self.evicted {
            for name in after.epochs().names().filter(|name| name.number > *known) {
                prop_assert!(after.secrets(id, name).is_err(), "{:?}", name);
            }
        }
        self.check_blocks(before, after)
    }

    /// Checks that no address of a departed node is leased again before the epochs that the node
    /// knew have retired.
    fn check_blocks(
        &mut self,
        before: &ClusterState,
        after: &ClusterState,
    ) -> Result<(), TestCaseError> {
        for n in 1..=NODES {
            if after.member_list().present_member(&node(n)).is_err() {
                let newest = before.epochs().newest();
                for (vni, blocks) in before.blocks().held_by(&node(n)) {
                    let closed = blocks.into_iter().map(|block| (vni, block, newest));
                    self.closed.extend(closed);
                }
            }
        }
        let oldest = after.epochs().oldest();
        self.closed
            .retain(|(vni, _, epoch)| *epoch >= oldest && after.networks().get(*vni).is_ok());
        for n in 1..=NODES {
            for (vni, blocks) in after.blocks().held_by(&node(n)) {
                for (_, closed, _) in self.closed.iter().filter(|(of, _, _)| *of == vni) {
                    let clash = blocks.iter().find(|block| {
                        overlay_primitives::address::family::nets_overlap(block, closed)
                    });
                    prop_assert_eq!(clash, None, "{} is closed", closed);
                }
            }
        }
        Ok(())
    }
}

fn check_view_sync(
    cluster: &ClusterState,
    view: &mut Option<ClusterView>,
    id: &NodeId,
) -> Result<(), TestCaseError> {
    let Ok(update) = cluster.view_update(id, view.as_ref().map(|view| view.version)) else {
        *view = None;
        return Ok(());
    };
    let update = ViewUpdate::decode(&update.encode()).expect("decodes");
    match (view.as_mut(), update) {
        (Some(view), update) => view.apply(update).expect("fits"),
        (None, ViewUpdate::Full(full)) => *view = Some(*full),
        (None, ViewUpdate::Delta(delta)) => panic!("{delta:?}"),
    }
    let Ok(ViewUpdate::Full(full)) = cluster.view_update(id, None) else {
        panic!("expected a full view");
    };
    prop_assert_eq!(view.as_ref(), Some(&*full));
    Ok(())
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(192))]

    #[test]
    fn random_commands_preserve_invariants(steps in steps(), middle in 0_usize..80) {
        let mut state = initial_state();
        let mut from_snapshot = initial_state();
        let mut invariants = InvariantChecker::default();
        let mut log: Vec<(Timestamp, Command)> = Vec::new();
        let mut views: BTreeMap<NodeId, Option<ClusterView>> = BTreeMap::new();
        let mut seconds = 0_i64;
        for (count, (elapsed, step)) in steps.iter().enumerate() {
            seconds = (seconds + i64::from(*elapsed)).max(0);
            let at = now(seconds.unsigned_abs());
            let before = state.cluster().expect("a cluster").clone();
            let fresh = u8::try_from(10 + count * 2).expect("a small number");
            let command = command(&before, step, fresh);
            prop_assert_eq!(Command::decode(&command.encode()), Ok(command.clone()));
            log.push((at, command.clone()));
            let result = state.apply(at, command.clone());
            let after = state.cluster().expect("a cluster");
            match &result {
                Err(error) => {
                    prop_assert_eq!(after, &before, "{}", error);
                    prop_assert!(!error.to_string().is_empty());
                }
                Ok(outcome) => {
                    prop_assert_eq!(after.time(), before.time().max(at));
                    prop_assert_eq!(after.revision(), before.revision() + 1);
                    prop_assert_eq!(state.find_inconsistency(), None, "after {:?}", command);
                    invariants.check(&before, after, &command, outcome)?;
                }
            }
            if count == middle {
                from_snapshot = LogState::decode(&state.encode()).expect("a snapshot");
            } else if from_snapshot.apply(at, command) != result {
                prop_assert!(false, "the state restored from the snapshot gave a different result");
            }
            let id = node(u8::try_from(count).expect("a small number") % NODES + 1);
            let view = views.entry(id).or_default();
            check_view_sync(state.cluster().expect("a cluster"), view, &id)?;
        }
        let mut replayed = initial_state();
        for (at, command) in log {
            let _ = replayed.apply(at, command);
        }
        prop_assert_eq!(replayed.encode(), state.encode());
        prop_assert_eq!(from_snapshot.encode(), state.encode());
    }

    #[test]
    fn random_input_never_decodes_to_inconsistent_state(mut bytes in prop::collection::vec(any::<u8>(), 0..512)) {
        let _ = Command::decode(&bytes);
        let _ = ViewUpdate::decode(&bytes);
        if let Some(version) = bytes.first_mut() {
            *version = 1;
        }
        if let Ok(command) = Command::decode(&bytes) {
            prop_assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
        if let Ok(state) = LogState::decode(&bytes) {
            prop_assert_eq!(state.find_inconsistency(), None);
        }
        if let Ok(update) = ViewUpdate::decode(&bytes) {
            prop_assert_eq!(ViewUpdate::decode(&update.encode()), Ok(update));
        }
    }
}

#[test]
fn empty_log_rejects_commands_before_initialise() {
    let mut empty = LogState::default();
    let command = Command::Leave { node: node(1) };
    let error = empty.apply(now(0), command).expect_err("empty");
    assert!(error.to_string().contains("overlay init"), "{error}");
    assert_eq!(LogState::decode(&empty.encode()), Ok(empty));
}

#[test]
fn log_time_is_monotonic() {
    let mut state = initial_state();
    super::fixtures::join(&mut state, 2);
    let leave = |n, at| (now(at), Command::Leave { node: node(n) });
    let (at, command) = leave(2, 500);
    state.apply(at, command).expect("leaves");
    super::fixtures::join(&mut state, 3);
    assert_eq!(state.cluster().expect("a cluster").time(), now(500));
}

#[test]
fn large_clock_jump_requires_confirmation() {
    let mut state = initial_state();
    let year = 366 * 24 * 3600;
    let command = || Command::SetSettings(ClusterSettings::default());
    let error = state
        .apply(now(year), command())
        .expect_err("the clock jump is rejected");
    assert!(error.to_string().contains("set the clock"), "{error}");
    super::fixtures::apply(&mut state, year, Command::ConfirmTime);
    super::fixtures::apply(&mut state, year, command());
}

#[test]
fn backup_restore_suspends_new_leases_while_nodes_reclaim_address_blocks() {
    let mut state = initial_state();
    super::fixtures::join(&mut state, 2);
    super::fixtures::apply(
        &mut state,
        0,
        Command::CreateNetwork(network("a", "10.0.0.0/24")),
    );
    let vni = nth_network(state.cluster().expect("a cluster"), 0);
    let mut restored = state.clone();
    let lease = |n| Command::LeaseBlock {
        network: vni,
        node: node(n),
        family: Family::V4,
        known: 0,
    };
    let CommandOutcome::Leased { blocks: lost } = super::fixtures::apply(&mut state, 0, lease(1))
    else {
        panic!("a lease");
    };
    let next = Command::Restore {
        next: epoch(1, 2),
        tokens: tokens(5),
    };
    super::fixtures::apply(&mut restored, 0, next);
    let error = restored.apply(now(1), lease(2)).expect_err("too early");
    assert!(error.to_string().contains("claim"), "{error}");
    let drain = Command::SetAvailability {
        node: node(1),
        availability: Availability::Drain,
    };
    super::fixtures::apply(&mut restored, 1, drain);
    let claim = Command::ClaimBlock {
        network: vni,
        node: node(1),
        block: lost[0],
    };
    super::fixtures::apply(&mut restored, 1, claim);
    let expected = epoch(0, 1).name;
    super::fixtures::apply(&mut restored, 61, Command::RetireEpoch { expected });
    let CommandOutcome::Leased { blocks } = super::fixtures::apply(&mut restored, 61, lease(2))
    else {
        panic!("a lease");
    };
    assert_ne!(blocks, lost);
}

#[test]
fn unknown_snapshot_version_is_reported() {
    let mut bytes = initial_state().encode();
    bytes[0] = 3;
    let error = LogState::decode(&bytes).expect_err("a version").to_string();
    assert!(error.contains("version 3"), "{error}");
}

#[test]
fn eviction_revokes_join_tokens() {
    let mut state = initial_state();
    super::fixtures::join(&mut state, 2);
    let evict = |tokens| Command::Evict {
        node: node(2),
        tokens,
    };
    let error = state
        .apply(now(1), evict(tokens(1)))
        .expect_err("old tokens");
    assert!(error.to_string().contains("in use"), "{error}");
    super::fixtures::apply(&mut state, 1, evict(tokens(5)));
    let join = |n, token| Command::Join {
        token,
        applicant: applicant(n),
    };
    let old = worker_token_hash(1);
    assert!(state.apply(now(1), join(3, old)).is_err());
    let new = worker_token_hash(5);
    assert!(
        state.apply(now(1), join(2, new)).is_err(),
        "the evicted key must be rejected"
    );
    super::fixtures::apply(&mut state, 1, join(3, new));
}

#[test]
fn label_change_cannot_exclude_a_node_from_a_network_where_it_holds_addresses() {
    let mut state = initial_state();
    let mut request = network("a", "10.0.0.0/24");
    request.rules = vec!["!node.old".parse().expect("a rule")];
    super::fixtures::apply(&mut state, 0, Command::CreateNetwork(request));
    let vni = nth_network(state.cluster().expect("a cluster"), 0);
    let address = [10, 0, 0, 9].into();
    super::fixtures::apply(&mut state, 0, Command::claim_address(vni, node(1), address));
    let exclude = Command::SetLabels {
        node: node(1),
        labels: labels(&[("old", "")]),
    };
    let error = state
        .apply(now(0), exclude.clone())
        .expect_err("the node holds an address");
    assert!(error.to_string().contains("`!node.old`"), "{error}");
    let back = Command::ReturnBlock {
        network: vni,
        node: node(1),
        block: address.into(),
    };
    super::fixtures::apply(&mut state, 0, back);
    super::fixtures::apply(&mut state, 0, exclude);
    let error = state.apply(now(0), Command::claim_address(vni, node(1), address));
    assert!(error.is_err());
}

#[test]
fn snapshot_view_and_delta_stay_small_with_1000_nodes() {
    let mut state = initial_state();
    let create = Command::CreateNetwork(network("a", "10.0.0.0/16"));
    super::fixtures::apply(&mut state, 0, create);
    let vni = nth_network(state.cluster().expect("a cluster"), 0);
    let mut before = None;
    for n in 2..=1000_u16 {
        before = state.cluster().map(ClusterState::version);
        let mut seed = [0; 32];
        seed[..2].copy_from_slice(&n.to_be_bytes());
        let key = ed25519_dalek::SigningKey::from_bytes(&seed).verifying_key();
        let [high, low] = n.to_be_bytes();
        let mut applicant = applicant(1);
        applicant.key = crate::member::MemberKey::new(key.to_bytes()).expect("a key");
        applicant.name = NodeName::new(format!("node-{n}")).expect("a name");
        applicant.contact.vteps.v4 = Some([172, 16, high, low].into());
        applicant.contact.control = ([172, 16, high, low], 7946).into();
        let node = applicant.key.id();
        let token = worker_token_hash(1);
        state
            .apply(now(0), Command::Join { token, applicant })
            .expect("joins");
        let lease = Command::LeaseBlock {
            network: vni,
            node,
            family: Family::V4,
            known: 0,
        };
        if n <= 250 {
            state.apply(now(0), lease).expect("leases");
        }
    }
    assert_eq!(state.find_inconsistency(), None);
    let snapshot = state.encode().len();
    let cluster = state.cluster().expect("a cluster");
    let update = |have| {
        cluster
            .view_update(&node(1), have)
            .expect("a member")
            .encode()
            .len()
    };
    let (full, difference) = (update(None), update(before));
    assert!(snapshot < 256 << 10, "{snapshot} bytes");
    assert!(full < 128 << 10, "{full} bytes");
    assert!(difference < 256, "{difference} bytes");
}
