//! API handlers that list, create, update and remove services.

use std::{
    collections::BTreeSet,
    net::{IpAddr, Ipv4Addr},
    slice,
    sync::Arc,
};

use overlay_api::{
    ApiError, Code,
    network::NetworkCreate,
    service::{Service, ServiceCreate, ServiceUpdate},
};
use overlay_cluster::{
    names::Labels,
    network::networks::ClusterNetwork,
    replicated::{
        command::Command,
        error::LogCommandError,
        row_error::{RowWriteError, ServiceError},
        state::ClusterState,
    },
    rows::log::{RowWrite, Rows},
};
use overlay_control::{member::CommandProposalError, prepare::placeholder::is_unnamed};
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::{ConnectionCounts, NodeRuntime, UpstreamError, api_errors as errors};
use overlay_service::{
    admission,
    declared::DeclaredPorts,
    index::ServiceIndex,
    publication,
    row::{self, ClusterService, ServiceAttributes},
};
use tokio::task::spawn_blocking;

use super::{
    drains::{drain_changes, removal_with_drains},
    ingress,
};
use crate::agent::{
    cluster::{
        lookup::{find_network, visible_networks, visible_rows, wait_until_visible},
        manager_access::require_manager,
    },
    endpoint::engine_range::check_outside_engine_range,
    node::current_node::CurrentNode,
};

/// Maximum number of attempts to allocate a service address or a floating address.
const MAX_ALLOCATION_ATTEMPTS: u32 = 8;

/// The constraints on the addresses of a service.
#[derive(Default)]
pub(crate) struct AddressChoice {
    pub requested: Vec<IpAddr>,
    pub avoided: BTreeSet<IpAddr>,
    /// The stored service of the same name, or `None` if the service is new.
    pub replaced: Option<ClusterService>,
}

impl AddressChoice {
    /// Gives `service` its addresses, and returns the write that stores it.
    pub fn allocate(
        &self,
        log: &ClusterState,
        services: &ServiceIndex,
        network: &ClusterNetwork,
        service: &mut ClusterService,
    ) -> Result<RowWrite, ApiError> {
        if ClusterService::by_name(log.rows(), network.vni, &service.name) != self.replaced {
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "network {} already has a service named {}",
                    network.name, service.name
                ),
                "use `overlay service update` to change it",
            ));
        }
        let addresses = admission::allocate_addresses(
            log,
            services,
            network,
            &self.requested,
            self.avoided.clone(),
        );
        service.attributes.addresses = addresses.map_err(service_error)?;
        Ok(service.to_row_write(log.rows()))
    }
}

/// Handles the API calls for services.
pub struct ServiceApi {
    current: Arc<CurrentNode>,
    /// Serializes the allocation of service addresses, so that concurrent requests get different
    /// addresses.
    service_address_lock: tokio::sync::Mutex<()>,
}

impl ServiceApi {
    pub(crate) fn new(current: Arc<CurrentNode>) -> Self {
        Self {
            current,
            service_address_lock: tokio::sync::Mutex::default(),
        }
    }

    pub(crate) fn services(&self) -> Result<Vec<Service>, ApiError> {
        let runtime = self.current.runtime()?;
        let counts = count_connections(&runtime)?;
        let mut all: Vec<Service> = runtime.backends.services(&counts, |_| true);
        let cluster_ips = runtime.backends.cluster_ip_services(&counts, |_| true);
        all.extend(cluster_ips.map_err(|error| errors::internal(&error))?);
        // A manager also lists the services of networks that it may not host.
        let (view, networks) = (runtime.view(), visible_networks(&runtime));
        if networks.len() > view.networks.len() {
            let rows = visible_rows(&runtime);
            let others =
                row::all_services(&rows).filter(|it| !view.networks.contains_key(&it.network));
            all.extend(others.filter_map(|it| Some(Service::of(&it, networks.get(&it.network)?))));
        }
        all.sort_by_cached_key(|service| (service.name.clone(), service.network.clone()));
        Ok(all)
    }

    pub(crate) fn service(&self, network: String, name: String) -> Result<Service, ApiError> {
        let runtime = self.current.runtime()?;
        if is_namespaced_name(&name) {
            let counts = count_connections(&runtime)?;
            if let Some(service) = find_cluster_ip(&runtime, &counts, &network, &name)? {
                return Ok(service);
            }
        }
        let (network, service) = find_service(&runtime, &visible_rows(&runtime), &network, &name)?;
        describe_service(&runtime, &network, &service)
    }

    pub async fn create_service(&self, request: ServiceCreate) -> Result<Service, ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        let network = find_network(&runtime, &request.network)?;
        let requested = request.addresses.clone();
        let mut service = new_service(&network, request)?;
        check_published(&runtime, slice::from_ref(&service))?;
        let choice = AddressChoice {
            requested,
            ..AddressChoice::default()
        };
        self.write_with_addresses(&runtime, &network, &mut service, choice)
            .await?;
        wait_until_applied(&runtime, &service, true).await;
        Ok(with_backends(
            &runtime,
            &network,
            &service,
            &ConnectionCounts::default(),
        ))
    }

    /// Replaces those addresses of `service` that are in `avoided` with free ones.
    pub async fn move_service(
        &self,
        network: String,
        name: &str,
        avoided: BTreeSet<IpAddr>,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let (network, mut service) =
            find_service(&runtime, &visible_rows(&runtime), &network, name)?;
        let mut requested = service.attributes.addresses.clone();
        requested.retain(|it| !avoided.contains(it));
        let choice = AddressChoice {
            requested,
            avoided,
            replaced: Some(service.clone()),
        };
        self.write_with_addresses(&runtime, &network, &mut service, choice)
            .await?;
        wait_until_applied(&runtime, &service, true).await;
        Ok(())
    }

    /// Allocates the addresses of `service`, and stores it.
    async fn write_with_addresses(
        &self,
        runtime: &NodeRuntime,
        network: &ClusterNetwork,
        service: &mut ClusterService,
        mut choice: AddressChoice,
    ) -> Result<(), ApiError> {
        let manager = require_manager(runtime)?;
        let _guard = self.service_address_lock.lock().await;
        let mut has_endpoint_addresses = false;
        for attempt in 1.. {
            let write = manager.with_log(|log| {
                let log = log.ok_or_else(ApiError::not_member)?;
                choice.allocate(log, &manager.service_index(log), network, service)
            })?;
            // An endpoint has an address outside the leased blocks only after a backup was restored.
            // Collecting the addresses of all endpoints is too slow to do for every service.
            let chosen = &service.attributes.addresses;
            if !has_endpoint_addresses
                && runtime.read(|it| it.lookup().uses_any(network.vni, chosen))
            {
                choice
                    .avoided
                    .extend(runtime.read(|machine| machine.lookup().used_addresses(network.vni)));
                has_endpoint_addresses = true;
                continue;
            }
            let Err(error) = runtime.upstream.propose(Command::WriteRows(write)).await else {
                break;
            };
            let taken = address_to_avoid(error, attempt, &choice.requested)?;
            choice.avoided.insert(taken);
        }
        Ok(())
    }

    /// Creates the missing services among those that the network declares with `--opt service`.
    pub async fn create_declared_services(&self, network: &ClusterNetwork) -> Result<(), ApiError> {
        let declared = declared_ports(&network.labels)?;
        let names = match is_unnamed(network) {
            true => Vec::new(),
            false => row::initial_services(&network.labels),
        };
        for name in names {
            if ClusterService::by_name(&visible_rows(&*self.current.runtime()?), network.vni, name)
                .is_some()
            {
                continue;
            }
            let attributes = declared.attributes(name);
            let request = ServiceCreate {
                published: attributes.published.into_iter().collect(),
                publish_on: attributes.publish_on,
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

    pub async fn update_service(
        &self,
        network: String,
        name: String,
        update: ServiceUpdate,
    ) -> Result<Service, ApiError> {
        let (network, service) = self.apply_update(network, name, update).await?;
        let runtime = self.current.runtime()?;
        // Use the blocking pool, because counting connections reads the whole BPF connection table.
        let described =
            spawn_blocking(move || describe_service(&runtime, &network, &service)).await;
        described.unwrap_or_else(|error| Err(errors::internal(&error)))
    }

    /// Like [`Self::update_service`], but does not read the service's backends and connections.
    pub async fn apply_update(
        &self,
        network: String,
        name: String,
        update: ServiceUpdate,
    ) -> Result<(ClusterNetwork, ClusterService), ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        let rows = visible_rows(&runtime);
        let (network, mut service) = find_service(&runtime, &rows, &network, &name)?;
        let mut write = drain_changes(&runtime, &rows, &service, &update)?;
        let before = service.clone();
        update_attributes(&mut service, update)?;
        // A drain alone leaves the service's row unchanged, so that concurrent drains do not conflict.
        if service != before || write.rows.is_empty() {
            check_published(&runtime, slice::from_ref(&service))?;
            let change = service.to_row_write(&rows);
            write.expected_versions.extend(change.expected_versions);
            write.rows.extend(change.rows);
        }
        write_rows(&runtime, write.clone()).await?;
        wait_until_written(&runtime, &service, &write).await;
        wait_until_applied(&runtime, &service, true).await;
        Ok((network, service))
    }

    /// Drains the backend that has `address`, and does not wait until this node has applied that.
    pub async fn drain_backend(
        &self,
        service: &ClusterService,
        address: IpAddr,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let update = ServiceUpdate {
            drain: vec![address.to_string()],
            ..ServiceUpdate::default()
        };
        let write = drain_changes(&runtime, &visible_rows(&runtime), service, &update)?;
        write_rows(&runtime, write).await
    }

    pub async fn set_aliases(
        &self,
        network: String,
        name: &str,
        aliases: BTreeSet<String>,
    ) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        let rows = visible_rows(&runtime);
        let (_, mut service) = find_service(&runtime, &rows, &network, name)?;
        service.attributes.aliases = aliases;
        write_rows(&runtime, service.to_row_write(&rows)).await?;
        wait_until_applied(&runtime, &service, true).await;
        Ok(())
    }

    pub async fn remove_service(&self, network: String, name: String) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        let rows = visible_rows(&runtime);
        let (_, service) = find_service(&runtime, &rows, &network, &name)?;
        write_rows(&runtime, removal_with_drains(&rows, &service)).await?;
        wait_until_applied(&runtime, &service, false).await;
        Ok(())
    }
}

/// Returns the service that `request` describes, without its addresses.
pub(crate) fn new_service(
    network: &ClusterNetwork,
    request: ServiceCreate,
) -> Result<ClusterService, ApiError> {
    for address in &request.addresses {
        check_outside_engine_range(network, *address)?;
    }
    Ok(ClusterService {
        network: network.vni,
        name: admission::normalize_name(&request.name).map_err(service_error)?,
        attributes: ServiceAttributes {
            addresses: Vec::new(),
            ports: request.ports.into_iter().collect(),
            selector: request.selector,
            affinity: request.affinity,
            prefer: request.prefer,
            published: request.published.into_iter().collect(),
            publish_on: request.publish_on,
            health: request.health,
            aliases: BTreeSet::new(),
        },
    })
}

/// Applies all of `update` except its drains.
pub(crate) fn update_attributes(
    service: &mut ClusterService,
    update: ServiceUpdate,
) -> Result<(), ApiError> {
    let ClusterService {
        name, attributes, ..
    } = service;
    if let Some(ports) = update.ports {
        attributes.ports = ports.into_iter().collect();
    }
    if let Some(selector) = update.selector {
        attributes.selector = selector;
    }
    attributes.affinity = update.affinity.unwrap_or(attributes.affinity);
    attributes.prefer = update.prefer.unwrap_or(attributes.prefer);
    if let Some(published) = update.published {
        attributes.published = published.into_iter().collect();
    }
    for port in &update.publish_remove {
        if !attributes.published.remove(port) {
            return Err(ApiError::new(
                Code::NotFound,
                format!("service {name} does not publish {port}"),
                "run `overlay service ls` to list the published ports",
            ));
        }
    }
    attributes.published.extend(update.publish_add);
    if let Some(labels) = update.publish_on {
        attributes.publish_on = labels;
    }
    if let Some(health) = update.health {
        attributes.health = health;
    }
    Ok(())
}

/// Validates the published ports of `services` on this manager. The leader validates them too, but
/// it may run a release without the routing mesh.
fn check_published(runtime: &NodeRuntime, services: &[ClusterService]) -> Result<(), ApiError> {
    let manager = require_manager(runtime)?;
    manager.with_log(|log| {
        let log = log.ok_or_else(ApiError::not_member)?;
        publication::check_services(log, &manager.service_index(log), services)
            .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))
    })
}

fn declared_ports(labels: &Labels) -> Result<DeclaredPorts, ApiError> {
    DeclaredPorts::from_labels(labels)
        .map_err(|error| ApiError::from_error(Code::BadRequest, &error))
}

/// Validates the ports that a new network declares with `--opt publish`. Docker cannot show an error
/// that occurs later, when the services are created.
pub(crate) fn check_declared_ports(
    runtime: &NodeRuntime,
    request: &NetworkCreate,
) -> Result<(), ApiError> {
    let declared = declared_ports(&request.labels)?;
    let mut families: Vec<_> = request.subnets.iter().map(|it| it.subnet.addr()).collect();
    families.sort_unstable();
    families.dedup_by_key(|it| it.is_ipv4());
    if families.is_empty() {
        // An automatically allocated subnet is an IPv4 subnet.
        families.push(Ipv4Addr::UNSPECIFIED.into());
    }
    // The network has no VNI yet. No network has the VNI of the probes.
    let services = declared.services.keys().map(|name| ClusterService {
        network: Vni::PLAIN_PROBES,
        name: name.clone(),
        attributes: ServiceAttributes {
            addresses: families.clone(),
            ..declared.attributes(name)
        },
    });
    match services.collect::<Vec<_>>() {
        services if services.is_empty() => Ok(()),
        services => check_published(runtime, &services),
    }
}

/// Whether `name` has the form `NAMESPACE/NAME`, which no service of the overlay can have.
fn is_namespaced_name(name: &str) -> bool {
    name.contains('/')
}

fn find_cluster_ip(
    runtime: &NodeRuntime,
    counts: &ConnectionCounts,
    network: &str,
    name: &str,
) -> Result<Option<Service>, ApiError> {
    let vni = find_network(runtime, network)?.vni;
    let found = runtime
        .backends
        .cluster_ip_services(counts, |it| it.eq_ignore_ascii_case(name));
    let mut found = found.map_err(|error| errors::internal(&error))?;
    Ok(found.pop().filter(|it| it.vni == vni))
}

/// Finds one of the overlay's own services. Fails for a Kubernetes Service, which is read-only.
fn find_service(
    runtime: &NodeRuntime,
    rows: &Rows,
    network: &str,
    name: &str,
) -> Result<(ClusterNetwork, ClusterService), ApiError> {
    if is_namespaced_name(name)
        && let Some(service) =
            find_cluster_ip(runtime, &ConnectionCounts::default(), network, name)?
        && let Some(kubernetes) = service.kubernetes
    {
        return Err(kubernetes.read_only_error());
    }
    let network = find_network(runtime, network)?;
    let service = stored_service(rows, &network, name)?;
    Ok((network, service))
}

pub(crate) fn stored_service(
    rows: &Rows,
    network: &ClusterNetwork,
    name: &str,
) -> Result<ClusterService, ApiError> {
    ClusterService::by_name(rows, network.vni, &name.to_ascii_lowercase()).ok_or_else(|| {
        ApiError::new(
            Code::NotFound,
            format!("network {} has no service {name}", network.name),
            "run `overlay service ls` to list the services",
        )
    })
}

/// Returns the allocated address that a node has leased, or another request has taken, concurrently.
/// Returns `error` if another attempt cannot help.
pub(crate) fn address_to_avoid(
    error: UpstreamError,
    attempt: u32,
    requested: &[IpAddr],
) -> Result<IpAddr, ApiError> {
    match error.command_error() {
        Some(LogCommandError::Row(RowWriteError::Service(
            ServiceError::Taken { address, .. }
            | ServiceError::Floating { address, .. }
            | ServiceError::Leased { address, .. },
        ))) if attempt < MAX_ALLOCATION_ATTEMPTS && !requested.contains(address) => Ok(*address),
        _ => Err(error.into()),
    }
}

fn service_error(error: ServiceError) -> ApiError {
    errors::from_proposal(&CommandProposalError::Log(
        RowWriteError::from(error).into(),
    ))
}

async fn write_rows(runtime: &NodeRuntime, write: RowWrite) -> Result<(), ApiError> {
    runtime.upstream.propose(Command::WriteRows(write)).await?;
    Ok(())
}

/// Waits until this node's view contains the rows that `write` changed in the network of `service`.
/// A timeout is not reported.
async fn wait_until_written(runtime: &NodeRuntime, service: &ClusterService, write: &RowWrite) {
    let is_visible = || {
        let view = runtime.view();
        let is_written = write.rows.iter().all(|(key, row)| {
            view.rows.get(key).map(|it| &it.fields) == row.as_ref().map(|(_, fields)| fields)
        });
        (is_written || !view.networks.contains_key(&service.network)).then_some(())
    };
    let _seen = wait_until_visible(runtime, is_visible).await;
}

/// Waits until `service` is present (if `should_exist`) or absent, both in this node's cluster
/// state and in the kernel. A timeout is not reported.
async fn wait_until_applied(runtime: &NodeRuntime, service: &ClusterService, should_exist: bool) {
    let is_visible = || {
        let view = runtime.view();
        let found = match view.networks.contains_key(&service.network) {
            true => ClusterService::by_name(&view.rows, service.network, &service.name),
            false => {
                ClusterService::by_name(&visible_rows(runtime), service.network, &service.name)
            }
        };
        (found.as_ref() == should_exist.then_some(service)).then_some(())
    };
    let _seen = wait_until_visible(runtime, is_visible).await;
    ingress::wait_until_open(runtime, service).await;
    runtime.wait_until_applied().await;
}

fn describe_service(
    runtime: &NodeRuntime,
    network: &ClusterNetwork,
    service: &ClusterService,
) -> Result<Service, ApiError> {
    let counts = count_connections(runtime)?;
    Ok(with_backends(runtime, network, service, &counts))
}

fn count_connections(runtime: &NodeRuntime) -> Result<ConnectionCounts, ApiError> {
    let counts = runtime.backends.count_connections();
    counts.map_err(|error| errors::internal(&error))
}

fn with_backends(
    runtime: &NodeRuntime,
    network: &ClusterNetwork,
    service: &ClusterService,
    counts: &ConnectionCounts,
) -> Service {
    let is_same = |it: &ClusterService| (it.network, &it.name) == (service.network, &service.name);
    let seen: Option<Service> = runtime.backends.services(counts, is_same).pop();
    Service {
        backends: seen.map(|seen| seen.backends).unwrap_or_default(),
        ..Service::of(service, network)
    }
}
