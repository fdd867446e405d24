//! Replaces the gateways' firewall table, records it in the run directory, and deletes the
//! conntrack entries that become stale.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_core::{
    address::port::{Protocol, PublishedPort},
    dataplane::objects::GatewayTable,
};

use super::{
    conntrack, firewall,
    host::{Host, HostError},
};
use crate::state::gateways;

/// Log target. Users filter on this name, so it does not follow the module path.
const LOG: &str = "overlay_agent::kernel::firewall::gateway";

/// Replaces the gateway table in one transaction. Established connections are unaffected, because
/// conntrack keeps their NAT state.
pub(super) async fn apply(host: &Host, desired: Option<&GatewayTable>) -> Result<(), HostError> {
    let before = gateways::read_table(&host.directories.run).map(|applied| applied.table);
    let applied = firewall::gateway::replace(desired).await?;
    gateways::save_table(&host.directories.run, applied.as_ref())?;
    // If the table is unchanged, it is being reinstalled after other software removed it, so flush
    // all its UDP ports.
    let mut ports = changed_udp_ports(
        before.as_ref().filter(|before| Some(*before) != desired),
        desired,
    );
    ports.extend(changed_udp_sockets(before.as_ref(), desired));
    if !ports.is_empty()
        && let Err(error) = conntrack::flush_udp_ports(&ports).await
    {
        tracing::warn!(target: LOG, %error, "failed to delete conntrack entries; existing clients of published UDP ports reach \
             the new destination only after their entries expire");
    }
    let closed = closed_service_ports(before.as_ref(), desired);
    if !closed.is_empty()
        && let Err(error) = conntrack::flush_forwarded(&closed).await
    {
        tracing::warn!(target: LOG, %error, "failed to delete conntrack entries; clients of ports that are no longer \
             published time out instead of being reset");
    }
    Ok(())
}

/// Returns the TCP ports that are no longer forwarded to a service, each with that service's address.
fn closed_service_ports(
    before: Option<&GatewayTable>,
    now: Option<&GatewayTable>,
) -> Vec<(PublishedPort, IpAddr)> {
    let [before, now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let ports = gateways.flat_map(|gateway| {
            let services = &gateway.ingress.service_addresses;
            gateway.ports.iter().filter(|(_, to)| services.contains(to))
        });
        ports
            .filter(|(port, _)| port.protocol == Protocol::Tcp)
            .collect::<BTreeSet<_>>()
    });
    before.difference(&now).map(|port| **port).collect()
}

/// Returns the UDP ports that a process has started or stopped using alongside a service.
fn changed_udp_sockets(before: Option<&GatewayTable>, now: Option<&GatewayTable>) -> Vec<u16> {
    let [before, now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let sockets = gateways.flat_map(|gateway| &gateway.ingress.host_sockets);
        sockets.filter(|it| it.is_udp).collect::<BTreeSet<_>>()
    });
    before
        .symmetric_difference(&now)
        .map(|it| it.port)
        .collect()
}

fn changed_udp_ports(before: Option<&GatewayTable>, now: Option<&GatewayTable>) -> BTreeSet<u16> {
    let [before, now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let ports = gateways.flat_map(|gateway| &gateway.ports);
        ports
            .filter(|(port, _)| port.protocol == Protocol::Udp)
            .collect::<BTreeSet<_>>()
    });
    before
        .symmetric_difference(&now)
        .map(|(port, _)| port.host.get())
        .collect()
}
