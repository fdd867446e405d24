//! Applies the reconciler's steps to the kernel, individually or in batches.

use overlay_dataplane::{
    desired::Keying,
    key_id::KeyId,
    objects::{Change, StateKey, XfrmState},
    step::Step,
};
use overlay_firewall as firewall;
use overlay_storage::{filtered_subnets, gateways};

use super::{
    host::{Host, HostError},
    sysctl_overrides,
    xfrm::{self, single_result},
};
use crate::{
    devices::{addresses, endpoint_link, links, neighbours},
    netfilter::gateway_table,
    programs::{attachments, map_entries},
    routing::{exit, policy_routing, return_paths, unreachable},
};

pub async fn execute(host: &mut Host, step: &Step) -> Result<(), HostError> {
    match step {
        Step::Programs(Change::Set((), sizes)) => host.load_programs(sizes)?,
        Step::Programs(Change::Remove(())) => host.unload_programs()?,
        Step::Firewall(change) => match change.value() {
            Some(desired) => host.firewall.apply(desired).await?,
            None => host.firewall.remove().await?,
        },
        Step::FlowTable(Change::Set((), table)) => host.set_flow_table(table).await?,
        Step::FlowTable(Change::Remove(())) => firewall::remove_flow_table().await?,
        Step::GatewayTable(change) => gateway_table::apply(host, change.value()).await?,
        Step::Unreachable(change) => {
            single_result(unreachable::apply_changes(host, &[change]).await)?
        }
        Step::SubnetFilter(change) => {
            // The kernel comes first, so that a full disk cannot cause a packet leak.
            firewall::subnets::install(&host.firewall, change.value()).await?;
            // The file for the next boot is second, so that a full run directory cannot block it.
            filtered_subnets::write(&host.directories.state, change.value())?;
            gateways::save_filter(&host.directories.run, change.value())?;
        }
        Step::MarkRule(change) => {
            policy_routing::apply_rule(&host.rtnl, change).await?;
            exit::rules::keep_last(&host.rtnl).await?;
        }
        Step::ClosedTable(change) => policy_routing::apply_closed(&host.rtnl, change).await?,
        Step::TableRoute(change) => {
            single_result(policy_routing::apply_routes(&host.rtnl, &[&**change]).await)?
        }
        Step::ReturnPaths(change) => {
            return_paths::apply(&host.rtnl, change.value()).await?;
            exit::rules::keep_last(&host.rtnl).await?;
        }
        Step::ExitRouting(change) => exit::apply(host, change.value()).await?,
        Step::Link(Change::Set(name, link)) => links::create(&host.rtnl, name, link).await?,
        Step::Link(Change::Remove(name)) => links::delete(&host.rtnl, name).await?,
        Step::DeviceAddress(Change::Set(it, ())) => addresses::add(&host.rtnl, it).await?,
        Step::DeviceAddress(Change::Remove(it)) => addresses::remove(&host.rtnl, it).await?,
        Step::Sysctl(Change::Set(path, value)) => {
            sysctl_overrides::set(&host.original_sysctls, path, value)?
        }
        Step::Sysctl(Change::Remove(path)) => {
            sysctl_overrides::restore(&host.original_sysctls, path)?
        }
        Step::Policy(Change::Set(key, policy)) => host.xfrm.add_policy(*key, *policy).await?,
        Step::Policy(Change::Remove(key)) => host.xfrm.delete_policy(*key).await?,
        Step::State(Change::Set(key, state)) => {
            single_result(install(host, &[(*key, state)]).await)?
        }
        Step::State(Change::Remove(key)) => host.xfrm.delete_state(*key).await?,
        Step::Neighbour(Change::Set(it, ())) => neighbours::add(&host.rtnl, it).await?,
        Step::Neighbour(Change::Remove(it)) => neighbours::remove(&host.rtnl, it).await?,
        Step::EndpointLink(change) => {
            let (records, scan) = (&host.interfaces, &mut host.namespace_scan);
            endpoint_link::apply_change(&host.rtnl, records, scan, change, host.veth_only).await?
        }
        Step::Attachment(change) => attachments::apply_change(host, change).await?,
        Step::Config(change) => map_entries::apply_config(host, change).await?,
        Step::LocalPort(change) => map_entries::apply_local_port(host, change).await?,
        Step::Endpoint(change) => map_entries::apply_endpoint(host, change).await?,
        Step::Flood(change) => map_entries::apply_flood_target(host, change).await?,
        Step::Peer(Change::Set(key, entry)) => {
            single_result(map_entries::put_peers(host, &[(key, entry)]).await)?
        }
        Step::Peer(Change::Remove(key)) => {
            host.change_maps(|maps| maps.peers.delete(key))?;
        }
        Step::Network(change) => host.change_maps(|maps| maps.networks.apply_change(change))?,
        Step::Address(change) => host.change_maps(|maps| maps.apply_address(change))?,
        Step::Prefix(change) => host.change_maps(|maps| maps.prefixes.apply_change(change))?,
        Step::Service(change) => {
            host.change_maps(|maps| maps.service_maps_mut()?.services.apply_change(change))?
        }
        Step::Backend(change) => {
            host.change_maps(|maps| maps.service_maps_mut()?.backends.apply_change(change))?
        }
        Step::ServiceRange(change) => {
            host.change_maps(|maps| maps.service_ranges.apply_change(change))?
        }
        Step::PublishedPort(change) => {
            host.change_maps(|maps| maps.published_ports.apply_change(change))?
        }
        Step::RelayLink(change) => map_entries::apply_relay_link(host, change).await?,
        Step::UdpPath(change) => host.change_maps(|maps| maps.apply_udp_path(change))?,
        Step::LanePorts(change) => host.change_maps(|maps| maps.apply_lane_ports(change))?,
        Step::Vtep(change) => host.change_maps(|maps| maps.vteps.apply_change(change))?,
        Step::Membership(change) => {
            host.change_maps(|maps| maps.memberships.apply_change(change))?
        }
        Step::Sa(change) => host.change_maps(|maps| maps.sas.apply_change(change))?,
        Step::PolicyTarget(change) => {
            host.change_maps(|maps| maps.policy_mut()?.apply_target(change))?
        }
        Step::PolicyPeer(change) => host.policy_maps_mut()?.apply_peer(change)?,
        Step::PolicyBlock(change) => host.policy_maps_mut()?.apply_block(change)?,
        Step::PolicyClass(change) => host.policy_maps_mut()?.apply_class(change)?,
        Step::PolicyRule(change) => host.policy_maps_mut()?.apply_rule(change)?,
        Step::BridgePort(change) => map_entries::apply_bridge_port(host, change)?,
        Step::PolicyRevision(_) => host.policy_maps_mut()?.advance_revision()?,
    }
    Ok(())
}

/// Maps each step to `$change` if all steps match the pattern `$kind`. Evaluates to `None`
/// otherwise.
macro_rules! all {
    ($steps:expr, $kind:pat => $change:expr) => {
        $steps
            .iter()
            .map(|step| match step {
                $kind => Some($change),
                _ => None,
            })
            .collect::<Option<Vec<_>>>()
    };
}

/// Executes the steps of a [`overlay_dataplane::batch`], combining them into fewer system
/// calls where the kernel allows. Returns one result per step, in order.
pub async fn execute_batch(host: &mut Host, steps: &[Step]) -> Vec<Result<(), HostError>> {
    if steps.len() > 1 {
        if let Some(batch) = all!(steps, Step::Policy(Change::Set(key, policy)) => (*key, *policy))
        {
            return into_host_results(host.xfrm.add_policies(&batch).await);
        }
        if let Some(keys) = all!(steps, Step::Policy(Change::Remove(key)) => *key) {
            return into_host_results(host.xfrm.delete_policies(&keys).await);
        }
        if let Some(batch) = all!(steps, Step::State(Change::Set(key, state)) => (*key, state)) {
            return install(host, &batch).await;
        }
        if let Some(keys) = all!(steps, Step::State(Change::Remove(key)) => *key) {
            return into_host_results(host.xfrm.delete_states(&keys).await);
        }
        if let Some(batch) = all!(steps, Step::Peer(Change::Set(key, entry)) => (key, entry)) {
            return map_entries::put_peers(host, &batch).await;
        }
        if let Some(batch) = all!(steps, Step::Backend(change) => change) {
            return map_entries::apply_backends(host, batch);
        }
        if let Some(batch) = all!(steps, Step::TableRoute(change) => &**change) {
            return policy_routing::apply_routes(&host.rtnl, &batch).await;
        }
        if let Some(batch) = all!(steps, Step::Unreachable(change) => change) {
            return unreachable::apply_changes(host, &batch).await;
        }
    }
    let mut results = Vec::with_capacity(steps.len());
    for step in steps {
        results.push(execute(host, step).await);
    }
    results
}

fn into_host_results(results: Vec<Result<(), xfrm::XfrmError>>) -> Vec<Result<(), HostError>> {
    results.into_iter().map(|result| Ok(result?)).collect()
}

/// Installs SAs, after durably recording their keys in the ledger of used keys.
async fn install(host: &mut Host, states: &[(StateKey, &XfrmState)]) -> Vec<Result<(), HostError>> {
    let keys = states.iter().filter_map(|(_, state)| match &state.keying {
        Keying::Keyed(material) => Some(KeyId::from_material(material)),
        Keying::Adopted => None,
    });
    if let Err(error) = host.ledger.append(keys) {
        let mut results = vec![Err(error.into())];
        results.resize_with(states.len(), || Err(HostError::LedgerNotWritten));
        return results;
    }
    into_host_results(host.xfrm.add_states(states).await)
}
