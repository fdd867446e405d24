//! Tests that every SA that the agents install in the kernel has its own key.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    ensure_invariant,
    lab::eventually,
};

/// The identity of an SA on the wire.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
struct Sa {
    source: String,
    destination: String,
    spi: String,
}

/// The SAs in the kernels of all nodes, with their AES keys in hexadecimal.
fn installed_sas(cluster: &Cluster) -> Result<BTreeSet<(Sa, String)>> {
    let mut all = BTreeSet::new();
    for node in &cluster.lab.nodes {
        for line in node.netns.ip("-o xfrm state")?.lines() {
            let after = |word: &str| {
                let mut words = line.split_whitespace().skip_while(|it| *it != word);
                let value = words.nth(1).map(str::to_owned);
                value.with_context(|| format!("an SA has no `{word}`"))
            };
            let sa = Sa {
                source: after("src")?,
                destination: after("dst")?,
                spi: after("spi")?,
            };
            // Keep "0x" and the 32-byte key, and drop the salt. Two SAs that differ only in their
            // salt count as sharing a key.
            let mut key = after("rfc4106(gcm(aes))")?;
            key.truncate(2 + 64);
            all.insert((sa, key));
        }
    }
    Ok(all)
}

/// CVE-2024-28860: Cilium used one key for the tunnels of all nodes. The tunnels' sequence numbers
/// collided, which repeated AES-GCM nonces and let a packet for one node be replayed to another.
#[test]
fn no_two_sas_share_a_key_across_nodes_directions_lanes_and_epochs() -> Result<()> {
    let containers = ["a", "b", "c"];
    let mut cluster = Cluster::up(spec_with_containers(&containers))?;
    let options = ["--opt=encrypted", "--subnet=10.0.9.0/24"];
    cluster.create_connected_network("blue", &options, &containers)?;
    cluster.wait_for_ping("a", "c", "blue")?;
    let first_epoch = installed_sas(&cluster)?;
    cluster.overlay(1, &["keys", "rotate"])?;
    let second_epoch = eventually(SETTLE_TIMEOUT, || {
        let now = installed_sas(&cluster)?;
        let new = now.difference(&first_epoch);
        let pairs: BTreeSet<_> = new.map(|(sa, _)| (&sa.source, &sa.destination)).collect();
        ensure!(pairs.len() == 6, "only {pairs:?} have new SAs");
        Ok(now)
    })?;
    let mut users = BTreeMap::new();
    for (sa, key) in first_epoch.union(&second_epoch) {
        let other = users.insert(key, sa);
        ensure_invariant!(other.is_none(), "{sa:?} has the same key as {other:?}");
    }
    Ok(())
}
