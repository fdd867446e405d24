//! Containers of Docker join by Docker's own commands: the agent is a network and IPAM driver of the engine on its host.
//!
//! | part | does |
//! |---|---|
//! | [`protocol`] | reads what the engine asks, without I/O |
//! | [`server`] | serves the driver's socket |
//! | [`networks`] | makes networks that the engine creates |
//! | [`follow_networks`] | keeps the engine's networks equal to the cluster's |
//! | [`translate`] | says which network of the one is which of the other, without I/O |
//! | [`addresses`] | gives addresses that the cluster leases to this node |
//! | [`endpoints`] | makes endpoints, and follows their interfaces into the containers |
//! | [`resync`] | ends what the engine has lost, and goes on with what it has |
//! | [`docker`] | asks the engine what it does not tell: names |
//! | [`ids`] | remembers what the engine's identifiers mean |

mod addresses;
pub mod client;
mod endpoints;
mod id_store;
mod network_sync;
mod networks;
mod renames;
mod restarts;
mod resync;
mod server;
mod socket;
mod translate;

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant},
};

use overlay_ebpf::abi::Vni;
pub use overlay_protocols::docker::{self as protocol, DRIVER};
use serde_json::{Value, json};
use tokio::{
    sync::{Notify, watch},
    task::JoinHandle,
    time::{sleep, timeout},
};

use self::{
    addresses::AddressTracker,
    client::DockerClient,
    id_store::DockerIdStore,
    protocol::{DriverRequest, ReleaseAddress, response},
};
use super::{
    agent::{DockerHandle, Networks, ViewReceiver},
    config,
};
use crate::api::{ApiError, Code, status::Problem};

/// Socket for the managed plugin of swarms, in the run directory. The plugin sees the folder, so nothing else is there.
pub const SWARM_SOCKET: &str = "docker/swarm.sock";

/// Between two looks for an engine on a host that has none.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Whose networks a socket serves.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Scope {
    /// Those of one engine.
    Local,
    /// Those of a swarm.
    Swarm,
    /// None: the configuration turns the driver off, and the service manager has its socket.
    Off,
}

/// The driver behind a socket.
pub struct Driver {
    agent: Arc<DockerHandle>,
    docker: DockerClient,
    ids: Arc<DockerIdStore>,
    scope: Scope,
    /// Notified when there is something to do for the networks.
    wake: Arc<Notify>,
    addresses: Arc<AddressTracker>,
    /// Networks that were removed from the engine alone, and when.
    recently_removed: Mutex<BTreeMap<Vni, Instant>>,
    /// Containers that shall run and do not start.
    restart_problems: Mutex<Vec<Problem>>,
    /// Containers that run and have no interface.
    interface_problems: Mutex<Vec<Problem>>,
}

impl Driver {
    fn recently_removed(&self) -> MutexGuard<'_, BTreeMap<Vni, Instant>> {
        self.recently_removed
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn restart_problems(&self) -> MutexGuard<'_, Vec<Problem>> {
        self.restart_problems
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn interface_problems(&self) -> MutexGuard<'_, Vec<Problem>> {
        self.interface_problems
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Does what an engine asks.
    async fn handle_call(self: Arc<Self>, call: DriverRequest) -> Result<Value, ApiError> {
        match call {
            DriverRequest::Activate => Ok(response::activated()),
            DriverRequest::NetworkCapabilities => {
                Ok(response::network_capabilities(match self.scope {
                    Scope::Local | Scope::Off => "local",
                    Scope::Swarm => "global",
                }))
            }
            DriverRequest::AllocateNetwork(_)
            | DriverRequest::CreateNetwork(_)
            | DriverRequest::CreateEndpoint(_)
            | DriverRequest::Join(_)
            | DriverRequest::RequestPool(_)
            | DriverRequest::RequestAddress(_)
                if self.scope == Scope::Off =>
            {
                Err(ApiError::new(
                    Code::Forbidden,
                    "the Docker network driver is disabled in the overlay agent's configuration",
                    "set `docker.enabled = true` in the configuration file, and restart the agent",
                ))
            }
            DriverRequest::AllocateNetwork(create) => {
                // What is answered takes the place of the options that were given.
                let options = create.options();
                self.create_network(create).await?;
                Ok(json!({ "Options": options }))
            }
            DriverRequest::CreateNetwork(create) => self.create_network(create).await,
            DriverRequest::FreeNetwork(network) => {
                tokio::spawn(async move { self.free_network(&network.network).await });
                Ok(json!({}))
            }
            // An engine of a swarm only has no container in it any more.
            DriverRequest::DeleteNetwork(_) if self.scope == Scope::Swarm => Ok(json!({})),
            DriverRequest::DeleteNetwork(network) => {
                self.delete_network(&network.network).await?;
                Ok(json!({}))
            }
            DriverRequest::CreateEndpoint(create) => self.create_endpoint(create).await,
            DriverRequest::DeleteEndpoint(endpoint) => Ok(self.delete_endpoint(endpoint)),
            DriverRequest::EndpointInfo(_) => Ok(json!({"Value": {}})),
            DriverRequest::Join(join) => self.join(join).await,
            DriverRequest::Leave(endpoint) => self.leave(endpoint).await,
            DriverRequest::Ignored | DriverRequest::ReleasePool => Ok(json!({})),
            DriverRequest::IpamCapabilities => Ok(response::ipam_capabilities()),
            DriverRequest::AddressSpaces => Ok(response::address_spaces()),
            DriverRequest::RequestPool(request) => self.request_pool(request).await,
            DriverRequest::RequestAddress(request) => self.request_address(request).await,
            DriverRequest::ReleaseAddress(request) => self.release_address(request).await,
        }
    }

    /// Takes back what a call has made after the engine was told that it failed.
    async fn roll_back(self: Arc<Self>, call: DriverRequest, response: &Value) {
        let result = match call {
            // The swarm has it, whatever this engine can.
            DriverRequest::CreateNetwork(_) if self.scope == Scope::Swarm => Ok(()),
            DriverRequest::AllocateNetwork(create) => {
                self.free_network(&create.network).await;
                Ok(())
            }
            DriverRequest::CreateNetwork(create) => self.delete_network(&create.network).await,
            DriverRequest::CreateEndpoint(create) => {
                self.remove_endpoint(&create.ids.endpoint).await
            }
            DriverRequest::RequestAddress(request) => {
                match ReleaseAddress::for_rollback(&request, response) {
                    Some(release) => self.release_address(release).await.map(drop),
                    None => Ok(()),
                }
            }
            _ => Ok(()),
        };
        if let Err(error) = result {
            tracing::warn!(%error, "failed to roll back a Docker request that timed out");
        }
    }
}

/// The driver of this host; it ends with [`Self::stop`].
pub struct DockerPlugin {
    driver: Arc<Driver>,
    tasks: Vec<JoinHandle<()>>,
    stop: watch::Sender<bool>,
}

impl DockerPlugin {
    /// Waits for an engine on this host, and then serves it. Without the driver an engine that asks hears why.
    pub fn start(agent: &Arc<DockerHandle>, config: &config::Docker) -> Self {
        let (stop, stopped) = watch::channel(false);
        let known = Arc::new(DockerIdStore::load(agent));
        let (wake, released) = (Arc::<Notify>::default(), Arc::<AddressTracker>::default());
        let driver = |scope| {
            Arc::new(Driver {
                agent: agent.clone(),
                docker: DockerClient::new(config.engine.to_path_buf()),
                ids: known.clone(),
                scope,
                wake: wake.clone(),
                addresses: released.clone(),
                recently_removed: Mutex::default(),
                restart_problems: Mutex::default(),
                interface_problems: Mutex::default(),
            })
        };
        let local = driver(match config.enabled {
            true => Scope::Local,
            false => Scope::Off,
        });
        let directory = &config.plugins;
        let plugin = directory.join(format!("{DRIVER}.sock"));
        let swarm = agent.directories().run.join(SWARM_SOCKET);
        let serve = |driver, path| {
            tokio::spawn(serve(
                driver,
                path,
                directory.to_path_buf(),
                stopped.clone(),
            ))
        };
        let mut tasks = vec![serve(local.clone(), plugin)];
        if config.enabled {
            tasks.extend([
                serve(driver(Scope::Swarm), swarm),
                tokio::spawn(run_network_sync(local.clone(), stopped.clone())),
                tokio::spawn(resync::run(local.clone(), stopped.clone())),
                tokio::spawn(renames::run(local.clone(), stopped.clone())),
            ]);
        }
        Self {
            driver: local,
            tasks,
            stop,
        }
    }

    /// Answers what was asked, and closes the sockets.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        for task in self.tasks {
            let _timed_out = timeout(server::RESPONSE_TIMEOUT, task).await;
        }
        // Who leaves the cluster may remove the package next, and Docker would wait for the driver of each at its start.
        let _timed_out = timeout(
            server::RESPONSE_TIMEOUT,
            self.driver.remove_former_cluster_networks(),
        )
        .await;
    }
}

/// Serves a socket as soon as there is an engine to call, which looks for drivers in `plugins`.
async fn serve(
    driver: Arc<Driver>,
    path: PathBuf,
    plugins: PathBuf,
    mut stop: watch::Receiver<bool>,
) {
    if driver.scope != Scope::Swarm
        && let Some(inherited) = socket::inherited()
    {
        tracing::info!("using the Docker driver socket passed by the service manager");
        return server::serve(driver, &inherited, stop).await;
    }
    if driver.scope == Scope::Off {
        return;
    }
    let mut warned = false;
    loop {
        // The folder is there since the engine's first start.
        let is_installed = plugins.parent().is_some_and(Path::is_dir);
        if driver.docker.socket().exists() || is_installed {
            match socket::bind(&path).await {
                Ok(socket) => {
                    tracing::info!(path = %path.display(), "the Docker network driver is listening");
                    return server::serve(driver, socket.listener(), stop).await;
                }
                Err(error) if !warned => {
                    warned = true;
                    tracing::warn!(%error, "failed to open the Docker driver socket; Docker commands cannot connect \
                         containers to overlay networks");
                }
                Err(_) => {}
            }
        }
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(POLL_INTERVAL) => {}
        }
    }
}

/// Keeps the engine's networks equal to the cluster's.
async fn run_network_sync(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    loop {
        let views = driver.agent.subscribe_views();
        let networks = driver.agent.cluster_networks().ok();
        let next = match driver.docker.socket().exists() {
            true => driver.sync_networks().await,
            false => POLL_INTERVAL,
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = driver.wake.notified() => {}
            () = wait_for_network_change(&driver, views, networks) => {}
            () = sleep(next) => {}
        }
    }
}

/// Returns when the cluster has other networks than `known`.
async fn wait_for_network_change(
    driver: &Driver,
    views: Option<ViewReceiver>,
    known: Option<Networks>,
) {
    let Some(mut views) = views else {
        return std::future::pending().await;
    };
    while driver.agent.cluster_networks().ok() == known {
        if views.changed().await.is_err() {
            return std::future::pending().await;
        }
    }
}
