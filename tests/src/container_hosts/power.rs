//! What a host forgets when it loses power, besides its processes and mounts.

use std::fs;

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::{
    cluster::Cluster,
    lab::{Netns, WIRE},
};

/// Everything in the kernel but the wire with its addresses, and the agent's files that go with `/run`.
pub fn clear_volatile_state(cluster: &Cluster, node: u32) -> Result<()> {
    let run = cluster.agent(node)?.run_dir();
    let node = cluster.lab.node(node)?;
    for directory in [&run, node.pins()] {
        let _none = fs::remove_dir_all(directory);
    }
    clear_kernel_state(&node.netns)
}

/// The kernel's part of that.
pub fn clear_kernel_state(netns: &Netns) -> Result<()> {
    delete_devices(netns)?;
    // Some kernels have no IPsec, and some hosts no programs at the wire.
    for arguments in ["xfrm state flush", "xfrm policy flush"] {
        let _none = netns.ip(arguments);
    }
    for family in ["-4", "-6"] {
        netns.ip(&format!("{family} route flush type unreachable"))?;
    }
    let _none = netns.run("tc", &format!("qdisc del dev {WIRE} clsact"));
    netns.run("nft", "flush ruleset").map(drop)
}

fn delete_devices(netns: &Netns) -> Result<()> {
    let links: Value = serde_json::from_str(&netns.ip("-json link")?).context("list the links")?;
    let names = links.as_array().into_iter().flatten();
    for name in names.filter_map(|link| link["ifname"].as_str()) {
        if !["lo", WIRE].contains(&name) {
            // One end of a pair takes the other with it.
            let _gone = netns.ip(&format!("link del {name}"));
        }
    }
    Ok(())
}
