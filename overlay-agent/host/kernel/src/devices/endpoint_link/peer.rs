//! Finds the other side of an endpoint's host-side device, whatever its name is now.

use super::EndpointLinkError;
use crate::{
    devices::links::{self, LinkDevice},
    namespaces::netns::Netns,
    rtnl::{self, Handle},
};

/// The host-side device and its namespace, which together identify the peer.
pub(super) struct HostSide {
    pub(super) device: LinkDevice,
    pub(super) netns: Netns,
}

impl HostSide {
    /// The device must be in the calling thread's namespace.
    pub(super) fn new(device: &LinkDevice) -> Result<Self, EndpointLinkError> {
        Ok(Self {
            device: device.clone(),
            netns: Netns::current()?,
        })
    }

    /// Returns the peer if it is in the calling thread's namespace, in which `handle` was opened.
    pub(super) async fn find_peer(
        &self,
        handle: &Handle,
    ) -> Result<Option<LinkDevice>, EndpointLinkError> {
        let Self { device, netns } = self;
        let Some(index) = device.kind.peer_index() else {
            return Ok(None);
        };
        let Some(name) = links::name_by_index(handle, index).await? else {
            return Ok(None);
        };
        let found = links::find(handle, &name)
            .await?
            .filter(|found| found.index == index && found.kind.peer_index() == Some(device.index));
        // An ifindex is unique only within one namespace. With nested hosts, an unrelated pair may
        // have the same two ifindexes, so also compare the peer's namespace.
        match &found {
            // Both ends of a gateway are on the host.
            Some(other)
                if other.peer_netns_id.is_none() && Netns::current()?.id() == netns.id() =>
            {
                Ok(found)
            }
            Some(other) if other.peer_netns_id != rtnl::netns_id(handle, netns).await? => Ok(None),
            _ => Ok(found),
        }
    }
}

/// Returns the peer of `host_side` if it is in `netns`.
pub(super) async fn find_in(
    netns: &Netns,
    host_side: &LinkDevice,
) -> Result<Option<LinkDevice>, EndpointLinkError> {
    let host_side = HostSide::new(host_side)?;
    let find = move || async move { host_side.find_peer(&Handle::open()?).await };
    netns.run(find).await?
}
