//! Clears the kernel state and runtime files that a host would lose in a power failure.

use std::{collections::BTreeSet, fs};

use anyhow::{Context as _, Result};
use serde_json::Value;

use crate::{
    cluster::Cluster,
    lab::{Netns, WIRE},
};

/// Removes the agent's runtime directory and BPF pins, and clears the node's kernel state with
/// [`clear_kernel_state`].
pub fn clear_volatile_state(cluster: &Cluster, node: u32) -> Result<()> {
    let run = cluster.agent(node)?.run_dir();
    let node = cluster.lab.node(node)?;
    for directory in [&run, node.pins()] {
        let _none = fs::remove_dir_all(directory);
    }
    clear_kernel_state(&node.netns)
}

/// Removes the devices, XFRM state, unreachable routes, TC filters and firewall rules in `netns`.
/// The underlay device and its addresses remain.
pub fn clear_kernel_state(netns: &Netns) -> Result<()> {
    delete_devices(netns)?;
    // Ignore failures: some kernels lack IPsec, and some hosts have no TC programs on the underlay
    // device.
    for arguments in ["xfrm state flush", "xfrm policy flush"] {
        let _none = netns.ip(arguments);
    }
    for family in ["-4", "-6"] {
        netns.ip(&format!("{family} route flush type unreachable"))?;
    }
    let _none = netns.run("tc", &format!("qdisc del dev {WIRE} clsact"));
    netns.run("nft", "flush ruleset").map(drop)
}

/// Resets the routing rules in `netns` to those of a new host, and empties the numbered routing tables.
pub fn clear_policy_routing(netns: &Netns) -> Result<()> {
    for family in ["-4", "-6"] {
        // The flush spares only the rule for the local table.
        netns.ip(&format!("{family} rule flush"))?;
        netns.ip(&format!(
            "{family} rule add priority 32766 lookup main protocol kernel"
        ))?;
        let routes = netns.ip(&format!("{family} -json route show table all"))?;
        let routes: Vec<Value> = serde_json::from_str(&routes).context("list the routes")?;
        let number = |route: &Value| route["table"].as_str()?.parse::<u32>().ok();
        let tables = routes.iter().filter_map(number);
        for table in BTreeSet::from_iter(tables) {
            netns.ip(&format!("{family} route flush table {table}"))?;
        }
    }
    netns
        .ip("-4 rule add priority 32767 lookup default protocol kernel")
        .map(drop)
}

fn delete_devices(netns: &Netns) -> Result<()> {
    let links: Value = serde_json::from_str(&netns.ip("-json link")?).context("list the links")?;
    let names = links.as_array().into_iter().flatten();
    for name in names.filter_map(|link| link["ifname"].as_str()) {
        if !["lo", WIRE].contains(&name) {
            // The device may have been deleted together with its veth peer.
            let _gone = netns.ip(&format!("link del {name}"));
        }
    }
    Ok(())
}
