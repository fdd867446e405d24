//! Fuzz targets for request bodies of the local API. Each target checks that an accepted body round-trips.

use std::fmt::Debug;

use overlay_api::{
    Empty,
    address::ReserveRequest,
    cluster::{
        AutolockRequest, InitRequest, JoinRequest, LeaveRequest, ManagerAddresses, RestoreRequest,
        RotateToken, StoreMoveRequest, UnlockRequest,
    },
    connectivity::ConnectivityRequest,
    dry_run::DryRun,
    endpoint::EndpointAttach,
    floating::FloatingCreate,
    flow::FlowFilters,
    host::{AssignedHost, HostUpdate},
    keys::PolicyRequest,
    network::{EgressDefault, NetworkCreate, NetworkUpdate, PruneRequest},
    network_change::{NetworkChangeRequest, RequireEncryption},
    node::{AllowedRelays, NodeUpdate, OwnableSubnets},
    parse,
    policy::{HostPathsMode, IdentityQuery, PolicyApply, PolicyModeUpdate, PolicyRemove},
    routing::{RouteChanges, RouteDefinition, RouteUpdate},
    service::{ServiceCreate, ServiceUpdate},
    throughput::ThroughputRequest,
    trace::TraceRequest,
    types::PluginCall,
};
use overlay_cluster::replicated::store::EtcdLocation;
use overlay_config::HostPort;
use serde::{Serialize, de::DeserializeOwned};

use crate::harness::{Target, run_all};

/// One target for each API call that has a body, under the call's name.
pub const TARGETS: [Target; 43] = [
    ("init", body::<InitRequest>),
    ("follow_orchestrator", body::<InitRequest>),
    ("join", body::<JoinRequest>),
    ("leave", body::<LeaveRequest>),
    ("unlock", body::<UnlockRequest>),
    ("set_autolock", body::<AutolockRequest>),
    ("rotate_token", body::<RotateToken>),
    ("restore", body::<RestoreRequest>),
    ("move_store", move_store),
    ("create_network", body::<NetworkCreate>),
    ("update_network", body::<NetworkUpdate>),
    ("prune_networks", body::<PruneRequest>),
    ("attach", attach),
    ("reserve", body::<ReserveRequest>),
    ("update_node", body::<NodeUpdate>),
    ("set_key_policy", body::<PolicyRequest>),
    ("cni", body::<PluginCall>),
    ("create_service", body::<ServiceCreate>),
    ("update_service", body::<ServiceUpdate>),
    ("create_floating_address", body::<FloatingCreate>),
    ("flows", body::<FlowFilters>),
    ("apply_policies", body::<PolicyApply>),
    ("remove_policies", body::<PolicyRemove>),
    ("set_policy_mode", body::<PolicyModeUpdate>),
    ("set_host_paths_mode", body::<HostPathsMode>),
    ("address_identities", body::<IdentityQuery>),
    ("trace", body::<TraceRequest>),
    ("start_connectivity_test", body::<ConnectivityRequest>),
    ("start_throughput_test", body::<ThroughputRequest>),
    ("set_ownable_subnets", body::<OwnableSubnets>),
    ("add_manager_addresses", add_manager_addresses),
    ("preview_restore", body::<RestoreRequest>),
    ("dry_run", body::<DryRun>),
    ("update_egress_default", body::<EgressDefault>),
    ("set_allowed_relays", body::<AllowedRelays>),
    ("update_host", body::<HostUpdate>),
    ("assign_host", body::<AssignedHost>),
    ("change_network", body::<NetworkChangeRequest>),
    ("preview_network_change", body::<NetworkChangeRequest>),
    ("update_require_encryption", body::<RequireEncryption>),
    ("create_route", body::<RouteDefinition>),
    ("update_route", body::<RouteUpdate>),
    ("apply_routes", body::<RouteChanges>),
];

/// Parses the input as every request type. The types overlap, so one fuzz target covers all of them.
pub fn any_request(bytes: &[u8]) -> bool {
    // An empty body has nothing to round-trip, so this checks only that the parser does not panic.
    let _ = parse::<Empty>(bytes);
    run_all(&TARGETS, bytes)
}

fn body<T: Serialize + DeserializeOwned + PartialEq + Debug>(bytes: &[u8]) -> bool {
    let Ok(request) = parse::<T>(bytes) else {
        return false;
    };
    let encoded = serde_json::to_vec(&request).expect("plain fields encode");
    assert_eq!(parse::<T>(&encoded).as_ref(), Ok(&request));
    true
}

fn add_manager_addresses(bytes: &[u8]) -> bool {
    let texts = parse::<ManagerAddresses>(bytes).map(|it| it.addresses);
    for host in texts.into_iter().flatten().flat_map(HostPort::try_from) {
        assert_eq!(host.to_string().parse(), Ok(host));
    }
    body::<ManagerAddresses>(bytes)
}

fn move_store(bytes: &[u8]) -> bool {
    if let Ok(StoreMoveRequest { etcd: Some(etcd) }) = parse::<StoreMoveRequest>(bytes) {
        let location = EtcdLocation::from(etcd);
        if location.check().is_ok() {
            assert!(!location.to_string().contains(char::is_control));
        }
    }
    body::<StoreMoveRequest>(bytes)
}

fn attach(bytes: &[u8]) -> bool {
    let request = parse::<EndpointAttach>(bytes);
    if let Ok(Ok(request)) = request.map(EndpointAttach::into_request) {
        for route in &request.routes {
            let has_same_family = |via: std::net::IpAddr| via.is_ipv4() == route.to.0.is_ipv4();
            assert!(route.via.is_none_or(has_same_family));
        }
    }
    body::<EndpointAttach>(bytes)
}
