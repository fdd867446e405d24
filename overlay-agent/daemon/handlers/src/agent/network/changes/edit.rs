//! Translates a request to change a network into an edit, and describes its effects, without I/O.

use std::collections::BTreeMap;

use overlay_api::{
    ApiError, Code,
    network_change::{Egress, NetworkChangeRequest},
};
use overlay_cluster::{
    names::Labels,
    network::{
        connectivity::{ConnectivityOptions, LINK_MTU_LABEL},
        edit::{ENCRYPTED_LATER_LABEL, NetworkEdit},
        egress_default::EgressSetting,
        networks::ClusterNetwork,
        origin::{ENGINE_ADDRESSES_LABEL, is_orchestrated},
    },
};

/// The prefix of the labels in which the overlay stores a network's options and origin.
const RESERVED_PREFIX: &str = "overlay.";

/// Returns the edit that `request` makes to `network`. It omits the settings that already match.
pub fn to_edit(
    network: &ClusterNetwork,
    request: &NetworkChangeRequest,
) -> Result<NetworkEdit, ApiError> {
    let name = &network.name;
    if network.encrypted && request.encrypted == Some(false) {
        return Err(ApiError::new(
            Code::Conflict,
            format!("network {name} is encrypted, and encryption can never be turned off"),
            "create another network for unencrypted traffic",
        ));
    }
    let added = request.labels_add.iter().map(|(key, _)| key);
    let mut keys = added.chain(request.labels_remove.iter().map(String::as_str));
    if let Some(key) = keys.find(|key| key.starts_with(RESERVED_PREFIX)) {
        return Err(ApiError::new(
            Code::BadRequest,
            format!("cannot change label {key}, because the overlay manages it"),
            "change the network's options with `--opt`",
        ));
    }
    let mut labels = BTreeMap::from(network.labels.clone());
    for key in &request.labels_remove {
        labels.remove(key);
    }
    labels.extend(BTreeMap::from(request.labels_add.clone()));
    if request.mtu.is_some() {
        labels.remove(LINK_MTU_LABEL);
        labels.extend(
            request
                .link_mtu
                .then(|| (LINK_MTU_LABEL.into(), "true".into())),
        );
    }
    labels.retain(|key, _| !ConnectivityOptions::is_option_label(key));
    let options = connectivity(network, request)?;
    let labels = Labels::new(labels).and_then(|it| options.add_to_labels(it));
    let target = ClusterNetwork {
        encrypted: request.encrypted.unwrap_or(network.encrypted),
        attachable: request.attachable.unwrap_or(network.attachable),
        replicate: request.replicate.unwrap_or(network.replicate),
        mtu: (request.mtu).map_or(network.mtu, |mtu| (mtu != 0).then_some(mtu)),
        labels: labels.map_err(|error| ApiError::bad_request(&error))?,
        ..network.clone()
    };
    let added = Vec::from_iter(request.subnets_add.iter().cloned().map(Into::into));
    let target = (target.with_subnets(&added)).map_err(|error| ApiError::bad_request(&error))?;
    let edit = NetworkEdit::between(network, &target);
    let applied = edit.apply(network);
    let applied = applied.map_err(|error| ApiError::bad_request(&error))?;
    if edit.encrypts && applied.labels.get(ENCRYPTED_LATER_LABEL).is_none() {
        return Err(ApiError::new(
            Code::BadRequest,
            format!("cannot encrypt network {name}, because it has no room for one more label"),
            "remove a label with `--label-rm`",
        ));
    }
    Ok(edit)
}

fn connectivity(
    network: &ClusterNetwork,
    request: &NetworkChangeRequest,
) -> Result<ConnectivityOptions, ApiError> {
    let (name, old) = (
        &network.name,
        ConnectivityOptions::from_labels(&network.labels),
    );
    let enables_egress = request.egress == Some(Egress::On);
    if old.internal && enables_egress {
        return Err(ApiError::new(
            Code::Conflict,
            format!("network {name} cannot have egress, because Docker created it as internal"),
            "create another network without `--internal`, and connect the containers to it",
        ));
    }
    if is_orchestrated(network) && request.gateway == Some(true) {
        return Err(ApiError::new(
            Code::Conflict,
            format!(
                "network {name} cannot have gateways, because Docker Swarm assigns all of its \
                 addresses"
            ),
            "omit `--opt gateway`",
        ));
    }
    let implies_gateway = enables_egress && !is_orchestrated(network);
    Ok(ConnectivityOptions {
        egress: match request.egress {
            None => old.egress,
            Some(Egress::On) => Some(true),
            Some(Egress::Off) => Some(false),
            Some(_) => None,
        },
        gateway: request.gateway.unwrap_or(old.gateway || implies_gateway),
        ..old
    })
}

/// Returns what the change from `old` to `new` cannot do, or does only for new containers.
pub fn notes(old: &ClusterNetwork, new: &ClusterNetwork, egress: EgressSetting) -> Vec<String> {
    let [before, after] = [old, new].map(|it| ConnectivityOptions::from_labels(&it.labels));
    let is_from_docker = is_orchestrated(old)
        || (old.labels.iter())
            .any(|(key, _)| key == ENGINE_ADDRESSES_LABEL || key.starts_with("com.docker."));
    let encrypts = new.encrypted && !old.encrypted;
    let changes_options =
        encrypts || before != after || (old.mtu, old.replicate) != (new.mtu, new.replicate);
    let loses_egress = egress.allows(old) && !egress.allows(new);
    let changes_egress = egress.allows(old) != egress.allows(new)
        || before.has_gateway_egress() != after.has_gateway_egress();
    let notes = [
        (
            is_from_docker && changes_options,
            "Docker's copy of the options cannot change, so `docker network inspect` keeps showing \
             the old ones. If Docker creates the network again, it uses the options in your \
             command, Compose file or stack file.",
        ),
        (
            is_orchestrated(old) && encrypts,
            "If all managers run release 0.8 or later, a Swarm network with this name is still \
             encrypted then, until you run `overlay network forget-encryption`.",
        ),
        (
            is_from_docker && encrypts && egress.allows(new),
            "Docker containers keep their egress, which is not encrypted.",
        ),
        (
            is_orchestrated(old) && encrypts,
            "If a service publishes its ports through another unencrypted network, the ports move \
             to this network, which resets their connections.",
        ),
        // Docker containers can join any network, and may keep an egress that was turned off. With
        // egress through the gateways, the bridge is worth a note only in Docker's own networks.
        (
            changes_egress && (is_from_docker || !after.has_gateway_egress()),
            "A running Docker container gains or loses the egress through Docker's bridge only \
             when it restarts.",
        ),
        (
            loses_egress,
            "A Docker container that publishes ports cannot start without egress.",
        ),
        (
            before.has_gateway_egress() && !after.has_gateway_egress(),
            "Egress through the gateways stops immediately, also for Docker containers.",
        ),
        (
            is_from_docker && old.prefixes().ne(new.prefixes()),
            "`docker network inspect` keeps showing the initial subnets, and Docker accepts `--ip` \
             only within them.",
        ),
        (
            old.attachable && !new.attachable,
            "Running containers stay attached, but cannot be attached again after a restart.",
        ),
        (
            is_orchestrated(old) && old.attachable != new.attachable,
            "The setting applies only to `overlay endpoint attach`. Docker Swarm keeps its own \
             `--attachable`.",
        ),
    ];
    let notes = notes.into_iter().filter(|(applies, _)| *applies);
    notes.map(|(_, note)| note.to_owned()).collect()
}
