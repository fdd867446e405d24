//! Replaces the data in etcd with older or modified data.

use std::{fs, os::unix::fs::PermissionsExt as _};

use anyhow::{Context as _, Result, bail, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    etcd::{DEFAULT_PREFIX, Etcd, Version, find_cluster_key},
    lab::eventually,
    manual::Step,
};

use super::{
    NETWORK, Traffic, check_accepts_changes, check_refuses_changes, check_stays_out, evict,
    has_peer, restore_from_etcd, start, wait_for_networks,
};
use crate::{
    plain_manual::{check_promotion, procedure},
    plain_reverted_disks::{check_outdated, recover, revert, snapshot, wait_for_eviction},
};

const ROLLED_BACK: &str = "store_rolled_back";
const REPAIR: [&str; 2] = ["store", "repair"];
const HEAD: &str = "/overlay/.head";

/// Checks that a manager reports the rollback with a remedy that contains `command`, and refuses
/// changes.
fn check_detected(cluster: &Cluster, manager: u32, command: &str) -> Result<()> {
    let remedy = cluster.wait_for_remedy(manager, ROLLED_BACK)?;
    ensure!(remedy.contains(command), "{remedy}");
    check_refuses_changes(cluster, manager)
}

/// Replaces the etcd in a command of the manual with `location`, which is the end of the command.
fn with_location(mut step: Step, location: &[String]) -> Result<Step> {
    let (start, rest) = step.line.split_once("https://").context("no URL")?;
    let options = rest.split(' ').filter(|it| it.starts_with("--"));
    let expected = location.iter().filter_map(|it| Some(it.split_once('=')?.0));
    ensure!(options.eq(expected), "{}", step.line);
    step.line = format!("{start}{}", location.join(" "));
    Ok(step)
}

/// Like [`start`] with one manager and two workers, but creates the cluster as the manual does.
fn start_as_in_the_manual() -> Result<(Cluster, Etcd)> {
    let containers = ["a", "b", "c"];
    let mut cluster = Cluster::new(spec_with_containers(&containers))?;
    let etcd = Etcd::up(&cluster.lab, Version::V3_5, 1)?;
    (1..=3).try_for_each(|node| cluster.agent_mut(node)?.start())?;
    let [init] = procedure("etcd.md", "Create a cluster", &[])?;
    with_location(init, &etcd.location(DEFAULT_PREFIX))?.perform(&mut cluster)?;
    for node in [2, 3] {
        cluster.join(node, 1, "worker")?;
    }
    cluster.create_connected_network(NETWORK, &[], &containers)?;
    Ok((cluster, etcd))
}

/// Restores etcd while the only manager is stopped, and then restores the cluster with `key`.
fn restore_as_in_the_manual(cluster: &mut Cluster, etcd: &mut Etcd, key: &str) -> Result<()> {
    let data = etcd.save_snapshot("backup")?;
    check_accepts_changes(cluster, 1, "lost")?;
    cluster.agent_mut(1)?.stop()?;
    etcd.restore_snapshot(&data)?;
    cluster.agent_mut(1)?.start()?;

    let key_file = cluster.lab.directory().join("cluster.key");
    fs::write(&key_file, key)?;
    fs::set_permissions(&key_file, fs::Permissions::from_mode(0o600))?;
    let [restore] = procedure("etcd.md", "If no manager has kept running", &[])?;
    with_location(restore, &etcd.location(DEFAULT_PREFIX))?.perform(cluster)?;
    check_accepts_changes(cluster, 1, "restored")?;
    check_promotion(cluster, 1, 2)
}

#[test]
fn repair_undoes_a_rollback_and_the_evicted_node_stays_out() -> Result<()> {
    let (mut cluster, mut etcd) = start_as_in_the_manual()?;
    let traffic = Traffic::start(&cluster, "a", "b")?;
    // There is nothing to repair yet.
    cluster.expect_failure(1, &REPAIR)?;
    let old_token = cluster.token(1, "worker")?;
    let snapshot = etcd.save_snapshot("before-eviction")?;
    evict(&cluster, 1, 3, 2)?;
    check_accepts_changes(&cluster, 1, "newer")?;
    let epoch = cluster.epoch(1)?;

    etcd.restore_snapshot(&snapshot)?;
    check_detected(&cluster, 1, "overlay store repair")?;
    check_stays_out(&cluster, "b", "c")?;
    let [follow] = procedure("etcd.md", "If the old address is gone", &[])?;
    let follow = with_location(follow, &etcd.second_location(DEFAULT_PREFIX))?;
    let refusal = format!("{:?}", follow.execute(&cluster, None).err());
    ensure_invariant!(refusal.contains("does not hold"), "{refusal}");
    let [repair] = procedure("etcd.md", "Backup and restore", &[])?;
    repair.perform(&mut cluster)?;

    // The restart shows that the newer state is in etcd, and not only in the manager's memory.
    // Meanwhile, etcd loses its old address.
    cluster.agent_mut(1)?.kill()?;
    cluster.block_traffic(&Etcd::first_port_match())?;
    cluster.agent_mut(1)?.start()?;
    follow.perform(&mut cluster)?;
    check_accepts_changes(&cluster, 1, "repaired")?;
    cluster.wait_for_network(2, "repaired")?;
    wait_for_networks(&cluster, 1, &["newer".to_owned()])?;
    ensure_invariant!(cluster.epoch(1)? >= epoch, "an old key epoch is in use");
    ensure_invariant!(
        cluster.token(1, "worker")? != old_token,
        "the token that the evicted node knows is valid again"
    );
    check_stays_out(&cluster, "a", "c")?;
    check_promotion(&cluster, 1, 2)?;
    traffic.expect_no_loss(&cluster)
}

#[test]
fn worker_reveals_that_the_only_manager_was_reverted_together_with_etcd() -> Result<()> {
    let (mut cluster, mut etcd, _) = start(&["a", "b", "c"], 1, Version::V3_5)?;
    snapshot(&cluster, 1)?;
    let data = etcd.save_snapshot("before-eviction")?;
    cluster.agent_mut(3)?.kill()?;
    evict(&cluster, 1, 3, 2)?;

    revert(&mut cluster, 1)?;
    etcd.restore_snapshot(&data)?;
    cluster.agent_mut(1)?.start()?;
    check_outdated(&cluster, 1)?;
    wait_for_eviction(&cluster, 1, 3)?;
    recover(&cluster, 2)?;
    let [to_etcd, to_raft, delete] = procedure("etcd.md", "Move a running cluster", &[])?;
    let output = with_location(to_etcd, &etcd.location(DEFAULT_PREFIX))?.perform(&mut cluster)?;
    check_accepts_changes(&cluster, 1, "moved")?;
    cluster.wait_for_network(2, "moved")?;
    check_stays_out(&cluster, "b", "c")?;

    restore_as_in_the_manual(&mut cluster, &mut etcd, &find_cluster_key(&output)?)?;
    to_raft.perform(&mut cluster)?;
    let prefix = delete.line.strip_prefix("etcdctl del --prefix ");
    etcd.delete(prefix.context("the command deletes no prefix")?)?;
    check_accepts_changes(&cluster, 2, "moved-back")?;
    ensure!(etcd.dump("")?.is_empty(), "etcd still has keys");
    check_stays_out(&cluster, "b", "c")
}

#[test]
#[ignore = "waits for connection timeouts: run with --long"]
fn manager_that_kept_running_refills_an_empty_etcd() -> Result<()> {
    let (mut cluster, mut etcd, _) = start(&["a", "b", "c"], 2, Version::V3_5)?;
    let traffic = Traffic::start(&cluster, "b", "c")?;
    etcd.stop();
    cluster.agent_mut(2)?.kill()?;
    cluster.agent_mut(2)?.start()?;
    etcd.lose_data()?;
    for node in [1, 2] {
        check_detected(&cluster, node, "store repair")?;
    }
    let (_, stderr) = cluster.expect_failure(2, &REPAIR)?;
    ensure!(stderr.contains("has been running"), "{stderr}");
    cluster.overlay(1, &REPAIR)?;
    check_accepts_changes(&cluster, 2, "repaired")?;
    cluster.wait_for_network(3, "repaired")?;
    traffic.expect_no_loss(&cluster)
}

#[test]
#[ignore = "restores a cluster: run with --long"]
fn restarted_manager_detects_a_rollback_and_restore_repeats_the_eviction() -> Result<()> {
    let (mut cluster, mut etcd, key) = start(&["a", "b", "c"], 1, Version::V3_4)?;
    let traffic = Traffic::start(&cluster, "a", "b")?;
    let snapshot = etcd.save_snapshot("before-eviction")?;
    evict(&cluster, 1, 3, 2)?;
    check_accepts_changes(&cluster, 1, "newer")?;

    cluster.agent_mut(1)?.stop()?;
    etcd.restore_snapshot(&snapshot)?;
    cluster.agent_mut(1)?.start()?;
    check_detected(&cluster, 1, "overlay restore --store")?;
    let (_, stderr) = cluster.expect_failure(1, &REPAIR)?;
    ensure!(stderr.contains("restore --store"), "{stderr}");
    check_stays_out(&cluster, "a", "c")?;

    restore_from_etcd(&cluster, &etcd, 1, &key, &[])?;
    check_accepts_changes(&cluster, 1, "restored")?;
    cluster.wait_for_network(2, "restored")?;
    for member in ["a", "b"] {
        check_stays_out(&cluster, member, "c")?;
    }
    traffic.expect_no_loss(&cluster)
}

#[test]
#[ignore = "waits for the workers' reports: run with --long"]
fn worker_reveals_a_rollback_to_a_manager_that_missed_the_eviction() -> Result<()> {
    let (mut cluster, mut etcd, _) = start(&["a", "b", "c", "d"], 2, Version::V3_5)?;
    let traffic = Traffic::start(&cluster, "b", "c")?;
    cluster.wait_until_healthy()?;
    // The snapshot is at least as new as the state that manager 2 has seen.
    cluster.agent_mut(2)?.stop()?;
    check_accepts_changes(&cluster, 1, "older")?;
    let snapshot = etcd.save_snapshot("before-eviction")?;
    evict(&cluster, 1, 4, 3)?;

    cluster.lab.underlay.partition(&[1])?;
    etcd.restore_snapshot(&snapshot)?;
    cluster.agent_mut(2)?.start()?;
    // The manager must not accept a change before it has heard from the workers either.
    cluster.expect_failure(2, &["network", "create", "early"])?;
    cluster.wait_for_remedy(2, ROLLED_BACK)?;
    check_refuses_changes(&cluster, 2)?;
    cluster.expect_failure(2, &REPAIR)?;
    check_stays_out(&cluster, "c", "d")?;

    cluster.lab.underlay.heal()?;
    check_detected(&cluster, 1, "overlay store repair")?;
    cluster.overlay(1, &REPAIR)?;
    check_accepts_changes(&cluster, 2, "repaired")?;
    cluster.wait_for_network(3, "repaired")?;
    eventually(SETTLE_TIMEOUT, || {
        ensure!(!has_peer(&cluster, 2, 4)?, "manager 2 missed the eviction");
        Ok(())
    })?;
    check_stays_out(&cluster, "c", "d")?;
    traffic.expect_no_loss(&cluster)
}

/// A change to the data in etcd by a client that does not have the store key.
#[derive(Debug, Clone, Copy)]
enum Damage {
    ModifiedHead,
    ReplayedHead,
    DeletedHead,
    ModifiedEntry,
    ReplayedEntry,
    DeletedEntry,
    ModifiedSnapshot,
    Emptied,
}

impl Damage {
    const ALL: [Self; 8] = [
        Self::ModifiedHead,
        Self::ReplayedHead,
        Self::DeletedHead,
        Self::ModifiedEntry,
        Self::ReplayedEntry,
        Self::DeletedEntry,
        Self::ModifiedSnapshot,
        Self::Emptied,
    ];

    fn apply(self, etcd: &Etcd, old_head: &[u8]) -> Result<()> {
        let modify = |key: &str| -> Result<()> {
            let mut value = etcd.get(key)?;
            *value.last_mut().context("the value is empty")? ^= 1;
            etcd.put(key, &value)
        };
        let mut entries: Vec<String> = etcd.dump("/overlay/.log/")?.into_keys().collect();
        entries.sort_by_key(String::len);
        let [.., previous, last] = entries.as_slice() else {
            bail!("the log has only {entries:?}");
        };
        match self {
            Self::ModifiedHead => modify(HEAD),
            Self::ReplayedHead => etcd.put(HEAD, old_head),
            Self::DeletedHead => etcd.delete(HEAD),
            Self::ModifiedEntry => modify(last),
            Self::ReplayedEntry => etcd.put(last, &etcd.get(previous)?),
            Self::DeletedEntry => etcd.delete(previous),
            Self::ModifiedSnapshot => {
                let chunks = etcd.dump("/overlay/.snapshot/")?;
                ensure!(!chunks.is_empty(), "there is no snapshot");
                chunks.keys().try_for_each(|key| modify(key))
            }
            Self::Emptied => etcd.delete(DEFAULT_PREFIX),
        }
    }
}

#[test]
#[ignore = "damages and repairs the store eight times: run with --long"]
fn modified_deleted_and_replayed_values_are_detected_and_repaired() -> Result<()> {
    let (mut cluster, etcd, _) = start(&["a", "b", "c"], 2, Version::V3_4)?;
    let traffic = Traffic::start(&cluster, "a", "c")?;
    // A new cluster key changes the head.
    let old_head = etcd.get(HEAD)?;
    cluster.overlay(1, &["store", "rotate-key"])?;
    let mut networks = Vec::new();
    for damage in Damage::ALL {
        for _ in 0..2 {
            let network = format!("n{}", networks.len());
            check_accepts_changes(&cluster, 2, &network)?;
            cluster.wait_for_network(1, &network)?;
            networks.push(network);
        }
        // Manager 2 restarts, so that it reads every value. Manager 1 keeps the state in memory.
        cluster.agent_mut(2)?.stop()?;
        damage.apply(&etcd, &old_head)?;
        cluster.agent_mut(2)?.start()?;
        cluster
            .wait_for_remedy(2, ROLLED_BACK)
            .and_then(|_| eventually(SETTLE_TIMEOUT, || cluster.overlay(1, &REPAIR)))
            .and_then(|_| check_accepts_changes(&cluster, 2, &format!("after-{}", networks.len())))
            .and_then(|()| wait_for_networks(&cluster, 2, &networks))
            .with_context(|| format!("{damage:?}"))?;
    }
    cluster.wait_until_healthy()?;
    traffic.expect_no_loss(&cluster)
}
