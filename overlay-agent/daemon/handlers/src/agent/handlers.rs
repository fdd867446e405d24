//! Maps each API call to the type that handles it.
//!
//! A handler has a method with the name of the call. Omitting a call from the table is a compile
//! error.

use std::sync::Arc;

use overlay_api::ApiError;

use super::{
    Agent,
    cluster::{
        ClusterApi, manager_state::ManagerStateApi, nodes::NodeApi, orchestrator::OrchestratorApi,
        store::StoreApi,
    },
    diagnostics::{BundleApi, BundleCollector, HistoryApi, TestRunner, TraceApi},
    endpoint::{
        addresses::AddressApi, api::EndpointApi, cni::CniHandler, floating::FloatingApi,
        gateways::Gateways, host_assignments::HostAssignmentApi, owned_limits::OwnableApi,
    },
    key_rotation::KeyApi,
    network::{
        api::NetworkApi, changes::NetworkChangeApi, retained_encryption::RetainedEncryptionApi,
    },
    node::lifecycle::NodeLifecycle,
    paths::{PathApi, relays::RelayApi},
    policy::PolicyApi,
    route::RouteApi,
    service::api::ServiceApi,
    status::{StatusReporter, overview::OverviewClient},
};

/// For each call, defines a function of the same name that returns the call's handler.
macro_rules! handlers {
    (|$agent:ident| $($($call:ident),+ => $handler:ty = $value:expr;)*) => {
        $($(
            pub(super) fn $call($agent: &Agent) -> Result<$handler, ApiError> {
                Ok($value)
            }
        )+)*
    };
}

handlers! { |agent|
    version, status, peers, events => &StatusReporter = &agent.status;
    overview, flows => &OverviewClient = &agent.overview;
    history => HistoryApi = HistoryApi { cluster: agent.overview.clone() };
    trace => TraceApi = TraceApi { cluster: agent.overview.clone(), runtime: agent.current.runtime()? };
    start_connectivity_test, connectivity_test, cancel_connectivity_test,
        start_throughput_test, throughput_test
        => &Arc<TestRunner> = &agent.test_runner;
    diagnostics => &BundleCollector = &agent.bundle;
    node_diagnostics => BundleApi = BundleApi { cluster: agent.overview.clone() };
    init, join, leave, restore, preview_restore => &NodeLifecycle = &agent.lifecycle;
    networks, create_network, network, update_network, remove_network, prune_networks, allocations,
        dry_run, egress_default, update_egress_default => &NetworkApi = &agent.networks;
    services, create_service, service, update_service, remove_service
        => &ServiceApi = &agent.services;
    endpoints, attach, endpoint, detach, update_host => &EndpointApi = &agent.endpoints;
    attach_host => &Gateways = &agent.gateways;
    cni => &CniHandler = &agent.cni;
    reservations, reserve, end_reservation => &AddressApi = &agent.addresses;

    // These handlers have no state, and are created from the running node for each call.
    follow_orchestrator, orchestrator, unfollow_orchestrator
        => OrchestratorApi = OrchestratorApi(agent.lifecycle.options.integrations.clone());
    unlock, unlock_key, prepare_unlock_key, rotate_unlock_key, set_autolock, backup
        => ManagerStateApi = ManagerStateApi { runtime: agent.current.runtime()? };
    token, rotate_token, rotate_ca, confirm_time, add_manager_addresses
        => ClusterApi = ClusterApi { runtime: agent.current.runtime()? };
    keys, rotate_keys, set_key_policy => KeyApi = KeyApi { runtime: agent.current.runtime()? };
    floating_addresses, create_floating_address, remove_floating_address
        => FloatingApi = FloatingApi { runtime: agent.current.runtime()? };
    routes, create_route, apply_routes, update_route, remove_route
        => RouteApi = RouteApi { runtime: agent.current.runtime()? };
    policies, apply_policies, remove_policies, explain_policy, address_identities, policy_modes,
        set_policy_mode, unset_policy_mode, host_paths_mode, set_host_paths_mode
        => PolicyApi = PolicyApi { runtime: agent.current.runtime()? };
    store, move_store, repair_store, rotate_cluster_key
        => StoreApi = StoreApi { runtime: agent.current.runtime()? };
    assigned_hosts, assign_host, unassign_host
        => HostAssignmentApi = HostAssignmentApi { runtime: agent.current.runtime()? };
    change_network, network_change, preview_network_change, require_encryption,
        update_require_encryption
        => NetworkChangeApi = NetworkChangeApi { runtime: agent.current.runtime()? };
    retained_encryption, forget_encryption
        => RetainedEncryptionApi = RetainedEncryptionApi { runtime: agent.current.runtime()? };
    allowed_relays, set_allowed_relays
        => RelayApi = RelayApi { runtime: agent.current.runtime()? };
    ownable_subnets, set_ownable_subnets, release_lan
        => OwnableApi = OwnableApi { runtime: agent.current.runtime()? };
    ping => PathApi = PathApi { runtime: agent.current.runtime()? };
    nodes, node, update_node, check_promotion, remove_node => NodeApi = NodeApi {
        runtime: agent.current.runtime()?,
        integrations: agent.lifecycle.options.integrations.clone(),
    };
}
