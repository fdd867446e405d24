//! Finds out who has sent the connections that the overlay's firewall rules have dropped.

use std::net::IpAddr;

use overlay_api::status::{Drop, Problem};
use overlay_dataplane::firewall::rule_drop::RuleDrop;
use overlay_diagnostics::blocked_senders::{Sender, lasting_losses};
use overlay_kernel::counters::drops::lost_connections;
use overlay_node_runtime::NodeRuntime;

use crate::agent::host_routes;

/// Reads the kernel's record of lost connections only if `drops` shows that a rule has dropped packets.
pub(super) async fn problems(
    runtime: &NodeRuntime,
    drops: &[Drop],
) -> anyhow::Result<Vec<Problem>> {
    let has_dropped = |rule: &RuleDrop| drops.iter().any(|it| it.reason == rule.name());
    if !RuleDrop::ALL.iter().any(has_dropped) {
        return Ok(Vec::new());
    }
    let losses = lasting_losses(lost_connections().await?);
    if losses.is_empty() {
        return Ok(Vec::new());
    }
    let (view, endpoints) = (runtime.view(), runtime.endpoints());
    let (routes, outcome) = (host_routes().await?, runtime.outcomes().borrow().clone());
    let identify = |source: IpAddr| {
        let mut networks = view.networks.values();
        let Some(network) =
            networks.find(|it| it.subnets.values().any(|own| own.is_usable(source)))
        else {
            // The kernel has checked that the packets came from a bridge with this route. The bridge
            // of a VTEP is an uplink.
            let routes = routes.iter().filter(|it| it.0.contains(&source));
            let (subnet, device) = routes.max_by_key(|it| it.0.prefix_len())?;
            let is_local = subnet.prefix_len() > 0 && !outcome.vtep_devices.contains(device);
            return is_local.then_some(Sender::Bridge(device));
        };
        let mut local = endpoints.iter();
        let local = local.find(|it| it.addresses.iter().any(|own| own.0 == source));
        let network = network.name.as_str();
        Some(
            local.map_or(Sender::Remote { network }, |it| Sender::Endpoint {
                network,
                name: &it.name,
            }),
        )
    };
    let problems = losses
        .iter()
        .filter_map(|it| it.problem(identify(it.source)?));
    Ok(problems.collect())
}
