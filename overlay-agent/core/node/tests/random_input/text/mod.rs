//! Random-input tests of the parsers for user input, and of the decoder for dropped packets.

mod targets;

use self::targets::TARGETS;
use crate::harness::{Corpus, SplitMix64, bit_flips, mutations, run_all, truncations};

const CORPUS: Corpus = Corpus("text");
const MUTATIONS_PER_SEED: usize = 2000;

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
fn no_target_panics_on_the_saved_inputs_of_any_target() {
    for (_, input) in CORPUS.saved_inputs() {
        run_all(&TARGETS, &input);
    }
}

#[test]
fn parsers_do_not_panic_on_truncated_or_mutated_inputs() {
    let mut rng = SplitMix64::new(1);
    for (seed_name, seed) in targets::generate_seeds() {
        let own = TARGETS.into_iter().find(|(name, _)| *name == seed_name);
        let (_, target) = own.expect("the seed has a target");
        for input in truncations(&seed) {
            target(input);
        }
        for input in bit_flips(&seed, 1) {
            target(&input);
        }
        for input in mutations(&seed, MUTATIONS_PER_SEED, &mut rng) {
            run_all(&TARGETS, &input);
        }
    }
}
