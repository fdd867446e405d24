//! Measures the duration of the connectivity test in a large cluster.
//!
//! A hundred idle agents nearly saturate two CPUs. The cluster therefore runs with slowed clocks,
//! so that the machine appears to have more CPUs. That also makes each CPU appear faster, so the
//! estimate adds the real CPU time of the manager and of the busiest worker.

use std::{
    env,
    io::{Write as _, stdout},
    process::Command,
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::Cluster,
    lab::{NodeSpec, Spec},
    process_cpu,
};

use super::connectivity::{passes, run_test};

const APPARENT_CPUS: usize = 16;
const TEST_NAME: &str =
    "plain_diagnostics::duration::connectivity_test_of_a_large_cluster_takes_at_most_30_seconds";

#[test]
#[ignore = "starts up to 100 agents: `cargo xtask test plain_diagnostics --long --release`"]
fn connectivity_test_of_a_large_cluster_takes_at_most_30_seconds() -> Result<()> {
    if env::var_os("FAKETIME").is_some() {
        return measure();
    }
    let cpus = thread::available_parallelism()?.get().min(APPARENT_CPUS);
    let rate = cpus as f64 / APPARENT_CPUS as f64;
    let output = Command::new("faketime")
        .args(["-f", &format!("+0 x{rate}")])
        .arg(env::current_exe()?)
        .args(["--ignored", "--exact", TEST_NAME])
        .output()?;
    let text = String::from_utf8_lossy(&output.stdout);
    let result = text.lines().find(|it| it.contains("estimate"));
    ensure!(output.status.success(), "{text}");
    // The test harness shows `println!` output only on failure.
    Ok(writeln!(stdout(), "{}", result.context("no result")?)?)
}

fn measure() -> Result<()> {
    // A debug build needs several times the CPU time.
    let is_optimized = overlay_tests::is_optimized();
    let (nodes, peers) = if is_optimized { (100, 16) } else { (24, 12) };
    let spec = Spec::new().default_map_sizes();
    let cluster = Cluster::up((0..nodes).fold(spec, |spec, _| spec.node(NodeSpec::new())))?;
    let cpu_times = || -> Result<Vec<Duration>> {
        let times = (1..=nodes).map(|node| process_cpu::times(cluster.agent(node)?.pid()?));
        times
            .map(|it| it.map(|(user, system)| user + system))
            .collect()
    };
    let (before, started) = (cpu_times()?, Instant::now());
    let test = run_test(&cluster, "--plain")?;
    let (elapsed, after) = (started.elapsed(), cpu_times()?);
    let expected = format!("setup={nodes} connection={} ", nodes * peers);
    ensure!(
        test.failures.is_empty() && passes(&test).starts_with(&expected),
        "{test:#?}"
    );
    let mut used = after.iter().zip(before).map(|(after, it)| *after - it);
    let (manager, worker) = used.next().zip(used.max()).context("no agents")?;
    let estimate = elapsed + manager + worker;
    writeln!(
        stdout(),
        "{nodes} nodes: {elapsed:.1?} by the slowed clock, {manager:.1?} of CPU time on the manager \
         and {worker:.1?} on the busiest worker; estimate {estimate:.1?}"
    )?;
    ensure!(estimate <= Duration::from_secs(30), "{estimate:?}");
    Ok(())
}
