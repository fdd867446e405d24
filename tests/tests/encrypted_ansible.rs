//! Tests that one run of the Ansible role leads to an encrypted cluster.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{CONTROLLER, HOSTS, Inventory, Site},
    ensure_invariant,
    lab::{Nat, NodeSpec, SiteSpec, Spec},
};
use serde_json::json;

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
