//! What an agent holds for each endpoint of other nodes: gossip's record, what is believed and wanted, the map
//! entries that the kernel is to have, the name. And what it holds for each peer of encrypted networks, in the middle
//! of a rotation: the SAs of two epochs, in the rotation, in what is wanted and in what the kernel is to have. Counted
//! by the allocator, so the figures are the same on any machine; `overlay-bench control --members` measures whole
//! agents.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ipnet::IpNet;
use overlay_agent::daemon::dns::names::DnsNames;
use overlay_core::{
    address::{family::Family, subnet::SubnetRequest},
    cluster::{
        gossip::{
            envelope::BootNonce,
            record::{EndpointRecord, NodeRecord, RecordBody},
        },
        id::{ClusterId, EpochName, Generation},
        identity::{authority::Validity, node_key::NodeKey},
        log::settings,
        member::{Contact, MemberKey, Role},
        member_list::JoinCandidate,
        names::{Labels, NetworkName, NodeName, SoftwareVersion},
    },
    control::new_cluster::{FirstManager, new_cluster},
    dataplane::{
        compile::compile,
        desired::{DataPlane, NetnsRef},
        objects::{Neighbour, Objects},
        underlay::{KernelFeatures, UnderlayRoute, UnderlayState, VtepDevice},
    },
    endpoint::attach,
    key::{
        epochs::{NewEpoch, RotationPolicy, RotationReason},
        rotation::{self, KernelEvent, Keying, LogView, Rotation, RotationIdentity, Sa, SlotKey},
        schedule::{EphemeralRecord, EpochSecrets},
    },
    network::networks::NetworkRequest,
    node::{
        NodeAction, NodeMachine, NodeMachineConfig,
        plan::{HostSettings, PeerTopology, epochs},
    },
    replicated::{
        command::{Command, CommandOutcome},
        state::LogState,
        view::{ClusterView, ViewUpdate},
    },
    time::{Instant, Timestamp},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_tests::cluster::malicious_member::{MAX_RECORDS_PER_MESSAGE, encode_push, sign_record};
use rand::{SeedableRng as _, rngs::StdRng};

/// Other nodes, and the endpoints of each.
const MEMBERS: u32 = 200;
const EACH: u32 = 50;
/// Bytes for each endpoint: 7 % more than the 486 that were measured with this line.
const BUDGET: usize = 520;

/// Bytes for each peer with one endpoint and 16 SAs (2 epochs, 2 directions, 4 lanes): 7 % more than the 9,003 that
/// were measured with this line.
const PAIR_BUDGET: usize = 9_600;
/// More than the messages of a rotation take.
const ROUNDS: u32 = 20;

/// Held by the test that counts: the allocator's counters are the process's.
static COUNTS: Mutex<()> = Mutex::new(());

const TIME: Timestamp = Timestamp::from_secs(1_800_000_000);

#[test]
fn an_endpoint_of_another_node_costs_no_more_than_its_budget() -> Result<()> {
    let _counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = Cluster::new(false)?;
    let records = cluster.members(EACH)?;
    let view = cluster.view()?;
    drop(cluster);

    let mut member = new_member(view)?;
    let before = in_use();
    let held = learn(&mut member, &records)?;
    let grown = in_use().saturating_sub(before);
    let endpoints = (MEMBERS * EACH) as usize;
    ensure!(held.objects.maps.endpoints.len() > endpoints);
    let each = grown / endpoints;
    println!("{each} bytes for each of {endpoints} endpoints");
    within(each, BUDGET, "endpoint of another node")
}

#[test]
fn a_peer_in_the_middle_of_a_rotation_costs_no_more_than_its_budget() -> Result<()> {
    let _counts = COUNTS.lock().unwrap_or_else(PoisonError::into_inner);
    let mut cluster = Cluster::new(true)?;
    let records = cluster.members(1)?;
    let staged = cluster.stage()?;
    let view = cluster.view()?;
    let secrets = [view.epochs.current, staged];
    let secrets = secrets.map(|name| Ok((name, cluster.secrets(name)?)));
    let secrets: Vec<_> = secrets.into_iter().collect::<Result<_>>()?;
    drop(cluster);

    let mut member = new_member(view.clone())?;
    let (mut rng, start) = (StdRng::seed_from_u64(2), Instant::default());
    member.announce(start, &mut rng)?;
    for (name, secrets) in &secrets {
        member.handle_secrets(*name, secrets.clone(), start, &mut rng)?;
    }
    let before = in_use();
    let mut others = (2..=MEMBERS + 1)
        .map(|number| Other::new(number, &view, &secrets, &mut rng))
        .collect::<Result<Vec<_>>>()?;
    let mut held = learn(&mut member, &records)?;
    for round in 1..=ROUNDS {
        let now = start + Duration::from_secs(60 + u64::from(round));
        exchange(&mut member, &mut others, &mut held, now, &mut rng)?;
    }
    drop(others);
    let sas = held.desired.peers.values().map(|peer| peer.sas.len());
    ensure!(sas.eq((0..MEMBERS).map(|_| 16)), "not all SAs are there");
    held.objects = objects(&held.desired)?;
    ensure!(held.objects.states.len() == 16 * MEMBERS as usize);
    let grown = in_use().saturating_sub(before);
    let each = grown / MEMBERS as usize;
    println!("{each} bytes for each of {MEMBERS} peers with 16 SAs");
    within(each, PAIR_BUDGET, "peer with its SAs")
}

/// Memory matters where a node has more than few peers.
fn as_in_a_large_cluster() -> rotation::RotationSettings {
    rotation::RotationSettings {
        max_peers_for_double_lanes: 0,
        ..Default::default()
    }
}

fn within(each: usize, budget: usize, what: &str) -> Result<()> {
    ensure!(
        each <= budget,
        "{each} bytes for each {what} are more than {budget}: find what grew, or measure again and \
         raise the budget and docs/development/benchmarks/control.md"
    );
    Ok(())
}

/// All that an agent keeps of what it was told, beside the member.
struct Held {
    desired: Box<DataPlane>,
    objects: Objects,
    #[expect(dead_code, reason = "an agent holds it")]
    names: DnsNames,
}

/// Takes the records in, plans with them, and keeps what the kernel would have then.
fn learn(member: &mut NodeMachine, records: &[Vec<u8>]) -> Result<Held> {
    let mut rng = StdRng::seed_from_u64(1);
    let mut now = Instant::from_start(Duration::ZERO);
    let request = attach::EndpointRequest {
        network: "green".to_owned(),
        name: "own".to_owned(),
        netns: NetnsRef::Name("own".to_owned()),
        interface: "eth0".to_owned(),
        mac: None,
        addresses: Vec::new(),
        all_addresses: false,
        routes: Vec::new(),
        labels: Labels::default(),
        managed: false,
        exposed: Default::default(),
    };
    member.attach(request, false, now, &mut rng)?;
    let bringer = key(2).node_id();
    for records in records.chunks(MAX_RECORDS_PER_MESSAGE) {
        member.respond_to_sync(bringer, &encode_push(records), now, &mut rng)?;
        now = now + Duration::from_secs(1);
        member.advance(now, &mut rng);
    }
    let mut plans = member
        .take_actions()
        .into_iter()
        .filter_map(|action| match action {
            NodeAction::Apply { data_plane, .. } => Some(data_plane),
            _ => None,
        });
    let desired = plans.next_back().context("a plan")?;
    let objects = objects(&desired)?;
    let names = DnsNames::build(
        member.view(),
        member.endpoints().iter(),
        member.accepted_endpoints(),
        member.aliases(),
        member.services(),
        |node, _| member.gossip().membership().up().contains(node),
    );
    Ok(Held {
        desired,
        objects,
        names,
    })
}

/// What the kernel is to have.
fn objects(desired: &DataPlane) -> Result<Objects> {
    let compiled = compile(desired, &facts(desired));
    Ok(compiled.map_err(|all| anyhow!("{all:?}"))?.objects)
}

/// Another node, of which nothing is counted: its rotation alone.
struct Other {
    key: NodeKey,
    cluster: ClusterId,
    rotation: Rotation,
    /// Records that it has signed.
    signed: u64,
}

impl Other {
    fn new(
        number: u32,
        view: &ClusterView,
        secrets: &[(EpochName, EpochSecrets)],
        rng: &mut StdRng,
    ) -> Result<Self> {
        let key = key(number);
        let own = view.peers.get(&key.node_id()).context("a member")?;
        let identity = RotationIdentity {
            cluster: view.cluster,
            node: key.node_id(),
            index: own.index,
            generation: Generation(1),
        };
        let now = Instant::default();
        let mut rotation = Rotation::new(as_in_a_large_cluster(), identity, now);
        let counted = view.peers.get(&view.node).context("the node")?.index;
        let peers = [(counted, rotation::RotationMember { node: view.node })];
        let log = LogView {
            peers: peers.into(),
            ..epochs::log_view(view, 1, &PeerTopology::default())
        };
        rotation.handle_log_view(&log, now, rng);
        for (name, secrets) in secrets {
            rotation.handle_secrets(*name, secrets.clone(), now, rng)?;
        }
        Ok(Self {
            key,
            cluster: view.cluster,
            rotation,
            signed: 1000,
        })
    }

    fn sign(&mut self, record: EphemeralRecord) -> Result<Vec<u8>> {
        self.signed += 1;
        let body = RecordBody::Ephemeral(record);
        sign_record(&self.key, self.cluster, self.signed, body)
    }
}

/// Everything that all have to say reaches whom it is for, and every kernel does what it is told.
fn exchange(
    member: &mut NodeMachine,
    others: &mut [Other],
    held: &mut Held,
    now: Instant,
    rng: &mut StdRng,
) -> Result<()> {
    let own = member.view().node;
    let index = member.view().peers[&own].index;
    member.advance(now, rng);
    for action in member.take_actions() {
        match action {
            NodeAction::Acknowledge { peer, message, .. } => {
                let to = others.iter_mut().find(|it| it.key.node_id() == peer);
                let to = &mut to.context("a peer")?.rotation;
                to.handle_acknowledgement(own, &message, now)?;
            }
            NodeAction::Apply {
                attempt,
                mut data_plane,
            } => {
                let mut all = BTreeSet::new();
                for (index, peer) in &mut data_plane.peers {
                    for sa in &mut peer.sas {
                        let (direction, slot) = (sa.direction, sa.slot);
                        all.insert((*index, SlotKey { direction, slot }, sa.lane));
                        sa.keying = Keying::Adopted;
                    }
                }
                member.handle_applied(attempt, &all, now, rng);
                held.desired = data_plane;
            }
            _ => {}
        }
    }
    let records: Vec<_> = member.rotation().records().collect();
    for other in others {
        for record in &records {
            other.rotation.handle_record(own, record, now)?;
        }
        other.rotation.handle_timeout(now);
        while let Some(action) = other.rotation.next_action() {
            let node = other.key.node_id();
            match action {
                rotation::RotationAction::Publish(record) => {
                    let record = other.sign(record)?;
                    member.respond_to_sync(node, &encode_push(&[record]), now, rng)?;
                }
                rotation::RotationAction::Apply { sas, .. } => {
                    let new = |sa: &&Sa| sa.keying != Keying::Adopted && sa.lane.get() == 0;
                    for sa in sas.sas.iter().filter(new) {
                        let (direction, slot) = (sa.direction, sa.slot);
                        let slot = SlotKey { direction, slot };
                        let event = KernelEvent::Installed;
                        other.rotation.handle_kernel_event(index, slot, event, now);
                    }
                }
                rotation::RotationAction::Send { message, .. } => {
                    member.handle_acknowledgement(node, &message, now, rng)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// What the allocator has given out and not taken back.
fn in_use() -> usize {
    // SAFETY: it reads the allocator's counters under the allocator's lock.
    let info = unsafe { libc::mallinfo2() };
    info.uordblks + info.hblkhd
}

/// The managers' log, and its network.
struct Cluster {
    state: LogState,
    vni: Vni,
}

impl Cluster {
    fn new(encrypted: bool) -> Result<Self> {
        let key = key(1);
        let founder = FirstManager {
            key: &key,
            name: NodeName::new("node-1")?,
            contact: contact(1)?,
            labels: Labels::default(),
            settings: settings::ClusterSettings::default(),
            policy: RotationPolicy::default(),
            validity: Validity::default(),
            token_lifetime: None,
        };
        let founded = new_cluster(founder, TIME, &mut StdRng::seed_from_u64(7))?;
        let mut state = LogState::default();
        state.apply(TIME, Command::Initialise(Box::new(founded.genesis)))?;
        let network = NetworkRequest {
            name: NetworkName::new("green")?,
            vni: None,
            encrypted,
            attachable: true,
            replicate: false,
            mtu: None,
            subnets: vec![SubnetRequest {
                net: "10.64.0.0/16".parse()?,
                gateway: None,
                range: None,
                block_prefix: None,
            }],
            rules: Vec::new(),
            labels: Labels::default(),
        };
        match state.apply(TIME, Command::CreateNetwork(network))? {
            CommandOutcome::Created { vni } => Ok(Self { state, vni }),
            other => bail!("{other:?}"),
        }
    }

    fn join(&mut self, number: u32) -> Result<()> {
        let log = self.state.cluster().context("a cluster")?;
        let command = Command::Join {
            token: log.join_token(Role::Worker).hash(log.id()),
            applicant: JoinCandidate {
                key: MemberKey::new(key(number).public().to_bytes())?,
                name: NodeName::new(format!("node-{number}"))?,
                contact: contact(number)?,
                labels: Labels::default(),
            },
        };
        self.state.apply(TIME, command)?;
        Ok(())
    }

    fn lease(&mut self, number: u32) -> Result<IpNet> {
        let command = Command::LeaseBlock {
            network: self.vni,
            node: key(number).node_id(),
            family: Family::V4,
            known: 0,
        };
        match self.state.apply(TIME, command)? {
            CommandOutcome::Leased { blocks } => blocks.first().copied().context("a block"),
            other => bail!("{other:?}"),
        }
    }

    /// All other nodes, and what each tells of itself and so many endpoints.
    fn members(&mut self, endpoints: u32) -> Result<Vec<Vec<u8>>> {
        for number in 2..=MEMBERS + 1 {
            self.join(number)?;
        }
        let blocks: Vec<IpNet> = (1..=MEMBERS + 1)
            .map(|number| self.lease(number))
            .collect::<Result<_>>()?;
        let id = self.state.cluster().context("a cluster")?.id();
        (2..=MEMBERS + 1)
            .zip(&blocks[1..])
            .flat_map(|(number, block)| bodies(number, self.vni, *block, endpoints))
            .map(|(number, counter, body)| sign_record(&key(number), id, counter, body))
            .collect()
    }

    /// Begins a rotation.
    fn stage(&mut self) -> Result<EpochName> {
        let log = self.state.cluster().context("a cluster")?;
        let expected = log.epochs().current();
        let secrets = EpochSecrets::random(&mut StdRng::seed_from_u64(3));
        let name = secrets.name(expected.incarnation, expected.number + 1);
        let command = Command::StageEpoch {
            expected,
            next: NewEpoch { name, secrets },
            reason: RotationReason::Operator,
        };
        self.state.apply(TIME, command)?;
        Ok(name)
    }

    fn secrets(&self, name: EpochName) -> Result<EpochSecrets> {
        let log = self.state.cluster().context("a cluster")?;
        Ok(log.epochs().secrets(name)?.clone())
    }

    /// What node 1 is told.
    fn view(&self) -> Result<ClusterView> {
        let log = self.state.cluster().context("a cluster")?;
        match log.view_update(&key(1).node_id(), None)? {
            ViewUpdate::Full(view) => Ok(*view),
            ViewUpdate::Delta(_) => bail!("a whole view was asked for"),
        }
    }
}

fn key(number: u32) -> NodeKey {
    NodeKey::generate(&mut StdRng::seed_from_u64(number.into()))
}

fn address(number: u32) -> SocketAddr {
    let [_, _, c, d] = number.to_be_bytes();
    SocketAddr::new(Ipv4Addr::new(198, 51, c + 1, d).into(), 7790)
}

fn contact(number: u32) -> Result<Contact> {
    Ok(Contact {
        vteps: [address(number).ip()].into_iter().collect(),
        control: address(number),
        software: SoftwareVersion::new("0.1.0")?,
    })
}

fn new_member(view: ClusterView) -> Result<NodeMachine> {
    let settings = NodeMachineConfig {
        key: key(1).signing_key().clone(),
        generation: Generation(1),
        boot: BootNonce::from_bytes([1; 16]),
        seed: [1; 32],
        newest_epoch: None,
        host: HostSettings::default(),
        rotation: as_in_a_large_cluster(),
    };
    Ok(NodeMachine::new(
        settings,
        view,
        Instant::from_start(Duration::ZERO),
    )?)
}

/// All that a node tells of itself, with the counters of the records' versions.
fn bodies(number: u32, vni: Vni, block: IpNet, count: u32) -> Vec<(u32, u64, RecordBody)> {
    let node = RecordBody::Node(NodeRecord {
        vteps: vec![address(number).ip()],
        control: address(number),
        software: "0.1.0".to_owned(),
        boot: BootNonce::from_bytes([1; 16]),
    });
    let endpoints = (1..).zip(block.hosts().skip(1).take(count as usize));
    let endpoints = endpoints.map(|(n, address)| {
        RecordBody::Endpoint(EndpointRecord {
            vni,
            mac: match address {
                IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()),
                IpAddr::V6(_) => MacAddr([2, 0, 0, 0, 0, 1]),
            },
            ips: [address].into(),
            name: format!("web-{number}-{n}").into(),
        })
    });
    let all = std::iter::once(node).chain(endpoints);
    (1..)
        .zip(all)
        .map(|(counter, body)| (number, counter, body))
        .collect()
}

/// A host that reaches every peer.
fn facts(desired: &DataPlane) -> UnderlayState {
    let route = |address| UnderlayRoute {
        next_hops: vec![Neighbour {
            device: "eth0".to_owned(),
            address,
        }],
        mtu: 1500,
    };
    let device = |vtep: &IpAddr| {
        let device = VtepDevice {
            device: "eth0".to_owned(),
            mtu: 1500,
        };
        (*vtep, device)
    };
    UnderlayState {
        routes: desired
            .peers
            .values()
            .map(|peer| (peer.vtep, route(peer.vtep)))
            .collect(),
        devices: BTreeSet::from(["eth0".to_owned()]),
        vteps: desired.node.vteps.iter().map(device).collect(),
        features: KernelFeatures {
            tcx: true,
            nft: true,
            ipsec: true,
            ..KernelFeatures::default()
        },
        ..UnderlayState::default()
    }
}
