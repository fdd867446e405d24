//! Measures how fast the reconciler installs the remote endpoints of 1,000 peers in one update.
//!
//! The agent's reconciler runs inside the benchmark process, in a node's network namespace, and
//! receives desired data planes as it would in the agent.

use std::{
    collections::BTreeMap,
    net::IpAddr,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_dataplane::{
    compile::compile,
    desired::{DataPlane, RemoteEndpoint},
    diff::diff,
    reconcile::Kernel as _,
};
use overlay_ebpf::abi::{MacAddr, PeerIndex, Vni};
use overlay_kernel::host::Host;
use overlay_reconciler::checks::Reconciler;
use overlay_storage::Directories;
use serde_json::{Map, Value, json};

use super::percentiles;
use overlay_tests::process_memory;
use overlay_tests::reconciler::{initial_data_plane, run_full_check, start_reconciler};

pub const PEER_COUNT: u32 = 1000;

/// Installs and removes `count` remote endpoints `rounds` times, and prints the results.
pub fn measure(count: u32, rounds: u32) -> Result<()> {
    let lab = super::build_lab(false)?;
    let node = lab.node(1)?;
    let directories = node.directories();
    let rows = node.netns.block_on(async || {
        run(
            &directories,
            &initial_data_plane(&lab, PEER_COUNT, false)?,
            count,
            rounds,
        )
        .await
    })?;
    let (rows, rss_growth) = rows;
    println!(
        "{}",
        json!({"remote": "kept", "endpoints": count, "peers": PEER_COUNT, "rss_kib": rss_growth})
    );
    for (phase, mut all) in rows {
        let mut line = Map::new();
        line.insert("remote".into(), json!(phase));
        line.insert("endpoints".into(), json!(count));
        line.insert("peers".into(), json!(PEER_COUNT));
        let columns = percentiles::columns(&mut all);
        line.extend(columns.map(|(name, value)| (name.to_owned(), value)));
        println!("{}", Value::Object(line));
    }
    Ok(())
}

/// The durations of each phase by name, and the growth of this process's resident set in KiB.
type Measurements = (Vec<(&'static str, Vec<Duration>)>, u64);

async fn run(
    directories: &Directories,
    base: &DataPlane,
    count: u32,
    rounds: u32,
) -> Result<Measurements> {
    let resident = || process_memory::kib("self", "VmRSS");
    let before = resident()?;
    let mut rss_growth = 0;
    let mut full = base.clone();
    full.remote_endpoints = (0..count).map(remote_endpoint).collect::<Result<_>>()?;
    let mut reconciler = start_reconciler(directories.clone(), base.clone()).await?;
    // A second handle to the host, used to read the kernel state independently of the reconciler.
    let mut observer = Host::open(directories.clone(), &base.settings, &[])?;
    let host_info = observer.underlay_state(&full).await?;

    let mut rows: BTreeMap<&'static str, Vec<Duration>> = BTreeMap::new();
    for _ in 0..rounds {
        let observed = observer.observe().await?;
        let started = Instant::now();
        let compiled = compile(&full, &host_info).map_err(|all| anyhow!("{all:?}"))?;
        rows.entry("compile").or_default().push(started.elapsed());
        let started = Instant::now();
        let steps = diff(&compiled.objects, &observed);
        rows.entry("diff").or_default().push(started.elapsed());
        ensure!(
            steps.len() >= 2 * count as usize,
            "the plan has only {} steps",
            steps.len()
        );
        drop((compiled, steps, observed));

        let planned = time_incremental_apply(&mut reconciler, &full).await?;
        rows.entry("whole, coming").or_default().push(planned);
        let maps = observer
            .pinned()
            .context("the BPF maps are not pinned")?
            .observe_maps()?;
        ensure!(
            maps.endpoints.len() == count as usize,
            "the endpoint map does not contain the expected number of endpoints"
        );
        let started = Instant::now();
        run_full_check(&mut reconciler).await?;
        rows.entry("check").or_default().push(started.elapsed());
        rss_growth = resident()?.saturating_sub(before);
        let removal = time_incremental_apply(&mut reconciler, base).await?;
        rows.entry("whole, going").or_default().push(removal);
        run_full_check(&mut reconciler).await?;
    }
    Ok((rows.into_iter().collect(), rss_growth))
}

/// Returns the time from passing `desired` to the reconciler until the kernel matches it.
pub async fn time_incremental_apply(
    reconciler: &mut Reconciler,
    desired: &DataPlane,
) -> Result<Duration> {
    let desired = desired.clone();
    let started = Instant::now();
    reconciler.set_desired(desired);
    let report = reconciler.apply_incremental(|| false, &mut |_| {}).await?;
    let elapsed = started.elapsed();
    let report = report
        .context("the reconciler must read the kernel's state before it can apply changes")?;
    ensure!(report.is_complete(), "{:?}", report.failed);
    Ok(elapsed)
}

pub fn vni() -> Result<Vni> {
    Ok(Vni::new(4097)?)
}

pub fn remote_endpoint(number: u32) -> Result<RemoteEndpoint> {
    let [_, b, c, d] = (number + 0x0200).to_be_bytes();
    Ok(RemoteEndpoint {
        vni: vni()?,
        peer: PeerIndex::new(number % PEER_COUNT + 2)?,
        mac: MacAddr([2, 0x42, 0x0b, b, c, d]),
        addresses: [IpAddr::from([11, b, c, d])].into(),
    })
}
