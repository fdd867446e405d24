//! Makes the networks and services of Docker Swarm work in the cluster.
//!
//! Docker's driver calls contain neither the names of Swarm networks nor any Swarm service.
//! An agent on a manager of both the swarm and the cluster therefore reads them from the Docker API.
//!
//! | Module | Runs on | Purpose |
//! |---|---|---|
//! | [`identity`] | | Finds the cluster network of a Swarm network, without I/O |
//! | [`plan`] | | Decides how to make the cluster match the swarm, without I/O |
//! | [`snapshots`] | Swarm managers | Reads the state of the cluster and of the swarm |
//! | [`controller`] | Swarm managers | Applies the plan, and reports the steps that fail |
//! | [`drains`] | Swarm managers | Drains the tasks that the swarm is stopping |
//! | [`allocations`] | Swarm managers | Makes the swarm retry the allocation of a network |
//! | [`unallocated_tasks`] | Swarm managers | Reports the tasks that get no address |
//! | [`driver_calls`] | All hosts | Handles the calls that arrive through the managed plugin |
//! | [`tasks`] | All hosts | Makes local tasks the backends of their services |
//! | [`closed_ports`] | | Decides which ports must not use Docker's ingress network, without I/O |
//! | [`ingress`] | All hosts | Closes those ports |
//! | [`host`] | All hosts | Keeps Docker's own networking and the driver `ovl` working |

mod allocations;
mod closed_ports;
mod controller;
mod drains;
mod driver_calls;
mod host;
mod identity;
pub mod ingress;
mod plan;
mod sctp;
mod snapshots;
mod tasks;
mod unallocated_tasks;

use std::{
    convert::Infallible,
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use overlay_api::status::Problem;
use parking_lot::Mutex;
use tokio::{
    sync::Notify,
    time::{Instant, sleep, timeout},
};

use self::{controller::Controller, host::HostSetup, tasks::TaskSync};
use super::Driver;
use crate::{
    agent::MembershipHandle,
    client::{DockerClientError, swarm_queries::SwarmInfo},
};

/// Interval between syncs when Docker reports no event, with and without the managed plugin.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
const IDLE_INTERVAL: Duration = Duration::from_secs(30);
/// Maximum age of the cached role of this host in a swarm.
const INFO_TTL: Duration = Duration::from_secs(10);
/// Minimum pause between syncs. It coalesces bursts of events.
const EVENT_DELAY: Duration = Duration::from_millis(20);
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The state that the background task shares with the handlers of Docker's calls.
#[derive(Debug, Default)]
pub struct SwarmSignals {
    /// Makes the background task sync immediately.
    pub wake: Notify,
    /// Makes the task in [`crate::follow`] sync immediately.
    pub follow: Notify,
    /// Makes the task in [`ingress`] read Docker's state again.
    pub ingress: Notify,
    /// This host's role in a swarm, and when it was read.
    info: Mutex<Option<(SwarmInfo, Instant)>>,
    /// Whether Docker may lack its ingress network, because this node has held the VXLAN port
    /// exclusively.
    may_lack_ingress: AtomicBool,
    /// Whether a node of the swarm has changed since the last sync.
    has_node_changed: AtomicBool,
}

impl SwarmSignals {
    pub fn on_node_changed(&self) {
        self.has_node_changed.store(true, Ordering::Relaxed);
    }

    fn on_port_shared(&self, was_exclusive: bool) {
        self.may_lack_ingress
            .fetch_or(was_exclusive, Ordering::Relaxed);
    }
}

/// Follows this host's Docker daemon and its swarm.
pub async fn run(driver: Arc<Driver>) {
    loop {
        let session = Session::default().run(&driver);
        driver.event_stream.while_open(session).await;
        *driver.swarm.info.lock() = None;
        driver.set_swarm_problems(Vec::new());
    }
}

/// The state for one run of the Docker daemon.
#[derive(Default)]
struct Session {
    membership: MembershipHandle,
    host: HostSetup,
    tasks: TaskSync,
    controller: Controller,
}

impl Session {
    async fn run(mut self, driver: &Driver) -> Infallible {
        let mut pause = IDLE_INTERVAL;
        loop {
            // The first notification means that the event stream is open.
            if timeout(pause, driver.swarm.wake.notified()).await.is_ok() {
                // The event may mean that this host has become a Swarm manager.
                driver
                    .swarm
                    .info
                    .lock()
                    .take_if(|(info, _)| info.managed_swarm().is_none());
            }
            sleep(EVENT_DELAY).await;
            pause = match self.sync(driver).await {
                Ok(pause) => pause,
                Err(error) => {
                    tracing::debug!(%error, "failed to read the state of Docker Swarm");
                    *driver.swarm.info.lock() = None;
                    RETRY_DELAY
                }
            };
        }
    }

    /// Returns the delay until the next sync.
    async fn sync(&mut self, driver: &Driver) -> Result<Duration, DockerClientError> {
        let has_plugin = driver.docker.has_plugin().await?;
        if has_plugin {
            self.host.register_socket_driver(driver).await;
        }
        let membership = driver.agent.membership();
        if !(membership.as_ref()).is_some_and(|it| it.ptr_eq(&self.membership)) {
            self.controller = Controller::default();
            driver.set_swarm_problems(Vec::new());
        }
        let Some(membership) = membership else {
            return Ok(RETRY_DELAY);
        };
        self.membership = membership;
        let info = &driver.swarm_info(INFO_TTL).await?;
        let mut problems = Vec::from_iter(host::share_vxlan_port(driver, info).await?);
        let mut pause = IDLE_INTERVAL;
        if has_plugin {
            pause = RESYNC_INTERVAL;
            self.tasks.run(driver).await;
            problems.extend(host::unmanaged_problem(driver, info));
        }
        match info.managed_swarm().filter(|_| has_plugin) {
            Some(swarm) => {
                pause = pause.min(self.controller.sync(driver, swarm).await?);
                problems.extend_from_slice(self.controller.problems());
            }
            None => {
                self.controller = Controller::default();
                driver
                    .agent
                    .networks
                    .orchestrator_subnets
                    .send_replace(Vec::new());
            }
        }
        driver.set_swarm_problems(problems);
        Ok(pause)
    }
}

impl Driver {
    /// Returns this host's role in a swarm. The request is expensive, so its result is cached.
    pub(crate) async fn swarm_info(
        &self,
        max_age: Duration,
    ) -> Result<SwarmInfo, DockerClientError> {
        let cached = self.swarm.info.lock().clone();
        if let Some((info, _)) = cached.filter(|(_, at)| at.elapsed() < max_age) {
            return Ok(info);
        }
        let (at, info) = (Instant::now(), self.docker.swarm_info().await?);
        *self.swarm.info.lock() = Some((info.clone(), at));
        Ok(info)
    }

    /// Returns `false` only if Docker has reported that this host manages no swarm.
    pub(crate) fn may_manage_swarm(&self) -> bool {
        let info = self.swarm.info.lock();
        info.as_ref()
            .is_none_or(|(it, _)| it.control_available || it.is_pending() || it.is_locked())
    }

    fn set_swarm_problems(&self, problems: Vec<Problem>) {
        self.agent
            .problems
            .set_problem(crate::problem_sources::SWARM, problems);
    }
}
