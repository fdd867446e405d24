//! Checks that `overlay status` fails on a broken node, and succeeds on a working one.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    cluster::COMMAND_TIMEOUT,
    lab::{command, eventually},
};
use serde_json::Value as Json;

use super::{expect_none, state::View};
use crate::plain_random::{
    model::{Key, Model, Value},
    remedies::{advised_commands, problems},
    world::{World, log},
};

/// The manual promises a report within 30 seconds. The rest is for a busy machine.
pub const DETECTION_TIMEOUT: Duration = Duration::from_secs(60);
const TWO_MANAGERS: &str = "two_managers";
const INTERFACE_CHANGED: &str = "endpoint_interface_changed";
const ROUTER_DEGRADED: &str = "router_degraded";
const NO_BACKEND: &str = "service_no_backend";

/// Returns whether `overlay status` succeeds, and its output.
fn run_status(world: &World, host: u32) -> Result<(bool, Json)> {
    let mut status = world.cluster.command(host, &["status", "--format=json"])?;
    let output = command::run(&mut status, COMMAND_TIMEOUT)?;
    let json = serde_json::from_str(&output.stdout);
    let json = json.with_context(|| format!("node-{host} has no status: {}", output.stderr))?;
    Ok((output.status.success(), json))
}

/// Returns the codes of the problems that a healed cluster has because of its configuration.
fn real_problems(world: &World, view: &View) -> Vec<&'static str> {
    let managers = view.state.values().filter(|it| **it == Value::Manager);
    let workloads = world.workloads();
    let lacks_backend = view.state.iter().any(|entry| match entry {
        (Key::Service(network), Value::Service { app, .. }) => !workloads.iter().any(|it| {
            it.network == network && it.app == app && view.addresses.contains_key(&it.name)
        }),
        _ => false,
    });
    let codes = [
        (managers.count() == 2 && world.etcd.is_none()).then_some(TWO_MANAGERS),
        lacks_backend.then_some(NO_BACKEND),
    ];
    codes.into_iter().flatten().collect()
}

/// Checks the members of a cluster without faults.
pub fn check_succeeds(world: &World, view: &View) -> Result<()> {
    let real = real_problems(world, view);
    let is_real = |problem: &Json| real.iter().any(|code| problem["code"] == *code);
    let has_changes = (world.containers.values()).any(|it| it.changed_interface.is_some());
    // These reminders neither explain a failure nor contradict another explanation. A node stays
    // with its standby router after a fault has ended.
    let is_reminder = |problem: &Json| {
        (has_changes && problem["code"] == INTERFACE_CHANGED) || problem["code"] == ROUTER_DEGRADED
    };
    let mut differences = Vec::new();
    for host in world.members() {
        let (succeeds, status) = run_status(world, host)?;
        let (explained, unexplained): (Vec<_>, Vec<_>) = problems(&status)
            .filter(|it| !is_reminder(it))
            .partition(|it| is_real(it));
        if !succeeds && (explained.is_empty() || !unexplained.is_empty()) {
            let texts = unexplained
                .iter()
                .map(|it| format!("{}: {}", it["code"], it["message"]));
            differences.push(format!(
                "status fails on node-{host} in state {}: {}; closed peers: {}",
                status["state"],
                texts.collect::<Vec<_>>().join(", "),
                status["encryption"]["closed"]
            ));
            continue;
        }
        for node in world.list(host, "nodes")? {
            if node["status"] != "ready" || node["manager_status"] == "unreachable" {
                differences.push(format!(
                    "node-{host} lists {} as {} and {}",
                    node["name"], node["status"], node["manager_status"]
                ));
            }
        }
        let managers = &status["managers"];
        let is_manager = status["node"]["role"] == "manager" && world.etcd.is_none();
        if is_manager && managers["voters"] != managers["total"] {
            differences.push(format!(
                "some managers do not vote on node-{host}: {managers}"
            ));
        }
    }
    expect_none(&differences)
}

/// The faults that decide which nodes are certainly broken.
#[derive(Debug, Default)]
struct Faults {
    /// The members whose agent is neither stopped nor frozen.
    responsive: Vec<u32>,
    cut_off: BTreeSet<u32>,
    uses_etcd: bool,
    is_etcd_down: bool,
}

/// Returns the responsive nodes that are certainly broken, each with the reason.
fn broken_nodes(model: &Model, faults: &Faults) -> BTreeMap<u32, &'static str> {
    let histories = model.keys().into_iter().filter_map(|key| match key {
        Key::Node(host) => Some((host, model.history(&key))),
        _ => None,
    });
    let histories: BTreeMap<_, _> = histories.collect();
    let manager = Some(Value::Manager);
    let mut managers: Vec<u32> = histories.keys().copied().collect();
    managers.retain(|host| histories[host].contains(&manager));
    // While roles change, the set of voters is unknown.
    let are_voters_known = managers.iter().all(|host| histories[host].len() == 1);
    let running = managers
        .iter()
        .filter(|it| faults.responsive.contains(it))
        .count();
    let needed = if faults.uses_etcd {
        1
    } else {
        managers.len() / 2 + 1
    };
    let lasting_members = histories.values().filter(|it| !it.contains(&None)).count();
    let reason = |host: u32| {
        if model.is_certainly(&Key::Node(host), None) {
            Some("it was removed")
        } else if faults.cut_off.contains(&host) && lasting_members > 2 {
            Some("it is cut off")
        } else if are_voters_known && running < needed {
            Some("too few managers are running")
        } else if faults.is_etcd_down && are_voters_known && managers.contains(&host) {
            Some("etcd is down")
        } else {
            None
        }
    };
    let hosts = faults.responsive.iter();
    hosts
        .filter_map(|host| Some((*host, reason(*host)?)))
        .collect()
}

/// Checks the nodes that the current faults have broken.
pub fn check_fails_where_broken(world: &mut World, timeout: Duration) -> Result<()> {
    world.finish_commands()?;
    let faults = Faults {
        responsive: world.responsive(world.members()),
        cut_off: world.outages.cut_off.clone(),
        uses_etcd: world.etcd.is_some(),
        is_etcd_down: world.outages.is_etcd_down,
    };
    for (host, reason) in broken_nodes(&world.model, &faults) {
        wait_for_failure(world, host, reason, timeout)?;
    }
    Ok(())
}

/// Waits until `overlay status` fails on `host`, and checks that the advised commands exist.
pub fn wait_for_failure(world: &World, host: u32, reason: &str, timeout: Duration) -> Result<()> {
    let status = eventually(timeout, || {
        let (succeeds, status) = run_status(world, host)?;
        let is_unrelated = |it: &Json| it["code"] == TWO_MANAGERS || it["code"] == NO_BACKEND;
        let reports_fault = status["state"] != "member" || !problems(&status).all(is_unrelated);
        ensure!(
            !succeeds && reports_fault,
            "status reports no fault on node-{host}, although {reason}"
        );
        Ok(status)
    })?;
    let codes: Vec<_> = problems(&status)
        .filter_map(|it| it["code"].as_str())
        .collect();
    log(format_args!(
        "  status fails on node-{host}, because {reason}: {} {codes:?}",
        status["state"]
    ));
    problems(&status).try_for_each(|problem| check_advice(world, host, problem))
}

/// Checks that each command in the remedy of `problem` exists.
pub fn check_advice(world: &World, host: u32, problem: &Json) -> Result<()> {
    for command in advised_commands(problem) {
        let is_verb = |word: &&str| word.starts_with(|it: char| it.is_ascii_lowercase());
        let verbs = command.split(' ').take(2).take_while(is_verb);
        let arguments: Vec<_> = verbs.chain(["--help"]).collect();
        let help = world.cluster.overlay(host, &arguments);
        help.with_context(|| format!("the remedy of {problem} names an unknown command"))?;
    }
    Ok(())
}

#[test]
fn nodes_count_as_broken_only_if_the_model_is_certain() {
    let role = |host| {
        if host <= 3 {
            Value::Manager
        } else {
            Value::Worker
        }
    };
    let mut model = Model::from_state((1..=5).map(|it| (Key::Node(it), role(it))).collect());
    let broken = |model: &Model, responsive: &[u32], uses_etcd| {
        let faults = Faults {
            responsive: responsive.to_vec(),
            uses_etcd,
            ..Faults::default()
        };
        Vec::from_iter(broken_nodes(model, &faults).into_keys())
    };
    assert!(broken(&model, &[1, 2, 4], false).is_empty());
    assert_eq!(broken(&model, &[1, 4], false), [1, 4]);
    assert!(broken(&model, &[1, 4], true).is_empty());
    assert_eq!(broken(&model, &[4], true), [4]);
    model.overwrite(Key::Node(5), None);
    model.permit(Key::Node(2), Some(Value::Worker), std::time::Instant::now());
    assert_eq!(broken(&model, &[1, 4, 5], false), [5]);
}
