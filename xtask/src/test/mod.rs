//! `cargo xtask test`: builds the tests, and runs each one on the host or in the guests that it
//! requires.

mod admission;
mod affinity;
mod arguments;
mod basic;
mod binaries;
mod change;
mod context;
mod costs;
mod cpu_load;
mod cpu_time;
mod dependencies;
mod downloads;
#[cfg(test)]
mod embedded_paths;
mod environments;
mod host;
mod images;
mod journal;
mod kernels;
#[cfg(test)]
mod layers;
mod listing;
mod order;
mod outcome;
mod packages;
mod plan;
mod pool;
mod reporter;
mod retry;
mod shard;
mod skipped;
mod stopwatch;
mod summary;
mod targets;
mod task;
#[cfg(test)]
mod threat_model;
mod worker;

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::thread;

use anyhow::{Context as _, Result, anyhow, bail};

pub use self::arguments::Arguments;
use self::basic::BasicKernels;
use self::binaries::TestBinary;
use self::context::RunContext;
use self::costs::{Cost, Costs};
use self::cpu_load::CpuLoad;
use self::dependencies::{Paths, Prerequisites};
pub use self::downloads::{build_default_kernels, fetch_for_tests};
use self::environments::{HostCapabilities, TestEnvironment};
use self::journal::Journal;
use self::order::Keywords;
use self::plan::{Level, Plan, Planner};
use self::reporter::{FinishedTask, Reporter};
use self::skipped::SkipReason;
use self::stopwatch::Stopwatch;
use self::summary::Summary;
use self::targets::{Selection, TestTarget, has_end_to_end_tests};
use self::task::Task;
use crate::workspace::Workspace;
use crate::{
    bpf, build, command, conda, mirror, preflight, previous_release, toolchain, tools, ui, user, vm,
};

/// The crate whose doctests are run.
const DOCTEST_CRATE: &str = "overlay-ebpf";

/// Runs the selected tests, prints the summary and returns the exit status.
pub fn run(workspace: &Workspace, arguments: &Arguments) -> Result<i32> {
    let mut stopwatch = Stopwatch::start();
    let mut selection = targets::select(&targets::discover(workspace)?, &arguments.filters)?;
    let mut omissions = Vec::new();
    let level = if arguments.is_basic() {
        selection.retain(|target, _| basic::includes_target(target));
        let kernels = BasicKernels::detect(workspace)?;
        omissions.extend(kernels.guest_error.clone());
        omissions.push(basic::OMISSIONS.to_owned());
        Level::Basic(kernels)
    } else {
        Level::Full(check_host(workspace, arguments, &selection)?)
    };
    let journal = match Journal::open(workspace, &arguments.result_options()) {
        Err(error) if arguments.resume => return Err(error),
        journal => journal.unwrap_or_default(),
    };
    let Plan {
        mut tasks,
        skipped,
        resumed,
        ..
    } = build_and_plan(workspace, arguments, &level, &selection, &journal)?;
    let costs = Costs::load(&workspace.root)?;
    if arguments::is_ci() && !arguments.long && !arguments.save_costs {
        costs.check(&tasks)?;
    }
    sort_tasks(workspace, &mut tasks, &selection, &costs);
    if arguments.list {
        for task in &tasks {
            let alone = if task.is_exclusive { ", alone" } else { "" };
            ui::result(format_args!("{} ({}){alone}", task.name(), task.env));
        }
        skipped.notices().for_each(ui::note);
        return Ok(0);
    }
    let run = Arc::new(prepare(workspace, arguments, &tasks)?);
    omissions.extend(kernels::prepare(
        workspace,
        &mut tasks,
        arguments.kernel.is_none(),
    )?);
    print_plan(&tasks);
    stopwatch.lap("building");

    let cpu_load = arguments.busy.map(|loops| match loops {
        0 => CpuLoad::start(thread::available_parallelism().map_or(1, usize::from)),
        loops => CpuLoad::start(loops),
    });
    // Packaging uses only one CPU, so the first tests run at the same time.
    let reporter = thread::scope(|scope| {
        let tests = scope.spawn(|| pool::run(&run, tasks.clone(), &costs, &journal));
        let prepared = scope.spawn(|| prepare_dependencies(&run, &tasks)).join();
        run.dependencies.get_or_init(|| {
            prepared.unwrap_or_else(|_| Err(anyhow!("the packaging thread panicked")))
        });
        tests
            .join()
            .map_err(|_| anyhow!("the test scheduler panicked"))
    })?;
    drop(cpu_load);
    let _unused = std::fs::remove_dir_all(context::spare_programs(TestEnvironment::Host));
    if let Some(Err(error)) = run.dependencies.get() {
        bail!("{error:#}");
    }
    stopwatch.lap("tests");
    if arguments.save_costs {
        let is_complete =
            arguments.filters.is_empty() && skipped.is_empty() && omissions.is_empty();
        save_costs(workspace, &reporter, is_complete)?;
    }
    let summary = Summary {
        skipped,
        omissions,
        resumed,
        seed: &arguments::seed(),
        time: stopwatch.to_string(),
        is_ci: arguments::is_ci(),
    };
    Ok(summary::print(&reporter, &summary))
}

/// Checks what a full run needs from this machine, before anything is compiled.
fn check_host(
    workspace: &Workspace,
    arguments: &Arguments,
    selection: &Selection,
) -> Result<HostCapabilities> {
    let root = preflight::check_running_kernel().is_ok();
    if root && arguments.filters.is_empty() && !arguments.list {
        mirror::check_available().context("the full test run downloads Debian packages")?;
    }
    let runs_ip =
        |package: &str| has_end_to_end_tests(package) || package == targets::ORCHESTRATORS_CRATE;
    if root && selection.keys().any(|it| runs_ip(&it.package)) {
        // Install the tools before the IPsec check, which runs `ip`.
        tools::ensure(workspace, tools::NETWORK_TOOLS)?;
    }
    Ok(HostCapabilities::detect(root))
}

/// Builds the test binaries of `selection`, and turns their tests into tasks.
fn build_and_plan(
    workspace: &Workspace,
    arguments: &Arguments,
    level: &Level,
    selection: &Selection,
    journal: &Journal,
) -> Result<Plan> {
    let planner = Planner {
        arguments,
        level,
        matrix: arguments.kernel_matrix(),
        prerequisites: Prerequisites {
            bpf_toolchain: arguments::is_ci() || toolchain::is_installed(workspace),
            micromamba: conda::is_available(),
            previous_release: previous_release::is_available(workspace),
        },
        journal,
    };
    let (mut plan, mut targets) = (Plan::default(), Vec::new());
    for (target, filters) in selection {
        if has_end_to_end_tests(&target.package) && planner.environments(&target.name).is_empty() {
            let reason = match level {
                Level::Basic(kernels) if kernels.plain.is_some() => SkipReason::Guest,
                _ => SkipReason::Root,
            };
            plan.skipped.add(reason, &target.name);
            plan.used_filters.extend(filters.iter().cloned());
        } else {
            targets.push(target.clone());
        }
    }
    let mut listings = BTreeMap::new();
    for (target, binary) in targets
        .iter()
        .zip(build_tests(workspace, arguments, level, &targets)?)
    {
        if !listings.contains_key(&binary.path) {
            listings.insert(binary.path.clone(), listing::list(&binary)?);
        }
        planner.add(
            &mut plan,
            &binary,
            &listings[&binary.path],
            &selection[target],
        );
    }
    if let Some(filter) = arguments
        .filters
        .iter()
        .find(|it| !plan.used_filters.contains(*it))
    {
        let remedy = match arguments.long {
            true => "run a generator with `cargo test -- --ignored NAME`",
            false => "add --long for a long test",
        };
        bail!("`{filter}` selects no test: check the name, or {remedy}");
    }
    Ok(plan)
}

fn build_tests(
    workspace: &Workspace,
    arguments: &Arguments,
    level: &Level,
    targets: &[TestTarget],
) -> Result<Vec<TestBinary>> {
    if arguments.uses_quick_build() {
        bpf::embed_current(workspace)?;
        return binaries::build_quick(workspace, targets);
    }
    let root = match level {
        Level::Basic(kernels) => kernels.plain == Some(TestEnvironment::Host),
        Level::Full(host) => host.root,
    };
    build_bpf_if_needed(workspace, targets, root)?;
    if !root || !arguments.filters.is_empty() {
        return binaries::build_selected(workspace, targets);
    }
    if arguments.is_basic() || arguments.long || arguments.list || arguments.shard.is_some() {
        return binaries::build_all(workspace, targets);
    }
    // Downloads leave the CPUs idle, so they overlap with the build.
    thread::scope(|scope| {
        let fetched = scope.spawn(|| fetch_for_tests(workspace));
        let built = binaries::build_all(workspace, targets)?;
        fetched
            .join()
            .map_err(|_| anyhow!("the download thread panicked"))??;
        Ok(built)
    })
}

/// Builds the optimized agent for `--release`, and updates the kernel for `--kernel newest`.
fn prepare(workspace: &Workspace, arguments: &Arguments, tasks: &[Task]) -> Result<RunContext> {
    if arguments.release && tasks.iter().any(|it| it.binary.serial) {
        build::plugin(workspace, true)?;
        build::agent(
            workspace,
            build::Options {
                release: true,
                log: false,
            },
        )?;
    }
    if arguments.kernel == Some(vm::KernelChoice::Newest) && user::is_root() && !arguments.qemu {
        vm::update_user_mode_kernel(workspace, vm::Kernel::Newest)?;
    }
    Ok(RunContext {
        workspace: workspace.clone(),
        arguments: arguments.clone(),
        dependencies: OnceLock::new(),
    })
}

/// Prepares the [`dependencies`] of `tasks`. A full run also runs the doctests here.
fn prepare_dependencies(run: &RunContext, tasks: &[Task]) -> Result<Paths> {
    let (workspace, arguments) = (&run.workspace, &run.arguments);
    if arguments.is_basic() {
        return Ok(Paths::new());
    }
    if arguments.filters.is_empty()
        && !arguments.long
        && arguments.shard.is_none_or(|it| it.contains(DOCTEST_CRATE))
    {
        command::run(&mut binaries::doctest_command(workspace, DOCTEST_CRATE))?;
    }
    dependencies::prepare(workspace, tasks)
}

/// Finds the recent changes, and sorts the tasks as [`order`] describes.
fn sort_tasks(workspace: &Workspace, tasks: &mut [Task], selection: &Selection, costs: &Costs) {
    let changed = change::changed_files(&workspace.root);
    let keywords = Keywords::from_paths(changed.iter().map(String::as_str));
    let changed: BTreeSet<PathBuf> = changed
        .into_iter()
        .map(|file| workspace.root.join(file))
        .collect();
    let edited: BTreeSet<&str> = selection
        .keys()
        .filter(|target| target.module.is_some())
        .filter(|target| {
            targets::source_files(target)
                .iter()
                .any(|file| changed.contains(file))
        })
        .map(|target| target.name.as_str())
        .collect();
    order::sort(tasks, costs, &keywords, |task| {
        edited.contains(task.binary.name.as_str())
    });
}

/// Stores the costs of the tests that have passed on all of their kernels. `is_complete` says that the
/// run has selected all tests and skipped none, so that other entries belong to deleted tests.
fn save_costs(workspace: &Workspace, reporter: &Reporter, is_complete: bool) -> Result<()> {
    let (tasks, finished) = (reporter.tasks(), reporter.finished());
    let has_passed = |it: &&FinishedTask| it.result.last_attempt().outcome.is_success();
    let passed = BTreeSet::from_iter(finished.iter().filter(has_passed).map(|it| it.task));
    let others = (0..tasks.len()).filter(|it| !passed.contains(it));
    let unmeasured = BTreeSet::from_iter(others.map(|it| tasks[it].cost_name()));
    let mut costs = Costs::load(&workspace.root)?;
    let measured = finished
        .iter()
        .filter(|it| !unmeasured.contains(&tasks[it.task].cost_name()));
    let slowdown = costs.update(measured.map(|done| {
        let attempt = done.result.last_attempt();
        let (cpu, wall) = (
            attempt.cpu_time.as_secs_f32(),
            attempt.outcome.duration.as_secs_f32(),
        );
        (&tasks[done.task], Cost { cpu, wall })
    }));
    if is_complete {
        let names = BTreeSet::from_iter(tasks.iter().map(Task::cost_name));
        costs.retain(|name| names.contains(name));
    }
    ui::note(format_args!(
        "the saved CPU times are the measured ones divided by {slowdown:.2}"
    ));
    costs.save(&workspace.root)
}

/// Prints which test modules will run in which environments.
fn print_plan(tasks: &[Task]) {
    let mut modules: BTreeMap<TestEnvironment, BTreeSet<&str>> = BTreeMap::new();
    for task in tasks {
        modules
            .entry(task.env)
            .or_default()
            .insert(&task.binary.name);
    }
    ui::step("test plan");
    for (env, names) in modules {
        ui::note(format_args!("{env}: {}", Vec::from_iter(names).join(", ")));
    }
}

/// Compiles the BPF programs if the checked-in object is outdated. CI always compiles them, so that
/// a test of xtask can compare the result with the checked-in object.
fn build_bpf_if_needed(workspace: &Workspace, targets: &[TestTarget], root: bool) -> Result<()> {
    let packages = targets::packages(targets);
    if arguments::is_ci() && packages.contains("xtask") {
        bpf::build(workspace, false)
    } else if root && packages.iter().any(|it| has_end_to_end_tests(it)) {
        bpf::embed_current(workspace)
    } else {
        // Every test that loads the BPF programs needs root.
        Ok(())
    }
}
