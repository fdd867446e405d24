//! Determines whether the host's firewall allows traffic through the overlay's gateways.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_core::{
    dataplane::{
        desired::DataPlane,
        endpoint_name::gateway_name,
        underlay::{EgressBlock, UnderlayState},
    },
    firewall::egress::EgressPath,
};

use super::{
    firewall::{FirewallError, FirewallView},
    routes::RouteResolver,
};

/// Documentation addresses (RFC 5737, RFC 3849) that represent the Internet in route lookups. No
/// packet is sent to them.
const EXTERNAL_ADDRESS_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 201);
const EXTERNAL_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xfffe, 0, 0, 0, 0, 1);

/// Sets [`UnderlayState::gateway_accepts`] and [`UnderlayState::egress_blocks`].
pub(super) async fn gather(
    firewall: &FirewallView,
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    underlay: &mut UnderlayState,
) -> Result<(), FirewallError> {
    let routing = &desired.routing;
    if routing.forwarded_families().is_empty() {
        return Ok(());
    }
    let mut rules = firewall.foreign_rules().await?;
    underlay.gateway_accepts = rules.gateway_accepts().await;
    let uplink_v4 = routes.egress_device(EXTERNAL_ADDRESS_V4.into()).await;
    let uplink_v6 = routes.egress_device(EXTERNAL_ADDRESS_V6.into()).await;
    for gateway in routing.gateways.iter().filter(|gateway| gateway.egress) {
        for subnet in &routing.cluster_subnets {
            if !gateway.addresses.iter().any(|it| subnet.contains(it)) {
                continue;
            }
            let path = EgressPath {
                gateway: gateway_name(gateway.vni),
                subnet: *subnet,
                uplink: match subnet.addr() {
                    IpAddr::V4(_) => uplink_v4.clone(),
                    IpAddr::V6(_) => uplink_v6.clone(),
                },
            };
            for (chain, by_policy) in rules.blocking_chains(&path).await {
                underlay.egress_blocks.push(EgressBlock {
                    vni: gateway.vni,
                    subnet: *subnet,
                    chain,
                    by_policy,
                });
            }
        }
    }
    Ok(())
}
