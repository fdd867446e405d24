//! Tests address allocation across real agents, and the release of endpoints when their containers
//! exit.

use std::{
    io::{BufRead as _, BufReader},
    process::{Child, Stdio},
    thread,
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, anyhow, ensure};
use overlay_tests::{
    cluster::{Cluster, SETTLE_TIMEOUT, resolve, spec_with_containers},
    lab::{NodeSpec, Spec, eventually},
};
use rustix::process::{Pid, Signal, kill_process};

/// Number of containers on each of the twenty nodes, 250 in total.
const CONTAINERS_PER_NODE: [usize; 20] = [
    60, 40, 30, 20, 10, 10, 10, 8, 8, 8, 8, 6, 6, 6, 5, 5, 4, 3, 2, 1,
];

fn container_name(node: usize, number: usize) -> String {
    format!("c{node}-{number}")
}

fn attach(cluster: &Cluster, node: usize, name: &str) -> Result<String> {
    let netns = cluster.lab.netns(name)?.name().to_owned();
    let arguments = [
        "endpoint", "attach", "full", "--netns", &netns, "--name", name,
    ];
    cluster.overlay(u32::try_from(node)?, &arguments)
}

#[test]
#[ignore = "starts twenty nodes: run with --long"]
fn default_subnet_can_be_fully_allocated_across_twenty_nodes() -> Result<()> {
    let mut spec = Spec::new();
    for (node, count) in (1..).zip(CONTAINERS_PER_NODE) {
        // Create one spare container per node, to be attached later.
        let names = (0..=count).map(|number| container_name(node, number));
        let of_node = names.fold(NodeSpec::new(), |spec, name| spec.container(&name, &[]));
        spec = spec.node(of_node);
    }
    let cluster = Cluster::up(spec)?;
    cluster.create_network("full", &[])?;
    for node in 1..=20 {
        cluster.wait_for_network(node, "full")?;
    }
    let started = Instant::now();
    thread::scope(|scope| {
        let nodes: Vec<_> = (1..).zip(CONTAINERS_PER_NODE).collect();
        let attaching: Vec<_> = nodes
            .into_iter()
            .map(|(node, count)| {
                let cluster = &cluster;
                scope.spawn(move || -> Result<()> {
                    (0..count).try_for_each(|number| {
                        attach(cluster, node, &container_name(node, number)).map(drop)
                    })
                })
            })
            .collect();
        attaching.into_iter().try_for_each(|node| {
            node.join()
                .map_err(|_| anyhow!("an attach thread panicked"))?
        })
    })?;
    println!(
        "250 containers have addresses after {:?}",
        started.elapsed()
    );
    // Three addresses are still free, and any node can allocate them.
    for node in [20, 1, 7] {
        attach(
            &cluster,
            node,
            &container_name(node, CONTAINERS_PER_NODE[node - 1]),
        )?;
    }
    let late = container_name(2, CONTAINERS_PER_NODE[1]);
    let netns = cluster.lab.netns(&late)?.name().to_owned();
    let one_more = [
        "endpoint", "attach", "full", "--netns", &netns, "--name", &late,
    ];
    let (_, stderr) = cluster.expect_failure(2, &one_more)?;
    ensure!(stderr.contains("no address is free"), "{stderr}");
    // An address that is released on another node becomes available within seconds.
    cluster.overlay(3, &["endpoint", "detach", "full", &container_name(3, 0)])?;
    attach(&cluster, 2, &late)?;
    Ok(())
}

/// A network namespace with two processes: a short-lived launcher and the workload that it started.
struct Container {
    launcher: Child,
    workload: Pid,
}

/// Starts a launcher in a new network namespace. The launcher exits when [`Child::wait`] closes its
/// standard input, and leaves a background process running.
fn launch() -> Result<Container> {
    let script = "sleep 300 >/dev/null 2>&1 & echo $!; exec cat";
    let mut launcher = std::process::Command::new("unshare")
        .args(["--net", "sh", "-c", script])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .context("unshare")?;
    let mut line = String::new();
    let output = launcher
        .stdout
        .take()
        .context("the launcher has no stdout")?;
    BufReader::new(output).read_line(&mut line)?;
    let workload = line.trim().parse().context("parse the PID")?;
    let workload = Pid::from_raw(workload).context("the PID is 0")?;
    Ok(Container { launcher, workload })
}

#[test]
fn endpoint_is_released_when_the_container_exits_not_its_launcher() -> Result<()> {
    let mut cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_connected_network("green", &["--subnet", "10.7.0.0/24"], &["a", "b"])?;
    let mut container = launch()?;
    let launcher = container.launcher.id().to_string();
    let web = [
        &["endpoint", "attach", "green", "--pid", &launcher][..],
        &["--name", "web", "--ip", "10.7.0.9"],
    ]
    .concat();
    cluster.overlay(2, &web)?;
    container.launcher.wait()?;
    let assert_resolves = |count: usize| {
        let found = resolve(cluster.lab.netns("a")?, "web")?;
        ensure!(found.len() == count, "web is {found:?}");
        Ok(())
    };
    eventually(SETTLE_TIMEOUT, || assert_resolves(1))?;
    thread::sleep(Duration::from_secs(5));
    eventually(SETTLE_TIMEOUT, || {
        let listed = cluster.json(2, &["endpoint", "ls"])?;
        let all = listed.as_array().context("a list")?;
        let web = all
            .iter()
            .find(|one| one["name"] == "web")
            .context("the endpoint was removed")?;
        ensure!(
            web["problem"].is_null() && web["netns"]["pid"] == container.workload.as_raw_pid(),
            "{web}"
        );
        Ok(())
    })?;
    assert_resolves(1)?;

    let started = Instant::now();
    kill_process(container.workload, Signal::TERM)?;
    eventually(SETTLE_TIMEOUT, || assert_resolves(0))?;
    println!("the name stopped resolving after {:?}", started.elapsed());
    // A new container can reuse the endpoint name, the address and the host device name.
    let mut next = launch()?;
    let launcher = next.launcher.id().to_string();
    let web = [
        &["endpoint", "attach", "green", "--pid", &launcher][..],
        &["--name", "web", "--ip", "10.7.0.9"],
    ]
    .concat();
    cluster.overlay(2, &web)?;
    kill_process(next.workload, Signal::TERM)?;
    next.launcher.wait()?;
    Ok(())
}

#[test]
fn rejected_attach_does_not_affect_other_endpoints() -> Result<()> {
    let cluster = Cluster::up(spec_with_containers(&["a", "b"]))?;
    cluster.create_network("green", &["--subnet", "10.7.0.0/24"])?;
    cluster.create_network("red", &["--subnet", "10.8.0.0/24"])?;
    let netns = cluster.lab.netns("a")?.name().to_owned();
    let attach = |network, interface| {
        let base = [
            "endpoint", "attach", network, "--netns", &netns, "--name", "a",
        ];
        [&base[..], &["--interface", interface]].concat()
    };
    for (bad, reason) in [
        ("a/b", "is not a valid interface name"),
        ("much-too-long-a-name", "is not a valid interface name"),
    ] {
        let (_, stderr) = cluster.expect_failure(1, &attach("green", bad))?;
        ensure!(stderr.contains(reason), "{bad}: {stderr}");
    }
    cluster.overlay(1, &attach("green", "eth0"))?;
    let (_, stderr) = cluster.expect_failure(1, &attach("red", "eth0"))?;
    ensure!(
        stderr.contains("both use the interface name eth0"),
        "{stderr}"
    );
    cluster.overlay(1, &attach("red", "eth1"))?;
    cluster.check_healthy(1)?;

    // A drained node rejects new endpoints, even managed ones. Setting the availability to `pause`,
    // a value taken from Docker Swarm, also drains the node.
    cluster.overlay(1, &["node", "update", "--availability", "pause", "node-2"])?;
    let netns = cluster.lab.netns("b")?.name().to_owned();
    let managed = [
        "endpoint",
        "attach",
        "green",
        "--netns",
        &netns,
        "--name",
        "b",
        "--managed",
    ];
    eventually(SETTLE_TIMEOUT, || {
        let (_, stderr) = cluster.expect_failure(2, &managed)?;
        ensure!(stderr.contains("drained"), "{stderr}");
        Ok(())
    })?;
    cluster.overlay(1, &["node", "update", "--availability", "active", "node-2"])?;
    eventually(SETTLE_TIMEOUT, || cluster.overlay(2, &managed).map(drop))?;

    // If the kernel lacks IPsec, attaching to an encrypted network must fail and report the network
    // as closed.
    cluster.create_network("blue", &["--opt", "encrypted", "--subnet", "10.9.0.0/24"])?;
    let status = cluster.overlay_allowing_problems(1, &["doctor"])?;
    let (code, stderr) = match cluster.expect_failure(1, &attach("blue", "eth2")) {
        Ok(refused) => refused,
        Err(_) if !status.contains("ESP") => return Ok(()),
        Err(error) => return Err(error),
    };
    ensure!(
        code == 1 && stderr.contains("network blue") && stderr.contains("closed"),
        "{stderr}"
    );
    let listed = cluster.overlay_allowing_problems(1, &["endpoint", "ls", "blue"])?;
    ensure!(listed.contains("closed"), "{listed}");
    Ok(())
}

#[test]
fn concurrent_network_creation_succeeds_and_names_stay_unique() -> Result<()> {
    let cluster = Cluster::with_managers(spec_with_containers(&["a", "b", "c"]), 3)?;
    let results = thread::scope(|scope| {
        let threads: Vec<_> = (0..30)
            .map(|number: u32| {
                let cluster = &cluster;
                scope.spawn(move || {
                    let name = format!("net-{number}");
                    cluster.overlay(1 + number % 3, &["network", "create", &name])
                })
            })
            .collect();
        let results = threads.into_iter().map(|network| network.join());
        results.collect::<Vec<_>>()
    });
    for network in results {
        network.map_err(|_| anyhow!("a thread panicked"))??;
    }
    let listed = cluster.json(2, &["network", "ls"])?;
    ensure!(
        listed.as_array().is_some_and(|all| all.len() == 30),
        "{listed}"
    );
    let (_, stderr) = cluster.expect_failure(3, &["network", "create", "NET-7"])?;
    ensure!(stderr.contains("network net-7 already exists"), "{stderr}");
    Ok(())
}
