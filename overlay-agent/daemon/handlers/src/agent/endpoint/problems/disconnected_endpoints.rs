//! Reports the local endpoints whose network no longer exists, or whose address belongs to another
//! node.
//!
//! The agent does not detach such an endpoint, because the restore of a newer backup reconnects it.

use overlay_api::status::Problem;
use overlay_cluster::replicated::view::ClusterView;
use overlay_dataplane::desired::LocalEndpoint;
use overlay_endpoint::{attach::leases::address_of_another_node, gateway::has_network};
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{Finding, ProblemCode, REMEDY, Subject};

pub(crate) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let endpoints = machine.endpoints().iter();
    let findings = endpoints.filter_map(|it| finding(machine.view(), it));
    findings.map(Problem::from).collect()
}

/// Returns `None` for a gateway, because the agent replaces a disconnected gateway by itself.
pub(crate) fn finding(view: &ClusterView, endpoint: &LocalEndpoint) -> Option<Finding> {
    if endpoint.is_gateway() {
        return None;
    }
    let (name, vni) = (&endpoint.name, endpoint.vni);
    if !has_network(view, endpoint) {
        let text = format_args!(
            "endpoint {name} is disconnected, because this node no longer has its subnet or network (VNI \
             {vni}){REMEDY}run `overlay endpoint detach {vni} {name}`, and attach the container to \
             an existing network"
        );
        let finding = Finding::new(ProblemCode::ENDPOINT_NETWORK_MISSING, text);
        return Some(finding.with_subjects([Subject::endpoint(vni, name)]));
    }
    let address = address_of_another_node(view, endpoint)?;
    let network = &view.networks.get(&vni)?.name;
    let text = format_args!(
        "other nodes ignore endpoint {name}, because its address {address} is leased to another \
         node{REMEDY}run `overlay endpoint detach {network} {name}`, and attach the container again"
    );
    let finding = Finding::new(ProblemCode::ENDPOINT_ADDRESS_UNLEASED, text);
    Some(finding.with_subjects([Subject::endpoint(network, name)]))
}

#[cfg(test)]
mod tests {
    use overlay_cluster::testing::{BLUE, GREEN, ip, view};
    use overlay_dataplane::testing::local;

    use super::*;

    #[test]
    fn endpoint_is_reported_unless_its_node_has_the_network_and_the_address() {
        let code = |network, address| {
            let mut endpoint = local(network, 1);
            endpoint.addresses = vec![(address, 16)];
            finding(&view(), &endpoint).map(|it| it.code)
        };
        let missing = Some(ProblemCode::ENDPOINT_NETWORK_MISSING);
        assert_eq!(code(BLUE, ip(BLUE, 1, 1)), None);
        assert_eq!(code(9999, ip(BLUE, 1, 1)), missing);
        assert_eq!(code(BLUE, ip(GREEN, 1, 1)), missing);
        let unleased = Some(ProblemCode::ENDPOINT_ADDRESS_UNLEASED);
        assert_eq!(code(BLUE, ip(BLUE, 2, 1)), unleased);
    }
}
