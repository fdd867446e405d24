//! Random-input tests of Raft commands, snapshots and cluster views.

mod targets;

use self::targets::TARGETS;
use crate::harness::{
    Corpus, SplitMix64, bit_flips, mutations, run_all, test_size::sized, truncations,
};

const CORPUS: Corpus = Corpus("log");
const MUTATIONS_PER_SEED: usize = 400;
/// The first byte of a message. Random input needs it to get past the version check.
const FORMAT_VERSION: u8 = 1;

#[test]
fn encodings_match_checked_in_seeds() {
    CORPUS.assert_seeds_match(targets::generate_seeds());
}

#[test]
#[ignore = "overwrites the seeds; run it after a deliberate format change"]
fn write_seeds() {
    CORPUS.write_seeds(targets::generate_seeds());
}

#[test]
fn fuzz_targets_accept_their_valid_sample_inputs() {
    CORPUS.assert_seeds_accepted(&TARGETS);
}

#[test]
fn parsers_reject_truncated_valid_inputs() {
    for (seed_name, seed) in CORPUS.seeds() {
        for (name, target) in TARGETS {
            if seed_name.starts_with(name) {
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
    }
}

#[test]
fn raft_log_parsers_do_not_panic_on_bit_flips() {
    for (_, seed) in CORPUS.seeds() {
        // A stride of 7 still changes every byte.
        for input in bit_flips(&seed, sized(7, 3)) {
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
fn raft_log_parsers_do_not_panic_on_random_bytes() {
    let mut rng = SplitMix64::new(3);
    for len in 0..300 {
        for _ in 0..20 {
            run_all(&TARGETS, &rng.bytes_with_prefix(&[FORMAT_VERSION], len));
        }
    }
}
