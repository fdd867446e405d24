//! Tests with a malicious member that has the cluster's gossip key and its own signing key. At
//! worst, it may disturb which nodes are considered up.

use ed25519_dalek::{Signer as _, SigningKey};
use foca::{Header, Member, Message as Kind, State};
use overlay_cluster::id::{Generation, NodeId};
use overlay_ebpf::abi::{MacAddr, Vni};
use overlay_gossip::{
    engine::Gossip,
    envelope::{BootNonce, EnvelopeSealer},
    member_keys::MemberKeyLookup,
    membership::{GossipIdentity, Message},
    record::{
        EndpointRecord, NodeRecord, Record, RecordBody, RecordContent, RecordKey, RecordVersion,
        SignedRecord,
    },
    store::{MAX_RECORDS_PER_OWNER, RecordStore},
};
use overlay_simulation::{NetworkConditions, Simulation, container_request, ms, seconds};

use crate::gossip::start_plain_cluster;

const ATTACKER: usize = 5;
const VICTIM: usize = 1;

/// Forges a gossip datagram to host `to` that claims to come from host `from`.
fn forge_datagram(
    sim: &Simulation,
    from: usize,
    to: usize,
    members: Vec<Member<GossipIdentity>>,
    records: &[Vec<u8>],
) -> Vec<u8> {
    let node = |index: usize| {
        let slot = &sim.hosts[index];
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
    let mut sealer = EnvelopeSealer::new(sim.hosts[from].id, boot_nonce(sim, from));
    let epoch = sim.cluster().epochs().current();
    let secrets = sim
        .cluster()
        .epochs()
        .secrets(epoch)
        .expect("the epoch has secrets");
    sealer.activate(epoch, &secrets.gossip);
    // Encrypt dummy datagrams to advance the datagram counter past the values that the real sender
    // has used.
    for _ in 0..sim.hosts[from].traffic.datagrams {
        sealer.seal(b"x").expect("seals");
    }
    sealer.seal(&payload).expect("fits")
}

fn boot_nonce(sim: &Simulation, host: usize) -> BootNonce {
    let (id, observer) = (sim.hosts[host].id, usize::from(host == 0));
    store(sim, observer).node_record(id).expect("known").1.boot
}

fn store(sim: &Simulation, host: usize) -> &RecordStore {
    let machine = sim.hosts[host].machine.as_ref().expect("runs");
    machine.gossip().store()
}

/// Signs a record with any key, skipping the validation that an honest node performs.
fn sign(sim: &Simulation, key: &SigningKey, record: &Record) -> Vec<u8> {
    let mut bytes = postcard::to_vec(&(1_u8, record)).expect("encodes");
    let message = [
        b"overlay gossip record v1".as_slice(),
        sim.cluster().id().as_bytes(),
        &bytes,
    ]
    .concat();
    bytes.extend_from_slice(&key.sign(&message).to_bytes());
    bytes
}

fn forged_records(sim: &Simulation) -> Vec<Vec<u8>> {
    let attacker = &sim.hosts[ATTACKER];
    let victim = &sim.hosts[VICTIM];
    let version = RecordVersion {
        generation: Generation(9),
        counter: 9,
    };
    let record_for = |owner: NodeId, version, content| Record {
        owner,
        version,
        content,
    };
    let mut keys = store(sim, VICTIM)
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
        record_for(victim.id, version, node(attacker.address.ip())),
        record_for(victim.id, version, RecordContent::Deleted(endpoint)),
        record_for(victim.id, version, RecordContent::Deleted(RecordKey::Node)),
        record_for(victim.id, version, RecordContent::Floor(version)),
        record_for(victim.id, absurd, RecordContent::Deleted(endpoint)),
        record_for(attacker.id, absurd, node(attacker.address.ip())),
        record_for(
            NodeId::from_bytes([9; 16]),
            version,
            node(attacker.address.ip()),
        ),
    ]
    .iter()
    .map(|record| sign(sim, &attacker.key, record))
    .collect()
}

fn gossip_of(sim: &Simulation, host: usize) -> &Gossip<impl MemberKeyLookup> {
    sim.hosts[host].machine.as_ref().expect("runs").gossip()
}

/// Sends records from the attacker to host `to` over anti-entropy, which delivers them reliably and
/// in order.
fn push_records(sim: &mut Simulation, to: usize, attacker: NodeId, records: Vec<Vec<u8>>) {
    // An anti-entropy message of version 1 and kind 2, with records and an empty list of versions.
    let request = postcard::to_vec(&(1_u8, 2_u32, records, [(); 0].as_slice()));
    let request = request.expect("has an encoding");
    let now = sim.now;
    let machine = sim.hosts[to].machine.as_mut().expect("runs");
    let result = machine.respond_to_sync(attacker, &request, now, &mut sim.rng);
    result.expect("well formed");
    sim.process_actions(to);
}

#[test]
fn forged_records_are_rejected_from_any_sender() {
    let mut sim = start_plain_cluster(21, 6, NetworkConditions::default());
    for record in forged_records(&sim) {
        if let Ok(signed) = SignedRecord::decode(&record) {
            let victim = sim.hosts[VICTIM].key.verifying_key();
            assert!(!signed.verify(sim.cluster().id(), &victim));
        }
    }
    for to in [0, 1, 2] {
        for from in [ATTACKER, VICTIM, 3] {
            if from == to {
                continue;
            }
            let datagram = forge_datagram(&sim, from, to, Vec::new(), &forged_records(&sim));
            let (from, to_address) = (sim.hosts[ATTACKER].address, sim.hosts[to].address);
            sim.transmit(from, to_address, datagram);
            sim.run(ms(100));
        }
        let counters = gossip_of(&sim, to).counters();
        // Each node rejects six of the forged records. The impersonated node handles records in its
        // own name separately, so its count is lower.
        assert!(
            counters.unverified_records + counters.malformed >= 4,
            "{counters:?}"
        );
    }
    let attacker = sim.hosts[ATTACKER].id;
    for to in [0, 1, 2] {
        let forged = forged_records(&sim);
        push_records(&mut sim, to, attacker, forged);
    }
    sim.run(seconds(30));
    assert_eq!(sim.find_endpoint_mismatch(), None);
    for host in sim.running_hosts().collect::<Vec<_>>() {
        let victim = store(&sim, host).node_record(sim.hosts[VICTIM].id);
        let address = victim.map(|(_, node)| node.control);
        assert_eq!(address, Some(sim.hosts[VICTIM].address));
    }
}

#[test]
fn membership_recovers_from_false_liveness_claims() {
    let mut sim = start_plain_cluster(22, 6, NetworkConditions::default());
    let victim = sim.hosts[VICTIM].id;
    for round in 0..50_u32 {
        let generation = Generation(sim.hosts[VICTIM].generation);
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
            let datagram = forge_datagram(&sim, ATTACKER, to, claims.clone(), &[]);
            let (from, to) = (sim.hosts[ATTACKER].address, sim.hosts[to].address);
            sim.transmit(from, to, datagram);
        }
        sim.run(ms(100));
    }
    assert_eq!(
        sim.find_endpoint_mismatch(),
        None,
        "liveness claims changed a record"
    );
    let recovered = sim.run_until(seconds(120), seconds(1), |sim| {
        let honest = |host: &usize| *host != VICTIM && *host != ATTACKER;
        let mut honest = sim.running_hosts().filter(honest);
        honest.all(|host| gossip_of(sim, host).membership().is_up(victim))
    });
    assert!(
        recovered,
        "the victim is still considered down after the attack"
    );
    sim.attach(VICTIM, container_request("new"));
    sim.run(seconds(3));
    assert_eq!(sim.find_endpoint_mismatch(), None);
}

#[test]
fn record_flood_is_limited_by_per_owner_quota() {
    let mut sim = start_plain_cluster(23, 4, NetworkConditions::default());
    let attacker = sim.hosts[3].id;
    let key = sim.hosts[3].key.clone();
    let mut counter = 100;
    for batch in 0..24_u8 {
        let records = (0..400_u16).map(|n| {
            counter += 1;
            let [high, low] = n.to_be_bytes();
            let record = Record {
                owner: attacker,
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
            sign(&sim, &key, &record)
        });
        let records = records.collect();
        push_records(&mut sim, 0, attacker, records);
    }
    let gossip = gossip_of(&sim, 0);
    assert_eq!(
        gossip.store().records_of(attacker).count(),
        MAX_RECORDS_PER_OWNER
    );
    assert!(gossip.counters().over_quota > 0);
    assert!(gossip.membership().record_backlog() <= 256);
    sim.attach(1, container_request("new"));
    sim.run(seconds(1));
    assert_eq!(sim.hosts[1].containers.len(), 2);
}
