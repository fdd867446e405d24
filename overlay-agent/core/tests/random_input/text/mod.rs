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
fn targets_accept_their_seeds() {
    CORPUS.assert_seeds_accepted(&TARGETS);
}

#[test]
fn crashers_do_not_panic() {
    for (_, input) in CORPUS.crashers() {
        run_all(&TARGETS, &input);
    }
}

#[test]
fn truncated_and_mutated_seeds_do_not_panic() {
    let mut rng = SplitMix64::new(1);
    for (_, seed) in targets::generate_seeds() {
        for input in truncations(&seed) {
            run_all(&TARGETS, input);
        }
        for input in bit_flips(&seed, 1).chain(mutations(&seed, MUTATIONS_PER_SEED, &mut rng)) {
            run_all(&TARGETS, &input);
        }
    }
}
