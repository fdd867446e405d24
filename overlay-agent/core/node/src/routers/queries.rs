//! Answers which router a connection uses, and which groups need the operator's attention.

use std::{collections::BTreeSet, net::IpAddr};

use ipnet::IpNet;
use overlay_cluster::network::networks::ClusterNetwork;
use overlay_dataplane::routing::routers::{select_route, spares_guests};
use overlay_ebpf::abi::Vni;
use overlay_primitives::{
    address::subnet::special_use,
    diagnostic::{Finding, ProblemCode, REMEDY, Subject},
};

use super::{
    GroupName, GroupRouter, RouterGroup, RouterState, Sender, candidates::MissingRoute, node_name,
    withdrawal::RouterFaults,
};
use crate::{NodeMachine, shared::SharedState};

impl NodeMachine {
    /// Returns the LANs and routes of the networks that this node uses, sorted by network and name.
    pub fn router_groups(&self) -> &[RouterGroup] {
        &self.routers.groups
    }

    /// Whether the labels of a new container in network `vni` decide where its traffic goes.
    pub fn has_routes(&self, vni: Vni) -> bool {
        !self.planner.subnets.routes(vni).is_empty()
    }

    /// Returns the group that gets a new connection. The group drops the connection if it has no
    /// [router in use](RouterGroup::in_use), or if the sender is undecided.
    ///
    /// The host reaches the `guest_subnets` of its bridges directly, if a route names only a wider range.
    pub fn router_group_for(
        &self,
        sender: Sender,
        destination: IpAddr,
        guest_subnets: &BTreeSet<IpNet>,
    ) -> Option<&RouterGroup> {
        let is_used = |group: &&RouterGroup| match sender {
            Sender::Host => group.users.includes_host,
            Sender::Endpoint(vni, address) => {
                group.vni == vni
                    && (group.users.includes_all_containers
                        || group.users.endpoints.contains_key(&address)
                        || group.users.undecided.contains_key(&address))
            }
        };
        let used = self.routers.groups.iter().filter(is_used);
        let matching = used.filter_map(|group| {
            let prefix = group.destinations.longest_match(destination)?;
            let is_lan = matches!(group.name, GroupName::Lan(_));
            let spares = |it: &IpNet| it.contains(&destination) && spares_guests(prefix, *it);
            let is_spared = sender == Sender::Host && guest_subnets.iter().any(spares);
            let applies = is_lan || (!is_spared && self.is_steerable(prefix, destination));
            applies.then_some((group, prefix))
        });
        select_route(matching).map(|(group, _)| group)
    }

    /// Whether a route to `prefix` applies to `destination`.
    fn is_steerable(&self, prefix: IpNet, destination: IpAddr) -> bool {
        let subnets = &self.planner.subnets;
        let networks = self.shared.view.networks.values();
        let services = self.services.orchestrated.iter();
        let direct = subnets.filter.direct.iter();
        let mut exempt = (networks.flat_map(ClusterNetwork::prefixes))
            .chain(subnets.grants.iter().map(|(_, it)| it.subnet))
            .chain(services.flat_map(|it| it.cluster_ip_rules.service_subnets.iter().copied()))
            .chain(direct.copied().filter(|_| prefix.prefix_len() == 0));
        special_use(&destination.into()).is_none() && !exempt.any(|it| it.contains(&destination))
    }

    /// Returns the problems of the groups that this node uses or serves.
    pub fn router_problems(&self) -> Vec<Finding> {
        let missing = self.routers.missing.iter();
        let mut findings = Vec::from_iter(missing.map(|it| self.missing_route_problem(it)));
        let mut undecided = BTreeSet::new();
        for group in &self.routers.groups {
            undecided.extend(group.users.undecided.values().map(|it| (group.vni, it)));
            findings.extend(self.withdrawal_problem(group));
            // The routers' gateways are unknown until the first records have arrived.
            if self.remote.has_synced && group.users.has_senders() {
                findings.extend(self.sender_problem(group));
            }
        }
        findings.extend(undecided.into_iter().map(|(vni, endpoint)| {
            let text = format_args!(
                "the labels of endpoint {endpoint} or of its namespace are not known yet, so this \
                 node drops its traffic to the destinations of routes"
            );
            let subject = Subject::endpoint(self.network_label(vni), endpoint);
            Finding::new(ProblemCode::ROUTE_LABELS_PENDING, text).with_subjects([subject])
        }));
        findings
    }

    fn missing_route_problem(&self, missing: &MissingRoute) -> Finding {
        let (network, route) = (self.network_label(missing.vni), &missing.route);
        let (user, subject) = match &missing.endpoint {
            Some(name) => (
                format!("endpoint {name}"),
                Subject::endpoint(&network, name),
            ),
            None => ("this host".to_owned(), Subject::network(&network)),
        };
        let routes = self.planner.subnets.routes(missing.vni);
        let fault = match routes.iter().any(|it| it.name == *route) {
            true => "has a selector that excludes the endpoint",
            false => "does not exist",
        };
        let text = format_args!(
            "the outside traffic of {user} is dropped, because its route {route:?} in network \
             {network} {fault}"
        );
        Finding::new(ProblemCode::ROUTE_UNKNOWN, text).with_subjects([subject])
    }

    fn withdrawal_problem(&self, group: &RouterGroup) -> Option<Finding> {
        let own = group.router(self.shared.view.node)?;
        // The reconciler reports a route's missing address.
        let is_lan = matches!(group.name, GroupName::Lan(_));
        let is_reported = is_lan
            || lacks_default_route(&self.shared, group, own)
            || (own.fixed_addresses.iter()).any(|it| self.routers.unplugged.contains(it));
        (is_reported && own.state == RouterState::Withdrawn).then(|| {
            let network = self.network_label(group.vni);
            let text = format_args!(
                "this host cannot be the router for {} in network {network}, because it {}",
                group.name,
                fault(&self.shared, group, own)
            );
            let subject = Subject::network(&network);
            Finding::new(ProblemCode::ROUTER_WITHDRAWN, text).with_subjects([subject])
        })
    }

    fn sender_problem(&self, group: &RouterGroup) -> Option<Finding> {
        let view = &self.shared.view;
        if group.name == GroupName::UnknownRoute
            || super::own_lan_position(group, view.node).is_some()
        {
            return None;
        }
        let network = self.network_label(group.vni);
        let failed = group.routers.iter();
        let failed = failed.filter(|it| !it.state.is_usable() && it.state != RouterState::Refused);
        let describe = |it: &GroupRouter| {
            format!(
                "{} {}",
                node_name(view, it.node),
                fault(&self.shared, group, it)
            )
        };
        let faults = match Vec::from_iter(failed.clone().map(describe)).join(", ") {
            list if list.is_empty() => list,
            list => format!(" ({list})"),
        };
        let name = format!("{} in network {network}", group.name);
        let finding = match group.in_use() {
            None if group.users.includes_host && matches!(group.name, GroupName::Lan(_)) => {
                let text = format_args!(
                    "{name} has no working router{faults}, so its traffic is dropped{REMEDY}start a \
                     router, or add a standby router; if this host reaches the subnet without the \
                     overlay, run `overlay endpoint attach {network} --host --accept-routes none`"
                );
                Finding::new(ProblemCode::ROUTER_UNAVAILABLE, text)
            }
            None => Finding::new(
                ProblemCode::ROUTER_UNAVAILABLE,
                format_args!("{name} has no working router{faults}, so its traffic is dropped"),
            ),
            Some(router) => {
                let mut accepted = group.routers.iter();
                let first = accepted.find(|it| it.state != RouterState::Refused)?;
                let role = match first.node == router.node {
                    true if faults.is_empty() => return None,
                    true => "router",
                    false => "standby router",
                };
                let router = node_name(view, router.node);
                let text = format!("{name} uses its {role} {router}{faults}");
                Finding::new(ProblemCode::ROUTER_DEGRADED, text)
            }
        };
        let nodes = failed.map(|it| Subject::node(node_name(view, it.node)));
        Some(finding.with_subjects(nodes.chain([Subject::network(&network)])))
    }

    /// Returns a network's name, or its VNI if the view lacks the network.
    fn network_label(&self, vni: Vni) -> String {
        let network = self.shared.view.networks.get(&vni);
        network.map_or_else(|| vni.to_string(), |it| it.name.to_string())
    }
}

fn lacks_default_route(shared: &SharedState, group: &RouterGroup, router: &GroupRouter) -> bool {
    let faults = shared.node_row::<RouterFaults>(router.node);
    group.destinations.include_internet() && faults.is_some_and(|it| it.lacks_default_route)
}

/// Describes why a router does not work, as a predicate.
fn fault(shared: &SharedState, group: &RouterGroup, router: &GroupRouter) -> String {
    match (router.state, &group.name) {
        (RouterState::Withdrawn, GroupName::Lan(_)) => "has lost its link to the subnet".to_owned(),
        (RouterState::Withdrawn, _) if lacks_default_route(shared, group, router) => {
            "has no working default route".to_owned()
        }
        (RouterState::Withdrawn, _) => {
            let addresses = router.fixed_addresses.iter().map(ToString::to_string);
            let addresses = Vec::from_iter(addresses).join(" or ");
            format!("lacks the address {addresses} on a working link")
        }
        (RouterState::NoGateway, _) => "has no reachable gateway".to_owned(),
        _ => "does not respond".to_owned(),
    }
}
