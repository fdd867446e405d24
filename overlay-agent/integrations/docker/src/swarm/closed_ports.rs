//! Decides which ports this host closes in Docker's ingress network, without I/O.
//!
//! The ports in the cluster's services are closed before Docker opens them. Docker's own listing adds
//! the ports that no manager has published, and protects the ports of the services of other drivers.

use std::{
    collections::{BTreeMap, BTreeSet},
    num::NonZeroU16,
};

use overlay_dataplane::routing::ClosedIngress;
use overlay_endpoint::attach::to_dns_label;
use overlay_primitives::address::{
    coalesce::coalesce,
    port::{Protocol, PublishedPort},
};

use crate::client::ingress_queries::IngressNetwork;

/// The published ports of the cluster's Swarm services, by the services' names in lower case.
pub type ServicePorts = BTreeMap<String, Vec<PublishedPort>>;

/// The names of the endpoints in the cluster's Swarm networks. The value is whether the container is
/// also in a network of Docker's driver.
pub type TaskEndpoints = BTreeMap<String, bool>;

/// Returns whether Docker lists a port that the cluster's service with the same name lacks. Only then
/// does [`closed_ports`] need the endpoints.
pub fn needs_endpoints(services: &ServicePorts, ingress: &IngressNetwork) -> bool {
    ingress.services.iter().any(|(name, listed)| {
        let own = services.get(&name.to_ascii_lowercase());
        let has = |port| {
            own.into_iter()
                .flatten()
                .any(|it| it.host_ports().contains(port))
        };
        !listed.published().all(has)
    })
}

pub fn closed_ports(
    services: &ServicePorts,
    ingress: &IngressNetwork,
    endpoints: &TaskEndpoints,
) -> Option<ClosedIngress> {
    let [mut own, mut foreign, mut unserved] = [const { BTreeSet::<u16>::new() }; 3];
    for (name, service) in &ingress.services {
        let tasks = service.containers();
        let tasks = Vec::from_iter(tasks.map(|it| endpoints.get(&to_dns_label(it)).copied()));
        let is_own =
            services.contains_key(&name.to_ascii_lowercase()) || tasks.iter().any(Option::is_some);
        match is_own {
            true => own.extend(service.published()),
            false => foreign.extend(service.published()),
        }
        // Such tasks drop the packets from the ingress network anyway.
        if !tasks.is_empty() && tasks.iter().all(|it| *it == Some(false)) {
            unserved.extend(service.published());
        }
    }
    let published = services.values().flatten().flat_map(PublishedPort::singles);
    let mut closed = BTreeSet::from_iter(published.map(|it| (it.protocol, it.host.get())));
    // The swarm may have given a port to another service since the managers' last change.
    closed.retain(|(_, port)| own.contains(port) || !foreign.contains(port));
    for port in unserved.difference(&foreign) {
        let both = [Protocol::Tcp, Protocol::Udp].map(|protocol| (protocol, *port));
        if !both.iter().any(|it| closed.contains(it)) {
            closed.extend(both);
        }
    }
    let ports = closed.into_iter().filter_map(|(protocol, port)| {
        let port = NonZeroU16::new(port)?;
        Some(PublishedPort {
            address: None,
            host: port,
            endpoint: port,
            protocol,
            count: NonZeroU16::MIN,
        })
    });
    let (balancer, ports) = (ingress.balancer, coalesce(ports.collect()));
    (!ports.is_empty()).then_some(ClosedIngress { balancer, ports })
}

#[cfg(test)]
mod tests {
    use serde_json::{from_value, json};

    use super::*;

    /// `published` is the cluster's port of the service `web`. Each entry of `listed` has a service's
    /// name, its port and its containers.
    fn closed(published: Option<&str>, listed: &[(&str, u16, &[&str])]) -> String {
        let services = published.map(|it| ("web".to_owned(), vec![it.parse().unwrap()]));
        let listed = listed.iter().map(|(name, port, tasks)| {
            let tasks = Vec::from_iter(tasks.iter().map(|it| json!({"Name": it})));
            let ports = [format!("Target: 80, Publish: {port}")];
            let service = from_value(json!({"Ports": ports, "Tasks": tasks}));
            (name.to_string(), service.unwrap())
        });
        let ingress = IngressNetwork {
            balancer: Some([172, 18, 0, 2].into()),
            services: listed.collect(),
        };
        let endpoints = [("api-1-a".to_owned(), false), ("api-2-b".to_owned(), true)];
        let closed = closed_ports(&services.into_iter().collect(), &ingress, &endpoints.into());
        let ports = closed.into_iter().flat_map(|it| it.ports);
        let ports = ports.flat_map(|it| it.singles());
        Vec::from_iter(ports.map(|it| format!("{:?} {}", it.protocol, it.host))).join(", ")
    }

    #[test]
    fn published_port_is_closed_unless_only_a_foreign_service_has_it() {
        let (web, other) = (("Web", 53, &["Web.1.c"][..]), ("dns", 53, &["dns.1.d"][..]));
        assert_eq!(closed(Some("53-54:80-81"), &[]), "Tcp 53, Tcp 54");
        assert_eq!(closed(Some("53:80"), &[web, other]), "Tcp 53");
        assert_eq!(closed(Some("53-54:80-81"), &[other]), "Tcp 54");
    }

    #[test]
    fn unpublished_port_is_closed_only_if_no_task_could_use_it() {
        let api = ("api", 53, &["api.1.a"][..]);
        assert_eq!(closed(None, &[api]), "Tcp 53, Udp 53");
        assert_eq!(closed(Some("53:80/udp"), &[api]), "Udp 53");
        assert_eq!(closed(None, &[api, ("dns", 53, &["dns.1.d"])]), "");
        for tasks in [&["api.1.a", "api.2.b"][..], &["api.1.a", "api.3.c"], &[]] {
            assert_eq!(closed(None, &[("api", 53, tasks)]), "", "{tasks:?}");
        }
    }
}
