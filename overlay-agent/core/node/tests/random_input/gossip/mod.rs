//! Random-input tests of the gossip messages and the gossip engine.

mod engine;
mod targets;

use self::targets::TARGETS;
use crate::harness::{
    Corpus, NamedInput, SplitMix64, bit_flips, mutate, mutations, run_all, test_size::sized,
    truncations,
};

const CORPUS: Corpus = Corpus("gossip");
const MUTATIONS_PER_SEED: usize = 100;
/// The first byte of a message. Random input needs it to get past the version check.
const FORMAT_VERSION: u8 = 1;

fn generate_seeds() -> Vec<NamedInput> {
    let mut seeds = targets::generate_seeds();
    seeds.push(("gossip_engine".to_owned(), engine::generate_seed()));
    seeds
}

#[test]
fn encodings_match_checked_in_seeds() {
    CORPUS.assert_seeds_match(generate_seeds());
}

#[test]
#[ignore = "overwrites the seeds; run it after a deliberate format change"]
fn write_seeds() {
    CORPUS.write_seeds(generate_seeds());
}

#[test]
fn fuzz_targets_accept_their_valid_sample_inputs() {
    CORPUS.assert_seeds_accepted(&TARGETS);
}

#[test]
fn parsers_reject_truncated_valid_inputs() {
    for (seed_name, seed) in CORPUS.seeds() {
        for (name, target) in TARGETS {
            // Skip `gossip_payload`, because a payload that is truncated after its header is still
            // valid.
            if seed_name.starts_with(name) && name != "gossip_payload" {
                for input in truncations(&seed) {
                    assert!(!target(input), "{} bytes of {seed_name}", input.len());
                }
            }
        }
    }
}

#[test]
fn no_target_panics_on_the_saved_inputs_of_any_target() {
    for (_, input) in CORPUS.saved_inputs() {
        run_all(&TARGETS, &input);
        engine::malicious_member(&input);
    }
}

#[test]
fn gossip_parsers_do_not_panic_on_bit_flips() {
    for (name, seed) in CORPUS.seeds() {
        // This request repeats one structure many times, and is expensive to answer.
        let stride = if name == "gossip_sync_request_many" {
            sized(127, 7)
        } else {
            7
        };
        for input in bit_flips(&seed, stride) {
            run_all(&TARGETS, &input);
        }
    }
}

#[test]
fn parsers_do_not_panic_on_mutated_valid_inputs() {
    let mut rng = SplitMix64::new(2);
    for (_, seed) in CORPUS.seeds() {
        for input in mutations(&seed, MUTATIONS_PER_SEED, &mut rng) {
            run_all(&TARGETS, &input);
        }
    }
}

#[test]
fn gossip_parsers_do_not_panic_on_random_bytes() {
    let mut rng = SplitMix64::new(3);
    for len in 0..300 {
        for _ in 0..5 {
            run_all(&TARGETS, &rng.bytes_with_prefix(&[FORMAT_VERSION], len));
        }
    }
}

#[test]
fn malicious_member_cannot_corrupt_or_stall_the_engine() {
    let seed = engine::generate_seed();
    assert!(engine::malicious_member(&seed));
    let mut rng = SplitMix64::new(4);
    for _ in 0..MUTATIONS_PER_SEED {
        engine::malicious_member(&mutate(&seed, |limit| rng.below(limit)));
        let random_steps: Vec<u8> = (0..400)
            .map(|offset| match offset % 8 {
                // Bytes 1 and 2 of each step are its big-endian length, which is fixed at five.
                1 => 0,
                2 => 5,
                _ => rng.byte(),
            })
            .collect();
        engine::malicious_member(&random_steps);
    }
}
