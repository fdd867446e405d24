//! Tests the Ansible role with the oldest supported and the newest ansible-core. Each playbook run
//! also checks that no join token leaks.

mod firewalls;
pub(crate) mod hosts;
mod install;
mod lint;
mod membership;
mod names;

use anyhow::{Context as _, Result, ensure};
use overlay_tests::ansible::{Inventory, Site, mounted_package};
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

/// Prints the files of the package that a removal must delete.
pub(crate) const LIST_LEFTOVERS: &str = "find /etc/systemd /run/docker /sys/fs/bpf /usr/bin /usr/lib/cni \
    -name 'overlay*' -o -name 'ovl*'; ls -d /run/overlay /usr/share/doc/overlay; \
    ip -brief link | grep ovl; true";

#[test]
fn oldest_ansible_creates_a_cluster_and_newest_adds_an_rpm_host() -> Result<()> {
    let mut site = Site::boot_two_hosts()?;
    hosts::use_resolved(&site, 1)?;
    site.host_variables.insert(1, hosts::variables(1, "web"));
    let mut first = inventory(&[1], &[]);
    let green = json!({"name": "green", "subnets": ["10.78.0.0/24"], "encrypted": false});
    first.variables["overlay_networks"] = json!([green, hosts::network()]);
    first.variables["overlay_relays"] = json!(["node-1"]);
    first.variables["overlay_verify"] = json!(false);
    site.play(&first, "")?.expect_success()?;

    let mut site = site.with_newest_ansible();
    site.host(2)?.shell(include_str!("rpm_host.sh"))?;
    site.host(2)?.shell(
        "mkdir -p /etc/systemd/system-preset && cd /etc/systemd/system-preset &&
         printf 'disable %s\\n' overlay-agent.service overlay-docker.socket > 10-site.preset",
    )?;
    let mut variables = hosts::variables(2, "db");
    variables["overlay_package"] = json!(mounted_package("OVERLAY_RPM")?);
    site.host_variables.insert(2, variables);
    let mut second = inventory(&[1], &[2]);
    for name in ["overlay_networks", "overlay_relays"] {
        second.variables[name] = first.variables[name].take();
    }
    second.variables["overlay_networks"][0]["options"] = json!(["mtu=1300"]);
    second.variables["overlay_networks"][0]["subnets"] = json!(["10.78.0.0/23", "10.79.0.0/24"]);
    second.variables["overlay_close_ports"] = json!(true);
    site.play(&second, "")?.expect_success()?;
    let green = site.cluster.json(1, &["network", "inspect", "green"])?;
    ensure!(green.to_string().contains(r#""mtu":1300"#), "{green}");
    for subnet in ["10.78.0.0/23", "10.79.0.0/24"] {
        ensure!(green[0]["subnets"].to_string().contains(subnet), "{green}");
    }
    let roles = node_fields(&site, 1, "role")?;
    let expected = json!({"node-1": "manager", "node-2": "worker"});
    ensure!(roles == expected, "{roles}");
    let relays = site.cluster.overlay(2, &["node", "allow-relay"])?;
    ensure!(relays.contains("node-1"), "{relays}");
    hosts::check_hosts_reach_each_other_by_name(&site)?;
    for container in ["a", "b"] {
        site.cluster.attach(container, "green", &[])?;
    }
    site.cluster.wait_for_ping("a", "b", "green")?;

    // The role enables the agent, and the package's preset enables the routes.
    let host = site.host(2)?;
    let units = host
        .shell("systemctl is-enabled overlay-agent overlay-routes overlay-docker.socket; true")?;
    ensure!(units == "enabled\nenabled\ndisabled\n", "{units}");
    // The administrator may delete a configuration file.
    host.shell(
        "rm /etc/cni/net.d/99-ovl.conflist && rpm --verify --nodeps --nofiledigest overlay &&
         ls /usr/share/zsh/site-functions/_overlay && rpm --erase overlay",
    )?;
    let left = host.shell(LIST_LEFTOVERS)?;
    ensure!(left.is_empty(), "a removal leaves {left}");
    Ok(())
}
