//! Reads the current state of all kernel objects that the overlay manages.

use overlay_dataplane::{audit::CheckScope, objects::Objects};

use overlay_firewall as firewall;

use super::{
    host::{Host, HostError, map_sizes},
    sysctl, xfrm,
};
use crate::{
    devices::{addresses, endpoint_link, links, neighbours},
    programs::{attachments, map_entries},
    routing::{exit, policy_routing, return_paths, routing_rules, rule_upgrade, unreachable},
};

/// Reads the overlay's kernel objects, and takes those outside `scope` from `known`. Collections
/// that grow with the cluster share their memory with `known` if they are unchanged.
pub async fn observe(
    host: &mut Host,
    known: &Objects,
    scope: CheckScope,
) -> Result<Objects, HostError> {
    let devices = links::list(&host.rtnl).await?;
    host.devices = devices
        .values()
        .map(|device| (device.index, device.name.clone()))
        .collect();
    let (policies, states) = match scope.xfrm {
        true => xfrm::observe(&host.xfrm, &host.previous_xfrm, known).await?,
        false => (known.policies.clone(), known.states.clone()),
    };
    let mut neighbours = known.neighbours.clone();
    if scope.routes {
        let found = neighbours::observe(&host.rtnl, &devices).await?;
        neighbours.update_to(&found.into_iter().collect());
    }
    let (firewall, flow_table) = firewall::observe(&host.firewall, host.features).await?;
    let mut rules = routing_rules::list_all(&host.rtnl).await?;
    if host.may_change_host && rule_upgrade::is_needed(&rules) {
        rule_upgrade::run(&host.rtnl).await?;
        rules = routing_rules::list_all(&host.rtnl).await?;
    }
    let mark_rules = policy_routing::observe_rules(&rules);
    let (table_routes, closed_tables) =
        policy_routing::observe_routes(&host.rtnl, &devices, &rules).await?;
    let (records, scan) = (&host.interfaces, &mut host.namespace_scan);
    let endpoints = endpoint_link::observe_with_scan(&devices, records, scan).await?;
    if scope.containers {
        host.namespace_scan = Default::default();
    }
    Ok(Objects {
        policies,
        states,
        firewall,
        flow_table,
        gateway_table: firewall::gateway::observe(
            &host.firewall,
            host.features,
            &host.directories.run,
        )
        .await?,
        unreachable: unreachable::observe(host).await?,
        subnet_filter: firewall::subnets::observe(
            &host.firewall,
            host.features,
            &host.directories.state,
            &host.directories.run,
        )
        .await?,
        table_routes,
        closed_tables,
        mark_rules,
        return_paths: return_paths::observe(&host.rtnl, &rules).await?,
        exit_routing: exit::observe(host, &rules).await?,
        sysctls: sysctl::observe(host.original_sysctls.read()?.keys().map(String::as_str))?,
        links: links::own_links(&devices),
        addresses: addresses::observe(&host.rtnl, &devices).await?,
        neighbours,
        endpoints: endpoints.into_iter().collect(),
        attachments: attachments::observe(host)?.into_iter().collect(),
        programs: (host.programs.pinned()).map(|pinned| map_sizes(pinned, &host.desired_sizes)),
        maps: map_entries::observe(host, &known.maps, &devices, scope.maps)?,
    })
}

/// Inspects both ends of all endpoint devices, and returns whether any differs from `known`.
pub async fn endpoints_differ(host: &Host, known: &Objects) -> Result<bool, HostError> {
    let devices = links::list(&host.rtnl).await?;
    let scan = &mut Default::default();
    let found = endpoint_link::observe_with_scan(&devices, &host.interfaces, scan).await?;
    Ok(!found.iter().eq(&known.endpoints))
}
