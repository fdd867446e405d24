//! Determines which local endpoints serve external clients, and so need a [`ReplyRoute`].

use std::{collections::BTreeSet, net::IpAddr};

use overlay_primitives::address::{port::Protocol, port_range::PortRange};

use crate::{
    desired::LocalEndpoint,
    objects::reply_route::{ReplyRoute, merge_ports},
    routing::Routing,
};

/// Derives the reply routes of endpoints from their own published ports and those of their
/// services.
pub(super) struct ReplyRoutes<'a> {
    routing: &'a Routing,
}

impl<'a> ReplyRoutes<'a> {
    pub(super) const fn new(routing: &'a Routing) -> Self {
        Self { routing }
    }

    pub(super) fn of(&self, endpoint: &LocalEndpoint) -> BTreeSet<ReplyRoute> {
        let addresses = endpoint.addresses.iter().filter(|_| !endpoint.is_gateway());
        addresses
            .filter_map(|(address, _)| self.for_address(endpoint, *address))
            .collect()
    }

    fn for_address(&self, endpoint: &LocalEndpoint, source: IpAddr) -> Option<ReplyRoute> {
        let services = Vec::from_iter(self.routing.services.published_with((endpoint.vni, source)));
        let services = services.iter();
        let rule_ports = |protocol: Protocol, range: PortRange| {
            (protocol, (range.first().get(), range.last().get()))
        };
        let gateway = self.routing.gateway(endpoint.vni).into_iter();
        let own = gateway.clone().flat_map(|gateway| &gateway.ports);
        let own = own
            .filter(|(_, to)| *to == source)
            .map(|(it, _)| rule_ports(it.protocol, it.endpoint_ports()));
        let mesh = services.clone().flat_map(|service| &service.published);
        let ports = merge_ports(own.chain(mesh.map(|it| rule_ports(it.protocol, it.targets()))));
        if ports.is_empty() {
            return None;
        }
        // On a node without a gateway, the service's address is the next hop. `endpoint_tx` sends
        // the replies on to the node that received the request.
        let subnet = endpoint.subnets().find(|it| it.contains(&source))?;
        let others = self.routing.other_subnets(endpoint);
        let others = Vec::from_iter(others.filter(|it| it.addr().is_ipv4() == source.is_ipv4()));
        let is_on_link = |via: &&IpAddr| others.iter().chain([&subnet]).any(|it| it.contains(*via));
        let via = gateway
            .flat_map(|gateway| &gateway.addresses)
            .find(|via| subnet.contains(*via))
            .or_else(|| services.flat_map(|it| &it.addresses).find(is_on_link))?;
        let owned = self.routing.owned.iter();
        let owned = owned
            .filter(|it| it.vni == endpoint.vni && it.via.is_ipv4() == source.is_ipv4())
            .map(|it| it.subnet);
        Some(ReplyRoute {
            source,
            via: *via,
            ports,
            internal: owned.chain([subnet]).chain(others).collect(),
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{
        routing::{BackendReadiness, DesiredService},
        testing,
    };

    #[test]
    fn only_backends_of_published_services_get_a_reply_route() {
        let local = [testing::local(4096, 2), testing::local(4096, 3)];
        let (backend, _) = local[0].addresses[0];
        let (address, _) = testing::local(4096, 100).addresses[0];
        let routes = |published: &[&str]| {
            let service = DesiredService {
                vni: local[0].vni,
                name: "web".into(),
                addresses: vec![address],
                ports: Vec::new(),
                affinity_seconds: 0,
                backends: Vec::new(),
                readiness: BackendReadiness {
                    draining: vec![backend],
                    ..BackendReadiness::default()
                },
                published: published.iter().map(|it| it.parse().unwrap()).collect(),
            };
            let routing = Routing {
                services: vec![service].into(),
                ..Routing::default()
            };
            let routes = ReplyRoutes::new(&routing);
            local.each_ref().map(|it| Vec::from_iter(routes.of(it)))
        };
        assert_eq!(routes(&[]), [[], []]);
        let [published, other] = routes(&["80:8080"]);
        assert_eq!(other, []);
        assert_eq!((published[0].source, published[0].via), (backend, address));
        assert_eq!(published[0].ports, [(Protocol::Tcp, (8080, 8080))].into());
    }
}
