//! `cargo xtask test`: builds the tests, and runs each one on the host or in the guests that it
//! requires.

mod binaries;
mod change;
mod cpu_load;
mod downloads;
#[cfg(test)]
mod embedded_paths;
mod environments;
mod history;
mod host;
mod images;
#[cfg(test)]
mod layers;
mod order;
mod outcome;
mod packages;
mod pool;
mod queue;
mod reporter;
mod retry;
mod skipped;
mod stopwatch;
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

use self::cpu_load::CpuLoad;
pub use self::downloads::fetch_for_tests;
use self::environments::{HostCapabilities, KernelMatrix, TestEnvironment, counts_instructions};
use self::history::{LastRun, TestHistory};
use self::order::Keywords;
use self::reporter::Reporter;
use self::skipped::{SkipReason, Skipped};
use self::stopwatch::Stopwatch;
use self::summary::Summary;
use self::targets::{Selection, TESTS_CRATE, TestTarget};
use self::task::Task;
use crate::workspace::Workspace;
use crate::{
    bpf, command, conda, deno, docker, etcd, kubernetes, previous_release, promtool, tools, ui,
    user, vm,
};

/// The test module that needs the BPF object with logging enabled.
const LOG_MODULE: &str = "plain_log";

/// The test modules that are skipped if the previous release is unavailable.
const UPGRADE_MODULES: [&str; 4] = [
    "vm_netkit",
    "encrypted_releases",
    "plain_releases",
    PACKAGE_MODULE,
];
/// The test modules that use the previous release if it is available.
const PREVIOUS_RELEASE_MODULES: [&str; 6] = [
    "plain_replies",
    UPGRADE_MODULES[0],
    UPGRADE_MODULES[1],
    UPGRADE_MODULES[2],
    UPGRADE_MODULES[3],
    "encrypted_cluster",
];

/// The test module for the fallback to ESP in UDP. One of its `--long` tests needs the previous
/// release.
const FALLBACK_MODULE: &str = "encrypted_fallback";

/// The test module that installs the Debian package.
const PACKAGE_MODULE: &str = "plain_package";
/// The test modules that run the CNI plugin `ovl`.
const CNI_MODULES: [&str; 11] = [
    "plain_cni_runtimes",
    "plain_child_processes",
    "plain_large_ruleset",
    "plain_port_ranges",
    "plain_replies",
    "plain_sysctls",
    "encrypted_uninstall",
    "docker_and_cni",
    "plain_cni",
    CHAINED_CNI_MODULE,
    PACKAGE_MODULE,
];
/// The test module that runs the standard CNI plugins, which are unpacked with the Docker daemons.
const CHAINED_CNI_MODULE: &str = "plain_chained_cni";

/// The test module that inspects the container image.
const IMAGE_MODULE: &str = "plain_image";
/// The test module that runs the arm64 image in emulated guests. All of its tests need `--long`.
const ARM64_MODULE: &str = "arm64_image";

/// The test module that validates metrics with `promtool`.
const METRICS_MODULE: &str = "plain_metrics";

/// The test modules that run etcd.
const ETCD_MODULES: [&str; 4] = [
    "plain_stored_state",
    "plain_etcd",
    "encrypted_etcd",
    "plain_releases",
];

/// The test module that needs a newer `nft` than Debian 12 has.
const NFTABLES_MODULE: &str = "plain_nftables";

/// The test module for the web UI, which runs a browser and lints the scripts.
const WEB_UI_MODULE: &str = "plain_web";

/// The only web UI test that needs `deno` from conda-forge.
const DENO_TEST: &str = "plain_web::web_ui_scripts_pass_format_lint_and_type_checks";

/// The test module that migrates from a WireGuard mesh. Its `--long` test also needs Docker.
const WIREGUARD_MODULE: &str = "encrypted_from_wireguard";

/// The test module that runs over each kind of underlay device.
const UNDERLAYS_MODULE: &str = "encrypted_underlays";

/// Test modules whose names contain this word need the Docker daemons.
const DOCKER_KEYWORD: &str = "docker";

/// Test modules whose names contain this word need Kubernetes.
const KUBERNETES_KEYWORD: &str = "kubernetes";
/// The test module that needs the upstream end-to-end suite. It has only `--long` tests.
const KUBERNETES_SUITE_MODULE: &str = "plain_kubernetes_suite";
/// The test module that needs the previous release's image. It has only `--long` tests.
const KUBERNETES_UPGRADE_MODULE: &str = "plain_kubernetes_upgrade";

/// The test module that lints the Ansible role.
const ANSIBLE_MODULE: &str = "plain_ansible";
/// The test module that needs the previous release's package. It has only `--long` tests.
const ANSIBLE_UPGRADE_MODULE: &str = "plain_ansible_upgrade";
/// The test modules whose `--long` tests run the Ansible role.
const PLAYBOOK_MODULES: [&str; 3] = [ANSIBLE_MODULE, ANSIBLE_UPGRADE_MODULE, "encrypted_ansible"];

/// The crate whose doctests are run.
const DOCTEST_CRATE: &str = "overlay-ebpf";

/// Arguments of `test`.
#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Run only tests whose name contains this string. If it matches module names in the `tests`
    /// crate, run all tests in those modules
    filter: Option<String>,
    /// VM kernels to test on
    #[arg(long, value_enum, default_value_t = vm::KernelChoice::All, value_name = "VERSION")]
    kernel: vm::KernelChoice,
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
    /// Run the test clusters with an optimized agent, for measurements. Packages and images still
    /// contain the debug build
    #[arg(long, requires = "filter")]
    release: bool,
    /// Timeout for each run of a test binary
    #[arg(long, default_value_t = 2400, value_name = "SECONDS")]
    timeout: u64,
}

/// The environment variable that passes the path of the previous release's `overlay` binary to
/// tests.
const PREVIOUS_BIN_ENV: &str = "OVERLAY_PREVIOUS_BIN";

/// The environment variable that seeds the property tests.
const SEED_ENV: &str = "PROPTEST_RNG_SEED";

/// The environment variables that control how long some tests run, with the values that `--long`
/// sets.
const LONG_RUN_ENV: [(&str, &str); 4] = [
    ("OVERLAY_ROTATIONS", "10"),
    ("OVERLAY_EVENTS", "all"),
    ("OVERLAY_FLOOD_SECONDS", "180"),
    ("OVERLAY_SOAK_MINUTES", "30"),
];

/// The configuration that all tasks of a test run share.
struct RunContext {
    workspace: Workspace,
    /// The path of the previous release's `overlay` binary, if it was built.
    previous_binary: Option<PathBuf>,
    /// The paths of external test dependencies, such as Docker daemons and packages. Each is paired
    /// with the environment variable that passes it to tests.
    dependencies: Vec<(&'static str, PathBuf)>,
    /// The variables of [`LONG_RUN_ENV`] that the user or `--long` has set.
    length_overrides: Vec<(&'static str, OsString)>,
    seed: String,
    long: bool,
    release: bool,
    no_fail_fast: bool,
    timeout: Duration,
}

impl RunContext {
    /// Returns the environment variables for the test process of `task`.
    fn environment(&self, task: &Task) -> Vec<(&'static str, OsString)> {
        let workspace = &self.workspace;
        let mut environment: Vec<(&str, OsString)> = vec![
            ("CARGO_MANIFEST_DIR", task.binary.directory.clone().into()),
            ("OVERLAY_BIN", workspace.overlay_binary(self.release).into()),
            ("OVERLAY_LOG_OBJECT", workspace.log_object().into()),
            ("RUST_BACKTRACE", "1".into()),
            (SEED_ENV, self.seed.clone().into()),
        ];
        let previous = self.previous_binary.iter();
        environment.extend(previous.map(|previous| (PREVIOUS_BIN_ENV, previous.into())));
        let fetched = self.dependencies.iter();
        environment.extend(fetched.map(|(name, path)| (*name, path.into())));
        if counts_instructions(&task.binary.name) {
            environment.push(("OVERLAY_COUNTED", "1".into()));
        }
        if self.release {
            environment.push(("OVERLAY_OPTIMIZED", "1".into()));
        }
        environment.extend(self.length_overrides.iter().cloned());
        environment
    }

    /// Returns the directory in which the logs of failed tests are saved.
    fn log_dir(&self) -> PathBuf {
        self.workspace.cache_dir().join("logs")
    }
}

/// Runs the selected tests, prints the summary and returns the exit status.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let mut stopwatch = Stopwatch::start();
    let filter = arguments.filter.as_deref();
    let Selection {
        mut targets,
        test_filter,
    } = targets::select(targets::discover(workspace)?, filter);
    if targets.is_empty() {
        bail!("no test name contains `{}`", filter.unwrap_or_default());
    }
    let root = user::is_root();
    if root && targets.iter().any(|target| target.package == TESTS_CRATE) {
        // Install the tools before the IPsec check, which runs `ip`.
        tools::ensure(workspace, tools::NETWORK_TOOLS)?;
    }
    let host = HostCapabilities::detect(root);
    let unbuilt = unbuilt_kernels(workspace)?;
    let matrix = KernelMatrix {
        kernels: arguments.kernel.kernels(),
        all_kernels: arguments.all_kernels,
        quick: arguments.quick,
        long: arguments.long,
        qemu: arguments.qemu,
        unbuilt: &unbuilt,
    };
    let envs = |target: &TestTarget| match target.package.as_str() {
        TESTS_CRATE => environments::for_module(&target.name, &host, matrix),
        _ => vec![TestEnvironment::Host],
    };
    let has_conda = conda::is_available();
    let mut skipped = Skipped::default();
    targets.retain(|target| {
        let reason = if envs(target).is_empty() {
            SkipReason::Root
        } else if !has_conda && target.name.contains(KUBERNETES_KEYWORD) {
            SkipReason::Micromamba
        } else {
            return true;
        };
        skipped.add(reason, &target.name);
        false
    });
    print_plan(&targets, envs);

    if arguments.kernel == vm::KernelChoice::Newest && root && !arguments.qemu {
        vm::update_user_mode_kernel(workspace, vm::Kernel::Newest)?;
    }
    let is_full_run = filter.is_none() && root;
    build_bpf_if_needed(workspace, &targets, root)?;
    let binaries = if is_full_run {
        // Download the test dependencies while the tests compile.
        thread::scope(|scope| {
            let fetched = scope.spawn(|| fetch_for_tests(workspace));
            let built = binaries::build_all(workspace, &targets)?;
            fetched
                .join()
                .map_err(|_| anyhow!("the download thread panicked"))??;
            Ok::<_, anyhow::Error>(built)
        })?
    } else {
        binaries::build_selected(workspace, &targets)?
    };
    let run = prepare_context(workspace, arguments, &targets)?;
    if filter.is_none() {
        command::run(&mut binaries::doctest_command(workspace, DOCTEST_CRATE))?;
    }

    let mut tasks = Vec::new();
    let mut listed = BTreeSet::new();
    for (target, binary) in targets.iter().zip(&binaries) {
        let is_upgrade = UPGRADE_MODULES.contains(&target.name.as_str())
            || (run.long && target.name == KUBERNETES_UPGRADE_MODULE)
            || (run.long && target.name == ANSIBLE_UPGRADE_MODULE);
        if is_upgrade && run.previous_binary.is_none() {
            skipped.add(SkipReason::PreviousRelease, &target.name);
            continue;
        }
        if listed.is_empty() && binary.prefix.is_some() {
            listed = task::list_tests(binary, run.long)?;
        }
        for env in envs(target) {
            let runs = task::for_binary(binary, env, test_filter.as_deref(), &listed).into_iter();
            tasks.extend(
                runs.filter(|task| {
                    environments::should_run(&target.name, &task.name(), env, matrix)
                }),
            );
        }
    }
    if !has_conda
        && tasks
            .extract_if(.., |task| task.name() == DENO_TEST)
            .count()
            > 0
    {
        skipped.add(SkipReason::Micromamba, DENO_TEST);
    }
    prepare_kernels(workspace, &tasks)?;
    stopwatch.lap("building");

    let history_path = workspace.store.root().join("tests.json");
    let mut history = TestHistory::load(&history_path);
    sort_tasks(workspace, &mut tasks, &targets, &history);

    let cpu_load = arguments.busy.map(|loops| match loops {
        0 => CpuLoad::start(thread::available_parallelism().map_or(1, usize::from)),
        loops => CpuLoad::start(loops),
    });
    let run = Arc::new(run);
    let reporter = pool::run(&run, tasks);
    drop(cpu_load);
    stopwatch.lap("tests");
    record_history(&mut history, &reporter);
    if let Err(error) = history.save(&history_path) {
        ui::warn(format_args!("{error:#}"));
    }
    Ok(summary::print(
        &reporter,
        &Summary {
            skipped,
            seed: &run.seed,
            time: stopwatch.to_string(),
            is_ci: std::env::var("CI").is_ok_and(|ci| ci == "true"),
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

/// Downloads or builds the kernels of `tasks`. A build in the middle of the run would make other
/// tests time out.
fn prepare_kernels(workspace: &Workspace, tasks: &[Task]) -> Result<()> {
    let envs: BTreeSet<TestEnvironment> = tasks.iter().map(|task| task.env).collect();
    for env in envs {
        match env {
            TestEnvironment::Guest(vm::Flavour::UserMode, kernel) => {
                drop(vm::user_mode_kernel(workspace, kernel)?)
            }
            TestEnvironment::Guest(vm::Flavour::Debian, kernel) => {
                drop(vm::fetch(workspace, kernel)?)
            }
            TestEnvironment::Host => {}
        }
    }
    Ok(())
}

/// Builds or downloads the dependencies of the selected `targets`, and returns the shared
/// configuration for the run.
fn prepare_context(
    workspace: &Workspace,
    arguments: &Arguments,
    targets: &[TestTarget],
) -> Result<RunContext> {
    let is_selected = |names: &[&str]| targets.iter().any(|t| names.contains(&t.name.as_str()));
    if arguments.release {
        let options = crate::build::Options {
            release: true,
            log: false,
        };
        crate::build::run(workspace, options)?;
    }
    if is_selected(&[LOG_MODULE]) {
        bpf::build_log_object(workspace)?;
    }
    if is_selected(&CNI_MODULES) {
        crate::build::plugin(workspace, false)?;
    }
    let needs_previous_image = arguments.long && is_selected(&[KUBERNETES_UPGRADE_MODULE]);
    let needs_previous = needs_previous_image
        || (arguments.long && is_selected(&[ANSIBLE_UPGRADE_MODULE, FALLBACK_MODULE]))
        || is_selected(&PREVIOUS_RELEASE_MODULES);
    let previous_binary = match needs_previous {
        true => previous_release::build(workspace)?,
        false => None,
    };
    if is_selected(&[UNDERLAYS_MODULE]) {
        tools::ensure(workspace, tools::UNDERLAY_TOOLS)?;
    }
    let needs_wireguard = arguments.long && is_selected(&[WIREGUARD_MODULE]);
    if needs_wireguard {
        tools::ensure(workspace, tools::WIREGUARD_TOOLS)?;
    }
    let needs_docker = needs_wireguard || targets.iter().any(|t| t.name.contains(DOCKER_KEYWORD));
    let mut dependencies = match needs_docker || is_selected(&[CHAINED_CNI_MODULE]) {
        true => docker::fetch(workspace)?,
        false => Vec::new(),
    };
    if let Some(previous_binary) = previous_binary
        .as_deref()
        .filter(|_| is_selected(&[PACKAGE_MODULE]))
    {
        let overlay = workspace.overlay_binary(false);
        dependencies.extend(packages::prepare(workspace, &overlay, previous_binary)?);
    }
    if targets.iter().any(|t| t.name.contains(KUBERNETES_KEYWORD)) {
        dependencies.extend(kubernetes::prepare(
            workspace,
            arguments.long && is_selected(&[KUBERNETES_SUITE_MODULE]),
        )?);
    }
    if let Some(overlay) = previous_binary.as_deref().filter(|_| needs_previous_image) {
        dependencies.push(kubernetes::prepare_previous(workspace, overlay)?);
    }
    if is_selected(&[ANSIBLE_MODULE]) {
        tools::ensure(workspace, tools::ANSIBLE_TOOLS)?;
    }
    if arguments.long && is_selected(&PLAYBOOK_MODULES) {
        let previous = previous_binary.as_deref();
        dependencies.extend(packages::prepare_for_ansible(workspace, previous)?);
    }
    if is_selected(&[IMAGE_MODULE]) {
        dependencies.push(images::prepare_native(workspace)?);
    }
    if arguments.long && is_selected(&[ARM64_MODULE]) {
        dependencies.extend(images::prepare_arm64(workspace)?);
    }
    if is_selected(&[NFTABLES_MODULE]) {
        dependencies.push(("OVERLAY_NEWER_NFT", downloads::newer_nft(workspace)?));
    }
    if is_selected(&[METRICS_MODULE]) {
        dependencies.push((promtool::PATH_ENV, promtool::fetch(workspace)?));
    }
    if is_selected(&ETCD_MODULES) {
        dependencies.extend(etcd::fetch(workspace)?);
    }
    if is_selected(&[WEB_UI_MODULE]) {
        tools::ensure(workspace, tools::BROWSER_TOOLS)?;
        if conda::is_available() {
            dependencies.push((deno::PATH_ENV, deno::fetch(workspace)?));
        }
    }
    let lengths = LONG_RUN_ENV.into_iter().filter_map(|(name, length)| {
        let from_env = std::env::var_os(name);
        Some((
            name,
            from_env.or_else(|| arguments.long.then(|| length.into()))?,
        ))
    });
    Ok(RunContext {
        workspace: workspace.clone(),
        previous_binary,
        dependencies,
        length_overrides: lengths.collect(),
        seed: seed(),
        long: arguments.long,
        release: arguments.release,
        no_fail_fast: arguments.no_fail_fast,
        timeout: Duration::from_secs(arguments.timeout),
    })
}

/// Returns the property test seed from the environment, or else a fixed seed. With a random seed, a
/// change could fail on an unrelated input that no earlier run had tried.
fn seed() -> String {
    std::env::var(SEED_ENV).unwrap_or_else(|_| "1".to_owned())
}

/// Sorts the tasks so that previously failed tests run first, then tests related to recent changes,
/// then the slowest tests.
fn sort_tasks(
    workspace: &Workspace,
    tasks: &mut [Task],
    targets: &[TestTarget],
    history: &TestHistory,
) {
    let changed = change::changed_files(&workspace.root);
    let keywords = Keywords::from_paths(changed.iter().map(String::as_str));
    let changed: BTreeSet<PathBuf> = changed
        .into_iter()
        .map(|file| workspace.root.join(file))
        .collect();
    let edited: BTreeSet<&str> = targets
        .iter()
        .filter(|target| target.module.is_some())
        .filter(|target| {
            targets::source_files(target)
                .iter()
                .any(|file| changed.contains(file))
        })
        .map(|target| target.name.as_str())
        .collect();
    order::sort(tasks, history, &keywords, |task| {
        edited.contains(task.binary.name.as_str())
    });
}

fn record_history(history: &mut TestHistory, reporter: &Reporter) {
    for done in reporter.finished() {
        let outcome = &done.result.last_attempt().outcome;
        history.insert(
            &reporter.tasks()[done.task],
            LastRun {
                seconds: outcome.duration.as_secs_f32(),
                failed: !outcome.is_success(),
            },
        );
    }
}

/// Prints which tests will run in which environments.
fn print_plan(targets: &[TestTarget], envs: impl Fn(&TestTarget) -> Vec<TestEnvironment>) {
    let mut lines: Vec<(Vec<TestEnvironment>, Vec<&str>)> = Vec::new();
    for target in targets {
        let envs = envs(target);
        let name = match target.package.as_str() {
            TESTS_CRATE => target.name.as_str(),
            package => package,
        };
        match lines.iter_mut().find(|(known, _)| *known == envs) {
            Some((_, names)) if names.contains(&name) => {}
            Some((_, names)) => names.push(name),
            None => lines.push((envs, vec![name])),
        }
    }
    ui::step("test plan");
    for (envs, names) in lines {
        let envs: Vec<String> = envs.iter().map(TestEnvironment::to_string).collect();
        ui::note(format_args!("{}: {}", envs.join(" and "), names.join(", ")));
    }
}

/// Builds the BPF programs if `targets` includes tests of the `tests` crate and xtask runs as root.
fn build_bpf_if_needed(workspace: &Workspace, targets: &[TestTarget], root: bool) -> Result<()> {
    if targets.iter().all(|target| target.package != TESTS_CRATE) {
        return Ok(());
    }
    if !root {
        // Every test that needs the BPF programs also needs root, so the build can be skipped.
        ui::warn("not running as root: skipping the tests that need kernel privileges or a VM");
        return Ok(());
    }
    bpf::build(workspace, false)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn test_named_as_needing_deno_exists() {
        let (module, name) = DENO_TEST.split_once("::").unwrap();
        let source = std::fs::read_to_string(format!("../tests/tests/{module}/mod.rs")).unwrap();
        assert!(source.contains(&format!("fn {name}(")), "{DENO_TEST}");
    }
}
