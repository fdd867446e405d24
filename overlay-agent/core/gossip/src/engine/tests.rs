//! Tests of the [`Gossip`] state machine, with messages passed between nodes in memory.

use std::{net::IpAddr, sync::Arc};

use ed25519_dalek::VerifyingKey;
use overlay_ebpf::abi::{MacAddr, Vni};

use super::*;
use crate::{
    anti_entropy::SyncError,
    envelope::EnvelopeHeader,
    limits::{PER_SOURCE_RATE, SYNC_REQUEST_RATE},
    record::{EndpointRecord, NodeRecord, RecordBody},
    store::MAX_RECORDS_PER_OWNER,
};

const CLUSTER: ClusterId = ClusterId::from_bytes([7; 16]);
type Members = Arc<BTreeMap<NodeId, VerifyingKey>>;

fn key(n: u8) -> SigningKey {
    overlay_cluster::testing::signing_key(n)
}

fn id(n: u8) -> NodeId {
    NodeId::of(&key(n).verifying_key())
}

fn member_list(nodes: u8) -> Members {
    Arc::new(
        (1..=nodes)
            .map(|n| (id(n), key(n).verifying_key()))
            .collect(),
    )
}

fn epoch(number: u32) -> EpochName {
    EpochName {
        incarnation: 0,
        number,
        hash: [0; 8],
    }
}

fn at(millis: u64) -> Instant {
    Instant::from_start(Duration::from_millis(millis))
}

fn address(n: u8) -> SocketAddr {
    SocketAddr::from(([192, 0, 2, n], 7946))
}

fn node_body(n: u8) -> RecordBody {
    RecordBody::Node(NodeRecord {
        vteps: vec![address(n).ip()],
        control: address(n),
        software: "0.1.0".to_owned(),
        boot: BootNonce::from_bytes([0; 16]),
    })
}

fn endpoint(n: u8) -> RecordBody {
    RecordBody::Endpoint(EndpointRecord {
        vni: Vni::new(4096).expect("a VNI"),
        mac: MacAddr([2, 0, 0, 0, 0, n]),
        ips: [IpAddr::from([10, 0, 0, n])].into(),
        name: Default::default(),
    })
}

fn start_node(n: u8, generation: u64) -> Gossip<Members> {
    let settings = GossipSettings {
        cluster: CLUSTER,
        key: key(n),
        generation: Generation(generation),
        boot: BootNonce::from_bytes([n; 16]),
        seed: [n; 32],
        managers: vec![id(1), id(2)],
    };
    let mut gossip = Gossip::new(at(0), settings, member_list(3));
    gossip.activate_epoch(epoch(1), &Secret::new([1; 32]));
    gossip.publish(at(0), node_body(n)).expect("valid");
    gossip
}

/// Runs a complete anti-entropy exchange with `one` as the initiator, and returns the initiator's
/// actions.
fn exchange(
    one: &mut Gossip<Members>,
    other: &mut Gossip<Members>,
    now: Instant,
) -> Vec<GossipAction> {
    let mut actions = Vec::new();
    let (mut sync, mut request) = one.start_sync(other.id());
    loop {
        let (reply, _) = other
            .handle_sync_request(now, one.id(), &request)
            .expect("the request is accepted");
        let (next, acts) = one
            .continue_sync(now, &mut sync, &reply)
            .expect("the exchange continues");
        actions.extend(acts);
        match next {
            Some(next) => request = next,
            None => break,
        }
    }
    actions.extend(one.finish_sync(now, other.id(), Some(sync)));
    actions
}

/// Fires all timers that are due up to `until`, and returns the resulting actions.
fn run_until(gossip: &mut Gossip<Members>, until: Instant) -> Vec<GossipAction> {
    let mut actions = Vec::new();
    while gossip.next_timeout() <= until {
        let next = gossip.next_timeout();
        actions.extend(gossip.handle_timeout(next));
    }
    actions
}

fn datagrams(actions: Vec<GossipAction>) -> Vec<Vec<u8>> {
    let bytes = |action| match action {
        GossipAction::Send { bytes, .. } => Some(bytes),
        _ => None,
    };
    actions.into_iter().filter_map(bytes).collect()
}

#[test]
fn node_syncs_first_and_then_gossips() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    let first = run_until(&mut one, at(0));
    assert_eq!(first, [GossipAction::RequestSync { peer: id(2) }]);
    let actions = exchange(&mut one, &mut two, at(10));
    let key = RecordKey::Node;
    assert!(actions.contains(&GossipAction::RecordChanged { owner: id(2), key }));
    assert!(actions.contains(&GossipAction::MemberHint {
        node: id(2),
        up: true
    }));

    let published = one.publish(at(20), endpoint(1)).expect("valid");
    let key = endpoint(1).key();
    assert_eq!(
        published,
        [GossipAction::RecordChanged { owner: id(1), key }]
    );
    let before = one.counters().sent;
    let sent = datagrams(run_until(&mut one, at(300)));
    assert_eq!(one.counters().sent - before, sent.len() as u64);
    let mut changed = Vec::new();
    for datagram in &sent {
        changed.extend(two.handle_datagram(at(300), address(1), datagram));
    }
    assert!(changed.contains(&GossipAction::RecordChanged { owner: id(1), key }));
    assert_eq!(two.store().get(id(1), &key), Some(endpoint(1)));
    for datagram in &sent {
        assert_eq!(two.handle_datagram(at(400), address(1), datagram), []);
    }
    let counters = two.counters();
    assert_eq!(counters.received, sent.len() as u64);
    assert_eq!(counters.replayed, sent.len() as u64);
}

#[test]
fn records_that_each_fill_a_datagram_arrive_within_half_a_second() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    let RecordBody::Endpoint(record) = endpoint(1) else {
        unreachable!("the body is an endpoint");
    };
    // The identity of a pod with 60 long labels has twelve rows of this length.
    let row = |n: u8| crate::testing::row(record.mac, &n.to_string(), "v".repeat(900));
    let bodies = Vec::from_iter((0..12).map(row).map(RecordBody::Row));
    for body in &bodies {
        one.publish(at(20), body.clone()).expect("valid");
    }
    for datagram in datagrams(run_until(&mut one, at(520))) {
        two.handle_datagram(at(520), address(1), &datagram);
    }
    for body in &bodies {
        assert!(two.store().contains(id(1), &body.key()));
    }
}

#[test]
fn tombstones_are_compacted_before_they_exhaust_the_quota() {
    let mut one = start_node(1, 1);
    let numbered = |n: usize| {
        let [.., high, low] = n.to_be_bytes();
        RecordBody::Endpoint(EndpointRecord {
            vni: Vni::new(4096).expect("a VNI"),
            mac: MacAddr([2, 0, 0, 0, high, low]),
            ips: [IpAddr::from([10, 0, high, low])].into(),
            name: Default::default(),
        })
    };
    let count = MAX_RECORDS_PER_OWNER - 100;
    for n in 0..count {
        one.publish(at(0), numbered(n)).expect("within the quota");
    }
    for n in 0..200 {
        assert!(!one.timers.has_pending_floor() || n > 64);
        one.withdraw(at(0), numbered(n).key()).expect("withdrawn");
    }
    assert!(one.timers.has_pending_floor());
}

/// Fires all timers that are due up to `millis`, and returns the peers of the requested exchanges.
fn sync_peers(gossip: &mut Gossip<Members>, millis: u64) -> Vec<NodeId> {
    let peer = |action| match action {
        GossipAction::RequestSync { peer } => Some(peer),
        _ => None,
    };
    let actions = run_until(gossip, at(millis));
    actions.into_iter().filter_map(peer).collect()
}

#[test]
fn starting_node_tries_a_worker_if_the_manager_does_not_respond() {
    let mut one = start_node(1, 1);
    assert_eq!(sync_peers(&mut one, 500), [id(2), id(3)]);
    let attempts = sync_peers(&mut one, 100_000).len();
    assert!((90..110).contains(&attempts), "{attempts}");
    assert!(!one.is_caught_up());
}

#[test]
fn starting_node_waits_briefly_for_a_member_whose_records_are_missing() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    assert_eq!(sync_peers(&mut one, 1_400), [id(3)]);
    assert!(!one.is_caught_up());
    run_until(&mut one, at(2_000));
    assert!(one.is_caught_up());
}

#[test]
fn one_exchange_with_a_peer_that_has_all_records_ends_the_catch_up() {
    let [mut one, mut two, mut three] = [1, 2, 3].map(|n| start_node(n, 1));
    exchange(&mut three, &mut two, at(0));
    exchange(&mut one, &mut two, at(10));
    assert!(one.is_caught_up());
}

#[test]
fn restarted_node_withdraws_its_lost_endpoints_without_waiting_for_the_floor() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    for n in 1..=9 {
        one.publish(at(0), endpoint(n)).expect("valid");
    }
    exchange(&mut one, &mut two, at(0));
    let mut one = start_node(1, 2);
    one.publish(at(0), endpoint(9)).expect("valid");
    one.finish_publishing(at(0));
    for now in [10, 20] {
        exchange(&mut one, &mut two, at(now));
    }
    let announced = (1..=9).filter(|n| two.store().get(id(1), &endpoint(*n).key()).is_some());
    assert_eq!(Vec::from_iter(announced), [9]);
    assert!(one.timers.has_pending_floor());
}

#[test]
fn reverted_node_raises_its_generation_although_it_has_written_more_records() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    one.publish(at(0), endpoint(1)).expect("valid");
    exchange(&mut one, &mut two, at(0));
    let mut one = start_node(1, 1);
    for n in 2..9 {
        one.publish(at(0), endpoint(n)).expect("valid");
    }
    let generation = Generation(2);
    let actions = exchange(&mut one, &mut two, at(10));
    assert!(actions.contains(&GossipAction::GenerationRaised { generation }));
}

#[test]
fn manager_and_workers_that_have_never_exchanged_records_choose_each_other() {
    let [mut one, mut two, mut three] = [1, 2, 3].map(|n| start_node(n, 1));
    for node in [&mut one, &mut three] {
        node.managers.retain(|it| *it == id(1));
    }
    exchange(&mut three, &mut two, at(0));
    let with_manager = (0..200).filter(|_| three.choose_sync_peer() == Some(id(1)));
    assert!(with_manager.count() > 70);
    assert!(one.choose_sync_peer().is_some());
}

#[test]
fn isolated_nodes_find_each_other_without_an_exchange() {
    // The third member is lost, and attracts some of the attempts.
    let mut nodes = [1, 2, 3].map(|n| start_node(n, 1));
    let [one, two, lost] = &mut nodes;
    exchange(one, lost, at(0));
    exchange(two, one, at(0));
    for node in [&mut *one, &mut *two] {
        run_until(node, at(100_000));
        assert!(node.membership().up().is_empty());
    }

    for now in (100_100..=105_000).step_by(100).map(at) {
        let mut sent = run_until(one, now);
        sent.extend(run_until(two, now));
        while let Some(action) = sent.pop() {
            let GossipAction::Send { to, bytes } = action else {
                continue;
            };
            if to == address(1) {
                sent.extend(one.handle_datagram(now, address(2), &bytes));
            } else if to == address(2) {
                sent.extend(two.handle_datagram(now, address(1), &bytes));
            }
        }
    }
    assert!(one.membership().is_up(id(2)));
    assert!(two.membership().is_up(id(1)));
}

#[test]
fn republishing_an_unchanged_record_is_a_no_op() {
    let mut one = start_node(1, 1);
    one.publish(at(0), endpoint(1)).expect("valid");
    let digest = one.store().digest(id(1));
    assert_eq!(one.publish(at(1), endpoint(1)), Ok(Vec::new()));
    assert_eq!(one.publish(at(1), node_body(1)), Ok(Vec::new()));
    assert_eq!(one.withdraw(at(1), endpoint(2).key()), Ok(Vec::new()));
    assert_eq!(one.store().digest(id(1)), digest);
    assert_eq!(
        one.withdraw(at(1), RecordKey::Floor),
        Err(PublishError::Floor)
    );
}

#[test]
fn rate_limit_bounds_mac_checks_under_flood() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    let header = EnvelopeHeader {
        epoch: epoch(1).into(),
        sender: id(1),
        boot: BootNonce::from_bytes([1; 16]),
        counter: 7,
    };
    let garbage = [&header.encode()[..], &[0; 100]].concat();
    for _ in 0..100_000 {
        assert_eq!(two.handle_datagram(at(20), address(9), &garbage), []);
    }
    let counters = two.counters();
    assert!(counters.forged <= 400, "{counters:?}");
    assert_eq!(counters.forged + counters.rate_limited, 100_000);
}

#[test]
fn only_authentic_datagrams_count_against_the_limit_of_a_members_address() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut two, &mut one, at(10));
    let mut authentic = || one.sealer.seal(b"payload").expect("sealed");
    let replayed = authentic();
    let mut forged = authentic();
    *forged.last_mut().expect("a tag") ^= 1;
    for _ in 0..1000 {
        for datagram in [&replayed[..], &forged, b"garbage"] {
            two.handle_datagram(at(20), address(1), datagram);
        }
    }
    let counters = two.counters();
    assert_eq!(
        (counters.replayed, counters.forged, counters.unopened),
        (999, 1000, 1000)
    );
    for _ in 1..PER_SOURCE_RATE.burst {
        two.handle_datagram(at(20), address(1), &authentic());
    }
    assert_eq!(two.counters().rate_limited, 0);
    two.handle_datagram(at(20), address(1), &authentic());
    assert_eq!(two.counters().rate_limited, 1);
}

#[test]
fn hints_of_unknown_key_epochs_are_rate_limited_and_only_for_newer_ones() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    let mut hints = |number| {
        let header = EnvelopeHeader {
            epoch: epoch(number).into(),
            sender: id(1),
            boot: BootNonce::from_bytes([1; 16]),
            counter: 7,
        };
        let datagram = [&header.encode()[..], &[0; 100]].concat();
        let all = (0..100).flat_map(|_| two.handle_datagram(at(20), address(1), &datagram));
        all.count()
    };
    assert_eq!(hints(0), 0);
    assert_eq!(hints(2), HINT_RATE.burst as usize);
}

#[test]
fn unknown_boot_nonce_triggers_a_sync() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    run_until(&mut two, at(9_000));
    let header = EnvelopeHeader {
        epoch: epoch(1).into(),
        sender: id(1),
        boot: BootNonce::from_bytes([99; 16]),
        counter: 0,
    };
    let datagram = [&header.encode()[..], &[0; 100]].concat();
    for _ in 0..50 {
        assert_eq!(two.handle_datagram(at(9_000), address(1), &datagram), []);
    }
    let actions = run_until(&mut two, at(11_001));
    let requests = actions
        .iter()
        .filter(|action| matches!(action, GossipAction::RequestSync { .. }));
    assert!(requests.count() >= 1);
}

#[test]
fn removing_a_member_drops_its_records_and_address() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    let members = member_list(1);
    let actions = one.set_member_list(at(20), members);
    let key = RecordKey::Node;
    assert!(actions.contains(&GossipAction::RecordChanged { owner: id(2), key }));
    assert!(actions.contains(&GossipAction::MemberHint {
        node: id(2),
        up: false
    }));
    assert_eq!(one.store().get(id(2), &key), None);
    assert!(one.addresses.is_empty());
    two.publish(at(30), endpoint(1)).expect("valid");
    for datagram in datagrams(run_until(&mut two, at(2_000))) {
        assert_eq!(one.handle_datagram(at(2_000), address(2), &datagram), []);
    }
    assert_eq!(one.store().records_of(id(2)).count(), 0);
}

#[test]
fn node_that_lost_its_generation_raises_it_above_its_old_records() {
    let (mut old, mut other) = (start_node(1, 5), start_node(2, 1));
    old.publish(at(0), endpoint(1)).expect("valid");
    exchange(&mut old, &mut other, at(10));
    let mut new = start_node(1, 1);
    new.publish(at(0), endpoint(2)).expect("valid");
    let actions = exchange(&mut new, &mut other, at(20));
    let generation = Generation(6);
    assert!(actions.contains(&GossipAction::GenerationRaised { generation }));
    new.finish_publishing(at(30));
    run_until(&mut new, at(120_000));
    exchange(&mut new, &mut other, at(120_000));
    assert_eq!(other.store().get(id(1), &endpoint(1).key()), None);
    assert_eq!(
        other.store().get(id(1), &endpoint(2).key()),
        Some(endpoint(2))
    );
}

#[test]
fn sync_is_members_only_and_rate_limited_per_member() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    let (_, request) = two.start_sync(id(1));
    let non_member = id(9);
    let error = one
        .handle_sync_request(at(0), non_member, &request)
        .expect_err("the peer is not a member");
    assert_eq!(error, SyncError::NotMember(non_member));
    let mut count_accepted = |peer| {
        (0..SYNC_REQUEST_RATE.burst + 10)
            .filter(|_| one.handle_sync_request(at(0), peer, &request).is_ok())
            .count()
    };
    assert_eq!(count_accepted(id(2)), SYNC_REQUEST_RATE.burst as usize);
    assert_eq!(count_accepted(id(3)), SYNC_REQUEST_RATE.burst as usize);
}

#[test]
fn no_gossip_is_sent_after_its_key_epoch_is_retired() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    one.retire_epoch(epoch(1));
    assert_eq!(datagrams(run_until(&mut one, at(10_000))).len(), 0);
    assert!(one.counters().unsent > 0);
}

#[test]
fn leave_is_announced_to_peers() {
    let (mut one, mut two) = (start_node(1, 1), start_node(2, 1));
    exchange(&mut one, &mut two, at(10));
    let mut hints = Vec::new();
    for datagram in datagrams(one.leave(at(20))) {
        hints.extend(two.handle_datagram(at(20), address(1), &datagram));
    }
    assert!(hints.contains(&GossipAction::MemberHint {
        node: id(1),
        up: false
    }));
}
