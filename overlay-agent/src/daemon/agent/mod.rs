//! The agent of a host: it waits until the host becomes a node of a cluster, and then runs that
//! node.
//!
//! | part | does |
//! |---|---|
//! | [`membership`] | creates a cluster, joins one, leaves it, resumes it after a restart |
//! | [`backup`] | makes backups of the managers' state, and restores a cluster from one |
//! | [`going_over`] | lets a living node follow a cluster that was restored elsewhere |
//! | [`keep_running`] | starts the node again when it could not start, or when the host has moved |
//! | [`ended`] | detaches containers that have ended |
//! | [`engine_endpoints`] | makes endpoints whose interfaces a container engine moves |
//! | [`cni`] | answers podman and containerd |
//! | [`gateways`], [`exposed`] | make this host a part of networks, and get endpoints their ports and subnets |
//! | [`orchestrator`] | does for Kubernetes what the API has no call for |
//! | [`overview`] | shows the whole cluster, and tells other nodes of this one |
//! | [`metrics`] | reads the values for Prometheus |
//! | [`backend`] | answers the local API: networks, services, nodes, endpoints, keys, status |

mod addresses;
mod backend;
mod backup;
mod cni;
mod drop_history;
mod ended;
mod endpoints;
mod engine_endpoints;
mod errors;
mod event;
mod exposed;
mod gateways;
mod going_over;
mod host_addresses;
mod keep_running;
mod keys;
mod membership;
mod metrics;
mod networks;
mod nodes;
mod orchestrator;
mod overview;
mod paths;
mod services;
mod status;
mod unheard;

use std::{
    collections::BTreeMap,
    net::{IpAddr, SocketAddr},
    sync::{Arc, Mutex, PoisonError, RwLock},
};

use overlay_core::{cluster::log::names::NodeName, key::rotation, node::plan::HostSettings};

use self::drop_history::DropHistory;
pub use self::{
    backend::AgentBackend,
    engine_endpoints::{EngineRequest, Membership, Networks, Views},
    metrics::Meters,
    orchestrator::Standing,
};
use crate::{
    api::{ApiError, status::Problem},
    daemon::{config::Config, control::request_handler::JoinPolicy, dns::Dns, node::Node},
    kernel::host::Directories,
    state::membership::MembershipFiles,
};

/// The settings of the host for its agent.
#[derive(Debug, Clone)]
pub struct Options {
    pub directories: Directories,
    pub host: HostSettings,
    pub rotation: rotation::RotationSettings,
    /// The name of this node if the operator gives none.
    pub name: NodeName,
    /// The address that listens for other nodes; `None` means the node's control address.
    pub listen: Option<IpAddr>,
    /// The TCP and UDP port of a node that joins or creates a cluster without naming one.
    pub port: u16,
    /// Set in Kubernetes, where only the hosts of Nodes may join.
    pub join_policy: Option<Arc<dyn JoinPolicy>>,
}

/// What this host is to a cluster.
#[derive(Clone)]
enum HostState {
    /// The host is not a node of any cluster.
    None,
    /// The host is a node, but the agent could not start it, for this reason.
    Broken(String),
    /// The node stops and starts again within moments, for this reason.
    Restarting(&'static str),
    Node(Arc<Node>),
    /// The agent is stopping.
    Stopped,
}

/// The agent of this host. It runs until [`Self::stop`].
pub struct Agent {
    options: Options,
    state: RwLock<HostState>,
    /// Held while this host becomes a node or stops being one.
    changing: tokio::sync::Mutex<()>,
    /// Held while a subnet is chosen, so that the next request chooses another.
    choosing_subnet: tokio::sync::Mutex<()>,
    /// The same for the address of a service.
    choosing_address: tokio::sync::Mutex<()>,
    /// Held while a gateway is made or removed.
    gateways: tokio::sync::Mutex<gateways::Needed>,
    /// Held while the managers are asked for subnets behind endpoints.
    granting: tokio::sync::Mutex<()>,
    /// Held while calls are done that the plugin has left.
    catching_up: tokio::sync::Mutex<()>,
    dns: Option<Arc<Dns>>,
    /// What the configuration says of this host's data plane now.
    host: RwLock<HostSettings>,
    /// Problems with the container engine of this host.
    of_containers: Mutex<Vec<Problem>>,
    /// What is wrong beside the node, by who says so.
    reported: Mutex<BTreeMap<&'static str, Problem>>,
    drop_history: Mutex<DropHistory>,
    sampler: overview::Sampler,
}

impl Agent {
    /// Starts the agent and resumes the node that this host was. If that fails, the API still says
    /// why, and the host can leave its cluster.
    pub async fn start(options: Options, dns: Option<Dns>) -> Arc<Self> {
        let agent = Arc::new(Self {
            host: RwLock::new(options.host.clone()),
            options,
            state: RwLock::new(HostState::None),
            changing: tokio::sync::Mutex::new(()),
            choosing_subnet: tokio::sync::Mutex::new(()),
            choosing_address: tokio::sync::Mutex::new(()),
            gateways: tokio::sync::Mutex::default(),
            granting: tokio::sync::Mutex::new(()),
            catching_up: tokio::sync::Mutex::new(()),
            dns: dns.map(Arc::new),
            of_containers: Mutex::default(),
            reported: Mutex::default(),
            drop_history: Mutex::default(),
            sampler: overview::Sampler::default(),
        });
        let _turn = agent.changing.lock().await;
        if let Err(error) = agent.go_on().await {
            tracing::error!(%error, "failed to start this host as a node of its cluster");
            agent.set(HostState::Broken(error.to_string()));
        }
        drop(_turn);
        agent.keep_running();
        agent
    }

    /// Stops the agent. The kernel keeps its objects, and traffic goes on.
    pub async fn stop(&self) {
        let _turn = self.changing.lock().await;
        if let HostState::Node(running) = self.state() {
            running.stop().await;
        }
        self.set(HostState::Stopped);
        if let Some(dns) = &self.dns {
            dns.stop().await;
        }
    }

    /// Applies those settings of `config` that a running agent can change.
    pub fn reload(&self, config: &Config) {
        if let Some(dns) = &self.dns {
            dns.reload(&config.dns);
        }
        let host = config.host_settings();
        let mut kept = self.host.write().unwrap_or_else(PoisonError::into_inner);
        kept.clone_from(&host);
        drop(kept);
        if let HostState::Node(running) = self.state() {
            running.with(|member, now, rng| member.set_host(host, now, rng));
        }
    }

    /// Shows a problem in the status, or with `None` that it is solved.
    pub(in crate::daemon) fn report(&self, of: &'static str, problem: Option<Problem>) {
        let mut reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(problem) = problem else {
            reported.remove(of);
            return;
        };
        if !reported.values().any(|known| *known == problem) {
            tracing::warn!("{}: {}", problem.message, problem.remedy);
        }
        reported.insert(of, problem);
    }

    /// Each once.
    fn reported(&self) -> Vec<Problem> {
        let reported = self.reported.lock().unwrap_or_else(PoisonError::into_inner);
        let mut all: Vec<_> = reported.values().cloned().collect();
        all.sort_by(|a, b| a.message.cmp(&b.message));
        all.dedup();
        all
    }

    fn state(&self) -> HostState {
        let part = self.state.read();
        part.unwrap_or_else(PoisonError::into_inner).clone()
    }

    fn set(&self, part: HostState) {
        *self.state.write().unwrap_or_else(PoisonError::into_inner) = part;
    }

    /// The running node, or why there is none.
    fn running(&self) -> Result<Arc<Node>, ApiError> {
        match self.state() {
            HostState::Node(running) => Ok(running),
            HostState::None => Err(ApiError::not_member()),
            HostState::Stopped => Err(ApiError::unavailable("the agent is shutting down")),
            HostState::Broken(why) => Err(errors::broken(&why)),
            HostState::Restarting(why) => Err(errors::restarting(why)),
        }
    }

    fn files(&self) -> MembershipFiles {
        MembershipFiles::new(&self.options.directories.state)
    }

    /// The address on which a node with this control address listens.
    fn listen(&self, control: SocketAddr) -> SocketAddr {
        let ip = self.options.listen.unwrap_or(control.ip());
        SocketAddr::new(ip, control.port())
    }
}

#[cfg(test)]
mod tests;
