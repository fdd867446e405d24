//! Tests the loads of the benchmarks.

use anyhow::{Context as _, Result, ensure};
use overlay_benchmarks::{Cipher, Competitor, Load, Rig, WIRE_MTU};

/// A round fails unless exactly the data that was sent arrives.
#[test]
fn batched_benchmark_loads_deliver_all_their_data() -> Result<()> {
    let rig = Rig::build(Competitor::Ours, Cipher::Plain, WIRE_MTU)?;
    rig.wait_for_connectivity()?;
    for load in Load::BATCHED.into_iter().chain([Load::Tcp8]) {
        let name = load.name();
        let batched = load.open_batched(&rig.load_path()?).context(name)?;
        let mut batched = batched.with_context(|| format!("{name} has no batched form"))?;
        let rate = batched.run_round().context(name)?.value;
        ensure!(rate.is_finite() && rate > 0.0, "{name}: {rate}");
    }
    Ok(())
}
