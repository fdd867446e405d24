//! Compiles the [`RoutedExceptions`] of the gateway table.

use std::net::IpAddr;

use crate::{
    desired::DataPlane,
    objects::{Objects, gateway::RoutedExceptions},
};

/// Must run after the gateway table has been compiled. Without routed ranges, the table does not
/// change with the endpoints and the peers.
pub(super) fn compile(desired: &DataPlane, objects: &mut Objects) {
    let Some(table) = &mut objects.gateway_table else {
        return;
    };
    let Some(rules) = &table.cluster_ip_rules else {
        return;
    };
    let (ranges, mut exceptions) = (&rules.routed, RoutedExceptions::default());
    if !ranges.clients.is_empty() {
        let local = desired.local_endpoints.iter();
        let local = local.filter(|it| it.vni == rules.vni);
        exceptions.local_endpoints = local.flat_map(|it| &it.addresses).map(|it| it.0).collect();
    }
    if !ranges.unmasqueraded.is_empty() {
        let addresses = desired.peers.iter().flat_map(|(_, peer)| {
            let on_wire = peer.udp.map(|it| it.address.ip());
            on_wire.into_iter().chain([peer.vtep])
        });
        let is_covered = |ip: &IpAddr| ranges.unmasqueraded.iter().any(|it| it.contains(ip));
        exceptions.peers = addresses.filter(is_covered).collect();
    }
    table.routed_exceptions = exceptions;
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        objects::GatewayTable,
        routing::{ClusterIpRules, RoutedRanges},
        testing::{example, index, vni},
    };

    fn exceptions(routed: RoutedRanges) -> RoutedExceptions {
        let cluster_ip_rules = Some(ClusterIpRules {
            vni: vni(4096),
            service_subnets: Default::default(),
            estimated_service_subnets: Default::default(),
            former_subnets: Default::default(),
            routed,
        });
        let mut objects = Objects {
            gateway_table: Some(GatewayTable {
                cluster_ip_rules,
                ..GatewayTable::default()
            }),
            ..Objects::default()
        };
        compile(&example(), &mut objects);
        objects.gateway_table.unwrap().routed_exceptions
    }

    #[test]
    fn exceptions_hold_the_local_endpoints_of_the_network_and_the_covered_peers() {
        assert_eq!(
            exceptions(RoutedRanges::default()),
            RoutedExceptions::default()
        );
        let peer = example().peers[&index(3)].vtep;
        let found = exceptions(RoutedRanges {
            clients: ["198.51.100.0/24".parse().unwrap()].into(),
            unmasqueraded: [peer.into()].into(),
        });
        let expected = RoutedExceptions {
            local_endpoints: [IpAddr::from([10, 0, 0, 1])].into(),
            peers: [peer].into(),
        };
        assert_eq!(found, expected);
    }
}
