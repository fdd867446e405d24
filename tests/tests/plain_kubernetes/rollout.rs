//! Measures pod traffic while the agents are replaced.

use std::{thread, time::Duration};

use anyhow::{Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, SETTLE_TIMEOUT, wait_until},
    lab::command::BackgroundProcess,
};

use super::checks::{WEB_CLUSTER_IP, WGET, wait_for_pod};

/// Checks that `roll` replaces both agents, and that pods lose no echo and no connection meanwhile.
pub fn check_rollout_is_lossless(
    cluster: &Kubernetes,
    roll: impl FnOnce() -> Result<()>,
) -> Result<()> {
    let (client, far) = (
        wait_for_pod(cluster, "client", 2)?,
        wait_for_pod(cluster, "web", 3)?,
    );
    client.shell(cluster, "rm -f /done /answers")?;
    let line = format!(
        "ping -i 0.01 {} & while [ ! -e /done ]; do {WGET} {WEB_CLUSTER_IP}/cgi-bin/who || echo lost; usleep 50000; done >/answers
         kill -INT $!; wait; sort -u /answers",
        far.addresses[0]
    );
    let exec = format!("kubectl exec {} -- sh -c '{line}'", client.name);
    let traffic = BackgroundProcess::spawn(&mut cluster.host(1)?.command(&exec)?)?;
    let before = [cluster.agent_pid(2)?, cluster.agent_pid(3)?];
    wait_until(|| client.shell(cluster, "test -s /answers"))?;
    roll()?;
    ensure!(before[0] != cluster.agent_pid(2)? && before[1] != cluster.agent_pid(3)?);
    thread::sleep(Duration::from_secs(2));
    client.shell(cluster, "touch /done")?;
    let output = traffic.wait(SETTLE_TIMEOUT)?.stdout;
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
    let responses = output
        .lines()
        .filter(|line| line.starts_with('[') || *line == "lost");
    ensure!(
        responses.eq([format!("[::ffff:{}]", client.addresses[0])]),
        "{output}"
    );
    Ok(())
}
