//! Tests of the listing of the Services that the tracker produces.

use std::{net::Ipv4Addr, num::NonZeroU16};

use super::{
    service_tracker::{ServiceTracker, Services, Slices},
    services::{EndpointSliceInfo, ServiceInfo, SliceBackend},
};
use overlay_dataplane::{routing::ClusterIpRules, testing::vni};
use overlay_primitives::address::{port::Protocol, service_port::ServicePort};

use overlay_dataplane::{cluster_ips::DelegationReason, routing::OrchestratorServices};
use overlay_service::cluster_ip_listing::{ListedService, list};
use std::collections::BTreeSet;
use std::net::IpAddr;

const fn port(number: u16) -> NonZeroU16 {
    NonZeroU16::new(number).unwrap()
}

/// Builds `count` Services from 10.96.0.0 on. Their UDP port has a backend outside the overlay.
fn state(count: u32) -> OrchestratorServices {
    let backend = |address: [u8; 4], is_ready, is_serving| SliceBackend {
        address: address.into(),
        is_ready,
        is_serving,
        is_local: false,
        hints: [None; 2],
    };
    let pods = [
        backend([10, 0, 0, 1], true, true),
        backend([10, 0, 0, 2], false, true),
        backend([10, 0, 0, 3], false, false),
    ];
    let host = [backend([192, 0, 2, 1], true, true)];
    let (mut services, mut slices) = (Services::new(), Slices::new());
    for number in 0..count {
        let name = ("shop".to_owned(), format!("web-{number:05}"));
        for (port_name, backends) in [("http", &pods[..]), ("dns", &host[..])] {
            let slice = EndpointSliceInfo {
                service: name.clone(),
                ports: vec![(port_name.into(), port(8080))],
                backends: backends.to_vec(),
            };
            slices.insert((name.1.clone(), port_name.to_owned()), vec![slice]);
        }
        let service = ServiceInfo {
            addresses: vec![Ipv4Addr::from_bits(0x0a60_0000 + number).into()],
            ports: vec![
                ("http".into(), Protocol::Tcp, port(80)),
                ("dns".into(), Protocol::Udp, port(53)),
            ],
            sctp_ports: vec![("signal".into(), port(9))],
            prefers_zone: true,
            ..ServiceInfo::default()
        };
        services.insert(name, service);
    }
    let mut tracker = ServiceTracker::new(vni(4097), vec!["10.0.0.0/24".parse().unwrap()]);
    tracker.update(&services, &slices);
    tracker.state(ClusterIpRules {
        vni: vni(4097),
        service_subnets: BTreeSet::new(),
        estimated_service_subnets: BTreeSet::new(),
        former_subnets: BTreeSet::new(),
        routed: Default::default(),
    })
}

fn delegated(service: &ListedService<'_>) -> Vec<(u16, DelegationReason)> {
    let ports = service.delegated_ports.iter();
    ports.map(|it| (it.port.get(), it.reason)).collect()
}

#[test]
fn listing_has_every_port_and_backend_of_a_service() {
    let (state, no_addresses) = (state(1), BTreeSet::new());
    let listed = list(&state, &no_addresses, |_, _| true).next().unwrap();
    assert_eq!(listed.name, "shop/web-00000");
    assert!(listed.prefers_zone);
    let ports = Vec::from_iter(listed.ports.iter().map(ToString::to_string));
    assert_eq!(ports, ["53:8080/udp", "80:8080/tcp"]);
    assert_eq!(
        delegated(&listed),
        [
            (53, DelegationReason::ExternalBackend),
            (9, DelegationReason::Sctp)
        ]
    );
    assert_eq!(
        format!("{:?}", listed.backends),
        "{10.0.0.1: Ready, 10.0.0.2: Terminating, 10.0.0.3: NotReady, 192.0.2.1: Ready}"
    );
}

#[test]
fn port_is_listed_once_for_each_target_port() {
    let (mut state, no_addresses) = (state(1), BTreeSet::new());
    let mut part = state.services.iter().next().unwrap().clone();
    let targets = [(1, 8080), (2, 9090), (4, 9090)];
    let targets = targets.map(|(host, target)| (IpAddr::from([10, 0, 0, host]), port(target)));
    part.readiness.target_ports = targets.into();
    state.services = vec![part].into();
    let listed = list(&state, &no_addresses, |_, _| true).next().unwrap();
    let ports = Vec::from_iter(listed.ports.iter().map(ToString::to_string));
    assert_eq!(ports, ["53:8080/udp", "80:8080/tcp", "80:9090/tcp"]);
}

#[test]
fn local_address_and_full_maps_are_reported_among_10_000_services() {
    let state = state(10_000);
    let local = BTreeSet::from([IpAddr::from([10, 96, 0, 1])]);
    let fits = |address: IpAddr, _: &ServicePort| address != IpAddr::from([10, 96, 0, 2]);
    let listed = Vec::from_iter(list(&state, &local, fits));
    assert_eq!(listed.len(), 10_000);
    assert_eq!(delegated(&listed[0]).len(), 2);
    assert_eq!(
        delegated(&listed[1]),
        [80, 53, 9].map(|port| (port, DelegationReason::LocalAddress))
    );
    assert_eq!(delegated(&listed[2])[0], (80, DelegationReason::MapsFull));
}
