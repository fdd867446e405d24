//! Causes one fault at a time, and checks that `status --cluster`, `top`, `flows` and the web UI
//! name that fault and no other.

use std::{net::TcpListener, thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    browser::Browser,
    cluster::{COMMAND_TIMEOUT, Cluster},
    lab::{WIRE, command, eventually, traffic::Session},
};

use super::WebProcess;
use crate::plain_services::ServiceFixture;

/// Path MTU discovery repeats every minute on a narrow path, and a search takes up to a minute.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(240);

type Step = fn(&mut Cluster) -> Result<()>;

struct Fault {
    inject: Step,
    repair: Step,
    /// A part of the problem that the tools must report once.
    problem: &'static str,
    /// A part of a further problem that the fault really causes.
    consequence: Option<&'static str>,
    /// A part of the verdict in `overlay flows`, if the fault affects the client's connection.
    verdict: Option<&'static str>,
    /// A CSS selector of the elements of the map that show the fault, and their number.
    marked: (&'static str, usize),
}

fn select(cluster: &Cluster, selector: &str) -> Result<command::Output> {
    let update = ["service", "update", "web", "--selector", selector];
    command::run(&mut cluster.command(1, &update)?, COMMAND_TIMEOUT)
}

fn set_mtu(cluster: &Cluster, mtu: u32) -> Result<()> {
    let netns = &cluster.lab.node(3)?.netns;
    netns.ip(&format!("link set {WIRE} mtu {mtu}")).map(drop)
}

fn on_node_3(cluster: &Cluster, arguments: &str) -> Result<()> {
    cluster.lab.node(3)?.netns.ip(arguments).map(drop)
}

fn manage(cluster: &Cluster, arguments: &str) -> Result<()> {
    cluster
        .overlay(1, &Vec::from_iter(arguments.split(' ')))
        .map(drop)
}

const FAULTS: [Fault; 12] = [
    Fault {
        inject: |cluster| {
            let output = select(cluster, "app=wbe")?;
            ensure!(
                output.status.success() && output.stderr.contains("knows no endpoint"),
                "{output:?}"
            );
            Ok(())
        },
        repair: |cluster| {
            let output = select(cluster, "app=web")?;
            ensure!(
                output.status.success() && output.stderr.is_empty(),
                "{output:?}"
            );
            Ok(())
        },
        problem: "service web in network blue has no ready backend",
        consequence: None,
        verdict: Some("service has no backend"),
        marked: (".card.bad", 1),
    },
    Fault {
        inject: |cluster| {
            cluster.agent_mut(3)?.kill()?;
            // After this time, the other nodes have given up on their probes.
            thread::sleep(Duration::from_secs(25));
            Ok(())
        },
        repair: |cluster| {
            cluster.agent_mut(3)?.start()?;
            thread::sleep(Duration::from_secs(10));
            for node in [1, 2] {
                let events = cluster.overlay(node, &["events", "--format", "json"])?;
                ensure!(
                    !events.contains("allow UDP") && !events.contains("but not on UDP"),
                    "{events}"
                );
            }
            Ok(())
        },
        problem: "cannot reach the agent on node-3",
        consequence: None,
        verdict: None,
        marked: (".card.silent", 1),
    },
    Fault {
        inject: |cluster| {
            cluster.block_traffic(&format!("ip daddr {} udp dport 4789", cluster.address(3)?))
        },
        repair: |cluster| cluster.unblock_traffic(),
        problem: "but not on UDP 4789",
        consequence: None,
        verdict: None,
        marked: (".line.blocked, .card.bad", 3),
    },
    Fault {
        inject: |cluster| {
            set_mtu(cluster, 1300)?;
            // Without large packets, a path is measured only twice an hour.
            ["client", "orders"].iter().try_for_each(|from| {
                let ping = cluster.lab.ping(from, "billing", "blue")?;
                ping.count(5).size(1300).run().map(drop)
            })
        },
        repair: |cluster| set_mtu(cluster, 1500),
        problem: "are lost on the path to",
        consequence: Some("IPv6 needs at least 1280"),
        verdict: None,
        marked: (".line.bad, .card.bad", 3),
    },
    Fault {
        inject: |cluster| cluster.lab.underlay.partition(&[3]),
        repair: |cluster| cluster.lab.underlay.heal(),
        problem: "node-3 does not respond at",
        consequence: None,
        verdict: None,
        marked: (".card.silent", 1),
    },
    Fault {
        inject: |cluster| cluster.agent(3)?.set_paused(true),
        repair: |cluster| cluster.agent(3)?.set_paused(false),
        problem: "node-3 does not respond at",
        consequence: None,
        verdict: None,
        marked: (".card.silent", 1),
    },
    Fault {
        inject: |cluster| {
            cluster.block_traffic(&format!("ip daddr {} udp dport 7790", cluster.address(3)?))
        },
        repair: |cluster| cluster.unblock_traffic(),
        problem: "but not on UDP 7790",
        consequence: None,
        verdict: None,
        marked: (".card.bad", 1),
    },
    Fault {
        inject: |cluster| {
            cluster.block_traffic(&format!("ip saddr {} tcp dport 7790", cluster.address(3)?))
        },
        repair: |cluster| cluster.unblock_traffic(),
        problem: "on node-3: no manager is available",
        consequence: None,
        verdict: None,
        marked: (".card.bad", 1),
    },
    Fault {
        inject: |cluster| on_node_3(cluster, &format!("route add 10.0.9.128/25 dev {WIRE}")),
        repair: |cluster| on_node_3(cluster, "route del 10.0.9.128/25"),
        problem: "overlaps this host's route",
        consequence: None,
        verdict: None,
        marked: (".card.warning", 1),
    },
    Fault {
        inject: |cluster| on_node_3(cluster, "link add other type vxlan id 1048576 dstport 4789"),
        repair: |cluster| on_node_3(cluster, "link del other"),
        problem: "device other uses the same VNI",
        consequence: None,
        verdict: None,
        marked: (".card.warning", 1),
    },
    Fault {
        inject: |cluster| {
            let host = &cluster.lab.node(3)?.netns;
            // The listener lives until the test's process exits.
            std::mem::forget(host.enter(|| TcpListener::bind("0.0.0.0:8000"))??);
            manage(cluster, "service update web --publish-add 8000:80")
        },
        repair: |cluster| manage(cluster, "service update web --publish-rm 8000:80"),
        problem: "a process listens on 8000/tcp",
        consequence: None,
        verdict: None,
        marked: (".card.warning", 1),
    },
    Fault {
        inject: |cluster| manage(cluster, "node promote node-3"),
        repair: |cluster| manage(cluster, "node demote node-3"),
        problem: "a cluster with two managers",
        consequence: None,
        verdict: None,
        marked: (".card.bad", 2),
    },
];

#[test]
#[ignore = "takes about ten minutes: `cargo xtask test plain_web --long`"]
fn all_tools_name_each_fault_once() -> Result<()> {
    let mut fixture = ServiceFixture::start(&[&["client"], &["orders"], &["billing"]], &[])?;
    let directory = fixture.cluster.lab.directory().to_owned();
    let web = WebProcess::start(fixture.cluster.command(1, &["web"])?, &directory)?;
    for (number, fault) in FAULTS.iter().enumerate() {
        eventually(DETECTION_TIMEOUT, || {
            fixture.cluster.overlay(2, &["status", "--cluster"])
        })?;
        (fault.inject)(&mut fixture.cluster)?;
        let profile = directory.join(format!("browser{number}"));
        let browser = Browser::start(&fixture.cluster.lab.node(1)?.netns, &profile)?;
        browser.open(&web.address)?;
        eventually(DETECTION_TIMEOUT, || check_tools(&fixture, &browser, fault))
            .context(fault.problem)?;
        browser.save_screenshot(&format!("fault-{number}"))?;
        drop(browser);
        (fault.repair)(&mut fixture.cluster)?;
    }
    Ok(())
}

fn check_tools(fixture: &ServiceFixture, browser: &Browser, fault: &Fault) -> Result<()> {
    let cluster = &fixture.cluster;
    let run =
        |arguments: &[&str]| command::run(&mut cluster.command(2, arguments)?, COMMAND_TIMEOUT);
    if fault.verdict.is_some() {
        let _refused = (fixture.client()?).enter(|| Session::open(fixture.service_address(80)))?;
    }
    let flows = run(&["flows", "-d0s"])?;
    ensure!(
        fault.verdict.is_none_or(|it| flows.stdout.contains(it)),
        "{flows:?}"
    );
    let status = run(&["status", "--cluster"])?;
    ensure!(status.status.code() == Some(1), "{status:?}");
    let top = run(&["top", "--once"])?;
    let starting_with = |text: &str, starts: &[&str]| {
        let lines = text
            .lines()
            .filter(|it| starts.iter().any(|start| it.starts_with(start)));
        Vec::from_iter(lines.map(str::to_owned))
    };
    for (tool, mut problems) in [
        (
            "status",
            starting_with(&status.stdout, &["error:", "warning:"]),
        ),
        ("top", starting_with(&top.stdout, &["Problem:"])),
        ("flows", starting_with(&flows.stderr, &["overlay:"])),
        ("web", browser.texts("#details .advice strong")?),
    ] {
        problems.retain(|it| fault.consequence.is_none_or(|part| !it.contains(part)));
        ensure!(
            matches!(&problems[..], [only] if only.contains(fault.problem)),
            "{tool} reports {problems:#?}"
        );
    }
    let (selector, count) = fault.marked;
    let marked = browser.texts(&format!("#map :is({selector})"))?;
    ensure!(marked.len() == count, "the map marks {marked:?}");
    Ok(())
}
