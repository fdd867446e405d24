//! Tests of the ClusterIP ports that are left to kube-proxy.

use overlay_primitives::shared_map::SharedMap;

use super::*;
use crate::{routing::DesiredService, step::mapped_ip};

fn is_service_allowed(rules: Vec<PolicyRule>, backends: &[&str]) -> bool {
    let mut desired = with_egress(rules);
    let backends = backends.iter().map(|it| it.parse().unwrap());
    delegate(&mut desired, vni(NETWORK), backends.collect());
    allows(&compile_policies(&desired), Egress, CLUSTER_IP, 443)
}

#[test]
fn delegated_port_is_allowed_only_if_all_backends_are() {
    let rules = || {
        vec![tcp_rule(
            [block("198.51.100.0/24", &[]), app_peer("web")],
            [6443],
        )]
    };
    assert!(is_service_allowed(
        rules(),
        &["198.51.100.1:6443", "10.0.0.2:6443"]
    ));
    assert!(!is_service_allowed(
        rules(),
        &["198.51.100.1:6443", "203.0.113.1:6443"]
    ));
    assert!(!is_service_allowed(
        rules(),
        &["198.51.100.1:6443", "198.51.100.2:8443"]
    ));
}

#[test]
fn rule_that_matches_the_cluster_ip_does_not_open_an_excluded_backend() {
    let internet = tcp_rule([block("0.0.0.0/0", &["198.51.100.0/24"])], []);
    assert!(!is_service_allowed(vec![internet], &["198.51.100.1:443"]));
    assert!(!is_service_allowed(
        vec![tcp_rule([], [443])],
        &["198.51.100.1:6443"]
    ));
}

#[test]
fn backend_on_the_own_node_needs_a_rule_or_is_audited() {
    let (own, other) = ("192.0.2.1:6443", "192.0.2.2:6443");
    let compile = |cidr: &str, backends: &[&str], is_enforced: bool| {
        let mut desired = with_egress(vec![tcp_rule([block(cidr, &[])], [6443])]);
        desired.policies.modes.enforces_host_paths = is_enforced;
        let backends = backends.iter().map(|it| it.parse().unwrap());
        delegate(&mut desired, vni(NETWORK), backends.collect());
        let entries = compile_policies(&desired);
        let flags = entries.targets[&Pod::new(DB).key()].flags;
        assert_eq!(flags == PolicyTarget::ENFORCE_HOST, is_enforced);
        (
            allows(&entries, Egress, CLUSTER_IP, 443),
            is_own_node(&entries, CLUSTER_IP),
        )
    };
    for is_enforced in [false, true] {
        assert_eq!(compile("192.0.2.1/32", &[own], is_enforced), (true, true));
        assert_eq!(compile("192.0.2.2/32", &[own], is_enforced), (false, true));
        let mixed = compile("192.0.2.2/32", &[own, other], is_enforced);
        assert_eq!(mixed, (!is_enforced, false));
    }
}

#[test]
fn denied_backend_on_the_own_node_is_audited_beside_allowed_ones() {
    for (cidr, is_enforced, expected) in [
        ("192.0.2.2/32", false, true),
        ("192.0.2.2/32", true, false),
        ("192.0.2.0/24", false, false),
        ("192.0.2.3/32", false, false),
    ] {
        let mut desired = with_egress(vec![tcp_rule([block(cidr, &[])], [6443])]);
        desired.policies.modes.enforces_host_paths = is_enforced;
        let backends = ["192.0.2.1:6443", "192.0.2.2:6443"].map(|it| it.parse().unwrap());
        delegate(&mut desired, vni(NETWORK), backends.into());
        let entries = compile_policies(&desired);
        let is_audited =
            (entries.rules.values()).any(|it| it.order == abi::PolicyRule::AUDITED_ORDER);
        assert_eq!(is_audited, expected, "{cidr}, {is_enforced}");
    }
}

#[test]
fn cluster_ip_that_the_host_holds_needs_a_rule_for_itself_or_for_its_backends() {
    for (peer, expected) in [
        (app_peer("web"), true),
        (block("172.20.0.1/32", &[]), true),
        (app_peer("other"), false),
    ] {
        let mut desired = with_egress(vec![tcp_rule([peer], [53])]);
        delegate(&mut desired, vni(NETWORK), Vec::new());
        let services = &mut desired.routing.orchestrated.as_mut().unwrap().services;
        let service = DesiredService {
            ports: vec!["53".parse().unwrap()],
            backends: vec![Pod::new(WEB).ipv4()],
            ..services.iter().next().unwrap().clone()
        };
        services.set(service.id(), vec![service]);
        let inputs = Inputs {
            desired: &desired,
            local_addresses: &[CLUSTER_IP].into(),
            installed_services: None,
        };
        let entries = PolicyCompiler::default().compile(inputs, &mut Vec::new());
        assert_eq!(allows(&entries, Egress, CLUSTER_IP, 53), expected);
    }
}

#[test]
fn delegated_port_without_known_backends_needs_a_rule_for_everything() {
    assert!(!is_service_allowed(
        vec![tcp_rule([block("0.0.0.0/0", &[])], [])],
        &[]
    ));
    assert!(is_service_allowed(vec![PolicyRule::default()], &[]));
}

#[test]
fn endpoint_with_unknown_identity_reaches_no_delegated_port() {
    let mut desired = with_egress(Vec::new());
    Pod::new(DB).set_identity(&mut desired, None);
    delegate(
        &mut desired,
        vni(NETWORK),
        vec!["192.0.2.1:6443".parse().unwrap()],
    );
    assert!(!allows(
        &compile_policies(&desired),
        Egress,
        CLUSTER_IP,
        443
    ));
}

#[test]
fn cluster_ip_that_the_host_holds_belongs_to_the_own_node() {
    let mut desired = with_egress(Vec::new());
    delegate(&mut desired, vni(NETWORK), Vec::new());
    let mut underlay = underlay_state(&desired);
    underlay.local_addresses = [CLUSTER_IP, ip("203.0.113.7")].into();
    let compiled = crate::compile::compile(&desired, &underlay);
    let entries = compiled.unwrap().objects.maps.policy;
    assert!(is_own_node(&entries, CLUSTER_IP));
    assert!(!is_own_node(&entries, ip("203.0.113.7")));
}

#[test]
fn port_that_does_not_fit_in_the_service_maps_is_delegated() {
    let mut desired = with_egress(vec![tcp_rule([app_peer("web")], [8080])]);
    delegate(&mut desired, vni(NETWORK), Vec::new());
    let services = &mut desired.routing.orchestrated.as_mut().unwrap().services;
    let service = DesiredService {
        ports: ["80:8080", "81:8080", "82:9090"]
            .map(|it| it.parse().unwrap())
            .into(),
        backends: vec![Pod::new(WEB).ipv4()],
        ..services.iter().next().unwrap().clone()
    };
    services.set(service.id(), vec![service]);
    let key = abi::ServiceKey {
        address: mapped_ip(CLUSTER_IP),
        vni: NETWORK,
        port: 81,
        protocol: TCP.into(),
    };
    let installed = SharedMap::from([(key, bytemuck::Zeroable::zeroed())]);
    let (mut compiler, local_addresses) = (PolicyCompiler::default(), BTreeSet::new());
    for (installed_services, expected) in [
        (None, [false; 3]),
        (Some(&installed), [true, false, false]),
        (None, [false; 3]),
    ] {
        let inputs = Inputs {
            desired: &desired,
            local_addresses: &local_addresses,
            installed_services,
        };
        let entries = compiler.compile(inputs, &mut Vec::new());
        assert_eq!(
            [80, 81, 82].map(|port| allows(&entries, Egress, CLUSTER_IP, port)),
            expected
        );
    }
}

#[test]
fn external_address_that_the_host_holds_is_decided_by_its_backends() {
    let mut desired = with_egress(vec![tcp_rule([block("198.51.100.0/24", &[])], [6443])]);
    let backends = vec!["198.51.100.1:6443".parse().unwrap()];
    delegate(&mut desired, vni(NETWORK), backends);
    let state = desired.routing.orchestrated.as_mut().unwrap();
    for details in state.details.values_mut() {
        details.external_addresses.insert(CLUSTER_IP);
    }
    let mut underlay = underlay_state(&desired);
    underlay.local_addresses = [CLUSTER_IP].into();
    let compiled = crate::compile::compile(&desired, &underlay);
    let entries = compiled.unwrap().objects.maps.policy;
    assert!(!is_own_node(&entries, CLUSTER_IP));
    assert!(allows(&entries, Egress, CLUSTER_IP, 443));
    assert!(!allows(&entries, Egress, CLUSTER_IP, 444));
}
