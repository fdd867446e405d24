//! Reports the addresses that keep this node from reaching other nodes. The symptoms resemble those
//! of a firewall.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_api::status::Problem;
use overlay_cluster::{id::NodeId, replicated::view::ClusterView};
use overlay_node_runtime::{NodeRuntime, status::GossipStatus};
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::name_list,
};
use overlay_syscalls::udp_source::source_address_for;

/// Maximum number of route lookups for one status.
const MAX_LOOKUPS: usize = 64;

/// Returns the problems, and removes the nodes in another IP family from `gossip.unreachable`,
/// which holds the nodes that fail for an unknown reason.
pub(crate) fn problems(runtime: &NodeRuntime, gossip: &mut GossipStatus) -> Vec<Problem> {
    let view = runtime.view();
    let (mut other_family, mut silent) = (BTreeSet::new(), BTreeSet::new());
    let sources = runtime.read(|machine| {
        let failing = machine.reachability().peers_without_tunnel();
        let failing = failing.chain(gossip.unreachable.keys().copied());
        other_family.extend(failing.filter(|it| machine.reachability().is_in_another_family(it)));
        // These nodes are known to run, because they respond over TCP or through other members.
        silent.extend(machine.reachability().unreachable_peers());
        silent.extend(&gossip.tcp_reachable);
        machine.reachability().tunnel_sources()
    });
    (gossip.unreachable).retain(|node, _| !other_family.contains(node));

    let mut by_source: BTreeMap<IpAddr, BTreeSet<NodeId>> = BTreeMap::new();
    for node in silent.difference(&other_family).take(MAX_LOOKUPS) {
        let contact = view.peers.get(node).map(|it| &it.contact);
        if let Some(contact) = contact.filter(|it| !it.is_placeholder(node))
            && let Ok(routed) = source_address_for(contact.control.ip())
        {
            by_source.entry(routed).or_default().insert(*node);
        }
    }
    let by_source = by_source.iter();
    by_source
        .filter_map(|(routed, nodes)| source_problem(&view, nodes, &sources, *routed))
        .chain(family_problem(&view, &other_family, &sources))
        .collect()
}

fn family_problem(
    view: &ClusterView,
    nodes: &BTreeSet<NodeId>,
    sources: &[IpAddr],
) -> Option<Problem> {
    let (names, subjects) = describe_nodes(view, nodes)?;
    let (own, other) = match sources.first()?.is_ipv4() {
        true => ("IPv4", "IPv6"),
        false => ("IPv6", "IPv4"),
    };
    Some(
        Problem::of(
            ProblemCode::PEER_FAMILY_MISMATCH,
            format!(
                "this node advertises only {own}, so it cannot reach the nodes that advertise only \
             {other}: {names}"
            ),
        )
        .with_subjects(subjects),
    )
}

/// `routed` is the source address of the host's route to `nodes`.
fn source_problem(
    view: &ClusterView,
    nodes: &BTreeSet<NodeId>,
    sources: &[IpAddr],
    routed: IpAddr,
) -> Option<Problem> {
    let used = sources.iter().find(|it| it.is_ipv4() == routed.is_ipv4());
    let used = used.filter(|_| !sources.contains(&routed))?;
    let (names, subjects) = describe_nodes(view, nodes)?;
    Some(Problem::of(ProblemCode::SOURCE_ADDRESS_MISMATCH, format!(
            "this node sends UDP from {used} and gets no response from {names}; the host's route \
             there has the source address {routed}"
        )).with_remedy(format!(
            "if {used} is not reachable from there, run `overlay node update --advertise {routed} \
             {}` on a manager",
            view.own_name()
        )).with_subjects(subjects))
}

/// Returns the names of `nodes` as text and as subjects, or `None` if none of them is a member.
pub(crate) fn describe_nodes(
    view: &ClusterView,
    nodes: &BTreeSet<NodeId>,
) -> Option<(String, Vec<Subject>)> {
    let members = nodes.iter().filter_map(|it| view.peers.get(it));
    let mut names = Vec::from_iter(members.map(|it| it.name.as_str()));
    names.first()?;
    names.sort_unstable();
    let text = name_list::abbreviate(&names, name_list::MAX_LISTED_NODES);
    Some((text, Subject::nodes(&names)))
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{id, view};

    use super::*;

    #[test]
    fn source_address_is_reported_only_if_the_node_does_not_send_from_it() {
        let [private, public] = [[10, 0, 0, 11], [198, 51, 100, 1]].map(IpAddr::from);
        let report = |sources: &[IpAddr]| source_problem(&view(), &[id(2)].into(), sources, public);
        let remedy = report(&[private]).unwrap().remedy;
        let command = format!("--advertise 198.51.100.1 {}`", view().own_name());
        assert!(remedy.contains(&command), "{remedy}");
        assert_eq!(report(&[public]), None);
        // The node has failed over to its second uplink.
        assert_eq!(report(&[private, public]), None);
    }
}
