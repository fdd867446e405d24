//! The intent log lists the changes that the [saved state](super::saved) lacks and that a takeover must not
//! lose. The leader writes it while the store refuses or delays the saved state.
//!
//! The intent log has no secrets, because workers can read its object and former managers know its key.
//! A takeover generates the missing tokens, roots and epochs anyway.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_ebpf::abi::{PeerIndex, Vni};
use overlay_primitives::time::Timestamp;
use serde::{Deserialize, Serialize};
use zeroize::Zeroizing;

use super::{
    command::{Command, CommandOutcome},
    error::LogCommandError,
    recovery::cluster,
    saved::must_be_saved,
    state::{ClusterState, LogState},
    view::ViewVersion,
};
use crate::{
    id::{ClusterId, NodeId},
    log::wire::{self, DecodeError},
    member::ClusterMember,
    member_list::{Admission, JoinCandidate},
    network::edit::NetworkEditCommand,
    rows::log::RowWrite,
};

/// The first release that reads the intent log.
const MIN_RELEASE: (u32, u32) = (0, 8);

/// Returns whether a manager in `log` would ignore the intent log, as the leader or in a takeover.
pub fn has_old_manager(log: &ClusterState) -> bool {
    let mut managers = log.member_list().managers();
    managers.any(|(_, it)| it.contact.software.release() < Some(MIN_RELEASE))
}

/// The leader that reads or writes an intent log.
#[derive(Debug, Clone, Copy)]
pub struct Author {
    pub cluster: ClusterId,
    pub version: ViewVersion,
    /// The Raft term.
    pub term: u64,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct IntentLog {
    pub cluster: ClusterId,
    /// The incarnation of the last writer. Managers of an earlier one must commit nothing.
    pub incarnation: u32,
    /// The Raft term of the last writer.
    term: u64,
    /// The entries in the order of the log. Any of them may never have been committed.
    pub(super) entries: Vec<Entry>,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The version of the state before the change.
    pub version: ViewVersion,
    pub(super) at: Timestamp,
    pub(super) change: Change,
}

/// The result of a command. It overrides whatever contradicts it in an older state.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(super) enum Change {
    Joined {
        applicant: Box<JoinCandidate>,
        index: PeerIndex,
    },
    Leased {
        network: Vni,
        node: NodeId,
        block: IpNet,
    },
    Evicted(NodeId),
    /// Later leases can depend on the edit.
    Edited(Box<NetworkEditCommand>),
}

/// The reason why the intent log accepts no further join or lease.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum NoRoom {
    #[error("too many joins and address blocks are waiting for the cluster state to be saved")]
    Full,
    #[error(
        "too many joins and address blocks of this node are waiting for the cluster state to be saved"
    )]
    NodeLimit,
}

impl Change {
    /// Returns the node that has requested a join or a lease.
    fn requester(&self) -> Option<NodeId> {
        match self {
            Self::Joined { applicant, .. } => Some(applicant.key.id()),
            Self::Leased { node, .. } => Some(*node),
            Self::Evicted(_) | Self::Edited(_) => None,
        }
    }

    const fn block(&self) -> Option<(Vni, IpNet)> {
        match self {
            Self::Leased { network, block, .. } => Some((*network, *block)),
            _ => None,
        }
    }

    fn joined(member: &ClusterMember) -> Self {
        let applicant = JoinCandidate {
            key: member.key,
            name: member.name.clone(),
            contact: member.contact.clone(),
            labels: member.labels.clone(),
        };
        Self::Joined {
            applicant: Box::new(applicant),
            index: member.index,
        }
    }
}

impl Entry {
    /// Returns the entries for `command`, which will be applied to `state`. Fails if `state` rejects a
    /// command that could have entries.
    pub fn for_command(
        state: &LogState,
        at: Timestamp,
        command: &Command,
    ) -> Result<Vec<Self>, LogCommandError> {
        let is_optional = matches!(command, Command::Evict { .. } | Command::EditNetwork(_));
        if !is_optional && !must_be_saved(command) {
            return Ok(Vec::new());
        }
        let mut next = state.clone();
        let outcome = next.apply(at, command.clone())?;
        let (before, after) = (cluster(state)?, cluster(&next)?);
        let changes = match (command, outcome) {
            (
                _,
                CommandOutcome::Joined {
                    node,
                    admission: Admission::New | Admission::Back,
                    ..
                },
            ) => vec![Change::joined(after.member_list().member(&node)?)],
            (
                &Command::LeaseBlock { network, node, .. }
                | &Command::ClaimBlock { network, node, .. },
                CommandOutcome::Leased { blocks },
            ) => {
                let held = before.blocks().held_by(&node).remove(&network);
                let held = held.unwrap_or_default();
                let new = blocks.into_iter().filter(|it| !held.contains(it));
                Vec::from_iter(new.map(|block| Change::Leased {
                    network,
                    node,
                    block,
                }))
            }
            (Command::Evict { node, .. }, _) => vec![Change::Evicted(*node)],
            (Command::EditNetwork(command), _) => {
                let mut command = command.clone();
                command.rows = RowWrite::default();
                vec![Change::Edited(command)]
            }
            _ => Vec::new(),
        };
        Ok(Self::all(before.version(), after.time(), changes))
    }

    /// Returns the entries for the join and the evictions of the takeover that has planned `log`.
    pub fn for_takeover(log: &ClusterState) -> Vec<Self> {
        let (members, at) = (log.member_list(), log.time());
        let joined = members.managers().filter(|(_, it)| it.joined == at);
        let evicted = members.evicted().iter().filter(|(_, it)| it.at == at);
        let changes = (joined.map(|(_, it)| Change::joined(it)))
            .chain(evicted.map(|(node, _)| Change::Evicted(*node)));
        let version = ViewVersion {
            revision: 0,
            ..log.version()
        };
        Self::all(version, at, changes.collect())
    }

    fn all(version: ViewVersion, at: Timestamp, changes: Vec<Change>) -> Vec<Self> {
        Vec::from_iter(changes.into_iter().map(|change| Self {
            version,
            at,
            change,
        }))
    }
}

impl IntentLog {
    const VERSION: u8 = 1;
    /// Maximum size in bytes. In Base64, it stays below Kubernetes' limit of 256 KiB for annotations.
    const MAX_LEN: usize = 180_000;
    /// The size up to which a leader adds entries. The rest is reserved for takeovers.
    const LEADER_LEN: usize = 170_000;
    /// The size up to which a leader adds joins and leases. The rest is reserved for evictions.
    const GRANT_LEN: usize = 140_000;
    /// Maximum size of one node's joins and leases. It suffices for 300 IPv6 blocks.
    const NODE_LEN: usize = Self::GRANT_LEN / 10;

    pub const fn new(cluster: ClusterId) -> Self {
        Self {
            cluster,
            incarnation: 0,
            term: 0,
            entries: Vec::new(),
        }
    }

    pub fn encode(&self) -> Zeroizing<Vec<u8>> {
        wire::encode(Self::VERSION, self)
    }

    pub fn decode(bytes: &[u8]) -> Result<Self, DecodeError> {
        wire::decode("intent log", Self::VERSION, Self::MAX_LEN, bytes)
    }

    /// Returns whether a takeover or a later leader has written the intent log.
    pub fn overrules(&self, author: &Author) -> bool {
        let is_later = |it: &Entry| (it.version, self.term) > (author.version, author.term);
        self.incarnation > author.version.incarnation || self.entries.iter().any(is_later)
    }

    /// Returns whether an entry applies to `version` or to a later one.
    pub fn reaches(&self, version: ViewVersion) -> bool {
        self.entries.iter().any(|it| it.version >= version)
    }

    /// Returns whether the intent log has no room for joins and leases.
    pub fn is_full(&self) -> bool {
        self.encode().len() > Self::GRANT_LEN
    }

    /// Checks that there is room for the `entries` of one join or lease. A host can join again with a new
    /// key, so all nodes that have joined under one name share a limit.
    pub fn check_room(&self, entries: &[Entry]) -> Result<(), NoRoom> {
        if self.is_full() {
            return Err(NoRoom::Full);
        }
        let all = || self.entries.iter().chain(entries);
        let joins = Vec::from_iter(all().filter_map(|it| match &it.change {
            Change::Joined { applicant, .. } => Some((applicant.key.id(), &applicant.name)),
            _ => None,
        }));
        let mut nodes = BTreeSet::from_iter(entries.iter().filter_map(|it| it.change.requester()));
        let names = Vec::from_iter(
            joins
                .iter()
                .filter(|it| nodes.contains(&it.0))
                .map(|it| it.1),
        );
        nodes.extend(
            joins
                .iter()
                .filter(|it| names.contains(&it.1))
                .map(|it| it.0),
        );
        let own = all().filter(|it| it.change.requester().is_some_and(|it| nodes.contains(&it)));
        match wire::encode(Self::VERSION, &Vec::from_iter(own)).len() > Self::NODE_LEN {
            true => Err(NoRoom::NodeLimit),
            false => Ok(()),
        }
    }

    /// Adds all `entries`, or returns `false` if they do not fit. A lease replaces the earlier leases of
    /// the same block, which it would override anyway.
    #[must_use]
    pub fn add(&mut self, author: &Author, entries: &[Entry]) -> bool {
        let mut next = self.clone();
        for block in entries.iter().filter_map(|it| it.change.block()) {
            next.entries.retain(|it| it.change.block() != Some(block));
        }
        next.entries.extend_from_slice(entries);
        (next.incarnation, next.term) = (author.version.incarnation, author.term);
        let fits = next.encode().len() <= Self::LEADER_LEN;
        if fits {
            *self = next;
        }
        fits
    }

    /// Reserves the intent log for `incarnation`, and adds as many of the takeover's `entries` as fit.
    pub fn fence(&mut self, incarnation: u32, entries: Vec<Entry>) {
        (self.incarnation, self.term) = (incarnation, 0);
        self.entries.extend(entries);
        while self.encode().len() > Self::MAX_LEN {
            self.entries.pop();
        }
    }

    /// Removes the entries that the state at `saved` includes. Returns `None` if that state makes the
    /// whole intent log obsolete.
    pub fn prune(mut self, saved: ViewVersion) -> Option<Self> {
        self.entries.retain(|it| it.version >= saved);
        (!self.entries.is_empty() || self.incarnation > saved.incarnation).then_some(self)
    }
}

#[cfg(test)]
mod tests {
    use rand::{RngExt as _, SeedableRng as _, rngs::StdRng};

    use super::*;
    use crate::replicated::fixtures::{CLUSTER, applicant, node, now};

    fn entry(change: Change) -> Entry {
        let version = ViewVersion {
            incarnation: 0,
            revision: 300,
        };
        Entry {
            version,
            at: now(1),
            change,
        }
    }

    /// `host` joins with the key of node `key`.
    fn joined(host: u8, key: u8) -> Entry {
        let key = applicant(key).key;
        entry(Change::Joined {
            applicant: Box::new(JoinCandidate {
                key,
                ..applicant(host)
            }),
            index: PeerIndex::new(7).unwrap(),
        })
    }

    fn leased(holder: u8, address: u32) -> Entry {
        entry(Change::Leased {
            network: Vni::try_from(Vni::MIN).unwrap(),
            node: node(holder),
            block: std::net::IpAddr::from(address.to_be_bytes()).into(),
        })
    }

    #[test]
    fn one_host_cannot_fill_the_log_even_with_new_keys() {
        let mut log = IntentLog::new(CLUSTER);
        log.entries.push(joined(2, 2));
        log.entries.extend((0..300).map(|it| leased(2, it)));
        assert_eq!(log.check_room(&[leased(2, 999)]), Ok(()));
        log.entries.push(joined(2, 9));
        log.entries.extend((300..600).map(|it| leased(9, it)));
        for refused in [leased(2, 999), leased(9, 999), joined(2, 10)] {
            assert_eq!(log.check_room(&[refused]), Err(NoRoom::NodeLimit));
        }
        for admitted in [leased(1, 999), joined(3, 3)] {
            assert_eq!(log.check_room(&[admitted]), Ok(()));
        }
        log.entries.extend(vec![leased(4, 0); 5000]);
        assert_eq!(log.check_room(&[joined(3, 3)]), Err(NoRoom::Full));
    }

    #[test]
    fn random_logs_round_trip_and_need_their_exact_length() {
        for seed in 0..50 {
            let rng = &mut StdRng::seed_from_u64(seed);
            let mut log = IntentLog::new(ClusterId::from_bytes(rng.random()));
            (log.incarnation, log.term) = (rng.random(), rng.random());
            for _ in 0..seed % 8 {
                let n = rng.random_range(1..9);
                let mut next = match rng.random_range(0..3) {
                    0 => joined(n, n),
                    1 => leased(n, rng.random()),
                    _ => entry(Change::Evicted(node(n))),
                };
                next.version.revision = rng.random();
                log.entries.push(next);
            }
            let mut bytes = log.encode();
            assert_eq!(IntentLog::decode(&bytes), Ok(log), "seed {seed}");
            let len = rng.random_range(0..bytes.len());
            assert!(IntentLog::decode(&bytes[..len]).is_err(), "seed {seed}");
            bytes.push(rng.random());
            assert!(IntentLog::decode(&bytes).is_err(), "seed {seed}");
        }
    }
}
