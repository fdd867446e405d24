//! Containers of Docker join the overlay's networks by Docker's own commands, with the oldest and the newest engine.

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
    container_hosts::{DockerHosts, DockerRelease},
    lab::{command, eventually},
};

/// Node 1 is a manager with the oldest engine, node 2 a worker with the newest.
fn two_hosts() -> Result<(Cluster, DockerHosts)> {
    two_hosts_with([DockerRelease::Debian12, DockerRelease::Newest])
}

fn two_hosts_with(releases: [DockerRelease; 2]) -> Result<(Cluster, DockerHosts)> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    let mut engines = DockerHosts::new(&mut cluster, &releases)?;
    for node in [1, 2] {
        engines.start(node, &[])?;
    }
    Ok((cluster, engines))
}

/// Makes a network on node 1, and waits until node 2 has it.
fn create(engines: &DockerHosts, options: &[&str], name: &str) -> Result<()> {
    let arguments = [&["network", "create", "-d", "ovl"], options, &[name]].concat();
    engines.docker(1, &arguments)?;
    has_network(engines, 2, name)
}

fn has_network(engines: &DockerHosts, node: u32, name: &str) -> Result<()> {
    eventually(SETTLE_TIMEOUT, || {
        engines
            .docker(node, &["network", "inspect", name])
            .map(drop)
    })
}

fn run(engines: &DockerHosts, node: u32, name: &str, options: &[&str]) -> Result<()> {
    let arguments = [
        &["run", "-d", "--name", name],
        options,
        &["box", "sleep", "900"],
    ]
    .concat();
    engines.docker(node, &arguments).map(drop)
}

/// The address of a container in a network.
fn address(engines: &DockerHosts, node: u32, container: &str, network: &str) -> Result<String> {
    let format = format!("{{{{(index .NetworkSettings.Networks \"{network}\").IPAddress}}}}");
    engines.docker(node, &["inspect", "-f", &format, container])
}

fn ping(engines: &DockerHosts, node: u32, container: &str, target: &str) -> Result<()> {
    engines
        .docker(node, &["exec", container, "ping", "-c1", "-W2", target])
        .map(drop)
}

/// For what a host does at once after it has heard of a container: a busy machine may hear late.
fn once_in_three(mut check: impl FnMut() -> Result<()>) -> Result<()> {
    check().or_else(|_| check()).or_else(|_| check())
}

fn reaches(engines: &DockerHosts, node: u32, container: &str, target: &str) -> Result<()> {
    eventually(Duration::from_secs(20), || {
        ping(engines, node, container, target)
    })
}

#[test]
fn one_command_makes_a_network_for_all_hosts() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    create(
        &engines,
        &["--subnet", "10.0.9.0/24", "--label", "team=a"],
        "blue",
    )?;
    run(
        &engines,
        1,
        "web",
        &[
            "--network=blue",
            "--network-alias=www",
            "--network-alias=api.example.com",
        ],
    )?;
    run(&engines, 2, "db", &["--network", "blue"])?;
    // Names and addresses, at once and in both directions.
    reaches(&engines, 1, "web", "db")?;
    for name in ["web", "www", "api.example.com"] {
        reaches(&engines, 2, "db", name)?;
    }
    let (web, db) = (
        address(&engines, 1, "web", "blue")?,
        address(&engines, 2, "db", "blue")?,
    );
    ensure!(web != db && web.starts_with("10.0.9."), "{web} and {db}");
    // The agent looks after the interfaces in the containers, also of one that got its name while it started.
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let listed = cluster.json(node, &["endpoint", "ls"])?;
            ensure!(listed[0]["netns"]["path"].is_string(), "{listed}");
            Ok(())
        })?;
    }

    // The first packet of a new container arrives, and so does its answer.
    let first = [
        "run",
        "--rm",
        "--network=blue",
        "box",
        "ping",
        "-c2",
        "-i0.2",
        "-W2",
    ];
    for (node, target) in [(1, &db), (2, &web)] {
        once_in_three(|| {
            let ping = [&first[..], &[target.as_str()]].concat();
            let said = engines.docker_output(node, &ping)?.stdout;
            ensure!(said.contains(" 0% packet loss"), "{said}");
            Ok(())
        })?;
    }
    // A container that is made anew is reached at once, whatever address it has.
    for _ in 0..3 {
        once_in_three(|| {
            engines.docker(1, &["rm", "-f", "web"])?;
            run(&engines, 1, "web", &["--network", "blue"])?;
            let anew = address(&engines, 1, "web", "blue")?;
            ping(&engines, 2, "db", &anew)?;
            ping(&engines, 1, "web", &db)
        })?;
    }

    // A container takes the place of another with its name.
    engines.docker(1, &["rename", "web", "old"])?;
    run(&engines, 1, "web", &["--network", "blue"])?;
    let new = address(&engines, 1, "web", "blue")?;
    eventually(SETTLE_TIMEOUT, || {
        let said = engines.docker(2, &["exec", "db", "ping", "-c1", "-W2", "web"])?;
        ensure!(said.contains(&format!("({new})")), "{said}");
        ping(&engines, 2, "db", "old")
    })?;

    // A network that the overlay's own command made is there, too.
    cluster.create_network("green", &["--subnet", "10.0.8.0/24"])?;
    for node in [1, 2] {
        has_network(&engines, node, "green")?;
    }
    // Docker's commands remove it from one engine, where it comes back; ours removes it from all.
    engines.docker(2, &["network", "rm", "green"])?;
    has_network(&engines, 2, "green")?;
    cluster.overlay(1, &["network", "rm", "--yes", "green"])?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let listed = engines.docker(node, &["network", "ls"])?;
            ensure!(!listed.contains("green"), "{listed}");
            Ok(())
        })?;
    }
    Ok(())
}

#[test]
fn what_cannot_be_is_refused_before_a_container_runs() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    let network = |node, options: &[&str]| {
        let arguments = [&["network", "create", "-d", "ovl"], options, &["x"]].concat();
        engines.docker_expect_failure(node, &arguments)
    };
    let (_, said) = network(2, &["--subnet", "10.0.8.0/24"])?;
    ensure!(said.contains("manager node-1"), "{said}");
    let (_, said) = network(1, &["--opt", "encryptd", "--subnet", "10.0.8.0/24"])?;
    ensure!(said.contains("use encrypted"), "{said}");

    let (_, said) = network(1, &[])?;
    ensure!(said.contains("--subnet 10.0.9.0/24"), "{said}");

    // Subnets are of one network, whoever makes the other.
    create(&engines, &["--subnet", "10.0.9.0/24"], "blue")?;
    let (_, said) = network(2, &["--subnet", "10.0.9.0/24"])?;
    ensure!(said.contains("--ipam-driver ovl"), "{said}");

    // An address that a container of the same or another host has.
    run(
        &engines,
        2,
        "fixed",
        &[
            "--network=blue",
            "--ip=10.0.9.200",
            "--mac-address=02:00:00:00:00:07",
        ],
    )?;
    let link = engines.docker(2, &["exec", "fixed", "ip", "addr"])?;
    ensure!(
        link.contains("10.0.9.200/24") && link.contains("02:00:00:00:00:07"),
        "{link}"
    );
    for node in [1, 2] {
        let again = ["run", "--network=blue", "--ip=10.0.9.200", "box", "true"];
        let (_, said) = engines.docker_expect_failure(node, &again)?;
        ensure!(said.contains("10.0.9.200"), "{said}");
    }

    // It keeps it when it starts anew, whoever starts next.
    engines.docker(2, &["restart", "-t0", "fixed"])?;
    run(&engines, 2, "next", &["--network=blue"])?;
    let next = address(&engines, 2, "next", "blue")?;
    ensure!(next != "10.0.9.200", "{next}");
    ping(&engines, 2, "next", "10.0.9.200")?;
    engines.docker(2, &["rm", "-f", "next"])?;

    // What the engine of node 1 gives by itself, other hosts don't.
    let low = ["run", "--network=blue", "--ip=10.0.9.5", "box", "true"];
    let (_, said) = engines.docker_expect_failure(2, &low)?;
    ensure!(
        said.contains("choose an address in 10.0.9.128/25"),
        "{said}"
    );
    let (_, kept) =
        cluster.expect_failure(1, &["address", "reserve", "--ip", "10.0.9.5", "blue"])?;
    ensure!(
        kept.contains("choose an address in 10.0.9.128/25"),
        "{kept}"
    );

    // A network with the subnet of another one does not stay.
    let twice = ["--ipam-driver=ovl", "--subnet=10.0.9.0/24", "twin"];
    engines.docker(
        1,
        &[&["network", "create", "-d", "ovl"], &twice[..]].concat(),
    )?;
    eventually(SETTLE_TIMEOUT, || {
        let listed = engines.docker(1, &["network", "ls", "--format", "{{.Name}}"])?;
        ensure!(
            !listed.contains("twin") && listed.contains("blue"),
            "{listed}"
        );
        Ok(())
    })?;

    // An encrypted network on a host without IPsec, which Docker's own would carry in clear.
    create(
        &engines,
        &["--opt=encrypted", "--subnet", "10.0.6.0/24"],
        "secret",
    )?;
    let doctor = cluster.overlay_allowing_problems(2, &["doctor"])?;
    let fails = |line: &str| line.contains("FAIL") && line.contains("IPsec");
    if doctor.lines().any(fails) {
        let (_, said) =
            engines.docker_expect_failure(2, &["run", "--network=secret", "box", "true"])?;
        ensure!(
            said.contains("IPsec is unavailable in this kernel"),
            "{said}"
        );
    }

    // A network to which only orchestrators attach.
    cluster.create_network("shut", &["--attachable=false", "--subnet", "10.0.7.0/24"])?;
    has_network(&engines, 2, "shut")?;
    let (_, said) = engines.docker_expect_failure(2, &["run", "--network=shut", "box", "true"])?;
    ensure!(said.contains("attachable"), "{said}");
    let left = cluster.overlay(2, &["endpoint", "ls", "-q"])?;
    ensure!(left.trim() == "fixed", "{left}");
    Ok(())
}

#[test]
fn a_network_of_the_engine_with_the_same_name_is_reported() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    engines.docker(2, &["network", "create", "blue"])?;
    cluster.create_network("blue", &["--subnet", "10.0.9.0/24"])?;
    eventually(SETTLE_TIMEOUT, || {
        let status = cluster.status(2)?.to_string();
        ensure!(status.contains("docker network rm blue"), "{status}");
        Ok(())
    })?;
    let listed = engines.docker(2, &["network", "ls", "--filter", "name=blue", "-q"])?;
    ensure!(listed.lines().count() == 1, "{listed}");
    engines.docker(2, &["network", "rm", "blue"])?;
    eventually(SETTLE_TIMEOUT, || {
        let driver = ["network", "inspect", "-f", "{{.Driver}}", "blue"];
        ensure!(engines.docker(2, &driver)? == "ovl");
        cluster.check_healthy(2)
    })
}

/// `docker compose up` and `down`, for a project whose file says `driver: ovl`.
#[test]
fn a_network_that_one_engine_removes_is_made_again() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    for _ in 0..3 {
        create(&engines, &["--subnet", "10.0.9.0/24"], "app_default")?;
        run(&engines, 1, "web", &["--network=app_default"])?;
        engines.docker(1, &["rm", "-f", "web"])?;
        engines.docker(1, &["network", "rm", "app_default"])?;
    }
    cluster.check_healthy(1)
}

/// The next `up` may want another subnet.
#[test]
fn a_network_that_a_project_has_made_ends_with_it() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    let project = [
        "--label=com.docker.compose.project=app",
        "--label=com.docker.compose.network=default",
    ];
    let make = |subnet| create(&engines, &[&project[..], &[subnet]].concat(), "app_default");
    let ends = || {
        eventually(SETTLE_TIMEOUT, || {
            engines.docker(1, &["network", "rm", "app_default"])?;
            let left = cluster.overlay(1, &["network", "ls", "-q"])?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })
    };
    make("--subnet=10.0.9.0/24")?;
    ends()?;
    make("--subnet=10.0.8.0/24")?;
    // As long as another host uses it, it stays.
    run(&engines, 2, "guest", &["--network=app_default"])?;
    engines.docker(1, &["network", "rm", "app_default"])?;
    has_network(&engines, 1, "app_default")?;
    engines.docker(2, &["rm", "-f", "guest"])?;
    ends()
}

#[test]
fn a_name_that_the_cluster_does_not_take_is_told() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    create(&engines, &["--subnet", "10.0.9.0/24"], "blue")?;
    for (name, subnet) in [("Blue", "10.0.8.0/24"), ("mein netz", "10.0.7.0/24")] {
        let id = engines.docker(
            1,
            &["network", "create", "-d", "ovl", "--subnet", subnet, name],
        )?;
        let id = id.trim();
        eventually(SETTLE_TIMEOUT, || {
            let status = cluster.status(1)?.to_string();
            let (said, remedy) = (
                format!("cannot start in Docker network {name}"),
                format!("docker network rm {}", &id[..12]),
            );
            ensure!(
                status.contains(&said) && status.contains(&remedy),
                "{status}"
            );
            Ok(())
        })?;
        let option = format!("--network={id}");
        let (_, said) = engines.docker_expect_failure(1, &["run", &option, "box", "true"])?;
        ensure!(said.contains("overlay status"), "{said}");
        engines.docker(1, &["network", "rm", id])?;
    }
    eventually(SETTLE_TIMEOUT, || cluster.check_healthy(1))
}

#[test]
fn a_container_has_the_way_out_that_its_network_has() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    create(&engines, &["--subnet", "10.0.9.0/24"], "open")?;
    create(
        &engines,
        &["--subnet", "10.0.8.0/24", "--internal"],
        "inner",
    )?;
    create(
        &engines,
        &["--subnet", "10.0.7.0/24", "--opt", "egress=false"],
        "shut",
    )?;
    let serve = "mkdir /w; echo hello >/w/index.html; exec httpd -f -h /w";
    engines.docker(
        1,
        &[
            "run",
            "-d",
            "--name=web",
            "--network=open",
            "-p",
            "8080:80",
            "box",
            "sh",
            "-c",
            serve,
        ],
    )?;
    let mut curl = engines.command(2, "curl")?;
    curl.args(["-sS", "-m5", "--retry", "5", "--retry-all-errors"]);
    let out = cluster.address(1)?;
    let said = command::capture(curl.arg(format!("http://{out}:8080/")), SETTLE_TIMEOUT)?;
    ensure!(said.contains("hello"), "{said}");
    for network in ["inner", "shut"] {
        let option = format!("--network={network}");
        let routes = engines.docker(2, &["run", "--rm", &option, "box", "ip", "route"])?;
        ensure!(!routes.contains("default"), "{routes}");
    }
    let publish = ["run", "--network=shut", "-p", "81:80", "box", "true"];
    let (_, said) = engines.docker_expect_failure(2, &publish)?;
    ensure!(said.contains("--opt egress"), "{said}");
    // Docker connects the networks in any order, and publishes where it can.
    for node in [1, 2] {
        let create = ["create", "--name=seen", "--network=bridge", "-p", "81:80"];
        engines.docker(node, &[&create[..], &["box", "sleep", "600"]].concat())?;
        engines.docker(node, &["network", "connect", "shut", "seen"])?;
        for _ in 0..5 {
            engines.docker(node, &["start", "seen"])?;
            let port = engines.docker(node, &["port", "seen"])?;
            ensure!(port.contains(":81"), "{port}");
            engines.docker(node, &["stop", "-t0", "seen"])?;
        }
        engines.docker(node, &["rm", "seen"])?;
    }

    // What was for the network takes no other way when its interface is gone.
    run(&engines, 2, "both", &[])?;
    engines.docker(2, &["network", "connect", "open", "both"])?;
    let web = address(&engines, 1, "web", "open")?;
    reaches(&engines, 2, "both", &web)?;
    engines.docker(2, &["network", "disconnect", "open", "both"])?;
    let output = engines.docker_output(2, &["exec", "both", "ping", "-c1", "-W1", &web])?;
    ensure!(
        output.stderr.contains("unreachable"),
        "{}{}",
        output.stdout,
        output.stderr
    );
    engines.docker(2, &["network", "connect", "open", "both"])?;
    reaches(&engines, 2, "both", &web)
}

#[test]
fn containers_come_back_with_their_addresses_after_crashes() -> Result<()> {
    let (mut cluster, mut engines) = two_hosts()?;
    create(
        &engines,
        &["--ipam-driver", "ovl", "--subnet", "10.0.9.0/24"],
        "blue",
    )?;
    run(&engines, 1, "other", &["--network=blue"])?;
    for node in [1, 2] {
        run(&engines, node, &format!("once-{node}"), &["--network=blue"])?;
        let always = format!("always-{node}");
        run(
            &engines,
            node,
            &always,
            &["--network=blue", "--restart=always"],
        )?;
    }
    // What the engine tells of a container comes a moment after its start.
    thread::sleep(Duration::from_secs(2));
    let back = |engines: &DockerHosts, node: u32, before: &str| -> Result<()> {
        let always = format!("always-{node}");
        let is_back = eventually(Duration::from_secs(60), || {
            let now = address(engines, node, &always, "blue")?;
            ensure!(now == before, "{always} had {before}, and has {now:?}");
            ping(engines, node, &always, &now)
        });
        is_back.with_context(|| engines.log_tail(node).unwrap_or_default())
    };
    for node in [1, 2] {
        let before = address(&engines, node, &format!("always-{node}"), "blue")?;
        // The agent is killed, and a container started while it is away.
        cluster.agent_mut(node)?.kill()?;
        let late = thread::scope(|scope| {
            let late = scope
                .spawn(|| engines.docker(node, &["run", "--rm", "--network=blue", "box", "true"]));
            thread::sleep(Duration::from_secs(1));
            cluster.agent_mut(node)?.start()?;
            late.join().ok().context("a thread")?
        });
        late.with_context(|| cluster.diagnostics())?;
        // One ends while no agent runs.
        let once = format!("once-{node}");
        cluster.agent_mut(node)?.kill()?;
        thread::scope(|scope| {
            let end = scope.spawn(|| engines.docker(node, &["rm", "-f", &once]));
            thread::sleep(Duration::from_secs(1));
            cluster.agent_mut(node)?.start()?;
            end.join().ok().context("a thread")?
        })?;
        engines.crash(node)?;
        engines.start(node, &[])?;
        back(&engines, node, &before).with_context(|| cluster.diagnostics())?;
        // The agent starts first on one host, the engine on the other.
        engines.power_cycle(&mut cluster, node)?;
        if node == 1 {
            cluster.agent_mut(node)?.start()?;
            engines.start(node, &[])?;
        } else {
            thread::scope(|scope| {
                let engine = scope.spawn(|| engines.start(node, &[]));
                thread::sleep(Duration::from_secs(3));
                cluster.agent_mut(node)?.start()?;
                engine.join().ok().context("a thread")?
            })?;
        }
        back(&engines, node, &before).with_context(|| cluster.diagnostics())?;
    }
    // Nothing is left of containers that are not there.
    let wanted = BTreeSet::from(["always-1", "always-2"]);
    eventually(SETTLE_TIMEOUT, || {
        let listed = cluster.json(1, &["endpoint", "ls", "--all"])?;
        let names = listed.as_array().into_iter().flatten();
        let names: BTreeSet<_> = names.filter_map(|one| one["name"].as_str()).collect();
        ensure!(names == wanted, "{names:?}");
        Ok(())
    })
}

#[test]
fn a_compose_project_joins_in_both_families() -> Result<()> {
    let (mut cluster, engines) = two_hosts()?;
    create(
        &engines,
        &["--ipv6", "--subnet=10.0.9.0/24", "--subnet=fd00:9::/64"],
        "blue",
    )?;
    run(
        &engines,
        1,
        "web",
        &["--network=blue", "--ip=10.0.9.7", "--ip6=fd00:9::7"],
    )?;
    let project = "
        services:
          front: { image: box, networks: [blue] }
          back: { image: box, networks: { blue: { aliases: [store] } } }
        networks: { blue: { external: true } }";
    fs::write(engines.path(2, "/run/compose.yaml")?, project)?;
    let compose = ["compose", "-f", "/run/compose.yaml", "-p", "shop"];
    engines.docker(2, &[&compose[..], &["up", "-d"]].concat())?;
    for name in ["back", "store", "web", "10.0.9.7", "fd00:9::7"] {
        reaches(&engines, 2, "shop-front-1", name)?;
    }
    for name in ["front", "store"] {
        reaches(&engines, 1, "web", name)?;
    }

    // Without the manager containers go on, and new ones start. Its host hears of them from its next agent.
    cluster.agent_mut(1)?.kill()?;
    run(&engines, 2, "late", &["--network=blue"])?;
    reaches(&engines, 2, "late", "front")?;
    ping(&engines, 2, "shop-front-1", "web")?;
    cluster.agent_mut(1)?.start()?;
    reaches(&engines, 1, "web", "late")?;
    engines.docker(2, &[&compose[..], &["down"]].concat())?;
    engines.docker(2, &["network", "inspect", "blue"]).map(drop)
}

#[test]
fn a_scaled_service_of_compose_has_one_address() -> Result<()> {
    // The newest has compose, and a manager makes the network.
    let (mut cluster, engines) = two_hosts_with([DockerRelease::Newest, DockerRelease::Debian12])?;
    let project = r#"
        services:
          web: { image: box, networks: [blue], command: [sh, -c, "hostname > /index.html; exec httpd -f -h /"] }
        networks:
          blue: { name: blue, driver: ovl, driver_opts: { service: web }, ipam: { config: [subnet: 10.0.9.0/24] } }"#;
    fs::write(engines.path(1, "/run/compose.yaml")?, project)?;
    let compose = ["compose", "-f", "/run/compose.yaml", "-p", "shop"];
    engines.docker(
        1,
        &[&compose[..], &["up", "-d", "--scale", "web=3"]].concat(),
    )?;
    has_network(&engines, 2, "blue")?;
    run(&engines, 2, "client", &["--network=blue"])?;
    let service = cluster.json(1, &["service", "inspect", "web"])?;
    let address = service[0]["addresses"][0].as_str().context("an address")?;
    let answers = |node, container, to: &str| {
        let asks = format!("for n in $(seq 40); do timeout 5 wget -qO- {to} || exit; done");
        let said = engines.docker(node, &["exec", container, "sh", "-c", &asks])?;
        let backends: BTreeSet<_> = said.lines().collect();
        ensure!(backends.len() == 3, "{said}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || answers(2, "client", "web"))?;
    let pinged = engines.docker(2, &["exec", "client", "ping", "-c1", "web"])?;
    ensure!(pinged.contains(&format!("from {address}")), "{pinged}");
    // The next agent hears the containers' names from the engine, and they stay backends meanwhile.
    cluster.agent_mut(1)?.kill()?;
    cluster.agent_mut(1)?.start()?;
    answers(1, "shop-web-1", address)
}

/// As before the package is removed.
#[test]
fn a_host_that_has_left_the_cluster_has_no_network_of_it_in_docker() -> Result<()> {
    let (mut cluster, engines) = two_hosts()?;
    cluster.create_network("blue", &["--subnet", "10.0.9.0/24"])?;
    has_network(&engines, 2, "blue")?;
    cluster.overlay(2, &["leave", "--yes"])?;
    cluster.agent_mut(2)?.stop()?;
    let listed = engines.docker(2, &["network", "ls"])?;
    ensure!(!listed.contains("blue"), "{listed}");
    Ok(())
}

#[test]
fn a_container_that_the_overlay_let_down_is_started_again_or_named() -> Result<()> {
    let (cluster, mut engines) = two_hosts()?;
    create(&engines, &["--subnet=10.0.9.0/24"], "blue")?;
    run(&engines, 1, "db", &["--network=blue"])?;
    run(&engines, 2, "web", &["--network=blue", "--restart=always"])?;
    let runs = |engines: &DockerHosts, wanted: &str| {
        eventually(Duration::from_secs(60), || {
            let runs = engines.docker(2, &["inspect", "-f", "{{.State.Running}}", "web"])?;
            ensure!(runs == wanted, "{runs}");
            Ok(())
        })
    };
    // The engine starts it once, and this host takes no endpoints then.
    cluster.overlay(1, &["node", "drain", "node-2"])?;
    engines.stop(2)?;
    engines.start(2, &[])?;
    runs(&engines, "false")?;
    cluster.overlay(1, &["node", "activate", "node-2"])?;
    runs(&engines, "true")?;
    reaches(&engines, 1, "db", "web")?;

    cluster.overlay(2, &["leave", "--force", "--yes"])?;
    cluster.join(2, 1, "worker")?;
    eventually(Duration::from_secs(60), || {
        let status = cluster.overlay_allowing_problems(2, &["status"])?;
        let named =
            status.contains("container web is running without its interface in network blue");
        ensure!(named, "{status}");
        Ok(())
    })?;
    engines.docker(2, &["restart", "-t0", "web"])?;
    reaches(&engines, 1, "db", "web")
}

/// A warning needs a person, and what every container brings is told on request.
#[test]
fn ordinary_containers_leave_nothing_in_the_log() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    create(&engines, &["--subnet=10.0.9.0/24"], "blue")?;
    let log = |from: usize| -> Result<Vec<String>> {
        let log = cluster.agent(1)?.log_text();
        let lines = log.lines().filter(|line| !line.contains("DEBUG"));
        Ok(lines.skip(from).map(str::to_owned).collect())
    };
    let before = log(0)?.len();
    for network in ["bridge", "blue"].repeat(5) {
        let network = format!("--network={network}");
        engines.docker(1, &["run", "--rm", &network, "box", "true"])?;
    }
    let new = log(before)?;
    ensure!(new.is_empty(), "{new:#?}");
    Ok(())
}

#[test]
fn leaving_a_swarm_takes_no_network_from_containers() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    cluster.create_network("blue", &["--subnet", "10.0.9.0/24"])?;
    for (node, name) in [(1, "one"), (2, "other")] {
        has_network(&engines, node, "blue")?;
        let address = cluster.address(node)?.to_string();
        engines.docker(node, &["swarm", "init", "--advertise-addr", &address])?;
        run(&engines, node, name, &["--network=blue"])?;
        engines.docker(node, &["swarm", "leave", "--force"])?;
    }
    reaches(&engines, 1, "one", "other")?;
    ping(&engines, 2, "other", "one")
}

#[test]
fn services_of_a_swarm_reach_each_other() -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    let manager = cluster.address(1)?.to_string();
    engines.docker(1, &["swarm", "init", "--advertise-addr", &manager])?;
    let token = engines.docker(1, &["swarm", "join-token", "-q", "worker"])?;
    engines.docker(2, &["swarm", "join", "--token", &token, &manager])?;
    for node in [1, 2] {
        // Engines see the same /run as the agent, and not the folder of this test.
        let run = cluster.agent(node)?.run_dir();
        command::capture(
            engines.command(node, "mkdir")?.args(["-p", "/run/overlay"]),
            SETTLE_TIMEOUT,
        )?;
        let mut mount = engines.command(node, "mount")?;
        command::capture(
            mount.arg("--bind").arg(run).arg("/run/overlay"),
            SETTLE_TIMEOUT,
        )?;
        let overlay = cluster.agent(node)?.release().display().to_string();
        for _twice in 0..2 {
            let mut enable = engines.command(node, &overlay)?;
            enable.env("OVERLAY_RUN_DIR", "/run/overlay");
            let said = command::capture(enable.args(["docker", "enable-swarm"]), SETTLE_TIMEOUT)?;
            ensure!(said.trim() == "ovl:latest", "{said}");
        }
    }
    let create = ["network", "create", "-d", "ovl:latest", "--scope=swarm"];
    engines.docker(
        1,
        &[
            &create[..],
            &["--subnet=10.0.9.0/24", "--opt=service=web", "blue"],
        ]
        .concat(),
    )?;
    let service = [
        "service",
        "create",
        "--detach",
        "--no-resolve-image",
        "--mode=global",
    ];
    let of_blue = [
        "--network=blue",
        "--endpoint-mode=dnsrr",
        "--name=web",
        "box",
        "sleep",
        "900",
    ];
    engines.docker(1, &[&service[..], &of_blue].concat())?;
    let task = |node| -> Result<String> {
        eventually(SETTLE_TIMEOUT, || {
            let found = engines.docker(node, &["ps", "-q", "--filter", "name=web."])?;
            ensure!(!found.is_empty(), "{}", engines.log_tail(node)?);
            Ok(found)
        })
    };
    let tasks = [task(1)?, task(2)?];
    eventually(SETTLE_TIMEOUT, || {
        let found = engines.docker(2, &["exec", &tasks[1], "nslookup", "tasks.web"])?;
        let addresses: BTreeSet<_> = found
            .split_whitespace()
            .filter(|word| word.starts_with("10.0.9."))
            .collect();
        ensure!(addresses.len() == 2, "{found}");
        for address in addresses {
            ping(&engines, 1, &tasks[0], address)?;
        }
        Ok(())
    })?;
    let shown = cluster.json(1, &["service", "inspect", "web"])?;
    let address = shown[0]["addresses"][0].as_str().context("an address")?;
    eventually(SETTLE_TIMEOUT, || {
        let listed = cluster.overlay(2, &["service", "ls"])?;
        let pinged = engines.docker(2, &["exec", &tasks[1], "ping", "-c1", "web"])?;
        ensure!(
            listed.contains("2/2") && pinged.contains(&format!("from {address}")),
            "{listed}{pinged}"
        );
        Ok(())
    })?;
    // The network outlives the last container of its service, and goes with `docker network rm`.
    engines.docker(1, &["service", "rm", "web"])?;
    for node in [1, 2] {
        eventually(SETTLE_TIMEOUT, || {
            let left = engines.docker(node, &["ps", "-q"])?;
            ensure!(left.is_empty(), "{left}");
            Ok(())
        })?;
    }
    let networks = || cluster.overlay(1, &["network", "ls", "-q"]);
    ensure!(networks()?.trim() == "blue", "{}", networks()?);
    // Without `--attachable` services alone are let in.
    let (_, said) = engines.docker_expect_failure(1, &["run", "--network=blue", "box", "true"])?;
    ensure!(said.contains("not manually attachable"), "{said}");
    engines.docker(1, &["network", "rm", "blue"])?;
    eventually(SETTLE_TIMEOUT, || {
        let left = networks()?;
        ensure!(left.trim().is_empty(), "{left}");
        Ok(())
    })
}

#[test]
fn many_containers_start_and_end_at_once() -> Result<()> {
    start_at_once(10)
}

#[test]
#[ignore = "takes minutes: cargo xtask test a_hundred_containers --long --quick"]
fn a_hundred_containers_start_and_end_at_once_on_each_of_two_hosts() -> Result<()> {
    start_at_once(100)
}

/// The figures are in docs/development/benchmarks/control.md.
#[test]
#[ignore = "measures: cargo xtask test how_long_a_start_takes --long --quick"]
fn how_long_a_start_takes_beside_docker_s_bridge_networks() -> Result<()> {
    const TIMES: usize = 21;
    for release in [DockerRelease::Debian12, DockerRelease::Newest] {
        let mut cluster = Cluster::up(spec_with_containers(&["a"]))?;
        let engines = DockerHosts::up(&mut cluster, release)?;
        engines.docker(1, &["network", "create", "own"])?;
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
            engines.docker(1, &[&create[..], &["--subnet", subnet, name]].concat())?;
        }
        let mut took: BTreeMap<&str, Vec<Duration>> = BTreeMap::new();
        // In turns, so that the machine's other work is in all of them.
        for _ in 0..TIMES {
            for network in ["bridge", "own", "plain", "egress", "closed"] {
                let begun = Instant::now();
                engines.docker(1, &["run", "--rm", "--network", network, "box", "true"])?;
                took.entry(network).or_default().push(begun.elapsed());
            }
        }
        for (network, mut times) in took {
            times.sort();
            // Not `println!`, which a test that succeeds keeps to itself.
            writeln!(
                stdout(),
                "{release:?}, network {network}: {:?}",
                times[TIMES / 2]
            )?;
        }
    }
    Ok(())
}

fn start_at_once(each: usize) -> Result<()> {
    let (cluster, engines) = two_hosts()?;
    create(&engines, &["--subnet", "10.0.9.0/24"], "blue")?;
    let started = Instant::now();
    let addresses = thread::scope(|scope| -> Result<Vec<String>> {
        let engines = &engines;
        let all: Vec<_> = [1, 2]
            .into_iter()
            .flat_map(|node| (0..each).map(move |number| (node, number)))
            .map(|(node, number)| {
                scope.spawn(move || {
                    let name = format!("c{node}-{number}");
                    run(engines, node, &name, &["--network=blue"])?;
                    address(engines, node, &name, "blue")
                })
            })
            .collect();
        all.into_iter()
            .map(|thread| thread.join().ok().context("a thread")?)
            .collect()
    })?;
    println!(
        "{} containers started in {:?}",
        addresses.len(),
        started.elapsed()
    );
    let distinct: BTreeSet<_> = addresses.iter().collect();
    ensure!(distinct.len() == addresses.len(), "{addresses:?}");
    reaches(&engines, 1, "c1-0", &addresses[each])?;
    thread::scope(|scope| -> Result<()> {
        let ends = [1, 2].map(|node| {
            let engines = &engines;
            scope.spawn(move || {
                let names = (0..each).map(|number| format!("c{node}-{number}"));
                let names: Vec<_> = names.collect();
                let all = ["rm", "-f"]
                    .into_iter()
                    .chain(names.iter().map(String::as_str));
                engines.docker(node, &all.collect::<Vec<_>>())
            })
        });
        for end in ends {
            end.join().ok().context("a thread")??;
        }
        Ok(())
    })?;
    eventually(SETTLE_TIMEOUT, || {
        for node in [1, 2] {
            let left = cluster.overlay(node, &["endpoint", "ls", "-q"])?;
            let kept = cluster.overlay(node, &["address", "ls", "-q"])?;
            let links = command::capture(
                engines.command(node, "ip")?.args(["-br", "link"]),
                SETTLE_TIMEOUT,
            )?;
            ensure!(
                left.trim().is_empty() && kept.trim().is_empty(),
                "{left} {kept}"
            );
            ensure!(
                !links.contains("ovle") && !links.contains("ovlw"),
                "{links}"
            );
        }
        Ok(())
    })
}
