//! Measures pod traffic while the agents are replaced.

use std::{
    fs::File,
    net::TcpStream,
    os::fd::AsFd as _,
    sync::mpsc::{self, Receiver, RecvTimeoutError},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant, http,
    kubernetes::{Kubernetes, wait_until},
};
use rustix::thread::move_into_link_name_space;

use super::checks::{WEB_CLUSTER_IP, wait_for_pod};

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
    let ping = format!("ping -i 0.01 {}", far.addresses[0]);
    client.shell(
        cluster,
        &format!("rm -f /pings; {ping} >/pings 2>&1 & echo $! >/ping.pid"),
    )?;
    let (netns, source) = (client.open_netns(cluster)?, client.addresses[0].clone());
    let (running, stopped) = mpsc::channel();
    let requests = thread::spawn(move || request_until_stopped(&netns, &source, &stopped));
    let before = [cluster.agent_pid(2)?, cluster.agent_pid(3)?];
    wait_until(|| client.shell(cluster, "grep -q seq= /pings"))?;
    roll()?;
    ensure!(before[0] != cluster.agent_pid(2)? && before[1] != cluster.agent_pid(3)?);
    thread::sleep(Duration::from_secs(2));
    drop(running);
    let count = requests
        .join()
        .expect("no panic")
        .context("a request to the ClusterIP failed")?;
    ensure!(count > 10, "the client sent only {count} requests");
    client.shell(cluster, "kill -INT $(cat /ping.pid)")?;
    let output = wait_until(|| client.shell(cluster, "grep -q transmitted /pings; cat /pings"))?;
    let echoes = output
        .lines()
        .filter_map(|line| line.split_once("seq=")?.1.split(' ').next());
    let mut echoes: Vec<usize> = echoes.map(str::parse).collect::<Result<_, _>>()?;
    echoes.sort_unstable();
    // If SIGINT interrupts its output, ping prints that line twice. It marks real duplicates.
    echoes.dedup();
    let duplicate = output.lines().find(|line| line.contains("DUP!"));
    ensure!(duplicate.is_none(), "an echo is duplicated: {duplicate:?}");
    let missing = echoes.iter().enumerate().find(|(at, number)| at != *number);
    ensure_invariant!(missing.is_none(), "an echo is lost: {missing:?}");
    ensure!(echoes.len() > 100, "{output}");
    Ok(())
}

/// Moves the thread into `netns`, and connects to the Service `web` until the sender of `stopped`
/// is dropped. Each backend must see the address `source`. Returns the number of requests.
fn request_until_stopped(netns: &File, source: &str, stopped: &Receiver<()>) -> Result<u32> {
    move_into_link_name_space(netns.as_fd(), None)?;
    let (service, mut count) = (format!("{WEB_CLUSTER_IP}:80").parse()?, 0);
    while stopped.recv_timeout(REQUEST_INTERVAL) == Err(RecvTimeoutError::Timeout) {
        let stream = TcpStream::connect_timeout(&service, REQUEST_TIMEOUT)?;
        stream.set_read_timeout(Some(REQUEST_TIMEOUT))?;
        let seen = http::request_over(stream, "GET", "/cgi-bin/who", None)?.body;
        ensure!(seen.trim() == format!("[::ffff:{source}]"), "{seen}");
        count += 1;
    }
    Ok(count)
}
