//! The command line of `cargo xtask test`, and the environment variables that act as options.

use std::ffi::OsString;
use std::num::NonZero;

use super::environments::KernelMatrix;
use super::shard::Shard;
use crate::vm;

/// Arguments of `test`.
#[derive(Debug, Clone, clap::Args)]
pub struct Arguments {
    /// Run only tests whose name contains one of these strings. If a string matches module names in
    /// the `tests` crate, run all tests in those modules
    #[arg(value_name = "FILTER")]
    pub(super) filters: Vec<String>,
    /// Run all tests except the long ones. A filter, `--long`, `--release`, `--shard` and the
    /// options for kernels imply this flag
    #[arg(long)]
    full: bool,
    /// VM kernels to test on [default: all]
    #[arg(long, value_enum, value_name = "VERSION")]
    pub(super) kernel: Option<vm::KernelChoice>,
    /// Run each test on every kernel that supports it, even if no difference is expected
    #[arg(long, conflicts_with = "quick")]
    pub(super) all_kernels: bool,
    /// Run each test only once: on the running kernel if possible, otherwise on the newest VM
    /// kernel
    #[arg(long)]
    pub(super) quick: bool,
    /// Use Debian's kernels in QEMU even for tests that can run in user-mode Linux (about ten times
    /// slower)
    #[arg(long)]
    pub(super) qemu: bool,
    /// Continue after a test fails
    #[arg(long)]
    pub(super) no_fail_fast: bool,
    /// Do not retry a failed test
    #[arg(long)]
    pub(super) no_retry: bool,
    /// Run N test processes at a time. By default, the number follows the tests' committed costs
    /// and the free memory
    #[arg(long, short, value_name = "N", value_parser = parse_jobs)]
    pub(super) jobs: Option<NonZero<usize>>,
    /// Split the selected tests into N parts, and run part K. The parts are the same on every
    /// machine
    #[arg(long, value_name = "K/N")]
    pub(super) shard: Option<Shard>,
    /// Omit the tests that have already passed in this clone with the same sources and options
    #[arg(long)]
    pub(super) resume: bool,
    /// Write the CPU time of the selected tests to `tests/cpu_costs.json`. Implies `--full`
    #[arg(long, conflicts_with_all = [
        "long", "release", "resume", "shard", "quick", "kernel", "all_kernels", "qemu", "busy", "list",
    ])]
    pub(super) save_costs: bool,
    /// Build the tests, and print what would run
    #[arg(long)]
    pub(super) list: bool,
    /// Add CPU load during the run to find timing-sensitive tests. Starts LOOPS busy loops, or one
    /// per CPU if no value is given
    #[arg(long, value_name = "LOOPS", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    pub(super) busy: Option<usize>,
    /// Run the long tests. With a filter, also run the default tests that match it
    #[arg(long)]
    pub(super) long: bool,
    /// Run the test clusters with an optimized agent, for measurements. Packages and images still
    /// contain the debug build
    #[arg(long)]
    pub(super) release: bool,
    /// Timeout for each run of a test binary. 0 disables the timeout
    #[arg(long, default_value_t = 2400, value_name = "SECONDS", value_parser = parse_timeout)]
    pub(super) timeout: u64,
}

/// The variable that makes the basic tests use the build of `--full`, so that CI builds only once.
const FULL_BUILD_ENV: &str = "OVERLAY_FULL_BUILD";

/// The environment variable that seeds the property tests.
const SEED_ENV: &str = "PROPTEST_RNG_SEED";

/// The environment variables that control how long some tests run, each with the value that
/// `--long` sets and the start of those tests' names.
const LONG_RUN_ENV: [(&str, &str, &str); 6] = [
    (
        "OVERLAY_ROTATIONS",
        "10",
        "encrypted_cluster::rotations_under_load",
    ),
    (
        "OVERLAY_EVENTS",
        "all",
        "encrypted_cluster::disruptions_in_any",
    ),
    ("OVERLAY_FLOOD_SECONDS", "180", "encrypted_floods"),
    ("OVERLAY_SOAK_MINUTES", "30", "vm_soak"),
    ("OVERLAY_RANDOM_SEEDS", "1-3", "plain_random::chosen_seeds"),
    ("OVERLAY_RANDOM_WITHOUT", "", "plain_random::chosen_seeds"),
];

/// The variable that makes [`FULL_SIZE_BINARIES`] use more hosts, seeds and inputs.
const FULL_SIZE_ENV: &str = "OVERLAY_FULL_SIZE";
const FULL_SIZE_BINARIES: [&str; 4] = [
    "agent_memory",
    "overlay-node random_input",
    "overlay-parsers random_input",
    "overlay-simulation clusters",
];

/// Whether `--long` makes `test` run longer. The test may be in a submodule.
pub fn is_lengthened(binary: &str, test: &str) -> bool {
    if FULL_SIZE_BINARIES.contains(&binary) {
        return true;
    }
    LONG_RUN_ENV.iter().any(|(.., name)| {
        let (module, function) = name.split_once("::").unwrap_or((name, ""));
        test.starts_with(module) && test.contains(function)
    })
}

impl Arguments {
    /// Whether only the [basic tests](super::basic) run.
    pub(super) fn is_basic(&self) -> bool {
        let selects_tests =
            self.full || self.long || self.shard.is_some() || !self.filters.is_empty();
        let selects_kernels = self.kernel.is_some() || self.all_kernels || self.quick || self.qemu;
        !(selects_tests || selects_kernels || self.release || self.save_costs)
    }

    /// Whether the run shares the demo's unoptimized build.
    pub(super) fn uses_quick_build(&self) -> bool {
        self.is_basic() && std::env::var_os(FULL_BUILD_ENV).is_none()
    }

    pub(super) fn kernel_matrix(&self) -> KernelMatrix<'static> {
        KernelMatrix {
            kernels: self.kernel.unwrap_or(vm::KernelChoice::All).kernels(),
            all_kernels: self.all_kernels,
            quick: self.quick,
            qemu: self.qemu,
        }
    }

    /// Returns the variables that set the seed and the length of tests.
    pub(super) fn test_variables(&self) -> Vec<(&'static str, OsString)> {
        let lengths = LONG_RUN_ENV.into_iter().filter_map(|(name, length, _)| {
            let value = std::env::var_os(name).or_else(|| self.long.then(|| length.into()));
            Some((name, value?))
        });
        let size = self.long.then(|| (FULL_SIZE_ENV, "1".into()));
        lengths
            .chain(size)
            .chain([(SEED_ENV, seed().into())])
            .collect()
    }

    /// Describes the options that affect a test's result. `--resume` requires the same values.
    pub(super) fn result_options(&self) -> String {
        let flags = (
            self.long,
            self.release,
            self.no_retry,
            self.busy,
            self.uses_quick_build(),
        );
        format!("{flags:?} {:?}", self.test_variables())
    }
}

/// Limits the timeout to a value that cannot overflow a deadline.
fn parse_timeout(text: &str) -> Result<u64, &'static str> {
    match text.parse::<u64>() {
        Ok(0) => Ok(u32::MAX.into()),
        Ok(seconds) => Ok(seconds.min(u32::MAX.into())),
        Err(_) => Err("expected a number of seconds"),
    }
}

fn parse_jobs(text: &str) -> Result<NonZero<usize>, &'static str> {
    text.parse().map_err(|_| "expected a number of at least 1")
}

/// Returns the property test seed from the environment, or else a fixed seed. With a random seed, a
/// change could fail on an unrelated input that no earlier run had tried.
pub fn seed() -> String {
    const CARGO_CONFIG: &str = include_str!("../../../.cargo/config.toml");
    std::env::var(SEED_ENV).unwrap_or_else(|_| {
        let mut lines = CARGO_CONFIG.lines();
        let seed = lines.find_map(|line| line.strip_prefix(SEED_ENV)?.split('"').nth(1));
        seed.expect(".cargo/config.toml sets the seed").to_owned()
    })
}

pub fn is_ci() -> bool {
    std::env::var("CI").is_ok_and(|ci| ci == "true")
}

#[cfg(test)]
pub mod testing {
    use clap::{Args as _, FromArgMatches as _};

    use super::Arguments;

    pub fn parse(line: &str) -> Result<Arguments, clap::Error> {
        let command = Arguments::augment_args(clap::Command::new("test").no_binary_name(true));
        Arguments::from_arg_matches(&command.try_get_matches_from(line.split_whitespace())?)
    }
}

#[cfg(test)]
mod tests {
    use super::super::targets::TESTS_CRATE;
    use super::super::targets::testing::{assert_exists, workspace_targets};
    use super::testing::parse;
    use super::*;

    #[test]
    fn options_that_choose_tests_or_kernels_imply_the_full_run() {
        let is_basic = |line| testing::parse(line).unwrap().is_basic();
        assert!(is_basic("") && is_basic("--resume --list --no-retry --no-fail-fast -j2 --busy"));
        for option in
            "--full a --long --shard=1/2 --kernel=all --all-kernels --quick --qemu --release"
                .split(' ')
        {
            assert!(!is_basic(option), "{option}");
        }
    }

    #[test]
    fn tests_that_long_runs_lengthen_exist() {
        LONG_RUN_ENV
            .iter()
            .for_each(|(.., name)| assert_exists(name));
        let targets = workspace_targets();
        for binary in FULL_SIZE_BINARIES {
            let (package, name) = binary.split_once(' ').unwrap_or((TESTS_CRATE, binary));
            let exists = targets
                .iter()
                .any(|it| it.package == package && it.name == name);
            assert!(exists, "`{binary}` does not exist");
        }
    }

    #[test]
    fn zero_and_huge_timeouts_mean_no_limit() {
        for line in ["--timeout 0", "--timeout 18446744073709551615"] {
            assert_eq!(parse(line).unwrap().timeout, u64::from(u32::MAX));
        }
    }

    #[test]
    fn resume_depends_on_how_tests_run_and_not_on_their_selection() {
        let options = |line| parse(line).unwrap().result_options();
        assert_eq!(
            options("--long"),
            options("--long a b --shard 1/2 --jobs 3 --resume")
        );
        for other in ["", "--long --release", "--long --no-retry", "--long --busy"] {
            assert_ne!(options("--long"), options(other));
        }
    }
}
