//! Managers that fail, that are cut off, nodes that leave and come back, and the agent as a service.

use std::{
    collections::BTreeSet,
    fs,
    io::Write as _,
    os::unix::net::UnixDatagram,
    path::{Path, PathBuf},
    process::Command,
    sync::{
        Arc, Mutex, PoisonError,
        atomic::{AtomicBool, Ordering},
    },
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    lab::{command, eventually},
};
use serde_json::Value;

/// The networks that a node knows, by name.
fn networks(cluster: &Cluster, node: u32) -> Result<BTreeSet<String>> {
    let all = cluster.json(node, &["network", "ls"])?;
    let names = all.as_array().into_iter().flatten();
    Ok(names
        .filter_map(|network| network["name"].as_str().map(str::to_owned))
        .collect())
}

/// A node of this name in the listing of another, if there is exactly one.
fn listed(cluster: &Cluster, asked: u32, of: u32) -> Result<Value> {
    let all = cluster.json(asked, &["node", "ls"])?;
    let nodes = all.as_array().into_iter().flatten();
    let found: Vec<_> = nodes.filter(|node| node["name"] == node_name(of)).collect();
    ensure!(found.len() == 1, "node {of} is not listed once: {all}");
    Ok(found[0].clone())
}

fn has_quorum(cluster: &Cluster, node: u32, expected: bool) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(node)?;
        ensure!(status["managers"]["quorum"] == expected, "{status}");
        Ok(())
    })
}

#[test]
fn five_managers_decide_without_two_and_without_three_they_say_that_they_do_not() -> Result<()> {
    const WORKER: u32 = 6;
    let mut cluster =
        Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d", "e", "f"]), 5)?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "f"])?;
    let (_echo, stream) = cluster.start_stream("a", "f", "green")?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let others: Vec<u32> = (1..=5).filter(|node| *node != leader).collect();
    let (second, third, asked) = (others[0], others[1], others[2]);

    for node in [leader, second] {
        cluster.agent_mut(node)?.kill()?;
    }
    let red = ["network", "create", "--subnet", "10.8.0.0/24", "red"];
    cluster
        .overlay(asked, &red)
        .with_context(|| cluster.diagnostics())?;
    cluster.wait_for_network(WORKER, "red")?;
    let next = eventually(SETTLE_TIMEOUT, || cluster.leader(asked))?;
    ensure!(
        next != leader && next != second,
        "node {next} leads, which is dead"
    );
    // A worker decides nothing, and says who does.
    let (status, said) = cluster.expect_failure(WORKER, &["network", "create", "blue"])?;
    ensure!(status == 1 && said.contains("manager"), "{status}: {said}");

    cluster.agent_mut(third)?.kill()?;
    // What is asked of a leader that still believes in its majority is decided later, or never.
    for node in [asked, WORKER] {
        has_quorum(&cluster, node, false)?;
    }
    let (status, said) = cluster.expect_failure(asked, &["network", "create", "late"])?;
    ensure!(
        status == 1 && said.contains("3 of 5 managers are needed"),
        "{status}: {said}"
    );
    for node in [leader, second, third] {
        ensure!(
            said.contains(&node_name(node)),
            "{} is not named: {said}",
            node_name(node)
        );
    }
    let status = command::run(
        &mut cluster.command(asked, &["status"])?,
        overlay_tests::cluster::COMMAND_TIMEOUT,
    )?;
    ensure!(
        status.status.code() == Some(1) && status.stdout.contains("NO QUORUM"),
        "{status:?}"
    );

    for node in [leader, second, third] {
        cluster.agent_mut(node)?.start()?;
    }
    has_quorum(&cluster, asked, true)?;
    let late = ["network", "create", "--subnet", "10.9.0.0/24", "late"];
    cluster
        .overlay(asked, &late)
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
fn a_leader_that_is_cut_off_decides_nothing_and_then_takes_what_the_others_decided() -> Result<()> {
    const WORKER: u32 = 4;
    let containers = ["a", "b", "c", "d"];
    let mut cluster = Cluster::with_managers(spec_with_containers(&containers), 3)?;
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

    has_quorum(&cluster, leader, false)?;
    let (status, said) = cluster.expect_failure(leader, &["network", "create", "lost"])?;
    ensure!(
        status == 1 && said.contains("2 of 3 managers are needed"),
        "{status}: {said}"
    );
    let known = networks(&cluster, leader)?;
    ensure!(
        known.contains("old") && !known.contains("red"),
        "node {leader} is not cut off: {known:?}"
    );
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;

    cluster.lab.underlay.heal()?;
    has_quorum(&cluster, leader, true)?;
    eventually(SETTLE_TIMEOUT, || {
        let leaders: BTreeSet<u32> = (1..=3)
            .map(|node| cluster.leader(node))
            .collect::<Result<_>>()?;
        ensure!(leaders.len() == 1, "{leaders:?} lead");
        Ok(())
    })?;
    // It decides again with the others, and what comes now comes after all that was decided before.
    let after = ["network", "create", "--subnet", "10.10.0.0/24", "after"];
    cluster
        .overlay(leader, &after)
        .with_context(|| cluster.diagnostics())?;
    let wanted = ["after", "green", "red"].map(str::to_owned);
    for node in 1..=WORKER {
        cluster.wait_for_network(node, "after")?;
        let known = networks(&cluster, node)?;
        ensure!(
            known == BTreeSet::from(wanted.clone()),
            "node {node} knows {known:?}"
        );
    }
    cluster.wait_for_ping(of(leader), of(WORKER), "green")?;
    cluster.wait_for_ping(of(WORKER), of(leader), "green")
}

#[test]
fn a_node_that_leaves_comes_back_under_its_name() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b", "c"])?;
    let before = listed(&cluster, 1, 3)?;
    let (status, said) = cluster.expect_failure(3, &["leave", "--yes"])?;
    ensure!(status == 1 && said.contains("endpoint"), "{status}: {said}");
    cluster.overlay(3, &["endpoint", "detach", "green", "c"])?;
    cluster.overlay(3, &["leave", "--yes"])?;
    let status = cluster.status(3)?;
    ensure!(status["state"] == "no_cluster", "{status}");
    eventually(SETTLE_TIMEOUT, || {
        let gone = listed(&cluster, 1, 3)?;
        ensure!(gone["status"] == "left", "{gone}");
        let endpoints = cluster.json(2, &["endpoint", "ls", "--all"])?;
        ensure!(!endpoints.to_string().contains("\"c\""), "{endpoints}");
        Ok(())
    })?;

    cluster.join(3, 1, "worker")?;
    let back = listed(&cluster, 1, 3)?;
    // It made itself a new key, and an index is never given twice.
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

#[test]
fn an_evicted_node_is_told_so_and_comes_back_with_a_new_token_alone() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b", "c"])?;
    let old = cluster.token(1, "worker")?;
    let told = |cluster: &Cluster| {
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
    told(&cluster)?;
    eventually(SETTLE_TIMEOUT, || {
        let peers = cluster.json(2, &["peers"])?.to_string();
        let endpoints = cluster.json(2, &["endpoint", "ls", "--all"])?.to_string();
        ensure!(
            !peers.contains("node-3") && !endpoints.contains("\"c\""),
            "node 2 still has it: {peers} {endpoints}"
        );
        Ok(())
    })?;
    let ping = cluster.lab.ping("a", "c", "green")?.count(3).run()?;
    ensure!(
        ping.received == 0,
        "an evicted node still answers: {ping:?}"
    );

    // Nor does a new start bring it back.
    cluster.agent_mut(3)?.stop()?;
    cluster.agent_mut(3)?.start()?;
    told(&cluster)?;
    let join = |token: &str| {
        cluster
            .join_with_token(3, 1, token)
            .map_err(|error| format!("{error:#}"))
    };
    let said = join(&old).err().context("a member joined again")?;
    ensure!(said.contains("already") && said.contains("leave"), "{said}");
    // No manager in reach hears that it goes, and it keeps nothing all the same.
    cluster.lab.underlay.partition(&[3])?;
    cluster.overlay(3, &["leave", "--force", "--yes"])?;
    cluster.lab.underlay.heal()?;
    let said = join(&old).err().context("the token of before lets it in")?;
    ensure!(said.contains("rotated"), "{said}");

    cluster.join(3, 1, "worker")?;
    let back = listed(&cluster, 1, 3)?;
    ensure!(back["status"] != "left", "{back}");
    cluster.attach("c", "green", &[])?;
    cluster.wait_for_ping("a", "c", "green")?;
    cluster.wait_for_ping("c", "b", "green")
}

#[test]
fn an_agent_that_is_killed_before_it_wrote_down_what_it_did_interrupts_nothing() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], &["a", "b"])?;
    let (_echo, stream) = cluster.start_stream("a", "b", "green")?;
    // Nobody tells it of b for a while: it goes by what is in the kernel.
    for node in [2, 1] {
        cluster.agent_mut(node)?.kill()?;
    }
    let record = cluster.agent(1)?.run_dir().join("desired.json");
    fs::remove_file(&record).with_context(|| format!("remove {}", record.display()))?;
    let before = cluster.agent(1)?.log_text().len();
    cluster.agent_mut(1)?.start()?;
    eventually(SETTLE_TIMEOUT, || {
        let log = cluster.agent(1)?.log_text();
        let looked = log[before..].contains("checked=Complete");
        ensure!(looked, "the agent has not looked at the kernel yet: {log}");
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
fn a_reload_takes_over_what_makes_sense_and_nothing_else() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    let file = cluster.agent(1)?.config_path();
    let loud = fs::read_to_string(&file)?;
    let level = "level = \"overlay_agent=debug,warn\"";
    ensure!(loud.contains(level), "{loud}");
    let reload = |text: &str, expected: &[&str]| -> Result<()> {
        let agent = cluster.agent(1)?;
        let before = agent.log_text().len();
        fs::write(&file, text)?;
        agent.reload()?;
        eventually(SETTLE_TIMEOUT, || {
            let log = agent.log_text();
            let news = &log[before..];
            let line = news
                .lines()
                .find(|line| expected.iter().all(|part| line.contains(part)));
            ensure!(line.is_some(), "no line with {expected:?}: {news}");
            Ok(())
        })
    };
    let path = file.display().to_string();
    let is_told = |network: &str| -> Result<bool> {
        let log = cluster.agent(1)?.log_text();
        Ok(log.contains(&format!("network {network} created")))
    };
    let created = |network: &str| -> Result<()> {
        cluster.create_network(network, &[])?;
        cluster.wait_for_network(1, network)
    };
    let heard = |network: &str| {
        eventually(SETTLE_TIMEOUT, || {
            ensure!(is_told(network)?, "network {network} is not in the log");
            Ok(())
        })
    };

    created("first")?;
    heard("first")?;
    let quiet = loud.replace(level, "level = \"error\"");
    reload(
        &quiet,
        &["INFO", "applied the new value of `log.level`", &path],
    )?;
    created("silent")?;
    // An error is said at any level: where it stands, and what is wrong.
    let broken = format!("{loud}[dns]\nenabled = perhaps\n");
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
    let unknown = format!("unknown = 1\n{loud}");
    reload(
        &unknown,
        &["ERROR", "keeping the current settings", &path, "unknown"],
    )?;
    created("still-silent")?;

    // What only a start takes over is named; the rest of the file is taken over.
    let file_and_port = format!("{loud}[control]\nport = 7999\n");
    fs::write(&file, &loud)?;
    cluster.agent(1)?.reload()?;
    // Nothing of a reload is in the log at the level of before, so it is waited for through what follows.
    eventually(SETTLE_TIMEOUT, || {
        let network = format!("loud-{}", networks(&cluster, 1)?.len());
        created(&network)?;
        ensure!(is_told(&network)?, "network {network} is not in the log");
        Ok(())
    })?;
    reload(
        &file_and_port,
        &["WARN", "`control.port` has changed", "restart"],
    )?;
    for network in ["silent", "still-silent"] {
        ensure!(!is_told(network)?, "network {network} is in the log");
    }
    cluster.check_healthy(1)?;
    // SIGTERM ends it with status 0.
    cluster.agent_mut(1)?.stop()
}

/// What a service manager would hear.
struct Notified {
    messages: Arc<Mutex<Vec<String>>>,
    stop: Arc<AtomicBool>,
}

impl Notified {
    fn at(path: &Path) -> Result<Self> {
        let socket = UnixDatagram::bind(path).context("make a socket for notifications")?;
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

    /// All that came, in order.
    fn all(&self) -> Vec<String> {
        let messages = self.messages.lock();
        messages.unwrap_or_else(PoisonError::into_inner).clone()
    }

    /// Waits until messages after the first `from` have these assignments, in this order; how many came.
    fn heard(&self, from: usize, assignments: &[&str]) -> Result<usize> {
        eventually(SETTLE_TIMEOUT, || {
            let all = self.all();
            let mut wanted = assignments.iter();
            let mut next = wanted.next();
            for message in &all[from..] {
                while next.is_some_and(|next| message.lines().any(|line| line.starts_with(next))) {
                    next = wanted.next();
                }
            }
            ensure!(
                next.is_none(),
                "{next:?} does not come after {from}: {all:?}"
            );
            Ok(all.len())
        })
    }
}

impl Drop for Notified {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Relaxed);
    }
}

#[test]
fn the_service_manager_hears_of_start_life_reload_and_stop() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let path = cluster.lab.directory().join("notify");
    let notified = Notified::at(&path)?;
    let agent = cluster.agent_mut(1)?;
    agent.set_environment("NOTIFY_SOCKET", &path);
    agent.set_environment("WATCHDOG_USEC", "300000");
    agent.start()?;
    let count = notified.heard(0, &["READY=1", "STATUS=", "WATCHDOG=1", "WATCHDOG=1"])?;
    let all = notified.all();
    ensure!(
        all[0].contains("READY=1") && !all.iter().any(|message| message.contains("STOPPING")),
        "{all:?}"
    );

    agent.reload()?;
    let count = notified.heard(count, &["RELOADING=1", "MONOTONIC_USEC=", "READY=1"])?;
    // A file that makes no sense is over, too.
    fs::write(agent.config_path(), "[log")?;
    agent.reload()?;
    let count = notified.heard(count, &["RELOADING=1", "READY=1", "WATCHDOG=1"])?;
    // One that hangs does not live.
    agent.set_paused(true)?;
    // What it said before is heard first.
    thread::sleep(Duration::from_millis(500));
    let silent = notified.all().len();
    thread::sleep(Duration::from_secs(1));
    ensure!(
        notified.all().len() == silent,
        "a frozen agent says that it lives: {:?}",
        notified.all()
    );
    agent.set_paused(false)?;
    notified.heard(count, &["WATCHDOG=1"])?;
    agent.stop()?;
    notified.heard(count, &["STOPPING=1"]).map(drop)
}

/// How far the managers' log of a node was, as the file beside it says.
fn marked(cluster: &Cluster, node: u32) -> Result<u64> {
    let path = cluster
        .agent(node)?
        .state_dir()
        .join("cluster/manager.mark");
    let text = fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))?;
    let (_, index) = text.trim_end().split_once(' ').context("a mark")?;
    Ok(index.parse()?)
}

#[test]
fn a_manager_whose_log_is_gone_or_older_does_not_vote_until_it_is_taken_out_and_in() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c"]), 3)?;
    let store = cluster
        .agent(3)?
        .state_dir()
        .join("cluster/manager/store.redb");
    let copy = store.with_file_name("copy");
    let first = eventually(SETTLE_TIMEOUT, || marked(&cluster, 3))?;
    cluster.agent_mut(3)?.stop()?;
    fs::copy(&store, &copy)?;
    cluster.agent_mut(3)?.start()?;
    for network in ["one", "two", "three"] {
        cluster.create_network(network, &[])?;
    }
    eventually(SETTLE_TIMEOUT, || {
        let now = marked(&cluster, 3)?;
        ensure!(now >= first + 3, "{now} after {first}");
        Ok(())
    })?;
    for (why, is_older) in [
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
            let says = problems.contains(why) && problems.contains("overlay node demote");
            ensure!(says, "{status}");
            Ok(())
        })?;
        cluster.overlay(1, &["node", "demote", "node-3"])?;
        // It forgets its log when it sees that.
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(3)?;
            let troubled = status["problems"].to_string().contains(why);
            ensure!(status["node"]["role"] == "worker" && !troubled, "{status}");
            Ok(())
        })?;
        cluster.overlay(1, &["node", "promote", "node-3"])?;
        cluster.wait_for_voters(1, 3)?;
        cluster.wait_for_voters(3, 3)?;
        eventually(SETTLE_TIMEOUT, || marked(&cluster, 3))?;
    }
    cluster.wait_until_healthy()?;

    // It knows the key of the root, which tokens name.
    let before = cluster.token(1, "worker")?;
    let evict = ["node", "rm", "--force", "--yes", "node-3"];
    let output = command::run(&mut cluster.command(1, &evict)?, SETTLE_TIMEOUT)?;
    ensure!(
        output.stderr.contains("Do not join any hosts before"),
        "{output:?}"
    );
    let root = |token: &str| token.split('-').nth(2).map(str::to_owned);
    eventually(SETTLE_TIMEOUT, || {
        let now = cluster.token(1, "worker")?;
        ensure!(
            root(&now) != root(&before),
            "the root is still that of before"
        );
        Ok(())
    })
}

/// A small file system, gone when dropped.
struct SmallDisk(PathBuf);

impl SmallDisk {
    fn at(path: &Path) -> Result<Self> {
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
fn a_manager_that_met_a_full_disk_goes_on_when_there_is_room_again() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let state = cluster.agent(1)?.state_dir();
    let _disk = SmallDisk::at(&state)?;
    cluster.agent_mut(1)?.start()?;
    cluster.init(1, &[])?;
    let ballast = state.join("ballast");
    // Until there is no room at all.
    let mut file = fs::File::create(&ballast)?;
    while file.write_all(&[0; 4096]).is_ok() {}
    let mut made = 0;
    let said = loop {
        let name = format!("n{made}");
        let output = cluster
            .command(1, &["network", "create", &name])?
            .output()?;
        if !output.status.success() {
            break String::from_utf8(output.stderr)?;
        }
        made += 1;
        ensure!(made < 300, "the disk is not full after {made} networks");
    };
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(1)?;
        let told = status["problems"].to_string() + &said;
        ensure!(told.contains("No space left"), "{said}: {status}");
        Ok(())
    })?;
    drop(file);
    fs::remove_file(&ballast)?;
    cluster
        .create_network_with_retry(1, "later", &[])
        .with_context(|| cluster.diagnostics())?;
    cluster.wait_until_healthy()
}
