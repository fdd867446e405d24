//! The host's agent: it handles API calls, and runs a node while the host belongs to a cluster.
//!
//! [`Agent`] only creates the features and connects them. Each feature is a type whose fields are
//! its own state and the features that it uses. [`backend`] and [`handlers`] route the local API to
//! them.
//!
//! | Type | Purpose |
//! |---|---|
//! | [`CurrentNode`] | Holds the running node, or the reason why there is none |
//! | [`NodeLifecycle`] | Creates, joins, restores and leaves a cluster, and restarts the node |
//! | [`NetworkApi`], [`ServiceApi`] | Manage networks and services |
//! | [`AddressApi`] | Manages reserved addresses |
//! | [`EndpointApi`] | Attaches and detaches endpoints |
//! | [`Gateways`], [`SubnetGrants`], [`Resolvers`] | Provide gateways, owned subnets and DNS |
//! | [`NamespaceWatcher`] | Detaches containers that have exited |
//! | [`CniHandler`] | Serves Podman and containerd |
//! | [`cluster::roster::Roster`] | Makes the members follow an outside list of nodes |
//! | [`StatusReporter`], [`ReportedProblems`] | Report the status of this host |
//! | [`status::counters::CounterReader`] | Reads the packet counters for all reports |
//! | [`OverviewClient`] | Queries all nodes |
//! | [`OverviewResponder`], [`OverviewSampler`] | Respond to overview requests |
//! | [`DiagnosticResponder`], [`TestRunner`], [`BundleCollector`] | Serve the history, traces, connectivity tests and support bundles |

mod backend;
pub mod cluster;
mod diagnostics;
pub mod dns;
pub mod endpoint;
mod handlers;
mod key_rotation;
pub mod network;
pub mod node;
mod options;
pub mod paths;
pub mod policy;
pub mod recovery;
pub(crate) mod route;
pub mod service;
pub(crate) mod status;
mod system;

use std::{net::IpAddr, sync::Arc};

use overlay_api::{ApiError, cluster::InitRequest};
use overlay_endpoint::gateway::RESERVATION_OWNER;
use overlay_node::plan::HostSettings;
use overlay_paths::traversal::HostPort;
use parking_lot::Mutex;

pub use self::{
    backend::AgentBackend,
    endpoint::engine_range::check_outside_engine_range,
    network::route_conflicts::host_routes,
    node::current_node::CurrentNode,
    options::Options,
    status::{StatusReporter, problems::ReportedProblems},
};
use overlay_cluster::names::NodeName;
use overlay_config::Config;
use overlay_dns::Dns;
use overlay_storage::Directories;

use self::{
    diagnostics::{BundleCollector, DiagnosticResponder, TestRunner},
    dns::resolvers::Resolvers,
    endpoint::{
        addresses::AddressApi, api::EndpointApi, cni::CniHandler,
        exited_containers::NamespaceWatcher, exposed::SubnetGrants, gateways::Gateways,
    },
    network::api::NetworkApi,
    node::lifecycle::{NodeLifecycle, StartHook},
    service::api::ServiceApi,
    status::overview::{OverviewClient, OverviewResponder, OverviewSampler},
};

/// The agent of this host. It runs until [`Self::stop`].
pub struct Agent {
    pub current: Arc<CurrentNode>,
    pub problems: Arc<ReportedProblems>,
    pub status: Arc<StatusReporter>,
    lifecycle: Arc<NodeLifecycle>,
    pub resolvers: Arc<Resolvers>,
    pub gateways: Arc<Gateways>,
    pub endpoints: Arc<EndpointApi>,
    cni: Arc<CniHandler>,
    pub networks: Arc<NetworkApi>,
    pub services: Arc<ServiceApi>,
    pub addresses: Arc<AddressApi>,
    overview: OverviewClient,
    test_runner: Arc<TestRunner>,
    bundle: Arc<BundleCollector>,
    host: Mutex<HostSettingSources>,
}

/// The inputs from which the agent derives the node's [`HostSettings`].
struct HostSettingSources {
    configured: HostSettings,
    /// Replaces the configured public addresses, unless it is empty.
    public_addresses: Vec<HostPort>,
}

impl HostSettingSources {
    fn settings(&self) -> HostSettings {
        let mut settings = self.configured.clone();
        if !self.public_addresses.is_empty() {
            settings.public_addresses.clone_from(&self.public_addresses);
        }
        settings
    }
}

impl Agent {
    /// Starts the agent and resumes the host's stored node, if any. If the node fails to start, the
    /// API still reports the reason and lets the host leave its cluster.
    pub async fn start(options: Options, dns: Option<Dns>) -> Arc<Self> {
        let agent = Arc::new(Self::new(options, dns));
        agent.lifecycle.start().await;
        agent.lifecycle.spawn_supervisor(agent.status.clone());
        agent
    }

    fn new(options: Options, dns: Option<Dns>) -> Self {
        let (pins, run) = (&options.directories.pins, &options.directories.run);
        let integrations = &options.integrations;
        let current = Arc::new(CurrentNode::new());
        let problems = Arc::new(ReportedProblems::default());
        let dns = dns.map(Arc::new);
        let lookups = Arc::new(dns::lookup_expiry::LookupExpiry::new(options.dns_grace));
        let status = Arc::new(StatusReporter::new(
            current.clone(),
            problems.clone(),
            pins.clone(),
            integrations.clone(),
            dns.clone(),
            lookups.clone(),
        ));
        let sampler = Arc::new(OverviewSampler::new(status.clone()));

        let resolvers = Arc::new(Resolvers::new(
            current.clone(),
            dns,
            integrations.clone(),
            &options.directories.state,
            lookups,
        ));
        let gateways = Arc::new(Gateways::new(current.clone()));
        let grants = Arc::new(SubnetGrants::default());
        let endpoints = Arc::new(EndpointApi {
            current: current.clone(),
            gateways: gateways.clone(),
            grants: grants.clone(),
            resolvers: resolvers.clone(),
        });
        let namespaces = Arc::new(NamespaceWatcher {
            endpoints: endpoints.clone(),
            resolvers: resolvers.clone(),
        });
        let cni = Arc::new(CniHandler::new(
            current.clone(),
            endpoints.clone(),
            resolvers.clone(),
            run.clone(),
            integrations.clone(),
        ));
        let services = Arc::new(ServiceApi::new(current.clone()));
        let networks = Arc::new(NetworkApi::new(current.clone(), services.clone()));

        let bundle = Arc::new(BundleCollector::new(
            current.clone(),
            status.clone(),
            options.directories.clone(),
        ));
        let diagnostics =
            DiagnosticResponder::new(status.clone(), endpoints.clone(), bundle.clone());
        let responder = Arc::new(OverviewResponder {
            current: current.clone(),
            sampler,
            diagnostics,
        });
        let overview = OverviewClient {
            current: current.clone(),
            responder: responder.clone(),
        };
        let test_runner = Arc::new(TestRunner::new(
            overview.clone(),
            networks.clone(),
            services.clone(),
        ));

        let on_start: StartHook = {
            let (resolvers, gateways) = (resolvers.clone(), gateways.clone());
            let (cni, test_runner) = (cni.clone(), test_runner.clone());
            let (problems, endpoints) = (problems.clone(), endpoints.clone());
            Box::new(move |runtime| {
                resolvers.spawn_dns_sync(runtime);
                namespaces.spawn_exit_watcher(runtime);
                gateways.spawn_gateway_sync(runtime);
                endpoints.spawn_host_sync(runtime);
                service::ingress::spawn_port_check(runtime);
                grants.spawn_grant_sync(runtime);
                runtime.spawn(endpoint::router_links::track_router_links(runtime.clone()));
                runtime.spawn(endpoint::owned_limits::track_direct_subnets(
                    runtime.clone(),
                ));
                cni.spawn_pending_delete_task(runtime);
                endpoint::problems::unpublished_ports::spawn_port_check(problems.clone(), runtime);
                responder.start_overview_responder(runtime);
                test_runner.spawn_leftover_removal(runtime);
            })
        };
        let host = Mutex::new(HostSettingSources {
            configured: options.host.clone(),
            public_addresses: Vec::new(),
        });
        let lifecycle = NodeLifecycle::new(options, current.clone(), resolvers.clone(), on_start);
        Self {
            lifecycle: Arc::new(lifecycle),
            networks,
            addresses: Arc::new(AddressApi {
                current: current.clone(),
            }),
            overview,
            test_runner,
            bundle,
            current,
            problems,
            status,
            resolvers,
            gateways,
            endpoints,
            cni,
            services,
            host,
        }
    }

    /// Waits until a host that is attached to networks has its addresses.
    pub async fn restore_host(&self) {
        let reservations = self.lifecycle.files().reservations().unwrap_or_default();
        if reservations.iter().any(|it| it.owner == RESERVATION_OWNER) {
            self.endpoints.restore_host().await;
        }
    }

    /// Fails if the options of a new cluster are invalid. The host may still be in another cluster.
    pub async fn check_init(&self, request: &InitRequest) -> Result<(), ApiError> {
        self.lifecycle.check_init(request).await.map(drop)
    }

    /// Stops the agent. The data plane stays in the kernel, so traffic is unaffected.
    pub async fn stop(&self) {
        self.lifecycle.stop().await;
    }

    /// Applies the settings in `config` that can change without a restart.
    pub fn reload(&self, config: &Config) {
        self.resolvers.reload(config);
        self.record_config(config);
        self.update_host_settings(|host| host.configured = config.host_settings());
    }

    pub fn directories(&self) -> &Directories {
        &self.lifecycle.options.directories
    }

    /// Returns the name with which this host joins a cluster, unless the request has one.
    pub fn default_name(&self) -> &NodeName {
        &self.lifecycle.options.name
    }

    /// Returns the IP address on which the configuration makes the node listen.
    pub fn listen_ip(&self) -> Option<IpAddr> {
        self.lifecycle.options.listen
    }

    /// Stores the configuration that is in effect, for support bundles.
    pub fn record_config(&self, config: &Config) {
        self.bundle.set_config(config);
    }

    /// Uses `addresses` instead of the configured public addresses. An empty list restores those.
    pub fn override_public_addresses(&self, addresses: Vec<HostPort>) {
        self.update_host_settings(|host| host.public_addresses = addresses);
    }

    /// Returns the public addresses that are in effect, without those that peers observe.
    pub fn public_addresses(&self) -> Vec<HostPort> {
        self.host.lock().settings().public_addresses
    }

    fn update_host_settings(&self, update: impl FnOnce(&mut HostSettingSources)) {
        let mut host = self.host.lock();
        let before = host.settings();
        update(&mut host);
        let after = host.settings();
        if after != before {
            self.lifecycle.set_host_settings(after);
        }
    }
}

#[cfg(test)]
mod tests;
