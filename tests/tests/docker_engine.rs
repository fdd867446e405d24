//! Docker's engines as the tests run them: on hosts of their own, with nothing of this project but the agent.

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
fn engines_of_both_releases_run_side_by_side() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let mut engines = DockerHosts::new(
        &mut cluster,
        &[DockerRelease::Debian12, DockerRelease::Newest],
    )?;
    for node in [1, 2] {
        engines.start(node, &[])?;
        // Both choose the same address.
        engines.docker(node, &["network", "create", "green"])?;
        engines.docker(node, &["run", "-d", "--name=one", "--network=green", "box"])?;
        engines.docker(node, &["exec", "one", "ping", "-c1", "-W5", "172.18.0.1"])?;
        let info = engines.api(node, "GET", "/info", None)?;
        assert_eq!(info["Name"], format!("node-{node}"));
        assert_eq!(info["ContainersRunning"], 1);
    }
    let version = |node| engines.docker(node, &["version", "-f", "{{.Server.Version}}"]);
    assert_ne!(version(1)?, version(2)?);
    Ok(())
}

#[test]
fn containers_outlive_a_crash_of_the_engine_and_come_back_after_one_of_the_host() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut engines = DockerHosts::new(&mut cluster, &[release])?;
        engines.start(1, &["--live-restore"])?;
        engines.docker(1, &["run", "-d", "--name=one", "--restart=always", "box"])?;
        let process =
            |engines: &DockerHosts| engines.docker(1, &["inspect", "-f", "{{.State.Pid}}", "one"]);
        let first = process(&engines)?;
        engines.crash(1)?;
        engines.start(1, &["--live-restore"])?;
        assert_eq!(process(&engines)?, first);

        engines.power_cycle(&mut cluster, 1)?;
        engines.start(1, &[])?;
        eventually(Duration::from_secs(30), || {
            let second = process(&engines)?;
            ensure!(second != first && second != "0", "{second}");
            Ok(())
        })?;
        engines.stop(1)?;
    }
    Ok(())
}

#[test]
fn the_agent_sees_the_namespaces_of_containers() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    cluster.create_network("blue", &[])?;
    let engines = DockerHosts::up(&mut cluster, DockerRelease::Newest)?;
    engines.docker(1, &["run", "-d", "--name=one", "--network=none", "box"])?;
    let path = ["inspect", "-f", "{{.NetworkSettings.SandboxKey}}", "one"];
    let netns = engines.docker(1, &path)?;
    cluster.overlay(
        1,
        &[
            "endpoint", "attach", "blue", "--path", &netns, "--name", "one",
        ],
    )?;
    let links = engines.docker(1, &["exec", "one", "ip", "link"])?;
    assert!(links.lines().count() > 2, "{links}");
    Ok(())
}

#[test]
fn nothing_is_left_after_a_panic() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    let mut container = String::new();
    let test = AssertUnwindSafe(|| -> Result<()> {
        let engines = DockerHosts::up(&mut cluster, DockerRelease::Newest)?;
        engines.docker(1, &["run", "-d", "--name=one", "box"])?;
        container = engines.docker(1, &["inspect", "-f", "{{.State.Pid}}", "one"])?;
        panic!("expected");
    });
    assert!(catch_unwind(test).is_err());
    eventually(Duration::from_secs(60), || {
        let process = Path::new("/proc").join(&container);
        ensure!(!process.exists(), "{} is there", process.display());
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

/// A driver that knows no request but the first one of every engine.
#[test]
fn a_driver_is_asked_at_the_socket_of_its_name() -> Result<()> {
    let mut cluster = Cluster::new(spec_with_containers(&["a"]))?;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut engines = DockerHosts::new(&mut cluster, &[release])?;
        engines.start(1, &[])?;
        let socket = UnixListener::bind(engines.path(1, "/run/docker/plugins/ovl.sock")?)?;
        let driver = thread::spawn(move || -> Result<String> {
            let (mut stream, _) = socket.accept()?;
            let mut request = String::new();
            BufReader::new(&stream).read_line(&mut request)?;
            let answer = r#"{"Implements": []}"#;
            let length = answer.len();
            write!(
                stream,
                "HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n{answer}"
            )?;
            Ok(request)
        });
        let (_, said) =
            engines.docker_expect_failure(1, &["network", "create", "-d", "ovl", "x"])?;
        let request = driver.join().ok().context("the driver panicked")??;
        assert!(
            request.starts_with("POST /Plugin.Activate "),
            "{request}: {said}"
        );
    }
    Ok(())
}
