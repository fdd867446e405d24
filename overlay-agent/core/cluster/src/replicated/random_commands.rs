//! Test fixtures: random sequences of commands.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::address::family::Family;
use proptest::prelude::*;

use super::{
    command::Command,
    fixtures::{applicant, authority, contact, epoch, labels, network, node, tokens},
    state::ClusterState,
};
use crate::{
    key::epochs::{NewEpoch, Readiness, RotationPhase, RotationReason},
    log::settings::ClusterSettings,
    member::{Availability, Contact, Role},
    names::{NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    rows::{RowFields, RowKey, RowReaders, RowSubject, RowValue, log::RowWrite},
};

pub const NODES: u8 = 8;

/// An abstract command. It is resolved against the current state, so that many of the generated
/// commands are accepted.
#[derive(Debug, Clone)]
pub enum Step {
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
    /// Lists node `n` with release 0.5, or with release 0.4 if `is_current` is `false`.
    Update {
        n: u8,
        is_current: bool,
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
        3 => (n(), any::<bool>()).prop_map(|(n, is_current)| Step::Update { n, is_current }),
        6 => (0_u8..16, proptest::option::of(0_u8..9), any::<bool>(), prop::bool::weighted(0.9))
            .prop_map(|(of, text, all, right)| {
                let readers = if all { RowReaders::Nodes } else { RowReaders::Managers };
                Step::WriteRow { of, text, readers, right }
            }),
    ]
}

/// Generates steps, each with the seconds elapsed since the previous step. The value can be
/// negative, because leaders' clocks differ.
pub fn steps() -> impl Strategy<Value = Vec<(i32, Step)>> {
    let seconds = prop_oneof![8 => -5..90_i32, 1 => Just(12 * 3600)];
    prop::collection::vec((seconds, step()), 0..80)
}

/// Returns the epoch that follows the cluster's newest epoch, with distinct secrets.
pub fn next_epoch(cluster: &ClusterState, incarnation: u32) -> NewEpoch {
    let number = cluster.epochs().newest() + 1;
    let mut next = epoch(0, number);
    next.name.incarnation = incarnation;
    next
}

pub fn nth_network(cluster: &ClusterState, at: u8) -> Vni {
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

pub fn command(cluster: &ClusterState, step: &Step, fresh: u8) -> Command {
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
        Step::Update { n, is_current } => {
            let release = if is_current { "0.5.0" } else { "0.4.0" };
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
