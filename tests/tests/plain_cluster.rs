//! Tests building and operating a cluster of real agents through the CLI. Tests that need IPsec are
//! in `encrypted_cluster`.

use std::{
    collections::BTreeSet,
    fs,
    os::unix::{fs::PermissionsExt as _, process::CommandExt as _},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    SharedFixture,
    cluster::{
        API_SHORTCUTS, COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers,
    },
    lab::{
        command, eventually,
        traffic::{Stream, UdpEcho},
    },
    one_cluster,
};
use serde_json::Value;

use crate::plain_manual::procedure;

const PAYLOAD: &[u8] = b"said between containers";

/// Attaches `containers` to the new unencrypted network `green`, and waits until they reach each
/// other.
fn connect_plain(cluster: &mut Cluster, containers: &[&str]) -> Result<()> {
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/16"], containers)
}

static CLUSTER: SharedFixture<Cluster> =
    SharedFixture::new(|| Cluster::up(spec_with_containers(&["a", "b", "c"])));

one_cluster! {
    CLUSTER:
    attached_containers_reach_and_resolve_each_other,
    network_and_endpoint_errors_identify_the_conflict,
}

fn attached_containers_reach_and_resolve_each_other(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    connect_plain(cluster, &["a", "b", "c"])?;
    cluster.lab.ping("a", "c", "green")?.expect_no_loss()?;

    // The same container name in another network is a separate endpoint.
    cluster.create_network("red", &["--subnet", "10.8.0.0/24"])?;
    cluster.attach("a", "red", &[])?;
    cluster.attach("b", "red", &[])?;
    cluster.wait_for_ping("a", "b", "red")?;
    ensure!(cluster.lab.ip("a", "green")? != cluster.lab.ip("a", "red")?);

    let all = cluster.json(2, &["endpoint", "ls", "--all"])?;
    let names: BTreeSet<_> = all
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| Some((one["network"].as_str()?, one["name"].as_str()?)))
        .collect();
    let expected = [
        ("green", "a"),
        ("green", "b"),
        ("green", "c"),
        ("red", "a"),
        ("red", "b"),
    ];
    ensure!(names == BTreeSet::from(expected), "{all}");

    for (query, address) in [
        ("b", cluster.lab.ip("b", "green")?),
        ("c.green", cluster.lab.ip("c", "green")?),
        ("b.red", cluster.lab.ip("b", "red")?),
    ] {
        eventually(SETTLE_TIMEOUT, || {
            let found = overlay_tests::cluster::resolve(cluster.lab.netns("a")?, query)?;
            ensure!(
                found == [address],
                "{query} is {found:?}, and not {address}"
            );
            Ok(())
        })?;
    }

    cluster.overlay(3, &["endpoint", "detach", "green", "c"])?;
    eventually(SETTLE_TIMEOUT, || {
        let all = cluster.json(1, &["endpoint", "ls", "--all"])?.to_string();
        ensure!(!all.contains("\"c\""), "{all}");
        Ok(())
    })?;
    Ok(())
}

#[test]
fn three_managers_survive_leader_failure_and_recover_quorum() -> Result<()> {
    let mut cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c", "d"]), 3)?;
    connect_plain(&mut cluster, &["a", "d"])?;
    let echo = UdpEcho::start(cluster.lab.netns("d")?, cluster.lab.ip("d", "green")?, 7)?;
    let stream = Stream::start(cluster.lab.netns("a")?, echo.address, 50, 200, PAYLOAD)?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?;
        ensure!(status["managers"]["total"] == 3, "{status}");
        Ok(())
    })?;
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(2))?;
    let other = if leader == 2 { 3 } else { 2 };
    cluster.agent_mut(leader)?.kill()?;
    let started = Instant::now();
    cluster.overlay(
        other,
        &["network", "create", "--subnet", "10.8.0.0/24", "red"],
    )?;
    println!(
        "a network was created {:?} after the leader was killed",
        started.elapsed()
    );
    // The worker learns of the network from one of the remaining managers.
    cluster.wait_for_network(4, "red")?;
    cluster.agent_mut(leader)?.start()?;
    cluster.wait_for_network(leader, "red")?;

    // With two of three managers down, traffic continues, but changes fail with an error about the
    // quorum.
    let third = (1..=3)
        .find(|node| *node != other && *node != leader)
        .context("a third manager")?;
    cluster.agent_mut(leader)?.kill()?;
    cluster.agent_mut(third)?.kill()?;
    // Wait until the quorum loss is detected. An earlier request could enter the leader's Raft log
    // and be committed when the other managers return.
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(other)?;
        ensure!(status["managers"]["quorum"] == false, "{status}");
        Ok(())
    })?;
    let (status, message) = cluster.expect_failure(other, &["network", "create", "late"])?;
    ensure!(status == 1, "{status}: {message}");
    ensure!(
        message.contains("manager"),
        "the loss of quorum is not reported: {message}"
    );
    cluster.agent_mut(leader)?.start()?;
    cluster.agent_mut(third)?.start()?;
    cluster.create_network_with_retry(other, "late", &[])?;
    stream
        .stop()?
        .expect_no_loss()
        .with_context(|| cluster.diagnostics())?;
    Ok(())
}

#[test]
fn nodes_are_promoted_and_demoted() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.overlay(1, &["node", "promote", "node-2", "node-3"])?;
    eventually(SETTLE_TIMEOUT, || {
        let all = cluster.json(3, &["node", "ls"])?;
        let managers = all.as_array().into_iter().flatten();
        let ready = managers.filter(|one| {
            one["manager_status"] == "leader" || one["manager_status"] == "reachable"
        });
        ensure!(ready.count() == 3, "{all}");
        Ok(())
    })?;
    // The founding manager can be demoted, whichever manager is the leader.
    eventually(SETTLE_TIMEOUT, || {
        cluster.overlay(2, &["node", "demote", "node-1"])
    })?;
    cluster.overlay(3, &["node", "update", "--label-add=zone=a", "node-1"])?;
    let secrets = cluster
        .agent(1)?
        .state_dir()
        .join("cluster/manager/store.redb");
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!secrets.exists(), "a worker keeps the managers' state");
        Ok(())
    })?;
    let (status, message) = cluster.expect_failure(1, &["network", "create", "green"])?;
    ensure!(
        status == 1 && message.contains("manager"),
        "{status}: {message}"
    );
    let (_, message) = cluster.expect_failure(2, &["leave", "--yes"])?;
    ensure!(message.contains("demote"), "{message}");
    cluster.overlay(1, &["leave", "--yes"])?;
    let status = cluster.status(1)?;
    ensure!(status["state"] == "no_cluster", "{status}");
    Ok(())
}

#[test]
fn rejected_join_is_explained_on_both_sides() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b", "c"]))?;
    for node in 1..=3 {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    let token = cluster.token(1, "worker")?;
    let assert_rejected = |node, at, token: &str, reason: &str| -> Result<()> {
        let error = cluster
            .join_with_token(node, at, token)
            .err()
            .with_context(|| format!("node {node} joined with an invalid token"))?;
        ensure!(format!("{error:#}").contains(reason), "{error:#}");
        ensure!(
            !format!("{error:#}").contains(token),
            "the token is in the error: {error:#}"
        );
        Ok(())
    };
    assert_rejected(2, 1, "OVL1-W-nonsense", "token")?;
    let flipped = corrupt_token(&token);
    assert_rejected(2, 1, &flipped, "checksum")?;
    // A token of another cluster is rejected.
    cluster.init(3, &[])?;
    let foreign = cluster.token(3, "worker")?;
    let error = cluster.join_with_token(2, 1, &foreign);
    ensure!(error.is_err(), "a token of another cluster was accepted");
    // A token that has been rotated is rejected.
    cluster.overlay(1, &["token", "rotate", "worker"])?;
    assert_rejected(2, 1, &token, "rotated")?;
    // An expired token is rejected.
    cluster.overlay(1, &["token", "rotate", "worker", "--expires", "1s"])?;
    let short = cluster.token(1, "worker")?;
    thread::sleep(Duration::from_secs(2));
    assert_rejected(2, 1, &short, "expired")?;
    cluster.overlay(1, &["token", "rotate", "worker"])?;
    let log = cluster.agent(1)?.log_text();
    ensure!(
        log.contains("rejected a join request"),
        "the manager did not log the rejection: {log}"
    );
    // A node name that is already in use is rejected.
    let new = cluster.token(1, "worker")?;
    let mut taken = cluster.command(
        2,
        &[
            "join",
            "--token-file",
            "-",
            "--name",
            &node_name(1),
            &cluster.address(1)?.to_string(),
        ],
    )?;
    let output = command::run_with_input(&mut taken, Some(&new), COMMAND_TIMEOUT)?;
    ensure!(
        !output.status.success() && output.stderr.contains(&node_name(1)),
        "{output:?}"
    );
    // Advertising another node's address is rejected.
    let own = cluster.address(1)?.to_string();
    let arguments = ["join", "--token-file", "-", "--advertise", &own, &own];
    let mut doubled = cluster.command(2, &arguments)?;
    let output = command::run_with_input(&mut doubled, Some(&new), COMMAND_TIMEOUT)?;
    ensure!(
        !output.status.success() && output.stderr.contains(&own),
        "{output:?}"
    );
    // A valid join succeeds, and a second join of the same node is rejected.
    cluster.join_with_token(2, 1, &new)?;
    assert_rejected(2, 1, &new, "already")?;
    // A join succeeds through a node that was promoted a moment ago.
    cluster.overlay(3, &["leave", "--force", "--yes"])?;
    cluster.overlay(1, &["node", "promote", "node-2"])?;
    cluster.join_with_token(3, 2, &new)?;
    // A new root CA invalidates the tokens before the command returns. The members stay.
    cluster.overlay(3, &["leave", "--yes"])?;
    cluster.overlay(1, &["node", "rm", "--force", "--yes", "node-3"])?;
    let before = cluster.token(1, "worker")?;
    cluster.overlay(2, &["ca", "rotate"])?;
    assert_rejected(3, 2, &before, "current token")?;
    cluster.join_with_token(3, 1, &cluster.token(2, "worker")?)?;
    cluster.overlay(2, &["network", "create", "blue"])?;
    // No token may appear in any agent's log.
    for node in 1..=3 {
        let log = cluster.agent(node)?.log_text();
        for secret in [&token, &new, &foreign] {
            ensure!(!log.contains(secret.as_str()), "a token is in a log");
        }
    }
    Ok(())
}

/// Returns `token` with one character of its secret changed.
fn corrupt_token(token: &str) -> String {
    let at = token.len() / 2;
    let other = if token.as_bytes()[at] == b'A' {
        'B'
    } else {
        'A'
    };
    format!("{}{other}{}", &token[..at], &token[at + 1..])
}

fn network_and_endpoint_errors_identify_the_conflict(cluster: &mut Cluster) -> Result<()> {
    cluster.reset()?;
    cluster.create_network("green", &["--subnet", "10.7.0.0/24"])?;
    let assert_rejected = |cluster: &Cluster, arguments: &[&str], parts: &[&str]| -> Result<()> {
        let (status, message) = cluster.expect_failure(1, arguments)?;
        ensure!(matches!(status, 1 | 2), "{arguments:?}: {status}");
        for part in parts {
            ensure!(
                message.contains(part),
                "{arguments:?}: no `{part}` in: {message}"
            );
        }
        Ok(())
    };
    let create = ["network", "create"];
    let with = |more: &[&'static str]| -> Vec<&str> {
        create.iter().copied().chain(more.iter().copied()).collect()
    };
    assert_rejected(
        cluster,
        &with(&["--subnet", "10.7.0.128/25", "x"]),
        &["10.7.0.128/25", "green"],
    )?;
    assert_rejected(cluster, &with(&["green"]), &["green"])?;
    // The underlay's subnet is rejected, because the host would lose its route to the underlay.
    let wire = format!("{}/24", cluster.address(1)?);
    let net: String = wire
        .rsplit_once('.')
        .map_or(String::new(), |(net, _)| format!("{net}.0/24"));
    assert_rejected(
        cluster,
        &["network", "create", "--subnet", &net, "x"],
        &[&net, "overlaps this host's route to"],
    )?;
    assert_rejected(
        cluster,
        &with(&["--subnet", "10.9.0.1/24", "x"]),
        &["10.9.0.0/24"],
    )?;
    assert_rejected(cluster, &with(&["--driver", "bridge", "x"]), &["bridge"])?;
    assert_rejected(cluster, &with(&["--opt", "unknown=1", "x"]), &["unknown"])?;
    assert_rejected(
        cluster,
        &["network", "rm", "--yes", "nothing"],
        &["nothing"],
    )?;
    assert_rejected(cluster, &["network", "rm", "green"], &["--yes"])?;

    cluster.create_network(
        "managed",
        &["--attachable=false", "--subnet", "10.9.0.0/24"],
    )?;
    let netns = cluster.lab.netns("a")?.name().to_owned();
    assert_rejected(
        cluster,
        &[
            "endpoint", "attach", "managed", "--netns", &netns, "--name", "a",
        ],
        &["managed"],
    )?;
    cluster.attach("a", "managed", &["--managed"])?;
    assert_rejected(
        cluster,
        &["network", "rm", "--yes", "managed"],
        &["endpoint"],
    )?;
    assert_rejected(
        cluster,
        &[
            "endpoint", "attach", "green", "--netns", "nowhere", "--name", "x",
        ],
        &["nowhere"],
    )?;
    assert_rejected(
        cluster,
        &[
            "endpoint", "attach", "green", "--netns", &netns, "--name", "x", "--ip", "10.7.0.1",
        ],
        &["10.7.0.1"],
    )?;
    cluster.attach("b", "green", &["--ip", "10.7.0.77"])?;
    ensure!(cluster.lab.ip("b", "green")?.to_string() == "10.7.0.77");
    Ok(())
}

#[test]
fn api_socket_is_restricted_to_root_and_the_group() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a"]))?;
    let agent = cluster.agent(1)?;
    let mode = std::fs::metadata(agent.socket())?.permissions().mode() & 0o777;
    ensure!(
        matches!(mode, 0o600 | 0o660),
        "the socket has mode {mode:o}"
    );
    for path in [agent.state_dir(), agent.run_dir()] {
        let mode = std::fs::metadata(&path)?.permissions().mode() & 0o077;
        ensure!(
            mode & 0o022 == 0,
            "{} may be written by others",
            path.display()
        );
    }
    // Make the parent directories accessible to all users, so that only the socket's own
    // permissions restrict access.
    for directory in agent.socket().ancestors().skip(1).take(3) {
        if directory.starts_with(cluster.lab.directory()) {
            std::fs::set_permissions(directory, std::fs::Permissions::from_mode(0o755))?;
        }
    }
    let mut status = agent.command(&["status"])?;
    let nobody = 65534;
    status.uid(0).gid(0);
    ensure!(command::run(&mut status, COMMAND_TIMEOUT)?.status.code() == Some(0));
    // Run the CLI without `nsenter`, which needs root. The socket is in the file system, so the
    // network namespace does not matter.
    let mut status = std::process::Command::new(overlay_tests::lab::overlay_binary()?);
    status
        .arg("--socket")
        .arg(agent.socket())
        .arg("status")
        .uid(nobody)
        .gid(nobody);
    let output = command::run(&mut status, COMMAND_TIMEOUT)?;
    ensure!(
        output.status.code() == Some(1) && output.stderr.contains("root"),
        "{output:?}"
    );
    Ok(())
}

/// Checks the agent's base memory use, while `agent_memory` checks the cost per endpoint. The
/// budget is 10% above the measured value.
#[test]
fn agent_memory_with_one_endpoint_is_within_budget() -> Result<()> {
    const MEMORY_BUDGET: u64 = 6800 << 10;
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    connect_plain(&mut cluster, &["a"])?;
    eventually(SETTLE_TIMEOUT, || {
        let memory = cluster.agent(1)?.anon_rss_bytes()?;
        ensure!(
            memory <= MEMORY_BUDGET,
            "the agent holds {memory} bytes: find what grew, or raise the budget and docs/development/benchmarks/control.md"
        );
        Ok(())
    })
}

#[test]
fn concurrent_joins_succeed_with_unique_indices() -> Result<()> {
    const NODES: u32 = 6;
    let containers: Vec<String> = (1..=NODES).map(|node| format!("c{node}")).collect();
    let containers: Vec<&str> = containers.iter().map(String::as_str).collect();
    let mut cluster = Cluster::new(spec_with_containers(&containers))?;
    for node in 1..=NODES {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &[])?;
    let token = cluster.token(1, "worker")?;
    thread::scope(|scope| {
        let joins: Vec<_> = (2..=NODES)
            .map(|node| {
                let (cluster, token) = (&cluster, &token);
                scope.spawn(move || cluster.join_with_token(node, 1, token))
            })
            .collect();
        for join in joins {
            join.join()
                .map_err(|_| anyhow::anyhow!("a thread panicked"))??;
        }
        anyhow::Ok(())
    })?;
    eventually(SETTLE_TIMEOUT, || {
        for node in 1..=NODES {
            let status = cluster.status(node)?;
            ensure!(status["nodes"]["ready"] == NODES, "node {node}: {status}");
        }
        Ok(())
    })?;
    let all = cluster.json(1, &["node", "ls"])?;
    let indices: BTreeSet<_> = all
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|one| one["index"].as_u64())
        .collect();
    ensure!(
        indices.len() == NODES as usize,
        "a node index was assigned twice: {all}"
    );
    Ok(())
}

#[test]
fn a_locked_manager_is_unlocked_and_a_backup_is_restored() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    let message = cluster.init(1, &["--autolock"])?;
    let key = message
        .split_whitespace()
        .find(|word| word.starts_with("OVLKEY-1-"))
        .context("an unlock key")?
        .to_owned();
    cluster.join(2, 1, "worker")?;
    cluster.create_network("green", &["--subnet", "10.7.0.0/24"])?;
    cluster.agent_mut(1)?.stop()?;
    cluster.agent_mut(1)?.start()?;
    let status = cluster.status(1)?;
    ensure!(status["state"] == "locked", "{status}");
    ensure!(!status["problems"].to_string().contains("join"), "{status}");
    let (_, message) = cluster.expect_failure(1, &["unlock-key"])?;
    ensure!(message.contains("autolock is on"), "{message}");
    let (_, message) = cluster.expect_failure(1, &["token", "show", "worker"])?;
    ensure!(message.contains("unlock"), "{message}");
    let [step] = procedure("operation.md", "Unlock a manager", &[])?;
    let arguments = Vec::from_iter(step.line.split(' ').skip(1));
    let unlock = |key: &str| -> Result<command::Output> {
        let mut unlock = cluster.command(step.host()?, &arguments)?;
        command::run_with_input(&mut unlock, Some(key), COMMAND_TIMEOUT)
    };
    let wrong = unlock(&corrupt_token(&key))?;
    ensure!(
        !wrong.status.success() && !wrong.stderr.contains(&key),
        "{wrong:?}"
    );
    let right = unlock(&key)?;
    ensure!(right.status.success(), "{right:?}");
    step.check(&right.stdout)?;
    eventually(SETTLE_TIMEOUT, || cluster.token(1, "worker"))?;
    cluster.overlay(1, &["autolock", "off"])?;

    // Restoring a backup loses only the changes that were made after the backup.
    let files = cluster.lab.directory().to_owned();
    let (backup, key_file) = (files.join("backup"), files.join("backup.key"));
    let (backup, key_file) = (backup.display().to_string(), key_file.display().to_string());
    cluster.overlay(1, &["backup", "--out", &backup, "--key-out", &key_file])?;
    for path in [&backup, &key_file] {
        let mode = std::fs::metadata(path)?.permissions().mode() & 0o777;
        ensure!(mode == 0o600, "{path} has mode {mode:o}");
    }
    let (_, message) =
        cluster.expect_failure(1, &["backup", "--out", &backup, "--key-out", &key_file])?;
    ensure!(message.contains("exists"), "{message}");
    cluster.create_network("late", &["--subnet", "10.8.0.0/24"])?;
    cluster.overlay(1, &["restore", "--key-file", &key_file, "--yes", &backup])?;
    let networks = cluster.json(1, &["network", "ls"])?.to_string();
    ensure!(
        networks.contains("green") && !networks.contains("late"),
        "{networks}"
    );
    // The worker switches to the restored cluster state, which lacks the network `late`.
    eventually(SETTLE_TIMEOUT, || {
        let networks = cluster.json(2, &["network", "ls"])?.to_string();
        ensure!(!networks.contains("late"), "{networks}");
        Ok(())
    })?;
    cluster.create_network("after", &["--subnet", "10.8.0.0/24"])?;
    cluster.wait_for_network(2, "after")?;

    // A restore with the wrong key changes nothing. A restore without a backup file uses the
    // manager's current state.
    fs::write(&key_file, key)?;
    let (_, message) =
        cluster.expect_failure(1, &["restore", "--key-file", &key_file, "--yes", &backup])?;
    ensure!(message.contains("key"), "{message}");
    ensure!(cluster.status(1)?["state"] == "member", "{message}");
    cluster.overlay(1, &["restore", "--yes"])?;
    cluster.create_network_with_retry(1, "on", &["--subnet", "10.9.0.0/24"])?;
    cluster.wait_for_network(2, "on")
}

/// The most common reason for a node to appear down is a firewall that allows the control port for
/// TCP but not for UDP.
#[test]
fn blocked_gossip_udp_is_reported_with_the_port_to_open() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &[], &["a", "b"])?;
    cluster.wait_until_healthy()?;
    let nft = |rules: &str| cluster.lab.node(2)?.netns.run("nft", rules);
    nft("add table inet blocked")?;
    for hook in ["input", "output"] {
        nft(&format!(
            "add chain inet blocked {hook} {{ type filter hook {hook} priority 0 ; }}"
        ))?;
        nft(&format!("add rule inet blocked {hook} udp dport 7790 drop"))?;
    }
    let text = "on TCP 7790 but not on UDP 7790";
    for (node, other) in [(1, "node-2"), (2, "node-1")] {
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.json(node, &["node", "ls"])?;
            let mut all = listed.as_array().into_iter().flatten();
            let seen = all.find(|one| one["name"] == other);
            let seen = seen.with_context(|| format!("{other} is not in {listed}"))?;
            ensure!(
                seen["status"] == "down" && seen["reason"].to_string().contains(text),
                "{seen}"
            );
            Ok(())
        })?;
        let status = cluster.overlay_allowing_problems(node, &["status"])?;
        ensure!(
            status.contains(&format!("{other} responds {text}")),
            "{status}"
        );
        let peers = cluster.json(node, &["peers"])?;
        ensure!(peers[0]["reason"].to_string().contains(text), "{peers}");
    }
    nft("delete table inet blocked")?;
    cluster.wait_until_healthy()
}

/// Attaching and detaching endpoints, leaving the cluster and reloading the configuration must not
/// raise alarms.
#[test]
fn healthy_cluster_raises_no_alarms() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b", "c"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], &["a", "b", "c"])?;
    cluster.overlay(2, &["endpoint", "detach", "green", "b"])?;
    let file = cluster.agent(3)?.config_path();
    let changed = fs::read_to_string(&file)?.replace("event_sample = 1", "event_sample = 7");
    fs::write(&file, changed)?;
    cluster.agent(3)?.reload()?;
    let sampled = || {
        let record = cluster.agent(3)?.run_dir().join("desired.json");
        let record = fs::read_to_string(&record)?;
        let record: Value = serde_json::from_str(&record)?;
        ensure!(
            record.to_string().contains("\"event_sample\":7"),
            "{record}"
        );
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, sampled)?;
    cluster.overlay(3, &["endpoint", "detach", "green", "c"])?;
    cluster.overlay(3, &["leave", "--yes"])?;
    cluster.join(3, 1, "worker")?;
    // The reloaded setting remains in effect after the node rejoins.
    eventually(SETTLE_TIMEOUT, sampled)?;
    cluster.attach("b", "green", &[])?;
    cluster.wait_for_ping("a", "b", "green")?;
    for node in 1..=3 {
        eventually(SETTLE_TIMEOUT, || cluster.check_healthy(node))?;
        let drops = cluster.status(node)?["drops"].to_string();
        let log = cluster.agent(node)?.log_text();
        for alarm in [
            "ForeignTraffic",
            "Lies",
            "no route",
            "no underlay route",
            "repaired:",
            "openraft",
        ] {
            let line = log.lines().find(|line| line.contains(alarm));
            ensure!(
                line.is_none() && !drops.contains(alarm),
                "node {node}: {line:?} {drops}"
            );
        }
        let lost_route = log
            .lines()
            .find(|line| line.contains("the route to ") && line.contains(" was removed"));
        ensure!(lost_route.is_none(), "node {node}: {lost_route:?}");
    }
    for (command, path) in API_SHORTCUTS {
        eventually(SETTLE_TIMEOUT, || {
            let (printed, response) = (cluster.cli_json(1, command)?, cluster.json(1, command)?);
            ensure!(
                printed == response,
                "{command:?} prints {printed}, but {path} returns {response}"
            );
            Ok(())
        })?;
    }
    Ok(())
}
