//! Routes a local IPv6 VTEP address to [`REENTRY_DEVICE`], for the flowtable only.
//!
//! A flowtable takes a flow's input device from the route back to its source (`nft_flow_route` in
//! net/netfilter/nf_flow_table_path.c). The source of a re-entered packet is a local address. IPv4
//! then uses the device that the lookup names, but IPv6 returns the loopback device. IPv6 insists on
//! the named device only in a lookup without a source address, which the conntrack entries of
//! [`crate::conntrack`] arrange. That lookup finds this route. All others find the kernel's local
//! route, which has a lower metric.

use std::net::Ipv6Addr;

use overlay_dataplane::objects::REENTRY_DEVICE;
use rtnetlink::{RouteMessageBuilder, packet_route::route::RouteMessage};

use super::{
    route_ownership::{METRIC, PERSISTENT_PROTOCOL},
    rtnl::{Handle, RtnlError, Tolerate as _},
};

/// Adds the route unless it exists. `index` is the ifindex of [`REENTRY_DEVICE`].
pub(super) async fn add(handle: &Handle, index: u32, vtep: Ipv6Addr) -> Result<(), RtnlError> {
    let request = handle.inner().route().add(message(index, vtep));
    let action = || format!("add a route for {vtep} to {REENTRY_DEVICE}");
    request.execute().await.tolerate(action, &[libc::EEXIST])?;
    Ok(())
}

/// Removes the route if it exists.
pub(super) async fn remove(handle: &Handle, index: u32, vtep: Ipv6Addr) -> Result<(), RtnlError> {
    let request = handle.inner().route().del(message(index, vtep));
    let action = || format!("remove the route for {vtep} from {REENTRY_DEVICE}");
    let absent = [libc::ESRCH, libc::ENODEV];
    request.execute().await.tolerate(action, &absent)?;
    Ok(())
}

/// The route is in the local table, so that routing daemons do not announce it.
fn message(index: u32, vtep: Ipv6Addr) -> RouteMessage {
    RouteMessageBuilder::<Ipv6Addr>::new()
        .destination_prefix(vtep, 128)
        .output_interface(index)
        .table_id(libc::RT_TABLE_LOCAL.into())
        .priority(METRIC)
        .protocol(PERSISTENT_PROTOCOL)
        .build()
}
