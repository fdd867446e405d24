//! Opens the connections that [`TcpChecks`] schedules.

use std::{collections::BTreeMap, io::ErrorKind, net::SocketAddr, time::Duration};

use overlay_cluster::id::NodeId;
use overlay_environment::ticks::until_tick;
use overlay_node::tcp_checks::{MAX_CONCURRENT_CHECKS, TcpChecks};
use overlay_paths::{probe::ConnectOutcome, traversal::PeerRoute};
use overlay_transport::control::client::{ClientError, ControlClient};
use parking_lot::Mutex;
use tokio::{task::JoinSet, time::sleep};

use crate::machine::SharedMachine;

/// Interval between the passes that start the due checks and collect the results.
const PASS_INTERVAL: Duration = Duration::from_secs(1);

/// The checked node has rejected this node's certificate.
struct Rejected;

/// Checks the nodes that `suspects` returns, each on its route, until the node stops.
pub(crate) async fn run(
    machine: &SharedMachine,
    client: &ControlClient,
    checks: &Mutex<TcpChecks>,
    suspects: impl Fn() -> BTreeMap<NodeId, PeerRoute>,
) {
    let mut running: JoinSet<(NodeId, Result<ConnectOutcome, Rejected>)> = JoinSet::new();
    loop {
        sleep(until_tick(PASS_INTERVAL)).await;
        while let Some(result) = running.try_join_next() {
            match result {
                Ok((node, Ok(outcome))) => checks.lock().record_result(node, outcome),
                Ok((node, Err(Rejected))) => checks.lock().record_rejection(node),
                Err(_) => {}
            }
        }
        let (view, routes) = (machine.view(), suspects());
        let due = checks.lock().next_checks(
            machine.clock.now(),
            routes.keys().copied(),
            view.peers.len(),
            MAX_CONCURRENT_CHECKS - running.len(),
            &mut rand::rng(),
        );
        for node in due {
            if let Some((peer, route)) = view.peers.get(&node).zip(routes.get(&node)) {
                running.spawn(check(client.clone(), node, peer.contact.control, *route));
            }
        }
    }
}

async fn check(
    client: ControlClient,
    node: NodeId,
    listed: SocketAddr,
    route: PeerRoute,
) -> (NodeId, Result<ConnectOutcome, Rejected>) {
    // A response at another address, or over QUIC, says nothing about a filter on the route.
    let result = match route.address {
        Some(address) => client.check_tcp(address, node).await,
        None => client.connect(listed, node).await.map(drop),
    };
    let outcome = match result {
        Ok(()) => ConnectOutcome::AgentUp,
        Err(ClientError::Alert { .. }) => return (node, Err(Rejected)),
        // A NAT router can refuse the connection on behalf of a host that it no longer reaches.
        Err(_) if route.translated_address().is_some() => ConnectOutcome::NoResponse,
        Err(ClientError::Connect { error, .. }) if error.kind() == ErrorKind::ConnectionRefused => {
            ConnectOutcome::HostOnly
        }
        // An exiting agent aborts handshakes in the same way as an overloaded one.
        Err(error) if error.is_overload() => ConnectOutcome::HostOnly,
        Err(_) => ConnectOutcome::NoResponse,
    };
    (node, Ok(outcome))
}
