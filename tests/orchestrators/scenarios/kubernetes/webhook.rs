//! Tests that the pod network needs no admission webhook, whose pod may be waiting for that network.

use std::time::Duration;

use anyhow::{Result, ensure};
use serde_json::Value;

use super::{
    api::{DENIAL, NAMESPACE, REFUSAL, Webhook},
    world::{Operation::*, World},
};
use crate::{request::text, simulation::Simulation};

const TIMEOUT: Duration = Duration::from_secs(120);
const UNSAVED: &str = "kubernetes_state_unsaved";

fn lease(world: &World) -> Result<Value> {
    let line = format!("GET /apis/coordination.k8s.io/v1/namespaces/{NAMESPACE}/leases/overlay");
    world.server.call(&line, Value::Null)
}

fn set_webhook(world: &World, to: Webhook) {
    world.server.0.send_modify(|it| it.webhook = to);
}

/// Waits until the leader on host 2 reports the problem `code` with `cause`, and names the exemption.
fn wait_for_problem(world: &World, code: &str, severity: &str, cause: &str) -> Result<()> {
    world.wait_until(TIMEOUT, || {
        let problems = world.simulation.status(2)?["problems"].take();
        let is_expected = |it: &Value| {
            it["code"] == code
                && it["severity"] == severity
                && text(&it["message"]).contains(cause)
                && text(&it["remedy"]).contains("exempt the namespace overlay-system")
        };
        let mut all = problems.as_array().into_iter().flatten();
        ensure!(all.any(is_expected), "{problems}");
        Ok(())
    })
}

#[test]
fn nodes_join_and_a_takeover_loses_nothing_while_a_webhook_blocks_secrets() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], Some(2))?;

        // The eviction replaces the join token, which the Secret then lacks.
        set_webhook(&world, Webhook::FailsClosed);
        world.apply(EvictWhileOff(3))?;
        world.wait_for_members(2, "2m")?;
        world.step(&[Add(4)])?;
        wait_for_problem(&world, UNSAVED, "warning", REFUSAL)?;

        // No witness of the eviction or of host 4's block takes part in the takeover.
        let index = |world: &World| -> Result<Value> {
            let nodes = world.simulation.nodes(2)?;
            let name = &world.simulation.hosts[&4].name;
            let found = nodes.iter().find(|it| it["name"] == *name);
            Ok(found.map(|it| it["index"].clone()).unwrap_or_default())
        };
        let before = index(&world)?;
        world.step(&[Partition(4), PowerOff(2), Reimage(2), Return(3)])?;
        ensure!(before.is_number() && index(&world)? == before);
        world.step(&[Heal(4)])?;

        set_webhook(&world, Webhook::FailsOpen);
        world.step(&[EvictWhileOff(3), Add(3)])?;
        wait_for_problem(&world, UNSAVED, "warning", "takes more than")?;

        set_webhook(&world, Webhook::Allows);
        world.wait_until(TIMEOUT, || {
            let (lease, status) = (lease(&world)?, world.simulation.status(2)?);
            let annotations = lease["metadata"]["annotations"].as_object();
            ensure!(annotations.is_none_or(|it| it.is_empty()), "{lease}");
            ensure!(!status.to_string().contains("exempt"), "{status}");
            Ok(())
        })
    })
}

#[test]
fn lease_returns_and_the_status_explains_a_join_secret_that_is_deleted_during_an_outage()
-> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], Some(2))?;
        set_webhook(&world, Webhook::FailsClosed);
        world.step(&[Add(4)])?;
        // The Secret owns the Lease.
        for (group, kind) in [("api", "secrets"), ("apis/coordination.k8s.io", "leases")] {
            let line = format!("DELETE /{group}/v1/namespaces/{NAMESPACE}/{kind}/overlay");
            world.server.call(&line, Value::Null)?;
        }
        wait_for_problem(&world, "kubernetes_object_missing", "error", REFUSAL)?;
        world.wait_until(TIMEOUT, || {
            let (lease, status) = (lease(&world)?, world.simulation.status(2)?);
            ensure!(lease["spec"]["holderIdentity"] == "node-2", "{lease}");
            let intent_log = &lease["metadata"]["annotations"]["overlay/intent-log"];
            ensure!(intent_log.is_string(), "{lease}");
            ensure!(status.to_string().contains("no Node can join"), "{status}");
            Ok(())
        })?;

        set_webhook(&world, Webhook::Allows);
        world.step(&[Add(5)])
    })
}

#[test]
fn leader_outlasts_a_webhook_that_denies_everything_and_accepts_added_labels() -> Result<()> {
    Simulation::run(|simulation| {
        let mut world = World::install(simulation, &[2, 3], Some(2))?;
        let incarnation = |world: &World| -> Result<Value> {
            let line = format!("GET /api/v1/namespaces/{NAMESPACE}/secrets/overlay");
            Ok(world.server.call(&line, Value::Null)?["data"]["incarnation"].take())
        };
        let before = incarnation(&world)?;
        set_webhook(&world, Webhook::Mutates);
        world.step(&[Add(4), JoinControlPlane(3)])?;
        ensure!(!world.simulation.status(2)?.to_string().contains(UNSAVED));

        // The outage is longer than the inactivity after which host 3 would take over.
        set_webhook(&world, Webhook::DeniesAll);
        world.simulation.advance(Duration::from_secs(90))?;
        wait_for_problem(&world, "kubernetes_api_unreachable", "warning", DENIAL)?;
        let status = world.simulation.status(3)?;
        ensure!(
            !status.to_string().contains("exempt the namespace"),
            "{status}"
        );
        set_webhook(&world, Webhook::Mutates);
        world.simulation.advance(Duration::from_secs(10))?;
        world.step(&[])?;
        ensure!(before.is_string() && incarnation(&world)? == before);
        Ok(())
    })
}
