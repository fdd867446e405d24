//! Reassembles Kubernetes Services from the desired data plane, for `overlay service ls`. The data
//! plane is stored on the host, so the listing also works while the API server is unavailable.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
};

use overlay_dataplane::{
    cluster_ips::{BackendCondition, DelegatedPort, DelegationReason},
    routing::{DesiredService, OrchestratorServices},
};
use overlay_primitives::address::service_port::ServicePort;

/// A Kubernetes Service as this node handles it.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListedService<'a> {
    /// `NAMESPACE/NAME`.
    pub name: &'a str,
    /// The ClusterIPs, followed by the external addresses.
    pub addresses: Vec<IpAddr>,
    /// The TCP and UDP ports, including the delegated ones. A port occurs once for each of its
    /// target ports.
    pub ports: BTreeSet<ServicePort>,
    pub has_affinity: bool,
    pub prefers_zone: bool,
    pub delegated_ports: Vec<DelegatedPort>,
    pub backends: BTreeMap<IpAddr, BackendCondition>,
}

/// Lists the Services in `state`. `local_addresses` are the host's own addresses, and `fits` returns
/// whether a port has room in the BPF maps.
pub fn list<'a>(
    state: &'a OrchestratorServices,
    local_addresses: &BTreeSet<IpAddr>,
    fits: impl Fn(IpAddr, &ServicePort) -> bool,
) -> impl Iterator<Item = ListedService<'a>> {
    state.services.by_service().map(move |parts| {
        let mut listed = ListedService::default();
        let is_local = |address: IpAddr| {
            let vni = state.cluster_ip_rules.vni;
            local_addresses.contains(&address) && !state.is_external_address((vni, address))
        };
        for part in parts {
            listed.add(part, |address, port| {
                !is_local(address) && fits(address, port)
            });
        }
        if let Some(details) = state.details.get(listed.name) {
            listed.prefers_zone = details.prefers_zone;
            let delegated = details.delegated_ports.iter();
            (listed.ports).extend(delegated.filter_map(DelegatedPort::to_service_port));
            listed.delegated_ports.extend(&details.delegated_ports);
            listed.backends.extend(details.backends.iter().copied());
        }
        for port in &mut listed.delegated_ports {
            if is_local(port.address) {
                port.reason = DelegationReason::LocalAddress;
            }
        }
        listed
    })
}

impl<'a> ListedService<'a> {
    fn add(
        &mut self,
        part: &'a DesiredService,
        is_installed: impl Fn(IpAddr, &ServicePort) -> bool,
    ) {
        self.name = &part.name;
        self.has_affinity = part.affinity_seconds > 0;
        let targets = &part.readiness.target_ports;
        if targets.is_empty() {
            self.ports.extend(&part.ports);
        }
        for &target in targets.values() {
            self.ports
                .extend(part.ports.iter().map(|it| ServicePort { target, ..*it }));
        }
        for &address in &part.addresses {
            if !self.addresses.contains(&address) {
                self.addresses.push(address);
            }
            let missing = part.ports.iter().filter(|it| !is_installed(address, it));
            self.delegated_ports.extend(
                missing.map(|port| DelegatedPort::new(address, *port, DelegationReason::MapsFull)),
            );
        }
        for (backends, condition) in [
            (&part.backends, BackendCondition::Ready),
            (&part.readiness.not_ready, BackendCondition::Excluded),
            // The Service's details replace this condition for the terminating backends.
            (&part.readiness.draining, BackendCondition::Excluded),
        ] {
            for &backend in backends {
                let known = self.backends.entry(backend).or_insert(condition);
                *known = condition.min(*known);
            }
        }
    }
}
