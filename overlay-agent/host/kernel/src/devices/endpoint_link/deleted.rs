//! Finds the endpoints whose pair was deleted while their container runs.
//!
//! Deleting either side of a pair deletes both, and leaves no trace of who did it. The agent assumes
//! that it was the workload, and does not recreate the pair. The record outlives such a pair, whereas
//! the agent removes the record before it deletes a pair itself.

use std::collections::{BTreeMap, BTreeSet};

use overlay_dataplane::{
    desired::{DataPlane, NetnsRef},
    endpoint_name::host_device_name,
    workload::InterfaceRecord,
};
use overlay_storage::interfaces::InterfaceRecords;

use super::{EndpointLinkError, alias::Alias, container_side::current_cookie, leak_guard, routes};
use crate::{devices::links::LinkDevice, namespaces::netns::Netns, rtnl::Handle};

/// Returns the host-side names of the deleted pairs among the endpoints of `desired`. With
/// `may_change_host`, also restores the leak guards in their containers, and removes the other records
/// that have no pair.
pub(crate) async fn find(
    records: &InterfaceRecords,
    devices: &BTreeMap<String, LinkDevice>,
    desired: &DataPlane,
    may_change_host: bool,
) -> Result<BTreeSet<String>, EndpointLinkError> {
    let mut deleted = BTreeSet::new();
    for device in records.devices() {
        if devices.contains_key(&device) {
            continue;
        }
        let mut endpoints = desired.local_endpoints.iter();
        let endpoint = endpoints.find(|it| host_device_name(it.vni, it.mac) == device);
        let is_deleted = match endpoint.zip(records.read(&device)?) {
            Some((endpoint, record)) => {
                is_still_running(&endpoint.netns, record, may_change_host).await?
            }
            None => false,
        };
        if is_deleted {
            deleted.insert(device);
        } else if may_change_host {
            forget(records, &device).await?;
        }
    }
    Ok(deleted)
}

/// Removes the record of a pair that no longer exists, and the routes and rules that have outlived it.
pub(super) async fn forget(
    records: &InterfaceRecords,
    device: &str,
) -> Result<(), EndpointLinkError> {
    let alias = records.read(device)?.and_then(|it| Alias::parse(&it.alias));
    if let Some(netns) = alias.and_then(|it| Netns::open(&it.netns).ok()) {
        super::remove_orphans(&netns, device).await;
    }
    Ok(records.remove(device)?)
}

/// Whether `netns` is still the namespace of `record`. If so, `restores_guards` keeps the traffic for
/// the endpoint's subnets off the container's other interfaces.
pub(super) async fn is_still_running(
    netns: &NetnsRef,
    record: InterfaceRecord,
    restores_guards: bool,
) -> Result<bool, EndpointLinkError> {
    let Ok(netns) = Netns::open(netns) else {
        return Ok(false);
    };
    let host = Netns::current()?;
    let check = move || async move {
        let is_same = current_cookie()? == record.pair.netns_cookie;
        if is_same && restores_guards {
            let handle = Handle::open()?;
            let routes = routes::list(&handle, routes::NO_DEVICE).await?;
            for subnet in leak_guard::missing(&handle, &host, &record, None, &routes).await? {
                leak_guard::add_rules(&handle, &subnet).await?;
            }
        }
        Ok(is_same)
    };
    netns.run(check).await?
}
