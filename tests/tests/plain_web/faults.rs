//! Causes one fault at a time, and checks that `status --cluster`, `top`, `flows` and the web UI
//! name that fault and no other.

use std::{thread, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    browser::Browser,
    cluster::{COMMAND_TIMEOUT, Cluster},
    lab::{WIRE, command, eventually, traffic::Session},
};

use super::WebProcess;
use crate::plain_services::ServiceFixture;

/// Path MTU discovery repeats every minute, and a search takes up to a minute.
const DETECTION_TIMEOUT: Duration = Duration::from_secs(240);

type Step = fn(&mut Cluster) -> Result<()>;

struct Fault {
    inject: Step,
    repair: Step,
    /// A part of the problem that the tools must report once.
    problem: &'static str,
    /// A part of a further problem that the fault really causes.
    consequence: Option<&'static str>,
    /// A part of the output of `overlay flows`, if the fault affects the client's connection.
    flows: Option<&'static str>,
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

const FAULTS: [Fault; 4] = [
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
        flows: Some("service has no backend"),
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
        flows: Some("cannot reach the agent on node-3"),
        marked: (".card.silent", 1),
    },
    Fault {
        inject: |cluster| {
            cluster.block_traffic(&format!("ip daddr {} udp dport 4789", cluster.address(3)?))
        },
        repair: |cluster| cluster.unblock_traffic(),
        problem: "but not on UDP 4789",
        consequence: None,
        flows: None,
        marked: (".line.blocked, .card.bad", 3),
    },
    Fault {
        inject: |cluster| set_mtu(cluster, 1300),
        repair: |cluster| set_mtu(cluster, 1500),
        problem: "are lost on the path to",
        consequence: Some("IPv6 needs at least 1280"),
        flows: None,
        marked: (".line.bad, .card.bad", 3),
    },
];

#[test]
#[ignore = "takes about five minutes: `cargo xtask test plain_web --long`"]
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
    if let Some(expected) = fault.flows {
        let _refused = (fixture.client()?).enter(|| Session::open(fixture.service_address(80)))?;
        let flows = run(&["flows", "-d0s"])?;
        ensure!(
            (flows.stdout.clone() + &flows.stderr).contains(expected),
            "{flows:?}"
        );
    }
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
