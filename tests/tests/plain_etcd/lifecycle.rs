//! Creates clusters in etcd, and changes their managers.

use std::fs;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name, spec_with_containers},
    etcd::{ADDRESS, Authority, Credentials, DEFAULT_PREFIX, Etcd, Version, arguments, location},
    lab::eventually,
};

use super::{
    NETWORK, Traffic, check_accepts_changes, check_stays_out, contents, evict, start,
    wait_for_networks, wait_for_role, wait_for_store,
};
use crate::plain_managers::network_names;

const CONTAINERS: [&str; 4] = ["a", "b", "c", "d"];
const WORKER: u32 = 4;

#[test]
fn managers_and_store_are_replaceable_with_etcd_3_4() -> Result<()> {
    managers_and_store_are_replaceable(Version::V3_4)
}

#[test]
#[ignore = "repeats a test with another etcd release: run with --long"]
fn managers_and_store_are_replaceable_with_etcd_3_5() -> Result<()> {
    managers_and_store_are_replaceable(Version::V3_5)
}

fn managers_and_store_are_replaceable(version: Version) -> Result<()> {
    let (mut cluster, etcd, key) = start(&CONTAINERS, 3, version)?;
    for node in 1..=WORKER {
        wait_for_store(&cluster, node, Some(DEFAULT_PREFIX))?;
    }
    contents::check_reveals_nothing(&cluster, &etcd, &key)?;
    let traffic = Traffic::start(&cluster, "a", "d")?;

    // One manager of three is enough, even if it was not the leader.
    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let survivor = leader % 3 + 1;
    let wiped = survivor % 3 + 1;
    for node in [leader, wiped] {
        cluster.agent_mut(node)?.kill()?;
    }
    check_accepts_changes(&cluster, survivor, "alone")?;
    cluster.wait_for_network(WORKER, "alone")?;

    // A manager has no files to lose. The survivor stops, so that the wiped manager must lead.
    fs::remove_dir_all(cluster.agent(wiped)?.state_dir().join("cluster/manager"))?;
    cluster.agent_mut(wiped)?.start()?;
    check_accepts_changes(&cluster, wiped, "wiped")?;
    cluster.agent_mut(survivor)?.stop()?;
    check_accepts_changes(&cluster, wiped, "leading")?;
    for node in [leader, survivor] {
        cluster.agent_mut(node)?.start()?;
    }
    for node in 1..=WORKER {
        for network in ["alone", "wiped", "leading"] {
            cluster.wait_for_network(node, network)?;
        }
    }
    cluster.wait_until_healthy()?;
    check_store_moves(&cluster, &etcd)?;
    traffic.expect_no_loss(&cluster)
}

/// Moves the state to the Raft log, and from there to another prefix in etcd.
fn check_store_moves(cluster: &Cluster, etcd: &Etcd) -> Result<()> {
    let mut networks = Vec::from_iter(network_names(cluster, 1)?);
    for (prefix, network) in [(None, "in-raft"), (Some("/other"), "in-etcd")] {
        let target = prefix.map_or_else(|| vec!["raft".to_owned()], |it| etcd.location(it));
        let moved = cluster.overlay(1, &arguments(&["store", "move"], &target));
        moved.with_context(|| cluster.diagnostics())?;
        for node in 1..=WORKER {
            wait_for_store(cluster, node, prefix)?;
        }
        cluster.wait_for_voters(1, 3)?;
        check_accepts_changes(cluster, 2, network)?;
        networks.push(network.to_owned());
        wait_for_networks(cluster, WORKER, &networks)?;
        cluster.wait_until_healthy()?;
    }
    ensure!(!etcd.dump("/other/")?.is_empty(), "the move wrote no keys");
    Ok(())
}

#[test]
#[ignore = "changes the managers of two clusters: run with --long"]
fn followers_and_leaders_can_be_demoted_and_evicted() -> Result<()> {
    for version in [Version::V3_4, Version::V3_5] {
        demote_and_evict(version).with_context(|| format!("with etcd {version:?}"))?;
    }
    Ok(())
}

fn demote_and_evict(version: Version) -> Result<()> {
    let (cluster, _etcd, _) = start(&CONTAINERS, 3, version)?;
    let container = |node: u32| CONTAINERS[node as usize - 1];
    let traffic = Traffic::start(&cluster, "a", "d")?;
    for (role, offset) in [("follower", 1), ("leader", 0)] {
        let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
        let node = (leader - 1 + offset) % 3 + 1;
        let (name, other) = (node_name(node), node % 3 + 1);
        cluster.overlay(other, &["node", "demote", &name])?;
        wait_for_role(&cluster, node, "worker")?;
        check_accepts_changes(&cluster, other, &format!("without-{role}"))?;
        // Two managers are as safe as three, so they cause no warning.
        cluster.wait_until_healthy()?;
        let key_file = cluster.agent(node)?.state_dir();
        let key_file = key_file.join("cluster/manager/etcd.key");
        eventually(SETTLE_TIMEOUT, || {
            ensure!(!key_file.exists(), "{name} keeps the store key");
            Ok(())
        })?;
        cluster.overlay(other, &["node", "promote", &name])?;
        wait_for_role(&cluster, node, "manager")?;
        check_accepts_changes(&cluster, node, &format!("with-{role}"))?;
    }
    traffic.expect_no_loss(&cluster)?;

    let leader = eventually(SETTLE_TIMEOUT, || cluster.leader(1))?;
    let others = [leader % 3 + 1, (leader + 1) % 3 + 1];
    evict(&cluster, others[0], leader, WORKER)?;
    check_accepts_changes(&cluster, others[0], "leader-evicted")?;
    let next = eventually(SETTLE_TIMEOUT, || {
        let next = cluster.leader(others[0])?;
        ensure!(next != leader, "the evicted node {next} still leads");
        Ok(next)
    })?;
    let follower = others[usize::from(next == others[0])];
    evict(&cluster, next, follower, WORKER)?;
    check_accepts_changes(&cluster, next, "follower-evicted")?;
    cluster.wait_for_network(WORKER, "follower-evicted")?;
    for node in [leader, follower] {
        check_stays_out(&cluster, "d", container(node))?;
        // The evicted manager still has its etcd certificate.
        cluster.expect_failure(node, &["network", "create", "evicted"])?;
    }
    cluster.wait_for_ping("d", container(next), NETWORK)
}

#[test]
#[ignore = "starts two clusters: run with --long"]
fn clusters_with_nested_prefixes_share_one_etcd() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&CONTAINERS))?;
    let etcd = Etcd::up(&cluster.lab, Version::V3_5, 1)?;
    // The inner cluster comes first, so that the outer prefix is not empty at its `init`.
    let clusters = [(1, "/shared/inner", "inner"), (3, "/shared", "outer")];
    for (manager, prefix, network) in clusters {
        for node in [manager, manager + 1] {
            cluster.agent_mut(node)?.start()?;
        }
        cluster.init(manager, &arguments(&["--store"], &etcd.location(prefix)))?;
        cluster.join(manager + 1, manager, "worker")?;
        check_accepts_changes(&cluster, manager, network)?;
    }
    // A snapshot deletes the keys that it replaces.
    for (manager, ..) in clusters {
        contents::force_snapshot(&cluster, manager)?;
    }
    for (manager, prefix, network) in clusters {
        cluster.agent_mut(manager)?.stop()?;
        cluster.agent_mut(manager)?.start()?;
        check_accepts_changes(&cluster, manager, "later")?;
        cluster.wait_for_network(manager + 1, "later")?;
        for node in [manager, manager + 1] {
            wait_for_store(&cluster, node, Some(prefix))?;
            let names = network_names(&cluster, node)?;
            ensure!(
                names.len() == 2 && names.contains(network),
                "node {node} lists {names:?}"
            );
        }
    }
    for key in etcd.dump("")?.keys() {
        let is_under = |prefix: &str| key.starts_with(prefix);
        ensure!(
            is_under("/shared/.") || is_under("/shared/inner/."),
            "{key}"
        );
    }
    Ok(())
}

#[test]
#[ignore = "waits for connection timeouts: run with --long"]
fn failed_init_leaves_the_host_outside_a_cluster() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let etcd = Etcd::up(&cluster.lab, Version::V3_4, 1)?;
    for node in [1, 2] {
        cluster.agent_mut(node)?.start()?;
    }
    cluster.init(1, &arguments(&["--store"], &etcd.location("/used")))?;
    let head = etcd.get("/used/.head")?;

    let foreign = Authority::create(&cluster.lab.directory().join("foreign"))?.issue("manager")?;
    let foreign_client = Credentials {
        ca: etcd.client.ca.clone(),
        ..foreign.clone()
    };
    let foreign_ca = Credentials {
        ca: foreign.ca,
        ..etcd.client.clone()
    };
    let (urls, closed) = (etcd.urls(), format!("https://{ADDRESS}:1"));
    for (place, expected) in [
        (etcd.location("/used"), "/used"),
        (location(&closed, "/free", &etcd.client), closed.as_str()),
        (location(&urls, "/free", &foreign_client), urls.as_str()),
        (location(&urls, "/free", &foreign_ca), "certificate"),
    ] {
        let result = cluster.init(2, &arguments(&["--store"], &place));
        let error = result.err().with_context(|| format!("{place:?} works"))?;
        // The text before the exit status is the command line.
        let error = error.to_string();
        let (_, stderr) = error.split_once("exited with").context("init hangs")?;
        ensure!(stderr.contains(expected), "{error}");
        let status = cluster.status(2)?;
        ensure!(status["state"] == "no_cluster", "{error}: {status}");
    }
    etcd.set_frozen(true)?;
    let frozen = cluster.init(2, &arguments(&["--store"], &etcd.location("/free")));
    etcd.set_frozen(false)?;
    let error = frozen.err().context("a frozen etcd works")?;
    ensure!(error.to_string().contains("etcd is unavailable"), "{error}");
    ensure!(etcd.get("/used/.head")? == head, "the used prefix changed");
    ensure!(etcd.dump("/free")?.is_empty(), "a failed init left keys");
    check_accepts_changes(&cluster, 1, "unharmed")?;

    cluster.agent_mut(2)?.stop()?;
    cluster.agent_mut(2)?.start()?;
    // One reachable endpoint is enough.
    let place = location(&format!("{closed},{urls}"), "/free", &etcd.client);
    cluster.init(2, &arguments(&["--store"], &place))?;
    check_accepts_changes(&cluster, 2, "created")
}
