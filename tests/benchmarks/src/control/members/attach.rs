//! Measures attach and detach through the worker's API socket, also directly after a restart.

use std::time::{Duration, Instant};

use anyhow::{Result, ensure};
use overlay_api::{client::ApiClient, endpoint::EndpointAttach};
use tokio::time::sleep;

use super::{
    Bench, NETWORK, WORKER, percentiles,
    report::{Stopwatch, seconds},
    services,
};
use crate::control::attach::attach_request;
use overlay_tests::{cluster::SETTLE_TIMEOUT, lab::eventually};

/// The container on the worker that is attached and detached.
pub const CONTAINER: &str = "c";
const RETRY_DELAY: Duration = Duration::from_millis(20);

/// Returns a request for an endpoint that is a backend if there are services.
fn request(bench: &Bench<'_>, name: &str, number: u32) -> Result<EndpointAttach> {
    let mut request = attach_request(0, name, bench.cluster.lab.netns(CONTAINER)?);
    if let Some(service) = number.checked_rem(bench.options.member_services) {
        request.labels = services::selector(service)?;
    }
    Ok(request)
}

/// Measures `count` attach operations, each followed immediately by a detach.
pub fn measure(bench: &Bench<'_>, count: u32) -> Result<()> {
    let client = ApiClient::new(bench.cluster.agent(WORKER)?.socket());
    let stopwatch = Stopwatch::start(&bench.cluster)?;
    let (mut attached, mut detached) = (Vec::new(), Vec::new());
    bench.block_on(async || {
        for number in 0..count {
            let name = format!("x{number}");
            let request = request(bench, &name, number)?;
            let started = Instant::now();
            client.attach(&request).await?;
            attached.push(started.elapsed());
            let started = Instant::now();
            client.detach(NETWORK, &name).await?;
            detached.push(started.elapsed());
        }
        Ok(())
    })?;
    let mut columns = stopwatch.columns()?;
    columns.extend(percentiles::columns(&mut attached));
    bench.print("attach", columns);
    bench.print("detach", percentiles::columns(&mut detached).to_vec());
    Ok(())
}

/// Restarts the worker. Measures the time from its start until an attach succeeds, and checks that
/// it has restored all remote endpoints.
pub fn measure_restart(bench: &mut Bench<'_>) -> Result<()> {
    let request = request(bench, "first", 0)?;
    let agent = bench.cluster.agent_mut(WORKER)?;
    let client = ApiClient::new(agent.socket());
    agent.stop()?;
    let started = Instant::now();
    agent.start()?;
    let attached = bench.block_on(async || {
        while let Err(error) = client.attach(&request).await {
            ensure!(started.elapsed() < SETTLE_TIMEOUT, "no attach: {error}");
            sleep(RETRY_DELAY).await;
        }
        let attached = started.elapsed();
        client.detach(NETWORK, "first").await?;
        Ok(attached)
    })?;
    bench.print("restart", vec![("first_attach_seconds", seconds(attached))]);
    eventually(SETTLE_TIMEOUT, || {
        let endpoints = &bench.cluster.status(WORKER)?["endpoints"];
        let known = endpoints["remote"].as_u64().unwrap_or_default();
        ensure!(known >= u64::from(bench.endpoint_count()), "{endpoints}");
        Ok(())
    })
}
