//! Reports the networks that are about to run out of addresses.

use overlay_api::status::Problem;
use overlay_cluster::network::{growth::is_assigned_by_engine, networks::ClusterNetwork};
use overlay_endpoint::growth::{AddressUsage, nearly_full};
use overlay_node::NodeMachine;
use overlay_primitives::diagnostic::{ProblemCode, Subject};

pub(crate) fn problems(machine: &NodeMachine) -> Vec<Problem> {
    let view = machine.view();
    let services = machine.endpoints().service_index(view);
    let problem = |network: &ClusterNetwork| {
        let (name, vni) = (&network.name, network.vni);
        let addresses = || {
            let local = machine.endpoints().iter().filter(|it| it.vni == vni);
            let local = local.flat_map(|it| &it.addresses).map(|it| it.0);
            let remote = machine.remote().accepted().endpoints();
            let remote = remote.filter(|(_, it)| it.vni == vni);
            Vec::from_iter(local.chain(remote.flat_map(|(_, it)| it.ips.iter().copied())))
        };
        let AddressUsage {
            family,
            used,
            capacity,
        } = nearly_full(view, &services, network, addresses)?;
        let remedy = if machine.pod_network() == Some(vni) {
            let current = network.outer_subnets().into_iter();
            let current = Vec::from_iter(current.map(|it| it.net().to_string())).join(",");
            format!("add a subnet: run `helm upgrade` with `--set 'subnets={{{current},SUBNET}}'`")
        } else if is_assigned_by_engine(network) {
            "create a Docker network with a larger subnet, and move the containers or services to it"
                .to_owned()
        } else {
            format!("run `overlay network update --subnet SUBNET {name}` on a manager")
        };
        let message = format!("network {name} uses {used} of its {capacity} {family} addresses");
        let problem = Problem::of(ProblemCode::NETWORK_NEARLY_FULL, message).with_remedy(remedy);
        Some(problem.with_subjects([Subject::network(name)]))
    };
    view.networks.values().filter_map(problem).collect()
}
