//! Tests of two connected [`Rotation`] state machines. Each test delivers the messages and kernel
//! events itself.

mod alarms;
mod kept_sas;

use overlay_ebpf::abi::Slot;
use rand::{SeedableRng as _, rngs::StdRng};

use super::*;
use crate::{Direction, Keying, RotationMember, Sa};

struct Pair {
    rng: StdRng,
    now: Instant,
    revision: u64,
    epochs: BTreeMap<EpochName, EpochRole>,
    secrets: BTreeMap<EpochName, EpochSecrets>,
    nodes: [Rotation; 2],
}

fn index(node: usize) -> PeerIndex {
    PeerIndex::new(node as u32 + 1).expect("an index")
}

fn id(node: usize) -> NodeId {
    NodeId::from_bytes([node as u8; 16])
}

fn machine(node: usize, generation: u64) -> Rotation {
    let identity = RotationIdentity {
        cluster: ClusterId::from_bytes([9; 16]),
        node: id(node),
        index: index(node),
        generation: Generation(generation),
    };
    let settings = RotationSettings {
        lanes: 2,
        max_peers_for_double_lanes: 0,
        ..RotationSettings::default()
    };
    Rotation::new(settings, identity, Instant::default())
}

impl Pair {
    /// Creates two nodes that have the cluster state, the secrets of epoch 1 and each other's
    /// ephemeral keys.
    fn new() -> Self {
        let mut pair = Self {
            rng: StdRng::seed_from_u64(1),
            now: Instant::default(),
            revision: 0,
            epochs: BTreeMap::new(),
            secrets: BTreeMap::new(),
            nodes: [machine(0, 1), machine(1, 1)],
        };
        pair.add_epoch(1, EpochRole::Active);
        (0..2).for_each(|node| pair.deliver_log_view(node));
        pair.exchange_records();
        pair
    }

    fn add_epoch(&mut self, number: u32, role: EpochRole) -> EpochName {
        let secrets = EpochSecrets::random(&mut self.rng);
        let name = secrets.name(0, number);
        self.secrets.insert(name, secrets);
        self.epochs.insert(name, role);
        name
    }

    /// Delivers the current cluster state to a node, immediately followed by the epoch secrets.
    fn deliver_log_view(&mut self, node: usize) {
        self.revision += 1;
        let peer = RotationMember { node: id(1 - node) };
        let view = LogView {
            revision: self.revision,
            epochs: self.epochs.clone(),
            is_member: true,
            peers: [(index(1 - node), peer)].into(),
        };
        self.nodes[node].handle_log_view(&view, self.now, &mut self.rng);
        for (name, role) in &self.epochs {
            if *role != EpochRole::Retiring {
                let secrets = self.secrets[name].clone();
                self.nodes[node]
                    .handle_secrets(*name, secrets, self.now, &mut self.rng)
                    .expect("the epoch's secrets");
            }
        }
    }

    fn exchange_records(&mut self) {
        for node in 0..2 {
            let records: Vec<_> = self.nodes[node].records().collect();
            for record in records {
                self.nodes[1 - node]
                    .handle_record(id(node), &record, self.now)
                    .expect("the sender is a peer");
            }
        }
    }

    fn advance(&mut self, duration: Duration) {
        self.now = self.now + duration;
        self.nodes
            .iter_mut()
            .for_each(|node| node.handle_timeout(self.now));
    }

    /// Drains a node's actions. Returns the last desired SAs and all outgoing messages.
    fn actions(&mut self, node: usize) -> (Option<PeerSas>, Vec<Acknowledgement>) {
        let (mut last, mut messages) = (None, Vec::new());
        while let Some(action) = self.nodes[node].next_action() {
            match action {
                RotationAction::Apply { sas, .. } => last = Some(sas),
                RotationAction::Send { message, .. } => messages.push(message),
                _ => {}
            }
        }
        (last, messages)
    }

    fn report(&mut self, node: usize, key: SlotKey, event: KernelEvent) {
        self.nodes[node].handle_kernel_event(index(1 - node), key, event, self.now);
    }

    fn deliver_messages(&mut self, node: usize, messages: &[Acknowledgement]) {
        for message in messages {
            self.nodes[node]
                .handle_acknowledgement(id(1 - node), message, self.now)
                .expect("the sender is a peer");
        }
    }

    /// Reports all of a node's new SAs as installed. Returns their slots and the node's outgoing
    /// messages.
    fn install(&mut self, node: usize) -> (Vec<SlotKey>, Vec<Acknowledgement>) {
        let (sas, mut messages) = self.actions(node);
        let keys = new(sas.as_ref());
        for key in &keys {
            self.report(node, *key, KernelEvent::Installed);
        }
        messages.extend(self.actions(node).1);
        (keys, messages)
    }

    /// Installs SAs and exchanges messages for four simulated seconds, which is enough for both
    /// nodes to converge.
    fn run(&mut self) {
        for _ in 0..20 {
            for node in 0..2 {
                let (_, messages) = self.install(node);
                self.deliver_messages(1 - node, &messages);
            }
            self.advance(Duration::from_millis(200));
        }
    }

    /// Like [`Self::run`], for `seconds`. The kernels also confirm the removal of released slots.
    fn run_with_removals(&mut self, seconds: u32) {
        for _ in 0..5 * seconds {
            for node in 0..2 {
                let (_, messages) = self.install(node);
                self.deliver_messages(1 - node, &messages);
                let slots = self.nodes[node].peers[&index(1 - node)].slots.iter();
                let released = slots.filter(|state| state.is_released());
                for key in Vec::from_iter(released.map(|state| state.key)) {
                    self.report(node, key, KernelEvent::Removed);
                }
            }
            self.advance(Duration::from_millis(200));
        }
    }

    /// Returns the epoch number of each key slot that a node has not released.
    fn epochs_of_slots(&self, node: usize) -> Vec<u32> {
        let slots = self.nodes[node].peers[&index(1 - node)].slots.iter();
        let held = slots.filter(|state| !state.is_released());
        held.map(|state| state.epoch.get()).collect()
    }
}

fn new(sas: Option<&PeerSas>) -> Vec<SlotKey> {
    let keyed = |sa: &&Sa| matches!(sa.keying, Keying::Keyed(_)) && sa.lane.get() == 0;
    sas.into_iter()
        .flat_map(|sas| sas.sas.iter().filter(keyed))
        .map(|sa| SlotKey {
            direction: sa.direction,
            slot: sa.slot,
        })
        .collect()
}

#[test]
fn key_slot_is_advertised_only_after_its_inbound_sas_are_installed() {
    let mut pair = Pair::new();
    let (sas, before) = pair.actions(0);
    let keys = new(sas.as_ref());
    assert_eq!(
        keys.len(),
        1,
        "inbound SAs are created before any acknowledgement"
    );
    assert_eq!(keys[0].direction, Direction::In);
    pair.advance(Duration::from_secs(5));
    let staged = |messages: &[Acknowledgement]| {
        let states = messages.iter().flat_map(|message| &message.epochs);
        states
            .filter_map(|state| state.staged)
            .map(|staged| staged.slot)
            .next_back()
    };
    let sent = [before, pair.actions(0).1].concat();
    assert!(!sent.is_empty(), "acknowledgements are sent");
    assert_eq!(staged(&sent), None);
    pair.report(0, keys[0], KernelEvent::Installed);
    let sent = pair.actions(0).1;
    assert_eq!(staged(&sent), Some(keys[0].slot));
}

#[test]
fn each_sa_key_is_handed_out_for_installation_only_once() {
    let mut pair = Pair::new();
    let (sas, _) = pair.actions(0);
    assert_eq!(new(sas.as_ref()).len(), 1);
    // Provide more input. No input may cause the state machine to emit a key a second time.
    pair.nodes[0].handle_usage(index(1), new(sas.as_ref())[0], SaUsage::default(), pair.now);
    pair.run();
    let ready = pair.nodes[0].transmit(index(1)).expect("open");
    let key = SlotKey {
        direction: Direction::Out,
        slot: ready.slot,
    };
    pair.report(0, key, KernelEvent::Lost);
    let (sas, _) = pair.actions(0);
    let sas = sas.expect("the lost slot is released");
    assert_eq!(sas.transmit, None);
    assert!(sas.sas.iter().all(|sa| sa.keying == Keying::Adopted));
}

#[test]
fn lost_sa_is_replaced_in_a_new_slot() {
    let mut pair = Pair::new();
    pair.run();
    let before = pair.nodes[0].transmit(index(1)).expect("open").slot;
    let key = SlotKey {
        direction: Direction::Out,
        slot: before,
    };
    pair.report(0, key, KernelEvent::Lost);
    let (_, messages) = pair.actions(0);
    pair.report(0, key, KernelEvent::Removed);
    pair.deliver_messages(1, &messages);
    pair.run();
    let after = pair.nodes[0].transmit(index(1)).expect("open again").slot;
    assert_eq!(after, Slot::new(before.get().wrapping_add(1)));
}

#[test]
fn key_slots_stay_bounded_while_the_agent_runs_no_rotation_actions() {
    let mut pair = Pair::new();
    let _ = pair.actions(0);
    for generation in 2..200 {
        pair.advance(Duration::from_secs(1));
        let record = EphemeralRecord {
            generation: Generation(generation),
            ..pair.nodes[1]
                .records()
                .next()
                .expect("the node's ephemeral key record")
        };
        pair.nodes[0]
            .handle_record(id(1), &record, pair.now)
            .expect("the sender is a peer");
    }
    let (sas, _) = pair.actions(0);
    assert!(new(sas.as_ref()).len() <= 4);
    let left = pair.nodes[0].peers[&index(1)].slots.iter().count();
    assert!(left <= 4, "{left}");
}

#[test]
fn traffic_changes_to_the_staged_epoch_when_the_log_activates_it() {
    let mut pair = Pair::new();
    pair.run();
    let old = *pair.epochs.keys().next().expect("epoch 1");
    let next = pair.add_epoch(2, EpochRole::Staged);
    (0..2).for_each(|node| pair.deliver_log_view(node));
    pair.exchange_records();
    pair.run();
    let epoch = |pair: &Pair| pair.nodes[0].transmit(index(1)).map(|now| now.epoch.get());
    assert_eq!(epoch(&pair), Some(1));
    pair.epochs = [(old, EpochRole::Retiring), (next, EpochRole::Active)].into();
    (0..2).for_each(|node| pair.deliver_log_view(node));
    assert_eq!(epoch(&pair), Some(2));
    let live = &pair.nodes[0].epochs.live[&old];
    assert!(
        live.material.is_none(),
        "a retiring epoch's key material is dropped"
    );
    pair.epochs.remove(&old);
    (0..2).for_each(|node| pair.deliver_log_view(node));
    pair.run_with_removals(6);
    for node in 0..2 {
        assert_eq!(pair.epochs_of_slots(node), [2, 2]);
    }
}

#[test]
fn recovered_path_ends_the_retransmission_backoff() {
    let mut pair = Pair::new();
    // All messages are lost for 20 s. The next retransmission is then more than 10 s away.
    for _ in 0..40 {
        pair.install(0);
        pair.advance(Duration::from_millis(500));
    }
    assert_eq!(pair.actions(0).1.len(), 0);
    pair.nodes[0].handle_recovered_path(id(1), pair.now);
    assert_eq!(pair.actions(0).1.len(), 1);
}

#[test]
fn pair_changes_to_the_active_epoch_without_gossip() {
    let mut pair = Pair::new();
    pair.run();
    let old = *pair.epochs.keys().next().expect("epoch 1");
    let next = pair.add_epoch(2, EpochRole::Staged);
    (0..2).for_each(|node| pair.deliver_log_view(node));
    pair.run();
    pair.epochs = [(old, EpochRole::Retiring), (next, EpochRole::Active)].into();
    (0..2).for_each(|node| pair.deliver_log_view(node));
    pair.run();
    for (node, machine) in pair.nodes.iter().enumerate() {
        let transmit = machine.transmit(index(1 - node)).expect("open");
        assert_eq!(transmit.epoch.get(), 2);
    }
}

#[test]
fn sas_left_by_a_previous_agent_are_used_until_replaced() {
    let mut pair = Pair::new();
    pair.run();
    let transmit = pair.nodes[0].transmit(index(1));
    let peer = &pair.nodes[0].peers[&index(1)];
    let lanes = (0..2).map(|lane| overlay_ebpf::abi::Lane::new(lane).expect("a lane"));
    let adopted: Vec<_> = peer
        .slots
        .iter()
        .flat_map(|state| lanes.clone().map(move |lane| (state, lane)))
        .map(|(state, lane)| AdoptedSa {
            direction: state.key.direction,
            epoch: state.epoch,
            slot: state.key.slot,
            lane,
            sender_generation: state.sender_generation,
            receiver_generation: state.receiver_generation,
        })
        .collect();
    pair.nodes[0] = machine(0, 2);
    pair.nodes[0].adopt(index(1), &adopted, transmit);
    assert_eq!(pair.nodes[0].transmit(index(1)), transmit);
    pair.deliver_log_view(0);
    assert_eq!(
        pair.nodes[0].transmit(index(1)),
        transmit,
        "the first view keeps the adopted transmit slot"
    );
    pair.exchange_records();
    pair.run();
    let now = pair.nodes[0].transmit(index(1)).expect("open");
    assert_ne!(Some(now), transmit);
    let slots = &pair.nodes[0].peers[&index(1)].slots;
    let generations: Vec<_> = slots
        .in_direction(Direction::Out)
        .filter(|state| !state.is_released())
        .map(|state| state.sender_generation)
        .collect();
    assert_eq!(
        generations,
        [Generation(2)],
        "the old SAs are released after draining"
    );
}

#[test]
fn rotation_acknowledgement_with_wrong_recipient_or_sender_is_rejected() {
    let mut pair = Pair::new();
    let (_, messages) = pair.install(0);
    let mut message = messages[0].clone();
    message.to = id(7);
    let signer = id(0);
    assert_eq!(
        pair.nodes[1].handle_acknowledgement(signer, &message, pair.now),
        Err(RotationError::Misdirected { signer })
    );
    assert_eq!(
        pair.nodes[1].handle_acknowledgement(id(7), &message, pair.now),
        Err(RotationError::UnknownPeer(id(7)))
    );
}

#[test]
fn only_the_newest_key_slots_of_a_previous_agent_are_kept() {
    let mut node = machine(0, 9);
    let lane = overlay_ebpf::abi::Lane::new(0).expect("a lane");
    let adopted: Vec<_> = (0..7)
        .map(|slot| AdoptedSa {
            direction: Direction::In,
            epoch: Epoch::new(1),
            slot: Slot::new(slot),
            lane,
            sender_generation: Generation(u64::from(slot)),
            receiver_generation: Generation(1),
        })
        .collect();
    node.adopt(index(1), &adopted, None);
    let Some(RotationAction::Apply { sas, .. }) = node.next_action() else {
        panic!("expected the desired SAs to be applied");
    };
    let slots: Vec<_> = sas.sas.iter().map(|sa| sa.slot.get()).collect();
    assert_eq!(slots, [3, 4, 5, 6]);
}

#[test]
fn key_slot_with_a_missing_sa_lane_is_not_used_for_transmit() {
    let mut node = machine(0, 9);
    let adopted = [0, 2].map(|lane| AdoptedSa {
        direction: Direction::Out,
        epoch: Epoch::new(1),
        slot: Slot::new(3),
        lane: overlay_ebpf::abi::Lane::new(lane).expect("a lane"),
        sender_generation: Generation(1),
        receiver_generation: Generation(1),
    });
    let transmit = Transmit {
        epoch: Epoch::new(1),
        slot: Slot::new(3),
        lanes: 3,
    };
    node.adopt(index(1), &adopted, Some(transmit));
    assert_eq!(node.transmit(index(1)), None);
}

#[test]
fn failed_sa_installs_are_retried_together() {
    let mut pair = Pair::new();
    for node in 0..2 {
        pair.advance(Duration::from_millis(300));
        let (sas, _) = pair.actions(node);
        for key in new(sas.as_ref()) {
            pair.report(node, key, KernelEvent::Failed);
        }
        let (left, _) = pair.actions(node);
        assert!(new(left.as_ref()).is_empty(), "the retry must be delayed");
    }
    let mut again = [None; 2];
    for _ in 0..30 {
        pair.advance(Duration::from_millis(100));
        for (node, again) in again.iter_mut().enumerate() {
            if !new(pair.actions(node).0.as_ref()).is_empty() {
                again.get_or_insert(pair.now);
            }
        }
    }
    let first = again[0].expect("the SAs are retried");
    assert_eq!(again[1], Some(first));
}

#[test]
fn node_with_few_peers_receives_on_twice_as_many_parallel_sas() {
    let mut pair = Pair::new();
    pair.nodes[1] = machine(1, 2);
    pair.nodes[1].settings.max_peers_for_double_lanes = 1;
    pair.deliver_log_view(1);
    pair.run();
    let lanes = |from: usize, to| pair.nodes[from].transmit(index(to)).map(|it| it.lanes);
    assert_eq!((lanes(0, 1), lanes(1, 0)), (Some(4), Some(2)));
}

#[test]
fn digest_follows_peers_that_become_ready_join_and_leave() {
    let totals = |pair: &Pair| {
        let digest = pair.nodes[0].build_digest().expect("an epoch is live");
        let oldest = digest.oldest.map(Epoch::get);
        (digest.peers, digest.ready, digest.laggards.len(), oldest)
    };
    let list_peers = |pair: &mut Pair, count: usize| {
        pair.revision += 1;
        let member = |node: usize| RotationMember {
            node: match node {
                1 => id(1),
                _ => NodeId::from_bytes((node as u128).to_be_bytes()),
            },
        };
        let view = LogView {
            revision: pair.revision,
            epochs: pair.epochs.clone(),
            is_member: true,
            peers: (1..=count).map(|it| (index(it), member(it))).collect(),
        };
        pair.nodes[0].handle_log_view(&view, pair.now, &mut pair.rng);
    };
    let mut pair = Pair::new();
    assert_eq!(totals(&pair), (1, 0, 1, Some(1)));
    pair.run();
    assert_eq!(totals(&pair), (1, 1, 0, Some(1)));

    let most = RotationDigest::MAX_LAGGARDS;
    list_peers(&mut pair, most + 2);
    assert_eq!(totals(&pair), (most as u32 + 2, 1, 0, Some(1)));
    list_peers(&mut pair, most + 1);
    assert_eq!(totals(&pair), (most as u32 + 1, 1, most, Some(1)));

    pair.add_epoch(2, EpochRole::Staged);
    list_peers(&mut pair, 1);
    assert_eq!(totals(&pair), (1, 0, 1, Some(1)), "the target has changed");

    list_peers(&mut pair, 0);
    assert_eq!(totals(&pair), (0, 0, 0, Some(1)), "the SAs are installed");
    let slots = pair.nodes[0].peers[&index(1)].slots.iter();
    for key in slots.map(|state| state.key).collect::<Vec<_>>() {
        pair.report(0, key, KernelEvent::Removed);
    }
    assert_eq!(totals(&pair), (0, 0, 0, None));
}

#[test]
fn rotation_is_requested_at_half_of_the_lowest_hard_byte_limit() {
    let mut pair = Pair::new();
    pair.run();
    let node = &mut pair.nodes[0];
    let key = SlotKey {
        direction: Direction::Out,
        slot: node.transmit(index(1)).expect("open").slot,
    };
    node.lower_byte_limit(1 << 36);
    node.lower_byte_limit(1 << 46);
    for (bytes, expected) in [((1 << 35) - 1, None), (1 << 35, Some(1))] {
        let usage = SaUsage {
            bytes,
            ..SaUsage::default()
        };
        node.handle_usage(index(1), key, usage, pair.now);
        let digest = node.build_digest().expect("an epoch is live");
        assert_eq!(digest.exhausted.map(Epoch::get), expected);
    }
}

/// The third node has everything that a manager has: the epoch's secrets, the identities of the
/// pair, and all messages between the pair.
#[test]
fn third_node_with_all_cluster_secrets_cannot_derive_the_key_of_a_pair() {
    use overlay_cluster::key::schedule::{PairSecret, SaParty, SaTranscript};

    let mut pair = Pair::new();
    let (sas, _) = pair.actions(0);
    pair.report(0, new(sas.as_ref())[0], KernelEvent::Installed);
    let installed = sas.expect("inbound SAs").sas.remove(0);
    let message = pair.actions(0).1.pop().expect("an acknowledgement");
    let state = &message.epochs[0];
    let offer = state.staged.expect("an offer");
    let party = |node, public| SaParty {
        node: id(node),
        generation: Generation(1),
        public,
    };
    let transcript = SaTranscript {
        cluster: ClusterId::from_bytes([9; 16]),
        epoch: state.epoch,
        sender: party(1, offer.sender_public),
        receiver: party(0, state.public),
        session: offer.session,
        slot: offer.slot,
        lane: installed.lane,
    };
    let derives_key = |node: &Rotation| {
        let material = node.epochs.live[&state.epoch].material.as_ref();
        let material = material.expect("the epoch's secrets");
        [state.public, offer.sender_public]
            .into_iter()
            .any(|public| {
                let secret = PairSecret::new(&material.secrets, &material.ephemeral, public);
                Keying::Keyed(secret.expect("a valid key").derive_key(&transcript))
                    == installed.keying
            })
    };
    for node in 0..2 {
        assert!(derives_key(&pair.nodes[node]));
        // The third node repeats this node's steps with the same inputs, but its own randomness.
        pair.nodes[node] = machine(node, 1);
        pair.deliver_log_view(node);
        assert!(!derives_key(&pair.nodes[node]));
    }
}
