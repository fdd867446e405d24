//! Establishes how many endpoints a network has, before the network is removed.

use std::time::Duration;

use overlay_api::{ApiError, Code};
use overlay_cluster::network::networks::ClusterNetwork;
use overlay_ebpf::abi::Vni;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::text::name_list;
use tokio::time::{Instant, sleep};

/// How long a removal waits for the records of a node, because either agent may have just started.
const RECORDS_TIMEOUT: Duration = Duration::from_secs(3);
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The endpoints of one network, as far as this manager knows them.
pub struct NetworkUse {
    pub endpoints: u32,
    /// The nodes that hold addresses of the network, and whose endpoints are unknown.
    pub unknown_nodes: Vec<String>,
}

impl NetworkUse {
    pub fn observe(runtime: &NodeRuntime, vni: Vni) -> Self {
        let manager = runtime.manager.cluster_manager();
        let holders = manager.and_then(|it| it.with_log(|log| Some(log?.blocks().holders(vni))));
        let (mut announced, mut unknown_nodes) = (0, Vec::new());
        runtime.read(|machine| {
            for node in holders.unwrap_or_default() {
                let endpoints = machine.lookup().known_endpoints_of(node);
                announced += endpoints.iter().filter(|it| it.vni == vni).count();
                if !machine.lookup().knows_all_endpoints_of(node) {
                    let peer = machine.view().peers.get(&node);
                    unknown_nodes.push(peer.map_or(node.to_string(), |it| it.name.to_string()));
                }
            }
        });
        unknown_nodes.sort();
        // An endpoint can also have an address without a lease, for example after a restore.
        let accepted = runtime.endpoint_counts().remove(&vni).unwrap_or(0);
        Self {
            endpoints: accepted.max(u32::try_from(announced).unwrap_or(u32::MAX)),
            unknown_nodes,
        }
    }
}

/// Returns the number of the network's endpoints. Fails if it knows none, but a node may have some.
pub(crate) async fn count_endpoints(
    runtime: &NodeRuntime,
    network: &ClusterNetwork,
) -> Result<u32, ApiError> {
    let deadline = Instant::now() + RECORDS_TIMEOUT;
    loop {
        let usage = NetworkUse::observe(runtime, network.vni);
        if usage.endpoints > 0 || usage.unknown_nodes.is_empty() {
            return Ok(usage.endpoints);
        }
        if Instant::now() >= deadline {
            let nodes = name_list::abbreviate(&usage.unknown_nodes, name_list::MAX_LISTED_NODES);
            return Err(ApiError::new(
                Code::Conflict,
                format!(
                    "network {} may still have endpoints on {nodes}: this manager gets no response \
                     from the agent there, and containers keep running without their agent",
                    network.name
                ),
                "start the agent and try again; if the host is permanently lost, first run \
                 `overlay node rm NODE`",
            ));
        }
        sleep(POLL_INTERVAL).await;
    }
}
