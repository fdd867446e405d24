//! Replaces a placeholder network by a network with its real name.
//!
//! Docker reveals a network's name only after it has created the network, and the Raft log has no
//! command that renames a network. The leader therefore appends a removal and a creation. The
//! leader prepares one such proposal at a time, so no other network can take the subnet in between.

use std::collections::BTreeMap;

use overlay_cluster::{
    names::{Labels, NameError},
    network::networks::{ClusterNetwork, NetworkRequest},
    replicated::{command::Command, state::ClusterState},
};

/// Label that marks a network which still has a placeholder name. Its value is Docker's network ID.
pub const UNNAMED_LABEL: &str = "overlay.engine";
/// Label of a request that replaces a placeholder. Its value is the placeholder's name.
const REPLACES_LABEL: &str = "overlay.replaces";

/// Returns whether the network was just created through Docker and still has its placeholder name.
pub fn is_unnamed(network: &ClusterNetwork) -> bool {
    network.labels.get(UNNAMED_LABEL).is_some()
}

/// Makes `request` replace `placeholder`, which must have no endpoints. A leader of release 0.5
/// rejects the result, because the subnets overlap.
pub fn replacing(
    mut request: NetworkRequest,
    placeholder: &ClusterNetwork,
) -> Result<NetworkRequest, NameError> {
    let mut labels = other_labels(&request.labels);
    labels.insert(REPLACES_LABEL.to_owned(), placeholder.name.to_string());
    request.labels = Labels::new(labels)?;
    Ok(request)
}

/// Returns the commands that create the network, after the removal of the placeholder that it
/// replaces.
pub(super) fn creation_commands(log: &ClusterState, mut request: NetworkRequest) -> Vec<Command> {
    let Some(name) = request.labels.get(REPLACES_LABEL) else {
        return vec![Command::CreateNetwork(request)];
    };
    let placeholder = (log.networks().iter()).find(|it| it.name.as_str() == name && is_unnamed(it));
    // A subset of valid labels is valid.
    request.labels = Labels::new(other_labels(&request.labels)).unwrap_or_default();
    let mut commands = Vec::new();
    if let Some(placeholder) = placeholder {
        let blocks = log.blocks().count(placeholder.vni);
        if blocks > 0 {
            // A gateway has leased an address, so the VNI stays reserved until an epoch retires.
            request.vni = None;
        }
        commands.push(Command::RemoveNetwork {
            vni: placeholder.vni,
            endpoints: 0,
            discard: u32::try_from(blocks).unwrap_or(u32::MAX),
        });
    }
    commands.push(Command::CreateNetwork(request));
    commands
}

fn other_labels(labels: &Labels) -> BTreeMap<String, String> {
    let others = labels.iter().filter(|(key, _)| *key != REPLACES_LABEL);
    others
        .map(|(key, value)| (key.to_owned(), value.to_owned()))
        .collect()
}
