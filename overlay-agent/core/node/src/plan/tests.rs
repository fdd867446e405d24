//! Tests for validating remote endpoints and deriving the desired data plane from a view.

use std::{collections::BTreeSet, net::IpAddr};

use overlay_cluster::{
    id::{EpochName, Generation},
    key::epochs::RotationPhase,
    member::Vteps,
    testing::*,
};
use overlay_dataplane::desired::NetnsRef;
use overlay_ebpf::abi::{Epoch, Lane, MacAddr, Slot};
use overlay_endpoint::claims::{
    self, AcceptedEndpoints, RejectedEndpoint, RejectionReason, validate_claims,
};
use overlay_gossip::record::EndpointRecord;
use overlay_key_rotation as rotation;
use overlay_primitives::secret::KeyMaterial;
use proptest::prelude::*;

use super::{topology::common_vtep, *};

fn default_mac(address: IpAddr) -> MacAddr {
    match address {
        IpAddr::V4(v4) => MacAddr::from_ipv4(v4.octets()),
        IpAddr::V6(_) => unreachable!("the samples are IPv4"),
    }
}

fn endpoint(number: u32, address: IpAddr, mac: MacAddr) -> EndpointRecord {
    EndpointRecord {
        vni: vni(number),
        mac,
        ips: [address].into(),
        name: Default::default(),
    }
}

fn announced(number: u32, n: u8, host: u8) -> (NodeId, EndpointRecord) {
    let address = ip(number, n, host);
    (id(n), endpoint(number, address, default_mac(address)))
}

fn local(number: u32, host: u8) -> LocalEndpoint {
    let address = ip(number, 1, host);
    LocalEndpoint {
        vni: vni(number),
        name: format!("c{host}"),
        netns: NetnsRef::Name(format!("c{host}")),
        interface: "eth0".into(),
        mac: default_mac(address),
        addresses: vec![(address, 16)],
        routes: Vec::new(),
        labels: Default::default(),
        exposed: Default::default(),
    }
}

fn accept(records: &[(NodeId, EndpointRecord)]) -> AcceptedEndpoints {
    validate(&AcceptedEndpoints::default(), records).0
}

fn validate(
    before: &AcceptedEndpoints,
    records: &[(NodeId, EndpointRecord)],
) -> (AcceptedEndpoints, Vec<RejectedEndpoint>) {
    let records = records.iter().cloned();
    validate_claims(&view(), before, &claims::LocalClaims::default(), records)
}

fn rejection_reasons(records: &[(NodeId, EndpointRecord)]) -> Vec<RejectionReason> {
    let (_, rejected) = validate(&AcceptedEndpoints::default(), records);
    rejected
        .into_iter()
        .map(|rejected| rejected.reason)
        .collect()
}

fn sas(slot: u8) -> PeerSas {
    let sa = |direction, keying| rotation::Sa {
        direction,
        epoch: Epoch::new(1),
        slot: Slot::new(slot),
        lane: Lane::new(0).unwrap(),
        sender_generation: Generation(3),
        receiver_generation: Generation(4),
        keying,
    };
    PeerSas {
        transmit: Some(rotation::Transmit {
            epoch: Epoch::new(1),
            slot: Slot::new(slot),
            lanes: 1,
        }),
        sas: vec![
            sa(rotation::Direction::In, rotation::Keying::Adopted),
            sa(
                rotation::Direction::Out,
                rotation::Keying::Keyed(KeyMaterial::new([5; KeyMaterial::LEN])),
            ),
        ],
    }
}

fn build_data_plane(
    view: &ClusterView,
    host: &HostSettings,
    local: &[LocalEndpoint],
    remote: &AcceptedEndpoints,
    sas: &SharedMap<PeerIndex, PeerSas>,
) -> Result<DataPlane, PlanError> {
    let topology = new_topology(view, local, remote);
    let mut planner = Planner::default();
    planner.set_peers(&topology, sas);
    planner.data_plane(
        view,
        &local_node(&overlay_cluster::testing::peer(1)),
        host,
        local.to_vec(),
        &topology,
    )
}

fn plan(local: &[LocalEndpoint], records: &[(NodeId, EndpointRecord)]) -> DataPlane {
    let sas = (2..=5).map(|n| (index(n), sas(n))).collect();
    build_data_plane(
        &view(),
        &HostSettings::default(),
        local,
        &accept(records),
        &sas,
    )
    .unwrap()
}

fn new_topology(
    view: &ClusterView,
    local: &[LocalEndpoint],
    remote: &AcceptedEndpoints,
) -> PeerTopology {
    let mut topology = PeerTopology::default();
    topology.update(view, local, remote);
    topology
}

#[test]
fn peers_share_a_network_and_have_sas_only_if_it_is_encrypted() {
    let plan = plan(
        &[local(BLUE, 1), local(GREEN, 1)],
        &[
            announced(BLUE, 2, 1),
            announced(GREEN, 3, 1),
            announced(BLUE, 2, 9),
        ],
    );
    let networks = |n| &plan.peers[&index(n)].networks;
    assert_eq!(*networks(2), BTreeSet::from([vni(BLUE)]));
    assert_eq!(*networks(3), BTreeSet::from([vni(GREEN)]));
    assert_eq!(plan.peers.len(), 2);
    assert_eq!(plan.peers[&index(2)].sas.len(), 2);
    assert_eq!(plan.peers[&index(2)].transmit.unwrap().slot, Slot::new(2));
    assert_eq!(plan.peers[&index(3)].sas, []);
    assert_eq!(plan.peers[&index(3)].transmit, None);
    assert_eq!(plan.remote_endpoints.len(), 3);
    assert!(plan.networks[&vni(BLUE)].encrypted);
}

#[test]
fn key_rotation_covers_only_peers_of_encrypted_networks() {
    let mut view = view();
    let accepted = accept(&[announced(BLUE, 2, 1), announced(GREEN, 3, 1)]);
    let local = [local(BLUE, 1), local(GREEN, 1)];
    let name = |number| EpochName {
        incarnation: 0,
        number,
        hash: [1; 8],
    };
    let roles = |view: &ClusterView| {
        let log_view = epochs::log_view(view, 5, &new_topology(view, &local, &accepted));
        assert_eq!((log_view.revision, log_view.is_member), (5, true));
        assert_eq!(
            log_view.peers.keys().copied().collect::<Vec<_>>(),
            [index(2)]
        );
        Vec::from_iter(log_view.epochs)
    };
    use rotation::EpochRole::{Active, Retiring, Staged};
    assert_eq!(roles(&view), [(name(1), Active)]);
    view.epochs.phase = RotationPhase::Staging {
        next: name(2),
        reason: overlay_cluster::key::epochs::RotationReason::Schedule,
        since: TIME,
    };
    assert_eq!(roles(&view), [(name(1), Active), (name(2), Staged)]);
    view.epochs.current = name(2);
    view.epochs.phase = RotationPhase::Activated {
        retiring: name(1),
        since: TIME,
    };
    assert_eq!(roles(&view), [(name(1), Retiring), (name(2), Active)]);
    view.peers.remove(&id(1));
    let topology = new_topology(&view, &local, &accepted);
    assert!(!epochs::log_view(&view, 6, &topology).is_member);
}

#[test]
fn unchanged_endpoint_lists_are_reused() {
    let first = [announced(BLUE, 2, 1), announced(GREEN, 3, 1)];
    let before = accept(&first);
    let mut second = Vec::from(first);
    second.push(announced(GREEN, 3, 2));
    let (after, rejected) = validate(&before, &second);
    assert_eq!((after.len(), rejected), (3, Vec::new()));
    let first_record_ptr = |accepted: &AcceptedEndpoints, n| {
        let mut all = accepted.endpoints();
        let found = all.find(|(owner, _)| **owner == id(n));
        std::ptr::from_ref(found.unwrap().1)
    };
    assert_eq!(first_record_ptr(&before, 2), first_record_ptr(&after, 2));
    assert_ne!(first_record_ptr(&before, 3), first_record_ptr(&after, 3));
}

#[test]
fn topology_does_not_look_up_the_unchanged_endpoints_of_a_node() {
    use overlay_primitives::shared_map::VISITS;

    let (view, local) = (view(), [local(BLUE, 9)]);
    let records: Vec<_> = (10..70).map(|host| announced(BLUE, 2, host)).collect();
    let (before, after) = (accept(&records[1..]), accept(&records));
    let mut topology = new_topology(&view, &local, &before);
    let visits = VISITS.get();
    topology.update(&view, &local, &after);
    assert!(VISITS.get() - visits < 30);
    assert_eq!(topology.endpoints().len(), records.len());
}

#[test]
fn network_without_local_endpoint_adds_no_peer() {
    let plan = plan(&[local(GREEN, 1)], &[announced(BLUE, 2, 1)]);
    assert!(plan.peers.is_empty() && plan.remote_endpoints.is_empty());
    assert_eq!(plan.networks.len(), 1);
}

#[test]
fn endpoints_of_non_member_are_dropped() {
    let mut view = view();
    view.peers.remove(&id(2));
    let records = [announced(BLUE, 2, 1)];
    let accepted = accept(&records);
    let plan = build_data_plane(
        &view,
        &HostSettings::default(),
        &[local(BLUE, 1)],
        &accepted,
        &SharedMap::new(),
    )
    .unwrap();
    assert!(plan.peers.is_empty() && plan.remote_endpoints.is_empty());
    view.peers.remove(&id(1));
    assert_eq!(
        build_data_plane(
            &view,
            &HostSettings::default(),
            &[],
            &accepted,
            &SharedMap::new()
        ),
        Err(PlanError::NotAMember(id(1)))
    );
}

#[test]
fn nodes_without_common_address_family_have_no_vtep() {
    let v6 = |n: u16| Some([0x2001, 0xdb8, 0, 0, 0, 0, 0, n].into());
    let both = Vteps {
        v4: Some([192, 0, 2, 1].into()),
        v6: v6(1),
    };
    let four = Vteps { v6: None, ..both };
    let six = Vteps { v4: None, ..both };
    assert_eq!(common_vtep(&both, &four), four.v4.map(IpAddr::from));
    assert_eq!(common_vtep(&both, &six), six.v6.map(IpAddr::from));
    assert_eq!(common_vtep(&four, &six), None);
}

#[test]
fn cluster_and_host_settings_are_combined() {
    let mut view = view();
    view.settings.port = 8472;
    view.settings.mtu = MtuPolicy::AtMost(1300);
    let host = HostSettings {
        xdp: XdpMode::Off,
        ..HostSettings::default()
    };
    let local = [local(BLUE, 1)];
    let plan = build_data_plane(
        &view,
        &host,
        &local,
        &AcceptedEndpoints::default(),
        &SharedMap::new(),
    )
    .unwrap();
    assert_eq!(
        (plan.settings.port, plan.settings.xdp),
        (8472, XdpMode::Off)
    );
    assert_eq!(plan.networks[&vni(BLUE)].mtu_at_most, Some(1300));
    assert_eq!(plan.settings.hard_age_limit, Some(7 * 24 * 3600));
}

#[test]
fn unleased_addresses_and_invalid_macs_are_rejected() {
    let impostor = |address: IpAddr| (id(3), endpoint(BLUE, address, default_mac(address)));
    let victim = ip(BLUE, 2, 1);
    let gateway = [10, 0, 0, 1].into();
    assert_eq!(
        rejection_reasons(&[impostor(victim)]),
        [RejectionReason::NotLeased(victim)]
    );
    assert_eq!(
        rejection_reasons(&[impostor(gateway)]),
        [RejectionReason::NotUsable(gateway)]
    );
    let outside = [10, 9, 3, 1].into();
    assert_eq!(
        rejection_reasons(&[impostor(outside)]),
        [RejectionReason::NotUsable(outside)]
    );
    let group = MacAddr([1, 0, 0x5e, 0, 0, 1]);
    let own = ip(BLUE, 3, 1);
    assert_eq!(
        rejection_reasons(&[(id(3), endpoint(BLUE, own, group))]),
        [RejectionReason::BadMac]
    );
    assert_eq!(
        rejection_reasons(&[(id(3), endpoint(BLUE, own, MacAddr([0; 6])))]),
        [RejectionReason::BadMac]
    );
}

#[test]
fn accepted_endpoint_keeps_address_while_it_is_unleased() {
    let endpoint = announced(BLUE, 2, 1);
    let before = accept(std::slice::from_ref(&endpoint));
    let mut view = view();
    let lease = view.leases.remove(&id(2)).unwrap();
    let accepted_in = |view: &ClusterView, before: &AcceptedEndpoints| {
        let records = [endpoint.clone()];
        claims::validate_claims(view, before, &claims::LocalClaims::default(), records).0
    };
    assert_eq!(accepted_in(&view, &before), before);
    assert!(
        accepted_in(&view, &AcceptedEndpoints::default()).is_empty(),
        "a new endpoint needs a lease"
    );
    view.leases.insert(id(3), lease);
    assert!(
        accepted_in(&view, &before).is_empty(),
        "the address is leased to another node"
    );
}

#[test]
fn default_mac_belongs_to_address_owner_regardless_of_order() {
    let mac = default_mac(ip(BLUE, 3, 1));
    let impostor = (id(2), endpoint(BLUE, ip(BLUE, 2, 7), mac));
    let owner = (id(3), endpoint(BLUE, ip(BLUE, 3, 1), mac));
    let before = accept(std::slice::from_ref(&impostor));
    assert_eq!(before.len(), 1);
    let (accepted, rejected) = validate(&before, &[impostor, owner.clone()]);
    assert_eq!(accepted, accept(&[owner]));
    assert_eq!(rejected[0].reason, RejectionReason::MacTaken(id(3)));
}

#[test]
fn custom_mac_stays_with_current_holder() {
    let mac = MacAddr([2, 9, 9, 9, 9, 9]);
    let first = (id(5), endpoint(BLUE, ip(BLUE, 5, 1), mac));
    let second = (id(2), endpoint(BLUE, ip(BLUE, 2, 1), mac));
    let before = accept(std::slice::from_ref(&first));
    let (accepted, rejected) = validate(&before, &[second.clone(), first.clone()]);
    assert_eq!(accepted, before);
    assert_eq!(
        (rejected[0].owner, rejected[0].reason),
        (id(2), RejectionReason::MacTaken(id(5)))
    );
    assert_eq!(
        accept(&[first, second.clone()]),
        accept(&[second]),
        "lowest index"
    );
}

#[test]
fn remote_endpoint_cannot_take_mac_of_local_endpoint() {
    let mac = MacAddr([2, 9, 9, 9, 9, 9]);
    let impostor = (id(2), endpoint(BLUE, ip(BLUE, 2, 1), mac));
    let own = claims::LocalClaims {
        macs: [(vni(BLUE), mac)].into(),
        addresses: BTreeSet::new(),
    };
    let records = [impostor];
    let (accepted, rejected) =
        validate_claims(&view(), &AcceptedEndpoints::default(), &own, records);
    assert!(accepted.is_empty());
    assert_eq!(rejected[0].reason, RejectionReason::MacTaken(id(1)));
    assert!(
        rejected[0].to_string().contains("02:09:09:09:09:09"),
        "{}",
        rejected[0]
    );
}

fn any_announcement() -> impl Strategy<Value = (NodeId, EndpointRecord)> {
    let address = (0u8..3, 0u8..7, any::<u8>());
    let mac = prop_oneof![
        (0u8..3, 1u8..6, 0u8..4).prop_map(|(net, n, host)| MacAddr([2, 0x42, 10, net, n, host])),
        (0u8..4).prop_map(|last| MacAddr([2, 9, 9, 9, 9, last])),
        any::<[u8; 6]>().prop_map(MacAddr),
    ];
    (1u8..8, 4096u32..4099, address, mac).prop_map(|(n, number, (net, owner, host), mac)| {
        (id(n), endpoint(number, [10, net, owner, host].into(), mac))
    })
}

proptest! {
    /// No announcement by one node can displace the accepted endpoints of other nodes.
    #[test]
    fn malicious_member_cannot_affect_other_nodes_endpoints(
        honest in prop::collection::vec((2u8..5, 1u8..9), 0..12),
        forged in prop::collection::vec(any_announcement(), 0..40),
    ) {
        let honest: Vec<_> = honest.into_iter().map(|(n, host)| announced(BLUE, n, host)).collect();
        let before = accept(&honest);
        let forged = forged.into_iter().map(|(_, endpoint)| (id(5), endpoint));
        let all: Vec<_> = honest.iter().cloned().chain(forged).collect();
        let (after, _) = validate(&before, &all);
        for (owner, endpoint) in before.endpoints() {
            prop_assert!(after.endpoints().any(|kept| kept == (owner, endpoint)));
        }
        for (owner, endpoint) in after.endpoints() {
            prop_assert!(endpoint.ips.iter().all(|ip| view().is_leased_to(owner, endpoint.vni, *ip)));
        }
    }

    /// The result of validation does not depend on the order in which records arrive.
    #[test]
    fn validation_of_announced_endpoints_is_order_independent(mut all in prop::collection::vec(any_announcement(), 0..40)) {
        // Gossip stores at most one record per node, VNI and MAC address.
        let mut seen = BTreeSet::new();
        all.retain(|(owner, endpoint)| seen.insert((*owner, endpoint.vni, endpoint.mac)));
        let forward = accept(&all);
        all.reverse();
        prop_assert_eq!(forward, accept(&all));
    }
}

/// Returns node 2's VTEP in the topology of node 1, after `change` has edited both nodes' VTEPs.
fn routed_vtep(route: Option<&str>, change: impl Fn(u8, &mut Vteps)) -> Option<IpAddr> {
    let mut view = view();
    for n in [1, 2] {
        change(n, &mut view.peers.get_mut(&id(n)).unwrap().contact.vteps);
    }
    let route = route.map(|it| {
        (
            id(2),
            overlay_paths::traversal::PeerRoute::direct(it.parse().unwrap()),
        )
    });
    let mut topology = PeerTopology::default();
    topology.set_routes(None, &route.into_iter().collect());
    topology.update(&view, &[local(BLUE, 1)], &accept(&[announced(BLUE, 2, 1)]));
    topology.peers()[&index(2)].vtep
}

#[test]
fn topology_uses_udp_only_if_a_udp_route_has_an_address() {
    use overlay_paths::traversal::{PeerRoute, RouteReason, Transport};

    let route = |transport, reason| PeerRoute {
        transport,
        reason,
        ..PeerRoute::direct(([192, 0, 2, 2], 7790).into())
    };
    for (route, expected) in [
        (route(Transport::Esp, RouteReason::Direct), false),
        (route(Transport::Esp, RouteReason::PrivateAddress), false),
        (route(Transport::Udp, RouteReason::Nat), true),
        (PeerRoute::NO_PATH, false),
    ] {
        let mut topology = PeerTopology::default();
        topology.set_routes(None, &[(id(2), route)].into());
        assert_eq!(topology.uses_udp(), expected, "{route:?}");
    }
}

#[test]
fn dual_stack_pair_tunnels_over_ipv4_after_a_reply_over_ipv6() {
    let add_ipv6 = |n, vteps: &mut Vteps| vteps.v6 = format!("2001:db8::{n}").parse().ok();
    let vtep = routed_vtep(Some("[2001:db8::2]:7946"), add_ipv6);
    assert_eq!(vtep, Some([192, 0, 2, 2].into()));
}

#[test]
fn member_that_advertises_a_stand_in_address_gets_no_tunnel() {
    let only_ipv6 = |n, vteps: &mut Vteps| {
        let address = if n == 1 { "2001:db8::1" } else { "100::3" };
        (vteps.v4, vteps.v6) = (None, address.parse().ok());
    };
    assert_eq!(routed_vtep(None, only_ipv6), None);
}

#[test]
fn manual_mtu_has_a_fallback_only_if_it_may_describe_the_underlay() {
    let view = view();
    let labels = [(LINK_MTU_LABEL.to_owned(), "true".to_owned())];
    let labels = overlay_cluster::names::Labels::new(labels.into()).unwrap();
    for (encrypted, expected) in [(false, 1350), (true, 1316)] {
        let mut network = view.networks[&vni(BLUE)].clone();
        (network.encrypted, network.mtu) = (encrypted, Some(1400));
        let settings = ClusterSettings {
            esp_in_udp_port: None,
            ..view.settings.clone()
        };
        assert_eq!(derived_mtu_limit(&network, encrypted, &settings), None);
        network.labels = labels.clone();
        assert_eq!(
            derived_mtu_limit(&network, encrypted, &settings),
            Some(expected)
        );
    }
}
