//! Tests the fixture that runs each Docker daemon on its own simulated host.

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
