//! Tries API calls on a copy of the cluster state, without I/O.
//!
//! Each call becomes the command that its handler would propose. The leader's checks and the state
//! machine then decide, so a dry run has no rules of its own.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use ipnet::IpNet;
use overlay_api::{
    ApiError, Code,
    dry_run::{ChangeCall, DryRunOutcome},
    network::NetworkCreate,
    service::ServiceCreate,
};
use overlay_cluster::{
    network::{edit::NetworkEditCommand, networks::ClusterNetwork},
    replicated::{
        command::{Command, CommandOutcome},
        error::LogCommandError,
        state::{ClusterState, LogState},
    },
};
use overlay_control::{
    member::CommandProposalError,
    prepare::{GossipObservations, PreparedCommand, prepare, retained_policies},
};
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::api_errors as errors;
use overlay_primitives::time::Timestamp;

use super::{lookup::not_found, nodes::apply_label_changes};
use crate::agent::{
    network::{api::free_subnet, changes::to_edit, route_conflicts::check_routes},
    route::changes::{combined, removal},
    service::{
        api::{AddressChoice, new_service, stored_service, update_attributes},
        drains::removal_with_drains,
    },
};

/// A copy of the cluster state, with the other facts that a manager's handlers use.
#[derive(Debug, Clone)]
pub struct StateCopy {
    pub state: LogState,
    pub now: Timestamp,
    /// The destination and a description of each route of this host.
    pub routes: Vec<(IpNet, String)>,
    /// The subnets that only automatic allocation avoids.
    pub avoided_subnets: Vec<IpNet>,
    /// The number of endpoints in each network.
    pub endpoints: BTreeMap<Vni, u32>,
}

/// The subnets and service addresses that the remaining calls specify.
#[derive(Default)]
struct Reserved {
    subnets: Vec<IpNet>,
    addresses: BTreeMap<String, BTreeSet<IpAddr>>,
}

impl StateCopy {
    /// Applies `calls` in order, up to the first one that fails.
    pub fn run(mut self, calls: Vec<ChangeCall>) -> DryRunOutcome {
        let mut reserved = Reserved::default();
        for call in &calls {
            match call {
                ChangeCall::CreateNetwork(it) => reserved
                    .subnets
                    .extend(it.subnets.iter().map(|it| it.subnet)),
                ChangeCall::ChangeNetwork(_, it) => reserved
                    .subnets
                    .extend(it.subnets_add.iter().map(|it| it.subnet)),
                ChangeCall::CreateService(it) => reserved
                    .addresses
                    .entry(it.network.clone())
                    .or_default()
                    .extend(&it.addresses),
                _ => {}
            }
        }
        let (mut outcome, mut observed) = (DryRunOutcome::default(), GossipObservations::default());
        for (position, mut call) in calls.into_iter().enumerate() {
            let requested = call.clone();
            if let Err(error) = self.apply(&mut call, &mut reserved, &mut observed) {
                outcome.rejected = Some((position, error));
                break;
            }
            if call != requested {
                outcome.completed.insert(position, call);
            }
        }
        outcome
    }

    fn apply(
        &mut self,
        call: &mut ChangeCall,
        reserved: &mut Reserved,
        observed: &mut GossipObservations,
    ) -> Result<(), ApiError> {
        let log = self.state.cluster().ok_or_else(ApiError::not_member)?;
        observed.services = observed.services.for_rows(log.rows());
        let command = match call {
            ChangeCall::UpdateNode(name, update) => {
                let mut members = log.member_list().iter();
                let found = members.find(|(_, it)| it.is_present() && it.name.as_str() == name);
                let (&node, member) = found.ok_or_else(|| not_found("node", name))?;
                let labels =
                    apply_label_changes(&member.labels, &update.labels_add, &update.labels_remove)?;
                Command::SetLabels { node, labels }
            }
            ChangeCall::CreateNetwork(request) => {
                self.create_network(log, request, &mut reserved.subnets)?
            }
            ChangeCall::RemoveNetwork(name) => {
                let network = find_network(log, name)?;
                // The route through the host's gateway is removed with the network.
                let is_own = |route: &IpNet| network.prefixes().any(|it| it == *route);
                self.routes.retain(|(route, _)| !is_own(route));
                Command::RemoveNetwork {
                    vni: network.vni,
                    endpoints: self.endpoints.get(&network.vni).copied().unwrap_or(0),
                    discard: u32::try_from(log.blocks().count(network.vni)).unwrap_or(u32::MAX),
                }
            }
            ChangeCall::ChangeNetwork(name, request) => {
                let network = find_network(log, name)?;
                let edit = to_edit(network, request)?;
                for subnet in edit.added_subnets() {
                    check_routes(subnet.net(), &self.routes)?;
                }
                Command::EditNetwork(Box::new(NetworkEditCommand {
                    vni: network.vni,
                    created: network.created,
                    edit,
                    rows: Default::default(),
                }))
            }
            ChangeCall::CreateService(request) => {
                let reserved = reserved.addresses.entry(request.network.clone());
                create_service(log, observed, request, reserved.or_default())?
            }
            ChangeCall::UpdateService(network, name, update) => {
                let mut service = stored_service(log.rows(), find_network(log, network)?, name)?;
                update_attributes(&mut service, update.clone())?;
                Command::WriteRows(service.to_row_write(log.rows()))
            }
            ChangeCall::RemoveService(network, name) => {
                let service = stored_service(log.rows(), find_network(log, network)?, name)?;
                Command::WriteRows(removal_with_drains(log.rows(), &service))
            }
            ChangeCall::AssignHost(host) => {
                let mut members = log.member_list().iter().map(|(_, it)| it);
                let member = members.find(|it| it.is_present() && it.name.as_str() == host.node);
                let member = member.ok_or_else(|| not_found("node", &host.node))?;
                let networks = Vec::from_iter(log.networks().iter());
                let member = (&member.name, &member.contact.software);
                return crate::agent::endpoint::host_assignments::check(
                    host,
                    member,
                    networks.iter().copied(),
                    log.rows(),
                );
            }
            ChangeCall::UnassignHost(_, network) => {
                let network = find_network(log, network).ok();
                if let Some(count) = network.and_then(|it| self.endpoints.get_mut(&it.vni)) {
                    *count = count.saturating_sub(1);
                }
                return Ok(());
            }
            ChangeCall::ApplyRoutes(changes) => Command::WriteRows(combined(log, changes)?),
            ChangeCall::RemoveRoute(network, name) => {
                Command::WriteRows(removal(log, network, name)?.unwrap_or_default())
            }
            ChangeCall::SetRelays(_) => return Ok(()),
            // No other call depends on a policy.
            ChangeCall::ApplyPolicies(_) | ChangeCall::RemovePolicies(_) => return Ok(()),
            _ => {
                return Err(ApiError::new(
                    Code::Unsupported,
                    "this agent cannot try the change",
                    "upgrade the agent",
                ));
            }
        };
        if matches!(&command, Command::WriteRows(write) if write.rows.is_empty()) {
            return Ok(());
        }
        let prepared = prepare(log, command, observed).map_err(|it| rejection(it.error))?;
        if let PreparedCommand::Write(commands) = prepared {
            for command in commands {
                let outcome = self.state.apply(self.now, command).map_err(rejection)?;
                if let CommandOutcome::Created { vni } = outcome {
                    self.restore_retained_rows(vni);
                }
            }
        }
        Ok(())
    }

    /// Gives a new network the routes of its predecessor, on which later calls can depend. As on the
    /// leader, a failure does not fail the creation.
    fn restore_retained_rows(&mut self, vni: Vni) {
        let log = self.state.cluster();
        for write in log.map_or_else(Vec::new, |it| retained_policies::restore(it, vni)) {
            let _ignored = self.state.apply(self.now, Command::WriteRows(write));
        }
    }

    fn create_network(
        &self,
        log: &ClusterState,
        request: &mut NetworkCreate,
        reserved: &mut Vec<IpNet>,
    ) -> Result<Command, ApiError> {
        for spec in &request.subnets {
            check_routes(spec.subnet, &self.routes)?;
            reserved.retain(|it| *it != spec.subnet);
        }
        let mut complete = request.clone();
        if complete.subnets.is_empty() {
            let used = log.networks().subnets().map(|(_, it)| it.net());
            let mut taken = Vec::from_iter(used.chain(self.routes.iter().map(|(net, _)| *net)));
            taken.extend(self.avoided_subnets.iter().chain(&*reserved));
            complete.subnets = vec![free_subnet(&log.settings().subnet_pools, &taken)?];
            if !reserved.is_empty() {
                request.clone_from(&complete);
            }
        }
        Ok(Command::CreateNetwork(complete.into()))
    }
}

fn create_service(
    log: &ClusterState,
    observed: &GossipObservations,
    request: &mut ServiceCreate,
    reserved: &mut BTreeSet<IpAddr>,
) -> Result<Command, ApiError> {
    let network = find_network(log, &request.network)?;
    let mut service = new_service(network, request.clone())?;
    for address in &request.addresses {
        reserved.remove(address);
    }
    let needs_address = request.addresses.len() < network.subnets.len();
    let choice = AddressChoice {
        requested: request.addresses.clone(),
        avoided: if needs_address {
            reserved.clone()
        } else {
            BTreeSet::new()
        },
        replaced: None,
    };
    let write = choice.allocate(log, &observed.services, network, &mut service)?;
    if needs_address && !reserved.is_empty() {
        request.addresses = service.attributes.addresses;
    }
    Ok(Command::WriteRows(write))
}

fn find_network<'a>(log: &'a ClusterState, name: &str) -> Result<&'a ClusterNetwork, ApiError> {
    let found = log.networks().iter().find(|it| it.name.as_str() == name);
    found.ok_or_else(|| not_found("network", name))
}

fn rejection(error: LogCommandError) -> ApiError {
    errors::from_proposal(&CommandProposalError::Log(error))
}
