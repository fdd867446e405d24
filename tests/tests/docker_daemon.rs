//! Tests the fixture that runs each Docker daemon on its own simulated host. The agent is the only
//! part of the overlay on these hosts.

use std::{
    fs,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease},
    lab::eventually,
};

#[test]
fn agent_can_attach_to_container_namespaces() -> Result<()> {
    let (cluster, hosts) =
        DockerHosts::with_cluster(spec_with_containers(&["a"]), &[DockerRelease::Newest])?;
    cluster.create_network("blue", &[])?;
    hosts.docker(1, &["run", "-d", "--name=one", "--network=none", "box"])?;
    let path = ["inspect", "-f", "{{.NetworkSettings.SandboxKey}}", "one"];
    let netns = hosts.docker(1, &path)?;
    cluster.overlay(
        1,
        &[
            "endpoint", "attach", "blue", "--path", &netns, "--name", "one",
        ],
    )?;
    let links = hosts.exec(1, "one", &["ip", "link"])?;
    assert!(links.lines().count() > 2, "{links}");
    Ok(())
}

#[test]
fn docker_daemons_are_cleaned_up_after_a_test_panics() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let mut container = String::new();
    let test = AssertUnwindSafe(|| -> Result<()> {
        let hosts = DockerHosts::up(&mut cluster, DockerRelease::Newest)?;
        hosts.docker(1, &["run", "-d", "--name=one", "box"])?;
        container = hosts.docker(1, &["inspect", "-f", "{{.State.Pid}}", "one"])?;
        panic!("expected");
    });
    assert!(catch_unwind(test).is_err());
    eventually(Duration::from_secs(60), || {
        let process = Path::new("/proc").join(&container);
        ensure!(!process.exists(), "{} still exists", process.display());
        Ok(())
    })?;
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    let files = cluster.lab.directory().display().to_string();
    assert!(!mounts.contains(&files), "{mounts}");
    let id = cluster.lab.node(1)?.netns.name();
    for mount in mounts.lines().filter(|line| line.contains(" cgroup")) {
        let at = mount.split(' ').nth(1).context("a mount")?;
        assert!(!Path::new(at).join(id).exists(), "{mount}");
    }
    Ok(())
}
