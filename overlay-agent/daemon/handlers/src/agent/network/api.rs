//! API handlers that list, create, update and remove networks.

use std::{collections::BTreeMap, sync::Arc};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code, Time,
    dry_run::{DryRun, DryRunOutcome},
    network::{
        Allocations, Blocks, EgressDefault, Network, NetworkCreate, NetworkDetail, NetworkUpdate,
        PruneRequest, Pruned, SubnetSpec,
    },
};
use overlay_cluster::{
    id::NodeId,
    log::settings::SubnetPool,
    names::NetworkName,
    network::{
        egress_default::EgressSetting,
        networks::{ClusterNetwork, NetworkError, NetworkRequest},
        origin::is_orchestrated,
        row::NetworkAttributes,
    },
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        row_error::{RowWriteError, check_min_release},
        state::ClusterState,
    },
};
use overlay_control::{member::CommandProposalError, prepare::placeholder};
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::{NodeRuntime, UpstreamError, api_errors as errors};
use overlay_primitives::address::subnet;
use tokio::{sync::watch, task::spawn_blocking};

use super::{
    network_use::{NetworkUse, count_endpoints},
    retained_encryption,
    route_conflicts::{check_routes, host_routes},
};
use crate::agent::{
    cluster::{
        dry_run::StateCopy,
        lookup::{find_network, visible_networks, visible_rows, wait_until_visible, write_rows},
        manager_access::{no_cluster_state, require_manager},
    },
    diagnostics::is_test,
    endpoint::listing::list_endpoints,
    node::current_node::CurrentNode,
    service::api::{ServiceApi, check_declared_ports},
};

/// Handles the API calls for networks.
pub struct NetworkApi {
    current: Arc<CurrentNode>,
    services: Arc<ServiceApi>,
    /// Serializes automatic subnet allocation, so that concurrent requests get different subnets.
    subnet_lock: tokio::sync::Mutex<()>,
    /// The subnets of an orchestrator's own networks, which automatic allocation avoids.
    pub orchestrator_subnets: watch::Sender<Vec<IpNet>>,
}

impl NetworkApi {
    pub(crate) fn new(current: Arc<CurrentNode>, services: Arc<ServiceApi>) -> Self {
        Self {
            current,
            services,
            subnet_lock: tokio::sync::Mutex::default(),
            orchestrator_subnets: watch::Sender::default(),
        }
    }

    pub(crate) fn networks(&self) -> Result<Vec<Network>, ApiError> {
        let runtime = self.current.runtime()?;
        Ok(visible_networks(&runtime)
            .values()
            .map(Network::from)
            .collect())
    }

    pub async fn create_network(&self, request: NetworkCreate) -> Result<Network, ApiError> {
        let runtime = self.current.runtime()?;
        let name = request.name.clone();
        check_declared_ports(&runtime, &request)?;
        let mut routes = host_routes().await?;
        if (request.subnets.iter()).any(|it| check_routes(it.subnet, &routes).is_err()) {
            // The route may lead through the gateway of a network that has just been removed.
            runtime.wait_until_applied().await;
            routes = host_routes().await?;
        }
        for subnet in &request.subnets {
            check_routes(subnet.subnet, &routes)?;
        }
        let created = if request.subnets.is_empty() {
            self.create_with_free_subnet(&runtime, request, routes)
                .await?
        } else {
            let command = Command::CreateNetwork(NetworkRequest::from(request));
            runtime.upstream.propose(command).await?
        };
        self.finish_creation(&runtime, &name, created).await
    }

    /// Replaces the placeholder network `unnamed` in one proposal. Fails with [`Code::Conflict`] if
    /// that is impossible, as with a leader of release 0.5.
    pub async fn replace_placeholder(
        &self,
        unnamed: &ClusterNetwork,
        request: NetworkCreate,
    ) -> Result<Network, ApiError> {
        let runtime = self.current.runtime()?;
        let name = request.name.clone();
        check_declared_ports(&runtime, &request)?;
        if let Some(endpoints) = runtime.endpoint_counts().remove(&unnamed.vni) {
            let name = unnamed.name.clone();
            return Err(ApiError::conflict(&NetworkError::HasEndpoints {
                name,
                endpoints,
            }));
        }
        let request = placeholder::replacing(NetworkRequest::from(request), unnamed)
            .map_err(|error| ApiError::conflict(&error))?;
        let created = runtime
            .upstream
            .propose(Command::CreateNetwork(request))
            .await?;
        self.finish_creation(&runtime, &name, created).await
    }

    /// Waits until this node knows the new network `name`, and creates its declared services.
    async fn finish_creation(
        &self,
        runtime: &NodeRuntime,
        name: &NetworkName,
        created: CommandOutcome,
    ) -> Result<Network, ApiError> {
        let vni = match created {
            CommandOutcome::Created { vni } => vni,
            _ => {
                return Err(ApiError::unavailable(format!(
                    "the managers did not confirm that network {name} was created"
                )));
            }
        };
        // A replaced placeholder has the same VNI.
        let find = || {
            visible_networks(runtime)
                .remove(&vni)
                .filter(|it| it.name == *name)
        };
        let network = wait_until_visible(runtime, find).await;
        let network = network.ok_or_else(|| {
            ApiError::unavailable(format!(
                "network {name} was created, but this manager has not received the update yet"
            ))
        })?;
        self.services.create_declared_services(&network).await?;
        Ok(Network::from(&network))
    }

    /// Creates a network with an automatically allocated subnet. Retries with another subnet if a
    /// concurrent request, possibly on another manager, has taken the chosen one.
    async fn create_with_free_subnet(
        &self,
        runtime: &NodeRuntime,
        mut request: NetworkCreate,
        routes: Vec<(IpNet, String)>,
    ) -> Result<CommandOutcome, ApiError> {
        let _guard = self.subnet_lock.lock().await;
        let mut taken = self.foreign_subnets(routes);
        loop {
            request.subnets = vec![find_free_subnet(runtime, &taken)?];
            let command = Command::CreateNetwork(NetworkRequest::from(request.clone()));
            match runtime.upstream.propose(command).await {
                Ok(outcome) => return Ok(outcome),
                // An overlap means that another network uses the subnet and this manager has not
                // received that update yet.
                Err(error) => match error.command_error() {
                    Some(LogCommandError::Network(NetworkError::Overlap { other, .. }))
                        if !taken.contains(other) =>
                    {
                        taken.push(*other);
                    }
                    _ => return Err(error.into()),
                },
            }
        }
    }

    pub(crate) async fn allocations(&self) -> Result<Allocations, ApiError> {
        let copy = self.copy_state().await?;
        let log = copy.state.cluster().ok_or_else(ApiError::not_member)?;
        Ok(Allocations {
            routes: copy.routes,
            swarm_subnets: copy.avoided_subnets,
            ..Allocations::from_state(log, &copy.endpoints)
        })
    }

    pub(crate) async fn dry_run(&self, request: DryRun) -> Result<DryRunOutcome, ApiError> {
        let copy = self.copy_state().await?;
        // Use the blocking pool, because a cluster file can have thousands of objects.
        let outcome = spawn_blocking(move || copy.run(request.calls)).await;
        outcome.map_err(|it| errors::internal(&it))
    }

    async fn copy_state(&self) -> Result<StateCopy, ApiError> {
        let runtime = self.current.runtime()?;
        let state = require_manager(&runtime)?.state();
        if state.cluster().is_none() {
            return Err(no_cluster_state());
        }
        Ok(StateCopy {
            state,
            now: overlay_environment::clock::now().0,
            routes: host_routes().await?,
            avoided_subnets: self.orchestrator_subnets.borrow().clone(),
            endpoints: runtime.endpoint_counts(),
        })
    }

    /// Finds a subnet for a new network that overlaps no other network and no route of this host.
    pub async fn find_free_pool(&self) -> Result<IpNet, ApiError> {
        let taken = self.foreign_subnets(host_routes().await?);
        Ok(find_free_subnet(&*self.current.runtime()?, &taken)?.subnet)
    }

    /// Returns the subnets outside the cluster that a new network must avoid.
    fn foreign_subnets(&self, routes: Vec<(IpNet, String)>) -> Vec<IpNet> {
        let mut subnets = self.orchestrator_subnets.borrow().clone();
        subnets.extend(routes.into_iter().map(|(net, _)| net));
        subnets
    }

    pub(crate) fn network(&self, name_or_vni: String) -> Result<NetworkDetail, ApiError> {
        let runtime = self.current.runtime()?;
        let network = find_network(&runtime, &name_or_vni)?;
        let view = runtime.view();
        let names = |node: &NodeId| {
            let peer = view.peers.get(node);
            peer.map_or_else(|| node.to_string(), |peer| peer.name.to_string())
        };
        let blocks = match runtime.manager.cluster_manager() {
            Some(manager) => {
                manager.with_log(|log| log.map(|log| blocks_by_node(log, network.vni)))
            }
            None => None,
        };
        let blocks = blocks.unwrap_or_else(|| {
            let leases = view.leases.iter();
            leases
                .filter_map(|(node, by_network)| {
                    Some((*node, by_network.get(&network.vni)?.clone()))
                })
                .collect()
        });
        Ok(NetworkDetail {
            network: Network::from(&network),
            description: NetworkAttributes::from_rows(&visible_rows(&runtime), network.vni)
                .description,
            endpoints: list_endpoints(&runtime, Some(network.vni), true),
            blocks: blocks
                .into_iter()
                .map(|(node, blocks)| Blocks {
                    node: names(&node),
                    blocks,
                })
                .collect(),
        })
    }

    pub(crate) async fn update_network(
        &self,
        name_or_vni: String,
        update: NetworkUpdate,
    ) -> Result<NetworkDetail, ApiError> {
        let runtime = self.current.runtime()?;
        let vni = find_network(&runtime, &name_or_vni)?.vni;
        let rows = visible_rows(&runtime);
        let mut attributes = NetworkAttributes::from_rows(&rows, vni);
        if let Some(description) = update.description {
            attributes.description = description;
        }
        attributes
            .check()
            .map_err(|error| ApiError::bad_request(&error))?;
        write_rows(&runtime, attributes.to_row_write(&rows, vni), visible_rows).await?;
        self.network(name_or_vni)
    }

    pub(crate) fn egress_default(&self) -> Result<EgressDefault, ApiError> {
        let rows = visible_rows(&*self.current.runtime()?);
        Ok(EgressDefault::new(EgressSetting::from_rows(&rows).enabled))
    }

    pub(crate) async fn update_egress_default(
        &self,
        update: EgressDefault,
    ) -> Result<EgressDefault, ApiError> {
        self.set_egress_default(update.enabled).await?;
        Ok(update)
    }

    /// Sets the cluster's [`EgressSetting`]. Refuses to enable it while a node would ignore it.
    pub async fn set_egress_default(&self, enabled: bool) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        if enabled {
            let view = runtime.view();
            let peers = view.peers.values();
            let releases = peers.map(|it| (&it.name, &it.contact.software));
            check_min_release(releases, EgressSetting::MIN_RELEASE)
                .map_err(|error| errors::from_proposal(&CommandProposalError::Log(error.into())))?;
        }
        let write = EgressSetting { enabled }.to_row_write(&visible_rows(&runtime));
        write_rows(&runtime, write, |it| it.view().rows.clone()).await
    }

    pub async fn remove_network(&self, name_or_vni: String) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        let network = find_network(&runtime, &name_or_vni)?;
        self.remove_found_network(&network).await
    }

    pub async fn remove_found_network(&self, network: &ClusterNetwork) -> Result<(), ApiError> {
        let runtime = self.current.runtime()?;
        require_manager(&runtime)?;
        let endpoints = match is_test(&network.labels) {
            // The network of a connectivity test has no containers, and must not outlast the test.
            true => NetworkUse::observe(&runtime, network.vni).endpoints,
            false => count_endpoints(&runtime, network).await?,
        };
        retained_encryption::retain(&runtime, network).await?;
        let held = require_manager(&runtime)?
            .with_log(|log| log.map(|log| log.blocks().count(network.vni)));
        let mut discard = held.unwrap_or(0);
        let mut attempts = 0;
        loop {
            let command = Command::RemoveNetwork {
                vni: network.vni,
                endpoints,
                discard: u32::try_from(discard).unwrap_or(u32::MAX),
            };
            let Err(error) = runtime.upstream.propose(command).await else {
                break;
            };
            attempts += 1;
            match error.command_error() {
                // The number of leased blocks can be stale: nodes release blocks at any time, and
                // this manager may lag behind the leader. Retry with the number from the error.
                Some(LogCommandError::Network(NetworkError::HasBlocks { blocks, .. }))
                    if attempts < MAX_REMOVE_ATTEMPTS =>
                {
                    discard = *blocks;
                }
                _ => return Err(removal_error(error, network.name.as_str())),
            }
        }
        let _ignored = runtime.pull_view().await;
        Ok(())
    }

    pub(crate) async fn prune_networks(&self, request: PruneRequest) -> Result<Pruned, ApiError> {
        let runtime = self.current.runtime()?;
        let now = overlay_environment::clock::now();
        let known = visible_networks(&runtime);
        let is_selected = |network: &&ClusterNetwork| {
            let age = Time(network.created).age(now).as_secs();
            request
                .older_than_seconds
                .is_none_or(|min_age| age >= min_age)
                && request
                    .labels
                    .iter()
                    .all(|(key, value)| network.labels.get(key) == Some(value))
        };
        let counts = runtime.endpoint_counts();
        let candidates: Vec<Vni> = known
            .values()
            .filter(is_selected)
            // A Swarm network has no endpoints while its services have no tasks.
            .filter(|network| !is_orchestrated(network))
            .map(|network| network.vni)
            .filter(|vni| !counts.contains_key(vni))
            .collect();
        if candidates.is_empty() {
            return Ok(Pruned::default());
        }
        let proposal = runtime
            .upstream
            .propose(Command::PruneNetworks { candidates });
        let outcome = proposal.await;
        let pruned = match outcome.map_err(|error| removal_error(error, "NETWORK"))? {
            CommandOutcome::Pruned { networks } => networks,
            _ => Vec::new(),
        };
        let _ignored = runtime.pull_view().await;
        let name = |vni: &Vni| known.get(vni).map(|network| network.name.clone());
        Ok(Pruned {
            networks: pruned.iter().filter_map(name).collect(),
        })
    }
}

/// Maximum number of attempts to remove a network while nodes are releasing its address blocks.
const MAX_REMOVE_ATTEMPTS: u32 = 5;

/// Converts the failure to remove `network`. Only the copies of its policies can fill the cluster
/// state, and the general error does not mention them.
fn removal_error(error: UpstreamError, network: &str) -> ApiError {
    match error.command_error() {
        Some(LogCommandError::Row(RowWriteError::Full)) => ApiError::new(
            Code::Conflict,
            "the cluster state is too full to retain the policies of a removed network",
            format!(
                "first remove them with `overlay policy rm --network {network}` and `overlay \
                 policy mode --unset --network {network}`, or remove other objects, such as services"
            ),
        ),
        _ => error.into(),
    }
}

fn blocks_by_node(log: &ClusterState, vni: Vni) -> BTreeMap<NodeId, Vec<IpNet>> {
    let mut blocks: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for (network, node, block) in log.blocks().held() {
        if network == vni {
            blocks.entry(node).or_default().push(block);
        }
    }
    blocks
}

/// Finds a subnet in the cluster's pools that overlaps neither an existing network nor `taken`.
fn find_free_subnet(runtime: &NodeRuntime, taken: &[IpNet]) -> Result<SubnetSpec, ApiError> {
    let networks = visible_networks(runtime);
    let subnets = networks.values().flat_map(ClusterNetwork::all_subnets);
    let taken: Vec<IpNet> = subnets
        .map(|subnet| subnet.net())
        .chain(taken.iter().copied())
        .collect();
    free_subnet(&runtime.view().settings.subnet_pools, &taken)
}

pub(crate) fn free_subnet(pools: &[SubnetPool], taken: &[IpNet]) -> Result<SubnetSpec, ApiError> {
    let free = pools
        .iter()
        .find_map(|pool| subnet::find_free_subnet(&pool.net, pool.prefix, taken));
    let subnet = free.ok_or_else(|| {
        let pools: Vec<_> = pools.iter().map(|pool| pool.net.to_string()).collect();
        ApiError::new(
            Code::Conflict,
            format!(
                "no free subnet is left in the subnet pools {}",
                pools.join(", ")
            ),
            "specify a subnet with `--subnet`",
        )
    })?;
    Ok(SubnetSpec {
        subnet,
        gateway: None,
        ip_range: None,
        block_prefix: None,
    })
}

#[cfg(test)]
mod tests {
    use overlay_control::member::MemberRequestError;

    use super::*;

    #[test]
    fn removal_in_a_full_table_advises_removing_the_policies_of_the_network() {
        let remedy = |error: LogCommandError| {
            let rejection = MemberRequestError::Proposal(CommandProposalError::Log(error));
            removal_error(UpstreamError::Rejected(Box::new(rejection)), "blue").remedy
        };
        assert!(remedy(RowWriteError::Full.into()).contains("policy rm --network blue"));
        assert!(!remedy(LogCommandError::NotInitialised).contains("policy"));
    }
}
