//! Checks that incremental updates give the same result as a full computation, and that they visit
//! only the nodes that have changed.

mod assigned;

use std::{sync::LazyLock, time::Duration};

use ed25519_dalek::SigningKey;
use ipnet::IpNet;
use overlay_cluster::{
    id::Generation,
    member::Vteps,
    names::Labels,
    network::floating::{ClusterFloating, FloatingAttributes},
    replicated::view::{ClusterView, ViewUpdate},
    rows::{
        RowFields,
        log::{self, RowWrite},
    },
    testing::{self, BLUE, CLUSTER, GREEN, index, ip, leases, network, view, vni},
};
use overlay_dataplane::{
    desired::{DataPlane, LocalEndpoint, NetnsRef},
    routing::FloatingClaim,
    validate::{ValidationError, validate},
};
use overlay_endpoint::{
    aliases::RemoteAliases,
    attach::{EndpointRequest, leases::is_leased},
    claims::{RejectedEndpoint, RejectionReason, validate_claims},
    floating, identity_row, owned,
    row::EndpointAttributes,
};
use overlay_gossip::{
    anti_entropy::request_with_records,
    envelope::BootNonce,
    record::{NodeRecord, Record, RecordBody, RecordContent, RecordVersion, SignedRecord},
};
use overlay_paths::probe::PathId;
use overlay_policy::{NetworkPolicy, PolicySet, PolicySource, row::PolicyWrite};
use overlay_primitives::address::family::Family;
use overlay_service::{
    backends::Backend,
    readiness::EndpointReadiness,
    row::{ClusterService, Preference, ServiceAttributes},
    site::SiteRow,
};
use proptest::prelude::*;
use rand::{SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{
    NodeAction, NodeMachine, attaching,
    policies::tests::{identity, orchestrator_policies, policy_id},
    testing::{NOW, endpoint, machine},
};

/// The keys of the nodes 1 to 5. Deriving them at each use would dominate the run time.
static KEYS: LazyLock<[(NodeId, SigningKey); 5]> =
    LazyLock::new(|| [1, 2, 3, 4, 5].map(|n| (testing::id(n), SigningKey::from_bytes(&[n; 32]))));

fn id(n: u8) -> NodeId {
    KEYS[usize::from(n) - 1].0
}

/// An endpoint of node `node`, with an address from the original block of node `block`.
#[derive(Debug, Clone, Copy)]
struct Sample {
    node: u8,
    network: u32,
    block: u8,
    /// The last byte of the address.
    host: u8,
    mac: MacAddr,
}

impl Sample {
    fn honest(node: u8, network: u32) -> Self {
        let mac = MacAddr([2, 0x42, 10, u8::from(network == GREEN), node, 1]);
        Self {
            node,
            network,
            block: node,
            host: 1,
            mac,
        }
    }

    /// Another endpoint of `node`. All such endpoints have the same MAC address.
    fn second(node: u8) -> Self {
        Self {
            host: 2,
            mac: MacAddr([2, 9, 9, 9, 9, 9]),
            ..Self::honest(node, BLUE)
        }
    }

    fn record(self) -> EndpointRecord {
        EndpointRecord {
            vni: vni(self.network),
            mac: self.mac,
            ips: [ip(self.network, self.block, self.host)].into(),
            name: "app".into(),
        }
    }

    fn local(self) -> LocalEndpoint {
        let name = format!("c{}-{}-{}", self.network, self.mac.0[4], self.mac.0[5]);
        LocalEndpoint {
            vni: vni(self.network),
            mac: self.mac,
            netns: NetnsRef::Name(name.clone()),
            name,
            ..endpoint()
        }
    }

    fn floating_address(self) -> IpAddr {
        ip(self.network, 200, 1)
    }
}

#[derive(Debug, Clone, Copy)]
enum RecordKind {
    Node,
    Endpoint,
    Attaching,
    Attributes,
    Readiness,
    FloatingClaim,
    Site(&'static str),
    /// One row of an identity that has this many labels.
    Identity {
        labels: usize,
        part: usize,
    },
}

/// A change of the view, of the local endpoints or of the restored state. It takes its arguments
/// from a [`Sample`].
#[derive(Debug, Clone, Copy)]
enum Event {
    None,
    ToggleMember,
    SwapIndexes,
    MoveVtep,
    EndLeases,
    TakeLeases,
    ToggleNetwork,
    ToggleService,
    ToggleFloating,
    ToggleGrant,
    ToggleLocal,
    RelabelLocal,
    TogglePolicy,
    SetOrchestratorPolicies,
    FinishSync,
    ExpireRestored,
}

/// Everything that the node derives from remote records.
#[derive(Debug, PartialEq)]
struct Derived {
    accepted: AcceptedEndpoints,
    rejected: Vec<RejectedEndpoint>,
    aliases: RemoteAliases,
    exceptions: [BTreeSet<NodeId>; 2],
    floating: Vec<FloatingClaim>,
    backends: Vec<(String, Vec<Backend>)>,
    backend_paths: BTreeSet<PathId>,
    spare: Vec<NodeId>,
    data_plane: Option<DataPlane>,
}

struct Fixture {
    node: NodeMachine,
    now: Instant,
    rng: StdRng,
    generation: Generation,
    counter: u64,
    data_plane: Option<DataPlane>,
}

impl Fixture {
    fn new(restored: &[Sample]) -> Self {
        let mut view = view();
        let gateway = Labels::new([("overlay.gateway".into(), "true".into())].into()).unwrap();
        view.networks.get_mut(&vni(BLUE)).unwrap().labels = gateway;
        let mut fixture = Self {
            node: machine(view),
            now: NOW,
            rng: StdRng::seed_from_u64(3),
            generation: Generation(1),
            counter: 0,
            data_plane: None,
        };
        let restored = restored.iter().map(|it| {
            let name = Default::default();
            (
                id(it.node),
                EndpointRecord {
                    name,
                    ..it.record()
                },
            )
        });
        fixture
            .node
            .restore_remote_endpoints(restored.collect(), NOW);
        fixture.settle();
        fixture
    }

    /// Publishes or withdraws a record of another node.
    fn gossip(&mut self, sample: Sample, kind: RecordKind, is_live: bool) {
        let (owner, record) = (id(sample.node), sample.record());
        let names = ["web".to_owned()].into();
        let body = match kind {
            RecordKind::Node => RecordBody::Node(NodeRecord {
                vteps: vec![[192, 0, 2, sample.node].into()],
                control: ([192, 0, 2, sample.node], 7946).into(),
                software: "0.5.0".into(),
                boot: BootNonce::from_bytes([sample.node; 16]),
            }),
            RecordKind::Endpoint => RecordBody::Endpoint(record),
            RecordKind::Attaching => RecordBody::Row(attaching::to_row(endpoint_key(&record))),
            RecordKind::Attributes => {
                let attributes = EndpointAttributes::new(endpoint().labels, names);
                RecordBody::Row(
                    attributes
                        .into_rows(record.vni, record.mac, "names")
                        .remove(0),
                )
            }
            RecordKind::Readiness => {
                let readiness = EndpointReadiness {
                    instance: self.counter,
                    ..EndpointReadiness::default()
                };
                RecordBody::Row(readiness.to_rows(endpoint_key(&record)).remove(0))
            }
            RecordKind::Identity { labels, part } => {
                let mut rows = identity_row::to_rows(&identity("app", labels), &record).unwrap();
                RecordBody::Row(rows.remove(part.min(rows.len() - 1)))
            }
            RecordKind::Site(name) => RecordBody::Row(NodeRow {
                key: SiteRow::key(owner),
                fields: RowFields::from_value(&SiteRow { name: name.into() }),
            }),
            RecordKind::FloatingClaim => {
                RecordBody::Row(floating::claims::to_row(&FloatingClaim {
                    vni: record.vni,
                    address: sample.floating_address(),
                    node: owner,
                    mac: record.mac,
                    term: 1,
                }))
            }
        };
        self.counter += 1;
        let record = Record {
            owner,
            version: RecordVersion {
                generation: self.generation,
                counter: self.counter,
            },
            content: match is_live || matches!(kind, RecordKind::Node) {
                true => RecordContent::Live(body),
                false => RecordContent::Deleted(body.key()),
            },
        };
        let (_, key) = &KEYS[usize::from(sample.node) - 1];
        let signed = SignedRecord::new(record, CLUSTER, key).unwrap();
        let request = request_with_records(vec![signed.bytes().to_vec()]);
        let response = self
            .node
            .respond_to_sync(owner, &request, self.now, &mut self.rng);
        assert_eq!(
            response.is_ok(),
            self.node.shared.view.peers.contains_key(&owner)
        );
    }

    fn apply(&mut self, event: Event, sample: Sample) {
        match event {
            Event::None => {}
            Event::ToggleLocal => self.toggle_local(sample.local()),
            Event::RelabelLocal => {
                let (local, now, rng) = (sample.local(), self.now, &mut self.rng);
                let labels = [("block".to_owned(), sample.block.to_string())];
                let labels = Labels::new(labels.into()).unwrap();
                self.node
                    .relabel(local.vni, &local.name, labels, now, rng)
                    .unwrap();
            }
            Event::SetOrchestratorPolicies => {
                let policies = orchestrator_policies(usize::from(sample.block) - 2);
                self.node
                    .set_orchestrator_policies(policies, self.now, &mut self.rng);
            }
            Event::FinishSync => self.node.remote.set_has_synced(&self.node.shared, self.now),
            Event::ExpireRestored => self.now = self.now + Duration::from_secs(60),
            _ => {
                let mut view = self.node.shared.view.clone();
                view.version.revision += 1;
                change_view(&mut view, event, sample);
                let update = ViewUpdate::Full(Box::new(view));
                self.node
                    .update_view(update, self.now, &mut self.rng)
                    .unwrap();
            }
        }
    }

    fn toggle_local(&mut self, local: LocalEndpoint) {
        let (now, rng) = (self.now, &mut self.rng);
        if self
            .node
            .detach(&local.vni.get().to_string(), &local.name, now, rng)
            .is_ok()
        {
            return;
        }
        let request = EndpointRequest {
            network: format!("net-{}", local.vni.get()),
            name: local.name,
            netns: local.netns,
            interface: local.interface,
            mac: Some(local.mac),
            addresses: Vec::new(),
            all_addresses: false,
            routes: Vec::new(),
            labels: local.labels,
            exposed: local.exposed,
            managed: true,
        };
        let attached = self.node.attach(request, true, now, rng);
        assert_eq!(
            attached.is_ok(),
            self.node.shared.view.networks.contains_key(&local.vni)
        );
    }

    /// Runs the pending validation, and returns the derived state.
    fn settle(&mut self) -> Derived {
        self.now = self.now + Duration::from_secs(1);
        self.node.advance(self.now, &mut self.rng);
        self.derived()
    }

    fn derived(&mut self) -> Derived {
        for action in self.node.take_actions() {
            if let NodeAction::Apply { data_plane, .. } = action {
                // An invalid data plane would stop all changes on this node.
                let errors = validate(&data_plane).err().unwrap_or_default();
                // Unlike the managers, `Event::MoveVtep` can give two nodes the same address.
                let is_vtep = |it: &_| matches!(it, ValidationError::DuplicateVtep { .. });
                assert!(errors.iter().all(is_vtep), "{errors:?}");
                self.data_plane = Some(*data_plane);
            }
        }
        let node = &self.node;
        let services = node.services.backends.iter();
        let backends = services.map(|(it, all)| (it.name.clone(), all.cloned().collect()));
        Derived {
            accepted: node.remote.accepted.clone(),
            rejected: node.remote.rejections.all().cloned().collect(),
            aliases: node.remote.aliases.clone(),
            exceptions: [
                node.remote.unleased_owners.clone(),
                node.remote.restored_owners.clone(),
            ],
            floating: node.lookup().floating_claims(),
            backends: backends.collect(),
            backend_paths: node.backends().backend_paths(),
            spare: node
                .remote
                .spare_addresses
                .holders(vni(BLUE), Family::V4)
                .collect(),
            data_plane: self.data_plane.clone(),
        }
    }

    /// Discards the derived state and computes it again. Only the accepted endpoints stay, because
    /// they are an input of the validation.
    fn recompute_all(&mut self) -> Derived {
        let node = &mut self.node;
        node.remote.rejections = Default::default();
        node.remote.aliases = Default::default();
        node.remote.unleased_owners.clear();
        node.remote.superseded.clear();
        node.remote.restored_owners.clear();
        node.floating = Default::default();
        node.floating.claims.sync_with_rows(&node.shared.view.rows);
        node.remote.spare_addresses = Default::default();
        node.topology = Default::default();
        node.planner = Default::default();
        node.policies.discard_set(&node.shared.view);
        node.remote.validation.request((1..=5).map(id));
        node.recompute(self.now, &mut self.rng);
        self.derived()
    }
}

fn change_view(view: &mut ClusterView, event: Event, sample: Sample) {
    let (node, other, network_id) = (id(sample.node), id(sample.block), vni(sample.network));
    let toggle_row = |view: &mut ClusterView, mut write: RowWrite| {
        for (key, row) in &mut write.rows {
            row.take_if(|_| view.rows.contains_key(key));
        }
        log::write(&mut view.rows, 1, write, |_| true).unwrap();
    };
    match event {
        Event::ToggleMember => {
            if view.peers.remove(&node).is_none() {
                let mut peer = testing::peer(sample.node);
                peer.contact.software = view.peers[&view.node].contact.software.clone();
                let mut free = (2..=5).map(index);
                let is_free = |it: &_| view.peers.values().all(|peer| peer.index != *it);
                peer.index = free.find(is_free).unwrap();
                view.peers.insert(node, peer);
            }
        }
        Event::SwapIndexes => {
            if let [Some(a), Some(b)] = [node, other].map(|it| Some(view.peers.get(&it)?.index)) {
                view.peers.get_mut(&node).unwrap().index = b;
                view.peers.get_mut(&other).unwrap().index = a;
            }
        }
        Event::MoveVtep => {
            // The VTEP moves out of the common IP family, into a network, or within the underlay.
            let vtep: IpAddr = match sample.block {
                2 => [0x2001, 0xdb8, 0, 0, 0, 0, 0, sample.node.into()].into(),
                3 => ip(BLUE, 100, sample.node),
                _ => [192, 0, sample.block, sample.node].into(),
            };
            let node = if sample.network == GREEN {
                view.node
            } else {
                node
            };
            if let Some(peer) = view.peers.get_mut(&node) {
                peer.contact.vteps = Vteps::from_iter([vtep]);
            }
        }
        Event::EndLeases => drop(view.leases.remove(&node)),
        Event::TakeLeases => {
            let blocks = leases(sample.block);
            view.leases.retain(|_, held| *held != blocks);
            view.leases.insert(node, blocks);
        }
        Event::ToggleNetwork => {
            if view.networks.remove(&vni(GREEN)).is_none() {
                view.networks
                    .insert(vni(GREEN), network(GREEN, sample.block < 4));
            }
        }
        Event::ToggleService => {
            let service = ClusterService {
                network: network_id,
                name: if sample.block < 4 { "web" } else { "app" }.into(),
                attributes: ServiceAttributes {
                    addresses: vec![ip(sample.network, 201, sample.block)],
                    ..ServiceAttributes::default()
                },
            };
            let write = service.to_row_write(&view.rows);
            toggle_row(view, write);
        }
        Event::ToggleFloating => {
            let floating = ClusterFloating {
                network: network_id,
                name: "vip".into(),
                attributes: FloatingAttributes {
                    addresses: vec![sample.floating_address()],
                    endpoints: ["app".to_owned()].into(),
                    ..FloatingAttributes::default()
                },
            };
            let write = floating.to_row_write(&view.rows);
            toggle_row(view, write);
        }
        Event::ToggleGrant => {
            let mut owner = sample.local();
            owner.exposed.owns = vec![IpNet::new_assert([172, 20, sample.node, 0].into(), 24)];
            let of_owner = ClusterView {
                node,
                ..view.clone()
            };
            let write = owned::pending_write(&of_owner, [&owner].into_iter());
            if let Some(write) = write.or_else(|| owned::pending_write(&of_owner, [].into_iter())) {
                log::write(&mut view.rows, 1, write, |_| true).unwrap();
            }
        }
        Event::TogglePolicy => {
            let mut write = PolicyWrite::new(&view.rows);
            let id = policy_id("stored", PolicySource::Cluster);
            match sample.block < 4 {
                true => write.set_policy(&id, &NetworkPolicy::default()).unwrap(),
                false => write.remove_policy(&id),
            };
            let write = write.finish();
            if !write.rows.is_empty() {
                log::write(&mut view.rows, 1, write, |_| true).unwrap();
            }
        }
        Event::None
        | Event::ToggleLocal
        | Event::RelabelLocal
        | Event::SetOrchestratorPolicies
        | Event::FinishSync
        | Event::ExpireRestored => {}
    }
}

fn any_sample() -> impl Strategy<Value = Sample> {
    let network = prop_oneof![3 => Just(BLUE), 1 => Just(GREEN)];
    (2..=5_u8, network, 2..=5_u8, 0..8_u8).prop_map(|(node, network, other, variant)| {
        let honest = Sample::honest(node, network);
        let mac = match variant {
            0 => Sample::honest(other, network).mac,
            1..=4 => MacAddr([2, 9, 9, 9, 9, variant % 2]),
            _ => honest.mac,
        };
        let block = if variant % 3 == 1 { other } else { node };
        Sample {
            block,
            host: if matches!(variant, 2 | 3) { 2 } else { 1 },
            mac,
            ..honest
        }
    })
}

fn any_record_change() -> impl Strategy<Value = (Sample, RecordKind, bool)> {
    let kind = prop_oneof![
        1 => Just(RecordKind::Node),
        6 => Just(RecordKind::Endpoint),
        2 => Just(RecordKind::Attributes),
        1 => Just(RecordKind::Readiness),
        2 => Just(RecordKind::FloatingClaim),
        6 => (prop::sample::select(vec![0, 1, 8_usize]), 0..2_usize)
            .prop_map(|(labels, part)| RecordKind::Identity { labels, part }),
    ];
    (any_sample(), kind, prop::bool::weighted(0.7))
}

fn any_event() -> impl Strategy<Value = (Event, Sample)> {
    let rare = vec![
        Event::ToggleMember,
        Event::SwapIndexes,
        Event::MoveVtep,
        Event::ToggleNetwork,
        Event::ToggleService,
        Event::ToggleFloating,
        Event::ToggleGrant,
        Event::RelabelLocal,
        Event::TogglePolicy,
        Event::SetOrchestratorPolicies,
        Event::FinishSync,
    ];
    let event = prop_oneof![
        8 => Just(Event::None),
        22 => prop::sample::select(rare),
        4 => Just(Event::EndLeases),
        6 => Just(Event::TakeLeases),
        6 => Just(Event::ToggleLocal),
        1 => Just(Event::ExpireRestored),
    ];
    let sample = (any_sample(), 2..=5_u8).prop_map(|(sample, block)| Sample { block, ..sample });
    (event, sample)
}

fn assert_unleased_addresses_are_listed(node: &NodeMachine) {
    let listed = node
        .lookup()
        .address_use()
        .addresses(vni(BLUE), Some(BTreeSet::new()));
    for address in node.lookup().used_addresses(vni(BLUE)).difference(&listed) {
        assert!(
            is_leased(&node.shared.view, vni(BLUE), *address),
            "{address}"
        );
    }
}

/// Checks the identities of the data plane against the rows, without the node's own bookkeeping.
/// `previous` holds the state before the last changes.
fn assert_identities_follow_rows(node: &NodeMachine, previous: &(AcceptedEndpoints, PolicySet)) {
    let (set, hosted) = (node.policies().set(), node.lookup().hosted_networks());
    if set.policies.is_empty() {
        assert!(set.identities.is_empty());
        return;
    }
    let mut count = node.local.endpoints.iter().count();
    for (owner, record) in node.remote.accepted.endpoints() {
        let (key, rows) = (endpoint_key(record), node.shared.rows_of(*owner));
        let known = set.identities.get(&key).map(|it| &**it);
        count += usize::from(known.is_some());
        match identity_row::assemble(record, |key| rows.iter().find(|it| it.key == key).cloned()) {
            _ if !hosted.contains(&record.vni) => assert_eq!(known, None),
            identity_row::Assembly::Complete(identity) => assert_eq!(known, Some(&identity)),
            identity_row::Assembly::Missing => assert_eq!(known, None),
            identity_row::Assembly::Incomplete => {
                let is_same = previous.0.get(owner, key) == Some(record);
                let before = previous.1.identities.get(&key).filter(|_| is_same);
                assert_eq!(known, before.map(|it| &**it));
            }
        }
    }
    assert_eq!(set.identities.len(), count);
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(48))]

    #[test]
    fn incremental_updates_end_in_the_same_state_as_a_full_computation(
        restored in prop::collection::vec(any_sample(), 0..6),
        has_services in any::<bool>(),
        has_policies in any::<bool>(),
        steps in prop::collection::vec(
            (prop::collection::vec(any_record_change(), 0..4), any_event()),
            1..40,
        ),
    ) {
        let mut fixture = Fixture::new(&restored);
        if has_services {
            for block in [2, 4] {
                fixture.apply(Event::ToggleService, Sample::honest(block, BLUE));
            }
        }
        if has_policies {
            fixture.apply(Event::TogglePolicy, Sample::honest(2, BLUE));
            fixture.apply(Event::ToggleLocal, Sample::honest(1, BLUE));
        }
        for (changes, (event, sample)) in steps {
            let previous_set = fixture.node.policies().set().clone();
            let previous = fixture.node.remote.accepted.clone();
            let expires = matches!(event, Event::ExpireRestored);
            let deadline = fixture.node.remote.restored.deadline();
            for (sample, kind, is_live) in changes {
                fixture.gossip(sample, kind, is_live);
            }
            fixture.apply(event, sample);
            assert_unleased_addresses_are_listed(&fixture.node);
            let incremental = fixture.settle();
            assert_unleased_addresses_are_listed(&fixture.node);

            // The expiry causes a second validation in this step, whose history differs.
            let node = &fixture.node;
            if !expires && deadline.is_none_or(|at| at > fixture.now) {
                let all = (2..=5).map(id).flat_map(|owner| {
                    let announced = node.remote.announced_endpoints(&node.shared, owner, &Scope::All);
                    announced.into_iter().map(move |it| (owner, it))
                });
                let local = node.local.endpoints.iter().collect();
                let (accepted, mut rejected) = validate_claims(&node.shared.view, &previous, &local, all);
                rejected.sort();
                prop_assert_eq!(&incremental.accepted, &accepted);
                prop_assert_eq!(&incremental.rejected, &rejected);
                assert_identities_follow_rows(node, &(previous, previous_set));
            }
            prop_assert_eq!(incremental, fixture.recompute_all());
        }
    }
}

#[test]
fn gossiped_sites_select_the_backends_of_a_service_that_prefers_its_site() {
    let mut fixture = node_with_three_peers();
    let sample = |node| Sample::honest(node, BLUE);
    // This row arrives before any service exists.
    fixture.gossip(sample(2), RecordKind::Site("east"), true);
    fixture.settle();
    let mut view = fixture.node.shared.view.clone();
    view.version.revision += 1;
    view.labels = Labels::new([("site".into(), "east".into())].into()).unwrap();
    let service = ClusterService {
        network: vni(BLUE),
        name: "app".into(),
        attributes: ServiceAttributes {
            addresses: vec![ip(BLUE, 201, 1)],
            prefer: Preference::Site,
            ..ServiceAttributes::default()
        },
    };
    let write = service.to_row_write(&view.rows);
    log::write(&mut view.rows, 1, write, |_| true).unwrap();
    let update = ViewUpdate::Full(Box::new(view));
    let (now, rng) = (fixture.now, &mut fixture.rng);
    fixture.node.update_view(update, now, rng).unwrap();
    for (node, site, is_live, expected) in [
        (3, "west", true, &[2][..]),
        (3, "east", true, &[2, 3]),
        (2, "east", false, &[3]),
        (3, "west", true, &[2, 3, 4]),
    ] {
        fixture.gossip(sample(node), RecordKind::Site(site), is_live);
        let services = fixture.settle().data_plane.unwrap().routing.services;
        let mut backends = services.iter().next().unwrap().backends.clone();
        backends.sort();
        let expected = Vec::from_iter(expected.iter().map(|it| ip(BLUE, *it, 1)));
        assert_eq!(backends, expected);
    }
}

/// Returns a node that shares a network with the nodes 2 to 4.
fn node_with_three_peers() -> Fixture {
    let mut fixture = Fixture::new(&[]);
    fixture.apply(Event::ToggleLocal, Sample::honest(1, BLUE));
    fixture.apply(Event::FinishSync, Sample::honest(1, BLUE));
    for node in 2..=4 {
        fixture.gossip(Sample::honest(node, BLUE), RecordKind::Endpoint, true);
    }
    assert_eq!(fixture.settle().data_plane.unwrap().peers.len(), 3);
    fixture
}

#[test]
fn common_changes_do_not_validate_unrelated_nodes() {
    let mut fixture = node_with_three_peers();
    // A validation of node 4 would bring its endpoint back.
    fixture.node.remote.accepted.set(id(4), Vec::new());
    let second = Sample::second;
    fixture.gossip(second(2), RecordKind::Endpoint, true);
    fixture.gossip(second(3), RecordKind::Endpoint, true);
    for (event, sample) in [
        (Event::ToggleLocal, second(1)),
        (Event::ToggleLocal, second(1)),
        (Event::ToggleMember, second(5)),
        (Event::ToggleMember, second(5)),
        (Event::EndLeases, second(3)),
        (Event::TakeLeases, second(3)),
    ] {
        fixture.apply(event, sample);
        let accepted = fixture.settle().accepted;
        assert_eq!(accepted.endpoints_of(&id(4)), [], "{event:?}");
    }
    assert_eq!(
        fixture.recompute_all().accepted.endpoints_of(&id(4)).len(),
        1
    );
}

#[test]
fn changed_records_do_not_validate_other_endpoints_of_their_owner() {
    let mut fixture = node_with_three_peers();
    // A validation of all endpoints of node 2 would bring its first endpoint back.
    fixture.node.remote.accepted.set(id(2), Vec::new());
    let second = Sample::second(2);
    for is_live in [true, false] {
        for kind in [
            RecordKind::Attributes,
            RecordKind::Readiness,
            RecordKind::Identity { labels: 1, part: 0 },
            RecordKind::Endpoint,
        ] {
            fixture.gossip(second, kind, is_live);
        }
        let derived = fixture.settle();
        let expected = Vec::from_iter(is_live.then(|| second.record()));
        assert_eq!(derived.accepted.endpoints_of(&id(2)), expected);
        assert_eq!(derived.aliases.len(), expected.len());
    }
}

#[test]
fn endpoint_in_an_already_shared_network_leaves_the_peers_untouched() {
    let mut fixture = node_with_three_peers();
    let before = fixture.settle().data_plane.unwrap();
    let peers = fixture.node.topology.peers().clone();
    let second = Sample::second(2);
    fixture.gossip(second, RecordKind::Endpoint, true);
    let after = fixture.settle().data_plane.unwrap();
    assert_eq!(
        before
            .remote_endpoints
            .diff(&after.remote_endpoints)
            .count(),
        1
    );
    assert!(peers.ptr_eq(fixture.node.topology.peers()));
    assert!(before.peers.ptr_eq(&after.peers));
}

#[test]
fn successor_at_the_same_address_replaces_an_endpoint_whose_tombstone_is_late() {
    let old = Sample::honest(2, BLUE);
    let new = Sample {
        host: old.host,
        ..Sample::second(2)
    };
    // The old endpoint is known from gossip, or from the previous agent process.
    for mut fixture in [node_with_three_peers(), restarted_without(old, true)] {
        fixture.gossip(new, RecordKind::Endpoint, true);
        let derived = fixture.settle();
        assert_eq!(derived.accepted.endpoints_of(&id(2)), [new.record()]);
        assert_eq!(derived.rejected, []);
    }
}

#[test]
fn endpoint_that_is_published_again_takes_its_address_back() {
    let mut fixture = Fixture::new(&[]);
    let first = Sample::honest(2, BLUE);
    let mac = MacAddr([2, 9, 9, 9, 9, 9]);
    for newest in [first, Sample { mac, ..first }, first] {
        fixture.gossip(newest, RecordKind::Endpoint, true);
        let accepted = fixture.settle().accepted;
        assert_eq!(accepted.endpoints_of(&id(2)), [newest.record()]);
    }
}

#[test]
fn local_endpoint_keeps_an_address_that_was_leased_to_another_node() {
    let mut fixture = node_with_three_peers();
    let local = fixture.node.local.endpoints.to_vec().remove(0);
    let IpAddr::V4(address) = local.addresses[0].0 else {
        panic!("{local:?}");
    };
    let rival = Sample {
        block: 1,
        host: address.octets()[3],
        ..Sample::second(2)
    };
    fixture.apply(Event::TakeLeases, rival);
    fixture.gossip(rival, RecordKind::Endpoint, true);
    let reasons = Vec::from_iter(fixture.settle().rejected.iter().map(|it| it.reason));
    assert!(
        reasons.contains(&RejectionReason::AddressTaken(address.into())),
        "{reasons:?}"
    );
    fixture.toggle_local(local);
    let accepted = fixture.settle().accepted;
    assert!(accepted.endpoints_of(&id(2)).contains(&rival.record()));
}

/// Returns a node that restarted ten minutes ago, while the agent of `down` was not running. The
/// endpoint `down` is a service backend, owns a subnet and holds a floating address.
fn restarted_without(down: Sample, has_other_peers: bool) -> Fixture {
    let (mut fixture, record) = (Fixture::new(&[down]), down.record());
    fixture.apply(Event::ToggleLocal, Sample::honest(1, BLUE));
    for event in [
        Event::ToggleService,
        Event::ToggleGrant,
        Event::ToggleFloating,
    ] {
        fixture.apply(event, down);
    }
    let service = overlay_service::backends::RestoredService {
        address: ip(BLUE, 201, down.block),
        is_active: true,
    };
    let claim = FloatingClaim {
        vni: record.vni,
        address: down.floating_address(),
        node: id(down.node),
        mac: record.mac,
        term: 1,
    };
    let node = &mut fixture.node;
    node.services
        .backends
        .restore([((record.vni, record.ips[0]), vec![service])].into());
    node.floating
        .restore(&mut node.shared, vec![claim], fixture.now);
    node.remote.request_validation(&node.shared.view);
    if has_other_peers {
        fixture.apply(Event::FinishSync, down);
    }
    for _ in 0..10 {
        assert_eq!(count_routes(&mut fixture), [1; 4]);
        fixture.apply(Event::ExpireRestored, down);
    }
    fixture
}

/// Counts the remote endpoints, backends, owned subnets and floating claims in the data plane.
fn count_routes(fixture: &mut Fixture) -> [usize; 4] {
    fixture.settle();
    let plane = fixture.data_plane.as_ref().unwrap();
    let routing = &plane.routing;
    [
        plane.remote_endpoints.len(),
        routing.services.iter().map(|it| it.backends.len()).sum(),
        routing.owned.len(),
        routing.floating.len(),
    ]
}

#[test]
fn restored_state_of_a_member_stays_until_it_returns_or_is_removed() {
    let down = Sample::honest(2, BLUE);
    for has_other_peers in [false, true] {
        let mut fixture = restarted_without(down, has_other_peers);
        fixture.gossip(down, RecordKind::Node, true);
        let counts = count_routes(&mut fixture);
        assert_eq!(counts, [1; 4], "the endpoint's record may still arrive");
        fixture.apply(Event::ExpireRestored, down);
        assert_eq!(count_routes(&mut fixture), [0; 4]);

        let mut fixture = restarted_without(down, has_other_peers);
        fixture.apply(Event::ToggleMember, down);
        assert_eq!(count_routes(&mut fixture), [0; 4]);
    }
}

#[test]
fn endpoint_is_hidden_until_its_attach_ends_or_its_agent_restarts() {
    let sample = Sample::honest(2, BLUE);
    let is_hidden_after = |fixture: &mut Fixture, kind, is_live| {
        fixture.gossip(sample, kind, is_live);
        fixture.settle();
        let key = endpoint_key(&sample.record());
        fixture.node.attaching.contains(&id(2), key)
    };
    let mut fixture = Fixture::new(&[]);
    assert!(is_hidden_after(&mut fixture, RecordKind::Attaching, true));
    assert!(!is_hidden_after(&mut fixture, RecordKind::Attaching, false));
    assert!(is_hidden_after(&mut fixture, RecordKind::Attaching, true));
    fixture.generation = Generation(2);
    assert!(!is_hidden_after(&mut fixture, RecordKind::Node, true));
}
