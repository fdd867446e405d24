//! Applies the plan for a swarm, retries the steps that fail, and reports them.
//!
//! Every Swarm manager runs a controller, and all steps tolerate that. On a worker of the cluster,
//! the controller does not change the cluster, and reports the steps that no manager has applied.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use overlay_api::{
    ApiError, Code,
    service::{ServiceCreate, ServiceUpdate},
    status::Problem,
};
use overlay_cluster::names::Labels;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::name_list::abbreviate,
};
use overlay_service::row::SWARM_SERVICE_LABEL;
use tokio::time::Instant;

use super::{
    allocations::AllocationRetries,
    drains::TaskDrainer,
    plan::{Action, Snapshot, Step, builtin_networks, plan, vni_conflicts},
    sctp::closed_port_problems,
    snapshots::SnapshotReader,
    unallocated_tasks::UnallocatedTasks,
};
use crate::{
    Driver,
    client::{
        DockerClientError,
        ownership::{NetworkMark, owned_network},
        swarm_queries::SwarmSettings,
    },
    protocol::DockerId,
    reservations,
};

/// Interval between syncs while a service is changing or a step has just failed.
const BUSY_INTERVAL: Duration = Duration::from_millis(400);
const MAX_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How long a step may fail before the status reports it. The tasks of a removed stack normally
/// stop within this time.
const REPORT_DELAY: Duration = Duration::from_secs(20);
/// Maximum number of network names listed in a problem. Further names are only counted.
const MAX_LISTED: usize = 20;

#[derive(Debug, Default)]
pub struct Controller {
    /// The steps of the last plan that have failed, by their goal.
    failures: BTreeMap<String, Failure>,
    /// The Swarm networks for which this controller has seen a cluster network.
    applied: BTreeSet<DockerId>,
    reader: SnapshotReader,
    drainer: TaskDrainer,
    allocations: AllocationRetries,
    unallocated: UnallocatedTasks,
    problems: Vec<Problem>,
}

#[derive(Debug)]
struct Failure {
    action: Action,
    error: ApiError,
    since: Instant,
    retry_at: Instant,
}

impl Controller {
    pub fn problems(&self) -> &[Problem] {
        &self.problems
    }

    /// Applies one plan. Returns the longest acceptable delay until the next sync.
    pub async fn sync(
        &mut self,
        driver: &Driver,
        swarm: &SwarmSettings,
    ) -> Result<Duration, DockerClientError> {
        let Some(snapshot) = self.reader.read(driver, swarm).await? else {
            return Ok(BUSY_INTERVAL);
        };
        let subnets = snapshot.swarm_networks.iter().flat_map(|it| it.subnets());
        (driver.agent.networks.orchestrator_subnets).send_replace(subnets.collect());
        let is_manager = matches!(driver.agent.describe_managers_if_worker(), Ok(None));
        let mut pause = MAX_RETRY_DELAY;
        if is_manager && self.drainer.sync(driver, &snapshot).await {
            pause = BUSY_INTERVAL;
        }
        let mut earlier = std::mem::take(&mut self.failures);
        self.problems = vni_problems(driver, &snapshot);
        self.problems.extend(builtin_driver_problems(&snapshot));
        let closed = driver.networks_closed_to_sctp();
        let open_hosts = driver.hosts_open_to_sctp();
        self.problems
            .extend(closed_port_problems(&snapshot, &closed, &open_hosts));
        let mut steps = plan(&snapshot);
        // A worker cannot judge the reservations, because it does not see all networks.
        steps.retain(|step| {
            is_manager
                || !matches!(
                    step.action,
                    Action::Reserve(..) | Action::RemoveReservation(_)
                )
        });
        let (started, mut has_progressed) = (Instant::now(), false);
        for step in steps {
            // A long plan continues in the next sync, so that it does not delay the drains.
            let is_postponed = has_progressed && started.elapsed() > BUSY_INTERVAL;
            let before = earlier.remove(&step.goal);
            let failure = match before.filter(|it| it.action == step.action) {
                Some(failure) if is_postponed || failure.retry_at > Instant::now() => failure,
                None if is_postponed => continue,
                before => match self.apply(driver, &snapshot, &step, is_manager).await {
                    Ok(()) => {
                        tracing::debug!(step = step.goal, "applied a change of Docker Swarm");
                        (pause, has_progressed) = (Duration::ZERO, true);
                        continue;
                    }
                    Err(error) => Failure::new(step.action.clone(), error, before),
                },
            };
            pause = pause.min(failure.retry_at.saturating_duration_since(Instant::now()));
            self.problems.extend(failure.problem(&step));
            self.failures.insert(step.goal, failure);
        }
        if let Err(error) = self.allocations.sync(&driver.docker, &snapshot).await {
            tracing::debug!(%error, "failed to make Docker Swarm retry an allocation");
        }
        let unallocated = self.unallocated.problems(&driver.docker, &snapshot).await;
        self.problems.extend_from_slice(unallocated);
        let ids = snapshot.swarm_networks.into_iter().map(|it| it.id);
        let applied = ids
            .filter(|id| self.applied.contains(id) || snapshot.known.by_id(id.as_str()).is_some());
        self.applied = applied.collect();
        Ok(pause)
    }

    async fn apply(
        &self,
        driver: &Driver,
        snapshot: &Snapshot,
        step: &Step,
        is_manager: bool,
    ) -> Result<(), ApiError> {
        let (agent, network) = (&driver.agent, step.network.clone());
        match step.action.clone() {
            Action::Refuse(error) | Action::Wait(error) => Err(error),
            Action::BindNetwork(id, vni) => {
                let saved = driver.ids.set_network(&id, vni).await;
                saved.map_err(|error| ApiError::from_error(Code::Internal, &error))
            }
            _ if !is_manager => Err(ApiError::new(
                Code::NotManager,
                "no manager of the overlay cluster has applied the change",
                "make sure that one host with the plugin manages both the swarm and the overlay \
                 cluster, and run `overlay status` there",
            )),
            Action::CreateNetwork(id, request) => {
                if self.applied.contains(&id)
                    && let Some(network) =
                        owned_network(&snapshot.swarm_networks, &id, NetworkMark::Driver)
                {
                    // An operator has run `overlay network rm`, which Docker must follow.
                    match driver.docker.remove_network(&network).await {
                        Ok(()) => return Ok(()),
                        // Docker lists only its local copy of a network that the swarm has removed.
                        Err(error) if error.is_not_found() => return Err(docker_error(error)),
                        // A service still uses the network.
                        Err(_) => {}
                    }
                }
                agent.networks.create_network(request).await.map(drop)
            }
            Action::RetainEncryption(row) => agent.retain_encryption(&network, row).await,
            Action::RemoveNetwork(id) => {
                confirm_removal(driver, &id).await?;
                // Another manager may have replaced the network with one of the same name.
                match driver.known_networks()?.by_id(&id) {
                    Some(network) => agent.networks.remove_found_network(network).await,
                    None => Ok(()),
                }
            }
            Action::Reserve(subnet, owner) => {
                let request = reservations::swarm_request(subnet, &owner);
                (driver.docker.create_network(&request).await).map_err(docker_error)
            }
            Action::RemoveReservation(id) => {
                let mark = NetworkMark::ReservationOf(&snapshot.cluster_id);
                let network = owned_network(&snapshot.swarm_networks, &id, mark);
                let network = network.ok_or_else(|| {
                    ApiError::conflict(&"the network is not a reservation of this cluster")
                })?;
                (driver.docker.remove_network(&network).await).map_err(docker_error)
            }
            Action::CreateService {
                vni,
                name,
                orchestrator_service,
                address,
            } => {
                // The swarm reuses the addresses of stopped tasks, which their nodes still lease.
                agent.current.runtime()?.leaser.reclaim(vni, address).await;
                let selector =
                    Labels::new([(SWARM_SERVICE_LABEL.into(), orchestrator_service)].into());
                let request = ServiceCreate {
                    name,
                    network,
                    addresses: vec![address],
                    selector: selector.map_err(|error| ApiError::bad_request(&error))?,
                    ..ServiceCreate::default()
                };
                agent.services.create_service(request).await.map(drop)
            }
            Action::SetPorts(name, ports) => {
                let update = ServiceUpdate {
                    published: Some(Vec::from_iter(ports)),
                    ..ServiceUpdate::default()
                };
                (agent.services.apply_update(network, name, update).await).map(drop)
            }
            Action::SetAliases(name, aliases) => {
                agent.services.set_aliases(network, &name, aliases).await
            }
            Action::MoveService(name, avoided) => {
                agent.services.move_service(network, &name, avoided).await
            }
            Action::RemoveService(name) => agent.services.remove_service(network, name).await,
        }
    }
}

impl Failure {
    /// The delay before the next attempt grows with the time for which the step has been failing.
    fn new(action: Action, error: ApiError, before: Option<Self>) -> Self {
        let now = Instant::now();
        let since = before.map_or(now, |it| it.since);
        let delay = ((now - since) / 8).clamp(BUSY_INTERVAL, MAX_RETRY_DELAY);
        Self {
            action,
            error,
            since,
            retry_at: now + delay,
        }
    }

    fn problem(&self, step: &Step) -> Option<Problem> {
        let is_final = matches!(self.action, Action::Refuse(_));
        (is_final || self.since.elapsed() > REPORT_DELAY).then(|| {
            Problem::of(
                ProblemCode::DOCKER_REQUEST_REFUSED,
                format!("cannot {}: {}", step.goal, self.error.message),
            )
            .with_remedy(self.error.remedy.clone())
            .with_subjects([Subject::network(&step.network)])
        })
    }
}

/// Checks again that the swarm has no network `id`. Docker omits the swarm's networks without an
/// error while the swarm has no leader, so the check is enclosed by requests that would fail then.
async fn confirm_removal(driver: &Driver, id: &str) -> Result<(), ApiError> {
    let docker = &driver.docker;
    let before = docker.swarm_settings().await.map_err(docker_error)?;
    let networks = docker.networks().await.map_err(docker_error)?;
    let after = docker.swarm_settings().await.map_err(docker_error)?;
    match before.id == after.id && !networks.iter().any(|it| it.id.as_str() == id) {
        true => Ok(()),
        false => Err(ApiError::unavailable("Docker Swarm still has the network")),
    }
}

/// Lists the networks of Docker's own driver. A stack keeps such a network when only the driver
/// changes in its file, and Docker does not report that.
fn builtin_driver_problems(snapshot: &Snapshot) -> Option<Problem> {
    let names = builtin_networks(snapshot).map(|it| match it.options.contains_key("encrypted") {
        true => it.name.clone(),
        false => format!("{} (unencrypted)", it.name),
    });
    let names = BTreeSet::from_iter(names);
    let names = Vec::from_iter(names.iter().map(String::as_str));
    (!names.is_empty()).then(|| {
        Problem::of(
            ProblemCode::DOCKER_BUILTIN_DRIVER,
            format!(
                "these Swarm networks use Docker's own overlay driver: {}",
                abbreviate(&names, MAX_LISTED)
            ),
        )
    })
}

fn vni_problems(driver: &Driver, snapshot: &Snapshot) -> Vec<Problem> {
    let runtime = driver.agent.current.runtime();
    if !runtime.is_ok_and(|it| it.view().settings.port == snapshot.swarm.vxlan_port()) {
        return Vec::new();
    }
    let problems = vni_conflicts(snapshot).into_iter();
    let problems = problems.map(|(docker, network)| {
        Problem::of(
            ProblemCode::NETWORK_VNI_SHARED,
            format!(
                "Docker's network {} has the same VNI and UDP port as network {}, so it loses \
             traffic between hosts",
                docker.name, network.name
            ),
        )
        .with_remedy(
            "recreate one of them with another VNI (`--opt \
                 com.docker.network.driver.overlay.vxlanid_list=NUMBER`)",
        )
        .with_subjects([Subject::network(&network.name)])
    });
    problems.collect()
}

fn docker_error(error: DockerClientError) -> ApiError {
    ApiError::from_error(Code::Internal, &error)
}
