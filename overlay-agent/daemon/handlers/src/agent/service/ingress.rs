//! Opens the published ports of services on this host, and reports their state.
//!
//! DNAT would silently take the traffic of any listener, including sshd, so the host's sockets are
//! exempt from the rules. Binding the port, as Docker does, would make a server that starts later
//! fail.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use overlay_api::service::PublishedService;
use overlay_environment::ticks::until_tick;
use overlay_node::NodeMachine;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::{
    diagnostic::{Finding, Message, ProblemCode, Subject},
    text::name_list::abbreviate,
};
use overlay_service::row::ClusterService;
use overlay_syscalls::host_sockets;
use tokio::{
    task::spawn_blocking,
    time::{Instant, sleep},
};

use crate::agent::{
    endpoint::gateways::VIEW_INTERVAL,
    node::node_changes::{NodeChanges, POLL_INTERVAL},
};

/// Maximum time for which an API call waits until this node has opened a service's ports.
const OPEN_TIMEOUT: Duration = Duration::from_secs(5);
const OPEN_POLL_INTERVAL: Duration = Duration::from_millis(20);
/// Maximum number of ports or nodes listed in a message.
const MAX_LISTED: usize = 8;
/// The pause after listing the host's sockets is at least this multiple of the listing's duration.
/// Podman holds one socket per published port, so a listing can be long.
const LISTING_PAUSE_FACTOR: u32 = 20;
const MAX_LISTING_PAUSE: Duration = Duration::from_secs(10);

/// Spawns a task that compares the published ports with the host's sockets. The comparison repeats,
/// because a server such as sshd can start after the agent.
pub(crate) fn spawn_port_check(runtime: &Arc<NodeRuntime>) {
    let node = runtime.clone();
    runtime.spawn(async move {
        let published = |machine: &NodeMachine| -> BTreeSet<_> {
            let services = machine.ports().published_services();
            services
                .flat_map(|it| &it.attributes.published)
                .copied()
                .collect()
        };
        let mut views = node.subscribe_views();
        let (mut changes, mut was_publishing) = (NodeChanges::new(&node), true);
        loop {
            let ports = node.read(published);
            let (is_publishing, started) =
                (node.read(|it| it.ports().publishes_ports()), Instant::now());
            if was_publishing || is_publishing {
                check_ports(&node, is_publishing).await;
            }
            was_publishing = is_publishing;
            let pause = until_tick(POLL_INTERVAL)
                .max(started.elapsed() * LISTING_PAUSE_FACTOR)
                .min(MAX_LISTING_PAUSE);
            let ports_changed = async {
                while views.changed().await.is_err() || node.read(published) == ports {
                    sleep(VIEW_INTERVAL).await;
                }
            };
            tokio::select! {
                () = ports_changed => {}
                () = sleep(pause), if is_publishing => {}
                () = changes.pause(false), if !is_publishing => {}
            }
        }
    });
}

/// Passes the host's current sockets to the node. Returns `false` if listing them failed.
pub(crate) async fn check_ports(runtime: &NodeRuntime, is_publishing: bool) -> bool {
    let listed = spawn_blocking(move || is_publishing.then(host_sockets::list).transpose()).await;
    let listed = listed.unwrap_or_else(|error| Err(error.into()));
    if let Ok(sockets) = &listed {
        runtime.update(|machine, now, rng| machine.set_host_sockets(sockets.as_deref(), now, rng));
    }
    let is_listed = listed.is_ok();
    let problem = listed.err().map(|error| {
        Message::from_display(&format_args!(
            "cannot open newly published ports, because listing the host's sockets failed: {error}"
        ))
    });
    runtime.set_problem(ProblemCode::PUBLISHED_PORTS_UNCHECKED, problem);
    is_listed
}

/// Waits until this node's desired data plane has the published ports of `service`, if it should
/// have them. A timeout is not reported, because the status shows its cause.
pub(crate) async fn wait_until_open(runtime: &NodeRuntime, service: &ClusterService) {
    let deadline = Instant::now() + OPEN_TIMEOUT;
    let is_pending = |machine: &NodeMachine| {
        machine.ports().published_services().any(|it| it == service)
            && !machine.ports().has_opened_ports(service)
    };
    while runtime.read(is_pending) && Instant::now() < deadline {
        sleep(OPEN_POLL_INTERVAL).await;
    }
}

/// Lists the services whose published ports this node has opened.
pub(crate) fn open_services(machine: &NodeMachine) -> Vec<PublishedService> {
    let services = machine.ports().published_services();
    services
        .filter(|it| machine.ports().has_opened_ports(it))
        .map(|it| PublishedService {
            name: it.name.clone(),
            network: network_name(machine, it),
            published: it.attributes.published.iter().copied().collect(),
        })
        .collect()
}

/// Returns the reasons why external clients cannot reach a published service.
pub(crate) fn findings(machine: &NodeMachine) -> Vec<Finding> {
    let services = machine.ports().published_services();
    let conflicts = services.filter_map(|service| port_conflict(machine, service));
    conflicts.collect()
}

fn port_conflict(machine: &NodeMachine, service: &ClusterService) -> Option<Finding> {
    let mut users = BTreeSet::new();
    for &port in &service.attributes.published {
        let sockets = machine.ports().sockets_using(port);
        let sockets = sockets.filter(|socket| {
            !socket.has_private_address() && !machine.ports().is_own_socket(socket)
        });
        users.extend(sockets.map(|socket| format!("a process listens on {socket}")));
        let endpoints = machine.endpoints().iter();
        let taken = endpoints.flat_map(|it| &it.exposed.ports);
        let taken = taken.filter(|it| it.overlaps(&port));
        users.extend(taken.map(|other| format!("an endpoint publishes {other}")));
    }
    if users.is_empty() {
        return None;
    }
    let users: Vec<_> = users.iter().map(String::as_str).collect();
    let network = network_name(machine, service);
    let text = format!(
        "service {} in network {network} does not get all of its published ports on this node, \
         because {}",
        service.name,
        abbreviate(&users, MAX_LISTED)
    );
    let finding = Finding::new(ProblemCode::PUBLISHED_PORT_IN_USE, text);
    Some(finding.with_subjects([Subject::service(network, &service.name)]))
}

fn network_name(machine: &NodeMachine, service: &ClusterService) -> String {
    let network = machine.view().networks.get(&service.network);
    network.map_or_else(|| service.network.to_string(), |it| it.name.to_string())
}
