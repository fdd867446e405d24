//! Determines whether the host's firewall allows tunnel traffic, and traffic through the gateways.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use overlay_dataplane::{
    desired::DataPlane,
    endpoint_name::gateway_name,
    firewall::egress::EgressPath,
    underlay::{EgressBlock, UnderlayState},
};
use overlay_ebpf::abi::Vni;
use overlay_firewall::{FirewallError, FirewallView};

use crate::routing::routes::RouteResolver;

/// Documentation addresses (RFC 5737, RFC 3849) that represent the Internet in route lookups. No
/// packet is sent to them.
const EXTERNAL_ADDRESS_V4: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 201);
const EXTERNAL_ADDRESS_V6: Ipv6Addr = Ipv6Addr::new(0x2001, 0xdb8, 0xfffe, 0, 0, 0, 0, 1);

/// Sets the fields of `underlay` that describe other software's firewall rules.
pub(crate) async fn gather(
    firewall: &FirewallView,
    routes: &RouteResolver<'_>,
    desired: &DataPlane,
    underlay: &mut UnderlayState,
) -> Result<(), FirewallError> {
    let forwards = !desired.routing.forwarded_families().is_empty();
    let (vnis, paths): (Vec<_>, Vec<_>) = match forwards {
        true => egress_paths(routes, desired).await.into_iter().unzip(),
        false => Default::default(),
    };
    firewall.foreign.set_egress_paths(&paths);
    let foreign = firewall.foreign.state().await?;
    underlay.foreign_chains = foreign.chains;
    underlay.loopback_accepts = foreign.loopback_accepts;
    underlay.has_foreign_nat = foreign.has_nat;
    underlay.owned_tables = foreign.owned_tables;
    if forwards {
        underlay.gateway_accepts = foreign.gateway_accepts;
    }
    for (vni, path) in vnis.into_iter().zip(&paths) {
        let drops = foreign.egress_drops.iter().filter(|it| it.path == *path);
        underlay.egress_blocks.extend(drops.map(|it| EgressBlock {
            vni,
            subnet: path.subnet,
            chain: it.chain.clone(),
            by_policy: it.by_policy,
        }));
    }
    Ok(())
}

async fn egress_paths(routes: &RouteResolver<'_>, desired: &DataPlane) -> Vec<(Vni, EgressPath)> {
    let routing = &desired.routing;
    let uplink_v4 = routes.egress_device(EXTERNAL_ADDRESS_V4.into()).await;
    let uplink_v6 = routes.egress_device(EXTERNAL_ADDRESS_V6.into()).await;
    let mut paths = Vec::new();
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
            paths.push((gateway.vni, path));
        }
    }
    paths
}
