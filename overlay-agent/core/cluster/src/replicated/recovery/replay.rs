//! Applies an [intent log](crate::replicated::intent_log) to the state that a takeover recovers.
//!
//! The intent log omits most commands, so the state can contradict an entry. The entry then wins, because
//! the leader has checked it against a later state.

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::CryptoRng;

use super::{admission, apply, cluster, evictions};
use crate::{
    id::NodeId,
    member::Role,
    member_list::{JoinCandidate, MemberListError},
    network::blocks::BlockError,
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        intent_log::{Change, Entry, IntentLog},
        state::LogState,
    },
};

/// Adds the changes that `state` lacks. No manager may run `state` yet.
///
/// Returns the errors of the rejected entries. A lease in a network that the state lacks, for example,
/// must not prevent the takeover.
pub fn replay_intent_log(
    state: &mut LogState,
    intent_log: &IntentLog,
    rng: &mut impl CryptoRng,
) -> Vec<LogCommandError> {
    let Some(mut first) = state.cluster().map(|it| it.version()) else {
        return Vec::new();
    };
    // The journal's last command may never have been committed, so an entry can take its place.
    first.revision = first.revision.saturating_sub(1);
    let indices = intent_log.entries.iter().filter_map(|it| match &it.change {
        Change::Joined { index, .. } => Some(index.get()),
        _ => None,
    });
    let unused_index = indices.max().unwrap_or_default() + 1;
    let entries = intent_log.entries.iter().filter(|it| it.version >= first);
    Vec::from_iter(entries.filter_map(|it| replay_entry(state, it, unused_index, rng).err()))
}

fn replay_entry(
    state: &mut LogState,
    entry: &Entry,
    unused_index: u32,
    rng: &mut impl CryptoRng,
) -> Result<(), LogCommandError> {
    state.apply(entry.at, Command::ConfirmTime)?;
    match entry.change.clone() {
        Change::Joined { applicant, index } => join(state, *applicant, index, unused_index, rng),
        Change::Leased {
            network,
            node,
            block,
        } => lease(state, network, node, block.trunc()),
        Change::Evicted(node) => {
            relieve_last_manager(state, node)?;
            evictions::repeat(state, &[node], rng)
        }
        Change::Edited(command) => apply(state, Command::EditNetwork(command)),
    }
}

/// The node keeps `index`. If a join that was never committed has taken that index, the node gets one from
/// `unused_index` on, which no running node has.
fn join(
    state: &mut LogState,
    applicant: JoinCandidate,
    index: PeerIndex,
    unused_index: u32,
    rng: &mut impl CryptoRng,
) -> Result<(), LogCommandError> {
    let members = cluster(state)?.member_list().iter();
    let id = applicant.key.id();
    let contradicted = members.filter(|(node, it)| (**node == id) != (it.index == index));
    for node in Vec::from_iter(contradicted.map(|(node, _)| *node)) {
        relieve_last_manager(state, node)?;
        apply(state, Command::Remove { node, down: true })?;
    }
    let (log, node) = (cluster(state)?, applicant.key.id());
    let skipped = match log.member_list().present_member(&node) {
        Err(MemberListError::Unknown(_)) => {
            let next = PeerIndex::MAX + 1 - log.member_list().remaining_indices();
            (index.get().checked_sub(next)).unwrap_or(unused_index.saturating_sub(next))
        }
        Err(MemberListError::HasLeft { .. }) => 0,
        _ => return Ok(()),
    };
    let mut commands = admission::displace_address_holders(log, node, &applicant.contact);
    commands.extend(admission::rename_name_holder(log, node, &applicant.name));
    // The saved token may have expired.
    let (role, token) = (
        Role::Worker,
        log.tokens().regenerate(log.time(), rng).worker,
    );
    let hash = token.hash(log.id());
    commands.push(Command::RotateToken { role, token });
    commands.push(Command::Join {
        token: hash,
        applicant,
    });
    state.skip_identifiers(skipped, 0);
    commands.into_iter().try_for_each(|it| apply(state, it))
}

/// Each round ends one lease that overlaps `block`, which must have no host bits.
fn lease(
    state: &mut LogState,
    network: Vni,
    node: NodeId,
    block: IpNet,
) -> Result<(), LogCommandError> {
    loop {
        let at = cluster(state)?.time();
        let claim = Command::ClaimBlock {
            network,
            node,
            block,
        };
        let (node, block) = match state.apply(at, claim) {
            // The node has split a larger block. Each part has an entry.
            Ok(CommandOutcome::Leased { blocks }) if blocks != [block] => (node, blocks[0]),
            Err(LogCommandError::Block(BlockError::Taken { block, holder, .. })) => (holder, block),
            Err(LogCommandError::Block(BlockError::Closing { block, .. })) => {
                state.free_closing_block(network, block);
                continue;
            }
            result => return result.map(drop),
        };
        let returned = Command::ReturnBlock {
            network,
            node,
            block,
        };
        apply(state, returned)?;
    }
}

/// Promotes another member if `node` is the last manager, because the intent log omits promotions. The
/// takeover demotes that member again.
fn relieve_last_manager(state: &mut LogState, node: NodeId) -> Result<(), LogCommandError> {
    let log = cluster(state)?;
    let substitute = log.peers().keys().copied().find(|it| *it != node);
    match (log.member_list().check_evict(&node), substitute) {
        (Err(MemberListError::LastManager { .. }), Some(node)) => {
            let role = Role::Manager;
            apply(state, Command::SetRole { node, role })
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::replicated::{
        fixtures::{self, applicant, initial_state, node, now},
        intent_log::Author,
        state::ClusterState,
    };

    fn author(log: &ClusterState, term: u64) -> Author {
        Author {
            cluster: log.id(),
            version: log.version(),
            term,
        }
    }

    /// Adds the entries for `command`, without committing it.
    fn record(state: &LogState, intent_log: &mut IntentLog, command: &Command) {
        let entries = Entry::for_command(state, now(1), command).unwrap_or_default();
        assert!(intent_log.add(&author(state.cluster().unwrap(), 1), &entries));
    }

    fn join_command(log: &ClusterState, applicant: JoinCandidate) -> Command {
        let token = log.tokens().worker.hash(log.id());
        Command::Join { token, applicant }
    }

    /// Few names, addresses and blocks are in use, so each of them changes its holder often.
    fn random_command(log: &ClusterState, network: Vni, rng: &mut StdRng) -> Command {
        let members = Vec::from_iter(log.peers().keys().copied());
        let node = members[rng.random_range(0..members.len())];
        let held = log.blocks().held_by(&node).remove(&network);
        let size = 1_u8 << rng.random_range(0..3_u8);
        let first = 16 + rng.random_range(0..8_u8) / size * size;
        let block = format!("10.0.1.{first}/{}", 32 - size.ilog2());
        match (rng.random_range(0..10), held) {
            (0 | 1, _) => {
                let key = applicant(rng.random_range(2..40)).key;
                let host = applicant(rng.random_range(1..6));
                join_command(log, JoinCandidate { key, ..host })
            }
            (2, _) => {
                let tokens = log.tokens().regenerate(log.time(), rng);
                Command::Evict { node, tokens }
            }
            (3, _) => Command::Leave { node },
            (4, _) => Command::SetRole {
                node,
                role: Role::Manager,
            },
            (5 | 6, Some(held)) => Command::ReturnBlock {
                network,
                node,
                block: held[0],
            },
            _ => Command::ClaimBlock {
                network,
                node,
                block: block.parse().unwrap(),
            },
        }
    }

    #[test]
    fn any_older_state_regains_every_member_lease_and_eviction() {
        for seed in 0..20 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let mut state = initial_state();
            let create = Command::CreateNetwork(fixtures::network("a", "10.0.1.0/24"));
            let CommandOutcome::Created { vni } = fixtures::apply(&mut state, 1, create) else {
                panic!("no network");
            };
            let mut intent_log = IntentLog::new(state.cluster().unwrap().id());
            let (mut saved, saved_at) = (state.clone(), rng.random_range(0..30));
            for step in 0..60 {
                let command = random_command(state.cluster().unwrap(), vni, rng);
                let is_eviction = matches!(command, Command::Evict { .. });
                record(&state, &mut intent_log, &command);
                if is_eviction || rng.random_ratio(9, 10) {
                    let result = state.apply(now(1), command);
                    // This stands for the retirement of an epoch.
                    if let Err(LogCommandError::Block(BlockError::Closing { block, .. })) = result {
                        state.free_closing_block(vni, block);
                    }
                }
                if step == saved_at {
                    saved = state.clone();
                }
            }
            for _ in 0..5 {
                let (mut bytes, mut state) = (intent_log.encode(), saved.clone());
                let at = rng.random_range(0..bytes.len());
                bytes[at] = rng.random();
                if let Ok(damaged) = IntentLog::decode(&bytes) {
                    replay_intent_log(&mut state, &damaged, rng);
                    assert_eq!(state.find_inconsistency(), None, "seed {seed}");
                }
            }
            replay_intent_log(&mut saved, &intent_log, rng);
            assert_eq!(saved.find_inconsistency(), None, "seed {seed}");
            let (real, replayed) = (state.cluster().unwrap(), saved.cluster().unwrap());
            for (network, node, block) in real.blocks().held() {
                let found = replayed.blocks().block_containing(network, block.addr());
                assert_eq!(found, Some((block, node)), "seed {seed}");
            }
            for (node, member) in real.peers().iter() {
                let mut others = replayed.peers().iter().filter(|(it, _)| *it != node);
                assert!(replayed.peers().contains_key(node), "seed {seed}");
                assert!(
                    others.all(|(_, it)| it.index != member.index),
                    "seed {seed}"
                );
            }
            for node in real.member_list().evicted().keys() {
                let evicted = replayed.member_list().evicted();
                assert!(evicted.contains_key(node), "seed {seed}");
            }
        }
    }

    #[test]
    fn entry_replaces_the_journals_last_command_and_overrules_a_deposed_leader() {
        let (state, mut saved) = (initial_state(), initial_state());
        let log = state.cluster().unwrap();
        let mut intent_log = IntentLog::new(log.id());
        fixtures::join(&mut saved, 2);
        record(&state, &mut intent_log, &join_command(log, applicant(3)));
        assert!(intent_log.overrules(&author(log, 0)) && !intent_log.overrules(&author(log, 1)));
        replay_intent_log(&mut saved, &intent_log, &mut StdRng::seed_from_u64(1));
        let peers = saved.cluster().unwrap().peers();
        assert!(peers.contains_key(&node(3)) && !peers.contains_key(&node(2)));
    }

    #[test]
    fn replay_of_a_block_with_host_bits_ends() {
        let mut state = initial_state();
        let create = Command::CreateNetwork(fixtures::network("a", "10.0.1.0/24"));
        let CommandOutcome::Created { vni } = fixtures::apply(&mut state, 1, create) else {
            panic!("no network");
        };
        let mut intent_log = IntentLog::new(fixtures::CLUSTER);
        intent_log.entries.push(Entry {
            version: state.cluster().unwrap().version(),
            at: now(1),
            change: Change::Leased {
                network: vni,
                node: node(1),
                block: "10.0.1.17/30".parse().unwrap(),
            },
        });
        let errors = replay_intent_log(&mut state, &intent_log, &mut StdRng::seed_from_u64(1));
        assert_eq!(
            (errors.len(), state.cluster().unwrap().blocks().count(vni)),
            (0, 1)
        );
    }

    #[test]
    fn full_intent_log_has_room_for_evictions_and_a_takeover() {
        let state = initial_state();
        let log = state.cluster().unwrap();
        let entries = Entry::for_command(&state, now(1), &join_command(log, applicant(2))).unwrap();
        let batch = Vec::from_iter(std::iter::repeat_n(entries[0].clone(), 100));
        let (mut intent_log, author) = (IntentLog::new(log.id()), author(log, 1));
        while !intent_log.is_full() {
            assert!(intent_log.add(&author, &batch));
        }
        assert!(intent_log.add(&author, &entries));
        while intent_log.add(&author, &batch) {}
        let count = intent_log.entries.len();
        intent_log.fence(9, entries);
        assert!(intent_log.entries.len() > count && intent_log.overrules(&author));
        assert_eq!(IntentLog::decode(&intent_log.encode()), Ok(intent_log));
    }
}
