//! The single definition of all API calls.
//!
//! The server's routes, the client's methods, the table in `docs/reference/api.md` and the
//! authorization tests are generated from this list. Each call is implemented by the method of the
//! same name on the handler that `daemon/agent/handlers.rs` assigns to it.
//!
//! ```text
//! /// Description.
//! HOSTS METHOD "PATH": KIND name([PATH PARAMETERS] ?QUERY BODY) -> RESPONSE, CODES;
//! ```
//!
//! - `HOSTS`: which hosts serve the call, see [`Taker`]. Root, the agent's user and the group
//!   `overlay` may use every call.
//! - `KIND`: `sync` if the agent responds immediately, `async` if it waits for other tasks or
//!   nodes, `stream` if the response is a stream. `query` is like `async`, for a call that changes
//!   nothing although its method is not `GET`.
//! - `CODES`: the call's error codes, in addition to [`EVERYWHERE`] and [`Taker::codes`].
//!
//! The server passes `DetailedStatus` as the macro's second argument, because it serves all fields of
//! the status. The client's method keeps the type `Status` of release 0.5.

use super::Code;

#[doc(hidden)]
#[macro_export]
macro_rules! each_call {
    ($with:ident) => {
        $crate::each_call! { $with, Status }
    };
    ($with:ident, $status:ident) => {
        $with! {
            /// Get the agent's version and process information
            Host GET "/v1/version": sync version() -> Version;
            /// Get the status of the host, the node and the cluster, including problems and their remedies
            Host GET "/v1/status": async status() -> $status;
            /// Get this host's status, log, configuration and kernel state, even if its node does not run
            Host GET "/v1/diagnostics": async diagnostics() -> Diagnostics;
            /// List the peers: the nodes that share a network with this node
            Node GET "/v1/peers": sync peers() -> Vec<Peer>;
            /// List past events, one per line; with `follow`, also stream new events
            Node GET "/v1/events": stream events(?query: EventQuery) -> EventStream;
            /// Collect a status report from every host within 2 s, and list the hosts that do not respond
            Node GET "/v1/overview": async overview(?query: OverviewQuery) -> Overview;
            /// List the flows on all hosts; hosts count flows from the first call until 5 s after the last call
            Node POST "/v1/flows": query flows(filters: FlowFilters) -> Flows;
            /// Get the traffic rates, drops and failed connections of all hosts for up to the last hour
            Node GET "/v1/history": async history(?query: HistoryQuery) -> History, NotFound;
            /// Send a probe from a container on any node, and report how far it gets
            Node POST "/v1/trace": async trace(request: TraceRequest) -> Trace, NotFound Conflict;
            /// Start a connectivity test, which removes its temporary network when it ends
            Manager POST "/v1/connectivity-test": sync start_connectivity_test(request: ConnectivityRequest) -> ConnectivityTest, NotFound Conflict;
            /// Get the progress and the results of this node's latest connectivity test
            Node GET "/v1/connectivity-test": sync connectivity_test() -> ConnectivityTest, NotFound;
            /// Cancel this node's connectivity test; returns before the cleanup has finished
            Node DELETE "/v1/connectivity-test": sync cancel_connectivity_test() -> ConnectivityTest, NotFound;
            /// Start a connectivity test that also measures the throughput between two nodes
            Manager POST "/v1/throughput-test": sync start_throughput_test(request: ThroughputRequest) -> ConnectivityTest, NotFound Conflict;
            /// Get the results of this node's latest connectivity test, if it measures throughput
            Node GET "/v1/throughput-test": sync throughput_test() -> ThroughputTest, NotFound;

            /// Create a cluster with this host as its first manager
            Host POST "/v1/cluster/init": async init(request: InitRequest) -> Initialised, Conflict;
            /// Make a cluster follow this host's Docker Swarm; creates the cluster if there is none
            Host POST "/v1/orchestrator": async follow_orchestrator(request: InitRequest) -> Following, NotMember Unavailable NotManager Locked NoQuorum Conflict;
            /// List the members in and outside the swarm, and the swarm's nodes that are not ready
            Node GET "/v1/orchestrator": async orchestrator() -> Following, Conflict;
            /// Stop following the swarm; all members stay in the cluster
            Manager DELETE "/v1/orchestrator": async unfollow_orchestrator() -> Empty, Conflict;
            /// Join this host to a cluster
            Host POST "/v1/cluster/join": async join(request: JoinRequest) -> Membership, Conflict Forbidden NoQuorum;
            /// Add DNS names or addresses at which this node looks for its managers when their paths fail
            Node POST "/v1/cluster/manager-addresses": sync add_manager_addresses(request: ManagerAddresses) -> Empty;
            /// Leave the cluster
            Host POST "/v1/cluster/leave": async leave(request: LeaveRequest) -> Empty, NotMember Conflict Unavailable;
            /// Unlock this manager's cluster state after the agent starts
            Node POST "/v1/cluster/unlock": async unlock(request: UnlockRequest) -> Empty, NotManager Conflict Forbidden;
            /// Report whether autolock is enabled on this manager
            Node GET "/v1/cluster/unlock-key": sync unlock_key() -> UnlockKey, NotManager;
            /// Get the unlock key in advance that a rotation or enabling autolock uses within the next 10 s
            Manager POST "/v1/cluster/unlock-key/prepare": sync prepare_unlock_key() -> UnlockKey;
            /// Rotate the unlock key
            Manager POST "/v1/cluster/unlock-key/rotate": async rotate_unlock_key() -> UnlockKey, Conflict;
            /// Enable or disable autolock, which locks this manager whenever it starts
            Manager PUT "/v1/cluster/autolock": async set_autolock(request: AutolockRequest) -> UnlockKey;
            /// Get the join token for the role `worker` or `manager`
            Manager GET "/v1/cluster/tokens/{role}": sync token([role: Role]) -> JoinToken, Conflict;
            /// Create a new join token and revoke the old one
            Manager POST "/v1/cluster/tokens/{role}/rotate": async rotate_token([role: Role] request: RotateToken) -> JoinToken, Conflict;
            /// Replace the cluster's root CA certificate and the join tokens; returns when the new root issues certificates
            Manager POST "/v1/cluster/ca/rotate": async rotate_ca() -> CaRotation, Conflict;
            /// Confirm the current time, so that the managers accept changes again after the cluster was down for more than a week
            Manager POST "/v1/cluster/confirm-time": async confirm_time() -> ConfirmedTime, Conflict;
            /// Create an encrypted backup of the cluster state; its key is returned only once
            Manager POST "/v1/cluster/backup": async backup() -> Backup;
            /// Restore a cluster from a backup or from etcd, with this host as its only manager
            Host POST "/v1/cluster/restore": async restore(request: RestoreRequest) -> Restored, NotMember Conflict;
            /// List the running containers that a restore would disconnect
            Host POST "/v1/cluster/restore/preview": query preview_restore(request: RestoreRequest) -> RestorePreview, Conflict;

            /// Report whether the cluster state is in the built-in Raft log or in etcd
            Node GET "/v1/store": sync store() -> Store;
            /// Move the cluster state to etcd or to the built-in Raft log, or change the etcd settings
            Manager POST "/v1/store/move": async move_store(request: StoreMoveRequest) -> StoreMoved, Conflict;
            /// Write this manager's cluster state to an etcd that was restored, emptied or modified
            Manager POST "/v1/store/repair": async repair_store() -> Store, Conflict;
            /// Replace the cluster key; the new key is returned only once
            Manager POST "/v1/store/rotate-key": async rotate_cluster_key() -> ClusterKey, Conflict;

            /// List all networks
            Node GET "/v1/networks": sync networks() -> Vec<Network>;
            /// Create a network
            Manager POST "/v1/networks": async create_network(request: NetworkCreate) -> Network, Conflict;
            /// Get a network by name or VNI
            Node GET "/v1/networks/{network}": sync network([network: String]) -> NetworkDetail, NotFound;
            /// Update a network's description
            Manager PATCH "/v1/networks/{network}": async update_network([network: String] update: NetworkUpdate) -> NetworkDetail, NotFound Conflict;
            /// Start changing a network's settings; the managers continue the change
            Manager POST "/v1/networks/{network}/change": async change_network([network: String] request: NetworkChangeRequest) -> NetworkChangeStatus, NotFound Conflict;
            /// Get the progress or the result of a network's last change
            Manager GET "/v1/networks/{network}/change": sync network_change([network: String]) -> NetworkChangeStatus, NotFound Conflict;
            /// List what a change would close, and what it cannot do
            Manager POST "/v1/networks/{network}/change/preview": query preview_network_change([network: String] request: NetworkChangeRequest) -> NetworkChangePreview, NotFound Conflict;
            /// Report whether the cluster refuses new unencrypted networks
            Node GET "/v1/require-encryption": sync require_encryption() -> RequireEncryption;
            /// Set whether the cluster refuses new unencrypted networks
            Manager PUT "/v1/require-encryption": async update_require_encryption(update: RequireEncryption) -> RequireEncryption, Conflict;
            /// List the names of the Swarm networks that stay encrypted when Docker creates them again
            Node GET "/v1/retained-encryption": sync retained_encryption() -> RetainedNetworks;
            /// Let Docker create a removed Swarm network without encryption again
            Manager DELETE "/v1/retained-encryption/{network}": async forget_encryption([network: String]) -> Empty, NotFound Conflict;
            /// Remove a network that has no endpoints
            Manager DELETE "/v1/networks/{network}": async remove_network([network: String]) -> Empty, NotFound Conflict;
            /// Remove the networks that have had no endpoints for about a minute, except those of Swarm
            Manager POST "/v1/prune/networks": async prune_networks(request: PruneRequest) -> Pruned, Conflict;
            /// Report whether Docker containers in encrypted networks have egress by default
            Node GET "/v1/egress-default": sync egress_default() -> EgressDefault;
            /// Set whether Docker containers in encrypted networks have egress by default
            Manager PUT "/v1/egress-default": async update_egress_default(update: EgressDefault) -> EgressDefault, Conflict;
            /// Get the subnets, VNIs, addresses and ports that new networks and services must avoid
            Manager GET "/v1/allocations": async allocations() -> Allocations, Conflict;
            /// Try a series of calls on a copy of the cluster state, and change nothing
            Manager POST "/v1/dry-run": query dry_run(request: DryRun) -> DryRunOutcome, Conflict;

            /// List the endpoints on this node or, with `all`, on all nodes
            Node GET "/v1/endpoints": sync endpoints(?query: EndpointQuery) -> Vec<Endpoint>, NotFound;
            /// Attach a container; returns when the container can send traffic, or reports in `problem` why it cannot
            Node POST "/v1/endpoints": async attach(request: EndpointAttach) -> Endpoint, NotFound Forbidden Conflict NoQuorum;
            /// Get an endpoint on this node
            Node GET "/v1/endpoints/{network}/{name}": sync endpoint([network: String, name: String]) -> Endpoint, NotFound;
            /// Detach a container
            Node DELETE "/v1/endpoints/{network}/{name}": async detach([network: String, name: String]) -> Empty, NotFound Conflict;

            /// Attach this host to a network through a gateway, which persists without endpoints and across reboots until it is detached
            Node PUT "/v1/gateways/{network}": async attach_host([network: String]) -> Endpoint, NotFound Conflict NoQuorum;
            /// Attach this host to a network, or change the options of its gateway
            Node PATCH "/v1/gateways/{network}": async update_host([network: String] request: HostUpdate) -> Endpoint, NotFound Conflict NoQuorum;
            /// List the hosts that the managers attach to networks
            Node GET "/v1/assigned-hosts": sync assigned_hosts() -> Vec<AssignedHost>;
            /// Let a node attach its host to a network; the node's status reports a failure
            Manager PUT "/v1/assigned-hosts": async assign_host(request: AssignedHost) -> Empty, NotFound Conflict;
            /// Let a node detach its host from a network
            Manager DELETE "/v1/assigned-hosts/{node}/{network}": async unassign_host([node: String, network: String]) -> Empty, NotFound;
            /// Handle a container runtime's request, forwarded by the `ovl` plugin
            Host POST "/v1/cni": async cni(call: PluginCall) -> PluginAnswer, NotMember Unavailable NotFound Conflict NoQuorum Unsupported;
            /// List the addresses that are reserved on this node for endpoints that request them
            Node GET "/v1/addresses": sync reservations() -> Vec<Reservation>;
            /// Reserve an address on this node; the reservation outlives containers and reboots
            Node POST "/v1/addresses": async reserve(request: ReserveRequest) -> Reservation, NotFound Conflict NoQuorum;
            /// Release a reserved address; an endpoint that is using the address keeps it
            Node DELETE "/v1/addresses/{network}/{address}": async end_reservation([network: String, address: String]) -> Empty, NotFound;

            /// List all services, with their backends and the connections from clients on this node
            Node GET "/v1/services": sync services() -> Vec<Service>;
            /// Create a service
            Manager POST "/v1/services": async create_service(request: ServiceCreate) -> Service, NotFound Conflict;
            /// Get a service
            Node GET "/v1/services/{network}/{name}": sync service([network: String, name: String]) -> Service, NotFound;
            /// Update a service
            Manager PATCH "/v1/services/{network}/{name}": async update_service([network: String, name: String] update: ServiceUpdate) -> Service, NotFound Conflict;
            /// Remove a service
            Manager DELETE "/v1/services/{network}/{name}": async remove_service([network: String, name: String]) -> Empty, NotFound Conflict;

            /// List all floating addresses, with the endpoints that have them
            Node GET "/v1/floating-addresses": sync floating_addresses() -> Vec<FloatingAddress>;
            /// Create a floating address, which a set of endpoints may take from each other
            Manager POST "/v1/floating-addresses": async create_floating_address(request: FloatingCreate) -> FloatingAddress, NotFound Conflict;
            /// Remove a floating address
            Manager DELETE "/v1/floating-addresses/{network}/{name}": async remove_floating_address([network: String, name: String]) -> Empty, NotFound Conflict;

            /// List the routes and the LANs, with the router that this node uses
            Node GET "/v1/routes": sync routes() -> Vec<RouteDetail>;
            /// Create a route
            Manager POST "/v1/routes": async create_route(request: RouteDefinition) -> RouteDetail, NotFound Conflict;
            /// Create, replace and remove several routes, or change none of them
            Manager PUT "/v1/routes": async apply_routes(request: RouteChanges) -> Empty, NotFound Conflict;
            /// Update a route
            Manager PATCH "/v1/routes/{network}/{name}": async update_route([network: String, name: String] update: RouteUpdate) -> RouteDetail, NotFound Conflict;
            /// Remove a route, also from a removed network
            Manager DELETE "/v1/routes/{network}/{name}": async remove_route([network: String, name: String]) -> Empty, NotFound Conflict;

            /// List the network policies, including those of Kubernetes
            Node GET "/v1/policies": sync policies(?query: PolicyQuery) -> Vec<PolicyDetail>, NotFound;
            /// Create or update all network policies in the given files, or none of them
            Manager POST "/v1/policies": async apply_policies(request: PolicyApply) -> PolicyChanges, NotFound Conflict;
            /// Remove all of the given network policies, or none of them
            Manager POST "/v1/policies/remove": async remove_policies(request: PolicyRemove) -> PolicyChanges, NotFound Conflict;
            /// Explain whether the network policies allow a connection
            Node GET "/v1/policies/explain": sync explain_policy(?query: ExplainQuery) -> Explanation, NotFound;
            /// Get the namespace and labels by which network policies select each of the given addresses
            Node POST "/v1/policies/identities": query address_identities(request: IdentityQuery) -> Vec<AddressIdentity>, NotFound;
            /// List the modes in which network policies are applied
            Node GET "/v1/policy-modes": sync policy_modes() -> Vec<PolicyModeEntry>;
            /// Set the policy mode of a network, a namespace, or both; returns all modes
            Manager PUT "/v1/policy-modes": async set_policy_mode(update: PolicyModeUpdate) -> Vec<PolicyModeEntry>, NotFound Conflict;
            /// Remove a policy mode that was set; returns all modes
            Manager DELETE "/v1/policy-modes": async unset_policy_mode(?scope: PolicyModeScope) -> Vec<PolicyModeEntry>, NotFound Conflict;
            /// Get the mode in which egress rules apply to an endpoint's own node
            Node GET "/v1/policy-modes/host-paths": sync host_paths_mode() -> HostPathsMode;
            /// Set the mode in which egress rules apply to an endpoint's own node
            Manager PUT "/v1/policy-modes/host-paths": async set_host_paths_mode(update: HostPathsMode) -> HostPathsMode, Conflict;

            /// List all nodes
            Node GET "/v1/nodes": sync nodes() -> Vec<Node>;
            /// Get a node by name, ID, ID prefix or `self`
            Node GET "/v1/nodes/{node}": sync node([node: String]) -> Node, NotFound;
            /// Probe the data path to a node immediately
            Node POST "/v1/nodes/{node}/ping": async ping([node: String]) -> Ping, NotFound Conflict;
            /// Get a node's status, log, configuration and kernel state; only a manager can query other nodes
            Node GET "/v1/nodes/{node}/diagnostics": async node_diagnostics([node: String]) -> Diagnostics, NotFound;
            /// Update the name, role, availability or labels of a node
            Manager PATCH "/v1/nodes/{node}": async update_node([node: String] update: NodeUpdate) -> Node, NotFound Conflict;
            /// Check that a node can become a manager, without changing its role
            Manager GET "/v1/nodes/{node}/promotion": async check_promotion([node: String]) -> Empty, NotFound Conflict;
            /// Remove a node that has left or is down; with `force`, evict the node
            Manager DELETE "/v1/nodes/{node}": async remove_node([node: String] ?query: RemoveQuery) -> Removed, NotFound Conflict;
            /// Get the ranges in which endpoints on workers may own subnets
            Node GET "/v1/ownable-subnets": sync ownable_subnets() -> OwnableSubnets;
            /// Set the ranges in which endpoints on workers may own subnets
            Manager PUT "/v1/ownable-subnets": async set_ownable_subnets(request: OwnableSubnets) -> OwnableSubnets, Conflict;
            /// End the block of each LAN within a subnet that has lost its last router
            Manager DELETE "/v1/blocked-lans/{network}/{subnet}": async release_lan([network: String, subnet: String]) -> Empty, NotFound Conflict;
            /// Get the nodes that may relay the encrypted traffic of pairs without a direct path
            Node GET "/v1/relays": sync allowed_relays() -> AllowedRelays;
            /// Set the nodes that may relay
            Manager PUT "/v1/relays": async set_allowed_relays(request: AllowedRelays) -> AllowedRelays, NotFound Conflict;

            /// Get the key epoch, the rotation status, the nodes that are behind, and the SAs of each peer
            Node GET "/v1/keys": sync keys() -> KeysStatus;
            /// Start a key rotation; returns without waiting for the rotation to finish
            Manager POST "/v1/keys/rotate": async rotate_keys() -> RotationBegun, Conflict;
            /// Set the key rotation interval, deadline and grace period
            Manager PUT "/v1/keys/policy": async set_key_policy(request: PolicyRequest) -> Policy, Conflict;
        }
    };
}
#[doc(hidden)]
pub use each_call;

/// The kind of host that serves an API call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Taker {
    /// Any host that runs an agent.
    Host,
    /// A host that is a member of a cluster.
    Node,
    /// A manager that is not locked.
    Manager,
}

impl Taker {
    /// The additional error codes of this kind of call, returned if the host is not of the required
    /// kind or cannot reach the managers.
    pub const fn codes(self) -> &'static [Code] {
        match self {
            Self::Host => &[],
            Self::Node => &[Code::NotMember, Code::Unavailable],
            Self::Manager => &[
                Code::NotMember,
                Code::Unavailable,
                Code::NotManager,
                Code::Locked,
                Code::NoQuorum,
            ],
        }
    }
}

/// The error codes that any API call can return.
pub const EVERYWHERE: &[Code] = &[
    Code::BadRequest,
    Code::Forbidden,
    Code::RequestTimeout,
    Code::TooLarge,
    Code::Busy,
    Code::Internal,
    Code::Timeout,
];

/// The description of one API call.
#[derive(Debug, Clone, Copy)]
pub struct Call {
    pub name: &'static str,
    pub taker: Taker,
    pub method: &'static str,
    /// The URL path, with path parameters in braces.
    pub path: &'static str,
    /// Rust type name of the query parameters, or an empty string if the call has none.
    pub query: &'static str,
    pub body: &'static str,
    pub answer: &'static str,
    /// The error codes that are specific to this call.
    pub codes: &'static [Code],
    pub about: &'static str,
}

impl Call {
    /// Returns whether the call is documented to return the error `code`.
    pub fn may_fail_with(&self, code: Code) -> bool {
        [EVERYWHERE, self.taker.codes(), self.codes]
            .iter()
            .any(|codes| codes.contains(&code))
    }

    /// Returns whether the call's kind is `query`: it changes nothing although its method is not
    /// `GET`.
    #[doc(hidden)]
    pub fn is_query(&self) -> bool {
        KINDS.contains(&(self.name, "query"))
    }
}

macro_rules! list {
    ($(
        #[doc = $about:literal]
        $taker:ident $method:ident $path:literal: $kind:tt $name:ident(
            $([$($part:ident: $named:ty),+])? $(?$query:ident: $asked:ident)? $($body:ident: $sent:ident)?
        ) -> $answer:ty $(, $($code:ident)+)?;
    )*) => {
        /// The description of each API call, under the name of its method.
        #[doc(hidden)]
        #[allow(non_upper_case_globals, reason = "a macro cannot change the case of a name")]
        pub mod by_name {
            use super::{Call, Code, Taker};

            $(pub const $name: Call = Call {
                name: stringify!($name),
                taker: Taker::$taker,
                method: stringify!($method),
                path: $path,
                query: concat!($(stringify!($asked))?),
                body: concat!($(stringify!($sent))?),
                answer: stringify!($answer),
                codes: &[$($(Code::$code),+)?],
                about: $about,
            };)*
        }

        /// The descriptions of all API calls.
        pub const CALLS: &[Call] = &[$(by_name::$name),*];

        /// The name and the kind of each call.
        const KINDS: &[(&str, &str)] = &[$((stringify!($name), stringify!($kind))),*];
    };
}
each_call!(list);

#[cfg(test)]
mod tests {
    use std::{fmt::Write as _, fs, path::PathBuf};

    use super::*;

    const HEADING: &str = "## Calls\n";

    fn document_path() -> PathBuf {
        crate::docs::path("reference/api.md")
    }

    fn codes(codes: &[Code]) -> String {
        let names = codes.iter().map(|code| {
            let name = serde_json::to_string(code).expect("the code serializes");
            format!("`{}`", name.trim_matches('"'))
        });
        names.collect::<Vec<_>>().join(", ")
    }

    fn generate_reference() -> String {
        let mut text = format!(
            "{HEADING}\nAny call can fail with these error codes: {}.\n",
            codes(EVERYWHERE)
        );
        let takers = [
            (Taker::Host, "Calls available on every host"),
            (Taker::Node, "Calls available on cluster nodes"),
            (Taker::Manager, "Calls available on managers"),
        ];
        for (taker, title) in takers {
            let _ = write!(text, "\n### {title}\n\n");
            if !taker.codes().is_empty() {
                let _ = write!(
                    text,
                    "These calls can also fail with {}.\n\n",
                    codes(taker.codes())
                );
            }
            text += "| Request | Description | Query or body | Response | Additional error codes |\n|---|---|---|---|---|\n";
            for call in CALLS.iter().filter(|call| call.taker == taker) {
                let type_name = |name: &str| match name.replace(' ', "").as_str() {
                    "" => String::new(),
                    "Empty" => "`{}`".into(),
                    "EventStream" => "one `Event` per line".into(),
                    name => match name.strip_prefix("Vec<") {
                        Some(one) => format!("list of `{}`", one.trim_end_matches('>')),
                        None => format!("`{name}`"),
                    },
                };
                let Call {
                    method,
                    path,
                    about,
                    ..
                } = call;
                let _ = writeln!(
                    text,
                    "| `{method} {path}` | {} | {}{} | {} | {} |",
                    about.trim(),
                    type_name(call.query),
                    type_name(call.body),
                    type_name(call.answer),
                    codes(call.codes),
                );
            }
        }
        text
    }

    #[test]
    fn api_reference_is_up_to_date() {
        let page = fs::read_to_string(document_path()).expect("api.md is readable");
        let at = page
            .find(HEADING)
            .expect("api.md has the generated section");
        assert!(
            page[at..] == generate_reference(),
            "docs/reference/api.md is out of date: run `cargo test --workspace --lib -- --ignored write_reference`"
        );
    }

    #[test]
    #[ignore = "writes docs/reference/api.md, after a change of the list"]
    fn write_reference() {
        let mut text = fs::read_to_string(document_path()).expect("api.md is readable");
        text.truncate(text.find(HEADING).unwrap_or(text.len()));
        fs::write(document_path(), text + &generate_reference()).expect("api.md is writable");
    }

    #[test]
    fn queries_are_the_only_read_only_api_calls_that_are_not_a_get() {
        let queries = CALLS.iter().filter(|call| call.is_query());
        let queries: Vec<_> = queries.map(|call| (call.method, call.path)).collect();
        assert_eq!(
            queries,
            [
                ("POST", "/v1/flows"),
                ("POST", "/v1/cluster/restore/preview"),
                ("POST", "/v1/networks/{network}/change/preview"),
                ("POST", "/v1/dry-run"),
                ("POST", "/v1/policies/identities")
            ]
        );
    }

    #[test]
    fn api_routes_are_unique() {
        for (number, call) in CALLS.iter().enumerate() {
            for other in &CALLS[..number] {
                assert_ne!((call.method, call.path), (other.method, other.path));
            }
        }
    }
}
