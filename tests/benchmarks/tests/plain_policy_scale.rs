//! Measures the memory of the policy maps and the latency of label changes in a large cluster. The
//! limits are in docs/development/benchmarks/policies.md.

use std::{
    io::{Write as _, stdout},
    time::Duration,
};

use anyhow::{Result, ensure};
use overlay_benchmarks::control::measure_policy_scale;

const MAX_MAP_BYTES: u64 = 64_000_000;
/// The limit applies to the median, because other work on the machine can delay any single change.
const MAX_CHANGE_TIME: Duration = Duration::from_millis(100);

#[test]
#[ignore = "a benchmark: `cargo xtask test plain_policy_scale --long`"]
fn large_cluster_has_small_policy_maps_and_fast_label_changes() -> Result<()> {
    let scale = measure_policy_scale()?;
    let mut missed = Vec::new();
    // The test harness shows `println!` output only on failure, so write to stdout directly.
    writeln!(stdout(), "first apply: {:.1?}", scale.first_apply)?;
    for (name, bytes) in &scale.map_bytes {
        writeln!(stdout(), "{name}: {bytes} bytes")?;
    }
    let total: u64 = scale.map_bytes.iter().map(|(_, bytes)| bytes).sum();
    let result = format!("all policy maps: {:.1} MB", total as f64 / 1e6);
    writeln!(stdout(), "{result}")?;
    missed.extend((total > MAX_MAP_BYTES).then_some(result));
    for (kind, times) in [
        ("remote", &scale.remote_changes),
        ("local", &scale.local_changes),
    ] {
        let (median, slowest) = (times[times.len() / 2], times[times.len() - 1]);
        let result = format!("{kind} label change: median {median:.1?}, slowest {slowest:.1?}");
        writeln!(stdout(), "{result}")?;
        missed.extend((median > MAX_CHANGE_TIME).then_some(result));
    }
    ensure!(missed.is_empty(), "{missed:#?}");
    Ok(())
}
