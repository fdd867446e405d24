//! Builds status messages for the nodes that gossip does not reach.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_api::status::Problem;
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_node_runtime::status::GossipStatus;
use overlay_primitives::{
    diagnostic::{Finding, Message, ProblemCode, Subject},
    text::name_list,
};

use super::address_mismatch::describe_nodes;

/// Explains why gossip reports `node` as down, if the node is reachable over TCP at `control`.
/// Returns `None` otherwise.
pub fn down_reason(gossip: &GossipStatus, node: &NodeId, control: SocketAddr) -> Option<String> {
    let is_tcp_reachable = gossip.tcp_reachable.contains(node);
    is_tcp_reachable.then(|| format!("responds {}", udp_blocked_message(control.port())))
}

/// Reports the nodes that are reachable only over TCP, as one problem per control port.
pub fn problems(tcp_reachable: &BTreeSet<NodeId>, view: &ClusterView) -> Vec<Problem> {
    let mut ports: BTreeMap<u16, BTreeSet<NodeId>> = BTreeMap::new();
    for node in tcp_reachable {
        if let Some(peer) = view.peers.get(node) {
            let nodes = ports.entry(peer.contact.control.port()).or_default();
            nodes.insert(*node);
        }
    }
    let problem = |(port, nodes): (u16, BTreeSet<NodeId>)| {
        let (names, subjects) = describe_nodes(view, &nodes)?;
        let verb = if nodes.len() == 1 {
            "responds"
        } else {
            "respond"
        };
        let ports = udp_blocked_message(port);
        let text = format_args!("{names} {verb} {ports}");
        let finding = Finding::new(ProblemCode::GOSSIP_BLOCKED, text);
        Some(finding.with_subjects(subjects).into())
    };
    ports.into_iter().filter_map(problem).collect()
}

/// Reports the nodes that reject this node's certificate. Either side's member list can be outdated.
pub fn rejection_problem(rejecting: &BTreeSet<NodeId>, view: &ClusterView) -> Option<Problem> {
    let (names, subjects) = describe_nodes(view, rejecting)?;
    Some(
        Problem::of(
            ProblemCode::NODE_REJECTED,
            format!("this node's certificate is rejected by {names}"),
        )
        .with_subjects(subjects),
    )
}

/// Reports the nodes from which this node is cut off, as one problem. The cause is unknown.
pub fn cut_off_problem(
    unreachable: &BTreeMap<NodeId, Option<SocketAddr>>,
    view: &ClusterView,
) -> Option<Problem> {
    let mut nodes: BTreeMap<&str, Option<SocketAddr>> = BTreeMap::new();
    for (node, address) in unreachable {
        nodes.extend(view.peers.get(node).map(|it| (it.name.as_str(), *address)));
    }
    if nodes.is_empty() {
        return None;
    }
    let tried = Vec::from_iter(nodes.iter().map(|(name, address)| match address {
        Some(address) => format!("{name} at {address}"),
        None => format!("{name} at any known address"),
    }));
    let tried = name_list::abbreviate(&tried, name_list::MAX_LISTED_NODES);
    Some(
        Problem::of(
            ProblemCode::NODE_UNREACHABLE,
            format!("this node gets no response from {tried}"),
        )
        .with_subjects(Subject::nodes(&Vec::from_iter(nodes.into_keys()))),
    )
}

fn udp_blocked_message(port: u16) -> Message {
    let remedy = ProblemCode::GOSSIP_BLOCKED.kind().remedy;
    Message::from(format!("on TCP {port} but not on UDP {port}")).with_remedy(remedy)
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};

    use super::*;

    #[test]
    fn cut_off_nodes_are_reported_with_the_addresses_of_their_routes() {
        let view = view();
        assert_eq!(cut_off_problem(&BTreeMap::new(), &view), None);
        let public: SocketAddr = "203.0.113.7:7791".parse().unwrap();
        let unreachable = BTreeMap::from([(id(2), Some(public)), (id(3), None)]);
        let problem = cut_off_problem(&unreachable, &view).unwrap();
        let names = [2, 3].map(|n| view.peers[&id(n)].name.as_str());
        let expected = format!(
            "this node gets no response from {} at {public}, {} at any known address",
            names[0], names[1]
        );
        assert_eq!(problem.message, expected);
        assert_eq!(problem.subjects, Subject::nodes(&names));
    }

    #[test]
    fn nodes_reachable_on_tcp_but_not_udp_are_reported_as_one_problem() {
        let view = view();
        let mut gossip = GossipStatus {
            up: [].into(),
            down: [id(2), id(3)].into(),
            tcp_reachable: [].into(),
            rejecting: [].into(),
            unreachable: [].into(),
            records: 0,
            counters: Default::default(),
            unsent: 0,
            overflowed: 0,
        };
        let control = view.peers[&id(2)].contact.control;
        assert_eq!(problems(&gossip.tcp_reachable, &view), []);
        assert_eq!(down_reason(&gossip, &id(2), control), None);

        gossip.tcp_reachable = [id(2)].into();
        let port = control.port();
        let text = format!("on TCP {port} but not on UDP {port}");
        let remedy = ProblemCode::GOSSIP_BLOCKED.kind().remedy;
        let reason = format!("responds {text}: {remedy}");
        assert_eq!(down_reason(&gossip, &id(2), control), Some(reason));
        let name = |n| view.peers[&id(n)].name.as_str();
        let [problem] = &problems(&gossip.tcp_reachable, &view)[..] else {
            panic!("one problem");
        };
        assert_eq!(problem.message, format!("{} responds {text}", name(2)));
        assert_eq!(problem.remedy, remedy);

        gossip.tcp_reachable = [id(2), id(3)].into();
        let [problem] = &problems(&gossip.tcp_reachable, &view)[..] else {
            panic!("one problem");
        };
        let both = format!("{}, {} respond {text}", name(2), name(3));
        assert_eq!(problem.message, both);
    }
}
