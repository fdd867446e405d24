//! Sends the route probes that need a temporary port, and reports changed and missing routes.

use std::{
    io,
    net::SocketAddr,
    sync::Arc,
    time::{Duration, UNIX_EPOCH},
};

use overlay_cluster::id::NodeId;
use overlay_environment::ticks::until_tick;
use overlay_node::NodeMachine;
use overlay_paths::traversal::{OutgoingProbe, RouteReason, message::is_route_probe};
use overlay_primitives::{
    diagnostic::{Message, ProblemCode},
    text::name_list,
};
use overlay_transport::control::client::ControlClient;
use tokio::{
    net::UdpSocket,
    task::JoinSet,
    time::{sleep, timeout},
};

use crate::{action_queues::ActionQueues, machine::SharedMachine, status::reporter::Reporter};

/// How long a temporary port waits for its reply.
const REPLY_TIMEOUT: Duration = Duration::from_secs(2);
/// Maximum number of temporary ports. The state machine repeats a probe that gets none.
const MAX_TEMPORARY_PORTS: usize = 128;
const REPORT_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of node names listed in a message.
const MAX_LISTED_NODES: usize = 3;

/// Sends each queued probe from a port of its own, and passes the reply to the state machine.
pub(crate) async fn send_unsolicited_probes(
    machine: Arc<SharedMachine>,
    queues: Arc<ActionQueues>,
) {
    let mut exchanges = JoinSet::new();
    loop {
        tokio::select! {
            () = queues.probes_queued.notified() => {
                let probes = std::mem::take(&mut queues.pending().probes);
                for mut probe in probes.into_iter().take(MAX_TEMPORARY_PORTS - exchanges.len()) {
                    probe.from = queues.outbox.source_of(&probe);
                    exchanges.spawn(timeout(REPLY_TIMEOUT, exchange(probe)));
                }
            }
            Some(result) = exchanges.join_next() => {
                if let Ok(Ok(Ok((from, reply)))) = result && is_route_probe(&reply) {
                    machine.update(|it, now, rng| it.handle_datagram(from, &reply, now, rng));
                }
            }
        }
    }
}

async fn exchange(probe: OutgoingProbe) -> io::Result<(SocketAddr, Vec<u8>)> {
    let socket = UdpSocket::bind((probe.from, 0)).await?;
    overlay_transport::route_bypass::mark(&socket)?;
    socket.connect(probe.to).await?;
    socket.send(&probe.bytes).await?;
    let mut reply = Vec::with_capacity(512);
    socket.recv_buf(&mut reply).await?;
    Ok((probe.to, reply))
}

/// Logs the changes of the routes, and reports the peers that respond at no address.
pub(crate) async fn report_routes(
    machine: Arc<SharedMachine>,
    client: ControlClient,
    reporter: Arc<Reporter>,
) {
    let mut logged = client.dialer.routes().routes.clone();
    let mut logged_relays = client.dialer.routes().relayed.clone();
    loop {
        sleep(until_tick(REPORT_INTERVAL)).await;
        let (routes, view) = (client.dialer.routes().routes.clone(), machine.view());
        for change in logged.diff(&routes) {
            let [old, new] =
                [change.old, change.new].map(|it| it.map(|it| (it.address, it.reason)));
            let Some(peer) = view.peers.get(change.key).filter(|_| old != new) else {
                continue;
            };
            let (address, reason) =
                new.unwrap_or((Some(peer.contact.control), RouteReason::Direct));
            let (address, why) = (address.map(tracing::field::display), reason.explanation());
            tracing::info!(peer = %peer.name, address, "the route to a peer changed: {why}");
        }
        logged = routes;
        let relayed = client.dialer.routes().relayed.clone();
        let name = |node| view.peers.get(node).map(|it| it.name.as_str());
        for change in logged_relays.diff(&relayed) {
            let (peer, relay) = (name(change.key), change.new.and_then(|it| name(&it.relay)));
            tracing::info!(peer, relay, "the relay to a peer changed");
        }
        logged_relays = relayed;
        if machine.read(|it| it.reachability().spans_sites()) {
            let wall = UNIX_EPOCH.elapsed().unwrap_or_default();
            machine.update(|machine, now, _| machine.set_wall_clock(wall, now));
        }
        let problem =
            machine.read(|machine| describe(machine, &machine.reachability().unreachable_peers()));
        reporter.set_problem(ProblemCode::PEER_BEHIND_NAT, problem);
    }
}

fn describe(machine: &NodeMachine, unreachable: &[NodeId]) -> Option<Message> {
    let view = machine.view();
    // A peer in another IP family has a problem of its own.
    let peers =
        (unreachable.iter()).filter(|node| !machine.reachability().is_in_another_family(node));
    let peers = peers.filter_map(|node| view.peers.get(node));
    let mut names = Vec::from_iter(peers.map(|peer| peer.name.as_str()));
    names.first()?;
    names.sort_unstable();
    let names = name_list::abbreviate(&names, MAX_LISTED_NODES);
    let port = view.peers.get(&view.node)?.contact.control.port();
    let message = Message::from(format!(
        "this node cannot reach {names}: its UDP probes get no response at any known address"
    ));
    Some(message.with_remedy(format!(
        "if both nodes are behind NAT, forward UDP port {port} on the router of one of them to that \
         node; if that node is already reachable, or the outside port differs, add the outside \
         address and port to `public_addresses` in that node's configuration; or let a node that \
         both can reach relay their traffic, with `overlay node allow-relay NODE`"
    )))
}
