//! Tests of the replicated state machine. Random command sequences check its invariants and its
//! determinism.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::{address::family::Family, time::Timestamp};
use proptest::prelude::*;

use super::{
    command::{Command, CommandOutcome},
    fixtures::{
        applicant, authority, contact, epoch, initial_state, labels, network, node, now, tokens,
        worker_token_hash,
    },
    state::{ClusterState, LogState},
    view::{ClusterView, ViewUpdate},
};
use crate::{
    id::{EpochName, NodeId},
    key::{
        epochs::{NewEpoch, Readiness, RotationPhase, RotationReason},
        schedule::EpochSecrets,
    },
    log::settings::ClusterSettings,
    member::{Availability, Contact, Role},
    names::{NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    rows::{RowFields, RowKey, RowReaders, RowSubject, RowValue, log::RowWrite},
};

const NODES: u8 = 8;

/// An abstract command. It is resolved against the current state, so that many of the generated
/// commands are accepted.
#[derive(Debug, Clone)]
pub(super) enum Step {
    Join {
        n: u8,
        manager: bool,
    },
    Renew {
        n: u8,
        as_n: u8,
    },
    Rename {
        n: u8,
        as_n: u8,
    },
    SetRole {
        n: u8,
        manager: bool,
    },
    Drain {
        n: u8,
        drain: bool,
    },
    Label {
        n: u8,
        zone: u8,
    },
    Leave {
        n: u8,
    },
    Remove {
        n: u8,
        down: bool,
    },
    Evict {
        n: u8,
    },
    RotateToken {
        manager: bool,
    },
    IntroduceRoot {
        n: u8,
        right: bool,
    },
    PromoteRoot {
        n: u8,
        force: bool,
    },
    RetireRoot {
        n: u8,
        force: bool,
    },
    Create {
        at: u8,
        zone: Option<u8>,
        vni: Option<u8>,
    },
    RemoveNetwork {
        at: u8,
        endpoints: bool,
        discard: bool,
    },
    Prune,
    Lease {
        at: u8,
        n: u8,
        again: bool,
    },
    Claim {
        at: u8,
        n: u8,
        address: u8,
    },
    Return {
        at: u8,
        n: u8,
        which: u8,
    },
    Stage {
        reason: u8,
        right: bool,
    },
    Activate {
        deadline: bool,
    },
    Retire,
    Restore,
    Lanes {
        lanes: u8,
    },
    /// Upgrades node `n` to a release that can read rows, or downgrades it if `rows` is `false`.
    Update {
        n: u8,
        rows: bool,
    },
    WriteRow {
        of: u8,
        text: Option<u8>,
        readers: RowReaders,
        right: bool,
    },
}

fn step() -> impl Strategy<Value = Step> {
    let n = || 1..=NODES;
    let at = || 0_u8..4;
    prop_oneof![
        6 => (n(), any::<bool>()).prop_map(|(n, manager)| Step::Join { n, manager }),
        1 => (n(), n()).prop_map(|(n, as_n)| Step::Renew { n, as_n }),
        1 => (n(), n()).prop_map(|(n, as_n)| Step::Rename { n, as_n }),
        2 => (n(), any::<bool>()).prop_map(|(n, manager)| Step::SetRole { n, manager }),
        1 => (n(), any::<bool>()).prop_map(|(n, drain)| Step::Drain { n, drain }),
        1 => (n(), 0_u8..3).prop_map(|(n, zone)| Step::Label { n, zone }),
        1 => n().prop_map(|n| Step::Leave { n }),
        1 => (n(), any::<bool>()).prop_map(|(n, down)| Step::Remove { n, down }),
        1 => n().prop_map(|n| Step::Evict { n }),
        1 => any::<bool>().prop_map(|manager| Step::RotateToken { manager }),
        1 => (1_u8..5, prop::bool::weighted(0.9))
            .prop_map(|(n, right)| Step::IntroduceRoot { n, right }),
        1 => (1_u8..5, any::<bool>()).prop_map(|(n, force)| Step::PromoteRoot { n, force }),
        1 => (1_u8..5, any::<bool>()).prop_map(|(n, force)| Step::RetireRoot { n, force }),
        3 => (at(), proptest::option::of(0_u8..3), proptest::option::of(0_u8..8))
            .prop_map(|(at, zone, vni)| Step::Create { at, zone, vni }),
        1 => (at(), any::<bool>(), any::<bool>())
            .prop_map(|(at, endpoints, discard)| Step::RemoveNetwork { at, endpoints, discard }),
        1 => Just(Step::Prune),
        8 => (at(), n(), any::<bool>()).prop_map(|(at, n, again)| Step::Lease { at, n, again }),
        4 => (at(), n(), 0_u8..=255).prop_map(|(at, n, address)| Step::Claim { at, n, address }),
        2 => (at(), n(), 0_u8..3).prop_map(|(at, n, which)| Step::Return { at, n, which }),
        4 => (0_u8..4, prop::bool::weighted(0.9))
            .prop_map(|(reason, right)| Step::Stage { reason, right }),
        4 => any::<bool>().prop_map(|deadline| Step::Activate { deadline }),
        4 => Just(Step::Retire),
        1 => Just(Step::Restore),
        1 => (0_u8..20).prop_map(|lanes| Step::Lanes { lanes }),
        3 => (n(), any::<bool>()).prop_map(|(n, rows)| Step::Update { n, rows }),
        6 => (0_u8..16, proptest::option::of(0_u8..9), any::<bool>(), prop::bool::weighted(0.9))
            .prop_map(|(of, text, all, right)| {
                let readers = if all { RowReaders::Nodes } else { RowReaders::Managers };
                Step::WriteRow { of, text, readers, right }
            }),
    ]
}

/// Generates steps, each with the seconds elapsed since the previous step. The value can be
/// negative, because leaders' clocks differ.
pub(super) fn steps() -> impl Strategy<Value = Vec<(i32, Step)>> {
    let seconds = prop_oneof![8 => -5..90_i32, 1 => Just(12 * 3600)];
    prop::collection::vec((seconds, step()), 0..80)
}

/// Returns the epoch that follows the cluster's newest epoch, with distinct secrets.
fn next_epoch(cluster: &ClusterState, incarnation: u32) -> NewEpoch {
    let number = cluster.epochs().newest() + 1;
    let mut next = epoch(0, number);
    next.name.incarnation = incarnation;
    next
}

fn nth_network(cluster: &ClusterState, at: u8) -> Vni {
    let vni = cluster
        .networks()
        .iter()
        .nth(at.into())
        .map(|network| network.vni);
    vni.unwrap_or_else(|| Vni::new(9999).expect("a VNI"))
}

fn role(manager: bool) -> Role {
    if manager { Role::Manager } else { Role::Worker }
}

pub(super) fn command(cluster: &ClusterState, step: &Step, fresh: u8) -> Command {
    let current = cluster.epochs().current();
    let issuer = cluster.trust().issuer().digest();
    let root = |n| authority(n).root().digest();
    match *step {
        Step::Join { n, manager } => Command::Join {
            token: cluster.tokens().for_role(role(manager)).hash(cluster.id()),
            applicant: applicant(n),
        },
        Step::Renew { n, as_n } => Command::SetContact {
            node: node(n),
            contact: contact(as_n),
        },
        Step::Rename { n, as_n } => Command::Rename {
            node: node(n),
            name: NodeName::new(format!("node-{as_n}")).expect("a name"),
        },
        Step::SetRole { n, manager } => Command::SetRole {
            node: node(n),
            role: role(manager),
        },
        Step::Drain { n, drain } => Command::SetAvailability {
            node: node(n),
            availability: if drain {
                Availability::Drain
            } else {
                Availability::Active
            },
        },
        Step::Label { n, zone } => Command::SetLabels {
            node: node(n),
            labels: labels(&[("zone", &zone.to_string())]),
        },
        Step::Leave { n } => Command::Leave { node: node(n) },
        Step::Remove { n, down } => Command::Remove {
            node: node(n),
            down,
        },
        Step::Evict { n } => Command::Evict {
            node: node(n),
            tokens: tokens(fresh),
        },
        Step::RotateToken { manager } => Command::RotateToken {
            role: role(manager),
            token: tokens(fresh).worker,
        },
        Step::IntroduceRoot { n, right } => Command::IntroduceRoot {
            expected: if right { issuer } else { root(9) },
            authority: Box::new(authority(n)),
        },
        Step::PromoteRoot { n, force } => Command::PromoteRoot {
            expected: issuer,
            root: root(n),
            tokens: tokens(fresh),
            force,
        },
        Step::RetireRoot { n, force } => Command::RetireRoot {
            expected: issuer,
            root: root(n),
            force,
        },
        Step::Create { at, zone, vni } => Command::CreateNetwork(NetworkRequest {
            vni: vni.and_then(|vni| Vni::new(Vni::MIN + u32::from(vni)).ok()),
            rules: zone
                .map(|zone| format!("node.zone=={zone}").parse().expect("a rule"))
                .into_iter()
                .collect(),
            ..network(&format!("net-{at}"), &format!("10.0.{at}.0/26"))
        }),
        Step::RemoveNetwork {
            at,
            endpoints,
            discard,
        } => {
            let vni = nth_network(cluster, at);
            let blocks = u32::try_from(cluster.blocks().count(vni)).expect("a small number");
            Command::RemoveNetwork {
                vni,
                endpoints: endpoints.into(),
                discard: if discard { blocks } else { 0 },
            }
        }
        Step::Prune => Command::PruneNetworks {
            candidates: (0..4).map(|at| nth_network(cluster, at)).collect(),
        },
        Step::Lease { at, n, again } => {
            let network = nth_network(cluster, at);
            let leased = cluster.blocks().held_by(&node(n)).remove(&network);
            let leased =
                u32::try_from(leased.map_or(0, |leased| leased.len())).expect("a small number");
            Command::LeaseBlock {
                network,
                node: node(n),
                family: Family::V4,
                known: leased.saturating_sub(again.into()),
            }
        }
        Step::Claim { at, n, address } => {
            let address = IpAddr::from([10, 0, at, address]);
            Command::claim_address(nth_network(cluster, at), node(n), address)
        }
        Step::Return { at, n, which } => {
            let network = nth_network(cluster, at);
            let leased = cluster.blocks().held_by(&node(n)).remove(&network);
            let block = leased.and_then(|leased| leased.get(usize::from(which)).copied());
            Command::ReturnBlock {
                network,
                node: node(n),
                block: block.unwrap_or_else(|| IpNet::from(IpAddr::from([10, 0, 0, 9]))),
            }
        }
        Step::Stage { reason, right } => Command::StageEpoch {
            expected: if right { current } else { epoch(0, 99).name },
            next: next_epoch(cluster, current.incarnation),
            reason: [
                RotationReason::Schedule,
                RotationReason::Operator,
                RotationReason::Volume,
                RotationReason::Eviction,
            ][usize::from(reason)],
        },
        Step::Activate { deadline } => Command::ActivateEpoch {
            expected: match cluster.epochs().phase() {
                RotationPhase::Staging { next, .. } => next,
                RotationPhase::Stable | RotationPhase::Activated { .. } => current,
            },
            readiness: if deadline {
                Readiness::Deadline
            } else {
                Readiness::All
            },
        },
        Step::Retire => Command::RetireEpoch {
            expected: match cluster.epochs().phase() {
                RotationPhase::Activated { retiring, .. } => retiring,
                RotationPhase::Stable | RotationPhase::Staging { .. } => current,
            },
        },
        Step::Restore => Command::Restore {
            next: next_epoch(cluster, current.incarnation + 1),
            tokens: tokens(fresh),
        },
        Step::Lanes { lanes } => Command::SetSettings(ClusterSettings {
            lanes: Some(lanes),
            ..ClusterSettings::default()
        }),
        Step::Update { n, rows } => {
            let release = if rows { "0.4.0" } else { "0.3.0" };
            let software = SoftwareVersion::new(release).expect("a version");
            Command::SetContact {
                node: node(n),
                contact: Contact {
                    software,
                    ..contact(n)
                },
            }
        }
        Step::WriteRow {
            of,
            text,
            readers,
            right,
        } => {
            let key = RowKey {
                of: match of {
                    0..=1 => RowSubject::Cluster,
                    2..=9 => RowSubject::Node(node(of - 1)),
                    _ => RowSubject::Network(nth_network(cluster, of - 10)),
                },
                kind: "a-kind-of-tomorrow".into(),
                name: format!("{}", of % 2).into(),
            };
            let known = cluster.rows().get(&key).map_or(0, |row| row.version);
            let decided_on = if right { known } else { known + 1 };
            let row = text.map(|text| (readers, RowFields::from_value(&Text { text })));
            Command::WriteRows(RowWrite {
                expected_versions: [(key.clone(), decided_on)].into(),
                rows: [(key, row)].into(),
            })
        }
    }
}

#[derive(Default, serde::Serialize, serde::Deserialize)]
struct Text {
    text: u8,
}

impl RowValue for Text {
    const KIND: &'static str = "a-kind-of-tomorrow";
}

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
