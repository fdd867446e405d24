//! Tests of the SA key derivation, including a check against the published test vectors.

use std::collections::BTreeSet;

use data_encoding::HEXLOWER;
use overlay_primitives::secret::Secret;
use rand::{SeedableRng as _, rngs::StdRng};
use sha2::Digest as _;

use super::*;

/// One test vector from `vectors.txt`. Vectors are blocks of `name = value` lines, separated by
/// empty lines.
struct Vector<'a>(&'a str);

impl<'a> Vector<'a> {
    fn all() -> impl Iterator<Item = Vector<'static>> {
        include_str!("../vectors.txt")
            .split("\n\n")
            .skip(1)
            .map(Vector)
    }

    fn text(&self, name: &str) -> &'a str {
        self.0
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(" = "))
            .unwrap_or_else(|| panic!("{name} is in the vector"))
    }

    fn number<T: std::str::FromStr<Err = std::num::ParseIntError>>(&self, name: &str) -> T {
        self.text(name).parse().expect("a number that fits")
    }

    fn bytes<const N: usize>(&self, name: &str) -> [u8; N] {
        HEXLOWER
            .decode(self.text(name).as_bytes())
            .expect("hexadecimal")
            .try_into()
            .expect("the field's length")
    }

    fn secrets(&self) -> EpochSecrets {
        EpochSecrets {
            gossip: Secret::new(self.bytes("gossip-secret")),
            data: Secret::new(self.bytes("data-secret")),
        }
    }

    fn side(&self, role: &str) -> SaParty {
        SaParty {
            node: NodeId::from_bytes(self.bytes(role)),
            generation: Generation(self.number(&format!("{role}-generation"))),
            public: PublicKey::from_bytes(self.bytes(&format!("{role}-public"))),
        }
    }

    fn transcript(&self) -> SaTranscript {
        SaTranscript {
            cluster: ClusterId::from_bytes(self.bytes("cluster")),
            epoch: EpochName {
                incarnation: self.number("incarnation"),
                number: self.number("number"),
                hash: self.bytes("epoch-hash"),
            },
            sender: self.side("sender"),
            receiver: self.side("receiver"),
            session: self.number("session"),
            slot: Slot::new(self.number("slot")),
            lane: Lane::new(self.number("lane")).expect("a lane"),
        }
    }
}

/// An independent implementation of HMAC-SHA-256 (RFC 2104) for 32-byte keys, used to cross-check
/// the HKDF library.
fn hmac(key: &[u8; 32], message: &[&[u8]]) -> [u8; 32] {
    let pad = |byte: u8| {
        let mut block = [byte; 64];
        block.iter_mut().zip(key).for_each(|(pad, key)| *pad ^= key);
        block
    };
    let mut inner = Sha256::new_with_prefix(pad(0x36));
    message.iter().for_each(|part| inner.update(part));
    Sha256::new_with_prefix(pad(0x5c))
        .chain_update(inner.finalize())
        .finalize()
        .into()
}

#[test]
fn both_peers_derive_the_sa_keys_of_the_published_test_vectors() {
    for vector in Vector::all() {
        let (secrets, name) = (vector.secrets(), vector.transcript());
        secrets.check(name.epoch).expect("the epoch's hash");
        assert_eq!(
            HEXLOWER.encode(&name.info()),
            vector.text("info"),
            "the encoding of the transcript"
        );
        for (own, other) in [("sender", "receiver"), ("receiver", "sender")] {
            let local = EphemeralKey::from_bytes(vector.bytes(&format!("{own}-private")));
            assert_eq!(local.public(), vector.side(own).public);
            let pair =
                PairSecret::new(&secrets, &local, vector.side(other).public).expect("honest keys");
            assert_eq!(pair.0, vector.bytes("prk"));
            assert_eq!(*pair.derive_key(&name).expose(), vector.bytes("okm"));
        }
    }
    assert_eq!(Vector::all().count(), 4);
}

#[test]
fn key_schedule_matches_rfc_5869_hkdf() {
    for vector in Vector::all() {
        let info = vector.transcript().info();
        let prk = hmac(
            vector.secrets().data.expose(),
            &[&vector.bytes::<32>("shared-secret")],
        );
        let first = hmac(&prk, &[&info, &[1]]);
        let second = hmac(&prk, &[&first, &info, &[2]]);
        let okm = [first, second].concat();
        assert_eq!(prk, vector.bytes("prk"));
        assert_eq!(okm[..KeyMaterial::LEN], vector.bytes::<36>("okm"));
    }
}

#[test]
fn small_order_peer_key_is_rejected() {
    let mut rng = StdRng::seed_from_u64(1);
    let (secrets, local) = (
        EpochSecrets::random(&mut rng),
        EphemeralKey::random(&mut rng),
    );
    // The u-coordinates 0, 1 and p − 1 are points of small order (RFC 7748 section 6.1).
    let mut last = [0xff; 32];
    (last[0], last[31]) = (0xec, 0x7f);
    let mut one = [0; 32];
    one[0] = 1;
    for small in [[0; 32], one, last].map(PublicKey::from_bytes) {
        assert_eq!(
            PairSecret::new(&secrets, &local, small).err(),
            Some(PairError::ZeroSharedSecret(small))
        );
    }
}

#[test]
fn every_field_of_the_transcript_changes_the_key() {
    let vector = Vector::all().next().expect("a vector");
    let (base, pair) = (vector.transcript(), PairSecret(vector.bytes("prk")));
    type Change = fn(&mut SaTranscript);
    let changes: [Change; 14] = [
        |_| {},
        |name| name.cluster = ClusterId::from_bytes([0; 16]),
        |name| name.epoch.incarnation += 1,
        |name| name.epoch.number += 1,
        |name| name.epoch.hash[7] ^= 1,
        |name| name.sender.node = NodeId::from_bytes([0; 16]),
        |name| name.sender.generation.0 += 1,
        |name| name.sender.public = PublicKey::from_bytes([0; 32]),
        |name| name.receiver.node = NodeId::from_bytes([0; 16]),
        |name| name.receiver.generation.0 += 1,
        |name| name.receiver.public = PublicKey::from_bytes([0; 32]),
        |name| name.session += 1,
        |name| name.slot = Slot::new(name.slot.get() + 1),
        |name| std::mem::swap(&mut name.sender, &mut name.receiver),
    ];
    let keys: BTreeSet<_> = changes
        .iter()
        .map(|change| {
            let mut name = base;
            change(&mut name);
            *pair.derive_key(&name).expose()
        })
        .collect();
    assert_eq!(keys.len(), changes.len());
    let lanes: BTreeSet<_> = (0..16)
        .map(|lane| {
            let lane = Lane::new(lane).expect("a lane");
            *pair.derive_key(&SaTranscript { lane, ..base }).expose()
        })
        .collect();
    assert_eq!(lanes.len(), 16);
}
