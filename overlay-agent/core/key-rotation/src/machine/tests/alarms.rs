//! Tests of the faults that the key rotation cannot repair by itself and reports as alarms.

use super::*;
use overlay_cluster::key::schedule::PublicKey;

fn alarms(pair: &Pair) -> Vec<Alarm> {
    pair.nodes[0].alarms().copied().collect()
}

/// Delivers to node 0 an ephemeral key record of node `from`, with the given generation and public
/// key.
fn deliver_record(pair: &mut Pair, from: usize, generation: u64, public: PublicKey) {
    let record = EphemeralRecord {
        epoch: *pair.epochs.keys().next().expect("epoch 1"),
        generation: Generation(generation),
        public,
        lanes: 2,
    };
    pair.nodes[0]
        .handle_record(id(from), &record, pair.now)
        .expect("the sender is a member");
}

/// Delivers to node 0 a cluster state in which `name` is the only epoch.
fn deliver_single_epoch(pair: &mut Pair, name: EpochName) {
    pair.epochs = [(name, EpochRole::Active)].into();
    pair.revision += 1;
    let view = LogView {
        revision: pair.revision,
        epochs: pair.epochs.clone(),
        is_member: true,
        peers: [(index(1), RotationMember { node: id(1) })].into(),
    };
    pair.nodes[0].handle_log_view(&view, pair.now, &mut pair.rng);
}

fn other_secrets() -> EpochSecrets {
    EpochSecrets::random(&mut StdRng::seed_from_u64(99))
}

#[test]
fn cloned_node_raises_alarms_locally_and_on_peers() {
    let mut pair = Pair::new();
    pair.run();
    let (before, clone) = (
        pair.nodes[0].transmit(index(1)),
        PublicKey::from_bytes([9; 32]),
    );
    deliver_record(&mut pair, 0, 1, clone);
    let generation = Generation(1);
    assert_eq!(alarms(&pair), [Alarm::Cloned { generation }]);
    deliver_record(&mut pair, 1, 1, clone);
    let kept = pair.nodes[1]
        .records()
        .next()
        .expect("the node's ephemeral key record")
        .public;
    let (peer, refused) = (index(1), clone);
    let known = Alarm::PeerCloned {
        peer,
        kept,
        refused,
    };
    assert_eq!(alarms(&pair)[1..], [known]);
    pair.run();
    assert_eq!(
        pair.nodes[0].transmit(index(1)),
        before,
        "the first keys stay in use"
    );
}

#[test]
fn node_with_rolled_back_restart_counter_raises_an_alarm() {
    let mut pair = Pair::new();
    deliver_record(&mut pair, 0, 4, PublicKey::from_bytes([9; 32]));
    let (ours, known) = (Generation(1), Generation(4));
    assert_eq!(alarms(&pair), [Alarm::GenerationBehind { ours, known }]);
}

#[test]
fn reused_restart_counter_stops_key_rotation() {
    let mut node = machine(0, 3);
    let sa = AdoptedSa {
        direction: Direction::Out,
        epoch: Epoch::new(1),
        slot: Slot::new(0),
        lane: overlay_ebpf::abi::Lane::new(0).expect("a lane"),
        sender_generation: Generation(3),
        receiver_generation: Generation(1),
    };
    let transmit = Transmit {
        epoch: Epoch::new(1),
        slot: Slot::new(0),
        lanes: 1,
    };
    node.adopt(index(1), &[sa], Some(transmit));
    let mut pair = Pair::new();
    pair.nodes[0] = node;
    let (ours, known) = (Generation(3), Generation(3));
    assert_eq!(alarms(&pair), [Alarm::GenerationBehind { ours, known }]);
    pair.deliver_log_view(0);
    pair.advance(Duration::from_secs(5));
    assert_eq!(
        pair.nodes[0].records().count(),
        0,
        "a stopped rotation publishes no keys"
    );
    assert_eq!(
        pair.nodes[0].transmit(index(1)),
        Some(transmit),
        "the adopted SAs stay in use"
    );
}

#[test]
fn key_epoch_of_an_older_cluster_incarnation_is_rejected() {
    let mut pair = Pair::new();
    let (newer, older) = (other_secrets().name(2, 5), other_secrets().name(1, 9));
    deliver_single_epoch(&mut pair, newer);
    assert_eq!(alarms(&pair), []);
    deliver_single_epoch(&mut pair, older);
    let (offered, seen) = (older, 2);
    assert_eq!(alarms(&pair), [Alarm::OldIncarnation { offered, seen }]);
}

#[test]
fn conflicting_epoch_secrets_are_rejected() {
    let mut pair = Pair::new();
    pair.run();
    let (before, kept) = (
        pair.nodes[0].transmit(index(1)),
        *pair.epochs.keys().next().expect("epoch 1"),
    );
    let refused = other_secrets().name(0, kept.number);
    deliver_single_epoch(&mut pair, refused);
    assert_eq!(alarms(&pair), [Alarm::ConflictingSecrets { kept, refused }]);
    pair.run();
    assert_eq!(
        pair.nodes[0].transmit(index(1)),
        before,
        "the first one stays in use"
    );
}

#[test]
fn secrets_of_another_epoch_are_rejected() {
    let mut pair = Pair::new();
    let name = *pair.epochs.keys().next().expect("epoch 1");
    let result = pair.nodes[0].handle_secrets(name, other_secrets(), pair.now, &mut pair.rng);
    assert!(matches!(result, Err(RotationError::WrongSecrets(_))));
}

#[test]
fn a_peer_with_a_key_of_small_order_gets_no_keys() {
    let mut pair = Pair::new();
    let public = PublicKey::from_bytes([0; 32]);
    deliver_record(&mut pair, 1, 7, public);
    let peer = index(1);
    assert_eq!(alarms(&pair), [Alarm::InvalidPeerKey { peer, public }]);
    assert_eq!(pair.nodes[0].transmit(peer), None);
}

#[test]
fn repeated_install_failures_raise_an_alarm() {
    let mut pair = Pair::new();
    for _ in 0..1200 {
        for key in new(pair.actions(0).0.as_ref()) {
            pair.report(0, key, KernelEvent::Failed);
            pair.report(0, key, KernelEvent::Removed);
        }
        pair.advance(Duration::from_millis(100));
    }
    let is_install_failure = |alarm: &Alarm| matches!(alarm, Alarm::SaInstallFailed { .. });
    assert!(
        alarms(&pair).iter().any(is_install_failure),
        "{:?}",
        alarms(&pair)
    );
}
