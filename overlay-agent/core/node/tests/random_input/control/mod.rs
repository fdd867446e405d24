//! Random-input tests of the control messages.

mod targets;

use self::targets::TARGETS;
use crate::harness::{Corpus, SplitMix64, bit_flips, number_seeds, run_all, truncations};

const CORPUS: Corpus = Corpus("control");
const MUTATIONS_PER_SEED: usize = 2000;
/// The first byte of a message. Random input needs it to get past the version check.
const FORMAT_VERSION: u8 = 1;

#[test]
fn encodings_match_checked_in_seeds() {
    CORPUS.assert_seeds_match(number_seeds(targets::generate_seeds()));
}

#[test]
#[ignore = "overwrites the seeds; run it after a deliberate format change"]
fn write_seeds() {
    CORPUS.write_seeds(number_seeds(targets::generate_seeds()));
}

#[test]
fn parsers_accept_valid_messages_and_reject_truncated_ones() {
    for (name, seed) in targets::generate_seeds() {
        let (_, target) = TARGETS
            .into_iter()
            .find(|(target, _)| *target == name)
            .expect("the seed has a target");
        assert!(target(&seed), "{name} {seed:?}");
        for input in truncations(&seed) {
            assert!(!target(input), "{} bytes of {name}", input.len());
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
fn parsers_do_not_panic_on_bit_flipped_or_mutated_messages() {
    let mut rng = SplitMix64::new(1);
    for (_, seed) in targets::generate_seeds() {
        for input in bit_flips(&seed, 1) {
            targets::any_message(&input);
        }
        for _ in 0..MUTATIONS_PER_SEED {
            let mut input = seed.clone();
            for _ in 0..=rng.below(4) {
                let offset = rng.below(input.len());
                input[offset] = match rng.below(3) {
                    0 => 0xff,
                    1 => input[rng.below(input.len())],
                    _ => rng.byte(),
                };
            }
            targets::any_message(&input);
        }
    }
}

#[test]
fn control_message_parsers_do_not_panic_on_random_bytes() {
    let mut rng = SplitMix64::new(2);
    for len in 0..300 {
        for variant in 0..8 {
            targets::any_message(&rng.bytes_with_prefix(&[FORMAT_VERSION, variant], len));
        }
    }
}
