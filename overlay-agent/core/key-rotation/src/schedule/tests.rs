//! Tests of when the managers stage, activate and retire epochs.

use std::time::Duration;

use overlay_cluster::{id::Generation, key::epochs::RotationPolicy, replicated::fixtures};
use overlay_ebpf::abi::Epoch;

use super::*;
use crate::LagReason;

const START: u64 = 1_800_000_000;

fn name(number: u32) -> EpochName {
    fixtures::epoch(0, number).name
}

fn at(seconds: u64) -> Timestamp {
    Timestamp::from_secs(START + seconds)
}

fn index(index: u32) -> PeerIndex {
    PeerIndex::new(index).expect("an index")
}

fn ready(epoch: u32) -> RotationDigest {
    RotationDigest {
        generation: Generation(1),
        sequence: 1,
        epoch: name(epoch),
        has_secrets: true,
        peers: 2,
        ready: 2,
        laggards: Vec::new(),
        oldest: Some(Epoch::new(epoch)),
        exhausted: None,
    }
}

struct ScheduleFixture {
    epochs: Epochs,
    live: BTreeSet<PeerIndex>,
    digests: BTreeMap<PeerIndex, RotationDigest>,
}

impl ScheduleFixture {
    /// Creates a cluster of three live nodes that are all ready in epoch 1.
    fn new() -> Self {
        let policy = RotationPolicy::default();
        Self {
            epochs: Epochs::new(at(0), fixtures::epoch(0, 1), policy).expect("a first epoch"),
            live: (1..=3).map(index).collect(),
            digests: (1..=3).map(|node| (index(node), ready(1))).collect(),
        }
    }

    fn staging() -> Self {
        let mut cluster = Self::new();
        let staged = cluster.epochs.stage(
            at(0),
            name(1),
            fixtures::epoch(0, 2),
            RotationReason::Operator,
        );
        staged.expect("stages");
        cluster
    }

    /// Creates a cluster in which epoch 2 has just been activated and all nodes are ready.
    fn activated() -> Self {
        let mut cluster = Self::staging();
        let activated = cluster.epochs.activate(at(0), name(2), Readiness::All);
        activated.expect("activates");
        cluster.digests = (1..=3).map(|node| (index(node), ready(2))).collect();
        cluster
    }

    fn input(&self, seconds: u64) -> ScheduleInput<'_> {
        ScheduleInput {
            epochs: &self.epochs,
            now: at(seconds),
            live: &self.live,
            digests: &self.digests,
        }
    }

    fn step(&self, seconds: u64) -> RotationStep {
        next_step(&self.input(seconds))
    }

    fn digest(&mut self, node: u32) -> &mut RotationDigest {
        self.digests.get_mut(&index(node)).expect("a digest")
    }
}

fn wait(seconds: u64) -> RotationStep {
    RotationStep::Wait { until: at(seconds) }
}

#[test]
fn rotation_is_due_after_twelve_hours_of_log_time() {
    let cluster = ScheduleFixture::new();
    let interval = 12 * 3600;
    assert_eq!(cluster.step(interval - 1), wait(interval));
    assert_eq!(
        cluster.step(interval),
        RotationStep::Stage(RotationReason::Schedule)
    );
}

#[test]
fn exhausted_sa_of_the_current_epoch_triggers_an_immediate_rotation() {
    let mut cluster = ScheduleFixture::new();
    cluster.digest(2).exhausted = Some(Epoch::new(0));
    assert_eq!(
        cluster.step(1),
        wait(12 * 3600),
        "an exhausted SA of an old epoch is ignored"
    );
    cluster.digest(2).exhausted = Some(Epoch::new(1));
    assert_eq!(cluster.step(1), RotationStep::Stage(RotationReason::Volume));
}

#[test]
fn epoch_activates_as_soon_as_all_live_nodes_have_staged() {
    let mut cluster = ScheduleFixture::staging();
    cluster.digests.insert(index(1), ready(2));
    cluster.digests.insert(index(2), ready(2));
    assert_eq!(cluster.step(1), wait(60));
    assert_eq!(
        laggards(&cluster.input(1)),
        BTreeMap::from([(index(3), Laggard::NoDigest)])
    );
    cluster.digests.insert(index(3), ready(2));
    let activate = RotationStep::Activate(name(2), Readiness::All);
    assert_eq!(cluster.step(1), activate);
    assert_eq!(cluster.step(60), activate);
    // A fourth node that is not ready delays the activation only while it is live.
    cluster.digests.insert(index(4), ready(1));
    assert_eq!(cluster.step(1), activate);
    cluster.live.insert(index(4));
    assert_eq!(cluster.step(1), wait(60));
}

#[test]
fn sas_with_dead_nodes_do_not_delay_key_epoch_activation() {
    let mut cluster = ScheduleFixture::staging();
    cluster.live.remove(&index(3));
    for node in [1, 2] {
        let mut digest = ready(2);
        (digest.ready, digest.laggards) = (1, vec![(index(3), LagReason::NoKey)]);
        cluster.digests.insert(index(node), digest);
    }
    assert_eq!(
        cluster.step(1),
        RotationStep::Activate(name(2), Readiness::All)
    );
    cluster.live.insert(index(3));
    assert_eq!(
        laggards(&cluster.input(1))[&index(1)],
        Laggard::Pairs(1),
        "a lagging peer counts once it is live"
    );
}

#[test]
fn lagging_node_delays_key_epoch_activation_until_the_deadline() {
    let cluster = ScheduleFixture::staging();
    assert_eq!(cluster.step(59), wait(60));
    assert_eq!(
        cluster.step(60),
        RotationStep::Activate(name(2), Readiness::Deadline)
    );
}

#[test]
fn old_epoch_retires_after_the_grace_period_even_if_nodes_still_have_its_sas() {
    let mut cluster = ScheduleFixture::activated();
    cluster.digest(3).oldest = Some(Epoch::new(1));
    assert_eq!(cluster.step(59), wait(60));
    assert_eq!(cluster.step(60), RotationStep::Retire(name(1)));
    cluster.epochs.retire(at(60), name(1)).expect("retires");
    assert_eq!(cluster.step(60), wait(12 * 3600));
    assert_eq!(count_old_sa_holders(&cluster.input(60)), 1);
    cluster.live.remove(&index(3));
    assert_eq!(
        count_old_sa_holders(&cluster.input(60)),
        0,
        "nodes that are down are not counted"
    );
}

#[test]
fn unready_live_node_delays_key_epoch_retirement_by_one_deadline() {
    let mut cluster = ScheduleFixture::activated();
    // Node 2's SAs with node 3 are not ready. Node 3 is live, but was considered down during
    // activation.
    let late = cluster.digest(2);
    (late.ready, late.laggards) = (1, vec![(index(3), LagReason::NotAcknowledged)]);
    assert_eq!(cluster.step(60), wait(120));
    assert_eq!(cluster.step(120), RotationStep::Retire(name(1)));
    cluster.live.remove(&index(3));
    assert_eq!(cluster.step(60), RotationStep::Retire(name(1)));
}

#[test]
fn eviction_rotates_without_waiting_for_laggards() {
    let mut cluster = ScheduleFixture::new();
    cluster.epochs.mark_compromised();
    assert_eq!(
        cluster.step(0),
        RotationStep::Stage(RotationReason::Eviction)
    );
    let staged = cluster.epochs.stage(
        at(0),
        name(1),
        fixtures::epoch(0, 2),
        RotationReason::Eviction,
    );
    staged.expect("stages");
    assert_eq!(cluster.step(1), wait(2));
    let activate = RotationStep::Activate(name(2), Readiness::Deadline);
    assert_eq!(cluster.step(2), activate);
    let activated = cluster.epochs.activate(at(2), name(2), Readiness::Deadline);
    activated.expect("activates");
    assert_eq!(cluster.step(3), wait(4));
    assert_eq!(cluster.step(4), RotationStep::Retire(name(1)));
}

#[test]
fn eviction_while_staging_makes_that_key_rotation_urgent_and_another_follows() {
    let mut cluster = ScheduleFixture::staging();
    assert_eq!(cluster.step(2), wait(60));
    cluster.epochs.mark_compromised();
    let activate = RotationStep::Activate(name(2), Readiness::Deadline);
    assert_eq!(cluster.step(2), activate);
    let activated = cluster.epochs.activate(at(2), name(2), Readiness::Deadline);
    activated.expect("activates");
    cluster.epochs.retire(at(4), name(1)).expect("retires");
    assert_eq!(
        cluster.step(4),
        RotationStep::Stage(RotationReason::Eviction)
    );
    let policy = RotationPolicy::default();
    assert_eq!(policy.urgent_deadline, Duration::from_secs(2));
}

#[test]
fn node_with_rejected_endpoints_delays_a_rotation_only_for_its_secrets_and_mutual_pairs() {
    let lagging_with = |peer: u32| RotationDigest {
        ready: 1,
        laggards: vec![(index(peer), LagReason::NotAcknowledged)],
        ..ready(2)
    };
    let step = |first: RotationDigest, third: RotationDigest| {
        let mut cluster = ScheduleFixture::staging();
        let digests = [(index(1), first), (index(2), ready(2)), (index(3), third)].into();
        cluster.digests = ignore_pairs_of(&digests, [index(3)]).into_owned();
        cluster.step(1)
    };
    let activate = RotationStep::Activate(name(2), Readiness::All);
    assert_eq!(step(ready(2), lagging_with(1)), activate);
    assert_eq!(step(lagging_with(3), lagging_with(1)), wait(60));
    assert_eq!(step(ready(2), ready(1)), wait(60));
}
