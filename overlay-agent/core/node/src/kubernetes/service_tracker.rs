//! Keeps the data plane's ClusterIP services up to date. A changed Service or EndpointSlice converts
//! only that one Service again.

use std::collections::BTreeSet;

use ipnet::IpNet;
use overlay_dataplane::{
    cluster_ips::ServiceDetails,
    routing::{ClusterIpRules, KubernetesState, service_table::ServiceTable},
};
use overlay_ebpf::abi::Vni;
use overlay_primitives::shared_map::SharedMap;

use super::{
    NamespacedName,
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
            table: ServiceTable::default(),
            details: SharedMap::new(),
        }
    }

    /// Follows the informers' caches. Returns the number of Services that it has converted.
    pub fn update(&mut self, services: &Services, slices: &Slices) -> usize {
        let old_services = std::mem::replace(&mut self.services, services.clone());
        let old_slices = std::mem::replace(&mut self.slices, slices.clone());
        let mut affected: BTreeSet<_> = old_services.diff(services).map(|it| it.key).collect();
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
            affected.extend(old.chain(new).map(|it| &it.service));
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
        let converted =
            service.map(|it| convert_service(self.vni, &self.subnets, &text, it, &groups));
        let (parts, details) = converted.unwrap_or_default();
        self.table.set((self.vni, text.as_str().into()), parts);
        let has_details = details != ServiceDetails::default();
        self.details.set(text, has_details.then_some(details));
    }

    pub fn state(&self, cluster_ip_rules: ClusterIpRules) -> KubernetesState {
        KubernetesState {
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
    use crate::kubernetes::services::SliceBackend;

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
            sctp_ports: Vec::new(),
            affinity_seconds: 0,
            has_local_traffic_policy: false,
            prefers_zone: false,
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
                    (0..3_u8, prop::option::of(0..4_u8)),
                    (0..5_u8, prop::collection::vec((0..3_u8, 1..5_u8, any::<bool>()), 0..3)),
                ),
                1..30,
            ),
        ) {
            let (mut tracked, mut services, mut slices) = (tracker(), Services::new(), Slices::new());
            for ((number, address), (slice_number, groups)) in changes {
                services.set(name(number), address.map(service));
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
}
