//! Records the host's own address if the member list has a different one.
//!
//! That is the case for a host that advertises the public address of a 1:1 NAT, and for a host whose
//! private address a member in another site already has.

use std::net::{IpAddr, SocketAddr};

use overlay_api::ApiError;
use overlay_cluster::{identity::Role, member::Contact, replicated::view::ClusterView};
use overlay_node_runtime::api_errors as errors;
use overlay_paths::traversal::HostPort;
use overlay_storage::membership::MembershipFiles;

use super::host_addresses;

/// Stores the private address of a new member, if it needs one. `requested` is the contact with
/// which the host applied.
pub(crate) async fn save_for_new_member(
    files: &MembershipFiles,
    view: &ClusterView,
    requested: &Contact,
) -> Result<(), ApiError> {
    let Some(own) = view.peers.get(&view.node) else {
        return Ok(());
    };
    let routes = files.routes().routes;
    let host = host_addresses::read(view, &routes).await;
    let host = host.map_err(|error| errors::internal(&error))?;
    let advertised = requested.control.ip();
    let private: Option<IpAddr> = match host.all.contains_key(&advertised) {
        true => Some(advertised),
        false => host.source_addresses.same_family_as(advertised),
    };
    let listed = own.contact.control;
    let Some(private) = private.filter(|it| *it != listed.ip()) else {
        return Ok(());
    };
    let saved = files.save_private_address(listed, SocketAddr::new(private, listed.port()));
    saved.map_err(|error| errors::internal(&error))
}

/// Stores the addresses with which this host has joined, except the listed addresses of managers.
/// They may be the only addresses of the managers that this host can reach.
pub(crate) fn save_join_addresses(
    files: &MembershipFiles,
    view: &ClusterView,
    addresses: &[SocketAddr],
) -> Result<(), ApiError> {
    let managers = view.peers.iter();
    let managers = managers.filter(|(node, it)| it.role == Role::Manager && **node != view.node);
    let managers = Vec::from_iter(managers);
    let listed = Vec::from_iter(managers.iter().map(|(_, it)| it.contact.control));
    // A manager with a placeholder has the listed address of a node in another site.
    let is_shared = (managers.iter()).any(|(node, it)| it.contact.is_placeholder(node));
    let unlisted = (addresses.iter()).filter(|it| is_shared || !listed.contains(it));
    let unlisted = Vec::from_iter(unlisted.map(|it| HostPort::from(*it)));
    if listed.is_empty() || unlisted.is_empty() {
        return Ok(());
    }
    let mut routes = files.routes();
    routes.add_join_hosts(&unlisted);
    (files.save_routes(&routes)).map_err(|error| errors::internal(&error))
}
