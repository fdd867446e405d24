//! Tests manager failures, network partitions, nodes that leave and rejoin, configuration reloads
//! and systemd notifications.

mod cut_off_worker;

use std::{
    collections::BTreeSet,
    fs::{self, DirBuilder},
    io::Write as _,
    os::unix::{fs::DirBuilderExt as _, net::UnixDatagram},
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::{Duration, SystemTime},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    SharedFixture,
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    lab::{command, eventually},
    one_cluster,
};
use serde_json::Value;

use crate::plain_manual::run_inline;

/// Returns the names of the networks that `node` lists.
pub fn network_names(cluster: &Cluster, node: u32) -> Result<BTreeSet<String>> {
    let all = cluster.json(node, &["network", "ls"])?;
    let names = all.as_array().into_iter().flatten();
    Ok(names
        .filter_map(|network| network["name"].as_str().map(str::to_owned))
        .collect())
}

/// Returns the entry for node `of` in the node list of `queried`. Fails unless there is exactly one
/// such entry.
pub fn find_node(cluster: &Cluster, queried: u32, of: u32) -> Result<Value> {
    let all = cluster.json(queried, &["node", "ls"])?;
    let nodes = all.as_array().into_iter().flatten();
    let found: Vec<_> = nodes.filter(|node| node["name"] == node_name(of)).collect();
    ensure!(found.len() == 1, "node {of} is not listed once: {all}");
    Ok(found[0].clone())
}

pub fn wait_for_quorum_state(cluster: &Cluster, node: u32, expected: bool) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(node)?;
        ensure!(status["managers"]["quorum"] == expected, "{status}");
        Ok(())
    })
}

#[test]
#[ignore = "starts five managers: run with --long"]
fn five_managers_tolerate_two_failures_and_report_quorum_loss_at_three() -> Result<()> {
    const WORKER: u32 = 6;
    let mut cluster =
        Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d", "e", "f"]), 5)?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "f"])?;
    let (_echo, stream) = cluster.start_stream("a", "f", "green")?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let others: Vec<u32> = (1..=5).filter(|node| *node != leader).collect();
    let (second, third, queried) = (others[0], others[1], others[2]);

    for node in [leader, second] {
        cluster.agent_mut(node)?.kill()?;
    }
    let red = ["network", "create", "--subnet", "10.8.0.0/24", "red"];
    cluster
        .overlay(queried, &red)
        .with_context(|| cluster.diagnostics())?;
    cluster.wait_for_network(WORKER, "red")?;
    let next = eventually(SETTLE_TIMEOUT, || cluster.leader(queried))?;
    ensure!(
        next != leader && next != second,
        "killed node {next} is the leader"
    );
    // A worker cannot change the cluster state, and its error refers the user to a manager.
    let (status, stderr) = cluster.expect_failure(WORKER, &["network", "create", "blue"])?;
    ensure!(
        status == 1 && stderr.contains("manager"),
        "{status}: {stderr}"
    );

    cluster.agent_mut(third)?.kill()?;
    // Wait until the quorum loss is detected. A request to a leader that still assumes a quorum may
    // be committed later or never.
    for node in [queried, WORKER] {
        wait_for_quorum_state(&cluster, node, false)?;
    }
    let (status, stderr) = cluster.expect_failure(queried, &["network", "create", "late"])?;
    ensure!(
        status == 1 && stderr.contains("3 of 5 managers are needed"),
        "{status}: {stderr}"
    );
    for node in [leader, second, third] {
        ensure!(
            stderr.contains(&node_name(node)),
            "{} is not mentioned: {stderr}",
            node_name(node)
        );
    }
    let status = command::run(
        &mut cluster.command(queried, &["status"])?,
        overlay_tests::cluster::COMMAND_TIMEOUT,
    )?;
    ensure!(
        status.status.code() == Some(1) && status.stdout.contains("NO QUORUM"),
        "{status:?}"
    );

    for node in [leader, second, third] {
        cluster.agent_mut(node)?.start()?;
    }
    wait_for_quorum_state(&cluster, queried, true)?;
    let late = ["network", "create", "--subnet", "10.9.0.0/24", "late"];
    cluster
        .overlay(queried, &late)
        .with_context(|| cluster.diagnostics())?;
    for node in 1..=WORKER {
        cluster.wait_for_network(node, "red")?;
        cluster.wait_for_network(node, "late")?;
    }
    let result = stream.stop()?;
    result
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    Ok(())
}

#[test]
fn partitioned_leader_commits_nothing_and_catches_up_after_healing() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    check_partitioned_leader(&mut cluster, "2 of 3 managers are needed")?;
    cut_off_worker::check(&cluster).context("cut the worker off from healthy managers")
}

/// Runs on three managers and a worker, with either store. The partitioned leader must refuse a
/// change with an error that contains `refusal`.
pub fn partition_the_leader(mut cluster: Cluster, refusal: &str) -> Result<()> {
    check_partitioned_leader(&mut cluster, refusal)
}

fn check_partitioned_leader(cluster: &mut Cluster, refusal: &str) -> Result<()> {
    const WORKER: u32 = 4;
    let containers = ["a", "b", "c", "d"];
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &containers)?;
    cluster.create_network("old", &["--subnet", "10.8.0.0/24"])?;
    for node in 1..=WORKER {
        cluster.wait_for_network(node, "old")?;
    }
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let majority: Vec<u32> = (1..=3).filter(|node| *node != leader).collect();
    let of = |node: u32| containers[node as usize - 1];

    cluster.lab.underlay.partition(&[leader])?;
    let (_echo, stream) = cluster.start_stream(of(majority[0]), of(WORKER), "green")?;
    let next = eventually(SETTLE_TIMEOUT, || {
        let next = cluster.leader(majority[0])?;
        ensure!(next != leader, "node {next} still leads");
        Ok(next)
    })?;
    ensure!(majority.contains(&next), "node {next} leads");
    let red = ["network", "create", "--subnet", "10.9.0.0/24", "red"];
    cluster
        .overlay(majority[1], &red)
        .with_context(|| cluster.diagnostics())?;
    cluster.overlay(majority[0], &["network", "rm", "--yes", "old"])?;
    cluster.wait_for_network(WORKER, "red")?;

    wait_for_quorum_state(cluster, leader, false)?;
    crate::plain_recovery::check_no_silent_outdated_answer(cluster, leader, refusal)?;
    let known = network_names(cluster, leader)?;
    ensure!(
        known.contains("old") && !known.contains("red"),
        "node {leader} is not cut off: {known:?}"
    );
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;

    cluster.lab.underlay.heal()?;
    wait_for_quorum_state(cluster, leader, true)?;
    eventually(SETTLE_TIMEOUT, || {
        let leaders: BTreeSet<u32> = (1..=3)
            .map(|node| cluster.leader(node))
            .collect::<Result<_>>()?;
        ensure!(
            leaders.len() == 1,
            "the nodes report different leaders: {leaders:?}"
        );
        Ok(())
    })?;
    // The former leader can commit changes again. A node that sees this new network has also
    // applied all earlier changes.
    let after = ["network", "create", "--subnet", "10.10.0.0/24", "after"];
    cluster
        .overlay(leader, &after)
        .with_context(|| cluster.diagnostics())?;
    let expected = ["after", "green", "red"].map(str::to_owned);
    for node in 1..=WORKER {
        cluster.wait_for_network(node, "after")?;
        let known = network_names(cluster, node)?;
        ensure!(
            known == BTreeSet::from(expected.clone()),
            "node {node} knows {known:?}"
        );
    }
    cluster.wait_for_ping(of(leader), of(WORKER), "green")?;
    cluster.wait_for_ping(of(WORKER), of(leader), "green")
}

#[test]
#[ignore = "isolates each of three managers in turn: run with --long"]
fn worker_leaves_a_manager_that_is_cut_off_from_the_others() -> Result<()> {
    const WORKER: u32 = 4;
    let cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    // The worker uses one of the managers, so one round isolates that manager.
    for isolated in 1..=3 {
        let all = (1..=3).map(|node| Ok(cluster.address(node)?.to_string()));
        let all = all.collect::<Result<Vec<_>>>()?;
        let own = &all[isolated as usize - 1];
        let pairs = all.iter().filter(|it| *it != own);
        let pairs: Vec<_> = pairs
            .map(|it| format!("{own} . {it}, {it} . {own}"))
            .collect();
        cluster.block_traffic(&format!("ip saddr . ip daddr {{ {} }}", pairs.join(", ")))?;
        let network = format!("without-{isolated}");
        cluster.create_network_with_retry(isolated % 3 + 1, &network, &[])?;
        cluster.wait_for_network(WORKER, &network)?;
        cluster.unblock_traffic()?;
        cluster.wait_for_network(isolated, &network)?;
    }
    Ok(())
}

/// Prepares a manager and two workers, with either store, for the tests in which node 3 rejoins.
pub fn connect_three_nodes(mut cluster: Cluster) -> Result<Cluster> {
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b", "c"])?;
    Ok(cluster)
}

static CLUSTER: SharedFixture<Cluster> = SharedFixture::new(|| {
    connect_three_nodes(Cluster::up(spec_with_containers(&["a", "b", "c"]))?)
});

one_cluster! {
    CLUSTER:
    node_that_left_can_rejoin_with_the_same_name,
    evicted_node_is_notified_and_rejoins_only_with_a_new_token,
}

pub fn node_that_left_can_rejoin_with_the_same_name(cluster: &mut Cluster) -> Result<()> {
    let before = find_node(cluster, 1, 3)?;
    let (status, stderr) = cluster.expect_failure(3, &["leave", "--yes"])?;
    ensure!(
        status == 1 && stderr.contains("endpoint"),
        "{status}: {stderr}"
    );
    cluster.overlay(3, &["endpoint", "detach", "green", "c"])?;
    cluster.overlay(3, &["leave", "--yes"])?;
    let status = cluster.status(3)?;
    ensure!(status["state"] == "no_cluster", "{status}");
    eventually(SETTLE_TIMEOUT, || {
        let gone = find_node(cluster, 1, 3)?;
        ensure!(gone["status"] == "left", "{gone}");
        let endpoints = cluster.json(2, &["endpoint", "ls", "--all"])?;
        ensure!(!endpoints.to_string().contains("\"c\""), "{endpoints}");
        Ok(())
    })?;

    cluster.join(3, 1, "worker")?;
    let back = find_node(cluster, 1, 3)?;
    // The rejoined node has a new key, and therefore a new ID. Node indexes are never reused.
    ensure!(
        back["status"] != "left" && back["id"] != before["id"] && back["index"] != before["index"],
        "{back} is {before}"
    );
    cluster.attach("c", "green", &[])?;
    for (from, to) in [("c", "a"), ("a", "c"), ("b", "c")] {
        cluster.wait_for_ping(from, to, "green")?;
    }
    Ok(())
}

pub fn evicted_node_is_notified_and_rejoins_only_with_a_new_token(
    cluster: &mut Cluster,
) -> Result<()> {
    let old = cluster.token(1, "worker")?;
    let wait_for_eviction = |cluster: &Cluster| {
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(3)?;
            let problems = status["problems"].to_string();
            ensure!(
                status["state"] == "evicted" && problems.contains("evicted"),
                "{status}"
            );
            Ok(())
        })
        .with_context(|| cluster.diagnostics())
    };

    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
    wait_for_eviction(cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        let peers = cluster.json(2, &["peers"])?.to_string();
        let endpoints = cluster.json(2, &["endpoint", "ls", "--all"])?.to_string();
        ensure!(
            !peers.contains("node-3") && !endpoints.contains("\"c\""),
            "node 2 still lists the evicted node: {peers} {endpoints}"
        );
        Ok(())
    })?;
    let ping = cluster.lab.ping("a", "c", "green")?.count(3).run()?;
    ensure!(
        ping.received == 0,
        "an evicted node still responds: {ping:?}"
    );

    // Restarting the agent does not undo the eviction.
    cluster.agent_mut(3)?.stop()?;
    cluster.agent_mut(3)?.start()?;
    wait_for_eviction(cluster)?;
    let join = |token: &str| {
        cluster
            .join_with_token(3, 1, token)
            .map_err(|error| format!("{error:#}"))
    };
    let stderr = join(&old).err().context("a member joined again")?;
    ensure!(
        stderr.contains("already") && stderr.contains("leave"),
        "{stderr}"
    );
    // A forced leave discards the node's state even if no manager is reachable.
    cluster.lab.underlay.partition(&[3])?;
    cluster.overlay(3, &["leave", "--force", "--yes"])?;
    cluster.lab.underlay.heal()?;
    let stderr = join(&old).err().context("the old token was accepted")?;
    ensure!(stderr.contains("rotated"), "{stderr}");

    cluster.join(3, 1, "worker")?;
    let back = find_node(cluster, 1, 3)?;
    ensure!(back["status"] != "left", "{back}");
    cluster.attach("c", "green", &[])?;
    cluster.wait_for_ping("a", "c", "green")?;
    cluster.wait_for_ping("c", "b", "green")
}

#[test]
fn restart_without_saved_desired_state_does_not_interrupt_traffic() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b"])?;
    let (_echo, stream) = cluster.start_stream("a", "b", "green")?;
    // Stop both agents, so that node 1 restarts without gossip about `b` and must rely on the
    // kernel's state.
    for node in [2, 1] {
        cluster.agent_mut(node)?.kill()?;
    }
    let record = cluster.agent(1)?.run_dir().join("desired.json");
    fs::remove_file(&record).with_context(|| format!("remove {}", record.display()))?;
    let before = cluster.agent(1)?.log_text().len();
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let log = cluster.agent(1)?.log_text();
        let has_scanned = log[before..].contains("checked=Complete");
        ensure!(
            has_scanned,
            "the agent has not scanned the kernel yet: {log}"
        );
        Ok(())
    })?;
    cluster.agent_mut(2)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        ensure!(status["nodes"]["ready"] == 2, "{status}");
        Ok(())
    })?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    Ok(())
}

#[test]
fn config_reload_applies_only_valid_reloadable_settings() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    let file = cluster.agent(1)?.config_path();
    let verbose = fs::read_to_string(&file)?;
    let level = "level = \"overlay_agent=debug,warn\"";
    ensure!(verbose.contains(level), "{verbose}");
    let reload = |text: &str, expected: &[&str]| -> Result<()> {
        let agent = cluster.agent(1)?;
        let before = agent.log_text().len();
        fs::write(&file, text)?;
        agent.reload()?;
        eventually(SETTLE_TIMEOUT, || {
            let log = agent.log_text();
            let new_lines = &log[before..];
            let line = new_lines
                .lines()
                .find(|line| expected.iter().all(|part| line.contains(part)));
            ensure!(line.is_some(), "no line with {expected:?}: {new_lines}");
            Ok(())
        })
    };
    let path = file.display().to_string();
    let is_logged = |network: &str| -> Result<bool> {
        let log = cluster.agent(1)?.log_text();
        Ok(log.contains(&format!("network {network} created")))
    };
    let created = |network: &str| -> Result<()> {
        cluster.create_network(network, &[])?;
        cluster.wait_for_network(1, network)
    };
    let wait_for_log = |network: &str| {
        eventually(SETTLE_TIMEOUT, || {
            ensure!(is_logged(network)?, "network {network} is not in the log");
            Ok(())
        })
    };

    created("first")?;
    wait_for_log("first")?;
    let quiet = verbose.replace(level, "level = \"error\"");
    reload(
        &quiet,
        &["INFO", "applied the new value of `log.level`", &path],
    )?;
    created("silent")?;
    // A syntax error is logged at any log level, with its location and cause.
    let broken = format!("{verbose}[dns]\nenabled = perhaps\n");
    let line = broken.lines().count().to_string();
    reload(
        &broken,
        &[
            "ERROR",
            "failed to reload the configuration; keeping the current settings",
            &path,
            &line,
            "enabled",
        ],
    )?;
    let unknown = format!("unknown = 1\n{verbose}");
    reload(
        &unknown,
        &["ERROR", "keeping the current settings", &path, "unknown"],
    )?;
    created("still-silent")?;

    // A setting that needs a restart is named in a warning. The rest of the file is still applied.
    let file_and_port = format!("{verbose}[control]\nport = 7999\n");
    fs::write(&file, &verbose)?;
    cluster.agent(1)?.reload()?;
    // The agent does not log the reload at the current log level. Detect the reload by creating
    // networks until one appears in the agent's log.
    eventually(SETTLE_TIMEOUT, || {
        let network = format!("loud-{}", network_names(&cluster, 1)?.len());
        created(&network)?;
        ensure!(is_logged(&network)?, "network {network} is not in the log");
        Ok(())
    })?;
    reload(
        &file_and_port,
        &["WARN", "`control.port` has changed", "restart"],
    )?;
    for network in ["silent", "still-silent"] {
        ensure!(!is_logged(network)?, "network {network} is in the log");
    }
    cluster.check_healthy(1)?;
    // `stop` checks that the agent exits with status 0 on SIGTERM.
    cluster.agent_mut(1)?.stop()
}

/// Collects the `sd_notify` messages that the agent would send to systemd.
struct NotifyListener {
    messages: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
}

impl NotifyListener {
    fn bind(path: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(path).context("bind the notification socket")?;
        socket.set_read_timeout(Some(Duration::from_millis(50)))?;
        let (messages, stop) = (Arc::<Mutex<Vec<String>>>::default(), Arc::default());
        let (all, stopped) = (Arc::clone(&messages), Arc::clone(&stop));
        thread::spawn(move || {
            let mut buffer = [0; 4096];
            while !AtomicBool::load(&stopped, Ordering::Relaxed) {
                if let Ok(length) = socket.recv(&mut buffer) {
                    let message = String::from_utf8_lossy(&buffer[..length]).into_owned();
                    all.lock()
                        .unwrap_or_else(PoisonError::into_inner)
                        .push(message);
                }
            }
        });
        Ok(Self { messages, stop })
    }

    /// Returns all messages received so far, in order.
    fn received(&self) -> Vec<String> {
        let messages = self.messages.lock();
        messages.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until the messages from index `from` onwards contain `assignments` in order. Returns
    /// the total number of messages.
    fn wait_for(&self, from: usize, assignments: &[&str]) -> Result<usize> {
        eventually(SETTLE_TIMEOUT, || {
            let all = self.received();
            let mut expected = assignments.iter();
            let mut next = expected.next();
            for message in &all[from..] {
                while next.is_some_and(|next| message.lines().any(|line| line.starts_with(next))) {
                    next = expected.next();
                }
            }
            ensure!(
                next.is_none(),
                "{next:?} was not received after message {from}: {all:?}"
            );
            Ok(all.len())
        })
    }
}

impl Drop for NotifyListener {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

#[test]
fn sd_notify_reports_ready_watchdog_reload_and_stop() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let path = cluster.lab.directory().join("notify");
    let listener = NotifyListener::bind(&path)?;
    let agent = cluster.agent_mut(1)?;
    agent.set_environment("NOTIFY_SOCKET", &path);
    agent.set_environment("WATCHDOG_USEC", "300000");
    agent.start()?;
    let count = listener.wait_for(0, &["READY=1", "STATUS=", "WATCHDOG=1", "WATCHDOG=1"])?;
    let all = listener.received();
    ensure!(
        all[0].contains("READY=1") && !all.iter().any(|message| message.contains("STOPPING")),
        "{all:?}"
    );

    agent.reload()?;
    let count = listener.wait_for(count, &["RELOADING=1", "MONOTONIC_USEC=", "READY=1"])?;
    // A reload that fails on an invalid file must also end with `READY=1`.
    fs::write(agent.config_path(), "[log")?;
    agent.reload()?;
    let count = listener.wait_for(count, &["RELOADING=1", "READY=1", "WATCHDOG=1"])?;
    // A hung agent must not send watchdog messages.
    agent.set_paused(true)?;
    // Let the messages that were sent before the pause arrive.
    thread::sleep(Duration::from_millis(500));
    let silent = listener.received().len();
    thread::sleep(Duration::from_secs(1));
    ensure!(
        listener.received().len() == silent,
        "a suspended agent sent a notification: {:?}",
        listener.received()
    );
    agent.set_paused(false)?;
    listener.wait_for(count, &["WATCHDOG=1"])?;
    agent.stop()?;
    listener.wait_for(count, &["STOPPING=1"]).map(drop)
}

/// Returns the Raft log index that is recorded in a node's `manager.mark` file.
fn marked_log_index(cluster: &Cluster, node: u32) -> Result<u64> {
    let path = cluster
        .agent(node)?
        .state_dir()
        .join("cluster/manager.mark");
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let (_, index) = text.trim_end().split_once(' ').context("a mark")?;
    Ok(index.parse()?)
}

#[test]
fn manager_with_missing_or_stale_log_does_not_vote_until_promoted_again() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c"]), 3)?;
    let store = cluster
        .agent(3)?
        .state_dir()
        .join("cluster/manager/store.redb");
    let copy = store.with_file_name("copy");
    let first = eventually(SETTLE_TIMEOUT, || marked_log_index(&cluster, 3))?;
    cluster.agent_mut(3)?.stop()?;
    fs::copy(&store, &copy)?;
    cluster.agent_mut(3)?.start()?;
    for label in ["one=1", "two=2", "three=3"] {
        cluster.overlay(1, &["node", "update", "--label-add", label, "node-1"])?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let now = marked_log_index(&cluster, 3)?;
        ensure!(now >= first + 3, "{now} after {first}");
        Ok(())
    })?;
    for (reason, is_older) in [
        ("is an outdated copy", true),
        ("is missing, so this manager does not vote", false),
    ] {
        cluster.agent_mut(3)?.stop()?;
        fs::remove_file(&store)?;
        if is_older {
            fs::rename(&copy, &store)?;
        }
        cluster.agent_mut(3)?.start()?;
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(3)?;
            let problems = status["problems"].to_string();
            let is_reported = problems.contains(reason) && problems.contains("overlay node demote");
            ensure!(is_reported, "{status}");
            Ok(())
        })?;
        if is_older {
            // The leader reports the voter too, although its agent is up.
            let remedy = eventually(SETTLE_TIMEOUT, || {
                let status = cluster.status(cluster.leader(1)?)?;
                let mut problems = status["problems"].as_array().into_iter().flatten();
                let found = problems.find(|it| it["code"] == "manager_not_replicating");
                ensure!(status["managers"]["reachable"] == 2, "{status}");
                Ok(found.with_context(|| status.to_string())?["remedy"].to_string())
            })?;
            ensure!(remedy.contains("`overlay node demote node-3`"), "{remedy}");
            cluster.overlay(1, &["node", "demote", "node-3"])?;
            // The node deletes its Raft log when it learns of the demotion.
            eventually(SETTLE_TIMEOUT, || {
                let status = cluster.status(3)?;
                let has_problem = status["problems"].to_string().contains(reason);
                ensure!(
                    status["node"]["role"] == "worker" && !has_problem,
                    "{status}"
                );
                Ok(())
            })?;
            cluster.overlay(1, &["node", "promote", "node-3"])?;
        } else {
            // The remedy also works if the node never sees itself as a worker.
            cluster.agent_mut(3)?.stop()?;
            for line in ["overlay node demote node-3", "overlay node promote node-3"] {
                let page = "reference/operation.md";
                run_inline(page, line, &[("NODE", "node-3")], &cluster, 1)?;
            }
            cluster.agent_mut(3)?.start()?;
        }
        cluster.wait_for_voters(1, 3)?;
        cluster.wait_for_voters(3, 3)?;
        eventually(SETTLE_TIMEOUT, || marked_log_index(&cluster, 3))?;
    }
    cluster.wait_until_healthy()?;

    // An evicted manager knows the CA's private key, so the CA root in the join tokens must change.
    let before = cluster.token(1, "worker")?;
    let evict = ["node", "rm", "--force", "--yes", "node-3"];
    // The replacement takes up to 30 seconds, and the printed time is rounded down.
    let earliest = SystemTime::now() + Duration::from_secs(29);
    let output = command::run(&mut cluster.command(1, &evict)?, SETTLE_TIMEOUT)?;
    let advice = output.stderr.split_once("Do not join any hosts before ");
    let until = advice.and_then(|(_, rest)| rest.split_once(". "));
    let (until, _) = until.with_context(|| format!("{output:?}"))?;
    ensure!(humantime::parse_rfc3339(until)? >= earliest, "{output:?}");
    let root = |token: &str| token.split('-').nth(2).map(str::to_owned);
    eventually(SETTLE_TIMEOUT, || {
        let now = cluster.token(1, "worker")?;
        ensure!(root(&now) != root(&before), "the CA root is unchanged");
        Ok(())
    })
}

#[test]
fn join_deletes_the_raft_store_of_an_interrupted_restore() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    let files = cluster.agent(2)?.state_dir().join("cluster/manager");
    DirBuilder::new()
        .recursive(true)
        .mode(0o700)
        .create(&files)?;
    fs::write(files.join("store.redb"), "another cluster's state")?;
    cluster.join(2, 1, "worker")?;
    ensure!(!files.exists(), "a promotion would open the old store");
    Ok(())
}

/// A 24 MiB tmpfs that is unmounted on drop.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn mount(path: &Path) -> Result<Self> {
        fs::create_dir(path)?;
        let path_text = path.display().to_string();
        let arguments = [
            "-t",
            "tmpfs",
            "-o",
            "size=24m,mode=700",
            "tmpfs",
            &path_text,
        ];
        command::capture(Command::new("mount").args(arguments), SETTLE_TIMEOUT)?;
        Ok(Self(path.to_owned()))
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        let _left = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[test]
fn manager_recovers_from_a_full_disk() -> Result<()> {
    check_recovery_from_a_full_disk("off")
}

#[test]
fn manager_with_autolock_recovers_from_a_full_disk_without_its_unlock_key() -> Result<()> {
    check_recovery_from_a_full_disk("on")
}

fn check_recovery_from_a_full_disk(autolock: &str) -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let state = cluster.agent(1)?.state_dir();
    let _disk = SmallDisk::mount(&state)?;
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    cluster.overlay(1, &["autolock", autolock])?;
    let ballast = state.join("ballast");
    // Fill the file system completely.
    let mut file = fs::File::create(&ballast)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    let mut created = 0;
    let stderr = loop {
        let name = format!("n{created}");
        let output = cluster
            .command(1, &["network", "create", &name])?
            .output()?;
        if !output.status.success() {
            break String::from_utf8(output.stderr)?;
        }
        created += 1;
        ensure!(
            created < 300,
            "the disk is not full after {created} networks"
        );
    };
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        let reported = status["problems"].to_string() + &stderr;
        ensure!(reported.contains("No space left"), "{stderr}: {status}");
        Ok(())
    })?;
    drop(file);
    fs::remove_file(&ballast)?;
    cluster
        .create_network_with_retry(1, "later", &[])
        .with_context(|| cluster.diagnostics())?;
    cluster.wait_until_healthy()
}
