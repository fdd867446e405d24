//! Compiles the entries of `prefixes` that list the source addresses of each router.

use std::{collections::BTreeMap, net::Ipv4Addr};

use ipnet::IpNet;
use overlay_ebpf::abi::{Address, PrefixKey};

use super::routing::prefix_key;
use crate::routing::{
    Routing,
    routers::{RouterSource, SourceScope},
};

const ALL_IPV4: IpNet = IpNet::new_assert(std::net::IpAddr::V4(Ipv4Addr::UNSPECIFIED), 0);

pub(super) fn compile(routing: &Routing) -> BTreeMap<PrefixKey, Address> {
    let sources = &routing.routers.sources;
    let of_scope = |scope| sources.iter().filter(move |it| it.scope == scope);
    let mut entries = BTreeMap::new();
    // A later entry replaces an earlier one for the same prefix.
    for source in of_scope(SourceScope::Gateways) {
        // The map stores IPv4-mapped addresses, so `::/0` would also cover IPv4.
        entries.extend([entry(source, ALL_IPV4, [0; 2])]);
    }
    for source in of_scope(SourceScope::Gateways) {
        entries.extend([entry(source, source.subnet, Address::TO_GATEWAYS)]);
        let inside = routing.gateway(source.vni).into_iter();
        let inside = inside.flat_map(|it| it.subnets(&routing.cluster_subnets));
        let inside = inside.filter(|it| source.subnet.contains(it));
        entries.extend(inside.map(|it| entry(source, it, [0; 2])));
    }
    let lans = of_scope(SourceScope::Endpoints);
    entries.extend(lans.map(|it| entry(it, it.subnet, Address::TO_ENDPOINTS)));
    entries
}

fn entry(source: &RouterSource, subnet: IpNet, reserved: [u8; 2]) -> (PrefixKey, Address) {
    let mac @ [_, _, node @ ..] = source.mac.0;
    let mut key = prefix_key(source.vni, subnet);
    key.first.vni = PrefixKey::router_table(u32::from_be_bytes(node));
    (key, Address { mac, reserved })
}

#[cfg(test)]
mod tests {
    use overlay_ebpf::abi::{MacAddr, Vni};

    use super::*;

    #[test]
    fn each_router_gets_only_its_own_prefixes_and_families() {
        let source = |node, subnet: &str, scope| RouterSource {
            vni: Vni::new(4097).unwrap(),
            mac: MacAddr([2, b'g', 0, 0, 0, node]),
            subnet: subnet.parse().unwrap(),
            scope,
        };
        let mut routing = Routing::default();
        routing.routers.sources.extend([
            source(1, "::/0", SourceScope::Gateways),
            source(2, "0.0.0.0/0", SourceScope::Gateways),
            source(2, "192.168.1.0/24", SourceScope::Endpoints),
        ]);
        let entries = compile(&routing).into_iter();
        let found = entries.map(|(key, it)| (key.first.vni, key.length - 32, it.reserved));
        let [one, two] = [1, 2].map(PrefixKey::router_table);
        let expected = [
            (one, 0, Address::TO_GATEWAYS),
            (one, 96, [0; 2]),
            (two, 96, Address::TO_GATEWAYS),
            (two, 120, Address::TO_ENDPOINTS),
        ];
        assert_eq!(Vec::from_iter(found), expected);
    }
}
