//! Checks what the managers write to etcd.

use std::{fs, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use data_encoding::BASE32_NOPAD;
use memchr::memmem;
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, node_name},
    ensure_invariant,
    etcd::{DEFAULT_PREFIX, Etcd, Version},
    lab::eventually,
};
use serde_json::{Value, json};

use super::{NETWORK, check_accepts_changes, start};

/// The default of etcd's `--max-request-bytes`.
const REQUEST_LIMIT: usize = 1536 * 1024;

/// Checks that no key or value in etcd contains a token, a name or the cluster key.
pub fn check_reveals_nothing(cluster: &Cluster, etcd: &Etcd, cluster_key: &str) -> Result<()> {
    let mut secrets = vec![NETWORK.as_bytes().to_vec()];
    secrets.extend(
        cluster
            .agents
            .iter()
            .map(|it| node_name(it.node).into_bytes()),
    );
    let tokens = [cluster.token(1, "worker")?, cluster.token(1, "manager")?];
    for text in tokens.iter().map(String::as_str).chain([cluster_key]) {
        // The last long part is the secret. The parts before it identify the cluster.
        let secret = text.rsplit('-').find(|part| part.len() >= 16);
        let secret = secret.context("a token or key has no secret part")?;
        secrets.push(secret.as_bytes().to_vec());
        secrets.push(BASE32_NOPAD.decode(secret.as_bytes())?);
    }
    let dump = etcd.dump("")?;
    ensure!(dump.len() > 1, "etcd has only {:?}", dump.keys());
    for (key, value) in dump {
        ensure!(key.starts_with("/overlay/."), "{key} is outside the prefix");
        let both = [key.as_bytes(), value.as_slice()].concat();
        for secret in &secrets {
            ensure_invariant!(
                memmem::find(&both, secret).is_none(),
                "{key} contains {}",
                secret.escape_ascii()
            );
        }
    }
    Ok(())
}

/// Makes the managers replace their log entries with a snapshot, by retiring a key epoch.
pub fn force_snapshot(cluster: &Cluster, manager: u32) -> Result<()> {
    cluster.overlay(manager, &["keys", "policy", "--grace", "3s"])?;
    cluster.overlay(manager, &["keys", "rotate", "--wait"])?;
    Ok(())
}

/// Returns a policy that takes about 3 KiB in the cluster state, and selects no endpoint.
fn large_policy(batch: u32, number: u32) -> Value {
    let block = |host: u32| json!({"ipBlock": {"cidr": format!("172.{batch}.{number}.{host}/32")}});
    json!({
        "apiVersion": "networking.k8s.io/v1",
        "kind": "NetworkPolicy",
        "metadata": {"name": format!("large-{batch}-{number}")},
        "spec": {
            "podSelector": {"matchLabels": {"app": "absent"}},
            "ingress": [{"from": (100..250).map(block).collect::<Vec<_>>()}],
        },
    })
}

#[test]
#[ignore = "stores 720 large policies: run with --long"]
fn state_above_the_request_limit_survives_a_snapshot_and_a_restart() -> Result<()> {
    const BATCHES: u32 = 12;
    const BATCH_SIZE: u32 = 60;
    let (mut cluster, etcd, key) = start(&["a", "b"], 1, Version::V3_4)?;
    let file = cluster.lab.directory().join("policies.yaml");
    for batch in 100..100 + BATCHES {
        let policies = (0..BATCH_SIZE).map(|number| large_policy(batch, number).to_string());
        fs::write(&file, policies.collect::<Vec<_>>().join("\n---\n"))?;
        cluster.overlay(1, &["policy", "apply", "-f", &file.display().to_string()])?;
    }
    let policies = cluster.overlay(1, &["policy", "ls", "--quiet"])?;
    let count = policies.lines().count();
    ensure!(count == (BATCHES * BATCH_SIZE) as usize, "{count} policies");

    force_snapshot(&cluster, 1)?;
    let size = |kind: &str| -> Result<usize> {
        let values = etcd.dump(&format!("{DEFAULT_PREFIX}/{kind}/"))?;
        Ok(values.values().map(Vec::len).sum())
    };
    eventually(SETTLE_TIMEOUT, || {
        let (snapshot, log) = (size(".snapshot")?, size(".log")?);
        ensure!(
            snapshot > REQUEST_LIMIT && log < REQUEST_LIMIT / 10,
            "the snapshot has {snapshot} bytes, and the log has {log}"
        );
        Ok(())
    })?;
    check_reveals_nothing(&cluster, &etcd, &key)?;

    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    check_accepts_changes(&cluster, 1, "later")?;
    let reloaded = cluster.overlay(1, &["policy", "ls", "--quiet"])?;
    ensure_invariant!(reloaded == policies, "the restart changed the policies");
    Ok(())
}

#[test]
#[ignore = "watches an idle cluster: run with --long"]
fn idle_cluster_writes_nothing() -> Result<()> {
    let (cluster, etcd, _) = start(&["a", "b", "c"], 3, Version::V3_5)?;
    cluster.wait_until_healthy()?;
    // The first attempts may still see the changes that follow the joins.
    eventually(SETTLE_TIMEOUT, || {
        let before = etcd.revision()?;
        thread::sleep(Duration::from_secs(15));
        let writes = etcd.revision()? - before;
        ensure!(writes == 0, "{writes} writes in 15 s");
        Ok(())
    })
}
