//! Finds out who has sent the connections that the overlay's firewall rules have dropped.

use std::net::IpAddr;

use ipnet::IpNet;
use overlay_api::status::{Drop, Problem};
use overlay_dataplane::firewall::rule_drop::RuleDrop;
use overlay_diagnostics::blocked_senders::{Sender, lasting_losses};
use overlay_kernel::{
    counters::drops::lost_connections,
    devices::links::{self, LinkDevice, LinkKind},
    routing::routes,
    rtnl::Handle,
};
use overlay_node_runtime::NodeRuntime;

/// Maximum number of senders and rules in one status. Those with the most losses come first.
const MAX_PROBLEMS: usize = 8;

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
    let bridged = bridged_subnets(runtime).await?;
    let identify = |source: IpAddr| {
        let mut networks = view.networks.values();
        let Some(network) =
            networks.find(|it| it.subnets.values().any(|own| own.is_usable(source)))
        else {
            let (_, device) = bridged.iter().find(|it| it.0.contains(&source))?;
            return Some(Sender::Bridge(device));
        };
        let (vni, network) = (network.vni, network.name.as_str());
        let mut local = endpoints.iter();
        match local.find(|it| it.addresses.iter().any(|own| own.0 == source)) {
            Some(it) => Some(Sender::Endpoint {
                network,
                name: &it.name,
            }),
            // The address can also be that of a local endpoint that has been detached since.
            None => runtime
                .read(|it| it.remote().accepted().by_address(vni, source).is_some())
                .then_some(Sender::Remote { network }),
        }
    };
    let problems = losses
        .iter()
        .filter_map(|it| it.problem(identify(it.source)?));
    Ok(problems.take(MAX_PROBLEMS).collect())
}

/// Returns the subnets of the bridges that connect only containers and virtual machines, each with the
/// bridge's name.
async fn bridged_subnets(runtime: &NodeRuntime) -> anyhow::Result<Vec<(IpNet, String)>> {
    let handle = Handle::open()?;
    let devices = links::list(&handle).await?;
    let outcome = runtime.outcomes().borrow().clone();
    let is_guest =
        |port: &LinkDevice| port.kind.is_pair() || port.kind == LinkKind::Other("tun".into());
    let is_internal = |bridge: &LinkDevice| {
        let mut ports = devices
            .values()
            .filter(|it| it.master == Some(bridge.index));
        bridge.kind == LinkKind::Other("bridge".into())
            && !outcome.vtep_devices.contains(&bridge.name)
            && ports.all(is_guest)
    };
    let mut subnets = routes::list_main_table(&handle, &devices, |it| it.prefix_len() > 0).await?;
    subnets.retain(|(_, device)| devices.get(device).is_some_and(is_internal));
    Ok(subnets)
}
