//! Warns about containers whose ports none of their networks can publish.
//!
//! The plugin cannot reject such a container, because a runtime sets up one network at a time and
//! does not reveal whether another network follows.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_api::status::Problem;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_environment::ticks::until_tick;
use overlay_kernel::{devices::links, namespaces::netns::Netns, rtnl::Handle};
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::diagnostic::{ProblemCode, Subject};

use crate::agent::{cluster::lookup::network_name, status::problems::ReportedProblems};

/// A port is reported once two consecutive checks find it unpublished. The runtime thus has at
/// least this long to set up the container's next network.
const CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// The key of this module's problem in [`ReportedProblems`].
const SOURCE: &str = "unpublished ports";

/// Maximum number of containers listed in the warning.
const MAX_LISTED: usize = 5;

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Unpublished {
    network: String,
    endpoint: String,
    port: String,
}

pub(crate) fn spawn_port_check(problems: Arc<ReportedProblems>, runtime: &Arc<NodeRuntime>) {
    let node = runtime.clone();
    runtime.spawn(async move {
        let mut before = BTreeSet::new();
        loop {
            let now = find_unpublished(&node).await;
            let lasting: Vec<_> = now.intersection(&before).collect();
            problems.set_problem(SOURCE, to_problem(&lasting));
            before = now;
            tokio::time::sleep(until_tick(CHECK_INTERVAL)).await;
        }
    });
}

async fn find_unpublished(runtime: &NodeRuntime) -> BTreeSet<Unpublished> {
    let candidates: Vec<_> = runtime.read(|machine| {
        let (all, mut seen) = (machine.endpoints(), BTreeSet::new());
        let candidates = all.iter().filter_map(|endpoint| {
            let requested = endpoint.exposed.container_ports.as_ref()?;
            if endpoint.exposed.ports == requested.ports || !seen.insert(&requested.container) {
                return None;
            }
            let port = *all.unpublished_ports(requested).first()?;
            let siblings = all.iter().filter(|it| it.netns == endpoint.netns);
            let interfaces = siblings.map(|it| it.interface.clone()).collect();
            Some((endpoint.clone(), port, interfaces))
        });
        candidates.collect()
    });
    let mut found = BTreeSet::new();
    for (endpoint, port, interfaces) in candidates {
        if has_other_network(&endpoint, interfaces).await == Some(false) {
            found.insert(Unpublished {
                network: network_name(runtime, endpoint.vni),
                endpoint: endpoint.name,
                port: port.to_string(),
            });
        }
    }
    found
}

/// Returns whether the container is also on a bridge of its runtime, which publishes the ports
/// itself. Returns `None` if the container has exited.
async fn has_other_network(endpoint: &LocalEndpoint, overlay: Vec<String>) -> Option<bool> {
    let netns = Netns::open(&endpoint.netns).ok()?;
    let devices = netns.run(|| async { links::list(&Handle::open().ok()?).await.ok() });
    let mut devices = devices.await.ok()??.into_values();
    Some(devices.any(|it| it.kind.is_pair() && !overlay.contains(&it.name)))
}

fn to_problem(found: &[&Unpublished]) -> Option<Problem> {
    let listed = found.iter().take(MAX_LISTED);
    let mut ports: Vec<_> = listed
        .clone()
        .map(|it| {
            let (port, endpoint, network) = (&it.port, &it.endpoint, &it.network);
            format!("port {port} of container {endpoint} in network {network} is not published")
        })
        .collect();
    if found.len() > MAX_LISTED {
        ports.push(format!("and {} more", found.len() - MAX_LISTED));
    }
    (!found.is_empty()).then(|| {
        Problem::of(ProblemCode::ENDPOINT_PORT_UNPUBLISHED, format!(
            "{}, because none of the container's networks has a gateway in the port's IP family",
            ports.join(", ")
        )).with_subjects(listed
            .map(|it| Subject::endpoint(it.network.as_str(), it.endpoint.as_str())))
    })
}
