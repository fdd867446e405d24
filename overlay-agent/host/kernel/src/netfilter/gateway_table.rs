//! Updates the gateways' firewall table, records it in the run directory, and deletes the
//! conntrack entries that become stale.

use std::{collections::BTreeSet, io, net::IpAddr};

use overlay_dataplane::{objects::GatewayTable, stale_routes};
use overlay_firewall as firewall;
use overlay_primitives::address::port::{Protocol, PublishedPort};
use overlay_storage::gateways;

use super::conntrack;
use crate::{
    devices::addresses,
    host::{Host, HostError},
};

/// Updates the gateway table in one transaction. Established connections are unaffected, because
/// conntrack keeps their NAT state.
pub(crate) async fn apply(host: &Host, desired: Option<&GatewayTable>) -> Result<(), HostError> {
    let before = gateways::read_table(&host.directories.run);
    let owned = before.iter().flat_map(|table| &table.owned_egress);
    let ended = owned.filter(|it| desired.is_none_or(|table| !table.owned_egress.contains(*it)));
    let ended: Vec<_> = ended.map(|(_, subnet)| *subnet).collect();
    // Flush twice, because the old table admits new connections until it is replaced.
    flush_owned_egress(&ended).await;
    firewall::gateway::install(&host.firewall, desired).await?;
    flush_owned_egress(&ended).await;
    gateways::save_table(&host.directories.run, desired)?;
    // If the table is unchanged, it is being reinstalled after other software removed it, so flush
    // all its UDP ports.
    let replaced = before.as_ref().filter(|before| Some(*before) != desired);
    if let Err(error) = flush_redirected_flows(host, replaced, desired).await {
        tracing::warn!(%error, "failed to delete conntrack entries; existing clients of published UDP ports reach \
             the new destination only after their entries expire");
    }
    if let Some((before, now)) = before.as_ref().zip(desired) {
        flush_rerouted(before, now).await;
    }
    let closed = closed_service_ports(before.as_ref(), desired);
    if !closed.is_empty()
        && let Err(error) = conntrack::flush_forwarded(&closed).await
    {
        tracing::warn!(%error, "failed to delete conntrack entries; clients of ports that are no longer \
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

/// Deletes the conntrack entries of the UDP flows that the two tables forward differently.
///
/// Only flows to the host's own addresses are affected. If an outgoing flow lost its entry, a
/// published range could take the next reply for a new incoming flow.
async fn flush_redirected_flows(
    host: &Host,
    before: Option<&GatewayTable>,
    now: Option<&GatewayTable>,
) -> io::Result<()> {
    let [kept_before, kept_now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let sockets = gateways.flat_map(|it| it.kept_sockets.union(&it.ingress.host_sockets));
        sockets.filter(|it| it.is_udp).collect::<BTreeSet<_>>()
    });
    let changed_sockets: Vec<_> = kept_before.symmetric_difference(&kept_now).collect();
    let [before, now] = [before, now].map(|table| {
        let gateways = table.into_iter().flat_map(|table| &table.gateways);
        let ports = gateways.flat_map(|gateway| &gateway.ports);
        ports
            .filter(|(port, _)| port.protocol == Protocol::Udp)
            .collect::<BTreeSet<_>>()
    });
    let changed: Vec<_> = before.symmetric_difference(&now).collect();
    if changed.is_empty() && changed_sockets.is_empty() {
        return Ok(());
    }
    let local = addresses::on_devices(&host.rtnl, |_| true).await;
    let local = local.map_err(io::Error::other)?;
    let targets = before.union(&now).map(|(_, to)| *to).collect();
    conntrack::flush_udp_flows(&targets, |to, is_forwarded| {
        (to.ip().is_loopback() || local.contains(&to.ip()))
            && (changed.iter().any(|(port, _)| port.matches(to))
                || changed_sockets.iter().any(|socket| socket.receives(to)))
            && (is_forwarded || !kept_now.iter().any(|socket| socket.receives(to)))
    })
    .await
}

/// Ends the egress connections from `subnets`. The host has no route for their replies any more, and
/// would send them along its default route.
async fn flush_owned_egress(subnets: &[ipnet::IpNet]) {
    if !subnets.is_empty()
        && let Err(error) = conntrack::flush_owned_egress(subnets).await
    {
        tracing::warn!(%error, "failed to delete conntrack entries; replies to a subnet that has lost its egress \
             follow the default route until their entries expire");
    }
}

async fn flush_rerouted(before: &GatewayTable, now: &GatewayTable) {
    let is_stale = |from, to| stale_routes::is_stale(before, now, from, to);
    if stale_routes::needs_search(before, now)
        && let Err(error) = conntrack::flush_rerouted(&now.cluster_subnets, is_stale).await
    {
        tracing::warn!(%error, "failed to delete conntrack entries; connections whose route has changed \
             recover only after their entries expire");
    }
}
