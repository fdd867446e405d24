//! Tests that the Ansible role upgrades a cluster of the previous release that was set up by hand.

use std::{fs, os::unix::fs::MetadataExt as _};

use anyhow::{Result, ensure};
use overlay_tests::{
    ansible::{HOSTS, Site, previous_package},
    cluster::SETTLE_TIMEOUT,
    lab::eventually,
};

use crate::plain_ansible::inventory;

const CURRENT_VERSION: &str = env!("CARGO_PKG_VERSION");

/// Returns the change time of a file on a host, in seconds and nanoseconds.
fn change_time(site: &Site, node: u32, path: &str) -> Result<(i64, i64)> {
    let metadata = fs::metadata(site.host(node)?.path(path))?;
    Ok((metadata.ctime(), metadata.ctime_nsec()))
}

#[test]
#[ignore = "runs the playbook: run with --long"]
fn playbook_upgrades_one_host_at_a_time_without_packet_loss() -> Result<()> {
    let mut site = Site::boot()?;
    let package = previous_package()?;
    for node in HOSTS {
        site.host(node)?.shell(&format!(
            "nft delete table inet filter && dpkg --install {package}"
        ))?;
    }
    site.cluster.init(1, &[])?;
    for node in [2, 3] {
        site.cluster.join(node, 1, "manager")?;
    }
    site.cluster.wait_for_voters(1, 3)?;
    site.cluster
        .create_connected_network("green", &["--subnet=10.77.0.0/24"], &["a", "b", "c"])?;
    site.cluster.wait_for_ping("c", "a", "green")?;
    ensure!(
        site.cluster.release_of(1, 1)? != CURRENT_VERSION,
        "both packages have release {CURRENT_VERSION}"
    );

    let streams = [("a", "b"), ("b", "c"), ("c", "a")]
        .into_iter()
        .map(|(from, to)| site.cluster.start_stream(from, to, "green"))
        .collect::<Result<Vec<_>>>()?;
    site.play(&inventory(&HOSTS, &[]), "")?.expect_success()?;
    for (_echo, stream) in streams {
        stream.stop()?.expect_no_loss()?;
    }

    // A host's upgrade lasts from the unpacking of the agent until the agent creates its socket.
    let mut upgrades = Vec::new();
    for node in HOSTS {
        eventually(SETTLE_TIMEOUT, || {
            let release = site.cluster.release_of(node, 1)?;
            ensure!(release == CURRENT_VERSION, "node {node} runs {release}");
            Ok(())
        })?;
        upgrades.push([
            change_time(&site, node, "/usr/bin/overlay-agent")?,
            change_time(&site, node, "/run/overlay/agent.sock")?,
        ]);
    }
    upgrades.sort_unstable();
    ensure!(
        upgrades.as_flattened().is_sorted(),
        "the upgrades overlap: {upgrades:?}"
    );
    Ok(())
}
