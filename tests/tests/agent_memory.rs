//! Checks the agent's memory use per remote endpoint and per peer against fixed budgets.
//!
//! A remote endpoint costs its gossip records, its accepted and desired state, its compiled map
//! entries and its DNS name. A peer of an encrypted network is measured during a key rotation, when
//! the rotation state, the desired state and the compiled kernel objects each hold the SAs of two
//! epochs.
//!
//! The numbers come from the allocator, so they are the same on every machine.
//! `overlay-bench control --members` measures complete agents.

#[path = "../src/test_size.rs"]
mod test_size;

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::{Mutex, PoisonError},
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use ipnet::IpNet;
use overlay_cluster::{
    id::{ClusterId, EpochName, Generation},
    identity::{authority::Validity, node_key::NodeKey},
    key::{
        epochs::{NewEpoch, RotationPolicy, RotationReason},
        schedule::{EphemeralRecord, EpochSecrets},
    },
    log::settings,
    member::{Contact, MemberKey, Role},
    member_list::JoinCandidate,
    names::{Labels, NetworkName, NodeName, SoftwareVersion},
    network::networks::NetworkRequest,
    replicated::{
        command::{Command, CommandOutcome},
        state::LogState,
        view::{ClusterView, ViewUpdate},
    },
};
use overlay_control::new_cluster::{FirstManager, new_cluster};
use overlay_dataplane::{
    compile::compile,
    desired::{DataPlane, NetnsRef},
    objects::{Neighbour, Objects},
    underlay::{KernelFeatures, UnderlayRoute, UnderlayState, VtepDevice},
};
use overlay_dns::names::DnsNames;
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_endpoint::{attach, identity_row, row::EndpointAttributes};
use overlay_gossip::{
    envelope::BootNonce,
    record::{EndpointRecord, NodeRecord, RecordBody},
};
use overlay_key_rotation::{
    self as rotation, KernelEvent, Keying, LogView, Rotation, RotationIdentity, Sa, SlotKey,
};
use overlay_node::{
    NodeAction, NodeMachine, NodeMachineConfig,
    plan::{HostSettings, PeerTopology, epochs},
};
use overlay_policy::testing::{identity_for, pod_labels};
use overlay_primitives::{
    address::{family::Family, subnet::SubnetRequest},
    shared_map::SharedSet,
    time::{Instant, Timestamp},
};
use overlay_tests::hostile::malicious_member::{MAX_RECORDS_PER_MESSAGE, encode_push, sign_record};
use rand::{SeedableRng as _, rngs::StdRng};

/// Number of simulated remote nodes.
const PEER_COUNT: u32 = 200;
const ENDPOINTS_PER_PEER: u32 = 50;
/// Memory budget per remote endpoint: 7% above the measured 497 bytes.
const ENDPOINT_BUDGET_BYTES: usize = 532;
/// Memory budget per remote endpoint with the labels of a Kubernetes pod: 7% above the measured 628
/// bytes.
const POD_BUDGET_BYTES: usize = 672;

/// Memory budget per peer with one endpoint and 16 SAs (2 key epochs, 2 directions, 4 SA lanes): 5%
/// above the measured 9,891 bytes.
const PEER_BUDGET_BYTES: usize = 10_385;
/// Number of message exchanges to simulate. A key rotation needs fewer than this.
const ROUNDS: u32 = 20;

/// Serializes the tests, because the allocator's counters cover the whole process.
static MEASUREMENT_LOCK: Mutex<()> = Mutex::new(());

const TIME: Timestamp = Timestamp::from_secs(1_800_000_000);

#[test]
fn memory_per_remote_endpoint_is_within_budget() -> Result<()> {
    check_endpoint_budget(&Labels::default(), ENDPOINT_BUDGET_BYTES)
}

#[test]
fn memory_per_remote_pod_is_within_budget() -> Result<()> {
    let mut labels = pod_labels("shop-frontend-7d4b9c8f6d-x2k9q");
    let namespace_key = "namespace:kubernetes.io/metadata.name";
    labels.insert(namespace_key.into(), "production".into());
    check_endpoint_budget(&Labels::new(labels)?, POD_BUDGET_BYTES)
}

fn check_endpoint_budget(labels: &Labels, budget: usize) -> Result<()> {
    let _guard = MEASUREMENT_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let mut cluster = LogFixture::new(false)?;
    // Fewer peers make the check stricter, because fewer endpoints share the fixed costs.
    let peers = test_size::sized(80, PEER_COUNT);
    let records = cluster.join_peers(peers, ENDPOINTS_PER_PEER, labels)?;
    let view = cluster.view()?;
    drop(cluster);

    // The first bulk verification builds a table of 640 KiB, which lasts as long as the process.
    ingest_records(&mut new_machine(view.clone())?, &records)?;
    let mut machine = new_machine(view)?;
    let before = allocated_bytes();
    let retained = ingest_records(&mut machine, &records)?;
    let growth = allocated_bytes().saturating_sub(before);
    let endpoints = (peers * ENDPOINTS_PER_PEER) as usize;
    ensure!(retained.objects.maps.endpoints.len() > endpoints);
    let bytes_each = growth / endpoints;
    println!("{bytes_each} bytes for each of {endpoints} endpoints");
    assert_within_budget(bytes_each, budget, "endpoint of another node")
}

#[test]
fn memory_per_peer_during_rotation_is_within_budget() -> Result<()> {
    let _guard = MEASUREMENT_LOCK
        .lock()
        .unwrap_or_else(PoisonError::into_inner);
    let mut cluster = LogFixture::new(true)?;
    let records = cluster.join_peers(PEER_COUNT, 1, &Labels::default())?;
    let staged = cluster.stage_epoch()?;
    let view = cluster.view()?;
    let secrets = [view.epochs.current, staged];
    let secrets = secrets.map(|name| Ok((name, cluster.secrets(name)?)));
    let secrets: Vec<_> = secrets.into_iter().collect::<Result<_>>()?;
    drop(cluster);

    let mut machine = new_machine(view.clone())?;
    let (mut rng, start) = (StdRng::seed_from_u64(2), Instant::default());
    machine.announce(start, &mut rng)?;
    for (name, secrets) in &secrets {
        machine.handle_secrets(*name, secrets.clone(), start, &mut rng)?;
    }
    let before = allocated_bytes();
    let mut peers = (2..=PEER_COUNT + 1)
        .map(|number| SimulatedPeer::new(number, &view, &secrets, &mut rng))
        .collect::<Result<Vec<_>>>()?;
    let mut retained = ingest_records(&mut machine, &records)?;
    for round in 1..=ROUNDS {
        let now = start + Duration::from_secs(60 + u64::from(round));
        exchange_messages(&mut machine, &mut peers, &mut retained, now, &mut rng)?;
    }
    // The next data plane has no keys, and shares its peers with the state machine.
    let now = start + Duration::from_secs(61 + u64::from(ROUNDS));
    machine.set_host_settings(HostSettings::default(), now, &mut rng);
    exchange_messages(&mut machine, &mut peers, &mut retained, now, &mut rng)?;
    drop(peers);
    let sas = retained.desired.peers.values().map(|peer| peer.sas.len());
    ensure!(sas.eq((0..PEER_COUNT).map(|_| 16)), "some SAs are missing");
    retained.objects = compile_objects(&retained.desired)?;
    ensure!(retained.objects.states.len() == 16 * PEER_COUNT as usize);
    let growth = allocated_bytes().saturating_sub(before);
    let bytes_each = growth / PEER_COUNT as usize;
    println!("{bytes_each} bytes for each of {PEER_COUNT} peers with 16 SAs");
    assert_within_budget(bytes_each, PEER_BUDGET_BYTES, "peer with its SAs")
}

/// Returns the key rotation settings of a large cluster, because memory use only matters there.
/// Unlike a small cluster, a large one does not double the number of SA lanes (parallel SAs) per
/// peer.
fn large_cluster_settings() -> rotation::RotationSettings {
    rotation::RotationSettings {
        max_peers_for_double_lanes: 0,
        ..Default::default()
    }
}

fn assert_within_budget(bytes_each: usize, budget: usize, subject: &str) -> Result<()> {
    ensure!(
        bytes_each <= budget,
        "{bytes_each} bytes for each {subject} are more than {budget}: find what grew, or measure again and \
         raise the budget and docs/development/benchmarks/control.md"
    );
    Ok(())
}

/// The state that an agent derives from gossip and holds in addition to its `NodeMachine`.
struct RetainedState {
    desired: Box<DataPlane>,
    objects: Objects,
    #[expect(dead_code, reason = "an agent holds it")]
    names: DnsNames,
}

/// Feeds gossip records to `machine`, and returns the resulting desired state, kernel objects and
/// DNS names.
fn ingest_records(machine: &mut NodeMachine, records: &[Vec<u8>]) -> Result<RetainedState> {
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
    machine.attach(request, false, now, &mut rng)?;
    let sender = key(2).node_id();
    for records in records.chunks(MAX_RECORDS_PER_MESSAGE / 2) {
        machine.respond_to_sync(sender, &encode_push(records), now, &mut rng)?;
        now = now + Duration::from_secs(1);
        machine.advance(now, &mut rng);
    }
    let mut plans = machine
        .take_actions()
        .into_iter()
        .filter_map(|action| match action {
            NodeAction::Apply { data_plane, .. } => Some(data_plane),
            _ => None,
        });
    let desired = plans.next_back().context("no desired state was produced")?;
    let objects = compile_objects(&desired)?;
    let names = DnsNames::new(machine, Default::default());
    Ok(RetainedState {
        desired,
        objects,
        names,
    })
}

/// Compiles the desired state into kernel objects.
fn compile_objects(desired: &DataPlane) -> Result<Objects> {
    let compiled = compile(desired, &underlay_state(desired));
    Ok(compiled.map_err(|all| anyhow!("{all:?}"))?.objects)
}

/// A remote node that runs only the key rotation protocol. Its memory is excluded from the
/// measurement.
struct SimulatedPeer {
    key: NodeKey,
    cluster: ClusterId,
    rotation: Rotation,
    /// The counter of the last gossip record that this peer signed.
    record_counter: u64,
}

impl SimulatedPeer {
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
        let mut rotation = Rotation::new(large_cluster_settings(), identity, now);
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
            record_counter: 1000,
        })
    }

    fn sign(&mut self, record: EphemeralRecord) -> Result<Vec<u8>> {
        self.record_counter += 1;
        let body = RecordBody::Ephemeral(record);
        sign_record(&self.key, self.cluster, self.record_counter, body)
    }
}

/// Delivers all pending messages between `machine` and `peers`, and reports every requested SA as
/// installed.
fn exchange_messages(
    machine: &mut NodeMachine,
    peers: &mut [SimulatedPeer],
    retained: &mut RetainedState,
    now: Instant,
    rng: &mut StdRng,
) -> Result<()> {
    let own = machine.view().node;
    let index = machine.view().peers[&own].index;
    machine.advance(now, rng);
    for action in machine.take_actions() {
        match action {
            NodeAction::Acknowledge { peer, message, .. } => {
                let to = peers.iter_mut().find(|it| it.key.node_id() == peer);
                let to = &mut to.context("a peer")?.rotation;
                to.handle_acknowledgement(own, &message, now)?;
            }
            NodeAction::Apply {
                attempt,
                data_plane,
            } => {
                let mut all = SharedSet::default();
                for peer in data_plane.peers.values() {
                    for sa in &peer.sas {
                        let (direction, slot) = (sa.direction, sa.slot);
                        all.insert((peer.index, SlotKey { direction, slot }, sa.lane));
                    }
                }
                machine.handle_applied(attempt, &all, now, rng);
                retained.desired = data_plane;
            }
            _ => {}
        }
    }
    let records: Vec<_> = machine.keys().rotation().records().collect();
    for other in peers {
        for record in &records {
            other.rotation.handle_record(own, record, now)?;
        }
        other.rotation.handle_timeout(now);
        while let Some(action) = other.rotation.next_action() {
            let node = other.key.node_id();
            match action {
                rotation::RotationAction::Publish(record) => {
                    let record = other.sign(record)?;
                    machine.respond_to_sync(node, &encode_push(&[record]), now, rng)?;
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
                    machine.handle_acknowledgement(node, &message, now, rng)?;
                }
                _ => {}
            }
        }
    }
    Ok(())
}

/// Returns the number of heap bytes that the process currently has allocated.
fn allocated_bytes() -> usize {
    // SAFETY: `mallinfo2` only reads the allocator's counters, under the allocator's lock.
    let info = unsafe { libc::mallinfo2() };
    info.uordblks + info.hblkhd
}

/// The replicated state of a cluster with one network.
struct LogFixture {
    state: LogState,
    vni: Vni,
}

impl LogFixture {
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

    /// Joins `peers` remote nodes to the cluster, and returns their signed gossip records. Each node
    /// announces itself and `endpoints` endpoints.
    fn join_peers(&mut self, peers: u32, endpoints: u32, labels: &Labels) -> Result<Vec<Vec<u8>>> {
        for number in 2..=peers + 1 {
            self.join(number)?;
        }
        let blocks: Vec<IpNet> = (1..=peers + 1)
            .map(|number| self.lease(number))
            .collect::<Result<_>>()?;
        let id = self.state.cluster().context("a cluster")?.id();
        (2..=peers + 1)
            .zip(&blocks[1..])
            .flat_map(|(number, block)| {
                let key = key(number);
                let bodies = record_bodies(number, self.vni, *block, endpoints, labels);
                (1..)
                    .zip(bodies)
                    .map(move |(counter, body)| sign_record(&key, id, counter, body))
            })
            .collect()
    }

    /// Starts a key rotation and returns the name of the new epoch.
    fn stage_epoch(&mut self) -> Result<EpochName> {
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

    /// Returns the view of the cluster state that the managers send to node 1.
    fn view(&self) -> Result<ClusterView> {
        let log = self.state.cluster().context("a cluster")?;
        match log.view_update(&key(1).node_id(), None)? {
            ViewUpdate::Full(view) => Ok(*view),
            ViewUpdate::Delta(_) => bail!("expected a full view, but got a delta"),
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
        software: SoftwareVersion::new("0.5.0")?,
    })
}

fn new_machine(view: ClusterView) -> Result<NodeMachine> {
    let settings = NodeMachineConfig {
        key: key(1).signing_key().clone(),
        generation: Generation(1),
        boot: BootNonce::from_bytes([1; 16]),
        seed: [1; 32],
        newest_epoch: None,
        host: HostSettings::default(),
        rotation: large_cluster_settings(),
    };
    Ok(NodeMachine::new(
        settings,
        view,
        Instant::from_start(Duration::ZERO),
    )?)
}

/// Returns the node record and the records of `count` endpoints of node `number`.
fn record_bodies(
    number: u32,
    vni: Vni,
    block: IpNet,
    count: u32,
    labels: &Labels,
) -> Vec<RecordBody> {
    let node = RecordBody::Node(NodeRecord {
        vteps: vec![address(number).ip()],
        control: address(number),
        software: "0.5.0".to_owned(),
        boot: BootNonce::from_bytes([1; 16]),
    });
    let endpoints = (1..).zip(block.hosts().skip(1).take(count as usize));
    let endpoints = endpoints.flat_map(|(n, address)| {
        let mac = match address {
            IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()),
            IpAddr::V6(_) => MacAddr([2, 0, 0, 0, 0, 1]),
        };
        let attributes = EndpointAttributes::new(labels.clone(), Default::default());
        let rows = attributes.into_rows(vni, mac, "labels").into_iter();
        let record = EndpointRecord {
            vni,
            mac,
            ips: [address].into(),
            name: format!("web-{number}-{n}").into(),
        };
        let identity = identity_row::to_rows(&identity_for(labels), &record);
        let rows = rows.chain(identity.expect("the identity is valid"));
        rows.map(RecordBody::Row)
            .chain([RecordBody::Endpoint(record)])
    });
    std::iter::once(node).chain(endpoints).collect()
}

/// Returns the underlay state of a host that has a route to every peer.
fn underlay_state(desired: &DataPlane) -> UnderlayState {
    let route = |address| {
        UnderlayRoute::new(
            vec![Neighbour {
                device: "eth0".to_owned(),
                address,
            }],
            1500,
        )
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
