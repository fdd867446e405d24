//! Test helpers: a fake API backend with canned responses, served on a real Unix socket.

mod policies;

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use futures_util::{FutureExt as _, StreamExt as _, future::ready, stream};
use overlay_api::{
    ApiError, Code, Empty, SecretText, Time,
    address::{Reservation, ReserveRequest},
    calls::{CALLS, Taker},
    client::ApiClient,
    cluster::{
        AutolockRequest, Backup, CaRotation, ClusterKey, EtcdStore, InitRequest, Initialised,
        JoinRequest, JoinToken, LeaveRequest, ManagerAddresses, Membership, RestorePreview,
        RestoreRequest, Restored, RotateToken, Store, StoreMoveRequest, StoreMoved, UnlockKey,
        UnlockRequest,
    },
    dry_run::{ChangeCall, DryRun, DryRunOutcome},
    endpoint::{Endpoint, EndpointAttach, EndpointQuery, Netns},
    event::{Event, EventQuery, Kind},
    floating::{FloatingAddress, FloatingCreate},
    flow::{FlowFilters, Flows},
    keys::{
        ClusterKeys, Epoch, KeysStatus, Laggard, PeerKeys, Phase, Policy, PolicyRequest,
        RotationBegun, Sends,
    },
    network::{
        Allocations, Blocks, EgressDefault, Network, NetworkCreate, NetworkDetail, NetworkUpdate,
        PruneRequest, Pruned, Subnet,
    },
    network_change::{
        NetworkChangePreview, NetworkChangeRequest, NetworkChangeStatus, RequireEncryption,
        RetainedNetworks,
    },
    node::{
        Availability, ManagerStatus, Node, NodeStatus, NodeUpdate, Ping, PingedPath, RemoveQuery,
        Removed,
    },
    orchestrator::Following,
    path::fill,
    policy::{
        AddressIdentity, ExplainQuery, Explanation, HostPathsMode, IdentityQuery, PolicyApply,
        PolicyChanges, PolicyDetail, PolicyMode, PolicyModeEntry, PolicyModeScope,
        PolicyModeUpdate, PolicyQuery, PolicyRemove,
    },
    route::Route,
    routing::{RouteChanges, RouteDefinition, RouteDetail, RouteUpdate},
    secret::Blob,
    service::{Service, ServiceCreate, ServiceUpdate},
    status::{
        ClosedPeer, DetailedEncryption, DetailedStatus, Drop as DropView, Encryption, Endpoints,
        EpochStatus, Layer, Managers, NetworkKind, Nodes, Peer, PeerPath, Problem, SelfNode,
        Severity, State, Version, VxlanPort,
    },
};
use overlay_cluster::{
    id::{ClusterId, NodeId},
    identity::Role,
    names::{Labels, NodeName},
};
use overlay_ebpf::abi::{MacAddr, PeerIndex, Vni};
use overlay_paths::traversal::{PeerRoute, RouteReason, Transport};
use overlay_primitives::diagnostic::{EventCode, ProblemCode, Subject};
use overlay_server_sockets::{caller::AccessPolicy, socket::Socket};
use parking_lot::Mutex;
use tokio::{
    io::{AsyncReadExt as _, AsyncWriteExt as _},
    net::UnixStream,
    sync::watch,
    task::JoinHandle,
};

use super::{ApiFuture, ApiLimits, ApiServer, Backend, EventStream};

/// The timestamp in all canned responses. It lies in the past.
pub const TIME: Time = Time::from_secs(1_700_000_000);

/// A backend that returns canned responses and records the calls that it receives.
#[derive(Default)]
pub struct FakeBackend {
    calls: Mutex<Vec<String>>,
    /// Counts down with each `keys` call, to step through the phases of a simulated key rotation.
    rotation_polls: Mutex<u32>,
    /// The error with which the next `rotate_keys` call fails.
    rotation_error: Mutex<Option<ApiError>>,
    error: Option<ApiError>,
    hangs: bool,
    worker: bool,
    degraded: bool,
    stale: bool,
    /// Whether the backend lacks the calls that are newer than release 0.6.
    pub is_previous_release: bool,
}

impl FakeBackend {
    /// Creates a backend whose calls fail with `error`.
    pub fn failing(error: ApiError) -> Self {
        Self {
            error: Some(error),
            ..Self::default()
        }
    }

    /// Creates a backend whose first key rotation fails with `error`, as if another had just started.
    pub fn rotating(error: ApiError) -> Self {
        Self {
            rotation_error: Mutex::new(Some(error)),
            ..Self::default()
        }
    }

    /// Creates a backend whose copy of the cluster state is outdated.
    pub fn stale() -> Self {
        Self {
            stale: true,
            ..Self::default()
        }
    }

    /// Creates a backend whose calls never complete.
    pub fn hanging() -> Self {
        Self {
            hangs: true,
            ..Self::default()
        }
    }

    /// Creates a backend that rejects manager-only calls.
    pub fn worker() -> Self {
        Self {
            worker: true,
            ..Self::default()
        }
    }

    /// Creates a backend whose responses describe an unhealthy cluster.
    pub fn degraded() -> Self {
        Self {
            degraded: true,
            ..Self::default()
        }
    }

    pub fn calls(&self) -> Vec<String> {
        self.calls.lock().clone()
    }

    /// Returns the recorded calls and clears the record.
    pub fn take_calls(&self) -> Vec<String> {
        std::mem::take(&mut *self.calls.lock())
    }

    fn respond<T: Send + 'static>(&self, call: impl Into<String>, value: T) -> ApiFuture<'_, T> {
        let mut all = self.calls.lock();
        all.push(call.into());
        if self.hangs {
            return std::future::pending().boxed();
        }
        let error = self.error.clone();
        ready(error.map_or(Ok(value), Err)).boxed()
    }
}

fn index(index: u32) -> PeerIndex {
    PeerIndex::new(index).expect("an index")
}

fn name(name: &str) -> NodeName {
    NodeName::new(name).expect("a name")
}

fn key() -> SecretText {
    SecretText::from(UNLOCK_KEY.to_owned())
}

pub const CLUSTER_KEY: &str = "OVLCLU-1-EXAMPLE";

fn cluster_key() -> SecretText {
    SecretText::from(CLUSTER_KEY.to_owned())
}

fn etcd_store() -> Store {
    Store::new(Some(EtcdStore {
        endpoints: vec!["https://etcd-1:2379".into(), "https://etcd-2:2379".into()],
        prefix: "/overlay".into(),
        ca_file: Some("/etc/overlay/etcd-ca.pem".into()),
        cert_file: None,
        key_file: None,
    }))
}

fn labels(labels: &[(&str, &str)]) -> Labels {
    let pairs = labels.iter().map(|(k, v)| ((*k).into(), (*v).into()));
    Labels::new(pairs.collect()).expect("labels")
}

/// A placeholder unlock key for canned responses. It is not a valid key.
pub const UNLOCK_KEY: &str = "OVLKEY-1-EXAMPLE";
/// A placeholder join token for canned responses. It is not a valid token.
pub const TOKEN: &str = "OVL1-W-EXAMPLE";

fn floating_address() -> FloatingAddress {
    let json = r#"{"name": "vip", "network": "my-net", "vni": 4097, "addresses": ["10.0.9.100"],
        "endpoints": ["lb-1", "lb-2"], "selector": {}, "multicast": true,
        "claims": [{"address": "10.0.9.100", "endpoint": "lb-1", "node": "node-1", "holder": true}]}"#;
    serde_json::from_str(json).expect("a floating address")
}

fn exit_route() -> RouteDetail {
    let json = r#"{"kind": "route", "name": "exit", "network": "my-net", "to": ["0.0.0.0/0"],
        "except": [], "selector": {}, "orchestrated": false, "retained": false, "used": true,
        "in_use": "n2", "routers": [{"node": "n3", "addresses": [], "state": "down"},
        {"node": "n2", "addresses": ["192.0.2.7"], "state": "up"}]}"#;
    serde_json::from_str(json).expect("a route")
}

pub fn service() -> Service {
    let backend = r#"{"endpoint": "web-1", "node": "node-1", "addresses": ["10.0.9.2"], "state": "ready",
        "connections": {"open": 2, "total": 7}}"#;
    Service {
        name: "web".into(),
        network: "my-net".into(),
        vni: Vni::new(4097).expect("a VNI"),
        addresses: vec![[10, 0, 9, 224].into()],
        ports: vec!["80:8080".parse().expect("a port")],
        selector: Default::default(),
        affinity: Default::default(),
        prefer: Default::default(),
        published: vec!["8000:80".parse().expect("a port")],
        publish_on: Default::default(),
        health: Default::default(),
        backends: vec![serde_json::from_str(backend).expect("a backend")],
        kubernetes: None,
    }
}

fn reservation(owner: &str) -> Reservation {
    Reservation {
        network: "my-net".into(),
        vni: Vni::new(4097).expect("a VNI"),
        address: [10, 0, 9, 7].into(),
        prefix_length: 24,
        owner: owner.into(),
        endpoint: Some("web-1".into()),
    }
}

pub fn membership() -> Membership {
    Membership {
        cluster: ClusterId::from_bytes([0xc1; 16]),
        node: NodeId::from_bytes([0x0a; 16]),
        name: name("n1"),
        index: index(1),
        role: Role::Manager,
    }
}

pub fn network(text: &str, vni: u32, encrypted: bool) -> Network {
    Network {
        name: text.parse().expect("a name"),
        vni: Vni::new(vni).expect("a VNI"),
        encrypted,
        attachable: !encrypted,
        replicate: false,
        mtu: None,
        subnets: vec![Subnet {
            subnet: "10.0.9.0/24".parse().expect("a net"),
            gateway: [10, 0, 9, 1].into(),
            ip_range: "10.0.9.0/24".parse().expect("a net"),
            block_prefix: 28,
        }],
        rules: vec!["node.zone==a".parse().expect("a rule")],
        labels: labels(&[("tier", "web")]),
        created: TIME,
    }
}

fn network_detail() -> NetworkDetail {
    NetworkDetail {
        network: network("my-net", 4097, true),
        description: "the shop's front".into(),
        endpoints: vec![endpoint("web-1", true), endpoint("web-2", false)],
        blocks: vec![Blocks {
            node: "n1".into(),
            blocks: vec!["10.0.9.0/28".parse().expect("a net")],
        }],
    }
}

pub fn endpoint(text: &str, local: bool) -> Endpoint {
    Endpoint {
        network: "my-net".into(),
        vni: Vni::new(4097).expect("a VNI"),
        name: text.into(),
        node: if local { "n1" } else { "n2" }.into(),
        local,
        mac: MacAddr([2, 0x42, 10, 0, 9, 2]),
        addresses: vec![[10, 0, 9, 2].into()],
        netns: local.then(|| Netns::Name(format!("ns-{text}"))),
        interface: local.then(|| "eth0".into()),
        labels: Labels::default(),
        problem: None,
        gateway: Default::default(),
        owns: Default::default(),
        published: Default::default(),
        kept_by_host: Vec::new(),
    }
}

fn route(number: u8, reason: RouteReason) -> Route {
    Route::from(PeerRoute {
        is_ipv6_only: false,
        avoids_uplink: false,
        address: (reason != RouteReason::NoPath).then(|| ([192, 0, 2, number], 7790).into()),
        transport: match reason {
            RouteReason::Direct => Transport::Esp,
            _ => Transport::Udp,
        },
        reason,
        spreads_lanes: false,
        lane_ports: Default::default(),
    })
}

pub fn node(number: u8, role: Role) -> Node {
    Node {
        id: NodeId::from_bytes([number; 16]),
        is_self: number == 1,
        name: name(&format!("n{number}")),
        index: index(u32::from(number)),
        role,
        status: NodeStatus::Ready,
        reason: None,
        availability: Availability::Active,
        manager_status: (role == Role::Manager).then_some(ManagerStatus::Leader),
        vteps: vec![[192, 0, 2, number].into()],
        control: ([192, 0, 2, number], 7790).into(),
        software: "0.1.0".into(),
        labels: labels(&[("zone", if number == 1 { "a" } else { "b" })]),
        joined: TIME,
    }
}

fn epoch(number: u32) -> Epoch {
    Epoch {
        number,
        incarnation: 0,
        hash: "00112233aabbccdd".into(),
    }
}

fn peer_keys(number: u32, open: bool) -> PeerKeys {
    PeerKeys {
        index: index(number),
        name: format!("n{number}"),
        sends: open.then_some(Sends {
            epoch: 12,
            slot: 3,
            lanes: 4,
            age_seconds: 7200,
            bytes: 12_345_678,
            sequence_share: 0.00012,
        }),
        lag: (!open).then(|| "has published no key for the epoch".into()),
    }
}

fn keys(phase: Phase, current: u32, degraded: bool) -> KeysStatus {
    KeysStatus {
        cluster: Some(ClusterKeys {
            epoch: epoch(current),
            phase,
            next: (phase == Phase::Staging).then(|| epoch(current + 1)),
            since: matches!(phase, Phase::Staging | Phase::Activated).then_some(TIME),
            age_seconds: 7200,
            interval_seconds: 43_200,
            next_rotation: TIME,
            live: 3,
            staged: if degraded { 2 } else { 3 },
            laggards: if degraded {
                vec![Laggard {
                    index: index(3),
                    name: "n3".into(),
                    reason: "has not fetched the secrets of the epoch".into(),
                    blamed_by: 2,
                }]
            } else {
                vec![]
            },
            keepers: if phase == Phase::Retiring { 2 } else { 0 },
        }),
        peers: vec![peer_keys(2, true), peer_keys(3, !degraded)],
    }
}

fn status(degraded: bool) -> DetailedStatus {
    let closed = ClosedPeer {
        name: "n3".into(),
        why: "it has published no key for epoch 12".into(),
    };
    DetailedStatus {
        version: "0.1.0".into(),
        state: State::Member,
        cluster: Some(membership().cluster),
        node: Some(SelfNode {
            id: membership().node.to_string(),
            name: "n1".into(),
            index: index(1),
            role: Role::Manager,
            availability: Availability::Active,
        }),
        encryption: DetailedEncryption::new(
            Encryption {
                encrypted_networks: 2,
                plain_networks: vec!["lab".into()],
                peers: 2,
                open: if degraded { 1 } else { 2 },
                closed: if degraded { vec![closed] } else { vec![] },
                egress: Vec::new(),
                cleartext_stopped: 0,
            },
            None,
        ),
        epoch: Some(EpochStatus {
            number: 12,
            phase: Phase::Stable,
            age_seconds: 7200,
            next_rotation: TIME,
        }),
        managers: Some(Managers {
            total: 3,
            reachable: if degraded { 1 } else { 3 },
            voters: Some(3),
            quorum: !degraded,
            leader: (!degraded).then(|| "n1".into()),
        }),
        nodes: Nodes {
            total: 25,
            ready: if degraded { 23 } else { 25 },
            down: if degraded { 2 } else { 0 },
            drained: 0,
            outdated: Vec::new(),
        },
        endpoints: Endpoints {
            local: 12,
            remote: 300,
        },
        vxlan: Some(VxlanPort {
            port: 4789,
            shared_with: vec!["device flannel.1 (VNI 1)".into()],
        }),
        drops: vec![DropView {
            layer: Layer::Program,
            reason: "NoSa".into(),
            direction: "egress".into(),
            lately: Some(2),
            packets: 7,
            bytes: Some(9_800),
            text: "the peer has no live outbound SA".into(),
        }],
        problems: if degraded {
            vec![Problem {
                severity: Severity::Alarm,
                code: ProblemCode::PEER_CLONED,
                subjects: vec![Subject::node("n3")],
                message: "node 3 published two keys".into(),
                remedy: "stop one of the two".into(),
            }]
        } else {
            vec![]
        },
        published_services: Vec::new(),
        published: Default::default(),
    }
}

impl Backend for FakeBackend {
    fn admits(&self, taker: Taker) -> ApiFuture<'_, ()> {
        if self.worker && taker == Taker::Manager {
            return ready(Err(ApiError::not_manager())).boxed();
        }
        ready(Ok(())).boxed()
    }

    fn stale_reason(&self) -> Option<&'static str> {
        self.stale.then_some("there is no quorum")
    }

    fn preview_restore(&self, _: RestoreRequest) -> ApiFuture<'_, RestorePreview> {
        ready(Ok(RestorePreview::default())).boxed()
    }

    fn version(&self) -> ApiFuture<'_, Version> {
        ready(Ok(Version::of_this_process())).boxed()
    }

    fn init(&self, request: InitRequest) -> ApiFuture<'_, Initialised> {
        let created = Initialised {
            membership: membership(),
            managers: vec![([192, 0, 2, 1], 7790).into()],
            worker_token: SecretText::from(TOKEN.to_owned()),
            unlock_key: request.autolock.then(key),
            cluster_key: request.store.is_some().then(cluster_key),
        };
        self.respond(format!("init {request:?}"), created)
    }

    fn follow_orchestrator(&self, request: InitRequest) -> ApiFuture<'_, Following> {
        let mut following = Following::new(membership().cluster);
        following.is_new = true;
        following.unlock_key = request.autolock.then(key);
        following.pending = vec!["n1".into()];
        self.respond(format!("follow_orchestrator {request:?}"), following)
    }

    fn orchestrator(&self) -> ApiFuture<'_, Following> {
        let mut following = Following::new(membership().cluster);
        following.members = vec![membership().name];
        following.outside = vec!["db".parse().unwrap()];
        self.respond("orchestrator", following)
    }

    fn unfollow_orchestrator(&self) -> ApiFuture<'_, Empty> {
        self.respond("unfollow_orchestrator", Empty {})
    }

    fn join(&self, request: JoinRequest) -> ApiFuture<'_, Membership> {
        let mut joined = membership();
        joined.role = Role::Worker;
        self.respond(format!("join {request:?}"), joined)
    }

    fn add_manager_addresses(&self, request: ManagerAddresses) -> ApiFuture<'_, Empty> {
        self.respond(format!("add_manager_addresses {request:?}"), Empty {})
    }

    fn leave(&self, request: LeaveRequest) -> ApiFuture<'_, Empty> {
        self.respond(format!("leave {request:?}"), Empty {})
    }

    fn unlock(&self, request: UnlockRequest) -> ApiFuture<'_, Empty> {
        self.respond(format!("unlock {request:?}"), Empty {})
    }

    fn unlock_key(&self) -> ApiFuture<'_, UnlockKey> {
        let key = UnlockKey {
            autolock: !self.degraded,
            key: (!self.degraded).then(key),
        };
        self.respond("unlock_key", key)
    }

    fn rotate_unlock_key(&self) -> ApiFuture<'_, UnlockKey> {
        let key = UnlockKey {
            autolock: true,
            key: Some(key()),
        };
        self.respond("rotate_unlock_key", key)
    }

    fn set_autolock(
        &self,
        AutolockRequest { enabled }: AutolockRequest,
    ) -> ApiFuture<'_, UnlockKey> {
        let key = UnlockKey {
            autolock: enabled,
            key: enabled.then(key),
        };
        self.respond(format!("set_autolock {enabled}"), key)
    }

    fn token(&self, role: Role) -> ApiFuture<'_, JoinToken> {
        let token = JoinToken {
            role,
            token: SecretText::from(TOKEN.to_owned()),
            expires: None,
            managers: vec![([192, 0, 2, 1], 7790).into(), ([192, 0, 2, 2], 7790).into()],
        };
        self.respond(format!("token {role}"), token)
    }

    fn rotate_token(&self, role: Role, request: RotateToken) -> ApiFuture<'_, JoinToken> {
        let token = JoinToken {
            role,
            token: SecretText::from(TOKEN.to_owned()),
            expires: request.expires_in_seconds.map(|_| TIME),
            managers: vec![([192, 0, 2, 1], 7790).into()],
        };
        self.respond(format!("rotate_token {role} {request:?}"), token)
    }

    fn rotate_ca(&self) -> ApiFuture<'_, CaRotation> {
        let rotation = CaRotation {
            root: "ab".repeat(32),
            old_until: Some(TIME),
        };
        self.respond("rotate_ca", rotation)
    }

    fn backup(&self) -> ApiFuture<'_, Backup> {
        let backup = Backup {
            backup: Blob(vec![0, 1, 2, 255]),
            key: key(),
        };
        self.respond("backup", backup)
    }

    fn restore(&self, request: RestoreRequest) -> ApiFuture<'_, Restored> {
        let restored = Restored {
            membership: membership(),
            nodes_join_again: false,
        };
        self.respond(format!("restore {request:?}"), restored)
    }

    fn store(&self) -> ApiFuture<'_, Store> {
        self.respond("store", etcd_store())
    }

    fn move_store(&self, request: StoreMoveRequest) -> ApiFuture<'_, StoreMoved> {
        let store = Store::new(request.etcd.clone());
        let changed = store != etcd_store();
        let moved = StoreMoved {
            cluster_key: (changed && store.etcd.is_some()).then(cluster_key),
            store,
            changed,
        };
        self.respond(format!("move_store {request:?}"), moved)
    }

    fn repair_store(&self) -> ApiFuture<'_, Store> {
        self.respond("repair_store", etcd_store())
    }

    fn rotate_cluster_key(&self) -> ApiFuture<'_, ClusterKey> {
        let cluster_key = cluster_key();
        self.respond("rotate_cluster_key", ClusterKey { cluster_key })
    }

    fn networks(&self) -> ApiFuture<'_, Vec<Network>> {
        let networks = vec![network("my-net", 4097, true), network("lab", 4098, false)];
        self.respond("networks", networks)
    }

    fn create_network(&self, request: NetworkCreate) -> ApiFuture<'_, Network> {
        let created = network(request.name.as_str(), 4099, request.encrypted);
        self.respond(format!("create_network {request:?}"), created)
    }

    fn network(&self, text: String) -> ApiFuture<'_, NetworkDetail> {
        self.respond(format!("network {text}"), network_detail())
    }

    fn update_network(&self, text: String, update: NetworkUpdate) -> ApiFuture<'_, NetworkDetail> {
        self.respond(
            format!("update_network {text} {update:?}"),
            network_detail(),
        )
    }

    fn remove_network(&self, network: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("remove_network {network}"), Empty {})
    }

    fn prune_networks(&self, request: PruneRequest) -> ApiFuture<'_, Pruned> {
        let pruned = Pruned {
            networks: vec!["lab".parse().expect("a name")],
        };
        self.respond(format!("prune_networks {request:?}"), pruned)
    }

    fn dry_run(&self, request: DryRun) -> ApiFuture<'_, DryRunOutcome> {
        if self.is_previous_release {
            let error = ApiError::new(Code::NotFound, "no such call", "");
            return Box::pin(std::future::ready(Err(error)));
        }
        let hides_node = |call: &ChangeCall| {
            let address = std::net::IpAddr::from([192, 0, 2, 1]);
            matches!(call, ChangeCall::CreateNetwork(it) if it.subnets.iter().any(|it| it.subnet.contains(&address)))
        };
        let error = ApiError::new(
            Code::Conflict,
            "the subnet contains node n1",
            "choose another",
        );
        let mut outcome = DryRunOutcome::default();
        outcome.rejected = request
            .calls
            .iter()
            .position(hides_node)
            .map(|at| (at, error));
        self.respond("dry_run", outcome)
    }

    fn allocations(&self) -> ApiFuture<'_, Allocations> {
        self.respond("allocations", Allocations::default())
    }

    fn services(&self) -> ApiFuture<'_, Vec<Service>> {
        self.respond("services", vec![service()])
    }

    fn create_service(&self, request: ServiceCreate) -> ApiFuture<'_, Service> {
        self.respond(format!("create_service {request:?}"), service())
    }

    fn service(&self, network: String, name: String) -> ApiFuture<'_, Service> {
        self.respond(format!("service {network} {name}"), service())
    }

    fn update_service(
        &self,
        network: String,
        name: String,
        update: ServiceUpdate,
    ) -> ApiFuture<'_, Service> {
        self.respond(
            format!("update_service {network} {name} {update:?}"),
            service(),
        )
    }

    fn remove_service(&self, network: String, name: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("remove_service {network} {name}"), Empty {})
    }

    fn floating_addresses(&self) -> ApiFuture<'_, Vec<FloatingAddress>> {
        self.respond("floating_addresses", vec![floating_address()])
    }

    fn create_floating_address(&self, request: FloatingCreate) -> ApiFuture<'_, FloatingAddress> {
        self.respond(
            format!("create_floating_address {request:?}"),
            floating_address(),
        )
    }

    fn remove_floating_address(&self, network: String, name: String) -> ApiFuture<'_, Empty> {
        self.respond(
            format!("remove_floating_address {network} {name}"),
            Empty {},
        )
    }

    fn routes(&self) -> ApiFuture<'_, Vec<RouteDetail>> {
        self.respond("routes", vec![exit_route()])
    }

    fn create_route(&self, request: RouteDefinition) -> ApiFuture<'_, RouteDetail> {
        self.respond(format!("create_route {request:?}"), exit_route())
    }

    fn apply_routes(&self, request: RouteChanges) -> ApiFuture<'_, Empty> {
        self.respond(format!("apply_routes {request:?}"), Empty {})
    }

    fn update_route(
        &self,
        network: String,
        name: String,
        update: RouteUpdate,
    ) -> ApiFuture<'_, RouteDetail> {
        self.respond(
            format!("update_route {network} {name} {update:?}"),
            exit_route(),
        )
    }

    fn remove_route(&self, network: String, name: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("remove_route {network} {name}"), Empty {})
    }

    fn policies(&self, query: PolicyQuery) -> ApiFuture<'_, Vec<PolicyDetail>> {
        self.respond(format!("policies {query:?}"), vec![policies::policy()])
    }

    fn apply_policies(&self, request: PolicyApply) -> ApiFuture<'_, PolicyChanges> {
        let files = Vec::from_iter(request.files.iter().map(|it| it.name.as_str())).join(",");
        let call = format!(
            "apply_policies {files} {:?} {}",
            request.network, request.dry_run
        );
        self.respond(call, policies::applied())
    }

    fn remove_policies(&self, request: PolicyRemove) -> ApiFuture<'_, PolicyChanges> {
        let call = format!("remove_policies {request:?}");
        self.respond(call, policies::removed(request.policies))
    }

    fn explain_policy(&self, query: ExplainQuery) -> ApiFuture<'_, Explanation> {
        let (ends, protocol) = (
            [query.source, query.destination].join(" "),
            query.protocol.name(),
        );
        let call = format!("explain_policy {ends} {}/{protocol}", query.port);
        self.respond(call, policies::explanation())
    }

    fn address_identities(&self, request: IdentityQuery) -> ApiFuture<'_, Vec<AddressIdentity>> {
        let identities = request.addresses.iter().map(policies::identity).collect();
        self.respond(format!("address_identities {request:?}"), identities)
    }

    fn policy_modes(&self) -> ApiFuture<'_, Vec<PolicyModeEntry>> {
        self.respond("policy_modes", policies::modes())
    }

    fn set_policy_mode(&self, update: PolicyModeUpdate) -> ApiFuture<'_, Vec<PolicyModeEntry>> {
        let call = format!(
            "set_policy_mode {} {:?} {:?}",
            update.mode, update.network, update.namespace
        );
        self.respond(call, policies::modes())
    }

    fn unset_policy_mode(&self, scope: PolicyModeScope) -> ApiFuture<'_, Vec<PolicyModeEntry>> {
        let call = format!(
            "unset_policy_mode {:?} {:?}",
            scope.network, scope.namespace
        );
        self.respond(call, policies::modes())
    }

    fn change_network(
        &self,
        network: String,
        request: NetworkChangeRequest,
    ) -> ApiFuture<'_, NetworkChangeStatus> {
        let call = format!("change_network {network} {request:?}");
        self.respond(call, NetworkChangeStatus::default())
    }

    fn network_change(&self, network: String) -> ApiFuture<'_, NetworkChangeStatus> {
        let call = format!("network_change {network}");
        self.respond(call, NetworkChangeStatus::default())
    }

    fn preview_network_change(
        &self,
        network: String,
        request: NetworkChangeRequest,
    ) -> ApiFuture<'_, NetworkChangePreview> {
        let mut preview = NetworkChangePreview::default();
        if request.gateway == Some(false) {
            preview.closed = vec!["port 8080:80 of web on node-1".into()];
        }
        self.respond(format!("preview_network_change {network}"), preview)
    }

    fn require_encryption(&self) -> ApiFuture<'_, RequireEncryption> {
        self.respond("require_encryption", RequireEncryption::new(false))
    }

    fn update_require_encryption(
        &self,
        update: RequireEncryption,
    ) -> ApiFuture<'_, RequireEncryption> {
        let call = format!("update_require_encryption {}", update.enabled);
        self.respond(call, update)
    }

    fn retained_encryption(&self) -> ApiFuture<'_, RetainedNetworks> {
        self.respond("retained_encryption", RetainedNetworks::default())
    }

    fn release_lan(&self, network: String, subnet: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("release_lan {network} {subnet}"), Empty {})
    }

    fn forget_encryption(&self, network: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("forget_encryption {network}"), Empty {})
    }

    fn egress_default(&self) -> ApiFuture<'_, EgressDefault> {
        self.respond("egress_default", EgressDefault::new(false))
    }

    fn update_egress_default(&self, update: EgressDefault) -> ApiFuture<'_, EgressDefault> {
        self.respond(format!("update_egress_default {}", update.enabled), update)
    }

    fn host_paths_mode(&self) -> ApiFuture<'_, HostPathsMode> {
        self.respond("host_paths_mode", HostPathsMode::new(PolicyMode::Audit))
    }

    fn set_host_paths_mode(&self, update: HostPathsMode) -> ApiFuture<'_, HostPathsMode> {
        self.respond(format!("set_host_paths_mode {}", update.mode), update)
    }

    fn flows(&self, filters: FlowFilters) -> ApiFuture<'_, Flows> {
        self.respond("flows", policies::flows(&filters))
    }

    fn reservations(&self) -> ApiFuture<'_, Vec<Reservation>> {
        self.respond("reservations", vec![reservation("docker")])
    }

    fn reserve(&self, request: ReserveRequest) -> ApiFuture<'_, Reservation> {
        let reserved = reservation(&request.owner);
        self.respond(format!("reserve {request:?}"), reserved)
    }

    fn end_reservation(&self, network: String, address: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("end_reservation {network} {address}"), Empty {})
    }

    fn endpoints(&self, query: EndpointQuery) -> ApiFuture<'_, Vec<Endpoint>> {
        let mut found = vec![endpoint("web-1", true)];
        if query.all {
            found.push(endpoint("web-2", false));
        }
        if self.degraded {
            found[0].problem = Some("no SA with n3 yet".into());
        }
        self.respond(format!("endpoints {query:?}"), found)
    }

    fn attach(&self, request: EndpointAttach) -> ApiFuture<'_, Endpoint> {
        let call = format!("attach {request:?}");
        let attached = request.into_request().map(|request| Endpoint {
            name: request.name,
            netns: Netns::of(request.netns),
            ..endpoint("web-1", true)
        });
        match attached {
            Ok(attached) => self.respond(call, attached),
            Err(error) => ready(Err(error)).boxed(),
        }
    }

    fn endpoint(&self, network: String, name: String) -> ApiFuture<'_, Endpoint> {
        let found = endpoint(&name, true);
        self.respond(format!("endpoint {network} {name}"), found)
    }

    fn detach(&self, network: String, name: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("detach {network} {name}"), Empty {})
    }

    fn nodes(&self) -> ApiFuture<'_, Vec<Node>> {
        let nodes = vec![node(1, Role::Manager), node(2, Role::Worker)];
        self.respond("nodes", nodes)
    }

    fn node(&self, text: String) -> ApiFuture<'_, Node> {
        self.respond(format!("node {text}"), node(1, Role::Manager))
    }

    fn ping(&self, text: String) -> ApiFuture<'_, Ping> {
        let problem = Problem {
            severity: Severity::Error,
            code: ProblemCode::PATH_BLOCKED,
            subjects: vec![Subject::node(&text)],
            message: format!("{text} does not hear this node on UDP 4789"),
            remedy: "open it".into(),
        };
        let path = PingedPath {
            network: NetworkKind::Plain,
            latency_microseconds: (!self.degraded).then_some(412),
            mtu: (!self.degraded).then_some(1450),
            problem: self.degraded.then_some(problem),
        };
        let pinged = Ping {
            node: name(&text),
            paths: vec![path],
            route: Some(route(2, RouteReason::Nat)),
        };
        self.respond(format!("ping {text}"), pinged)
    }

    fn update_node(&self, text: String, update: NodeUpdate) -> ApiFuture<'_, Node> {
        let role = update.role.unwrap_or(Role::Worker);
        self.respond(format!("update_node {text} {update:?}"), node(2, role))
    }

    fn check_promotion(&self, text: String) -> ApiFuture<'_, Empty> {
        self.respond(format!("check_promotion {text}"), Empty {})
    }

    fn remove_node(
        &self,
        text: String,
        RemoveQuery { force }: RemoveQuery,
    ) -> ApiFuture<'_, Removed> {
        let removed = Removed {
            name: name(&text),
            evicted: force,
            no_joins_until: None,
        };
        self.respond(format!("remove_node {text} {force}"), removed)
    }

    fn keys(&self) -> ApiFuture<'_, KeysStatus> {
        let mut polls = self.rotation_polls.lock();
        let phase = match *polls {
            0 => (Phase::Stable, 12),
            4 => (Phase::Staging, 12),
            3 => (Phase::Activated, 13),
            2 => (Phase::Retiring, 13),
            _ => (Phase::Stable, 13),
        };
        *polls = polls.saturating_sub(u32::from(*polls > 1));
        let keys = keys(phase.0, phase.1, self.degraded);
        drop(polls);
        self.respond("keys", keys)
    }

    fn rotate_keys(&self) -> ApiFuture<'_, RotationBegun> {
        *self.rotation_polls.lock() = 4;
        let rejection = self.rotation_error.lock().take();
        if let Some(error) = rejection {
            return ready(Err(error)).boxed();
        }
        self.respond("rotate_keys", RotationBegun { epoch: epoch(13) })
    }

    fn set_key_policy(&self, request: PolicyRequest) -> ApiFuture<'_, Policy> {
        let policy = Policy {
            interval_seconds: request.interval_seconds.unwrap_or(43_200),
            deadline_seconds: request.deadline_seconds.unwrap_or(60),
            grace_seconds: request.grace_seconds.unwrap_or(60),
        };
        self.respond(format!("set_key_policy {request:?}"), policy)
    }

    fn status(&self) -> ApiFuture<'_, DetailedStatus> {
        self.respond("status", status(self.degraded))
    }

    fn peers(&self) -> ApiFuture<'_, Vec<Peer>> {
        let peer = |number: u8, closed: bool| Peer {
            index: index(u32::from(number)),
            name: format!("n{number}"),
            status: match closed {
                true => NodeStatus::Down,
                false => NodeStatus::Ready,
            },
            reason: closed.then(|| {
                "answers on TCP 7790 but not on UDP 7790: open it in both directions".into()
            }),
            vtep: [192, 0, 2, number].into(),
            route: Some(match (number, closed) {
                (2, _) => route(number, RouteReason::Nat),
                (_, false) => route(number, RouteReason::Direct),
                (_, true) => route(number, RouteReason::NoPath),
            }),
            device: Some("eth0".into()),
            path_mtu: Some(1500),
            epoch: (!closed).then_some(12),
            slot: (!closed).then_some(3),
            lanes: if closed { 0 } else { 4 },
            closed: closed.then(|| "it has published no key for epoch 12".into()),
            tx_packets: 10,
            tx_bytes: 12_345,
            rx_packets: 20,
            rx_bytes: 67_890_000,
            paths: vec![PeerPath {
                network: NetworkKind::Plain,
                answers: Some(!closed),
                loss_percent: Some(if closed { 100 } else { 0 }),
                latency_microseconds: Some(412),
                mtu: Some(1450),
            }],
        };
        self.respond("peers", vec![peer(2, false), peer(3, self.degraded)])
    }

    fn events(&self, query: EventQuery) -> ApiFuture<'_, EventStream> {
        let event = |sequence, kind, code, action: &str, name: &str| Event {
            code,
            problem: None,
            subjects: Vec::new(),
            sequence,
            time: TIME,
            kind,
            action: action.into(),
            name: name.into(),
            attributes: [("vni".to_owned(), "4097".to_owned())].into(),
        };
        let past = stream::iter([
            event(
                7,
                Kind::Network,
                EventCode::NETWORK_CREATED,
                "create",
                "my-net",
            ),
            event(9, Kind::Keys, EventCode::EPOCH_STAGED, "stage", "13"),
        ]);
        let events: EventStream = if query.follow {
            past.chain(stream::pending()).boxed()
        } else {
            past.boxed()
        };
        self.respond(format!("events {query:?}"), events)
    }
}

/// An API server with a [`FakeBackend`] and a socket in a temporary directory.
pub struct TestApiServer {
    pub directory: tempfile::TempDir,
    pub fake: Arc<FakeBackend>,
    pub stop: watch::Sender<bool>,
    pub task: JoinHandle<()>,
}

impl TestApiServer {
    pub async fn start(fake: FakeBackend) -> Self {
        Self::with_limits(fake, ApiLimits::default()).await
    }

    pub async fn with_limits(fake: FakeBackend, limits: ApiLimits) -> Self {
        let fake = Arc::new(fake);
        let (directory, stop, task) = serve(fake.clone(), limits).await;
        Self {
            directory,
            fake,
            stop,
            task,
        }
    }

    pub fn socket(&self) -> PathBuf {
        self.directory.path().join("agent.sock")
    }

    pub fn client(&self) -> ApiClient {
        ApiClient::new(self.socket())
    }

    pub fn path(&self) -> &Path {
        self.directory.path()
    }
}

/// Serves `backend` on `agent.sock` in a new temporary directory. Returns the directory, the stop
/// sender and the server's task.
pub async fn serve(
    backend: Arc<dyn Backend>,
    limits: ApiLimits,
) -> (tempfile::TempDir, watch::Sender<bool>, JoinHandle<()>) {
    let directory = tempfile::tempdir().expect("a directory");
    let access = AccessPolicy {
        owner: rustix::process::geteuid().as_raw(),
        group: None,
    };
    let path = directory.path().join("agent.sock");
    let socket = Socket::bind(&path, &access).await.expect("a socket");
    let (stop, stopping) = watch::channel(false);
    let server = ApiServer::new(backend, access, limits);
    let task = tokio::spawn(server.serve(socket, stopping));
    (directory, stop, task)
}

/// Sends raw bytes to the API socket and returns the complete response.
pub async fn send_raw(socket: &Path, request: &[u8]) -> String {
    let mut stream = UnixStream::connect(socket).await.expect("a server");
    stream.write_all(request).await.expect("writes");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("reads");
    response
}

/// Sends every API call with the body `{}`, and returns the names of the calls that fail with
/// `code`.
pub async fn calls_failing_with(socket: &Path, code: Code) -> Vec<&'static str> {
    let code = format!("\"code\":{}", serde_json::to_string(&code).expect("a name"));
    let mut failed = Vec::new();
    for call in CALLS {
        let names = ["worker", "x"];
        let request = format!(
            "{} {} HTTP/1.1\r\nHost: x\r\nContent-Length: 2\r\n\r\n{{}}",
            call.method,
            fill(call.path, &names)
        );
        if send_raw(socket, request.as_bytes()).await.contains(&code) {
            failed.push(call.name);
        }
    }
    failed
}

/// Returns the names of the API calls that require one of the roles in `takers`.
pub fn calls_for(takers: &[Taker]) -> Vec<&'static str> {
    let calls = CALLS.iter().filter(|call| takers.contains(&call.taker));
    calls.map(|call| call.name).collect()
}

/// Returns a sample error for a request that names an unknown network.
pub fn network_not_found() -> ApiError {
    ApiError::new(
        Code::NotFound,
        "no network x",
        "`overlay network ls` lists them",
    )
}
