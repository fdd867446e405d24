//! Tests attaching containers to overlay networks with Docker's own commands, using the oldest and
//! the newest supported Docker release.

mod exec_root;
pub mod followed_swarm;
mod names_without_egress;
mod one_cluster;
pub mod one_cluster_swarm;
mod policies;
mod retained_policies;
mod swarm_setup;

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    io::{Write as _, stdout},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, spec_with_containers},
    container_hosts::{DockerHosts, DockerRelease, wait_for_data_planes},
    lab::{command, eventually},
};

use crate::plain_diagnostics::trace::check_trace;

/// Starts node 1 as a manager with the oldest Docker release, and node 2 as a worker with the
/// newest.
fn two_hosts() -> Result<(Cluster, DockerHosts)> {
    two_hosts_with([DockerRelease::Debian12, DockerRelease::Newest])
}

fn two_hosts_with(releases: [DockerRelease; 2]) -> Result<(Cluster, DockerHosts)> {
    DockerHosts::with_cluster(spec_with_containers(&["a", "b"]), &releases)
}

/// Like [`two_hosts`], but only `node` runs Docker.
fn one_daemon(node: u32, release: DockerRelease) -> Result<(Cluster, DockerHosts)> {
    let mut cluster = Cluster::new(spec_with_containers(&["a", "b"]))?;
    let mut hosts = DockerHosts::new(&mut cluster, &[release])?;
    cluster.form(1, &[])?;
    hosts.start(node, &[])?;
    wait_for_data_planes(&cluster)?;
    Ok((cluster, hosts))
}

/// Creates a Docker network on node 1, and waits until it appears on node 2.
fn create_network(hosts: &DockerHosts, options: &[&str], name: &str) -> Result<()> {
    let arguments = [&["network", "create", "-d", "ovl"], options, &[name]].concat();
    hosts.docker(1, &arguments)?;
    hosts.wait_for_network(2, name)
}

fn run_container(hosts: &DockerHosts, node: u32, name: &str, options: &[&str]) -> Result<()> {
    let arguments = [
        &["run", "-d", "--name", name],
        options,
        &["box", "sleep", "900"],
    ]
    .concat();
    hosts.docker(node, &arguments).map(drop)
}

fn container_ip(hosts: &DockerHosts, node: u32, container: &str, network: &str) -> Result<String> {
    let details = hosts.inspect(node, container)?;
    let address = details["NetworkSettings"]["Networks"][network]["IPAddress"].as_str();
    Ok(address
        .with_context(|| format!("{container} is not in {network}"))?
        .to_owned())
}

fn ping(hosts: &DockerHosts, node: u32, container: &str, target: &str) -> Result<()> {
    hosts
        .exec(node, container, &["ping", "-c1", "-W2", target])
        .map(drop)
}

fn wait_for_ping(hosts: &DockerHosts, node: u32, container: &str, target: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || ping(hosts, node, container, target))
}

#[test]
fn containers_keep_their_addresses_across_crashes() -> Result<()> {
    let (mut cluster, mut hosts) = two_hosts()?;
    create_network(
        &hosts,
        &["--ipam-driver", "ovl", "--subnet", "10.0.9.0/24"],
        "blue",
    )?;
    run_container(&hosts, 1, "other", &["--network=blue"])?;
    for node in [1, 2] {
        run_container(&hosts, node, &format!("once-{node}"), &["--network=blue"])?;
        let always = format!("always-{node}");
        run_container(
            &hosts,
            node,
            &always,
            &["--network=blue", "--restart=always"],
        )?;
    }
    // Docker reports a container's details to the agent shortly after the container starts.
    thread::sleep(Duration::from_secs(2));
    let wait_for_restart = |hosts: &DockerHosts, node: u32, before: &str| -> Result<()> {
        let always = format!("always-{node}");
        let is_back = eventually(Duration::from_secs(60), || {
            let now = container_ip(hosts, node, &always, "blue")?;
            ensure!(now == before, "{always} had {before}, and has {now:?}");
            ping(hosts, node, &always, &now)
        });
        is_back.with_context(|| hosts.log_tail(node).unwrap_or_default())
    };
    for node in [1, 2] {
        let before = container_ip(&hosts, node, &format!("always-{node}"), "blue")?;
        // Start a container while the agent is down.
        cluster.agent_mut(node)?.kill()?;
        let late = thread::scope(|scope| {
            let late = scope
                .spawn(|| hosts.docker(node, &["run", "--rm", "--network=blue", "box", "true"]));
            thread::sleep(Duration::from_secs(1));
            cluster.agent_mut(node)?.start()?;
            late.join().ok().context("a thread panicked")?
        });
        late.with_context(|| cluster.diagnostics())?;
        // Remove a container while the agent is down.
        let once = format!("once-{node}");
        cluster.agent_mut(node)?.kill()?;
        thread::scope(|scope| {
            let removal = scope.spawn(|| hosts.docker(node, &["rm", "-f", &once]));
            thread::sleep(Duration::from_secs(1));
            cluster.agent_mut(node)?.start()?;
            removal.join().ok().context("a thread panicked")?
        })?;
        hosts.crash(node)?;
        hosts.start(node, &[])?;
        wait_for_restart(&hosts, node, &before).with_context(|| cluster.diagnostics())?;
        // After the power cycle, the agent starts first on node 1, and Docker starts first on node
        // 2.
        hosts.power_cycle(&mut cluster, node)?;
        if node == 1 {
            cluster.agent_mut(node)?.start()?;
            hosts.start(node, &[])?;
        } else {
            thread::scope(|scope| {
                let daemon = scope.spawn(|| hosts.start(node, &[]));
                thread::sleep(Duration::from_secs(3));
                cluster.agent_mut(node)?.start()?;
                daemon.join().ok().context("a thread panicked")?
            })?;
        }
        wait_for_restart(&hosts, node, &before).with_context(|| cluster.diagnostics())?;
    }
    // Only the restarted containers still have endpoints.
    let expected = BTreeSet::from(["always-1", "always-2"]);
    eventually(SETTLE_TIMEOUT, || {
        let listed = cluster.json(1, &["endpoint", "ls", "--all"])?;
        let names = listed.as_array().into_iter().flatten();
        let names: BTreeSet<_> = names.filter_map(|one| one["name"].as_str()).collect();
        ensure!(names == expected, "{names:?}");
        Ok(())
    })
}

/// Waits until each host gets an HTTP response from port 8000 of both hosts.
fn wait_for_published_port(cluster: &Cluster) -> Result<()> {
    for route in [(1, 1), (1, 2), (2, 1), (2, 2)] {
        eventually(SETTLE_TIMEOUT, || {
            one_cluster_swarm::get(cluster, route, "/")
        })?;
    }
    Ok(())
}

/// Fetches a page over enough connections to reach every backend, and returns all responses.
fn fetch_repeatedly(hosts: &DockerHosts, node: u32, container: &str, url: &str) -> Result<String> {
    let wget = ["timeout", "20", "wget", "-qO-"];
    hosts.exec(node, container, &[&wget[..], &[url; 40]].concat())
}

#[test]
fn scaled_compose_service_has_one_virtual_ip() -> Result<()> {
    // Only the newest release has Compose. It must run on the manager, which creates the network.
    let (mut cluster, hosts) = two_hosts_with([DockerRelease::Newest, DockerRelease::Debian12])?;
    let project = r#"
        services:
          web: { image: box, networks: [blue], command: [sh, -c, "hostname > /index.html; exec httpd -f -h /"] }
        networks:
          blue: { name: blue, driver: ovl, driver_opts: { service: web, publish: "web:8000:80" }, ipam: { config: [subnet: 10.0.9.0/24] } }"#;
    fs::write(hosts.path(1, "/run/compose.yaml")?, project)?;
    let compose = ["compose", "-f", "/run/compose.yaml", "-p", "shop"];
    hosts.docker(
        1,
        &[&compose[..], &["up", "-d", "--scale", "web=3"]].concat(),
    )?;
    hosts.wait_for_network(2, "blue")?;
    run_container(&hosts, 2, "client", &["--network=blue"])?;
    let service = cluster.json(1, &["service", "inspect", "web"])?;
    let address = service[0]["addresses"][0].as_str().context("an address")?;
    let check_backends = |node, container, to: &str| {
        let text = fetch_repeatedly(&hosts, node, container, to)?;
        let backends: BTreeSet<_> = text.lines().collect();
        ensure!(backends.len() == 3, "{text}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || check_backends(2, "client", "web"))?;
    let pinged = hosts.exec(2, "client", &["ping", "-c1", "web"])?;
    ensure!(pinged.contains(&format!("from {address}")), "{pinged}");
    check_trace(&cluster, 2, "client web:80", None, "to shop-web-")?;
    wait_for_published_port(&cluster)?;
    // The restarted agent must fetch the container names from Docker. The containers remain
    // backends in the meantime.
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    check_backends(1, "shop-web-1", address)?;
    check_docker_health_is_followed(&cluster, &hosts)
}

/// Adds a fourth backend with a Docker health check to the service `web`, on each Docker release.
fn check_docker_health_is_followed(cluster: &Cluster, hosts: &DockerHosts) -> Result<()> {
    let wait_for = |reason: Option<&str>| {
        eventually(SETTLE_TIMEOUT, || {
            let shown = cluster.json(2, &["service", "inspect", "web"])?;
            let mut backends = shown[0]["backends"].as_array().into_iter().flatten();
            let backend = backends.find(|it| it["endpoint"] == "checked");
            ensure!(
                backend.is_some_and(|it| it["reason"].as_str() == reason),
                "{shown}"
            );
            Ok(())
        })
    };
    let wait_for_traffic = |is_used: bool| {
        eventually(SETTLE_TIMEOUT, || {
            let text = fetch_repeatedly(hosts, 2, "client", "web")?;
            ensure!(text.contains("checked") == is_used, "{text}");
            Ok(())
        })
    };
    for node in [1, 2] {
        let run = "run -d --name=checked --network=blue --network-alias=web --health-interval=1s \
                   --health-retries=1 --health-start-period=10m";
        let server = "echo checked > /index.html; exec httpd -f -h /";
        let rest = ["--health-cmd=test -e /healthy", "box", "sh", "-c", server];
        hosts.docker(node, &run.split(' ').chain(rest).collect::<Vec<_>>())?;
        wait_for(Some("starting"))?;
        hosts.exec(node, "checked", &["sh", "-c", ": > /healthy"])?;
        wait_for(None)?;
        wait_for_traffic(true)?;
        hosts.exec(node, "checked", &["rm", "/healthy"])?;
        wait_for(Some("unhealthy"))?;
        wait_for_traffic(false)?;
        hosts.docker(node, &["rm", "-f", "checked"])?;
    }
    Ok(())
}

/// When the Debian package is uninstalled, the node first leaves the cluster. No Docker network of
/// that cluster may remain.
#[test]
fn leaving_the_cluster_removes_its_docker_networks() -> Result<()> {
    let (mut cluster, hosts) = one_daemon(2, DockerRelease::Newest)?;
    cluster.create_network("blue", &["--subnet", "10.0.9.0/24"])?;
    hosts.wait_for_network(2, "blue")?;
    cluster.overlay(2, &["leave", "--yes"])?;
    cluster.agent_mut(2)?.stop()?;
    let listed = hosts.docker(2, &["network", "ls"])?;
    ensure!(!listed.contains("blue"), "{listed}");
    Ok(())
}

#[test]
#[ignore = "waits for containers to restart: run with --long"]
fn container_without_its_endpoint_is_restarted_or_reported() -> Result<()> {
    let (cluster, mut hosts) = two_hosts()?;
    create_network(&hosts, &["--subnet=10.0.9.0/24"], "blue")?;
    run_container(&hosts, 1, "db", &["--network=blue"])?;
    run_container(&hosts, 2, "web", &["--network=blue", "--restart=always"])?;
    let running = |hosts: &DockerHosts, expected: &str| {
        eventually(Duration::from_secs(60), || {
            let running = hosts.docker(2, &["inspect", "-f", "{{.State.Running}}", "web"])?;
            ensure!(running == expected, "{running}");
            Ok(())
        })
    };
    // Docker tries only once to restart the container. That attempt fails, because the node is
    // drained.
    cluster.overlay(1, &["node", "drain", "node-2"])?;
    hosts.stop(2)?;
    hosts.start(2, &[])?;
    running(&hosts, "false")?;
    cluster.overlay(1, &["node", "activate", "node-2"])?;
    running(&hosts, "true")?;
    wait_for_ping(&hosts, 1, "db", "web")?;

    cluster.overlay(2, &["leave", "--force", "--yes"])?;
    cluster.join(2, 1, "worker")?;
    let text = "container web is running without its interface in network blue";
    cluster.wait_for_status_text(2, text, Duration::from_secs(60))?;
    hosts.docker(2, &["restart", "-t0", "web"])?;
    wait_for_ping(&hosts, 1, "db", "web")
}

/// Warnings are reserved for problems that need an operator, so routine container events must be
/// logged only at debug level.
#[test]
fn normal_container_lifecycle_logs_only_at_debug_level() -> Result<()> {
    let (cluster, hosts) = one_daemon(1, DockerRelease::Debian12)?;
    hosts.docker(
        1,
        &[
            "network",
            "create",
            "-d",
            "ovl",
            "--subnet=10.0.9.0/24",
            "blue",
        ],
    )?;
    cluster.wait_for_network(2, "blue")?;
    let log = |from: usize| -> Result<Vec<String>> {
        let log = cluster.agent(1)?.log_text();
        let lines = log.lines().filter(|line| !line.contains("DEBUG"));
        Ok(lines.skip(from).map(str::to_owned).collect())
    };
    let before = log(0)?.len();
    for network in ["bridge", "blue"].repeat(3) {
        let network = format!("--network={network}");
        hosts.docker(1, &["run", "--rm", &network, "box", "true"])?;
    }
    let new = log(before)?;
    ensure!(new.is_empty(), "{new:#?}");
    Ok(())
}

#[test]
#[ignore = "takes minutes: cargo xtask test a_hundred_containers --long --quick"]
fn a_hundred_containers_per_host_start_and_stop_concurrently() -> Result<()> {
    let (cluster, hosts) = two_hosts()?;
    start_and_stop_concurrently(&cluster, &hosts, 100)
}

#[test]
#[ignore = "measures: cargo xtask test measure_container_start_time --long --quick"]
fn measure_container_start_time_against_docker_bridge() -> Result<()> {
    const SAMPLES: usize = 21;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
        let hosts = DockerHosts::up(&mut cluster, release)?;
        hosts.docker(1, &["network", "create", "own"])?;
        for (name, subnet, egress) in [
            ("plain", "10.0.9.0/24", "gateway=false"),
            ("egress", "10.0.7.0/24", "egress"),
            ("closed", "10.0.8.0/24", "egress=false"),
        ] {
            let create = [
                "network",
                "create",
                "-d",
                "ovl",
                "--ipam-driver",
                "ovl",
                "--opt",
                egress,
            ];
            hosts.docker(1, &[&create[..], &["--subnet", subnet, name]].concat())?;
        }
        let mut took: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
        // Interleave the networks, so that background load affects all of them equally.
        for _ in 0..SAMPLES {
            for network in ["bridge", "own", "plain", "egress", "closed"] {
                let started = Instant::now();
                hosts.docker(1, &["run", "--rm", "--network", network, "box", "true"])?;
                took.entry(network).or_default().push(started.elapsed());
            }
        }
        for (network, mut times) in took {
            times.sort();
            // The test harness shows `println!` output only on failure, so write to stdout
            // directly.
            writeln!(
                stdout(),
                "{release:?}, network {network}: {:?}",
                times[SAMPLES / 2]
            )?;
        }
    }
    Ok(())
}

fn start_and_stop_concurrently(
    cluster: &Cluster,
    hosts: &DockerHosts,
    per_host: usize,
) -> Result<()> {
    create_network(hosts, &["--subnet", "10.0.9.0/24"], "blue")?;
    let started = Instant::now();
    let addresses = thread::scope(|scope| -> Result<Vec<String>> {
        let all: Vec<_> = [1, 2]
            .into_iter()
            .flat_map(|node| (0..per_host).map(move |number| (node, number)))
            .map(|(node, number)| {
                scope.spawn(move || {
                    let name = format!("c{node}-{number}");
                    run_container(hosts, node, &name, &["--network=blue"])?;
                    container_ip(hosts, node, &name, "blue")
                })
            })
            .collect();
        all.into_iter()
            .map(|thread| thread.join().ok().context("a thread panicked")?)
            .collect()
    })?;
    println!(
        "{} containers started in {:?}",
        addresses.len(),
        started.elapsed()
    );
    let distinct: BTreeSet<_> = addresses.iter().collect();
    ensure!(distinct.len() == addresses.len(), "{addresses:?}");
    wait_for_ping(hosts, 1, "c1-0", &addresses[per_host])?;
    thread::scope(|scope| -> Result<()> {
        let removals = [1, 2].map(|node| {
            scope.spawn(move || {
                let names = (0..per_host).map(|number| format!("c{node}-{number}"));
                let names: Vec<_> = names.collect();
                let all = ["rm", "-f"]
                    .into_iter()
                    .chain(names.iter().map(String::as_str));
                hosts.docker(node, &all.collect::<Vec<_>>())
            })
        });
        for removal in removals {
            removal.join().ok().context("a thread panicked")??;
        }
        Ok(())
    })?;
    eventually(SETTLE_TIMEOUT, || {
        for node in [1, 2] {
            let left = cluster.overlay(node, &["endpoint", "ls", "-q"])?;
            let reserved = cluster.overlay(node, &["address", "ls", "-q"])?;
            let links = command::capture(
                hosts.command(node, "ip")?.args(["-br", "link"]),
                SETTLE_TIMEOUT,
            )?;
            ensure!(
                left.trim().is_empty() && reserved.trim().is_empty(),
                "{left} {reserved}"
            );
            ensure!(
                !links.contains("ovle") && !links.contains("ovlw"),
                "{links}"
            );
        }
        Ok(())
    })
}
