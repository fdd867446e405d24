//! Groups adjacent, mutually independent steps into batches that are sent to the kernel together.
//!
//! A key rotation on a node with a thousand peers produces long runs of SA, policy and peer steps.
//! The order of these runs keeps traffic safe: an SA is installed before its policy, and the policy
//! before the peer entry. A batch never spans two runs, so the failure of a step is known before
//! any dependent step is executed.

use std::{
    collections::BTreeSet,
    mem::{Discriminant, discriminant},
};

use overlay_ebpf::abi::{BackendKey, PeerKey};

use super::{
    objects::{Change, PolicyKey, StateKey, TableRoute, UnreachableRoute},
    step::Step,
};

/// Maximum number of steps in a batch. An interrupt by the operator takes effect only between
/// batches.
pub const MAX_BATCH_LEN: usize = 256;

/// Identifies the kernel object that a batched step changes.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
enum ObjectKey {
    Policy(PolicyKey),
    State(StateKey),
    Peer(PeerKey),
    Route(UnreachableRoute),
    TableRoute(TableRoute),
    Backend(BackendKey),
}

/// Returns the step's batch kind (object type, and whether it sets or removes) and the object that
/// it changes. Returns `None` if the step cannot be batched.
///
/// Steps of the same batch kind on different objects are independent. In [`super::guard`], the rule
/// for a policy depends on SAs, the rule for an SA on policies, and the rule for a peer on both. No
/// rule depends on another object of the same type.
fn batch_kind(step: &Step) -> Option<((Discriminant<Step>, bool), ObjectKey)> {
    let (sets, object) = match step {
        Step::Policy(change) => (change.value().is_some(), ObjectKey::Policy(*change.key())),
        Step::State(change) => (change.value().is_some(), ObjectKey::State(*change.key())),
        Step::Unreachable(change) => (change.value().is_some(), ObjectKey::Route(*change.key())),
        Step::TableRoute(change) => (
            change.value().is_some(),
            ObjectKey::TableRoute(*change.key()),
        ),
        Step::Backend(change) => (change.value().is_some(), ObjectKey::Backend(*change.key())),
        // Only peer writes are batched. Removing a peer frees memory, so it is executed separately.
        Step::Peer(Change::Set(key, _)) => (true, ObjectKey::Peer(*key)),
        _ => return None,
    };
    Some(((discriminant(step), sets), object))
}

/// Returns how many leading steps form the next batch. The result is at least 1 unless `steps` is
/// empty.
pub fn next_batch_len(steps: &[Step]) -> usize {
    let Some((first, _)) = steps.first().and_then(batch_kind) else {
        return steps.len().min(1);
    };
    let mut objects = BTreeSet::new();
    steps
        .iter()
        .take(MAX_BATCH_LEN)
        .take_while(|step| {
            batch_kind(step).is_some_and(|(kind, object)| kind == first && objects.insert(object))
        })
        .count()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::{
        compile::compile,
        diff::diff,
        objects::{Objects, StateMode},
        testing::{any_data_plane, example, index, peer, step_block_reason, underlay_state},
    };

    /// Splits `steps` into the batches in which they would be executed.
    fn batches(mut steps: Vec<Step>) -> Vec<Vec<Step>> {
        let mut batches = Vec::new();
        while !steps.is_empty() {
            let later = steps.split_off(next_batch_len(&steps));
            batches.push(steps);
            steps = later;
        }
        batches
    }

    #[test]
    fn steps_for_many_sas_form_few_batches_of_one_step_kind_each() {
        let mut desired = example();
        for number in 2..250 {
            let mut peer = peer(number, &[0], 4, Some(0));
            peer.networks = desired.networks.keys().copied().collect();
            desired.peers.insert(index(number), peer);
        }
        let compiled = compile(&desired, &underlay_state(&desired))
            .unwrap()
            .objects;
        let steps = diff(&compiled, &Objects::default());
        let (sas, total) = (compiled.states.len(), steps.len());
        assert_eq!(sas, 248 * 8);
        let batches = batches(steps);
        assert_eq!(batches.iter().map(Vec::len).sum::<usize>(), total);
        let count_batches = |predicate: fn(&Step) -> bool| {
            batches
                .iter()
                .filter(|all| all.iter().any(predicate))
                .count()
        };
        assert_eq!(
            count_batches(|step| matches!(step, Step::State(_))),
            sas.div_ceil(MAX_BATCH_LEN)
        );
        assert_eq!(count_batches(|step| matches!(step, Step::Peer(_))), 1);
        for batch in &batches {
            assert!(
                batch
                    .iter()
                    .all(|step| discriminant(step) == discriminant(&batch[0]))
            );
        }
        // Inbound SAs come before outbound SAs, even within a batch.
        let outbound = |step: &Step| matches!(step, Step::State(Change::Set(_, state)) if state.mode == StateMode::Transport);
        let states: Vec<bool> = batches
            .iter()
            .flatten()
            .filter(|step| matches!(step, Step::State(_)))
            .map(outbound)
            .collect();
        assert!(states.is_sorted());
    }

    #[test]
    fn batch_changes_each_object_at_most_once() {
        let key = PeerKey { peer: 2 };
        let compiled = compile(&example(), &underlay_state(&example()))
            .unwrap()
            .objects;
        let step = Step::Peer(Change::Set(key, compiled.maps.peers[&key].clone()));
        assert_eq!(next_batch_len(&[step.clone(), step.clone()]), 1);
        assert_eq!(next_batch_len(&[]), 0);
    }

    #[test]
    fn replacing_a_backend_list_takes_two_batches() {
        let [old, new] = [1, 2].map(|list| {
            let mut objects = Objects::default();
            let backend = overlay_ebpf::abi::Ip { bytes: [1; 16] };
            let entries = (0..15).map(|position| (BackendKey { list, position }, backend));
            objects.maps.backends.extend(entries);
            objects
        });
        let lengths: Vec<_> = batches(diff(&new, &old)).iter().map(Vec::len).collect();
        assert_eq!(lengths, [15, 15]);
    }

    proptest! {
        /// The safety check gives the same result for a step whether it runs before the whole batch
        /// or immediately before the step.
        #[test]
        fn reconcile_steps_in_one_batch_do_not_depend_on_each_other(
            a in any_data_plane(),
            b in any_data_plane(),
            failing in proptest::collection::btree_set(0_usize..100, 0..20),
        ) {
            let mut current = Objects::default();
            let mut number = 0;
            for desired in [&a, &b] {
                let compiled = compile(desired, &underlay_state(desired)).unwrap().objects;
                for batch in batches(diff(&compiled, &current)) {
                    let before = current.clone();
                    for step in &batch {
                        let blocked = step_block_reason(&current, step);
                        prop_assert_eq!(step_block_reason(&before, step), blocked.clone(), "{}", step);
                        number += 1;
                        if blocked.is_none() && !failing.contains(&number) {
                            current.apply(step);
                        }
                    }
                }
            }
        }
    }
}
