//! Tests that one run of the Ansible role leads to an encrypted cluster.

mod routers;

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{CONTROLLER, HOSTS, Inventory, Site},
    cluster::node_name,
    ensure_invariant,
    lab::{Nat, NodeSpec, SiteSpec, Spec, traffic::wait_for_source},
};
use serde_json::json;

use crate::plain_ansible::hosts::{check_reboot, use_resolved, wait_for_ssh};

#[test]
#[ignore = "runs the playbook in a guest: run with --long"]
fn one_playbook_run_creates_a_network_that_carries_encrypted_traffic() -> Result<()> {
    check_playbook_run(&mut Site::boot()?)
}

/// The inventory is that of docs/sites.md. The two workers have the same private address.
#[test]
#[ignore = "runs the playbook in a guest: run with --long"]
fn one_playbook_run_connects_two_clouds_with_the_same_subnet() -> Result<()> {
    let cloud = SiteSpec::new(Nat::OneToOne).subnet(1);
    let hosts = [("a", 1, 10), ("b", 1, 11), ("c", 2, 11)];
    let mut spec = Spec::new().site(cloud).site(cloud);
    for (container, cloud, host) in hosts {
        spec = spec.node(
            NodeSpec::new()
                .in_site(cloud, host)
                .container(container, &[]),
        );
    }
    let mut site = Site::boot_in(spec)?;
    for (node, (_, cloud, _)) in HOSTS.into_iter().zip(hosts) {
        let public = site.cluster.address_seen_by(CONTROLLER, node)?;
        let mut variables = json!({
            "ansible_host": public,
            "overlay_advertise_address": site.cluster.address(node)?,
            "overlay_labels": {"site": format!("cloud-{cloud}")},
        });
        if node == 1 {
            variables["overlay_join_address"] = json!(public);
        }
        site.host_variables.insert(node, variables);
    }
    check_playbook_run(&mut site)
}

/// Hosts 1 and 2 share a cloud, and host 1 is the relay. Hosts 3 and 4 are behind symmetric NAT in two
/// other sites. Host 4 is the router for a LAN, in which `d` is a machine.
#[test]
#[ignore = "runs the playbook in a guest: run with --long"]
fn one_inventory_builds_a_mesh_of_four_hosts_in_three_sites() -> Result<()> {
    let mut spec = Spec::new();
    for nat in [Nat::OneToOne, Nat::Symmetric, Nat::Symmetric] {
        spec = spec.site(SiteSpec::new(nat));
    }
    for (container, site, host) in [("a", 1, 10), ("b", 1, 11), ("c", 2, 10), ("d", 3, 10)] {
        spec = spec.node(
            NodeSpec::new()
                .in_site(site, host)
                .container(container, &[]),
        );
    }
    let mut site = Site::boot_four_hosts(spec)?;
    let lab = &site.cluster.lab;
    let (router, machine) = (&lab.node(4)?.netns, lab.netns("d")?);
    router.ip(&format!(
        "link add lan up type veth peer name lan netns {}",
        machine.name()
    ))?;
    router.ip("addr add 172.30.0.1/24 dev lan")?;
    machine.batch("ip", "addr add 172.30.0.5/24 dev lan\nlink set lan up")?;
    for node in 1..=4 {
        let mut network = json!({"network": "blue", "name": format!("h{node}"), "dns": true});
        network["addresses"] = json!([format!("10.77.0.1{node}")]);
        network["owns"] = json!(Vec::from_iter((node == 4).then_some("172.30.0.0/24")));
        let public = site.cluster.address_seen_by(CONTROLLER, node)?;
        let mut variables = json!({
            "ansible_host": public,
            "overlay_advertise_address": site.cluster.address(node)?,
            "overlay_host_networks": [network],
        });
        match node {
            1 => variables["overlay_join_address"] = json!(public),
            2 => {}
            _ => (site.cluster.lab.underlay.site(node as u8 - 1)?).forward_tcp_port(22, 10)?,
        }
        site.host_variables.insert(node, variables);
    }
    use_resolved(&site, 3)?;
    let inventory = Inventory {
        managers: vec![1],
        workers: vec![2, 3, 4],
        variables: json!({
            "overlay_networks": [{"name": "blue", "subnets": ["10.77.0.0/24"], "options": ["gateway"]}],
            "overlay_relays": ["node-1"],
            "overlay_timeout": 180,
            "ansible_timeout": 120,
        }),
    };
    site.play(&inventory, "")?.expect_success()?;

    let capture = site.cluster.lab.capture()?;
    for node in [1, 2, 4] {
        wait_for_ssh(&site, 3, &format!("h{node}.blue"), &node_name(node))?;
    }
    let route = &site.cluster.peer(3, 4)?["route"];
    ensure!(route["reason"] == "relay", "{route}");
    check_reboot(&site, 4, "10.77.0.14")?;
    wait_for_ssh(&site, 3, "h4.blue", "node-4")?;
    let lab = &site.cluster.lab;
    wait_for_source(
        &lab.node(3)?.netns,
        "172.30.0.5:80",
        lab.netns("d")?,
        "172.30.0.1",
    )?;
    let frames = capture.stop()?;
    frames.check_complete()?;
    // Both ends of an SSH connection start with this text.
    let cleartext = frames.count_containing(b"SSH-2.0");
    ensure_invariant!(cleartext == 0, "{cleartext} frames were not encrypted");
    Ok(())
}

fn check_playbook_run(site: &mut Site) -> Result<()> {
    // The network does not ask for encryption, because that is the role's default.
    let inventory = Inventory {
        managers: vec![1],
        workers: vec![2, 3],
        variables: json!({
            "overlay_networks": [{"name": "blue", "subnets": ["10.77.0.0/24"]}],
            "overlay_timeout": 180,
            "ansible_timeout": 120,
        }),
    };
    site.play(&inventory, "")?.expect_success()?;
    for container in ["a", "b", "c"] {
        site.cluster.attach(container, "blue", &[])?;
    }

    let capture = site.cluster.lab.capture()?;
    for (from, to) in [("a", "b"), ("b", "c"), ("c", "a")] {
        site.cluster.wait_for_ping(from, to, "blue")?;
        let (_echo, stream) = site.cluster.start_stream(from, to, "blue")?;
        stream.stop()?.expect_no_loss()?;
    }
    let frames = capture.stop()?;
    frames.check_complete()?;
    ensure!(frames.esp_count() > 0, "the underlay carried no ESP");
    let cleartext = frames.count_containing(b"numbered");
    ensure_invariant!(cleartext == 0, "{cleartext} frames were not encrypted");
    Ok(())
}
