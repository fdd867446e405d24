//! Finds out who has sent the packets that the overlay's rules, routes and source checks have dropped.

use std::{net::IpAddr, path::PathBuf};

use ipnet::IpNet;
use overlay_api::status::{Drop, Problem};
use overlay_dataplane::firewall::rule_drop::RuleDrop;
use overlay_diagnostics::{
    blocked_senders::{Sender, lasting_losses},
    rejected_senders,
};
use overlay_ebpf::abi::{DropReason, RejectedSender};
use overlay_kernel::{
    bpf,
    counters::drops::lost_packets,
    devices::links::{self, LinkDevice, LinkKind},
    routing::routes,
    rtnl::Handle,
};
use overlay_node_runtime::NodeRuntime;
use tokio::task::spawn_blocking;

/// Maximum number of senders and rules in one status, of which reminders get the last places.
const MAX_PROBLEMS: usize = 8;

/// Reads a record of the kernel only if `drops` shows that it can have entries.
pub(super) async fn problems(
    runtime: &NodeRuntime,
    pins: PathBuf,
    drops: &[Drop],
) -> anyhow::Result<Vec<Problem>> {
    let has_dropped = |reason: &str| drops.iter().any(|it| it.reason == reason);
    let mut problems = Vec::new();
    if (RuleDrop::ALL.iter().map(|it| it.name())).any(has_dropped) {
        problems.extend(firewall_problems(runtime).await?);
    }
    if (RejectedSender::REASONS
        .iter()
        .copied()
        .map(DropReason::name))
    .any(has_dropped)
    {
        problems.extend(source_check_problems(runtime, pins).await?);
    }
    problems.sort_by_key(Problem::is_reminder);
    problems.truncate(MAX_PROBLEMS);
    Ok(problems)
}

async fn source_check_problems(
    runtime: &NodeRuntime,
    pins: PathBuf,
) -> anyhow::Result<Vec<Problem>> {
    let senders = spawn_blocking(move || bpf::rejected_senders(&pins)).await??;
    let (view, endpoints, now) = (runtime.view(), runtime.endpoints(), bpf::monotonic_now());
    let lasting = (senders.iter()).filter(|(_, frames)| rejected_senders::is_lasting(frames, now));
    let problems = lasting.filter_map(|(sender, frames)| {
        let mut local = endpoints.iter();
        let endpoint = local.find(|it| it.vni.get() == sender.vni && it.mac.0 == sender.mac)?;
        let network = view.networks.get(&endpoint.vni)?;
        let subnets = Vec::from_iter(network.prefixes());
        rejected_senders::problem(sender, frames, endpoint, network.name.as_str(), &subnets)
    });
    Ok(problems.collect())
}

async fn firewall_problems(runtime: &NodeRuntime) -> anyhow::Result<Vec<Problem>> {
    let losses = lasting_losses(lost_packets().await?);
    if losses.is_empty() {
        return Ok(Vec::new());
    }
    let (view, endpoints) = (runtime.view(), runtime.endpoints());
    let bridged = bridged_subnets(runtime).await?;
    let identify = |source: IpAddr| {
        let mut routers = endpoints.iter().filter(|it| !it.is_gateway());
        if let Some(router) =
            routers.find(|it| it.exposed.owns.iter().any(|lan| lan.contains(&source)))
        {
            return Some(Sender::Endpoint {
                network: view.networks.get(&router.vni)?.name.as_str(),
                name: &router.name,
            });
        }
        let mut networks = view.networks.values();
        let Some(network) = networks.find(|it| it.is_usable(source)) else {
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
    Ok(problems.collect())
}

/// Returns the subnets of the bridges that connect only containers and virtual machines, each with the
/// bridge's name.
async fn bridged_subnets(runtime: &NodeRuntime) -> anyhow::Result<Vec<(IpNet, String)>> {
    let handle = Handle::open()?;
    let devices = links::list(&handle).await?;
    let outcome = runtime.outcomes().borrow().clone();
    let is_internal = |bridge: &LinkDevice| {
        let mut ports = devices
            .values()
            .filter(|it| it.master == Some(bridge.index));
        bridge.kind == LinkKind::Other("bridge".into())
            && !outcome.vtep_devices.contains(&bridge.name)
            && ports.all(LinkDevice::leads_to_guest)
    };
    let mut subnets = routes::list_main_table(&handle, &devices, |it| it.prefix_len() > 0).await?;
    subnets.retain(|(_, device)| devices.get(device).is_some_and(is_internal));
    Ok(subnets)
}
