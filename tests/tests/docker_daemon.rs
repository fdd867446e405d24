//! Tests the fixture that runs each Docker daemon on its own simulated host. The agent is the only
//! part of the overlay on these hosts.

use std::{
    fs,
    io::{BufRead as _, BufReader, Write as _},
    os::unix::net::UnixListener,
    panic::{AssertUnwindSafe, catch_unwind},
    path::Path,
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease},
    lab::eventually,
};

#[test]
fn debian_12_and_newest_docker_daemons_run_side_by_side() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let mut hosts = DockerHosts::new(
        &mut cluster,
        &[DockerRelease::Debian12, DockerRelease::Newest],
    )?;
    for node in [1, 2] {
        hosts.start(node, &[])?;
        // Both daemons choose the same subnet, which works only if their hosts are isolated.
        hosts.docker(node, &["network", "create", "green"])?;
        hosts.docker(node, &["run", "-d", "--name=one", "--network=green", "box"])?;
        hosts.docker(node, &["exec", "one", "ping", "-c1", "-W5", "172.18.0.1"])?;
        let info = hosts.api(node, "GET", "/info", None)?;
        assert_eq!(info["Name"], format!("node-{node}"));
        assert_eq!(info["ContainersRunning"], 1);
    }
    let version = |node| hosts.docker(node, &["version", "-f", "{{.Server.Version}}"]);
    assert_ne!(version(1)?, version(2)?);
    Ok(())
}

#[test]
fn containers_survive_daemon_crash_and_restart_after_power_cycle() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut hosts = DockerHosts::new(&mut cluster, &[release])?;
        hosts.start(1, &["--live-restore"])?;
        hosts.docker(1, &["run", "-d", "--name=one", "--restart=always", "box"])?;
        let process =
            |hosts: &DockerHosts| hosts.docker(1, &["inspect", "-f", "{{.State.Pid}}", "one"]);
        let first = process(&hosts)?;
        hosts.crash(1)?;
        hosts.start(1, &["--live-restore"])?;
        assert_eq!(process(&hosts)?, first);

        hosts.power_cycle(&mut cluster, 1)?;
        hosts.start(1, &[])?;
        eventually(Duration::from_secs(30), || {
            let second = process(&hosts)?;
            ensure!(second != first && second != "0", "{second}");
            Ok(())
        })?;
        hosts.stop(1)?;
    }
    Ok(())
}

#[test]
fn agent_can_attach_to_container_namespaces() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    cluster.create_network("blue", &[])?;
    let hosts = DockerHosts::up(&mut cluster, DockerRelease::Newest)?;
    hosts.docker(1, &["run", "-d", "--name=one", "--network=none", "box"])?;
    let path = ["inspect", "-f", "{{.NetworkSettings.SandboxKey}}", "one"];
    let netns = hosts.docker(1, &path)?;
    cluster.overlay(
        1,
        &[
            "endpoint", "attach", "blue", "--path", &netns, "--name", "one",
        ],
    )?;
    let links = hosts.docker(1, &["exec", "one", "ip", "link"])?;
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

/// The stub driver in this test handles only `Plugin.Activate`, the first request that Docker
/// sends.
#[test]
fn daemon_activates_driver_through_its_plugin_socket() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut hosts = DockerHosts::new(&mut cluster, &[release])?;
        hosts.start(1, &[])?;
        let socket = UnixListener::bind(hosts.path(1, "/run/docker/plugins/ovl.sock")?)?;
        let driver = thread::spawn(move || -> Result<String> {
            let (mut stream, _) = socket.accept()?;
            let mut request = String::new();
            BufReader::new(&stream).read_line(&mut request)?;
            let body = r#"{"Implements": []}"#;
            let length = body.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{body}"
            )?;
            Ok(request)
        });
        let (_, stderr) =
            hosts.docker_expect_failure(1, &["network", "create", "-d", "ovl", "x"])?;
        let request = driver.join().ok().context("the driver panicked")??;
        assert!(
            request.starts_with("POST /Plugin.Activate "),
            "{request}: {stderr}"
        );
    }
    Ok(())
}
