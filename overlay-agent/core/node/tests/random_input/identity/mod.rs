//! Random-input tests of tokens, certificates, sealed data and backups.

mod targets;

use rand::Rng as _;

use self::targets::TARGETS;
use crate::harness::{Corpus, SplitMix64, bit_flips, mutate, run_all, truncations};

const CORPUS: Corpus = Corpus("identity");
const MUTATIONS_PER_SEED: usize = 300;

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
fn each_fuzz_target_accepts_only_its_own_sample_input() {
    let seeds = CORPUS.seeds();
    assert_eq!(seeds.len(), TARGETS.len());
    for (name, target) in TARGETS {
        for (seed_name, seed) in &seeds {
            assert_eq!(target(seed), name == seed_name, "{name} on {seed_name}");
        }
    }
}

#[test]
fn parsers_reject_truncated_valid_inputs() {
    for (name, seed) in CORPUS.seeds() {
        for input in truncations(&seed) {
            assert!(!run_all(&TARGETS, input), "{} bytes of {name}", input.len());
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
fn identity_parsers_reject_bit_flipped_inputs() {
    let seeds = CORPUS.seeds();
    for (name, target) in TARGETS {
        // Two kinds of fuzz target may accept a flipped bit. The `_body` targets sign the modified
        // input. The `roots` target parses stored root CAs, whose issue time is protected by the
        // storage instead of a signature.
        let may_accept = name.ends_with("_body") || name == "roots";
        let (_, seed) = seeds
            .iter()
            .find(|(seed_name, _)| seed_name == name)
            .expect("the target has a seed");
        for (bit, input) in bit_flips(seed, 1).enumerate() {
            assert!(!target(&input) || may_accept, "{name} bit {bit}");
        }
    }
}

#[test]
fn parsers_do_not_panic_on_mutated_valid_inputs() {
    let mut rng = SplitMix64::new(6);
    for (_, seed) in CORPUS.seeds() {
        for _ in 0..MUTATIONS_PER_SEED {
            let input = mutate(&seed, |limit| rng.next_u32() as usize % limit);
            run_all(&TARGETS, &input);
        }
    }
}

#[test]
fn identity_parsers_reject_random_bytes() {
    let mut rng = SplitMix64::new(7);
    for len in 0..300 {
        for _ in 0..4 {
            let mut input = vec![0; len];
            rng.fill_bytes(&mut input);
            for (name, target) in TARGETS {
                assert!(!target(&input), "{name} on {len} bytes");
            }
        }
    }
}
