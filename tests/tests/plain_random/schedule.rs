//! Derives a run's choices from its seed. A seed fixes the operations, but not their timing.

use anyhow::{Context as _, Result, ensure};

use super::{
    operations::{OPERATIONS, Operation},
    variant::Variant,
};

/// Returns the random number of `seed` for one purpose. The mixing function is that of SplitMix64.
pub fn draw(seed: u64, purpose: &str) -> u64 {
    // The zero byte mixes the seed first, so that neighbouring seeds do not share their rounds.
    [0].into_iter()
        .chain(purpose.bytes())
        .fold(seed, |state, byte| {
            let mut mixed = (state ^ u64::from(byte)).wrapping_add(0x9e37_79b9_7f4a_7c15);
            mixed = (mixed ^ (mixed >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
            mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
            mixed ^ (mixed >> 31)
        })
}

/// Returns the operation of a step.
///
/// Each operation draws as many numbers as its weight, and the highest number wins. A new row in
/// the table therefore changes only the steps that it wins, and known seeds keep their other steps.
pub fn operation(variant: &Variant, round: u32, step: u32) -> &'static Operation {
    let best_draw = |it: &&Operation| {
        let draws = (0..it.weight).map(|n| format!("{round} {step} {} {n}", it.name));
        draws.map(|purpose| draw(variant.seed, &purpose)).max()
    };
    let candidates = OPERATIONS.iter().filter(|it| (it.applies_to)(variant));
    candidates
        .max_by_key(best_draw)
        .expect("most operations apply to every variant")
}

/// Parses a list of seeds and inclusive ranges, such as `3,10-19`.
pub fn parse_seeds(text: &str) -> Result<Vec<u64>> {
    let mut seeds = Vec::new();
    for part in text.split(',') {
        let (first, last) = part.split_once('-').unwrap_or((part, part));
        let [first, last] = [first, last].map(|it| {
            it.parse::<u64>()
                .with_context(|| format!("`{part}` is not a seed or a range of seeds"))
        });
        let range = first?..=last?;
        ensure!(!range.is_empty(), "the range `{part}` contains no seed");
        seeds.extend(range);
    }
    Ok(seeds)
}

#[test]
fn seed_lists_accept_ranges_and_reject_empty_selections() {
    assert_eq!(parse_seeds("3,10-12").unwrap(), [3, 10, 11, 12]);
    for text in ["", "5-4", "1,,2", "x"] {
        assert!(parse_seeds(text).is_err(), "{text}");
    }
}

#[test]
fn forty_seeds_schedule_every_operation() {
    use super::runner::{LONG_ROUNDS, STEPS_PER_ROUND};

    let mut missing: Vec<_> = OPERATIONS.iter().map(|it| it.name).collect();
    let variants = |seed| [false, true].map(|encrypted| Variant::from_seed(seed, encrypted));
    for variant in (1..=40).flat_map(variants) {
        for round in 1..=LONG_ROUNDS {
            for step in 1..=STEPS_PER_ROUND {
                let scheduled = operation(&variant, round, step).name;
                missing.retain(|name| *name != scheduled);
            }
        }
    }
    assert!(missing.is_empty(), "{missing:?}");
}
