//! Keeps the data plane's ClusterIP services up to date. A changed Service or EndpointSlice converts
//! only that one Service again, and the Services with which it competes for a port.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    cluster_ips::ServiceDetails,
    routing::{ClusterIpRules, OrchestratorServices, service_table::ServiceTable},
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::shared_map::SharedMap;

use super::{
    NamespacedName,
    address_claims::AddressClaims,
    services::{EndpointSliceInfo, ServiceInfo, convert_service},
};

pub type Services = SharedMap<NamespacedName, ServiceInfo>;
/// The groups of backends in each EndpointSlice or Endpoints object.
pub type Slices = SharedMap<NamespacedName, Vec<EndpointSliceInfo>>;

#[derive(Debug)]
pub struct ServiceTracker {
    vni: Vni,
    subnets: Vec<IpNet>,
    services: Services,
    slices: Slices,
    /// Pairs of a Service's name and the name of one of its slices.
    slice_names: BTreeSet<(NamespacedName, NamespacedName)>,
    claims: AddressClaims,
    table: ServiceTable,
    details: SharedMap<String, ServiceDetails>,
}

impl ServiceTracker {
    /// Creates a tracker for the pod network `vni`, whose subnets are `subnets`.
    pub fn new(vni: Vni, subnets: Vec<IpNet>) -> Self {
        Self {
            vni,
            subnets,
            services: Services::new(),
            slices: Slices::new(),
            slice_names: BTreeSet::new(),
            claims: AddressClaims::default(),
            table: ServiceTable::default(),
            details: SharedMap::new(),
        }
    }

    /// Follows the informers' caches. Returns the number of Services that it has converted.
    pub fn update(&mut self, services: &Services, slices: &Slices) -> usize {
        let old_services = std::mem::replace(&mut self.services, services.clone());
        let old_slices = std::mem::replace(&mut self.slices, slices.clone());
        let mut affected = BTreeSet::new();
        for service in old_services.diff(services) {
            affected.insert(service.key.clone());
            affected.extend(self.claims.update(service.key, service.old, service.new));
        }
        for slice in old_slices.diff(slices) {
            let pair = |it: &EndpointSliceInfo| (it.service.clone(), slice.key.clone());
            let (old, new) = (
                slice.old.into_iter().flatten(),
                slice.new.into_iter().flatten(),
            );
            for group in old.clone() {
                self.slice_names.remove(&pair(group));
            }
            self.slice_names.extend(new.clone().map(pair));
            affected.extend(old.chain(new).map(|it| it.service.clone()));
        }
        for name in &affected {
            self.convert(name);
        }
        affected.len()
    }

    fn convert(&mut self, name: &NamespacedName) {
        let pairs = (self.slice_names).range((name.clone(), NamespacedName::default())..);
        let own = pairs.take_while(|(service, _)| service == name);
        let groups = own
            .filter_map(|(_, slice)| self.slices.get(slice))
            .flatten();
        let groups: Vec<_> = groups.filter(|it| it.service == *name).collect();
        let text = format!("{}/{}", name.0, name.1);
        let service = self.services.get(name);
        let is_granted = |address, port| self.claims.is_granted(name, address, port);
        let converted = service
            .map(|it| convert_service(self.vni, &self.subnets, &text, it, &groups, is_granted));
        let (parts, details) = converted.unwrap_or_default();
        self.table.set((self.vni, text.as_str().into()), parts);
        let has_details = details != ServiceDetails::default();
        self.details.set(text, has_details.then_some(details));
    }

    pub fn state(&self, cluster_ip_rules: ClusterIpRules) -> OrchestratorServices {
        OrchestratorServices {
            cluster_ip_rules,
            services: self.table.clone(),
            details: self.details.clone(),
        }
    }
}

#[cfg(test)]
mod tests {
    use std::num::NonZeroU16;

    use overlay_dataplane::testing::vni;
    use overlay_primitives::address::port::Protocol;
    use proptest::prelude::*;

    use super::*;
    use crate::decisions::services::{
        AddressKind::{self, ExternalIp, LoadBalancer},
        SliceBackend,
    };

    fn name(number: u8) -> NamespacedName {
        ("shop".to_owned(), number.to_string())
    }

    fn tracker() -> ServiceTracker {
        ServiceTracker::new(vni(4097), vec!["10.0.0.0/24".parse().unwrap()])
    }

    fn service(address: u8) -> ServiceInfo {
        ServiceInfo {
            addresses: vec![[10, 96, 0, address].into()],
            ports: vec![("http".into(), Protocol::Tcp, NonZeroU16::MIN)],
            ..ServiceInfo::default()
        }
    }

    /// Returns a Service with one TCP port, and with `external` in addition to its ClusterIP.
    fn exposed(address: u8, port: u16, external: &[(&str, AddressKind)]) -> ServiceInfo {
        let external = external.iter().map(|it| (it.0.parse().unwrap(), it.1));
        ServiceInfo {
            external_addresses: external.collect(),
            ports: vec![("http".into(), Protocol::Tcp, NonZeroU16::new(port).unwrap())],
            ..service(address)
        }
    }

    /// Converts Services that each have one remote backend. Returns a line for each external
    /// address and port.
    fn external_ports(all: Vec<ServiceInfo>) -> Vec<String> {
        let services: Services = (1..9).map(name).zip(all).collect();
        let slices = (1..9).map(|it| (name(it), vec![slice((it, it, true))]));
        let (mut tracked, mut lines) = (tracker(), Vec::new());
        tracked.update(&services, &slices.collect());
        for part in tracked.table.iter() {
            let (address, details) = (part.addresses[0], tracked.details.get(&part.name));
            if details.is_some_and(|it| it.external_addresses.contains(&address)) {
                let ports = part.ports.iter();
                lines.extend(ports.map(|it| format!("{address}:{} {:?}", it.port, part.backends)));
            }
        }
        for details in tracked.details.values() {
            for (it, backends) in (details.delegated_ports.iter()).zip(&details.delegated_backends)
            {
                lines.push(format!(
                    "{}:{} {:?} {backends:?}",
                    it.address, it.port, it.reason
                ));
            }
        }
        lines
    }

    #[test]
    fn external_address_ignores_the_traffic_policy_and_other_ip_families() {
        let external = [("192.0.2.1", LoadBalancer), ("2001:db8::1", ExternalIp)];
        let local = ServiceInfo {
            has_local_traffic_policy: true,
            ..exposed(1, 80, &external)
        };
        assert_eq!(external_ports(vec![local]), ["192.0.2.1:80 [10.0.0.1]"]);
    }

    #[test]
    fn external_address_leaves_a_port_without_backends_to_the_node() {
        let mut service = exposed(1, 80, &[("192.0.2.1", LoadBalancer)]);
        let unserved = ("other".into(), Protocol::Tcp, NonZeroU16::MAX);
        service.ports.push(unserved);
        assert_eq!(external_ports(vec![service]), ["192.0.2.1:80 [10.0.0.1]"]);
    }

    #[test]
    fn external_address_is_shared_by_port_and_displaces_no_other_address() {
        let taken = [("10.0.0.9", ExternalIp), ("10.96.0.1", LoadBalancer)];
        let all = vec![
            exposed(1, 80, &[("192.0.2.1", ExternalIp)]),
            exposed(2, 80, &[("192.0.2.1", LoadBalancer)]),
            exposed(3, 443, &[("192.0.2.1", ExternalIp)]),
            exposed(4, 81, &taken),
        ];
        assert_eq!(
            external_ports(all),
            ["192.0.2.1:80 [10.0.0.2]", "192.0.2.1:443 [10.0.0.3]"]
        );
    }

    #[test]
    fn external_address_of_a_load_balancer_is_delegated_unless_it_admits_all_pods() {
        let external = [("192.0.2.1", ExternalIp), ("192.0.2.2", LoadBalancer)];
        for (range, expected) in [
            ("10.0.0.0/8", "192.0.2.2:80 [10.0.0.1]"),
            ("10.0.0.0/25", "192.0.2.2:80 SourceRanges [10.0.0.1:1]"),
        ] {
            let restricted = ServiceInfo {
                source_ranges: Some(vec![range.parse().unwrap()]),
                ..exposed(1, 80, &external)
            };
            let lines = external_ports(vec![restricted]);
            assert_eq!(lines, ["192.0.2.1:80 [10.0.0.1]", expected]);
        }
    }

    fn slice((service, backend, is_ready): (u8, u8, bool)) -> EndpointSliceInfo {
        EndpointSliceInfo {
            service: name(service),
            ports: vec![("http".into(), NonZeroU16::MIN)],
            backends: vec![SliceBackend {
                address: [10, 0, 0, backend].into(),
                is_ready,
                is_serving: true,
                is_local: false,
                hints: [None; 2],
            }],
        }
    }

    proptest! {
        #[test]
        fn tracked_cluster_ip_services_equal_a_full_conversion(
            changes in prop::collection::vec(
                (
                    (0..3_u8, prop::option::of((0..4_u8, 1..3_u16, 0..3_usize))),
                    (0..5_u8, prop::collection::vec((0..3_u8, 1..5_u8, any::<bool>()), 0..3)),
                ),
                1..30,
            ),
        ) {
            let (mut tracked, mut services, mut slices) = (tracker(), Services::new(), Slices::new());
            let external = [("10.96.0.1", ExternalIp), ("192.0.2.1", ExternalIp), ("192.0.2.1", LoadBalancer)];
            for ((number, spec), (slice_number, groups)) in changes {
                services.set(name(number), spec.map(|it| exposed(it.0, it.1, &[external[it.2]])));
                let groups = Vec::from_iter(groups.into_iter().map(slice));
                slices.set(name(slice_number), (!groups.is_empty()).then_some(groups));
                tracked.update(&services, &slices);
                let mut full = tracker();
                full.update(&services, &slices);
                prop_assert_eq!((&tracked.table, &tracked.details), (&full.table, &full.details));
            }
        }
    }

    #[test]
    fn changed_endpoint_slice_converts_only_its_service() {
        let services: Services = (0..200).map(|it| (name(it), service(it))).collect();
        let slices = (0..200).map(|it| (name(it), vec![slice((it, it, true))]));
        let (mut tracked, mut slices) = (tracker(), slices.collect::<Slices>());
        assert_eq!(tracked.update(&services, &slices), 200);
        slices.insert(name(7), vec![slice((7, 201, true))]);
        assert_eq!(tracked.update(&services, &slices), 1);
        let parts = tracked.table.get(&(vni(4097), "shop/7".into()));
        assert_eq!(parts[0].backends, [std::net::IpAddr::from([10, 0, 0, 201])]);
    }

    #[test]
    fn changed_claim_of_a_shared_port_converts_only_its_old_and_new_holder() {
        let claimant = |it: u8| (name(it), exposed(it, 80, &[("192.0.2.1", ExternalIp)]));
        let mut services: Services = (0..200).map(claimant).collect();
        let (mut tracked, slices) = (tracker(), Slices::new());
        assert_eq!(tracked.update(&services, &slices), 200);
        for (removed, converted) in [(7, 1), (0, 2)] {
            services.remove(&name(removed));
            assert_eq!(tracked.update(&services, &slices), converted);
        }
    }
}
