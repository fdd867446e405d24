//! Tests that one run of the Ansible role leads to an encrypted cluster.

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{Inventory, Site},
    ensure_invariant,
};
use serde_json::json;

#[test]
#[ignore = "runs the playbook in a guest: run with --long"]
fn one_playbook_run_creates_a_network_that_carries_encrypted_traffic() -> Result<()> {
    let mut site = Site::boot()?;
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
