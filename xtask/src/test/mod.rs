//! The verb `test`: every test wherever it must hold.

mod binaries;
mod board;
mod busy;
mod change;
mod clock;
mod here;
mod history;
#[cfg(test)]
mod layers;
mod order;
mod outcome;
mod packages;
mod places;
mod pool;
mod queue;
mod second_look;
mod skipped;
mod summary;
mod targets;
mod task;
#[cfg(test)]
mod threat_model;

use std::collections::BTreeSet;
use std::ffi::OsString;
use std::path::PathBuf;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use anyhow::{Result, anyhow, bail};

use self::board::Board;
use self::busy::Busy;
use self::clock::Clock;
use self::history::{History, Past};
use self::order::Subjects;
pub use self::packages::debian;
use self::places::{Breadth, Machine, Place, counts};
use self::skipped::{Reason, Skipped};
use self::summary::Summary;
use self::targets::{Selection, TESTS, Target};
use self::task::Task;
use crate::workspace::Workspace;
use crate::{
    bpf, command, conda, deno, docker, kubernetes, previous_release, promtool, setup, ui, vm,
};

/// The test module that loads the programs with logging.
const LOG_TESTS: &str = "plain_log";

/// The test modules that do nothing without the release before this one.
const RELEASES: [&str; 4] = [
    "vm_netkit",
    "encrypted_releases",
    "plain_releases",
    WITH_PACKAGES,
];
/// Those that run it where it is there.
const WITH_PREVIOUS: [&str; 5] = [
    RELEASES[0],
    RELEASES[1],
    RELEASES[2],
    RELEASES[3],
    "encrypted_cluster",
];

/// The one that installs the Debian package.
const WITH_PACKAGES: &str = "plain_package";
/// Tests that run the plugin `ovl`.
const WITH_PLUGIN: [&str; 3] = ["docker_and_cni", "plain_cni", WITH_PACKAGES];

/// The test module that lets Prometheus judge.
const METRICS_TESTS: &str = "plain_metrics";

/// The test module of the page, which runs a browser and checks the scripts.
const PAGE_TESTS: &str = "plain_web";

/// The one test of that module that needs `deno` from conda-forge.
const DENO_TEST: &str = "plain_web::scripts_pass_format_lint_and_type_checks";

/// Part of the names of test modules that run Docker engines.
const WITH_ENGINES: &str = "docker";

/// The same for Kubernetes, and the module that runs its own suite.
const WITH_KUBERNETES: &str = "kubernetes";
const WITH_SUITE: &str = "plain_kubernetes_suite";

/// The crate whose documentation has examples that run.
const DOCUMENTED: &str = "overlay-ebpf";

/// Arguments of `test`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Run only tests whose name contains this string. If it matches module names in the `tests`
    /// crate, run all tests in those modules
    filter: Option<String>,
    /// VM kernels to test on
    #[arg(long, value_enum, default_value_t = vm::Choice::All, value_name = "VERSION")]
    kernel: vm::Choice,
    /// Run each test on every kernel that supports it, even if no difference is expected
    #[arg(long, conflicts_with = "quick")]
    all_kernels: bool,
    /// Run each test only once: on the running kernel if possible, otherwise on the newest VM
    /// kernel
    #[arg(long)]
    quick: bool,
    /// Use Debian's kernels in QEMU even for tests that can run in user-mode Linux (about ten times
    /// slower)
    #[arg(long)]
    qemu: bool,
    /// Continue after a test fails
    #[arg(long)]
    no_fail_fast: bool,
    /// Add CPU load during the run to find timing-sensitive tests. Starts LOOPS busy loops, or one
    /// per CPU if no value is given
    #[arg(long, value_name = "LOOPS", num_args = 0..=1, require_equals = true, default_missing_value = "0")]
    busy: Option<usize>,
    /// Run the selected tests at full length, including long tests that are skipped by default,
    /// such as many key rotations and every fault during a rotation
    #[arg(long, requires = "filter")]
    long: bool,
    /// Timeout for each run of a test binary
    #[arg(long, default_value_t = 2400, value_name = "SECONDS")]
    timeout: u64,
}

/// Names the `overlay` of the release before this one to tests.
const PREVIOUS: &str = "OVERLAY_PREVIOUS_BIN";

/// What the random choices of property tests follow from.
const SEED: &str = "PROPTEST_RNG_SEED";

/// How much some tests do, and what `--long` makes of it.
const LENGTHS: [(&str, &str); 4] = [
    ("OVERLAY_ROTATIONS", "10"),
    ("OVERLAY_EVENTS", "all"),
    ("OVERLAY_FLOOD_SECONDS", "180"),
    ("OVERLAY_SOAK_MINUTES", "30"),
];

/// What every test program is run with.
struct Run {
    workspace: Workspace,
    /// The `overlay` of the release before this one.
    previous: Option<PathBuf>,
    /// Docker engines, packages and other programs, each by the variable that names it.
    fetched: Vec<(&'static str, PathBuf)>,
    /// Those of [`LENGTHS`] that differ from what the tests do by themselves.
    lengths: Vec<(&'static str, OsString)>,
    seed: String,
    long: bool,
    no_fail_fast: bool,
    timeout: Duration,
}

impl Run {
    /// What a task finds in its environment.
    fn environment(&self, task: &Task) -> Vec<(&'static str, OsString)> {
        let workspace = &self.workspace;
        let mut environment: Vec<(&str, OsString)> = vec![
            ("CARGO_MANIFEST_DIR", task.binary.directory.clone().into()),
            ("OVERLAY_BIN", workspace.overlay_binary(false).into()),
            ("OVERLAY_LOG_OBJECT", workspace.log_object().into()),
            ("RUST_BACKTRACE", "1".into()),
            (SEED, self.seed.clone().into()),
        ];
        let previous = self.previous.iter();
        environment.extend(previous.map(|previous| (PREVIOUS, previous.into())));
        let fetched = self.fetched.iter();
        environment.extend(fetched.map(|(name, path)| (*name, path.into())));
        if counts(&task.binary.name) {
            environment.push(("OVERLAY_COUNTED", "1".into()));
        }
        environment.extend(self.lengths.iter().cloned());
        environment
    }

    /// Where logs of failed tests are kept.
    fn logs(&self) -> PathBuf {
        self.workspace.cache_dir().join("logs")
    }
}

/// Runs everything and prints the summary; returns the exit status.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let mut clock = Clock::start();
    let filter = arguments.filter.as_deref();
    let Selection { mut targets, tests } = targets::select(targets::all(workspace)?, filter);
    if targets.is_empty() {
        bail!("no test name contains `{}`", filter.unwrap_or_default());
    }
    let root = setup::is_root();
    if root && targets.iter().any(|target| target.package == TESTS) {
        // Before the IPsec check, which runs `ip`.
        setup::ensure(workspace, setup::NETWORK_TOOLS)?;
    }
    let machine = Machine::look(root);
    let unbuilt = unbuilt_kernels(workspace)?;
    let breadth = Breadth {
        kernels: arguments.kernel.kernels(),
        all_kernels: arguments.all_kernels,
        quick: arguments.quick,
        qemu: arguments.qemu,
        unbuilt: &unbuilt,
    };
    let places = |target: &Target| match target.package.as_str() {
        TESTS => places::of(&target.name, &machine, breadth),
        _ => vec![Place::Here],
    };
    let has_conda = conda::is_available();
    let mut skipped = Skipped::default();
    targets.retain(|target| {
        let reason = if places(target).is_empty() {
            Reason::Root
        } else if !has_conda && target.name.contains(WITH_KUBERNETES) {
            Reason::Micromamba
        } else {
            return true;
        };
        skipped.add(reason, &target.name);
        false
    });
    announce(&targets, places);

    if arguments.kernel == vm::Choice::Newest && root && !arguments.qemu {
        vm::update_user_mode_kernel(workspace, vm::Kernel::Newest)?;
    }
    let whole = filter.is_none() && root;
    prepare(workspace, &targets, root)?;
    let binaries = if whole {
        // The network is waited for while processors compile.
        thread::scope(|scope| {
            let fetched = scope.spawn(|| setup::fetch_for_tests(workspace));
            let built = binaries::build_all(workspace, &targets)?;
            fetched
                .join()
                .map_err(|_| anyhow!("the download thread panicked"))??;
            Ok::<_, anyhow::Error>(built)
        })?
    } else {
        binaries::build_some(workspace, &targets)?
    };
    let run = equip(workspace, arguments, &targets)?;
    if filter.is_none() {
        command::run(&mut binaries::documentation_tests(workspace, DOCUMENTED))?;
    }

    let mut tasks = Vec::new();
    let mut listed = BTreeSet::new();
    for (target, binary) in targets.iter().zip(&binaries) {
        if RELEASES.contains(&target.name.as_str()) && run.previous.is_none() {
            skipped.add(Reason::PreviousRelease, &target.name);
            continue;
        }
        if listed.is_empty() && binary.prefix.is_some() {
            listed = task::list(binary, run.long)?;
        }
        for place in places(target) {
            let runs = task::of(binary, place, tests.as_deref(), &listed).into_iter();
            tasks.extend(
                runs.filter(|task| places::runs(&target.name, &task.name(), place, breadth)),
            );
        }
    }
    if !has_conda
        && tasks
            .extract_if(.., |task| task.name() == DENO_TEST)
            .count()
            > 0
    {
        skipped.add(Reason::Micromamba, DENO_TEST);
    }
    prepare_kernels(workspace, &tasks)?;
    clock.lap("building");

    let memory = workspace.store.root().join("tests.json");
    let mut history = History::load(&memory);
    in_order(workspace, &mut tasks, &targets, &history);

    let busy = arguments.busy.map(|loops| match loops {
        0 => Busy::start(thread::available_parallelism().map_or(1, usize::from)),
        loops => Busy::start(loops),
    });
    let run = Arc::new(run);
    let board = pool::run(&run, tasks);
    drop(busy);
    clock.lap("tests");
    remember(&mut history, &board);
    if let Err(error) = history.save(&memory) {
        ui::warn(format_args!("{error:#}"));
    }
    Ok(summary::print(
        &board,
        &Summary {
            skipped,
            seed: &run.seed,
            time: clock.to_string(),
            is_pipeline: std::env::var("CI").is_ok_and(|ci| ci == "true"),
        },
    ))
}

/// The user-mode kernels that a test run would have to build before it can use them.
fn unbuilt_kernels(workspace: &Workspace) -> Result<Vec<vm::Kernel>> {
    let mut unbuilt = Vec::new();
    for kernel in vm::Kernel::ALL.into_iter().chain([vm::Kernel::Newest]) {
        if !vm::has_user_mode_kernel(workspace, kernel)? {
            unbuilt.push(kernel);
        }
    }
    Ok(unbuilt)
}

/// Downloads or builds the kernels of `tasks`. A build in the middle of the run would make other tests time out.
fn prepare_kernels(workspace: &Workspace, tasks: &[Task]) -> Result<()> {
    let places: BTreeSet<Place> = tasks.iter().map(|task| task.place).collect();
    for place in places {
        match place {
            Place::Guest(vm::Flavour::UserMode, kernel) => {
                drop(vm::user_mode_kernel(workspace, kernel)?)
            }
            Place::Guest(vm::Flavour::Debian, kernel) => drop(vm::fetch(workspace, kernel)?),
            Place::Here => {}
        }
    }
    Ok(())
}

/// Gets what these tests run besides this release.
fn equip(workspace: &Workspace, arguments: &Arguments, targets: &[Target]) -> Result<Run> {
    let named = |names: &[&str]| targets.iter().any(|t| names.contains(&t.name.as_str()));
    if named(&[LOG_TESTS]) {
        bpf::build_log_object(workspace)?;
    }
    if named(&WITH_PLUGIN) {
        crate::build::plugin(workspace, false)?;
    }
    let previous = match named(&WITH_PREVIOUS) {
        true => previous_release::build(workspace)?,
        false => None,
    };
    let mut fetched = match targets.iter().any(|t| t.name.contains(WITH_ENGINES)) {
        true => docker::fetch(workspace)?,
        false => Vec::new(),
    };
    if let Some(previous) = previous.as_deref().filter(|_| named(&[WITH_PACKAGES])) {
        let overlay = workspace.overlay_binary(false);
        fetched.extend(packages::make(workspace, &overlay, previous)?);
    }
    if targets.iter().any(|t| t.name.contains(WITH_KUBERNETES)) {
        fetched.extend(kubernetes::prepare(workspace, named(&[WITH_SUITE]))?);
    }
    if named(&[METRICS_TESTS]) {
        fetched.push((promtool::PATH_ENV, promtool::fetch(workspace)?));
    }
    if named(&[PAGE_TESTS]) {
        setup::ensure(workspace, setup::BROWSER_TOOLS)?;
        if conda::is_available() {
            fetched.push((deno::PATH_ENV, deno::fetch(workspace)?));
        }
    }
    let lengths = LENGTHS.into_iter().filter_map(|(name, length)| {
        let asked = std::env::var_os(name);
        Some((
            name,
            asked.or_else(|| arguments.long.then(|| length.into()))?,
        ))
    });
    Ok(Run {
        workspace: workspace.clone(),
        previous,
        fetched,
        lengths: lengths.collect(),
        seed: seed(),
        long: arguments.long,
        no_fail_fast: arguments.no_fail_fast,
        timeout: Duration::from_secs(arguments.timeout),
    })
}

/// The one that was asked for, or the same in each run: a change is not to fail for a choice that no run before it made.
fn seed() -> String {
    std::env::var(SEED).unwrap_or_else(|_| "1".to_owned())
}

/// What failed last, what the work at hand touches and what takes long comes first.
fn in_order(workspace: &Workspace, tasks: &mut [Task], targets: &[Target], history: &History) {
    let changed = change::files(&workspace.root);
    let subjects = Subjects::of(changed.iter().map(String::as_str));
    let changed: BTreeSet<PathBuf> = changed
        .into_iter()
        .map(|file| workspace.root.join(file))
        .collect();
    let edited: BTreeSet<&str> = targets
        .iter()
        .filter(|target| target.module.is_some())
        .filter(|target| {
            targets::sources(target)
                .iter()
                .any(|file| changed.contains(file))
        })
        .map(|target| target.name.as_str())
        .collect();
    order::sort(tasks, history, &subjects, |task| {
        edited.contains(task.binary.name.as_str())
    });
}

fn remember(history: &mut History, board: &Board) {
    for done in board.done() {
        let outcome = &done.ended.last().outcome;
        history.add(
            &board.tasks()[done.task],
            Past {
                seconds: outcome.took.as_secs_f32(),
                failed: !outcome.is_good(),
            },
        );
    }
}

/// Says what will run, and where, before anything is built.
fn announce(targets: &[Target], places: impl Fn(&Target) -> Vec<Place>) {
    let mut lines: Vec<(Vec<Place>, Vec<&str>)> = Vec::new();
    for target in targets {
        let places = places(target);
        let name = match target.package.as_str() {
            TESTS => target.name.as_str(),
            package => package,
        };
        match lines.iter_mut().find(|(known, _)| *known == places) {
            Some((_, names)) if names.contains(&name) => {}
            Some((_, names)) => names.push(name),
            None => lines.push((places, vec![name])),
        }
    }
    ui::step("test plan");
    for (places, names) in lines {
        let places: Vec<String> = places.iter().map(Place::to_string).collect();
        ui::note(format_args!(
            "{}: {}",
            places.join(" and "),
            names.join(", ")
        ));
    }
}

/// Builds the BPF programs if these tests run the agent.
fn prepare(workspace: &Workspace, targets: &[Target], root: bool) -> Result<()> {
    if targets.iter().all(|target| target.package != TESTS) {
        return Ok(());
    }
    if !root {
        // What needs the programs needs root too.
        ui::warn("not running as root: skipping the tests that need kernel privileges or a VM");
        return Ok(());
    }
    bpf::build(workspace, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_test_that_is_skipped_without_deno_exists() {
        let (module, name) = DENO_TEST.split_once("::").unwrap();
        let source = std::fs::read_to_string(format!("../tests/tests/{module}/mod.rs")).unwrap();
        assert!(source.contains(&format!("fn {name}(")), "{DENO_TEST}");
    }
}
