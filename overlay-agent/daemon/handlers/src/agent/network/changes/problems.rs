//! Reports the networks that are not encrypted although they should be, and the nodes that cannot
//! follow a change.

use overlay_api::status::Problem;
use overlay_cluster::{
    encryption::EncryptionRequirement, network::networks::ClusterNetwork,
    network_change::NetworkChange, replicated::view::ClusterView,
};
use overlay_ebpf::abi::Vni;
use overlay_endpoint::growth::outdated_nodes;
use overlay_node::network_change::ChangeState;
use overlay_node_runtime::NodeRuntime;
use overlay_primitives::{
    diagnostic::{ProblemCode, Subject},
    text::name_list::{self, MAX_LISTED_NODES},
};

use crate::agent::cluster::lookup::{visible_networks, visible_rows};

pub fn problems(runtime: &NodeRuntime) -> Vec<Problem> {
    let (view, rows) = (runtime.view(), visible_rows(runtime));
    let is_required = EncryptionRequirement::from_rows(&rows).enabled;
    let networks = visible_networks(runtime).into_values();
    let problems = networks.filter_map(|network| {
        let change = NetworkChange::from_rows(&rows, network.vni);
        if network.encrypted {
            return match change.cut_off.is_empty() {
                true => None,
                false => cut_off_problem(runtime, network.vni),
            };
        }
        let name = &network.name;
        let command = format!("run `overlay network update --encrypted {name}` on a manager");
        let (code, message, remedy) = if change.is_encrypting() {
            (
                ProblemCode::NETWORK_ENCRYPTING,
                format!("network {name} is not encrypted yet, because the change is in progress"),
                format!("{command} to see the nodes that delay it"),
            )
        } else if view.has_lost_encryption(&network) {
            (
                ProblemCode::NETWORK_ENCRYPTION_LOST,
                format!(
                    "the managers list network {name} as unencrypted, but this node has seen \
                         its encryption and exchanges no cleartext with other nodes"
                ),
                command,
            )
        } else if is_required {
            (
                ProblemCode::NETWORK_UNENCRYPTED,
                format!("network {name} is not encrypted, although this cluster requires it"),
                command,
            )
        } else {
            return None;
        };
        Some(
            Problem::of(code, message)
                .with_remedy(remedy)
                .with_subjects([Subject::network(name)]),
        )
    });
    let outdated = (view.networks.values()).filter_map(|it| outdated_problem(&view, it));
    problems.chain(outdated).collect()
}

fn outdated_problem(view: &ClusterView, network: &ClusterNetwork) -> Option<Problem> {
    let nodes = outdated_nodes(view, network).into_iter();
    let (names, name) = (
        Vec::from_iter(nodes.map(ToString::to_string)),
        &network.name,
    );
    (!names.is_empty()).then(|| {
        let names = name_list::abbreviate(&names, MAX_LISTED_NODES);
        let message = format!(
            "network {name} has grown, but the release on {names} does not know the added subnets"
        );
        Problem::of(ProblemCode::NETWORK_NODES_OUTDATED, message)
            .with_subjects([Subject::network(name)])
    })
}

/// Names the nodes that an encryption has cut off, until they confirm it. Returns `None` on a worker.
fn cut_off_problem(runtime: &NodeRuntime, vni: Vni) -> Option<Problem> {
    let manager = runtime.manager.cluster_manager()?;
    let state = manager.with_log(|log| ChangeState::read(log?, vni))?;
    let nodes = runtime.read(|machine| state.still_cut_off(machine));
    let names = Vec::from_iter(state.names(&nodes).map(ToString::to_string));
    let network = &state.network.name;
    (!names.is_empty()).then(|| {
        Problem::of(ProblemCode::NETWORK_NODE_CUT_OFF, format!(
            "the encryption of network {network} has cut off {}, whose containers may still send \
             cleartext",
            name_list::abbreviate(&names, MAX_LISTED_NODES)
        )).with_subjects([Subject::network(network)])
    })
}
