//! Breaks a cluster without telling the model, to show that each check notices.

use std::{fmt::Debug, thread, time::Duration};

use anyhow::{Result, ensure};
use serde_json::json;

use super::{
    SHORT_SEED,
    checks::{bystanders::Traffic, cleartext, leaks, reachability, state, status},
    heal::{heal, heal_within},
    model::{Key, Value},
    variant::Variant,
    world::World,
};

fn expect_failure<T: Debug>(result: Result<T>, words: &str) -> Result<()> {
    let has_words = |error: &anyhow::Error| format!("{error:#}").contains(words);
    ensure!(
        result.as_ref().is_err_and(has_words),
        "expected `{words}`, but got {result:?}"
    );
    Ok(())
}

#[test]
fn each_check_detects_its_sabotage() -> Result<()> {
    let world = &mut World::new(Variant::from_seed(SHORT_SEED, false))?;
    world.form_cluster()?;
    heal(world)?;
    let view = state::check(world)?;

    let baseline = leaks::baseline(world)?;
    world
        .cluster
        .lab
        .node(1)?
        .netns
        .ip("link add leaked type bridge")?;
    expect_failure(
        leaks::check(world, &baseline, Duration::ZERO),
        "network devices grew",
    )?;

    // The network is not encrypted, so the capture must show the bystanders' payload.
    let (capture, traffic) = (world.cluster.lab.capture()?, Traffic::start(world)?);
    let (from, to) = (world.port(4), world.port(5));
    world.drop_packets(&format!("iifname {from} oifname {to} udp dport 4789"))?;
    thread::sleep(Duration::from_millis(500));
    expect_failure(reachability::check(world, &view), "got None")?;
    world.end_outages()?;
    expect_failure(traffic.finish(&world.disturbed), "from node-4 to node-5")?;
    expect_failure(cleartext::check(capture), "contain cleartext")?;

    // The containers accept connections that this policy would deny.
    let mut with_policy = view.clone();
    with_policy
        .state
        .insert(Key::Policy("bystander".into()), Value::Admits("web".into()));
    expect_failure(reachability::check(world, &with_policy), "got Some")?;

    world
        .cluster
        .overlay(1, &["network", "create", "unknown"])?;
    expect_failure(state::check(world), "Network(\"unknown\")")?;
    world
        .cluster
        .overlay(1, &["network", "rm", "--yes", "unknown"])?;
    heal(world)?;

    world.outages.cut_off.insert(4);
    let result = status::check_fails_where_broken(world, Duration::from_secs(2));
    expect_failure(result, "status reports no fault on node-4")?;
    let problem = json!({"remedy": "run `overlay node repair NODE`"});
    expect_failure(status::check_advice(world, 1, &problem), "unknown command")?;

    // The remedy for a locked manager heals the cluster, but only with the right key.
    let key = world.cluster.overlay(2, &["autolock", "on", "--quiet"])?;
    world.stop_agent(2)?;
    world.start_agent(2)?;
    expect_failure(
        status::check_succeeds(world, &view),
        "status fails on node-2",
    )?;
    world.unlock_keys.insert(2, vec!["wrong".into()]);
    expect_failure(heal_within(world, Duration::ZERO), "did not heal")?;
    world.unlock_keys.insert(2, vec![key]);
    heal(world)
}
