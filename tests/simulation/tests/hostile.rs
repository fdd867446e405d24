//! A member that lies, with the group's key and its own: it disturbs at worst who is believed up.

use std::{collections::BTreeMap, sync::Arc};

use ed25519_dalek::{Signer as _, SigningKey, VerifyingKey};
use foca::{Header, Member, Message as Kind, State};
use overlay_core::cluster::{
    gossip::{
        engine::Gossip,
        envelope::{BootNonce, EnvelopeSealer},
        membership::{GossipIdentity, Message},
        record::{
            EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordKey,
            RecordVersion, SignedRecord,
        },
        store::{MAX_RECORDS_PER_OWNER, RecordStore},
    },
    id::{Generation, NodeId},
};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::gossip::plain;

type Members = Arc<BTreeMap<NodeId, VerifyingKey>>;

const LIAR: usize = 5;
const VICTIM: usize = 1;

/// A datagram to `to` in the name of `from`, who need not know.
fn forge(
    world: &Simulation,
    from: usize,
    to: usize,
    members: Vec<Member<GossipIdentity>>,
    records: &[Vec<u8>],
) -> Vec<u8> {
    let node = |index: usize| {
        let slot = &world.hosts[index];
        let rejoined = 0;
        let generation = Generation(slot.generation);
        GossipIdentity {
            node: slot.id,
            generation,
            rejoined,
        }
    };
    let header = Header {
        src: node(from),
        src_incarnation: 0,
        dst: node(to),
        message: Kind::Gossip,
    };
    let message = Message {
        header,
        members,
        records: Vec::new(),
    };
    let mut payload = message.encode_without_records().expect("fits");
    if message.members.is_empty() && !records.is_empty() {
        payload.extend_from_slice(&[0, 0]);
    }
    for record in records {
        payload.extend_from_slice(&(record.len() as u16).to_be_bytes());
        payload.extend_from_slice(record);
    }
    let mut sealer = EnvelopeSealer::new(world.hosts[from].id, boot_of(world, from));
    let epoch = world.cluster().epochs().current();
    let secrets = world.cluster().epochs().secrets(epoch).expect("kept");
    sealer.activate(epoch, &secrets.gossip);
    // Somewhere ahead of what the sender has used.
    for _ in 0..world.hosts[from].traffic.datagrams {
        sealer.seal(b"x").expect("seals");
    }
    sealer.seal(&payload).expect("fits")
}

fn boot_of(world: &Simulation, host: usize) -> BootNonce {
    let (id, observer) = (world.hosts[host].id, usize::from(host == 0));
    store(world, observer)
        .node_record(id)
        .expect("known")
        .1
        .boot
}

fn store(world: &Simulation, host: usize) -> &RecordStore {
    let member = world.hosts[host].machine.as_ref().expect("runs");
    member.gossip().store()
}

/// A record signed by whoever's key, without the checks that an honest node makes.
fn sign(world: &Simulation, key: &SigningKey, record: &Record) -> Vec<u8> {
    let mut bytes = postcard::to_extend(record, vec![1]).expect("encodes");
    let message = [
        b"overlay gossip record v1".as_slice(),
        world.cluster().id().as_bytes(),
        &bytes,
    ]
    .concat();
    bytes.extend_from_slice(&key.sign(&message).to_bytes());
    bytes
}

fn lies(world: &Simulation) -> Vec<Vec<u8>> {
    let liar = &world.hosts[LIAR];
    let victim = &world.hosts[VICTIM];
    let version = RecordVersion {
        generation: Generation(9),
        counter: 9,
    };
    let of = |owner: NodeId, version, content| Record {
        owner,
        version,
        content,
    };
    let mut keys = store(world, VICTIM)
        .records_of(victim.id)
        .map(|signed| signed.record().content.key());
    let endpoint = keys
        .find(|key| matches!(key, RecordKey::Endpoint { .. }))
        .expect("has one");
    let node = |address| {
        RecordContent::Live(RecordBody::Node(NodeRecord {
            vteps: vec![address],
            control: (address, 7946).into(),
            software: "evil".to_owned(),
            boot: BootNonce::from_bytes([6; 16]),
        }))
    };
    let absurd = RecordVersion {
        generation: Generation(u64::MAX),
        counter: u64::MAX,
    };
    [
        of(victim.id, version, node(liar.address.ip())),
        of(victim.id, version, RecordContent::Deleted(endpoint)),
        of(victim.id, version, RecordContent::Deleted(RecordKey::Node)),
        of(victim.id, version, RecordContent::Floor(version)),
        of(victim.id, absurd, RecordContent::Deleted(endpoint)),
        of(liar.id, absurd, node(liar.address.ip())),
        of(
            NodeId::from_bytes([9; 16]),
            version,
            node(liar.address.ip()),
        ),
    ]
    .iter()
    .map(|record| sign(world, &liar.key, record))
    .collect()
}

fn gossip_of(world: &Simulation, host: usize) -> &Gossip<Members> {
    world.hosts[host].machine.as_ref().expect("runs").gossip()
}

/// The liar says something to another node over its own connection, where records come in order and whole.
fn bring(world: &mut Simulation, to: usize, liar: NodeId, records: Vec<Vec<u8>>) {
    // Of anti-entropy: version 1, kind 2, which brings records; it lists nothing.
    let question = postcard::to_extend(&(2_u32, records, [(); 0].as_slice()), vec![1]);
    let question = question.expect("has an encoding");
    let now = world.now;
    let member = world.hosts[to].machine.as_mut().expect("runs");
    let answered = member.respond_to_sync(liar, &question, now, &mut world.rng);
    answered.expect("well formed");
    world.process_actions(to);
}

#[test]
fn forged_records_change_nothing_whoever_sends_them() {
    let mut world = plain(21, 6, NetworkConditions::default());
    for record in lies(&world) {
        if let Ok(signed) = SignedRecord::decode(&record) {
            let victim = world.hosts[VICTIM].key.verifying_key();
            assert!(!signed.verify(world.cluster().id(), &victim));
        }
    }
    for to in [0, 1, 2] {
        for from in [LIAR, VICTIM, 3] {
            if from == to {
                continue;
            }
            let datagram = forge(&world, from, to, Vec::new(), &lies(&world));
            let (from, to_address) = (world.hosts[LIAR].address, world.hosts[to].address);
            world.transmit(from, to_address, datagram);
            world.run(ms(100));
        }
        let counters = gossip_of(&world, to).counters();
        // Six of them are refused by each; the victim has its own way with those in its name.
        assert!(
            counters.unverified_records + counters.malformed >= 4,
            "{counters:?}"
        );
    }
    let liar = world.hosts[LIAR].id;
    for to in [0, 1, 2] {
        let lies = lies(&world);
        bring(&mut world, to, liar, lies);
    }
    world.run(seconds(30));
    assert_eq!(world.find_endpoint_mismatch(), None);
    for host in world.running_hosts().collect::<Vec<_>>() {
        let victim = store(&world, host).node_record(world.hosts[VICTIM].id);
        let address = victim.map(|(_, node)| node.control);
        assert_eq!(address, Some(world.hosts[VICTIM].address));
    }
}

#[test]
fn a_liar_about_who_is_up_is_outlived() {
    let mut world = plain(22, 6, NetworkConditions::default());
    let victim = world.hosts[VICTIM].id;
    for round in 0..50_u32 {
        let generation = Generation(world.hosts[VICTIM].generation);
        let claim = |rejoined, incarnation, state| {
            let identity = GossipIdentity {
                node: victim,
                generation,
                rejoined,
            };
            Member::new(identity, incarnation, state)
        };
        let claims = vec![
            claim(round, 0, State::Down),
            claim(u32::MAX, 0, State::Alive),
            claim(round + 3, u16::MAX, State::Suspect),
        ];
        for to in [0, 2, 3, 4] {
            let datagram = forge(&world, LIAR, to, claims.clone(), &[]);
            let (from, to) = (world.hosts[LIAR].address, world.hosts[to].address);
            world.transmit(from, to, datagram);
        }
        world.run(ms(100));
    }
    assert_eq!(
        world.find_endpoint_mismatch(),
        None,
        "hints change no record"
    );
    let back = world.run_until(seconds(120), seconds(1), |world| {
        let honest = |host: &usize| *host != VICTIM && *host != LIAR;
        let mut honest = world.running_hosts().filter(honest);
        honest.all(|host| gossip_of(world, host).membership().is_up(victim))
    });
    assert!(back, "the victim is believed up again once the liar stops");
    world.attach(VICTIM, container_request("new"));
    world.run(seconds(3));
    assert_eq!(world.find_endpoint_mismatch(), None);
}

#[test]
fn an_oversized_state_stays_its_owners_problem() {
    let mut world = plain(23, 4, NetworkConditions::default());
    let liar = world.hosts[3].id;
    let key = world.hosts[3].key.clone();
    let mut counter = 100;
    for batch in 0..24_u8 {
        let records = (0..400_u16).map(|n| {
            counter += 1;
            let [high, low] = n.to_be_bytes();
            let record = Record {
                owner: liar,
                version: RecordVersion {
                    generation: Generation(1),
                    counter,
                },
                content: RecordContent::Live(RecordBody::Endpoint(EndpointRecord {
                    vni: Vni::new(5000).expect("a VNI"),
                    mac: MacAddr([2, 0, 0, batch, high, low]),
                    ips: [[10, batch, high, low].into()].into(),
                    name: Default::default(),
                })),
            };
            sign(&world, &key, &record)
        });
        let records = records.collect();
        bring(&mut world, 0, liar, records);
    }
    let gossip = gossip_of(&world, 0);
    assert_eq!(
        gossip.store().records_of(liar).count(),
        MAX_RECORDS_PER_OWNER
    );
    assert!(gossip.counters().over_quota > 0);
    assert!(gossip.membership().record_backlog() <= 256);
    world.attach(1, container_request("new"));
    world.run(seconds(1));
    assert_eq!(world.hosts[1].containers.len(), 2);
}
