//! Measures pod traffic while the agents are replaced.

use std::{
    net::{SocketAddr, TcpStream},
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    http,
    kubernetes::{Kubernetes, wait_until},
    lab::traffic::{Stream, UdpEcho},
};

use super::checks::{WEB_CLUSTER_IP, wait_for_pod};

const ECHO_PORT: u16 = 7007;
const ECHOES_PER_SECOND: u32 = 100;
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);

/// Checks that `roll` replaces both agents, and that pods lose no echo and no connection meanwhile.
pub fn check_rollout_is_lossless(
    cluster: &Kubernetes,
    roll: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (client, far) = (
        wait_for_pod(cluster, "client", 2)?,
        wait_for_pod(cluster, "web", 3)?,
    );
    let (netns, source) = (client.netns(cluster)?, client.addresses[0].clone());
    // A Service gets its backends only after the pods have become ready.
    let service = format!("{WEB_CLUSTER_IP}:80").parse()?;
    wait_until(|| Ok(netns.enter(|| TcpStream::connect_timeout(&service, REQUEST_TIMEOUT))??))?;
    // The small receive buffer of BusyBox's ping would drop the echoes that follow a stall of the
    // machine.
    let echo = UdpEcho::start(&far.netns(cluster)?, far.addresses[0].parse()?, ECHO_PORT)?;
    let stream = Stream::start(&netns, echo.address, ECHOES_PER_SECOND, 64, b"rollout")?;
    let (running, stopped) = mpsc::channel();
    let requests = netns.spawn(move || request_until_stopped(service, &source, &stopped))?;
    let before = [cluster.agent_pid(2)?, cluster.agent_pid(3)?];
    roll()?;
    ensure!(before[0] != cluster.agent_pid(2)? && before[1] != cluster.agent_pid(3)?);
    thread::sleep(Duration::from_secs(2));
    drop(running);
    let count = requests
        .join()
        .expect("no panic")?
        .context("a request to the ClusterIP failed")?;
    ensure!(count > 10, "the client sent only {count} requests");
    let echoes = stream.stop()?;
    let drops = |node| Some(cluster.overlay(node, "status").ok()?["drops"].to_string());
    (echoes.expect_no_loss())
        .with_context(|| format!("drops on the Nodes: {:?}", [2, 3].map(drops)))?;
    ensure!(echoes.duplicates == 0 && echoes.echoed > 100, "{echoes:?}");
    Ok(())
}

/// Connects to `service` until the sender of `stopped` is dropped. Each backend must see the
/// address `source`. Returns the number of requests.
fn request_until_stopped(service: SocketAddr, source: &str, stopped: &Receiver<()>) -> Result<u32> {
    let mut count = 0;
    while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let stream = TcpStream::connect_timeout(&service, REQUEST_TIMEOUT);
        let stream = stream.with_context(|| format!("after {count} requests"))?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let seen = http::request_over(stream, "GET", "/cgi-bin/who", None)?.body;
        ensure!(seen.trim() == format!("[::ffff:{source}]"), "{seen}");
        count += 1;
    }
    Ok(count)
}
