use overlay_primitives::time::Timestamp;
use proptest::{collection::vec, prelude::*};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    format::{Batch, Head, SealedHead},
    key::{ClusterKey, StoreKey},
};
use crate::{
    id::ClusterId,
    replicated::{command::Command, state::LogState},
};

fn keys(seed: u64) -> (ClusterKey, StoreKey, StdRng) {
    let mut rng = StdRng::seed_from_u64(seed);
    let operator = ClusterKey::generate(&mut rng);
    let cluster = ClusterId::from_bytes([7; 16]);
    let key = StoreKey::generate(cluster, 1, operator.recipient(), &mut rng);
    (operator, key, rng)
}

fn batch(millis: u64) -> Batch {
    vec![(Timestamp::from_millis(millis), Command::ConfirmTime)]
}

#[test]
fn only_the_cluster_key_recovers_each_generation_of_the_store_key() {
    let (operator, first, mut rng) = keys(1);
    let second = first.successor(operator.recipient(), &mut rng);
    let typed: ClusterKey = operator.to_text().parse().unwrap();
    for key in [first, second] {
        assert_eq!(keys(2).0.unwrap(key.wrapped()), None);
        assert_eq!(typed.unwrap(key.wrapped()), Some(key));
    }
}

#[test]
fn entries_open_only_complete_in_order_and_from_the_same_history() {
    let (_, key, mut rng) = keys(1);
    let (mut head, mut fork) = (Head::default(), Head::default());
    let start = head.last;
    let [one, two] = [1, 2].map(|it| head.append(&key, &batch(it), &mut rng));
    let forked = fork.append(&key, &batch(1), &mut rng);
    let open = |from, entries: &[&Vec<u8>]| {
        let entries: Vec<_> = entries.iter().copied().cloned().collect();
        head.open_entries(&key, from, &entries).ok()
    };
    let both = [batch(1), batch(2)].concat();
    assert_eq!(open(start, &[&one, &two]), Some(both));
    assert_eq!(open(start, &[&two, &one]), None);
    assert_eq!(open(start, &[&one]), None);
    assert_eq!(open(start, &[&forked, &two]), None);
    assert_eq!(open(fork.last, &[&two]), None);
}

#[test]
fn chunks_of_an_earlier_snapshot_are_rejected() {
    let (_, key, mut rng) = keys(1);
    let (mut head, state) = (Head::default(), LogState::default());
    let earlier = head.take_snapshot(&key, &state, &mut rng);
    let current = head.take_snapshot(&key, &state, &mut rng);
    assert_eq!(head.open_snapshot(&key, &current), Ok(state));
    assert!(head.open_snapshot(&key, &earlier).is_err());
}

#[test]
fn large_snapshot_is_rewritten_only_after_a_comparable_log() {
    let mut head = Head::default();
    (head.last.index, head.log_len) = (999, 100_000);
    assert!(!head.is_snapshot_due());
    head.last.index = 1000;
    assert!(head.is_snapshot_due());
    head.snapshot.len = 10_000_000;
    assert!(!head.is_snapshot_due());
}

#[test]
fn every_bit_of_the_head_is_authenticated() {
    let (_, key, mut rng) = keys(1);
    let open = |bytes: &[u8]| SealedHead::parse(bytes).and_then(|head| head.open(&key));
    let bytes = Head::default().seal(&key, &mut rng);
    assert_eq!(open(&bytes), Ok(Head::default()));
    for bit in 0..bytes.len() * 8 {
        let mut changed = bytes.clone();
        changed[bit / 8] ^= 1 << (bit % 8);
        assert!(open(&changed).is_err(), "bit {bit}");
    }
}

proptest! {
    #[test]
    fn random_head_never_opens(bytes in vec(any::<u8>(), 0..300)) {
        let bytes = [vec![1], bytes].concat();
        if let Ok(head) = SealedHead::parse(&bytes) {
            let (operator, key, _) = keys(1);
            prop_assert!(head.open(&key).is_err());
            prop_assert!(operator.unwrap(&head.key).is_none());
        }
    }
}
