//! Runs seeds round by round, and reports what they did.

use std::{
    collections::{BTreeMap, BTreeSet},
    env, fmt, fs, thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{cluster::SETTLE_TIMEOUT, crate_directory, ensure_invariant};
use rand::{SeedableRng as _, rngs::StdRng};

use super::{
    checks::{bystanders, cleartext, leaks, status},
    heal::heal,
    operations::{self, OPERATIONS},
    schedule,
    variant::Variant,
    world::{NotApplicable, World, log},
};

const SEEDS_ENV: &str = "OVERLAY_RANDOM_SEEDS";
/// Names the operations to leave out, separated by commas. The other steps stay the same.
const LEFT_OUT_ENV: &str = "OVERLAY_RANDOM_WITHOUT";
pub const LONG_ROUNDS: u32 = 4;
pub const STEPS_PER_ROUND: u32 = 10;
/// The pauses after a fault, in seconds. A node counts as down after about ten seconds.
const FAULT_PAUSES: [u64; 6] = [0, 0, 0, 1, 3, 14];

pub struct Plan {
    pub variant: Variant,
    pub rounds: u32,
    pub left_out: BTreeSet<String>,
}

/// Counts what one or more runs did.
#[derive(Debug, Default)]
pub struct Tally {
    runs: BTreeMap<&'static str, u32>,
    acknowledged: u32,
    unacknowledged: u32,
    datagrams: usize,
}

impl Tally {
    pub fn runs(&self, operation: &str) -> u32 {
        self.runs.get(operation).copied().unwrap_or(0)
    }
}

impl fmt::Display for Tally {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("operations:")?;
        for operation in OPERATIONS {
            write!(f, " {}={}", operation.name, self.runs(operation.name))?;
        }
        write!(
            f,
            "\ncommands: {} acknowledged, {} refused or interrupted; bystander datagrams: {}",
            self.acknowledged, self.unacknowledged, self.datagrams
        )
    }
}

/// Runs all seeds that [`SEEDS_ENV`] lists, even if some of them fail.
pub fn run_chosen_seeds(encrypted: bool) -> Result<()> {
    let seeds = env::var(SEEDS_ENV).with_context(|| format!("set {SEEDS_ENV}, such as to 1-4"))?;
    let left_out = env::var(LEFT_OUT_ENV).unwrap_or_default();
    let left_out: BTreeSet<_> = left_out.split_terminator(',').map(str::to_owned).collect();
    for name in &left_out {
        let exists = OPERATIONS.iter().any(|it| it.name == name);
        ensure!(exists, "{LEFT_OUT_ENV} lists the unknown operation {name}");
    }
    let (mut tally, mut failures) = (Tally::default(), Vec::new());
    for seed in schedule::parse_seeds(&seeds)? {
        let plan = Plan {
            variant: Variant::from_seed(seed, encrypted),
            rounds: LONG_ROUNDS,
            left_out: left_out.clone(),
        };
        failures.extend(run(&plan, &mut tally).err().map(|it| format!("{it:#}")));
    }
    println!("{tally}");
    ensure!(failures.is_empty(), "{}", failures.join("\n\n"));
    Ok(())
}

/// Runs one seed. The error has the seed's steps and the command that repeats them.
pub fn run(plan: &Plan, tally: &mut Tally) -> Result<()> {
    let (variant, started) = (plan.variant, Instant::now());
    log(format_args!("{variant:?}"));
    let mut world = World::new(variant)?;
    let mut steps = Vec::new();
    let result = play(&mut world, plan, &mut steps, tally).and(check_logs(&world));
    tally.acknowledged += world.commands.acknowledged;
    tally.unacknowledged += world.commands.unacknowledged;
    let (seed, took) = (variant.seed, started.elapsed());
    match &result {
        Ok(()) => log(format_args!("PASS seed {seed} in {took:.0?}")),
        Err(error) => log(format_args!("FAIL seed {seed} in {took:.0?}: {error:#}")),
    }
    result.with_context(|| {
        let module = if variant.encrypted {
            "encrypted_random"
        } else {
            "plain_random"
        };
        let logs = save_logs(&world, &format!("{module}-{seed}"));
        format!(
            "{variant:?} failed\nsteps: {}\nlogs: {}\nrepeat: {SEEDS_ENV}={seed} {LEFT_OUT_ENV}={} \
             cargo xtask test {module}::chosen_seeds --long\ncause",
            steps.join(" "),
            logs.unwrap_or_else(|error| format!("not saved: {error:#}")),
            Vec::from_iter(plan.left_out.clone()).join(","),
        )
    })
}

fn play(world: &mut World, plan: &Plan, steps: &mut Vec<String>, tally: &mut Tally) -> Result<()> {
    let capture = plan.variant.encrypted.then(|| world.cluster.lab.capture());
    let capture = capture.transpose()?;
    world.form_cluster()?;
    heal(world)?;
    let baseline = leaks::baseline(world)?;
    operations::populate(world)?;
    heal(world)?;
    for round in 1..=plan.rounds {
        steps.push(format!("[round {round}]"));
        world.disturbed.clear();
        let traffic = bystanders::Traffic::start(world)?;
        for step in 1..=STEPS_PER_ROUND {
            take_step(world, plan, (round, step), steps, tally)?;
        }
        status::check_fails_where_broken(world, status::DETECTION_TIMEOUT)?;
        heal(world)?;
        tally.datagrams += traffic.finish(&world.disturbed)?;
    }
    leaks::remove_workloads(world)?;
    leaks::check(world, &baseline, SETTLE_TIMEOUT)?;
    capture.map_or(Ok(()), cleartext::check)
}

fn take_step(
    world: &mut World,
    plan: &Plan,
    (round, step): (u32, u32),
    steps: &mut Vec<String>,
    tally: &mut Tally,
) -> Result<()> {
    let operation = schedule::operation(&plan.variant, round, step);
    if plan.left_out.contains(operation.name) {
        return Ok(());
    }
    log(format_args!("step {round}.{step}: {}", operation.name));
    steps.push(operation.name.to_owned());
    // Each step has its own generator, so that the timing of one step does not change the others.
    world.rng = StdRng::seed_from_u64(schedule::draw(
        plan.variant.seed,
        &format!("{round} {step}"),
    ));
    world.collect_commands();
    match (operation.run)(world) {
        Err(error) if error.is::<NotApplicable>() => {
            log("  skipped");
            steps.pop();
            return Ok(());
        }
        result => result?,
    }
    *tally.runs.entry(operation.name).or_default() += 1;
    if operation.is_fault {
        thread::sleep(Duration::from_secs(world.pick(&FAULT_PAUSES)?));
    }
    Ok(())
}

/// A task that panics does not always end its agent.
fn check_logs(world: &World) -> Result<()> {
    for agent in &world.cluster.agents {
        let text = agent.log_text();
        let panic = text.lines().find(|line| line.contains("panicked"));
        ensure_invariant!(panic.is_none(), "node-{}: {panic:?}", agent.node);
    }
    Ok(())
}

/// Saves each agent's log and status below `target`, and returns the directory.
fn save_logs(world: &World, name: &str) -> Result<String> {
    let directory = crate_directory().with_file_name("target").join(name);
    fs::create_dir_all(&directory)?;
    for agent in &world.cluster.agents {
        fs::write(
            directory.join(format!("node-{}.log", agent.node)),
            agent.log_text(),
        )?;
    }
    for host in world.responsive(world.members()) {
        let commands: [&[&str]; 4] = [
            &["status"],
            &["node", "ls"],
            &["peers"],
            &["endpoint", "ls", "--all"],
        ];
        let outputs = commands.map(|arguments| {
            let output = world.cluster.overlay_allowing_problems(host, arguments);
            output.unwrap_or_else(|error| format!("{error:#}\n"))
        });
        fs::write(
            directory.join(format!("node-{host}.status")),
            outputs.join("\n"),
        )?;
    }
    Ok(directory.display().to_string())
}
