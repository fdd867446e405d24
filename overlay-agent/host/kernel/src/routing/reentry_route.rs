//! Routes a local IPv6 VTEP address to [`REENTRY_DEVICE`], for the flowtable only.
//!
//! A flowtable takes a flow's input device from the route back to its source (`nft_flow_route` in
//! net/netfilter/nf_flow_table_path.c). The source of a re-entered packet is a local address. IPv4
//! then uses the device that the lookup names, but IPv6 returns the loopback device. IPv6 insists on
//! the named device only in a lookup without a source address, which the conntrack entries of
//! [`crate::netfilter::conntrack`] arrange. That lookup finds this route. All others find the kernel's local
//! route, which has a lower metric.
//!
//! The address may move to another host while the agent is down. A `throw` route with a metric between
//! the two then sends the host's lookups on to the next table.

use std::net::Ipv6Addr;

use overlay_dataplane::objects::REENTRY_DEVICE;
use rtnetlink::{
    RouteMessageBuilder,
    packet_route::route::{RouteMessage, RouteType},
};

use super::{
    route_ownership::{METRIC, PERSISTENT_PROTOCOL},
    route_writer,
};
use crate::rtnl::{Handle, RtnlError, Tolerate as _};

/// Adds the routes unless they exist. `index` is the ifindex of [`REENTRY_DEVICE`].
pub(crate) async fn add(handle: &Handle, index: u32, vtep: Ipv6Addr) -> Result<(), RtnlError> {
    for message in [throw_route(vtep), device_route(index, vtep)] {
        let request = handle.inner().route().add(message);
        let action = || format!("add a route for {vtep} to {REENTRY_DEVICE}");
        request.execute().await.tolerate(action, &[libc::EEXIST])?;
    }
    Ok(())
}

/// Removes the routes if they exist. `index` is `None` if [`REENTRY_DEVICE`] has been deleted.
pub(crate) async fn remove(
    handle: &Handle,
    index: Option<u32>,
    vtep: Ipv6Addr,
) -> Result<(), RtnlError> {
    let to_device = index.map(|index| device_route(index, vtep));
    for message in to_device.into_iter().chain([throw_route(vtep)]) {
        let action = || format!("remove the route for {vtep} from {REENTRY_DEVICE}");
        route_writer::remove(handle, message, action).await?;
    }
    Ok(())
}

fn device_route(index: u32, vtep: Ipv6Addr) -> RouteMessage {
    route(vtep).output_interface(index).priority(METRIC).build()
}

fn throw_route(vtep: Ipv6Addr) -> RouteMessage {
    route(vtep)
        .kind(RouteType::Throw)
        .priority(METRIC - 1)
        .build()
}

/// The routes are in the local table, so that routing daemons do not announce them.
fn route(vtep: Ipv6Addr) -> RouteMessageBuilder<Ipv6Addr> {
    RouteMessageBuilder::<Ipv6Addr>::new_static()
        .destination_prefix(vtep, 128)
        .table_id(libc::RT_TABLE_LOCAL.into())
        .protocol(PERSISTENT_PROTOCOL)
}
