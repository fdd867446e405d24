//! Replays recorded Docker plugin calls against the driver, which must respond to them in any
//! order.
//!
//! `calls.txt` contains the calls that three Docker releases made in 64 scenarios, ranging from
//! creating a network to losing a host. Each line has the Docker release, the name of the call and
//! its body. Identifiers are truncated to their first digits. No network is encrypted, so the tests
//! run on any kernel.

mod harm;
mod leave;
mod mock_daemon;

use std::{
    collections::BTreeSet,
    fs::{self, Permissions},
    io::Write as _,
    os::{
        fd::AsRawFd as _,
        unix::{
            fs::{PermissionsExt as _, symlink},
            net::UnixListener,
        },
    },
    path::PathBuf,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    http,
    lab::eventually,
};
use rand::{SeedableRng as _, rngs::StdRng, seq::SliceRandom as _};
use serde_json::Value;

use self::mock_daemon::MockDockerDaemon;

const CALLS: &str = include_str!("calls.txt");
/// The longest time that a Docker daemon waits for the driver's response.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);

/// One recorded plugin call from `calls.txt`.
struct Call {
    release: &'static str,
    name: &'static str,
    body: &'static str,
}

fn recorded_calls() -> Result<Vec<Call>> {
    let parts = |line: &'static str| {
        let mut parts = line.splitn(3, ' ');
        Some(Call {
            release: parts.next()?,
            name: parts.next()?,
            body: parts.next()?,
        })
    };
    let all = CALLS.lines().map(|line| parts(line).context("a call"));
    all.collect()
}

/// A single node that runs the Docker driver against a mock Docker daemon.
struct Host {
    cluster: Cluster,
    docker: MockDockerDaemon,
    driver_socket: PathBuf,
}

impl Host {
    fn new() -> Result<Self> {
        let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
        let directory = cluster.lab.directory().join("docker");
        fs::create_dir_all(directory.join("plugins"))?;
        let docker = MockDockerDaemon::listen(&directory.join("docker.sock"))?;
        let agent = cluster.agent_mut(1)?;
        agent.stop()?;
        let mut config = fs::File::options().append(true).open(agent.config_path())?;
        let path = directory.display();
        write!(
            config,
            "[docker]\nengine = \"{path}/docker.sock\"\nplugins = \"{path}/plugins\"\n"
        )?;
        agent.start()?;
        let driver_socket = directory.join("plugins/ovl.sock");
        eventually(SETTLE_TIMEOUT, || {
            ensure!(driver_socket.exists());
            Ok(())
        })?;
        Ok(Self {
            cluster,
            docker,
            driver_socket,
        })
    }

    /// Sends a plugin call and returns the JSON response. Fails if the response takes longer than
    /// [`CALL_TIMEOUT`].
    fn call(&self, name: &str, content: &str) -> Result<Value> {
        let started = Instant::now();
        let body = (content != "null").then_some(content);
        let response = http::request(
            &self.driver_socket,
            "POST",
            &format!("/{name}"),
            body,
            CALL_TIMEOUT,
        )
        .with_context(|| format!("{name} {content}"))?;
        ensure!(
            started.elapsed() < CALL_TIMEOUT,
            "{name} {content} took {:?}",
            started.elapsed()
        );
        ensure!(response.status == 200, "{name} {content}: {response:?}");
        let response: Value = serde_json::from_str(&response.body)?;
        if response.get("Err").is_none() {
            let content: Value = serde_json::from_str(content)?;
            match name {
                "NetworkDriver.CreateNetwork" => self.docker.add_network(&content),
                "NetworkDriver.DeleteNetwork" => self.docker.remove_network(&content),
                _ => {}
            }
        }
        Ok(response)
    }

    /// Deletes the endpoints and networks that `calls` created, and checks that no endpoint is
    /// left.
    fn clean_up(&self, calls: &[Call]) -> Result<()> {
        for kind in ["Endpoint", "Network"] {
            let (create_call, delete_call) = (
                format!("NetworkDriver.Create{kind}"),
                format!("NetworkDriver.Delete{kind}"),
            );
            let all = calls.iter().filter(|call| call.name == create_call);
            let contents: BTreeSet<_> = all.map(|call| call.body).collect();
            for content in contents.into_iter().filter(|content| *content != "null") {
                self.call(&delete_call, content)?;
            }
        }
        eventually(SETTLE_TIMEOUT, || {
            let left = self.cluster.overlay(1, &["endpoint", "ls", "-q"])?;
            ensure!(left.trim().is_empty(), "endpoints are left: {left}");
            Ok(())
        })?;
        for network in self.cluster.overlay(1, &["network", "ls", "-q"])?.lines() {
            self.cluster
                .overlay(1, &["network", "rm", "--yes", network])?;
        }
        Ok(())
    }
}

#[test]
fn recorded_calls_of_every_docker_release_are_handled() -> Result<()> {
    let calls = recorded_calls()?;
    for release in ["20.10.24", "26.1.5", "28.5.2"] {
        // The recordings reuse endpoint IDs, which Docker never does. An agent that finds the same
        // unlisted ID in two scans removes the endpoint.
        let host = Host::new()?;
        let of_release = calls.iter().filter(|call| call.release == release);
        let mut errors = Vec::new();
        for call in of_release {
            let response = host.call(call.name, call.body)?;
            if let Some(error) = response.get("Err") {
                errors.push(format!("{} {}: {error}", call.name, call.body));
            }
        }
        let expected = |error: &&String| {
            // The recording contains two failing cases: a request whose connection broke before the
            // body was sent, and a second network with the same subnet.
            ["request has no body", "overlaps"]
                .iter()
                .any(|reason| error.contains(reason))
        };
        let others: Vec<_> = errors.iter().filter(|error| !expected(error)).collect();
        ensure!(others.is_empty(), "{release}: {others:#?}");
        host.clean_up(&calls)?;
    }
    Ok(())
}

#[test]
fn new_network_keeps_its_subnet_while_it_gets_its_name() -> Result<()> {
    let host = Host::new()?;
    let create = |id: String, subnet: u8, prefix: u8| {
        let pool = serde_json::json!({
            "AddressSpace": "ovl",
            "Gateway": format!("10.30.{subnet}.1/{prefix}"),
            "Pool": format!("10.30.{subnet}.0/{prefix}"),
        });
        let call =
            serde_json::json!({"NetworkID": id, "Options": {}, "IPv4Data": [pool], "IPv6Data": []});
        host.call("NetworkDriver.CreateNetwork", &call.to_string())
    };
    for subnet in 0..5 {
        let first = create(format!("a{subnet}"), subnet, 24)?;
        ensure!(first.get("Err").is_none(), "{first}");
        // The rename starts at once, and takes two Raft commands.
        for attempt in 0..30 {
            let second = create(format!("b{subnet}{attempt:02}"), subnet, 25)?;
            ensure!(second["Err"].to_string().contains("overlaps"), "{second}");
        }
    }
    eventually(SETTLE_TIMEOUT, || {
        let names = host.cluster.overlay(1, &["network", "ls", "-q"])?;
        let is_named = |subnet| names.lines().any(|it| it == format!("net-a{subnet}"));
        ensure!((0..5).all(is_named), "{names}");
        Ok(())
    })
}

#[test]
fn malformed_and_repeated_docker_driver_calls_get_a_response() -> Result<()> {
    let host = Host::new()?;
    let calls = recorded_calls()?;
    let names: BTreeSet<_> = calls.iter().map(|call| call.name).collect();
    for name in names {
        let needs_body = calls
            .iter()
            .any(|call| call.name == name && call.body != "null");
        for content in ["", "null", "{", "[]"] {
            let response = http::request(
                &host.driver_socket,
                "POST",
                &format!("/{name}"),
                Some(content),
                CALL_TIMEOUT,
            )?;
            let response: Value = serde_json::from_str(&response.body)?;
            let is_rejected = response.get("Err").is_some();
            // `ReleasePool` succeeds without a body, because the driver does not need to know which
            // pool is released.
            let expected = needs_body && name != "IpamDriver.ReleasePool";
            ensure!(is_rejected == expected, "{name} {content:?}: {response}");
        }
    }
    for call in calls.iter().filter(|call| call.release == "28.5.2") {
        let first = host.call(call.name, call.body)?;
        let second = host.call(call.name, call.body)?;
        let allocates =
            call.name == "IpamDriver.RequestAddress" || call.name == "IpamDriver.RequestPool";
        let is_same = first.get("Err").is_some() == second.get("Err").is_some();
        ensure!(
            is_same || allocates,
            "{} {}: {first}, then {second}",
            call.name,
            call.body
        );
    }
    host.clean_up(&calls)
}

#[test]
fn shuffled_docker_driver_calls_leak_no_endpoints() -> Result<()> {
    let host = Host::new()?;
    let mut calls = recorded_calls()?;
    calls.retain(|call| call.release == "26.1.5");
    calls.shuffle(&mut StdRng::seed_from_u64(20));
    for call in &calls {
        host.call(call.name, call.body)?;
    }
    host.clean_up(&calls)?;
    let status = host.cluster.status(1)?;
    ensure!(status["state"] == "member", "{status}");
    Ok(())
}

#[test]
fn disabled_driver_returns_an_error_to_docker() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
    let directory = cluster.lab.directory().join("turned-off");
    fs::create_dir(&directory)?;
    let driver = directory.join("ovl.sock");
    let socket = UnixListener::bind(&driver)?;
    // Let the agent inherit the socket, as with systemd's socket activation.
    rustix::io::fcntl_setfd(&socket, rustix::io::FdFlags::empty())?;
    let agent = cluster.agent_mut(1)?;
    agent.stop()?;
    let mut config = fs::File::options().append(true).open(agent.config_path())?;
    write!(config, "[docker]\nengine = \"/none\"\nenabled = false\n")?;
    let (overlay, starter) = (agent.release().to_owned(), directory.join("overlay-agent"));
    let start = format!(
        "#!/bin/sh\nexport LISTEN_PID=$$ LISTEN_FDS=1 LISTEN_FDNAMES=docker\nexec {} \"$@\" 3<&{}\n",
        overlay.with_file_name("overlay-agent").display(),
        socket.as_raw_fd()
    );
    fs::write(&starter, start)?;
    fs::set_permissions(&starter, Permissions::from_mode(0o755))?;
    symlink(&overlay, directory.join("overlay"))?;
    agent.set_release(directory.join("overlay"));
    agent.start()?;
    let post = |call: &str, content: &str| -> Result<String> {
        let path = format!("/{call}");
        Ok(http::request(&driver, "POST", &path, Some(content), CALL_TIMEOUT)?.body)
    };
    let response = post("Plugin.Activate", "{}")?;
    ensure!(response.contains("NetworkDriver"), "{response}");
    let response = post(
        "IpamDriver.RequestPool",
        r#"{"AddressSpace":"ovl","Pool":"10.0.9.0/24","SubPool":"","Options":{},"V6":false}"#,
    )?;
    ensure!(response.contains("docker.enabled = true"), "{response}");
    Ok(())
}

/// Docker can release the address of a container that is still running. Docker also repeats its
/// requests for addresses that are reserved for other devices, such as a router.
#[test]
fn address_in_use_is_not_reallocated_after_docker_releases_it() -> Result<()> {
    let host = Host::new()?;
    let pool = r#""PoolID":"10.0.9.0/24""#;
    let request_pool =
        r#"{"AddressSpace":"ovl","Pool":"10.0.9.0/24","SubPool":"","Options":{},"V6":false}"#;
    host.call("IpamDriver.RequestPool", request_pool)?;
    host.call(
        "NetworkDriver.CreateNetwork",
        r#"{"NetworkID":"0a","Options":{},"IPv4Data":[{"AddressSpace":"ovl","Pool":"10.0.9.0/24","Gateway":"10.0.9.1/24"}],"IPv6Data":[]}"#,
    )?;
    eventually(SETTLE_TIMEOUT, || {
        let networks = host.cluster.overlay(1, &["network", "ls", "-q"])?;
        ensure!(networks.contains("net-0a"), "{networks}");
        Ok(())
    })?;
    let request = |address: &str| -> Result<String> {
        let content = format!(r#"{{{pool},"Address":"{address}","Options":{{}}}}"#);
        let response = host.call("IpamDriver.RequestAddress", &content)?;
        let given = response["Address"].as_str();
        Ok(given.unwrap_or_default().trim_end_matches("/24").to_owned())
    };
    let release = |address: &str| {
        let content = format!(r#"{{{pool},"Address":"{address}"}}"#);
        host.call("IpamDriver.ReleaseAddress", &content)
    };
    let running = request("")?;
    ensure!(!running.is_empty());
    let endpoint = format!(
        r#"{{"NetworkID":"0a","EndpointID":"0e","Interface":{{"Address":"{running}/24"}},"Options":{{}}}}"#
    );
    let created = host.call("NetworkDriver.CreateEndpoint", &endpoint)?;
    ensure!(created.get("Err").is_none(), "{created}");
    release(&running)?;
    let next = request("")?;
    ensure!(!next.is_empty() && next != running, "{next} is in use");

    let router = "10.0.9.77";
    let reserve = [
        "address", "reserve", "--ip", router, "--owner", "router", "net-0a",
    ];
    host.cluster.overlay(1, &reserve)?;
    // Simulate a Docker daemon that restarts and then removes its copy of the network. The network
    // remains in the cluster.
    host.call("IpamDriver.RequestPool", request_pool)?;
    ensure!(
        request(router)? == router,
        "Docker cannot request the reserved address again"
    );
    release(router)?;
    let reserved = host.cluster.overlay(1, &["address", "ls"])?;
    ensure!(reserved.contains(router), "{reserved}");
    ensure!(
        request(router)?.is_empty(),
        "the router's address was allocated to a container"
    );
    Ok(())
}
