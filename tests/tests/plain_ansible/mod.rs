//! Tests the Ansible role with the oldest supported and the newest ansible-core. Each playbook run
//! also checks that no join token leaks.

mod firewalls;
mod install;
mod lint;
mod membership;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::ansible::{Inventory, Site};
use serde_json::{Value, json};

/// Returns an inventory with the unencrypted network `green`.
pub(crate) fn inventory(managers: &[u32], workers: &[u32]) -> Inventory {
    let green = json!({"name": "green", "subnets": ["10.77.0.0/24"], "encrypted": false});
    Inventory {
        managers: managers.to_vec(),
        workers: workers.to_vec(),
        variables: json!({"overlay_networks": [green]}),
    }
}

/// Returns one field of each node that `via_node` lists, as an object with the node names as keys.
fn node_fields(site: &Site, via_node: u32, field: &str) -> Result<Value> {
    let nodes = site.cluster.json(via_node, &["node", "ls"])?;
    let mut fields = json!({});
    for node in nodes.as_array().into_iter().flatten() {
        let name = node["name"].as_str().context("a node without a name")?;
        fields[name] = node[field].clone();
    }
    Ok(fields)
}

#[test]
fn playbook_connects_containers_on_two_empty_hosts() -> Result<()> {
    let mut site = Site::boot_two_hosts()?;
    site.play(&inventory(&[1], &[2]), "")?.expect_success()?;
    let roles = node_fields(&site, 1, "role")?;
    let expected = json!({"node-1": "manager", "node-2": "worker"});
    ensure!(roles == expected, "{roles}");
    for container in ["a", "b"] {
        site.cluster.attach(container, "green", &[])?;
    }
    site.cluster.wait_for_ping("a", "b", "green")
}
