//! Random-input tests of the key rotation messages and state machine.

mod targets;

use rand::{Rng as _, RngExt as _, SeedableRng as _, rngs::StdRng};

use self::targets::TARGETS;
use crate::harness::{Corpus, bit_flips, run_all, truncations};

const CORPUS: Corpus = Corpus("rotation");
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
fn each_fuzz_target_accepts_only_its_own_sample_input() {
    for (seed_name, seed) in CORPUS.seeds() {
        for (name, target) in TARGETS {
            assert_eq!(target(&seed), name == seed_name, "{name} on {seed_name}");
        }
    }
}

#[test]
fn key_rotation_parsers_do_not_panic_on_whole_or_truncated_inputs() {
    for (_, input) in CORPUS.saved_inputs() {
        for truncated in truncations(&input) {
            run_all(&TARGETS, truncated);
        }
        run_all(&TARGETS, &input);
        targets::hostile_peer(&input);
    }
}

#[test]
fn key_rotation_parsers_do_not_panic_on_bit_flips() {
    for (_, seed) in CORPUS.seeds() {
        for input in bit_flips(&seed, 1) {
            run_all(&TARGETS, &input);
        }
    }
}

/// Mutates valid sample inputs. Unlike the mutation helper that the other tests share, this test
/// also inserts and removes bytes.
#[test]
fn parsers_do_not_panic_on_mutated_valid_inputs() {
    let mut rng = StdRng::seed_from_u64(1);
    for (_, seed) in CORPUS.seeds() {
        for _ in 0..MUTATIONS_PER_SEED {
            let mut input = seed.clone();
            for _ in 0..rng.random_range(1..6) {
                let offset = rng.random_range(0..input.len());
                match rng.random_range(0..3) {
                    0 => input[offset] = rng.random(),
                    1 => input.insert(offset, rng.random()),
                    _ => drop(input.remove(offset)),
                }
            }
            run_all(&TARGETS, &input);
        }
    }
}

#[test]
fn hostile_peer_causes_no_key_reuse_and_no_unbounded_sas() {
    let mut rng = StdRng::seed_from_u64(1);
    for _ in 0..100 {
        let mut input = vec![0; 8 * rng.random_range(1..100)];
        rng.fill_bytes(&mut input);
        targets::hostile_peer(&input);
    }
}
