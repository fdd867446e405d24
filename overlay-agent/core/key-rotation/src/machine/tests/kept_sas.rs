//! Tests of pairs that keep their SAs after the epoch has retired.

use super::*;

const DAY: Duration = Duration::from_secs(24 * 3600);

/// Returns a pair with SAs of epoch 1. Only node 0 knows that epoch 2 has replaced that epoch.
fn pair_with_lagging_node() -> Pair {
    let mut pair = Pair::new();
    pair.run();
    pair.epochs.clear();
    pair.add_epoch(2, EpochRole::Active);
    pair.deliver_log_view(0);
    pair
}

#[test]
fn pair_keeps_its_last_sas_and_is_overdue_until_it_has_new_ones() {
    let mut pair = pair_with_lagging_node();
    let oldest = |pair: &Pair| pair.nodes[0].build_digest().expect("an epoch").oldest;
    pair.run_with_removals(14);
    assert!(!pair.nodes[0].is_overdue(index(1)));
    assert_eq!(oldest(&pair), Some(Epoch::new(1)));

    pair.advance(DAY);
    pair.run_with_removals(5);
    assert_eq!(pair.epochs_of_slots(0), [1, 1]);
    assert!(pair.nodes[0].transmit(index(1)).is_some());
    assert!(pair.nodes[0].is_overdue(index(1)));
    assert_eq!(oldest(&pair), None, "the rotation must be able to finish");
    let live = pair.nodes[0].epochs.live.keys();
    assert!(live.map(|name| name.number).eq([2]), "the secrets retire");

    pair.deliver_log_view(1);
    pair.run_with_removals(12);
    for node in 0..2 {
        assert_eq!(pair.epochs_of_slots(node), [2, 2]);
        assert!(!pair.nodes[node].is_overdue(index(1 - node)));
    }
}

#[test]
fn kept_sa_that_leaves_the_kernel_is_not_installed_again() {
    let mut pair = pair_with_lagging_node();
    pair.run_with_removals(20);
    let slot = pair.nodes[0].transmit(index(1)).expect("open").slot;
    let direction = Direction::Out;
    pair.report(0, SlotKey { direction, slot }, KernelEvent::Lost);
    // Node 1 still offers the SAs of epoch 1.
    pair.run_with_removals(20);
    assert_eq!(pair.nodes[0].transmit(index(1)), None);
    assert_eq!(pair.epochs_of_slots(0), [1]);
}

#[test]
fn kept_sas_end_at_the_maximum_age() {
    let mut pair = pair_with_lagging_node();
    pair.advance(7 * DAY - Duration::from_secs(10));
    assert_eq!(pair.epochs_of_slots(0), [1, 1]);
    pair.advance(Duration::from_secs(10));
    let (sas, _) = pair.actions(0);
    assert_eq!(sas, Some(PeerSas::default()));
}
