//! Builds status messages for nodes that gossip reports as down but that are reachable over TCP.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::SocketAddr,
};

use overlay_api::status::Problem;
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_primitives::diagnostic::{Message, ProblemCode, Subject};
use overlay_program::finding::Finding;
use overlay_protocols::name_list;
use overlay_runtime::status::GossipStatus;

/// Maximum number of node names listed in a problem. Further nodes are only counted.
const MAX_LISTED_NODES: usize = 5;

/// Explains why gossip reports `node` as down, if the node is reachable over TCP at `control`.
/// Returns `None` otherwise.
pub fn down_reason(gossip: &GossipStatus, node: &NodeId, control: SocketAddr) -> Option<String> {
    let is_tcp_reachable = gossip.tcp_reachable.contains(node);
    is_tcp_reachable.then(|| format!("responds {}", udp_blocked_message(control.port())))
}

/// Reports the nodes that are reachable only over TCP, as one problem per control port.
pub fn problems(tcp_reachable: &BTreeSet<NodeId>, view: &ClusterView) -> Vec<Problem> {
    let mut ports: BTreeMap<u16, Vec<&str>> = BTreeMap::new();
    for node in tcp_reachable {
        if let Some(peer) = view.peers.get(node) {
            let names = ports.entry(peer.contact.control.port()).or_default();
            names.push(peer.name.as_str());
        }
    }
    let problem = |(port, mut names): (u16, Vec<&str>)| {
        names.sort_unstable();
        let subjects = Subject::nodes(&names);
        let verb = if names.len() == 1 {
            "responds"
        } else {
            "respond"
        };
        let names = name_list::abbreviate(&names, MAX_LISTED_NODES);
        let ports = udp_blocked_message(port);
        let text = format_args!("{names} {verb} {ports}");
        Finding::error(ProblemCode::GOSSIP_BLOCKED, text)
            .with_subjects(subjects)
            .into()
    };
    ports.into_iter().map(problem).collect()
}

fn udp_blocked_message(port: u16) -> Message {
    Message::from(format!("on TCP {port} but not on UDP {port}"))
        .with_remedy("allow this UDP port in both directions")
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};

    use super::*;

    #[test]
    fn nodes_reachable_on_tcp_but_not_udp_are_reported_as_one_problem() {
        let view = view();
        let mut gossip = GossipStatus {
            up: [].into(),
            down: [id(2), id(3)].into(),
            tcp_reachable: [].into(),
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
        let reason = format!("responds {text}: allow this UDP port in both directions");
        assert_eq!(down_reason(&gossip, &id(2), control), Some(reason));
        let name = |n| view.peers[&id(n)].name.as_str();
        let [problem] = &problems(&gossip.tcp_reachable, &view)[..] else {
            panic!("one problem");
        };
        assert_eq!(problem.message, format!("{} responds {text}", name(2)));
        assert_eq!(problem.remedy, "allow this UDP port in both directions");

        gossip.tcp_reachable = [id(2), id(3)].into();
        let [problem] = &problems(&gossip.tcp_reachable, &view)[..] else {
            panic!("one problem");
        };
        let both = format!("{}, {} respond {text}", name(2), name(3));
        assert_eq!(problem.message, both);
    }
}
