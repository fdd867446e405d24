//! Tests that a new unlock key makes earlier copies of a manager's key files useless.

use std::{fs, path::PathBuf, thread, time::Instant};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::{
    id::ClusterId,
    identity::{
        seal::{SealKind, SealSubject},
        unlock::{DataKey, DiskKey, LockKey, LockedKey},
    },
    log::wire,
    replicated::store::{format::SealedHead, key::StoreKey},
};
use overlay_primitives::secret::Secret;
use overlay_tests::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    etcd::{DEFAULT_PREFIX, Version, start_cluster},
    lab::{
        command::{self, BackgroundProcess},
        eventually,
    },
};

const ENABLE: [&str; 3] = ["autolock", "on", "--quiet"];
const ROTATE: [&str; 3] = ["unlock-key", "--rotate", "--quiet"];

fn directory(cluster: &Cluster, node: u32) -> Result<PathBuf> {
    Ok(cluster.agent(node)?.state_dir().join("cluster/manager"))
}

fn cluster_id(cluster: &Cluster) -> Result<ClusterId> {
    Ok(serde_json::from_value(
        cluster.status(1)?["cluster"].take(),
    )?)
}

/// Reads the data key of `node` with the unlock key, or else with the disk key.
fn data_key(cluster: &Cluster, node: u32, unlock: Option<&str>) -> Result<DataKey> {
    let (directory, id) = (directory(cluster, node)?, cluster_id(cluster)?);
    let locked = LockedKey::from_bytes(&fs::read(directory.join("data.key"))?)?;
    Ok(match unlock {
        Some(key) => locked.unlock(LockKey::Unlock(&key.trim().parse()?), id)?,
        None => {
            let disk = Secret::new(fs::read(directory.join("disk.key"))?[..].try_into()?);
            locked.unlock(LockKey::Disk(&DiskKey::new(disk)), id)?
        }
    })
}

/// Returns whether a file of `node` has a value that is encrypted with `key`, even in a free page.
fn has_value_for(cluster: &Cluster, node: u32, key: &DataKey) -> Result<bool> {
    let id = postcard::to_vec(&key.sealer(&mut rand::rng()).key_id())?;
    for entry in fs::read_dir(directory(cluster, node)?)? {
        if memchr::memmem::find(&fs::read(entry?.path())?, &id).is_some() {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Runs `change` on `node`, checks that the data key is out of use, and returns the new unlock key.
fn change_key(
    cluster: &Cluster,
    node: u32,
    change: &[&str],
    unlock: Option<&str>,
) -> Result<String> {
    let old = data_key(cluster, node, unlock)?;
    ensure!(has_value_for(cluster, node, &old)?);
    let sealed = directory(cluster, node)?.with_file_name("copies/sealed-secrets");
    if unlock.is_none() && cluster.agents.len() > 1 {
        eventually(SETTLE_TIMEOUT, || Ok(fs::metadata(&sealed).map(drop)?))?;
    }
    let key = cluster.overlay(node, change)?;
    ensure!(
        !sealed.exists(),
        "autolock has left the sealed epoch secrets"
    );
    ensure_invariant!(
        !has_value_for(cluster, node, &old)?,
        "the old data key still decrypts a file"
    );
    Ok(key)
}

fn unlock(cluster: &Cluster, node: u32, key: &str) -> Result<bool> {
    let mut unlock = cluster.command(node, &["unlock"])?;
    Ok(
        command::run_with_input(&mut unlock, Some(key), COMMAND_TIMEOUT)?
            .status
            .success(),
    )
}

fn restart(cluster: &mut Cluster, node: u32) -> Result<()> {
    cluster.agent_mut(node)?.kill()?;
    cluster.agent_mut(node)?.start()
}

#[test]
fn new_unlock_key_re_encrypts_the_raft_store_despite_writes_and_crashes() -> Result<()> {
    const ROUNDS: u32 = 6;
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    let mut key = change_key(&cluster, 1, &ENABLE, None)?;
    for round in 0..ROUNDS {
        let name = format!("net-{round}");
        let create =
            BackgroundProcess::spawn(&mut cluster.command(1, &["network", "create", &name])?)?;
        key = change_key(&cluster, 1, &ROTATE, Some(&key))?;
        let created = create.wait(COMMAND_TIMEOUT)?;
        ensure!(created.status.success(), "{created:?}");
    }
    let started = Instant::now();
    key = cluster.overlay(1, &ROTATE)?;
    let duration = started.elapsed();
    for round in 1..=ROUNDS {
        let rotate = BackgroundProcess::spawn(&mut cluster.command(1, &ROTATE)?)?;
        thread::sleep(duration * round / ROUNDS);
        cluster.agent_mut(1)?.kill()?;
        let output = rotate.wait(COMMAND_TIMEOUT)?;
        cluster.agent_mut(1)?.start()?;
        if unlock(&cluster, 1, &key)? {
            ensure_invariant!(
                !output.status.success(),
                "a replaced key unlocks the manager"
            );
        } else {
            key = output.stdout;
            ensure_invariant!(
                unlock(&cluster, 1, &key)?,
                "no printed key unlocks the manager"
            );
        }
    }
    cluster.create_network_with_retry(1, "last", &[])?;
    (0..ROUNDS).try_for_each(|round| cluster.wait_for_network(1, &format!("net-{round}")))
}

#[test]
fn new_unlock_key_replaces_the_store_key_in_etcd_while_a_manager_is_down() -> Result<()> {
    let spec = spec_with_containers(&["a", "b", "c"]);
    let (mut cluster, etcd, _) = start_cluster(spec, 3, Version::V3_4, 1)?;
    let subject = SealSubject {
        cluster: cluster_id(&cluster)?,
        kind: SealKind::Consensus,
        number: 3,
    };
    let opens_etcd = |keys: &[StoreKey]| -> Result<bool> {
        let head = SealedHead::parse(&etcd.get(&format!("{DEFAULT_PREFIX}/.head"))?)?;
        Ok(keys.iter().any(|key| head.open(key).is_ok()))
    };
    cluster.create_network_with_retry(2, "before", &[])?;
    cluster.agent_mut(3)?.stop()?;
    let mut key = None::<String>;
    for change in [ENABLE, ROTATE] {
        let sealer = data_key(&cluster, 2, key.as_deref())?.sealer(&mut rand::rng());
        let copied = eventually(SETTLE_TIMEOUT, || {
            let file = fs::read(directory(&cluster, 2)?.join("etcd.key"))?;
            let keys: Vec<StoreKey> = wire::decode("keys", 1, 4096, &sealer.open(subject, &file)?)?;
            ensure!(opens_etcd(&keys)?);
            Ok(keys)
        })?;
        key = Some(change_key(&cluster, 2, &change, key.as_deref())?);
        ensure_invariant!(
            !opens_etcd(&copied)?,
            "old key files decrypt the state in etcd"
        );
    }
    cluster.agent_mut(3)?.start()?;
    cluster.create_network_with_retry(3, "returned", &[])?;
    change_key(&cluster, 3, &ENABLE, None)?;
    restart(&mut cluster, 2)?;
    ensure!(unlock(&cluster, 2, &key.context("no unlock key")?)?);
    cluster.create_network_with_retry(2, "after", &[])?;
    cluster.wait_for_network(3, "after")
}
