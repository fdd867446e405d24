//! The managers' replicated state, and the application of commands to it.

use std::time::Duration;

use ipnet::IpNet;
use overlay_ebpf::abi::Vni;
use overlay_primitives::{address::family::Family, shared_map::SharedMap, time::Timestamp};
use serde::{Deserialize, Deserializer, Serialize};

use super::{
    changes::{ChangeHistory, LogChange},
    command::{Command, CommandOutcome, Genesis},
    error::LogCommandError,
    history::RecentTimes,
    row_error::{self, RowWriteError},
    view::ViewPeer,
};
use crate::{
    id::{ClusterId, EpochName, NodeId},
    key::{
        epochs::{Epochs, NewEpoch},
        schedule::EpochSecrets,
    },
    log::{
        authorities::Authorities,
        settings::ClusterSettings,
        tokens::{TokenHash, Tokens},
    },
    member::{Availability, Contact, Role},
    member_list::{JoinCandidate, MemberList},
    names::{Labels, NodeName},
    network::{
        blocks::AddressBlocks,
        networks::{ClusterNetwork, NetworkError, NetworkRequest, Networks},
    },
    rows::{
        RowSubject,
        log::{self as rows, RowStore, RowWrite, Rows},
    },
};

/// The state that the managers replicate. It is empty until a cluster is initialised.
#[derive(Debug, Clone, PartialEq, Eq, Default, Serialize, Deserialize)]
pub struct LogState {
    #[serde(deserialize_with = "deserialize_cluster")]
    cluster: Option<Box<ClusterState>>,
}

fn deserialize_cluster<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Box<ClusterState>>, D::Error> {
    let mut cluster = Option::<Box<ClusterState>>::deserialize(deserializer)?;
    if let Some(cluster) = &mut cluster {
        cluster.peers = view_peers(&cluster.member_list);
    }
    Ok(cluster)
}

fn view_peers(members: &MemberList) -> SharedMap<NodeId, ViewPeer> {
    let members = members.iter();
    members
        .filter_map(|(node, member)| Some((*node, ViewPeer::from_member(member)?)))
        .collect()
}

impl LogState {
    /// Applies the next command of the Raft log. `at` is the time on the leader that proposed the
    /// command. A rejected command changes nothing, and the same commands always produce a
    /// byte-identical state.
    pub fn apply(
        &mut self,
        at: Timestamp,
        command: Command,
    ) -> Result<CommandOutcome, LogCommandError> {
        match (&mut self.cluster, command) {
            (Some(cluster), command) => cluster.apply(at, command),
            (none, Command::Initialise(genesis)) => {
                let (cluster, outcome) = ClusterState::new(at, *genesis)?;
                *none = Some(Box::new(cluster));
                Ok(outcome)
            }
            (None, _) => Err(LogCommandError::NotInitialised),
        }
    }

    /// Returns the cluster state, or `None` if no cluster has been initialised.
    pub fn cluster(&self) -> Option<&ClusterState> {
        self.cluster.as_deref()
    }

    /// Skips node indices, and `vni_gaps` times the VNIs that a restore skips. Only a state that no
    /// manager runs yet may be changed in this way.
    pub(super) fn skip_identifiers(&mut self, indices: u32, vni_gaps: u32) {
        if let Some(cluster) = &mut self.cluster {
            cluster.member_list.skip_indices(indices);
            for _ in 0..vni_gaps {
                cluster.networks.skip_vnis_after_restore();
            }
        }
    }

    /// Frees a block of a departed node. Only a state that no manager runs yet may be changed in this
    /// way.
    pub(super) fn free_closing_block(&mut self, vni: Vni, block: IpNet) {
        if let Some(cluster) = &mut self.cluster {
            cluster.blocks.free_closing(vni, block);
        }
    }

    /// Starts the incarnation of `next`, and retires the earlier epochs as quickly as after an
    /// eviction. Only a state that no manager runs yet may be changed in this way.
    pub(super) fn start_incarnation(&mut self, next: NewEpoch) -> Result<(), LogCommandError> {
        let cluster = self.cluster.as_mut();
        let cluster = cluster.ok_or(LogCommandError::NotInitialised)?;
        cluster.epochs.mark_compromised();
        cluster.epochs.start_incarnation(cluster.time, next)?;
        cluster.record_change(LogChange::Epochs);
        cluster.recent_times.push(cluster.time);
        cluster.revision += 1;
        Ok(())
    }

    pub(super) fn with_rows(mut self, rows: Rows) -> Self {
        if let Some(cluster) = &mut self.cluster {
            cluster.rows = RowStore::new(rows);
        }
        self
    }

    /// Checks the state's invariants, and returns a description of the first violation. A violation
    /// can result from disk corruption.
    pub fn find_inconsistency(&self) -> Option<String> {
        self.cluster
            .as_ref()
            .and_then(|cluster| cluster.find_inconsistency())
    }
}

/// The replicated state of an initialised cluster.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterState {
    id: ClusterId,
    /// The number of accepted commands.
    revision: u64,
    /// The time of the last accepted command. It never decreases, even if a new leader's clock is
    /// behind.
    time: Timestamp,
    authorities: Authorities,
    member_list: MemberList,
    tokens: Tokens,
    networks: Networks,
    blocks: AddressBlocks,
    epochs: Epochs,
    settings: ClusterSettings,
    changes: ChangeHistory,
    /// The rows are serialized separately in the snapshot, so that a state without rows keeps the
    /// encoding that older releases can read.
    #[serde(skip)]
    rows: RowStore,
    /// The current members as views list them. All views share this table.
    #[serde(skip)]
    peers: SharedMap<NodeId, ViewPeer>,
    #[serde(skip)]
    recent_times: RecentTimes,
}

impl ClusterState {
    /// The maximum amount by which one command may advance the cluster time. It exceeds the longest
    /// key rotation interval, so a running cluster never reaches it.
    pub const MAX_TIME_JUMP: Duration = Duration::from_secs(8 * 24 * 3600);

    fn new(at: Timestamp, genesis: Genesis) -> Result<(Self, CommandOutcome), LogCommandError> {
        let Genesis {
            cluster: id,
            authority,
            manager,
            tokens,
            epoch,
            policy,
            settings,
        } = genesis;
        let authorities = Authorities::new(id, &authority, at)?;
        tokens.check(at)?;
        settings.check()?;
        let epochs = Epochs::new(at, epoch, policy)?;
        let mut member_list = MemberList::default();
        let node = manager.key.id();
        let role = Role::Manager;
        let (index, admission) = member_list.join(at, manager, role)?;
        let cluster = Self {
            id,
            revision: 1,
            time: at,
            authorities,
            peers: view_peers(&member_list),
            member_list,
            tokens,
            networks: Networks::default(),
            blocks: AddressBlocks::default(),
            epochs,
            settings,
            changes: ChangeHistory::default(),
            rows: RowStore::default(),
            recent_times: RecentTimes::default(),
        };
        let outcome = CommandOutcome::Joined {
            node,
            index,
            role,
            admission,
        };
        Ok((cluster, outcome))
    }

    pub const fn id(&self) -> ClusterId {
        self.id
    }

    pub const fn revision(&self) -> u64 {
        self.revision
    }

    pub const fn time(&self) -> Timestamp {
        self.time
    }

    pub const fn authorities(&self) -> &Authorities {
        &self.authorities
    }

    pub const fn member_list(&self) -> &MemberList {
        &self.member_list
    }

    /// Returns the members that have not left.
    pub const fn peers(&self) -> &SharedMap<NodeId, ViewPeer> {
        &self.peers
    }

    /// Checks that every present member runs at least the release with this major and minor version.
    pub fn check_min_release(&self, release: (u32, u32)) -> Result<(), RowWriteError> {
        let members = self.member_list().iter().map(|(_, member)| member);
        let members = members.filter(|member| member.is_present());
        let releases = members.map(|member| (&member.name, &member.contact.software));
        row_error::check_min_release(releases, release)
    }

    pub const fn tokens(&self) -> &Tokens {
        &self.tokens
    }

    pub const fn networks(&self) -> &Networks {
        &self.networks
    }

    pub const fn blocks(&self) -> &AddressBlocks {
        &self.blocks
    }

    pub const fn epochs(&self) -> &Epochs {
        &self.epochs
    }

    pub const fn settings(&self) -> &ClusterSettings {
        &self.settings
    }

    pub const fn rows(&self) -> &Rows {
        self.rows.rows()
    }

    /// Whether the state contains rows or row changes, which releases without row support cannot
    /// read.
    pub fn has_had_rows(&self) -> bool {
        !self.rows().is_empty() || self.changes.has_row_changes()
    }

    pub(super) const fn recent_times(&self) -> &RecentTimes {
        &self.recent_times
    }

    pub(super) const fn changes(&self) -> &ChangeHistory {
        &self.changes
    }

    /// Returns the cluster time for a leader whose clock shows `clock`. The result is never before
    /// the last command. [`Epochs::due_action`] expects this time.
    pub fn now(&self, clock: Timestamp) -> Timestamp {
        self.time.max(clock)
    }

    /// Returns the secrets of an epoch. Fails unless `node` is a current member.
    pub fn secrets(
        &self,
        node: &NodeId,
        epoch: EpochName,
    ) -> Result<&EpochSecrets, LogCommandError> {
        self.member_list.present_member(node)?;
        Ok(self.epochs.secrets(epoch)?)
    }

    /// Rejects a command if the leader's clock is too far ahead of the cluster time. The cluster
    /// time never decreases, so one wrong clock would stall every schedule until real time caught
    /// up.
    fn check_clock(&self, at: Timestamp, command: &Command) -> Result<(), LogCommandError> {
        match command {
            Command::ConfirmTime | Command::Restore { .. } => Ok(()),
            _ if at.since(self.time) > Self::MAX_TIME_JUMP => Err(LogCommandError::ClockAhead {
                clock: at,
                log: self.time,
            }),
            _ => Ok(()),
        }
    }

    /// Applies a command. Each command is fully validated before it changes anything, and only an
    /// accepted command advances the time and the revision.
    fn apply(
        &mut self,
        at: Timestamp,
        command: Command,
    ) -> Result<CommandOutcome, LogCommandError> {
        self.check_clock(at, &command)?;
        let now = self.now(at);
        let outcome = self.execute(now, command)?;
        self.recent_times.push(self.time);
        self.time = now;
        self.revision += 1;
        Ok(outcome)
    }

    fn execute(
        &mut self,
        now: Timestamp,
        command: Command,
    ) -> Result<CommandOutcome, LogCommandError> {
        match command {
            Command::Initialise(_) => Err(LogCommandError::AlreadyInitialised { cluster: self.id }),
            Command::Restore { next, tokens } => self.restore(now, next, tokens),
            Command::ConfirmTime => Ok(CommandOutcome::Done),

            Command::Join { token, applicant } => self.join(now, &token, applicant),
            Command::SetContact { node, contact } => self.set_contact(&node, contact),
            Command::Rename { node, name } => {
                self.member_list.rename(&node, name)?;
                Ok(self.record_change(LogChange::Member(node)))
            }
            Command::SetRole { node, role } => {
                self.member_list.set_role(&node, role)?;
                Ok(self.record_change(LogChange::Member(node)))
            }
            Command::SetAvailability { node, availability } => {
                self.member_list.set_availability(&node, availability)?;
                Ok(self.record_change(LogChange::Member(node)))
            }
            Command::SetLabels { node, labels } => self.set_labels(&node, labels),
            Command::Leave { node } => {
                self.member_list.leave(now, &node)?;
                Ok(self.release_node_resources(&node))
            }
            Command::Remove { node, down } => {
                self.member_list.remove(&node, down)?;
                Ok(self.release_node_resources(&node))
            }
            Command::Evict { node, tokens } => self.evict(now, &node, tokens),
            Command::RotateToken { role, token } => {
                self.tokens.rotate(role, token, now)?;
                Ok(CommandOutcome::Done)
            }
            Command::IntroduceRoot {
                expected,
                authority,
            } => {
                self.authorities.introduce(expected, &authority, now)?;
                Ok(self.record_change(LogChange::Trust))
            }
            Command::PromoteRoot {
                expected,
                root,
                tokens,
                force,
            } => {
                self.tokens.check_replace(&tokens, now)?;
                self.authorities.promote(expected, root, force, now)?;
                self.tokens = tokens;
                Ok(self.record_change(LogChange::Trust))
            }
            Command::RetireRoot {
                expected,
                root,
                force,
            } => {
                self.authorities.retire(expected, root, force, now)?;
                Ok(self.record_change(LogChange::Trust))
            }

            Command::CreateNetwork(request) => self.create_network(now, request),
            Command::RemoveNetwork {
                vni,
                endpoints,
                discard,
            } => self.remove_network(vni, endpoints, discard),
            Command::PruneNetworks { candidates } => Ok(self.prune_networks(&candidates)),

            Command::LeaseBlock {
                network,
                node,
                family,
                known,
            } => self.lease_block(network, &node, family, known),
            Command::ClaimBlock {
                network,
                node,
                block,
            } => self.claim_block(network, &node, block),
            Command::ReturnBlock {
                network,
                node,
                block,
            } => {
                self.member_list.present_member(&node)?;
                let network = self.networks.get(network)?;
                self.blocks.release(network, &node, block)?;
                Ok(self.record_change(LogChange::Blocks(node)))
            }

            Command::StageEpoch {
                expected,
                next,
                reason,
            } => {
                self.epochs.stage(now, expected, next, reason)?;
                Ok(self.record_change(LogChange::Epochs))
            }
            Command::ActivateEpoch {
                expected,
                readiness,
            } => {
                self.epochs.activate(now, expected, readiness)?;
                Ok(self.record_change(LogChange::Epochs))
            }
            Command::RetireEpoch { expected } => {
                let oldest = self.epochs.retire(now, expected)?;
                self.blocks.free_retired(oldest);
                self.networks.free_retired(oldest);
                Ok(self.record_change(LogChange::Epochs))
            }
            Command::SetRotationPolicy(policy) => {
                self.epochs.set_policy(policy)?;
                Ok(self.record_change(LogChange::Epochs))
            }
            Command::SetSettings(settings) => {
                settings.check()?;
                self.settings = settings;
                Ok(self.record_change(LogChange::Settings))
            }

            Command::WriteRows(write) => self.write_rows(write),
            Command::EditNetwork(command) => {
                let network = self.networks.get(command.vni)?;
                if network.created != command.created {
                    return Err(NetworkError::Unknown(command.vni).into());
                }
                let edited = command.edit.apply(network)?;
                self.write_rows(command.rows)?;
                self.networks.replace(edited);
                Ok(self.record_change(LogChange::Network(command.vni)))
            }
        }
    }

    fn write_rows(&mut self, write: RowWrite) -> Result<CommandOutcome, LogCommandError> {
        // Release 0.4 rejected this write, so a replay of its log must reject it too.
        let added = write.added_to(self.rows());
        if added > 0 && self.rows().len() + added > rows::SMALL_TABLE_ROWS {
            self.check_min_release(rows::LARGE_TABLES_RELEASE)?;
        }
        let exists = subject_exists(&self.member_list, &self.networks);
        let written = self.rows.write(self.revision + 1, write, exists);
        for (key, node_readable) in written.map_err(RowWriteError::from)? {
            self.record_change(LogChange::Row { key, node_readable });
        }
        Ok(CommandOutcome::Done)
    }

    fn record_change(&mut self, change: LogChange) -> CommandOutcome {
        if let LogChange::Member(node) = change {
            let member = self.member_list.get(&node);
            self.peers.set(node, member.and_then(ViewPeer::from_member));
        }
        self.changes.record(self.revision + 1, change);
        CommandOutcome::Done
    }

    fn restore(
        &mut self,
        now: Timestamp,
        next: NewEpoch,
        tokens: Tokens,
    ) -> Result<CommandOutcome, LogCommandError> {
        self.tokens.check_replace(&tokens, now)?;
        self.epochs.restore(now, next)?;
        self.tokens = tokens;
        self.member_list.skip_indices(MemberList::RESTORE_GAP);
        self.networks.skip_vnis_after_restore();
        Ok(self.record_change(LogChange::Epochs))
    }

    fn join(
        &mut self,
        now: Timestamp,
        token: &TokenHash,
        applicant: JoinCandidate,
    ) -> Result<CommandOutcome, LogCommandError> {
        let role = self.tokens.role_of(self.id, token, now)?;
        self.networks
            .check_node_addresses(applicant.contact.addresses())?;
        let node = applicant.key.id();
        let (index, admission) = self.member_list.join(now, applicant, role)?;
        self.record_change(LogChange::Member(node));
        Ok(CommandOutcome::Joined {
            node,
            index,
            role,
            admission,
        })
    }

    fn set_contact(
        &mut self,
        node: &NodeId,
        contact: Contact,
    ) -> Result<CommandOutcome, LogCommandError> {
        self.networks.check_node_addresses(contact.addresses())?;
        self.member_list.set_contact(node, contact)?;
        Ok(self.record_change(LogChange::Member(*node)))
    }

    fn set_labels(
        &mut self,
        node: &NodeId,
        labels: Labels,
    ) -> Result<CommandOutcome, LogCommandError> {
        let name = self.member_list.present_member(node)?.name.clone();
        for vni in self.blocks.held_by(node).into_keys() {
            if let Err(broken) = self.networks.get(vni)?.may_host(&labels) {
                return Err(LogCommandError::LabelsExclude { name, broken });
            }
        }
        self.member_list.set_labels(node, labels)?;
        Ok(self.record_change(LogChange::Member(*node)))
    }

    fn evict(
        &mut self,
        now: Timestamp,
        node: &NodeId,
        tokens: Tokens,
    ) -> Result<CommandOutcome, LogCommandError> {
        self.tokens.check_replace(&tokens, now)?;
        let index = self.member_list.evict(now, node)?;
        self.tokens = tokens;
        self.epochs.mark_compromised();
        self.record_change(LogChange::Epochs);
        self.release_node_resources(node);
        Ok(CommandOutcome::Evicted { index })
    }

    /// Closes the address blocks of a departed node and deletes its rows. The node knows all live
    /// epochs, so its addresses become free only after those epochs have retired.
    fn release_node_resources(&mut self, node: &NodeId) -> CommandOutcome {
        self.blocks.close_node_blocks(node, self.epochs.newest());
        self.rows.remove_subject(RowSubject::Node(*node));
        self.record_change(LogChange::Blocks(*node));
        self.record_change(LogChange::Member(*node))
    }

    fn create_network(
        &mut self,
        now: Timestamp,
        request: NetworkRequest,
    ) -> Result<CommandOutcome, LogCommandError> {
        let nodes = node_addresses(&self.member_list);
        let vni = self
            .networks
            .create(now, request, nodes, self.settings.vnis)?;
        self.record_change(LogChange::Network(vni));
        Ok(CommandOutcome::Created { vni })
    }

    fn remove_network(
        &mut self,
        vni: Vni,
        endpoints: u32,
        discard: u32,
    ) -> Result<CommandOutcome, LogCommandError> {
        let blocks = self.blocks.count(vni);
        let discarded = usize::try_from(discard).unwrap_or(usize::MAX);
        self.networks
            .check_remove(vni, endpoints, blocks, discarded)?;
        self.delete_network(vni, blocks > 0);
        Ok(CommandOutcome::Done)
    }

    fn prune_networks(&mut self, candidates: &[Vni]) -> CommandOutcome {
        let mut networks = Vec::new();
        for &vni in candidates {
            if self.networks.get(vni).is_ok() && self.blocks.count(vni) == 0 {
                self.delete_network(vni, false);
                networks.push(vni);
            }
        }
        CommandOutcome::Pruned { networks }
    }

    fn delete_network(&mut self, vni: Vni, had_blocks: bool) {
        for node in self.blocks.holders(vni) {
            self.record_change(LogChange::Blocks(node));
        }
        self.blocks.remove_network(vni);
        self.networks.remove(vni, had_blocks, self.epochs.newest());
        self.rows.remove_subject(RowSubject::Network(vni));
        self.record_change(LogChange::Network(vni));
    }

    /// Rejects a drained node, which may not lease addresses for new endpoints.
    fn check_not_drained(&self, vni: Vni, node: &NodeId) -> Result<(), LogCommandError> {
        let member = self.member_list.present_member(node)?;
        let network = self.networks.get(vni)?;
        if member.availability == Availability::Drain {
            return Err(LogCommandError::Drained {
                name: member.name.clone(),
                network: network.name.clone(),
            });
        }
        Ok(())
    }

    /// Checks that the node is a member and satisfies the network's constraints, and returns the
    /// network.
    fn check_may_host(&self, vni: Vni, node: &NodeId) -> Result<&ClusterNetwork, LogCommandError> {
        let member = self.member_list.present_member(node)?;
        let network = self.networks.get(vni)?;
        network
            .may_host(&member.labels)
            .map_err(|error| LogCommandError::Network(error.into()))?;
        Ok(network)
    }

    /// Checks that the node may currently lease a new block in the network, and returns the
    /// network.
    pub fn check_may_lease(
        &self,
        vni: Vni,
        node: &NodeId,
    ) -> Result<&ClusterNetwork, LogCommandError> {
        self.check_not_drained(vni, node)?;
        let network = self.check_may_host(vni, node)?;
        match self.epochs.restoring() {
            Some(epoch) => Err(LogCommandError::Restoring { epoch }),
            None => Ok(network),
        }
    }

    fn lease_block(
        &mut self,
        vni: Vni,
        node: &NodeId,
        family: Family,
        known: u32,
    ) -> Result<CommandOutcome, LogCommandError> {
        self.check_may_lease(vni, node)?;
        let network = self.networks.get(vni)?;
        let blocks = self.blocks.lease(network, node, family, known)?;
        self.record_change(LogChange::Blocks(*node));
        Ok(CommandOutcome::Leased { blocks })
    }

    fn claim_block(
        &mut self,
        vni: Vni,
        node: &NodeId,
        block: IpNet,
    ) -> Result<CommandOutcome, LogCommandError> {
        // A drained node may not claim single addresses. A larger block is one that the node held
        // before a backup was restored, and a drained node may keep those.
        if block.prefix_len() == block.max_prefix_len() {
            self.check_not_drained(vni, node)?;
        }
        self.check_may_host(vni, node)?;
        let network = self.networks.get(vni)?;
        let blocks = vec![self.blocks.claim(network, node, block)?];
        self.record_change(LogChange::Blocks(*node));
        Ok(CommandOutcome::Leased { blocks })
    }

    fn find_inconsistency(&self) -> Option<String> {
        let networks = &self.networks;
        let members = || self.member_list.find_inconsistency();
        let labels = || {
            self.member_list.iter().find_map(|(node, member)| {
                self.blocks.held_by(node).into_keys().find_map(|vni| {
                    let broken = networks.get(vni).ok()?.may_host(&member.labels).err()?;
                    Some(broken.to_string())
                })
            })
        };
        let blocks = || {
            self.blocks.find_inconsistency(
                |vni| networks.get(vni).ok(),
                |node| self.member_list.present_member(node).is_ok(),
            )
        };
        let hidden = || {
            let addresses = node_addresses(&self.member_list).map(|(address, _)| address);
            networks
                .check_node_addresses(addresses)
                .err()
                .map(|e| e.to_string())
        };
        let tokens = || {
            let same = self.tokens.worker.secret == self.tokens.manager.secret;
            same.then(|| "the worker and manager join tokens are identical".to_owned())
        };
        members()
            .or_else(|| self.authorities.find_inconsistency(self.id))
            .or_else(|| networks.find_inconsistency())
            .or_else(blocks)
            .or_else(labels)
            .or_else(hidden)
            .or_else(tokens)
            .or_else(|| self.epochs.find_inconsistency())
            .or_else(|| self.settings.check().err().map(|e| e.to_string()))
            .or_else(|| self.changes.find_inconsistency(self.revision))
            .or_else(|| {
                rows::find_inconsistency(
                    self.rows(),
                    self.revision,
                    subject_exists(&self.member_list, networks),
                )
            })
            .or_else(|| {
                (self.revision > u64::MAX / 2)
                    .then(|| "the revision number is implausibly large".into())
            })
    }
}

/// Returns a predicate for whether a row's subject exists in the cluster state.
fn subject_exists(member_list: &MemberList, networks: &Networks) -> impl Fn(&RowSubject) -> bool {
    |subject| match subject {
        RowSubject::Cluster => true,
        RowSubject::Node(node) => member_list.present_member(node).is_ok(),
        RowSubject::Network(vni) => networks.get(*vni).is_ok(),
        RowSubject::Endpoint { .. } => false,
    }
}

/// Returns the underlay addresses of all current members, each with the member's name.
fn node_addresses(member_list: &MemberList) -> impl Iterator<Item = (std::net::IpAddr, &NodeName)> {
    member_list
        .iter()
        .filter(|(_, member)| member.is_present())
        .flat_map(|(_, member)| {
            let addresses = member.contact.addresses();
            addresses.map(move |address| (address, &member.name))
        })
}
