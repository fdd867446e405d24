//! Reports a crashing agent from the helper pod on its Node.
//!
//! Usually the leader writes that Node's condition. If the crashing agent is the only manager, the
//! cluster has no leader, and only the helper pod has write access.

use std::time::{Duration, Instant};

use anyhow::Result;
use k8s_openapi::api::core::v1::{Node, Pod};
use kube::{Api, api::ListParams};
use tokio::time::sleep;

use super::{
    api_request,
    conditions::{agent_pods, parse_agent_pod, write_update},
};
use crate::{
    decisions::conditions::{AgentEvidence, ConditionPlanner},
    kube_api::{client::connect, manager_client::ManagerClient, objects, selector::Selector},
};

const CHECK_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until it is cancelled.
pub(super) async fn report_crashes(node: &str) -> Result<()> {
    let writer = ManagerClient {
        client: connect().await?,
    };
    let started = Instant::now();
    let mut planner = None;
    let mut has_failed = false;
    loop {
        sleep(CHECK_INTERVAL).await;
        let result = check(&writer, node, &mut planner, started).await;
        if let (Err(error), false) = (&result, has_failed) {
            tracing::warn!("failed to check the agent's pod; retrying: {error:#}");
        }
        has_failed = result.is_err();
    }
}

/// `planner` exists while the agent's pod is not ready.
async fn check(
    writer: &ManagerClient,
    node: &str,
    planner: &mut Option<ConditionPlanner>,
    started: Instant,
) -> Result<()> {
    let cached = || ListParams::default().match_any();
    let pods = Api::<Pod>::default_namespaced(writer.client.clone());
    let listed = api_request(agent_pods().on_node(node).list(&pods, cached())).await?;
    let found = listed.into_iter().flatten().find_map(parse_agent_pod);
    let Some((_, pod)) = found.filter(|(_, pod)| !pod.is_ready) else {
        *planner = None;
        return Ok(());
    };
    // A running agent reports its own state.
    if pod.failure.is_none() {
        return Ok(());
    }
    let nodes = Api::<Node>::all(writer.client.clone());
    let listed = api_request(Selector::named(node).list(&nodes, cached())).await?;
    let Some(own) = listed.and_then(|it| it.first().map(objects::parse_node)) else {
        return Ok(());
    };
    let agent = AgentEvidence {
        pod: Some(&pod),
        ..AgentEvidence::default()
    };
    let now = overlay_primitives::time::Instant::from_start(started.elapsed());
    let planner =
        planner.get_or_insert_with(|| ConditionPlanner::new(overlay_config::may_be_migrating()));
    match planner.plan(node, &own, agent, now) {
        Some(update) => write_update(writer, &update).await,
        None => Ok(()),
    }
}
