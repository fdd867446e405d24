//! The API's calls about services.

use std::sync::Arc;

use overlay_core::{
    cluster::rows::log::{RowWrite, Rows},
    control::member::CommandProposalError,
    diagnostic::ProblemCode,
    network::networks::ClusterNetwork,
    replicated::{
        command::Command,
        error::LogCommandError,
        row_error::{RowWriteError, ServiceError},
    },
    service::{
        admission,
        row::{self, ClusterService, INITIAL_SERVICES_LABEL, ServiceAttributes},
    },
};
use overlay_ebpf::abi::DropReason;
use overlay_protocols::docker::is_unnamed;
use tokio::task::spawn_blocking;

use super::{
    current_node::CurrentNode,
    docker_range::check_beside_engine,
    errors,
    lookup::{check_rows_are_read, find, known, rows, seen},
    manager_access::manager,
};
use crate::{
    api::{
        ApiError, Code,
        service::{Service, ServiceCreate, ServiceUpdate},
        status::{Drop, Problem, Severity},
    },
    daemon::node::{Counted, Node},
};

/// How often an address is chosen, while nodes lease and other managers choose at the same time.
const TRIES: u32 = 8;

/// Handles the API's calls about services.
pub struct ServiceApi {
    current: Arc<CurrentNode>,
    /// Held while the address of a service is chosen, so that the next request chooses another.
    choosing_address: tokio::sync::Mutex<()>,
}

impl ServiceApi {
    pub(super) fn new(current: Arc<CurrentNode>) -> Self {
        Self {
            current,
            choosing_address: tokio::sync::Mutex::default(),
        }
    }

    pub(super) fn services(&self) -> Result<Vec<Service>, ApiError> {
        let running = self.current.running()?;
        let counted = running.count_connections();
        let mut all = running.services(&counted.map_err(|error| errors::host(&error))?, |_| true);
        // A manager also knows those of networks that it may not host.
        let (view, networks) = (running.view(), known(&running));
        if networks.len() > view.networks.len() {
            let rows = rows(&running);
            let others =
                row::all_services(&rows).filter(|it| !view.networks.contains_key(&it.network));
            all.extend(others.filter_map(|it| Some(Service::of(&it, networks.get(&it.network)?))));
        }
        all.sort_by_cached_key(|service| (service.name.clone(), service.network.clone()));
        Ok(all)
    }

    pub(super) fn service(&self, network: String, name: String) -> Result<Service, ApiError> {
        let running = self.current.running()?;
        let (network, service) = named(&running, &rows(&running), &network, &name)?;
        describe(&running, &network, &service)
    }

    pub(super) async fn create_service(&self, request: ServiceCreate) -> Result<Service, ApiError> {
        let running = self.current.running()?;
        let managers = manager(&running)?;
        let network = find(&running, &request.network)?;
        for address in &request.addresses {
            check_beside_engine(&network, *address)?;
        }
        let mut service = ClusterService {
            network: network.vni,
            name: admission::normalize_name(&request.name).map_err(refused)?,
            attributes: ServiceAttributes {
                addresses: Vec::new(),
                ports: request.ports.into_iter().collect(),
                selector: request.selector,
                affinity: request.affinity,
            },
        };
        let _one = self.choosing_address.lock().await;
        let mut used = running.look(|member| member.used_addresses(network.vni));
        for tries in 1.. {
            let write = managers.with_log(|log| {
                let log = log.ok_or_else(ApiError::not_member)?;
                if ClusterService::by_name(log.rows(), network.vni, &service.name).is_some() {
                    return Err(ApiError::new(
                        Code::Conflict,
                        format!(
                            "network {} already has a service named {}",
                            network.name, service.name
                        ),
                        "use `overlay service update` to change it",
                    ));
                }
                let addresses =
                    admission::allocate_addresses(log, &network, &request.addresses, used.clone());
                service.attributes.addresses = addresses.map_err(refused)?;
                Ok(service.to_row_write(log.rows()))
            })?;
            check_rows_are_read(&running)?;
            let Err(error) = running.upstream.propose(Command::WriteRows(write)).await else {
                break;
            };
            match error.refusal() {
                Some(LogCommandError::Row(RowWriteError::Service(
                    ServiceError::Taken { address, .. } | ServiceError::Leased { address, .. },
                ))) if tries < TRIES && !request.addresses.contains(address) => {
                    used.insert(*address)
                }
                _ => return Err(error.into()),
            };
        }
        in_force(&running, &service, true).await;
        Ok(with_backends(
            &running,
            &network,
            &service,
            &Counted::default(),
        ))
    }

    /// Makes the services that `--opt service` names, unless they are there.
    pub(in crate::daemon) async fn create_services_of(
        &self,
        network: &ClusterNetwork,
    ) -> Result<(), ApiError> {
        let names = network
            .labels
            .get(INITIAL_SERVICES_LABEL)
            .filter(|_| !is_unnamed(network));
        for name in names.into_iter().flat_map(|names| names.split(',')) {
            if ClusterService::by_name(&rows(&*self.current.running()?), network.vni, name)
                .is_some()
            {
                continue;
            }
            let request = ServiceCreate {
                name: name.to_owned(),
                network: network.name.to_string(),
                ..ServiceCreate::default()
            };
            self.create_service(request).await.map_err(|mut error| {
                error.message = format!(
                    "network {} was created, but creating service {name} failed: {}",
                    network.name, error.message
                );
                error
            })?;
        }
        Ok(())
    }

    pub(super) async fn update_service(
        &self,
        network: String,
        name: String,
        update: ServiceUpdate,
    ) -> Result<Service, ApiError> {
        let running = self.current.running()?;
        manager(&running)?;
        let rows = rows(&running);
        let (network, mut service) = named(&running, &rows, &network, &name)?;
        let facts = &mut service.attributes;
        if let Some(ports) = update.ports {
            facts.ports = ports.into_iter().collect();
        }
        if let Some(selector) = update.selector {
            facts.selector = selector;
        }
        facts.affinity = update.affinity.unwrap_or(facts.affinity);
        write(&running, service.to_row_write(&rows)).await?;
        in_force(&running, &service, true).await;
        // Counting reads the whole connection table.
        let described = spawn_blocking(move || describe(&running, &network, &service)).await;
        described.unwrap_or_else(|error| Err(errors::host(&error)))
    }

    pub(super) async fn remove_service(
        &self,
        network: String,
        name: String,
    ) -> Result<(), ApiError> {
        let running = self.current.running()?;
        manager(&running)?;
        let rows = rows(&running);
        let (_, service) = named(&running, &rows, &network, &name)?;
        write(&running, service.to_row_removal(&rows)).await?;
        in_force(&running, &service, false).await;
        Ok(())
    }
}

fn named(
    running: &Node,
    rows: &Rows,
    network: &str,
    name: &str,
) -> Result<(ClusterNetwork, ClusterService), ApiError> {
    let network = find(running, network)?;
    match ClusterService::by_name(rows, network.vni, &name.to_ascii_lowercase()) {
        Some(service) => Ok((network, service)),
        None => Err(ApiError::new(
            Code::NotFound,
            format!("network {} has no service {name}", network.name),
            "run `overlay service ls` to list the services",
        )),
    }
}

fn refused(refusal: ServiceError) -> ApiError {
    errors::propose(&CommandProposalError::Log(
        RowWriteError::from(refusal).into(),
    ))
}

async fn write(running: &Node, write: RowWrite) -> Result<(), ApiError> {
    check_rows_are_read(running)?;
    running.upstream.propose(Command::WriteRows(write)).await?;
    Ok(())
}

/// Returns when this node, and its kernel, has the service as it is or no longer.
async fn in_force(running: &Node, service: &ClusterService, is_there: bool) {
    let is_seen = || {
        let view = running.view();
        let found = match view.networks.contains_key(&service.network) {
            true => ClusterService::by_name(&view.rows, service.network, &service.name),
            false => ClusterService::by_name(&rows(running), service.network, &service.name),
        };
        (found.as_ref() == is_there.then_some(service)).then_some(())
    };
    let _seen = seen(running, is_seen).await;
    running.applied().await;
}

fn describe(
    running: &Node,
    network: &ClusterNetwork,
    service: &ClusterService,
) -> Result<Service, ApiError> {
    let counted = running
        .count_connections()
        .map_err(|error| errors::host(&error))?;
    Ok(with_backends(running, network, service, &counted))
}

fn with_backends(
    running: &Node,
    network: &ClusterNetwork,
    service: &ClusterService,
    counted: &Counted,
) -> Service {
    let is_it = |it: &ClusterService| (it.network, &it.name) == (service.network, &service.name);
    let seen = running.services(counted, is_it).pop();
    Service {
        backends: seen.map(|seen| seen.backends).unwrap_or_default(),
        ..Service::of(service, network)
    }
}

/// Says so if connections were refused for lack of room within the last hour.
pub(super) fn full_table(drops: &[Drop]) -> Option<Problem> {
    let mut drops = drops.iter();
    let full = drops.find(|drop| drop.reason == DropReason::ServiceTableFull.name())?;
    let refused = full.lately.filter(|refused| *refused > 0)?;
    Some(Problem {
        severity: Severity::Error,
        code: ProblemCode::SERVICE_CONNECTIONS_FULL,
        subjects: Vec::new(),
        message: format!(
            "the BPF map `connections` was full, so {refused} new connections to services were \
             rejected in the last hour; established connections are not affected"
        ),
        remedy:
            "increase `data_plane.map_sizes.connections`, or make clients reuse their connections"
                .into(),
    })
}
