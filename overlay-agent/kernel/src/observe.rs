//! Reads the current state of all kernel objects that the overlay manages.

use std::collections::{BTreeMap, BTreeSet};

use overlay_dataplane::{
    audit::CheckScope,
    objects::{Attachment, Objects},
};
use overlay_storage::shared_ports::SharedPorts;

use super::{
    addresses, attachments,
    bpf::SmallMaps,
    endpoint_link, firewall,
    host::{Host, HostError, map_sizes},
    links, map_entries, neighbours, policy_routing, return_paths, routing_rules, rule_upgrade,
    sysctl, unreachable, xfrm,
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
    let endpoints = endpoint_link::observe_with_scan(&devices, &mut host.namespace_scan).await?;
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
        )
        .await?,
        table_routes: policy_routing::observe_routes(&host.rtnl, &devices, &rules).await?,
        mark_rules,
        return_paths: return_paths::observe(&host.rtnl, &rules).await?,
        sysctls: sysctl::observe(host.original_sysctls.read()?.keys().map(String::as_str))?,
        links: links::own_links(&devices)?,
        addresses: addresses::observe(&host.rtnl, &devices).await?,
        neighbours,
        endpoints: endpoints.into_iter().collect(),
        attachments: attachments::observe(host)?.into_iter().collect(),
        programs: (host.programs.pinned()).map(|pinned| map_sizes(pinned, &host.desired_sizes)),
        maps: map_entries::observe(host, &known.maps, &devices, scope.maps)?,
    })
}

/// Kernel state that must be polled because it has no change notifications: sysctls, attached BPF
/// programs, the small maps and the stored list of shared ports.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PolledState {
    /// The sysctls that the agent has changed, including those that no longer exist.
    sysctl_names: Vec<String>,
    sysctls: BTreeMap<String, String>,
    attachments: BTreeSet<Attachment>,
    maps: Option<SmallMaps>,
    shared_ports: Vec<u16>,
}

/// Reads the polled state, for comparison with the previous poll. This is cheap enough to run
/// several times per second. It yields every few milliseconds so that the caller can cancel it.
///
/// Only the agent's own steps change the list of sysctls, so a poll takes it from `previous`.
pub async fn polled_state(
    host: &Host,
    previous: Option<&PolledState>,
) -> Result<PolledState, HostError> {
    let sysctl_names: Vec<String> = match previous {
        Some(previous) => previous.sysctl_names.clone(),
        None => host.original_sysctls.read()?.into_keys().collect(),
    };
    let pinned = host.programs.pinned();
    Ok(PolledState {
        sysctls: sysctl::observe(sysctl_names.iter().map(String::as_str))?,
        sysctl_names,
        attachments: match pinned {
            Some(pinned) => pinned.observe_attachments_async().await?,
            None => Default::default(),
        },
        maps: pinned.map(|it| it.maps().read_small()).transpose()?,
        shared_ports: SharedPorts::new(&host.directories.state).read()?,
    })
}
