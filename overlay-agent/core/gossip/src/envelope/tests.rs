//! Tests of the encryption, authentication and replay protection of gossip datagrams.

use std::collections::BTreeMap;

use data_encoding::HEXLOWER;
use overlay_cluster::id::EpochName;
use proptest::prelude::*;

use super::*;

struct TestSenders(BTreeMap<NodeId, BootNonce>);

impl SenderLookup for TestSenders {
    fn is_member(&self, node: NodeId) -> bool {
        self.0.contains_key(&node)
    }

    fn boot_nonce(&self, node: NodeId) -> Option<BootNonce> {
        self.0.get(&node).copied()
    }
}

fn node(n: u8) -> NodeId {
    NodeId::from_bytes([n; 16])
}

fn boot(n: u8) -> BootNonce {
    BootNonce::from_bytes([n; 16])
}

fn epoch(number: u32) -> EpochName {
    EpochName {
        incarnation: 0,
        number,
        hash: [0; 8],
    }
}

fn secret(n: u8) -> Secret {
    Secret::new([n; 32])
}

/// Returns a sealer for node 1 in epoch 7, and an opener and a sender list that accept its
/// datagrams.
fn pair() -> (EnvelopeSealer, EnvelopeOpener, TestSenders) {
    let mut sealer = EnvelopeSealer::new(node(1), boot(1));
    sealer.activate(epoch(7), &secret(7));
    let mut opener = EnvelopeOpener::default();
    opener.accept(epoch(7), &secret(7));
    (sealer, opener, TestSenders([(node(1), boot(1))].into()))
}

#[test]
fn sealed_datagram_opens_only_once() {
    let (mut sealer, mut opener, senders) = pair();
    let datagram = sealer.seal(b"hello").expect("seals");
    assert_eq!(datagram.len(), HEADER_LEN + 5 + TAG_LEN);
    let opened = opener.open(&datagram, &senders).expect("opens");
    assert_eq!(
        (opened.sender, opened.payload.as_slice()),
        (node(1), &b"hello"[..])
    );
    assert_eq!(
        opener.open(&datagram, &senders),
        Err(OpenError::Replayed {
            sender: node(1),
            counter: 0
        })
    );
}

#[test]
fn bit_flipped_datagram_is_rejected_without_moving_the_replay_window() {
    let (mut sealer, mut opener, senders) = pair();
    let datagram = sealer.seal(b"hello").expect("seals");
    for bit in 0..datagram.len() * 8 {
        let mut damaged = datagram.clone();
        damaged[bit / 8] ^= 1 << (bit % 8);
        opener.open(&damaged, &senders).expect_err("damaged");
    }
    opener.open(&datagram, &senders).expect("untouched");
}

#[test]
fn datagram_with_unknown_sender_boot_nonce_or_epoch_derives_no_key() {
    let (mut sealer, mut opener, senders) = pair();
    let mut non_member = EnvelopeSealer::new(node(2), boot(1));
    non_member.activate(epoch(7), &secret(7));
    let mut restarted = EnvelopeSealer::new(node(1), boot(2));
    restarted.activate(epoch(7), &secret(7));
    sealer.activate(epoch(8), &secret(8));
    let mut open =
        |sealer: &mut EnvelopeSealer| opener.open(&sealer.seal(b"x").expect("seals"), &senders);
    assert_eq!(open(&mut non_member), Err(OpenError::NotMember(node(2))));
    assert_eq!(
        open(&mut restarted),
        Err(OpenError::UnknownBootNonce {
            sender: node(1),
            boot: boot(2)
        })
    );
    assert_eq!(
        open(&mut sealer),
        Err(OpenError::UnknownEpoch {
            sender: node(1),
            epoch: epoch(8).into()
        })
    );
    assert_eq!(opener.key_count(), 0);
}

#[test]
fn restart_resets_the_replay_window() {
    let (mut sealer, mut opener, mut senders) = pair();
    let old = sealer.seal(b"old").expect("seals");
    opener.open(&old, &senders).expect("opens");
    let mut restarted = EnvelopeSealer::new(node(1), boot(2));
    restarted.activate(epoch(7), &secret(7));
    senders.0.insert(node(1), boot(2));
    let new = restarted.seal(b"new").expect("seals");
    opener
        .open(&new, &senders)
        .expect("a restart resets the replay window");
    assert_eq!(
        opener.open(&old, &senders),
        Err(OpenError::UnknownBootNonce {
            sender: node(1),
            boot: boot(1)
        })
    );
    assert_eq!(opener.key_count(), 1);
}

#[test]
fn gossip_datagram_of_a_retired_key_epoch_is_rejected() {
    let (mut sealer, mut opener, senders) = pair();
    let early = sealer.seal(b"early").expect("seals");
    let late = sealer.seal(b"late").expect("seals");
    opener.accept(epoch(8), &secret(8));
    opener.open(&early, &senders).expect("in grace");
    opener.retire(epoch(7).into());
    assert!(matches!(
        opener.open(&late, &senders),
        Err(OpenError::UnknownEpoch { .. })
    ));
    assert_eq!(opener.key_count(), 0);
    assert_eq!(opener.newest_epoch(), Some(epoch(8).into()));
}

#[test]
fn wrong_epoch_secret_fails_authentication() {
    let (_, mut opener, senders) = pair();
    let mut forger = EnvelopeSealer::new(node(1), boot(1));
    forger.activate(epoch(7), &secret(8));
    let datagram = forger.seal(b"x").expect("seals");
    assert_eq!(
        opener.open(&datagram, &senders),
        Err(OpenError::Forged { sender: node(1) })
    );
}

#[test]
fn gossip_decryption_keeps_only_the_newest_key_epochs() {
    let mut opener = EnvelopeOpener::default();
    for number in [3, 1, 2, 4] {
        opener.accept(epoch(number), &secret(1));
    }
    assert_eq!(opener.epochs(), [2, 3, 4]);
}

#[test]
fn exhausted_gossip_send_counter_stays_exhausted_in_a_new_key_epoch() {
    let (mut sealer, ..) = pair();
    sealer.skip_to(u64::MAX - 1);
    let last = sealer.seal(b"x").expect("the last counter is usable");
    assert_eq!(
        EnvelopeHeader::split(&last)
            .expect("valid encoding")
            .0
            .counter,
        u64::MAX - 1
    );
    assert_eq!(sealer.seal(b"x"), Err(EnvelopeSealError::Exhausted));
    sealer.activate(epoch(8), &secret(8));
    assert_eq!(sealer.seal(b"x"), Err(EnvelopeSealError::Exhausted));
}

#[test]
fn payload_size_limits_are_enforced() {
    let (mut sealer, mut opener, senders) = pair();
    // 1232 bytes plus the IPv6 and UDP headers equal the minimum IPv6 MTU of 1280 bytes.
    let longest = sealer.seal(&[0; MAX_PAYLOAD_LEN]).expect("fits");
    assert_eq!(longest.len(), 1232);
    opener.open(&longest, &senders).expect("opens");
    assert_eq!(
        opener.open(&[0; 1233], &senders),
        Err(OpenError::Header(HeaderError::TooLong(1233)))
    );
    assert_eq!(
        sealer.seal(&[0; MAX_PAYLOAD_LEN + 1]),
        Err(EnvelopeSealError::Length(MAX_PAYLOAD_LEN + 1))
    );
    assert_eq!(sealer.seal(&[]), Err(EnvelopeSealError::Length(0)));
    sealer.retire(epoch(7).into());
    assert_eq!(sealer.seal(b"x"), Err(EnvelopeSealError::NoEpoch));
}

#[test]
fn gossip_envelope_matches_published_test_vectors() {
    let mut fields = BTreeMap::new();
    let mut checked = 0;
    for line in include_str!("vectors.txt")
        .lines()
        .filter(|line| !line.starts_with('#'))
    {
        if let Some((name, value)) = line.split_once(" = ") {
            let value = HEXLOWER.decode(value.as_bytes()).expect("hexadecimal");
            fields.insert(name, value);
            continue;
        }
        if fields.is_empty() {
            continue;
        }
        let bytes = |name: &str| fields[name].as_slice();
        let number = |name: &str| u32::from_be_bytes(bytes(name).try_into().expect("4 bytes"));
        let name = EpochName {
            incarnation: number("incarnation"),
            number: number("number"),
            hash: [0; 8],
        };
        let secret = Secret::new(bytes("secret").try_into().expect("32 bytes"));
        let sender = NodeId::from_bytes(bytes("sender").try_into().expect("16 bytes"));
        let boot = BootNonce::from_bytes(bytes("boot").try_into().expect("16 bytes"));
        assert_eq!(datagram_key(&secret, sender, boot).expose(), bytes("key"));
        let mut sealer = EnvelopeSealer::new(sender, boot);
        sealer.activate(name, &secret);
        sealer.skip_to(u64::from_be_bytes(
            bytes("counter").try_into().expect("8 bytes"),
        ));
        let datagram = sealer.seal(bytes("payload")).expect("seals");
        assert_eq!(
            HEXLOWER.encode(&datagram),
            HEXLOWER.encode(bytes("datagram"))
        );
        let mut opener = EnvelopeOpener::default();
        opener.accept(name, &secret);
        let opened = opener
            .open(bytes("datagram"), &TestSenders([(sender, boot)].into()))
            .expect("opens");
        assert_eq!(opened.payload, bytes("payload"));
        fields.clear();
        checked += 1;
    }
    assert_eq!(checked, 3);
}

proptest! {
    #[test]
    fn gossip_envelope_headers_round_trip(
        incarnation: u32, number: u32, sender: [u8; 16], boot: [u8; 16], counter: u64,
        sealed in prop::collection::vec(any::<u8>(), TAG_LEN + 1..100),
    ) {
        let header = EnvelopeHeader {
            epoch: EpochId { incarnation, number },
            sender: NodeId::from_bytes(sender),
            boot: BootNonce::from_bytes(boot),
            counter,
        };
        let datagram = [&header.encode()[..], &sealed].concat();
        let (read, aad, rest) = EnvelopeHeader::split(&datagram).expect("valid encoding");
        prop_assert_eq!(read, header);
        prop_assert_eq!(aad, &header.encode());
        prop_assert_eq!(rest, sealed);
    }

    #[test]
    fn arbitrary_bytes_never_decrypt_as_a_gossip_datagram(bytes in prop::collection::vec(any::<u8>(), 0..1500)) {
        let (_, mut opener, senders) = pair();
        prop_assert!(opener.open(&bytes, &senders).is_err());
    }
}
