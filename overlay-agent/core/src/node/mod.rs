//! One member of a cluster, without I/O: it combines its view of the managers' log, gossip, the key
//! rotation and its endpoints.
//!
//! The caller passes in every input with the time, executes the actions of [`Member::take_actions`]
//! after each input, and calls [`Member::advance`] at [`Member::deadline`].

pub mod address_search;
mod facts;
pub mod plan;
pub mod relocation;
mod services;
pub mod unheard;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use ed25519_dalek::{SigningKey, VerifyingKey};
use overlay_ebpf::abi::{PeerIndex, Vni};
use rand::CryptoRng;

use crate::{
    cluster::{
        gossip::{
            self,
            anti_entropy::SyncError,
            engine::{Gossip, PublishError, Sync},
            envelope::BootNonce,
            record::{Body, EndpointRecord, NodeRecord, RecordKey},
        },
        id::{EpochName, Generation, NodeId},
        identity::Role,
    },
    dataplane::{
        copy_on_write::CopyOnWrite,
        desired::{self, DataPlane, LocalEndpoint, NetnsRef},
        path::PathKind,
        routing::{DesiredService, Orchestration},
        validate::Invalid,
    },
    diagnostic::REMEDY,
    endpoint::{
        aliases::{Alias, OwnAliases},
        attach::{
            self, Endpoints,
            reservation::{NoReservation, Reservation, ReservationRequest},
        },
        claims::{self, AcceptedEndpoints, RejectedEndpoint},
        doubts::Doubts,
        row::EndpointFacts,
    },
    key::{
        rotation::{
            self, Acknowledgement, AdoptedSa, Alarm, Digest, Rotation, RotationError, SlotKey,
            Transmit, Usage,
        },
        schedule::EpochSecrets,
    },
    network::blocks::AddressRequest,
    replicated::{
        command::Command,
        view::{ClusterView, Update, UpdateError},
    },
    secret::Secret,
    service::backends::Services,
    time::Instant,
};

use self::plan::{HostSettings, Reached, epochs};
pub use crate::key::sas::{HeldSa, Sas};

/// Time from the first changed endpoint record of another node to the check of all such records,
/// because changes come in bursts.
const GATHER: Duration = Duration::from_millis(20);
/// Each accepted endpoint extends that time by this much, because the check takes longer the more
/// endpoints there are.
const GATHER_EACH: Duration = Duration::from_micros(2);

/// Longest time after a start during which an agent uses the endpoints that its predecessor
/// accepted.
const REMEMBER: Duration = Duration::from_secs(60);

/// What the caller of [`Member`] must do.
#[derive(Debug)]
pub enum MemberAction {
    /// Send a datagram.
    Send { to: SocketAddr, bytes: Vec<u8> },
    /// Run anti-entropy with this member, beginning with [`Member::start_sync`].
    Sync { peer: NodeId, address: SocketAddr },
    /// Ask a manager for changes of the view, and pass them to [`Member::update`].
    PullView,
    /// Ask managers for the secrets of an epoch until one returns them, and pass them to
    /// [`Member::secrets`].
    PullSecrets(EpochName),
    /// Send an acknowledgement to a peer. It may be lost, because the rotation repeats it.
    Acknowledge {
        peer: NodeId,
        address: SocketAddr,
        message: Acknowledgement,
    },
    /// Report a digest to a manager.
    Report(Digest),
    /// Make the kernel equal to this data plane, and pass the SAs that the kernel then holds to
    /// [`Member::applied`]. A later action of this kind replaces this one.
    Apply {
        attempt: u64,
        data_plane: Box<DataPlane>,
    },
    /// Store this generation in place of the node's own count of starts, which is too low.
    KeepGeneration(Generation),
    /// Show an alarm to the operator.
    Alarm(Alarm),
    /// Show the operator that an endpoint of another node is not accepted.
    Rejected(RejectedEndpoint),
}

/// The identity and the settings of a [`Member`].
pub struct MemberSettings {
    pub key: SigningKey,
    /// The number of this start of the agent, larger than that of every earlier start.
    pub generation: Generation,
    /// Random bytes that are new with every start.
    pub boot: BootNonce,
    /// The seed of every random choice that gossip makes.
    pub seed: [u8; 32],
    /// The newest epoch that an earlier agent of this node has seen.
    pub newest: Option<EpochName>,
    pub host: HostSettings,
    pub rotation: rotation::RotationSettings,
}

type Roster = Arc<BTreeMap<NodeId, VerifyingKey>>;

/// One node of the cluster, without I/O.
pub struct Member {
    view: ClusterView,
    host: HostSettings,
    gossip: Gossip<Roster>,
    rotation: Rotation,
    /// The gossip secrets that this node has, of epochs in the view.
    secrets: BTreeMap<EpochName, Secret>,
    endpoints: Endpoints,
    aliases: OwnAliases,
    /// Whether there is a member of a release that reads no rows.
    rows_held_back: bool,
    accepted: AcceptedEndpoints,
    others_aliases: Vec<(NodeId, Alias)>,
    reached: Reached,
    services: Services,
    desired_services: CopyOnWrite<Vec<DesiredService>>,
    orchestration: Option<Orchestration>,
    /// Whether the backends of this node, or those that get new connections, may have changed.
    backends_changed: bool,
    /// The endpoints that the previous agent accepted, and the time until which they count.
    remembered: Option<(Vec<(NodeId, EndpointRecord)>, Instant)>,
    /// Whether an anti-entropy exchange has succeeded since the start.
    informed: bool,
    doubts: Doubts,
    sas: Sas,
    /// The peers that the rotation knows. A new peer's ephemeral records are taken from gossip,
    /// because they may have arrived before the peer was paired.
    paired: BTreeSet<PeerIndex>,
    /// This node as in the last view that held it.
    own: desired::OwnNode,
    /// The number of views that the rotation was given.
    revision: u64,
    /// Whether endpoint records have changed since the last check.
    claims_changed: bool,
    /// When the changed records are checked; `None` is at once. Records of other nodes wait,
    /// because they come in bursts.
    claims_due: Option<Instant>,
    /// Whether the nodes that share a network with this one may have changed.
    reach_changed: bool,
    /// Whether the rotation needs a new view, because the shared networks or the epochs may have
    /// changed.
    pairs_changed: bool,
    /// Whether the data plane may have changed.
    plan_changed: bool,
    actions: Vec<MemberAction>,
}

/// A node that is not in its own view.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberError {
    /// The managers' roster lacks this node.
    #[error(
        "node {0} is not in the member list, because it left or was removed{REMEDY}join the \
         cluster again"
    )]
    NotAMember(NodeId),
}

/// Why an endpoint is not attached.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberAttachError {
    #[error(transparent)]
    Endpoint(#[from] attach::EndpointError),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

/// Why an endpoint is not detached, or why the other nodes are not informed of it.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum MemberDetachError {
    #[error(transparent)]
    Endpoint(#[from] attach::NoEndpoint),
    #[error(transparent)]
    Publish(#[from] PublishError),
}

impl Member {
    /// Makes a member from a view that it pulled from a manager or had stored.
    pub fn new(
        settings: MemberSettings,
        view: ClusterView,
        now: Instant,
    ) -> Result<Self, MemberError> {
        let own = view
            .peers
            .get(&view.node)
            .ok_or(MemberError::NotAMember(view.node))?;
        let MemberSettings {
            key,
            generation,
            boot,
            seed,
            newest,
            host,
            rotation,
        } = settings;
        let identity = rotation::RotationIdentity {
            cluster: view.cluster,
            node: view.node,
            index: own.index,
            generation,
        };
        let managers = view
            .peers
            .iter()
            .filter(|(_, peer)| peer.role == Role::Manager)
            .map(|(id, _)| *id)
            .collect();
        let gossip = gossip::engine::GossipSettings {
            cluster: view.cluster,
            key,
            generation,
            boot,
            seed,
            managers,
        };
        let mut rotation = Rotation::new(rotation, identity, now);
        if let Some(newest) = newest {
            rotation.remember(newest);
        }
        let mut endpoints = Endpoints::default();
        endpoints.follow(&view, now);
        let mut services = Services::default();
        services.follow(&view);
        Ok(Self {
            own: plan::node(own),
            host,
            gossip: Gossip::new(now, gossip, roster(&view)),
            rotation,
            view,
            secrets: BTreeMap::new(),
            endpoints,
            aliases: OwnAliases::default(),
            // Until the node is announced.
            rows_held_back: true,
            accepted: AcceptedEndpoints::default(),
            others_aliases: Vec::new(),
            reached: Reached::default(),
            services,
            desired_services: CopyOnWrite::default(),
            orchestration: None,
            backends_changed: false,
            remembered: None,
            informed: false,
            doubts: Doubts::default(),
            sas: Sas::default(),
            paired: BTreeSet::new(),
            revision: 0,
            claims_changed: true,
            claims_due: None,
            reach_changed: false,
            pairs_changed: false,
            plan_changed: true,
            actions: Vec::new(),
        })
    }

    /// Takes over the SAs that an earlier agent left in the kernel. It must be called before every
    /// other method.
    pub fn adopt(&mut self, peer: PeerIndex, sas: &[AdoptedSa], transmit: Option<Transmit>) {
        self.rotation.adopt(peer, sas, transmit);
    }

    /// Takes over the endpoints that an earlier agent attached, and returns those that make no sense. It must be called
    /// before [`Self::announce`].
    pub fn adopt_endpoints(
        &mut self,
        endpoints: Vec<LocalEndpoint>,
        now: Instant,
    ) -> Result<Vec<(LocalEndpoint, Invalid)>, PublishError> {
        let senseless = self.endpoints.adopt(&self.view, endpoints, now);
        for endpoint in self.endpoints.to_vec() {
            self.publish_endpoint(&endpoint, now)?;
            let _untold = self.publish_facts(&endpoint, now);
        }
        self.judge_at_once();
        Ok(senseless)
    }

    /// Takes over the reservations of an earlier agent.
    pub fn adopt_reservations(&mut self, reservations: Vec<Reservation>, now: Instant) {
        self.endpoints
            .adopt_reservations(&self.view, reservations, now);
    }

    /// Takes over the endpoints of other nodes that the previous agent accepted. They count until
    /// gossip has records of their owners, so that a restart of the agent removes nothing from the
    /// kernel. It must be called before [`Self::announce`].
    ///
    /// The view on disk may be a second older than they are and lack their leases.
    pub fn remember(&mut self, endpoints: Vec<(NodeId, EndpointRecord)>, now: Instant) {
        self.accepted = AcceptedEndpoints::earlier(&endpoints);
        self.remembered = Some((endpoints, now + REMEMBER));
    }

    /// Attaches an endpoint and publishes it. If the error is [`attach::EndpointError::Lease`], the
    /// caller proposes the command in it, pulls the view and tries again; if that is refused, an
    /// [`address_search::AddressSearch`] says what else there is, and whether `rested` addresses are given.
    pub fn attach(
        &mut self,
        request: attach::Request,
        rested: bool,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, MemberAttachError> {
        let network = request.network.clone();
        let attached = self.endpoints.attach(&self.view, request, rested, now);
        let endpoint = attached?.clone();
        if let Err(error) = self.publish_endpoint(&endpoint, now) {
            // The endpoint was attached just above, so this cannot fail.
            let _taken_back = self
                .endpoints
                .detach(&self.view, &network, &endpoint.name, now);
            return Err(error.into());
        }
        // Without them it works, too.
        let _untold = self.publish_facts(&endpoint, now);
        self.own_changed(&endpoint);
        self.settle(now, rng);
        Ok(endpoint)
    }

    /// Detaches an endpoint and withdraws its record.
    pub fn detach(
        &mut self,
        network: &str,
        name: &str,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<LocalEndpoint, MemberDetachError> {
        let endpoint = self.endpoints.detach(&self.view, network, name, now)?;
        let key = RecordKey::Endpoint {
            vni: endpoint.vni,
            mac: endpoint.mac,
        };
        let withdrawn = self.gossip.withdraw(now, key);
        self.own_changed(&endpoint);
        let actions = withdrawn?;
        self.gossiped(actions, now);
        self.publish_aliases(endpoint.vni, name, &BTreeSet::new(), now)?;
        self.withdraw_facts(&endpoint, now)?;
        self.settle(now, rng);
        Ok(endpoint)
    }

    /// Reaches an endpoint by another name of its network namespace from now on.
    pub fn known_by(
        &mut self,
        vni: Vni,
        name: &str,
        netns: NetnsRef,
        interface: String,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if self.endpoints.known_by(vni, name, netns, interface) {
            self.plan_changed = true;
            self.settle(now, rng);
        }
    }

    /// Gives an endpoint another name, if that is free; whether it has it now.
    pub fn rename(
        &mut self,
        vni: Vni,
        from: &str,
        to: &str,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<bool, PublishError> {
        let Some(endpoint) = self.endpoints.rename(vni, from, to).cloned() else {
            return Ok(from == to);
        };
        self.aliases.rename(vni, from, to);
        self.publish_endpoint(&endpoint, now)?;
        self.plan_changed = true;
        self.backends_changed = true;
        self.settle(now, rng);
        Ok(true)
    }

    /// Keeps an address for who names it. The errors are those of [`Self::attach`].
    pub fn reserve(
        &mut self,
        request: ReservationRequest,
        rested: bool,
        now: Instant,
    ) -> Result<Reservation, attach::EndpointError> {
        self.endpoints.reserve(&self.view, request, rested, now)
    }

    pub fn unreserve(
        &mut self,
        network: &str,
        address: IpAddr,
    ) -> Result<Reservation, NoReservation> {
        self.endpoints.unreserve(&self.view, network, address)
    }

    /// The addresses that endpoints of a network have, on all nodes.
    pub fn used_addresses(&self, network: Vni) -> BTreeSet<IpAddr> {
        let own = self.endpoints.iter().filter(|it| it.vni == network);
        let own = own.flat_map(|endpoint| endpoint.addresses.iter().map(|(ip, _)| *ip));
        let others = self.accepted.endpoints();
        let others = others.filter(|(_, endpoint)| endpoint.vni == network);
        let others = others.flat_map(|(_, endpoint)| endpoint.ips.iter().copied());
        own.chain(others).collect()
    }

    /// The next change of this node's leases, if one is due, see [`Endpoints::due_lease`].
    pub fn due_lease(&mut self, now: Instant) -> Option<Command> {
        self.endpoints.due_lease(&self.view, now)
    }

    /// What to propose so that another node gets an address that this one can do without, see [`Endpoints::give_up`].
    pub fn give_up(
        &mut self,
        request: &AddressRequest,
        split: bool,
        now: Instant,
    ) -> Option<Command> {
        self.endpoints.give_up(&self.view, request, split, now)
    }

    /// Whether [`Self::give_up`] would find an address at this time if nothing changes.
    pub fn can_give_up(&self, request: &AddressRequest, split: bool, at: Instant) -> bool {
        self.endpoints.can_give_up(request, split, at)
    }

    fn publish_endpoint(
        &mut self,
        endpoint: &LocalEndpoint,
        now: Instant,
    ) -> Result<(), PublishError> {
        let body = Body::Endpoint(EndpointRecord {
            vni: endpoint.vni,
            mac: endpoint.mac,
            ips: endpoint.addresses.iter().map(|(ip, _)| *ip).collect(),
            name: endpoint.name.as_str().into(),
        });
        let actions = self.gossip.publish(now, body)?;
        self.gossiped(actions, now);
        Ok(())
    }

    /// Publishes the node's own record. Gossip then treats the records of this start as complete,
    /// so the endpoints of an earlier agent must have been adopted before.
    pub fn announce(&mut self, now: Instant, rng: &mut impl CryptoRng) -> Result<(), PublishError> {
        self.publish_node(now)?;
        self.gossip.complete(now);
        self.follow(now, rng);
        Ok(())
    }

    fn publish_node(&mut self, now: Instant) -> Result<(), PublishError> {
        let Some(own) = self.view.peers.get(&self.view.node) else {
            return Ok(());
        };
        let body = Body::Node(NodeRecord {
            vteps: own.contact.vteps.iter().collect(),
            control: own.contact.control,
            software: own.contact.software.to_string(),
            // Gossip replaces the boot nonce.
            boot: BootNonce::from_bytes([0; 16]),
        });
        let actions = self.gossip.publish(now, body)?;
        self.gossiped(actions, now);
        Ok(())
    }

    /// Takes the changes of the view that a manager returned.
    pub fn update(
        &mut self,
        update: Update,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), UpdateError> {
        let of_members = update.tells_of_members();
        let of_leases = update.tells_of_leases();
        let of_rows = update.tells_of_rows();
        self.view.take(update)?;
        if of_members {
            self.follow_members(now);
        } else if of_leases {
            self.endpoints.follow(&self.view, now);
            self.judge_soon(now);
        }
        if of_rows && self.services.follow(&self.view) {
            self.judge_at_once();
        }
        self.follow_epochs();
        self.pairs_changed = true;
        self.settle(now, rng);
        Ok(())
    }

    /// Closes all networks of this node, because the managers report that it is not a member any
    /// more.
    pub fn removed(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.view.peers.remove(&self.view.node).is_some() {
            self.follow(now, rng);
        }
    }

    /// Takes the secrets of an epoch that a manager returned.
    pub fn secrets(
        &mut self,
        name: EpochName,
        secrets: EpochSecrets,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        let gossip = secrets.gossip.clone();
        self.rotation.secrets(name, secrets, now, rng)?;
        if self.view.epochs.kept.contains(&name) {
            self.secrets.insert(name, gossip);
        }
        self.follow_epochs();
        self.settle(now, rng);
        Ok(())
    }

    /// Takes a datagram from the network.
    pub fn datagram(
        &mut self,
        from: SocketAddr,
        bytes: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        let actions = self.gossip.handle_datagram(now, from, bytes);
        self.gossiped(actions, now);
        self.settle(now, rng);
    }

    /// Takes an acknowledgement that a peer sent over its own connection.
    pub fn acknowledged(
        &mut self,
        peer: NodeId,
        message: &Acknowledgement,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<(), RotationError> {
        self.rotation.acknowledgement(peer, message, now)?;
        self.settle(now, rng);
        Ok(())
    }

    /// Takes the SAs that the kernel holds after an attempt.
    pub fn applied(
        &mut self,
        attempt: u64,
        held: &BTreeSet<HeldSa>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        for (peer, slot, event) in self.sas.found(attempt, held) {
            self.rotation.kernel(peer, slot, event, now);
        }
        self.settle(now, rng);
    }

    /// Takes the kernel's counters for the SAs of a slot.
    pub fn usage(&mut self, peer: PeerIndex, slot: SlotKey, usage: Usage) {
        self.rotation.usage(peer, slot, usage);
    }

    /// Replaces the settings of this host.
    pub fn set_host(&mut self, host: HostSettings, now: Instant, rng: &mut impl CryptoRng) {
        self.host = host;
        self.plan_changed = true;
        self.settle(now, rng);
    }

    /// Announces to other members that this agent stops. The kernel keeps its objects.
    pub fn leave(&mut self, now: Instant) {
        let actions = self.gossip.leave(now);
        self.gossiped(actions, now);
    }

    /// Does everything that is due at `now`.
    pub fn advance(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.gossip.next_timeout() <= now {
            let actions = self.gossip.handle_timeout(now);
            self.gossiped(actions, now);
        }
        self.rotation.advance(now);
        if self
            .remembered
            .as_ref()
            .is_some_and(|(_, until)| *until <= now)
        {
            self.remembered = None;
            self.services.remember(Default::default());
            self.judge_at_once();
        }
        self.settle(now, rng);
    }

    /// When [`Self::advance`] is due if no input arrives before.
    pub fn deadline(&self) -> Instant {
        let gossip = self.gossip.next_timeout();
        let remembered = self.remembered.as_ref().map(|(_, until)| *until);
        let doubts = self.doubts.deadline();
        [
            self.rotation.deadline(),
            self.claims_due,
            remembered,
            doubts,
        ]
        .into_iter()
        .flatten()
        .fold(gossip, Instant::min)
    }

    /// Begins an anti-entropy exchange with a member. It returns the exchange, which
    /// [`Self::continue_sync`] takes together with the peer's answer, and the first message.
    pub fn start_sync(&mut self, peer: NodeId) -> (Sync, Vec<u8>) {
        self.gossip.start_sync(peer)
    }

    /// Takes the peer's answer and returns the next message, or `None` when the exchange is
    /// complete.
    pub fn continue_sync(
        &mut self,
        sync: &mut Sync,
        answer: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<Option<Vec<u8>>, SyncError> {
        let (next, actions) = self.gossip.continue_sync(now, sync, answer)?;
        self.gossiped(actions, now);
        self.settle(now, rng);
        Ok(next)
    }

    /// Answers a member's message of anti-entropy.
    pub fn answer_sync(
        &mut self,
        peer: NodeId,
        message: &[u8],
        now: Instant,
        rng: &mut impl CryptoRng,
    ) -> Result<Vec<u8>, SyncError> {
        let (answer, actions) = self.gossip.answer_sync(now, peer, message)?;
        self.gossiped(actions, now);
        self.settle(now, rng);
        Ok(answer)
    }

    /// Ends an exchange. `sync` is `None` if the exchange failed.
    pub fn end_sync(
        &mut self,
        peer: NodeId,
        sync: Option<Sync>,
        now: Instant,
        rng: &mut impl CryptoRng,
    ) {
        if sync.is_some() && !self.informed {
            self.informed = true;
            self.judge_soon(now);
        }
        let actions = self.gossip.end_sync(now, peer, sync);
        self.gossiped(actions, now);
        self.settle(now, rng);
    }

    /// Takes the actions that the caller must execute, in this order.
    pub fn take_actions(&mut self) -> Vec<MemberAction> {
        std::mem::take(&mut self.actions)
    }

    pub const fn endpoints(&self) -> &Endpoints {
        &self.endpoints
    }

    pub const fn view(&self) -> &ClusterView {
        &self.view
    }

    pub const fn rotation(&self) -> &Rotation {
        &self.rotation
    }

    pub const fn gossip(&self) -> &Gossip<Roster> {
        &self.gossip
    }

    /// The kinds of networks that the other node shares with this one.
    pub fn shares(&self, node: &NodeId) -> BTreeSet<PathKind> {
        self.reached.kinds(node, &self.view)
    }

    /// Whether [`Self::accepted_endpoints`] has what the other nodes had told when this one started.
    pub fn is_informed(&self) -> bool {
        (self.informed && !self.claims_changed) || self.view.peers.len() == 1
    }

    pub const fn accepted_endpoints(&self) -> &AcceptedEndpoints {
        &self.accepted
    }

    /// The endpoints of other nodes that have not been accepted for a while.
    pub fn rejected(&self) -> impl Iterator<Item = &RejectedEndpoint> {
        self.doubts.told()
    }

    /// Updates everything that depends on the view.
    fn follow(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.follow_members(now);
        self.follow_epochs();
        self.settle(now, rng);
    }

    /// Updates what depends on the nodes, networks and leases of the view.
    fn follow_members(&mut self, now: Instant) {
        let actions = self.gossip.set_roster(now, roster(&self.view));
        self.gossiped(actions, now);
        self.endpoints.follow(&self.view, now);
        if let Some(own) = self.view.peers.get(&self.view.node) {
            self.own = plan::node(own);
        }
        // An error is ignored: a node that was removed is in no roster, so the others would refuse
        // its record too.
        let _unpublished = self.publish_node(now);
        self.follow_releases(now);
        self.judge_at_once();
    }

    /// Handles that an endpoint of this node was attached or detached. The endpoints of other nodes
    /// are checked again only if one of them has the same MAC, because a check takes longer the
    /// more endpoints there are.
    fn own_changed(&mut self, endpoint: &LocalEndpoint) {
        for (address, _) in &endpoint.addresses {
            self.services.forget(endpoint.vni, *address);
        }
        let of = (endpoint.vni, endpoint.mac);
        let accepted = |(_, endpoint): (_, &EndpointRecord)| (endpoint.vni, endpoint.mac) == of;
        if self.accepted.endpoints().any(accepted) || self.doubts.has(endpoint.vni, endpoint.mac) {
            self.judge_at_once();
        }
        self.reach_changed = true;
    }

    fn judge_at_once(&mut self) {
        self.claims_changed = true;
        self.claims_due = None;
    }

    /// Delays the next check of other nodes' endpoints, because changes come in bursts and a check
    /// takes longer the more endpoints there are.
    fn judge_soon(&mut self, now: Instant) {
        if !self.claims_changed {
            self.claims_changed = true;
            let known = u32::try_from(self.accepted.len()).unwrap_or(u32::MAX);
            self.claims_due = Some(now + GATHER + GATHER_EACH * known);
        }
    }

    /// Makes gossip use the secrets of the view's epochs.
    fn follow_epochs(&mut self) {
        let kept: BTreeSet<_> = self.view.epochs.kept.iter().copied().collect();
        let ended: Vec<_> = self
            .secrets
            .keys()
            .filter(|name| !kept.contains(name))
            .copied()
            .collect();
        for name in ended {
            self.secrets.remove(&name);
            self.gossip.retire_epoch(name);
        }
        for (name, secret) in &self.secrets {
            if *name == self.view.epochs.current {
                self.gossip.activate_epoch(*name, secret);
            } else {
                self.gossip.accept_epoch(*name, secret);
            }
        }
    }

    fn gossiped(&mut self, actions: Vec<gossip::engine::GossipAction>, now: Instant) {
        use gossip::engine::GossipAction;
        for action in actions {
            match action {
                GossipAction::Send { to, bytes } => {
                    self.actions.push(MemberAction::Send { to, bytes })
                }
                GossipAction::RecordChanged { owner, key } => self.record_changed(owner, key, now),
                // Only the status output needs this, and it asks gossip directly.
                GossipAction::MemberHint { .. } => {}
                GossipAction::EpochHint { .. } => self.actions.push(MemberAction::PullView),
                GossipAction::RequestSync { peer } => {
                    if let Some(address) = self.address(&peer) {
                        self.actions.push(MemberAction::Sync { peer, address });
                    }
                }
                GossipAction::GenerationRaised { generation } => {
                    self.actions.push(MemberAction::KeepGeneration(generation));
                }
            }
        }
    }

    fn record_changed(&mut self, owner: NodeId, key: RecordKey, now: Instant) {
        match key {
            // Changes of this node's own endpoints are handled where they are made.
            RecordKey::Endpoint { .. } | RecordKey::Row(_) if owner == self.view.node => {}
            RecordKey::Endpoint { .. } | RecordKey::Row(_) => self.judge_soon(now),
            RecordKey::Ephemeral { .. } => {
                if let Some(Body::Ephemeral(record)) = self.gossip.store().get(owner, &key) {
                    // The rotation refuses the record of a node that shares no encrypted network
                    // with this one. [`Self::pair`] passes it again if that changes.
                    let _unpaired = self.rotation.record(owner, &record, now);
                }
            }
            // A manager has moved, and the view may come from there alone.
            RecordKey::Node
                if self
                    .managers_elsewhere()
                    .any(|(manager, _)| manager == owner) =>
            {
                self.actions.push(MemberAction::PullView);
            }
            RecordKey::Node | RecordKey::Floor => {}
        }
    }

    /// Managers that are not where the view says, by their own records.
    pub fn managers_elsewhere(&self) -> impl Iterator<Item = (NodeId, SocketAddr)> {
        let managers = self.view.peers.iter();
        let managers = managers.filter(|(_, peer)| peer.role == Role::Manager);
        managers.filter_map(|(node, peer)| {
            let control = self.gossip.store().node(*node)?.1.control;
            (control != peer.contact.control).then_some((*node, control))
        })
    }

    fn address(&self, node: &NodeId) -> Option<SocketAddr> {
        Some(self.view.peers.get(node)?.contact.control)
    }

    /// Recomputes everything whose inputs have changed.
    fn settle(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        if self.claims_changed && self.claims_due.is_none_or(|due| due <= now) {
            self.claims_changed = false;
            self.claims_due = None;
            self.judge(now);
            self.reach_changed = true;
        }
        let doubts = self.doubts.due(now).into_iter();
        self.actions.extend(doubts.map(MemberAction::Rejected));
        if std::mem::take(&mut self.reach_changed) {
            self.reached = Reached::of(&self.view, &self.endpoints.to_vec(), &self.accepted);
            self.pairs_changed = true;
            self.backends_changed = true;
        }
        if std::mem::take(&mut self.backends_changed) {
            self.follow_backends();
        }
        if std::mem::take(&mut self.pairs_changed) {
            self.pair(now, rng);
            self.plan_changed = true;
        }
        self.rotate(now);
        if std::mem::take(&mut self.plan_changed) {
            let data_plane = plan::data_plane(
                &self.view,
                &self.host,
                &self.endpoints.to_vec(),
                &self.reached,
                self.sas.wanted(),
            );
            let data_plane = data_plane.map(|mut data_plane| {
                data_plane.routing.services = self.desired_services.clone();
                let is_hosted = |it: &Orchestration| self.hosted().contains(&it.passage.vni);
                data_plane.routing.orchestration = self.orchestration.clone().filter(is_hosted);
                data_plane
            });
            // A node that was removed gets an empty data plane; the rotation has raised an alarm
            // about it.
            let data_plane = data_plane.unwrap_or_else(|_removed| self.closed());
            self.actions
                .retain(|action| !matches!(action, MemberAction::Apply { .. }));
            self.actions.push(MemberAction::Apply {
                attempt: self.sas.begin(),
                data_plane: Box::new(data_plane),
            });
        }
    }

    /// Checks the endpoints of other nodes.
    fn judge(&mut self, now: Instant) {
        let own = self.endpoints.iter().map(|of| (of.vni, of.mac)).collect();
        let me = self.view.node;
        let store = self.gossip.store();
        let remembered = self.remembered.iter().flat_map(|(endpoints, _)| endpoints);
        let remembered = remembered.filter(|(owner, endpoint)| {
            let (vni, mac) = (endpoint.vni, endpoint.mac);
            let known = self.informed && store.get(*owner, &RecordKey::Node).is_some();
            !known
                && store
                    .get(*owner, &RecordKey::Endpoint { vni, mac })
                    .is_none()
        });
        let mut aliases = Vec::new();
        let mut rows = Vec::new();
        let told = store
            .bodies()
            .filter_map(|(owner, body)| match body {
                Body::Row(row) if owner != me => {
                    rows.push((owner, row));
                    None
                }
                Body::Endpoint(endpoint) if owner != me => {
                    aliases.extend(Alias::of(&endpoint).map(|alias| (owner, alias)));
                    Some((owner, endpoint))
                }
                _ => None,
            })
            .chain(remembered.cloned());
        let (accepted, rejected) = claims::judge(&self.view, &self.accepted, &own, told);
        let mut for_services: BTreeMap<_, EndpointFacts> = BTreeMap::new();
        for (owner, row) in rows {
            let Some((vni, mac, told)) = facts::facts_of(&row) else {
                continue;
            };
            if let Some(endpoint) = accepted.get(&owner, (vni, mac)) {
                aliases.extend(facts::aliases_of(endpoint, &told).map(|alias| (owner, alias)));
            }
            if self.services.has_network(vni) {
                let known = for_services.entry((owner, vni, mac)).or_default();
                *known = std::mem::take(known).and(told);
            }
        }
        // A node names its own endpoints alone.
        aliases.retain(|(owner, alias)| {
            let mut addresses = alias.addresses.iter();
            addresses.all(|address| self.view.leased(owner, alias.vni, *address))
        });
        // While members are updated, a name may be told in both ways.
        aliases.sort_unstable();
        aliases.dedup();
        self.others_aliases = aliases;
        self.accepted = accepted;
        self.doubts.set(rejected, now);
        self.choose_others_backends(&for_services);
    }

    /// Passes the nodes that share an encrypted network with this one to the rotation.
    fn pair(&mut self, now: Instant, rng: &mut impl CryptoRng) {
        self.revision += 1;
        let view = epochs::log_view(&self.view, self.revision, &self.reached);
        self.rotation.log(&view, now, rng);
        self.withdraw_keys(now);
        let paired: BTreeSet<_> = view.peers.keys().copied().collect();
        for (index, member) in &view.peers {
            if self.paired.contains(index) {
                continue;
            }
            for signed in self.gossip.store().of(member.node) {
                if let Some(Body::Ephemeral(record)) = signed.record().content.body() {
                    let _known = self.rotation.record(member.node, record, now);
                }
            }
        }
        self.paired = paired;
    }

    /// Executes the actions of the rotation, or passes them on to the caller.
    fn rotate(&mut self, now: Instant) {
        while let Some(action) = self.rotation.next_action() {
            match action {
                rotation::RotationAction::Alarm(alarm) => {
                    self.actions.push(MemberAction::Alarm(alarm))
                }
                rotation::RotationAction::Pull(name) => {
                    self.actions.push(MemberAction::PullSecrets(name))
                }
                rotation::RotationAction::Publish(record) => {
                    // An error is ignored: a node that was removed is in no roster, so the others
                    // would refuse its record too.
                    if let Ok(actions) = self.gossip.publish(now, Body::Ephemeral(record)) {
                        self.gossiped(actions, now);
                    }
                }
                rotation::RotationAction::Apply { peer, sas } => {
                    self.sas.want(peer, sas);
                    self.plan_changed = true;
                }
                rotation::RotationAction::Send { peer, message } => {
                    if let Some((peer, address)) = self.peer(peer) {
                        self.actions.push(MemberAction::Acknowledge {
                            peer,
                            address,
                            message,
                        });
                    }
                }
                rotation::RotationAction::Digest(digest) => {
                    self.actions.push(MemberAction::Report(digest))
                }
            }
        }
    }

    /// Withdraws this node's ephemeral keys of epochs that have ended.
    fn withdraw_keys(&mut self, now: Instant) {
        let live: BTreeSet<_> = self.rotation.records().map(|record| record.epoch).collect();
        let ended: Vec<_> = self
            .gossip
            .store()
            .of(self.view.node)
            .filter_map(|signed| match signed.record().content.body() {
                Some(Body::Ephemeral(record)) if !live.contains(&record.epoch) => {
                    Some(record.epoch)
                }
                _ => None,
            })
            .collect();
        for epoch in ended {
            if let Ok(actions) = self.gossip.withdraw(now, RecordKey::Ephemeral { epoch }) {
                self.gossiped(actions, now);
            }
        }
    }

    fn peer(&self, index: PeerIndex) -> Option<(NodeId, SocketAddr)> {
        let (id, peer) = self
            .view
            .peers
            .iter()
            .find(|(_, peer)| peer.index == index)?;
        Some((*id, peer.contact.control))
    }

    /// The data plane of a node that is not a member: every network is closed.
    fn closed(&self) -> DataPlane {
        DataPlane {
            node: self.own.clone(),
            settings: plan::settings(&self.view.settings, &self.host),
            networks: BTreeMap::new(),
            peers: BTreeMap::new(),
            local_endpoints: Vec::new(),
            remote_endpoints: Default::default(),
            probes: BTreeMap::new(),
            path_mtus: BTreeMap::new(),
            // The host's programs keep sending to the containers, so its `unreachable` routes stay until it leaves.
            routing: crate::dataplane::routing::Routing {
                enclosed: plan::routing::enclosed(&self.view),
                ..Default::default()
            },
        }
    }
}

fn roster(view: &ClusterView) -> Roster {
    let members = view.peers.iter();
    Arc::new(
        members
            .map(|(id, peer)| (*id, *peer.key.verifying_key()))
            .collect(),
    )
}
