//! The harness of the `random_input` test programs, which run the fuzz targets without a fuzzer.
//!
//! It reads the seeds, which are valid inputs checked into the repository, and derives further
//! inputs from them. The inputs are the same on every machine. Each program includes this file with
//! `#[path]`, so it may use only the standard library.
#![allow(dead_code, reason = "each program uses a part of the harness")]
#![allow(clippy::disallowed_methods, reason = "seeds are files")]

#[path = "../../src/docs.rs"]
pub mod docs;
#[path = "../../src/test_size.rs"]
pub mod test_size;

use std::{
    collections::BTreeMap,
    fs,
    io::ErrorKind,
    path::{Path, PathBuf},
};

/// A fuzz target: a function that panics if an invariant is violated, and returns whether it accepted the input.
pub type TargetFn = fn(&[u8]) -> bool;

/// A fuzz target and its name. The file names of the target's seeds start with that name.
pub type Target = (&'static str, TargetFn);

/// A file name and the input that the file contains.
pub type NamedInput = (String, Vec<u8>);

/// Passes `input` to every target, and returns whether any of them accepted it.
pub fn run_all(targets: &[Target], input: &[u8]) -> bool {
    let mut accepted = false;
    for (_, target) in targets {
        accepted |= target(input);
    }
    accepted
}

/// The checked-in inputs of a group of targets. The field is the group's directory in `tests/fuzz`.
#[derive(Clone, Copy)]
pub struct Corpus(pub &'static str);

impl Corpus {
    /// Returns the valid inputs, sorted by name.
    pub fn seeds(self) -> Vec<NamedInput> {
        let seeds = read_inputs(&self.directory().join("seeds"));
        assert!(!seeds.is_empty(), "tests/fuzz/{} has no seeds", self.0);
        seeds
    }

    /// Returns the seeds, followed by any inputs that `cargo xtask fuzz` saved after a failure.
    pub fn saved_inputs(self) -> Vec<NamedInput> {
        [
            self.seeds(),
            read_inputs(&self.directory().join("crashers")),
        ]
        .concat()
    }

    /// Asserts that each fuzz target has at least one seed input, and accepts all of its seed
    /// inputs.
    pub fn assert_seeds_accepted(self, targets: &[Target]) {
        let seeds = self.seeds();
        for (name, target) in targets {
            let mut own_seeds = seeds
                .iter()
                .filter(|(seed_name, _)| seed_name.starts_with(name))
                .peekable();
            assert!(own_seeds.peek().is_some(), "{name} has no seed");
            for (seed_name, seed) in own_seeds {
                assert!(target(seed), "{name} rejected {seed_name}");
            }
        }
    }

    /// Asserts that the current code generates exactly the checked-in seed inputs.
    ///
    /// Earlier releases wrote those inputs, so this detects an accidental change of a wire or
    /// storage format.
    pub fn assert_seeds_match(self, generated: Vec<(impl Into<String>, Vec<u8>)>) {
        let generated: BTreeMap<String, _> = generated
            .into_iter()
            .map(|(name, seed)| (name.into(), seed))
            .collect();
        let stored: BTreeMap<_, _> = self.seeds().into_iter().collect();
        assert_eq!(
            Vec::from_iter(generated.keys()),
            Vec::from_iter(stored.keys()),
            "the set of seeds changed: run the ignored test `write_seeds`"
        );
        for (name, seed) in generated {
            assert!(
                stored[&name] == seed,
                "the seed {name} changed. A wire or storage format needs a new version, and the old version must \
                 stay readable. If the change is intended, run the ignored test `write_seeds`"
            );
        }
    }

    /// Writes the seed files, replacing files of the same names.
    pub fn write_seeds(self, generated: Vec<(impl AsRef<Path>, Vec<u8>)>) {
        let directory = self.directory().join("seeds");
        fs::create_dir_all(&directory).unwrap();
        for (name, seed) in generated {
            fs::write(directory.join(name), seed).unwrap();
        }
    }

    fn directory(self) -> PathBuf {
        docs::crate_directory()
            .ancestors()
            .map(|ancestor| ancestor.join("tests/fuzz").join(self.0))
            .find(|directory| directory.is_dir())
            .unwrap_or_else(|| panic!("tests/fuzz/{} does not exist", self.0))
    }
}

/// Reads all files of a directory, sorted by name. A missing directory counts as empty.
fn read_inputs(directory: &Path) -> Vec<NamedInput> {
    let entries = match fs::read_dir(directory) {
        Err(error) if error.kind() == ErrorKind::NotFound => return Vec::new(),
        entries => entries.unwrap_or_else(|error| panic!("{}: {error}", directory.display())),
    };
    let mut inputs: Vec<_> = entries
        .map(|entry| {
            let entry = entry.unwrap();
            let name = entry.file_name().into_string().unwrap();
            (name, fs::read(entry.path()).unwrap())
        })
        .collect();
    inputs.sort();
    inputs
}

/// Names each seed after its target and its position among that target's seeds: `config_01`, `config_02` and so on.
pub fn number_seeds(seeds: Vec<(&str, Vec<u8>)>) -> Vec<NamedInput> {
    let mut counts = BTreeMap::new();
    seeds
        .into_iter()
        .map(|(target, seed)| {
            let count = counts.entry(target).or_insert(0);
            *count += 1;
            (format!("{target}_{count:02}"), seed)
        })
        .collect()
}

/// Yields every prefix of `input` that is shorter than `input`.
pub fn truncations(input: &[u8]) -> impl Iterator<Item = &[u8]> {
    (0..input.len()).map(move |len| &input[..len])
}

/// Yields copies of `input` with one bit flipped, for every `stride`-th bit.
pub fn bit_flips(input: &[u8], stride: usize) -> impl Iterator<Item = Vec<u8>> {
    (0..input.len() * 8).step_by(stride).map(move |bit| {
        let mut flipped = input.to_vec();
        flipped[bit / 8] ^= 1 << (bit % 8);
        flipped
    })
}

/// Returns a copy of `input` with up to four bytes overwritten. `below(n)` must return a random number in `0..n`.
pub fn mutate(input: &[u8], mut below: impl FnMut(usize) -> usize) -> Vec<u8> {
    let mut bytes = input.to_vec();
    for _ in 0..=below(4) {
        let offset = below(bytes.len());
        bytes[offset] = match below(4) {
            0 => 0,
            1 => 0xff,
            // Copy a byte from elsewhere in the input, which can give one field the value of
            // another field.
            2 => bytes[below(bytes.len())],
            _ => below(256) as u8,
        };
    }
    bytes
}

/// Yields `count` independent mutations of `input`.
pub fn mutations(
    input: &[u8],
    count: usize,
    rng: &mut SplitMix64,
) -> impl Iterator<Item = Vec<u8>> {
    (0..count).map(move |_| mutate(input, |limit| rng.below(limit)))
}

/// The SplitMix64 generator. Unlike `rand::rngs::StdRng`, its output cannot change with a library upgrade.
pub struct SplitMix64(u64);

impl SplitMix64 {
    pub const fn new(seed: u64) -> Self {
        Self(seed)
    }

    pub fn next_u64(&mut self) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        let mut x = self.0;
        x = (x ^ (x >> 30)).wrapping_mul(0xbf58_476d_1ce4_e5b9);
        x = (x ^ (x >> 27)).wrapping_mul(0x94d0_49bb_1331_11eb);
        x ^ (x >> 31)
    }

    /// Returns a number in `0..limit`.
    pub fn below(&mut self, limit: usize) -> usize {
        (self.next_u64() % limit as u64) as usize
    }

    pub fn byte(&mut self) -> u8 {
        self.next_u64() as u8
    }

    pub fn bytes(&mut self, len: usize) -> Vec<u8> {
        (0..len).map(|_| self.byte()).collect()
    }

    /// Returns `len` random bytes that start with `prefix`, or the random bytes alone if `prefix` does not fit.
    pub fn bytes_with_prefix(&mut self, prefix: &[u8], len: usize) -> Vec<u8> {
        let mut bytes = self.bytes(len);
        if let Some(start) = bytes.get_mut(..prefix.len()) {
            start.copy_from_slice(prefix);
        }
        bytes
    }
}
