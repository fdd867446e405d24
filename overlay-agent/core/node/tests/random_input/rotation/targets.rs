//! Fuzz targets for the key rotation messages and the key rotation state machine.

use std::collections::{BTreeMap, BTreeSet};

use overlay_cluster::{
    id::{ClusterId, EpochName, Generation, NodeId},
    key::{
        schedule::{EpochSecrets, PublicKey},
        sealed::{SealedSecrets, SealingPlan},
    },
    member::MemberKey,
};
use overlay_ebpf::abi::{Epoch, PeerIndex, Slot};
use overlay_key_rotation::{
    Acknowledgement, Direction, EpochRole, EpochState, KernelEvent, Keying, LagReason, LogView,
    MessageId, RejectedStaging, Rotation, RotationAction, RotationDigest, RotationIdentity,
    RotationMember, RotationSettings, SlotKey, StagedSas,
};
use overlay_primitives::{secret::Secret, time::Instant};
use rand::{SeedableRng as _, rngs::StdRng};

use crate::harness::Target;

/// The fuzz targets for the message parsers. [`hostile_peer`] is not listed, because it accepts any
/// input and has no sample input (seed).
pub const TARGETS: [Target; 3] = [
    ("acknowledgement", acknowledgement),
    ("digest", digest),
    ("sealed_secrets", sealed_secrets),
];

/// Checks that an acknowledgement is within its bounds and round-trips.
pub fn acknowledgement(bytes: &[u8]) -> bool {
    let Ok(message) = Acknowledgement::from_bytes(bytes) else {
        return false;
    };
    assert!(message.epochs.len() <= Acknowledgement::MAX_EPOCHS);
    assert!(message.outbound_slots.len() <= Acknowledgement::MAX_SLOTS);
    let encoded = message.to_bytes();
    assert!(encoded.len() <= Acknowledgement::MAX_LEN);
    assert_eq!(Acknowledgement::from_bytes(&encoded), Ok(message));
    true
}

/// Checks that a digest is within its bounds and round-trips.
pub fn digest(bytes: &[u8]) -> bool {
    let Ok(digest) = RotationDigest::from_bytes(bytes) else {
        return false;
    };
    assert!(digest.laggards.len() <= RotationDigest::MAX_LAGGARDS);
    assert!(digest.ready <= digest.peers);
    let encoded = digest.to_bytes();
    assert!(encoded.len() <= RotationDigest::MAX_LEN);
    assert_eq!(RotationDigest::from_bytes(&encoded), Ok(digest));
    true
}

/// Checks that a file of sealed secrets round-trips.
pub fn sealed_secrets(bytes: &[u8]) -> bool {
    let Ok(sealed) = SealedSecrets::decode(bytes) else {
        return false;
    };
    assert_eq!(SealedSecrets::decode(&sealed.encode()), Ok(sealed));
    true
}

const CLUSTER: ClusterId = ClusterId::from_bytes([1; 16]);
const LOCAL: NodeId = NodeId::from_bytes([2; 16]);
const PEER: NodeId = NodeId::from_bytes([3; 16]);

fn index(index: u32) -> PeerIndex {
    PeerIndex::new(index).expect("an index")
}

/// Runs the state machine against a malicious peer that has valid signatures.
///
/// Every eight input bytes encode one step: a message from the peer, a change of the cluster view, a kernel event or a
/// timer.
pub fn hostile_peer(bytes: &[u8]) -> bool {
    let mut fixture = Fixture::new();
    for step in bytes.as_chunks::<8>().0.iter().take(200) {
        fixture.step(*step);
    }
    bytes.len() >= 8
}

/// The state machine, and a model of the kernel that checks and applies its actions.
struct Fixture {
    rotation: Rotation,
    rng: StdRng,
    now: Instant,
    revision: u64,
    epoch_names: [EpochName; 2],
    local_keys: BTreeMap<EpochName, PublicKey>,
    kernel: BTreeSet<SlotKey>,
    issued_keys: BTreeSet<[u8; 36]>,
    offered_slots: BTreeSet<Slot>,
}

impl Fixture {
    fn new() -> Self {
        let mut rng = StdRng::seed_from_u64(1);
        let now = Instant::default();
        let identity = RotationIdentity {
            cluster: CLUSTER,
            node: LOCAL,
            index: index(1),
            generation: Generation(5),
        };
        let secrets = [1, 2].map(|byte| EpochSecrets {
            gossip: Secret::new([byte; 32]),
            data: Secret::new([byte + 10; 32]),
        });
        let epoch_names = [secrets[0].name(0, 1), secrets[1].name(0, 2)];
        let mut fixture = Self {
            rotation: Rotation::new(RotationSettings::default(), identity, now),
            rng: StdRng::seed_from_u64(2),
            now,
            revision: 0,
            epoch_names,
            local_keys: BTreeMap::new(),
            kernel: BTreeSet::new(),
            issued_keys: BTreeSet::new(),
            offered_slots: BTreeSet::new(),
        };
        fixture.apply_view(0);
        for (name, secrets) in epoch_names.into_iter().zip(secrets) {
            fixture
                .rotation
                .handle_secrets(name, secrets, now, &mut rng)
                .expect("the secrets of the epoch");
        }
        fixture.local_keys = fixture
            .rotation
            .records()
            .map(|record| (record.epoch, record.public))
            .collect();
        fixture.drain(0);
        fixture
    }

    /// Applies a new cluster view. `bits` selects the epochs and whether the peer is a member.
    fn apply_view(&mut self, bits: u8) {
        self.revision += 1;
        let [first, second] = self.epoch_names;
        let epochs = match bits & 3 {
            0 | 1 => vec![(first, EpochRole::Active), (second, EpochRole::Staged)],
            2 => vec![(first, EpochRole::Retiring), (second, EpochRole::Active)],
            _ => vec![(second, EpochRole::Active)],
        };
        let peer = (index(2), RotationMember { node: PEER });
        let view = LogView {
            revision: self.revision,
            epochs: epochs.into_iter().collect(),
            is_member: true,
            peers: [peer].into_iter().filter(|_| bits & 4 == 0).collect(),
        };
        self.rotation
            .handle_log_view(&view, self.now, &mut self.rng);
    }

    fn step(&mut self, [kind, a, b, c, d, e, f, g]: [u8; 8]) {
        self.now = self.now + std::time::Duration::from_millis(u64::from(g) * 20);
        match kind % 8 {
            0..=4 => {
                let name = self.epoch_names[usize::from(a & 1)];
                let public = PublicKey::from_bytes([b % 4; 32]);
                let offer = a & 2 != 0;
                let slot = Slot::new(c);
                if offer {
                    self.offered_slots.insert(slot);
                }
                let state = EpochState {
                    epoch: name,
                    public,
                    lanes: 1 + d % 16,
                    staged: offer.then(|| StagedSas {
                        sender_generation: Generation(5 - u64::from(a & 4) / 4),
                        sender_public: self.local_keys[&name],
                        slot,
                        lanes: 1 + e % 16,
                        session: u64::from(f),
                    }),
                    rejected: (a & 8 != 0).then_some(RejectedStaging {
                        receiver_generation: Generation(5),
                        session: u64::from(e),
                    }),
                };
                let outbound_slots: Vec<_> = (0..a >> 6)
                    .map(|offset| Slot::new(d.wrapping_add(offset)))
                    .collect();
                let message = Acknowledgement {
                    cluster: CLUSTER,
                    from: PEER,
                    to: LOCAL,
                    index: index(2),
                    generation: Generation(u64::from(b % 4)),
                    sequence: u64::from(g) * 256 + u64::from(f),
                    seen: (a & 16 != 0).then_some(MessageId {
                        generation: Generation(5),
                        sequence: u64::from(e),
                    }),
                    wants_reply: a & 32 != 0,
                    epochs: vec![state],
                    transmit: outbound_slots
                        .first()
                        .map(|slot| (*slot, Epoch::new(u32::from(c % 3)))),
                    outbound_slots,
                };
                assert!(Acknowledgement::from_bytes(&message.to_bytes()).is_ok());
                // Ignore the result: the acknowledgement is rejected if the peer is not in the
                // current cluster view.
                let _ = self
                    .rotation
                    .handle_acknowledgement(PEER, &message, self.now);
            }
            5 => self.apply_view(a),
            6 => {
                let slots: Vec<_> = self.kernel.iter().copied().collect();
                if let Some(key) = slots.get(usize::from(a) % slots.len().max(1)) {
                    self.rotation
                        .handle_kernel_event(index(2), *key, KernelEvent::Lost, self.now);
                }
            }
            _ => self.rotation.handle_timeout(self.now),
        }
        // With the top bit set, further events arrive before the pending actions are performed.
        if kind & 0x80 == 0 {
            self.drain(a);
        }
    }

    fn drain(&mut self, fault_bits: u8) {
        let mut actions = 0;
        while let Some(action) = self.rotation.next_action() {
            actions += 1;
            assert!(actions < 100, "the state machine does not become idle");
            match action {
                RotationAction::Apply { sas, .. } => self.apply(sas, fault_bits),
                RotationAction::Send { message, .. } => {
                    assert!(Acknowledgement::from_bytes(&message.to_bytes()).is_ok());
                }
                RotationAction::Digest(digest) => {
                    assert!(RotationDigest::from_bytes(&digest.to_bytes()).is_ok())
                }
                RotationAction::Alarm(_)
                | RotationAction::PullSecrets(_)
                | RotationAction::Publish(_) => {}
            }
        }
    }

    fn apply(&mut self, sas: overlay_key_rotation::PeerSas, fault_bits: u8) {
        let mut desired = BTreeSet::new();
        let mut new = BTreeSet::new();
        for sa in &sas.sas {
            let key = SlotKey {
                direction: sa.direction,
                slot: sa.slot,
            };
            desired.insert(key);
            if let Keying::Keyed(material) = &sa.keying {
                new.insert(key);
                assert!(!self.kernel.contains(&key), "a slot is filled twice");
                if sa.direction == Direction::Out {
                    assert!(self.issued_keys.insert(*material.expose()), "a key repeats");
                    assert!(
                        self.offered_slots.contains(&sa.slot),
                        "the peer did not offer this slot"
                    );
                }
            }
        }
        if let Some(transmit) = sas.transmit {
            let slot = transmit.slot;
            let direction = Direction::Out;
            assert!(self.kernel.contains(&SlotKey { direction, slot }));
        }
        let removed: Vec<_> = self.kernel.difference(&desired).copied().collect();
        self.kernel.extend(&new);
        for direction in [Direction::In, Direction::Out] {
            let held = self.kernel.iter().filter(|key| key.direction == direction);
            assert!(held.count() <= Acknowledgement::MAX_SLOTS, "too many SAs");
        }
        for key in new {
            let event = if fault_bits & 0x81 == 0x81 {
                KernelEvent::Failed
            } else {
                KernelEvent::Installed
            };
            self.rotation
                .handle_kernel_event(index(2), key, event, self.now);
        }
        for key in removed {
            self.kernel.remove(&key);
            self.rotation
                .handle_kernel_event(index(2), key, KernelEvent::Removed, self.now);
        }
    }
}

/// Returns one message of each type in the current encoding.
pub fn generate_seeds() -> Vec<(&'static str, Vec<u8>)> {
    let epoch = EpochName {
        incarnation: 1,
        number: 300,
        hash: *b"epoch300",
    };
    let message = Acknowledgement {
        cluster: CLUSTER,
        from: PEER,
        to: LOCAL,
        index: index(70_000),
        generation: Generation(1_800_000_000),
        sequence: 12,
        seen: Some(MessageId {
            generation: Generation(1_700_000_000),
            sequence: 11,
        }),
        wants_reply: true,
        epochs: vec![EpochState {
            epoch,
            public: PublicKey::from_bytes([7; 32]),
            lanes: 4,
            staged: Some(StagedSas {
                sender_generation: Generation(1_700_000_000),
                sender_public: PublicKey::from_bytes([8; 32]),
                slot: Slot::new(200),
                lanes: 4,
                session: 77,
            }),
            rejected: Some(RejectedStaging {
                receiver_generation: Generation(1_700_000_000),
                session: 5,
            }),
        }],
        outbound_slots: vec![Slot::new(9), Slot::new(10)],
        transmit: Some((Slot::new(10), Epoch::new(299))),
    };
    let digest = RotationDigest {
        generation: Generation(1_800_000_000),
        sequence: 3,
        epoch,
        has_secrets: true,
        peers: 999,
        ready: 997,
        laggards: vec![
            (index(4), LagReason::NoKey),
            (index(900), LagReason::NotAcknowledged),
        ],
        oldest: Some(Epoch::new(299)),
        exhausted: None,
    };
    // The bytes encode the base point of Ed25519 (RFC 8032 section 5.1).
    let mut holder = [0x66; 32];
    holder[0] = 0x58;
    let secrets = EpochSecrets {
        gossip: Secret::new([4; 32]),
        data: Secret::new([5; 32]),
    };
    let sealed = SealedSecrets::default().updated(&SealingPlan {
        cluster: CLUSTER,
        owner: LOCAL,
        holders: [(PEER, MemberKey::new(holder).expect("a key"))].into(),
        epochs: vec![(epoch, Some(secrets))],
    });
    vec![
        ("sealed_secrets", sealed.encode()),
        ("acknowledgement", message.to_bytes()),
        ("digest", digest.to_bytes()),
    ]
}
