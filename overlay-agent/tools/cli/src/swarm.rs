//! `overlay init --swarm`: makes a cluster follow this host's Docker Swarm.

use std::time::Duration;

use overlay_api::{cluster::InitRequest, orchestrator::Following};
use overlay_cluster::names::{NodeName, sanitize_for_error};

use super::{
    CliError, Context, Format, Outcome, membership::unlock_instructions,
    store::cluster_key_instructions,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// A node joins within seconds, but Docker reports its plugins to the swarm only every 20 seconds.
const MAX_POLLS: u32 = 90;

/// Waits for the swarm's nodes, so that the next stack is not scheduled on the first host alone.
pub async fn init(
    context: &mut Context,
    request: &InitRequest,
    format: Format,
) -> Result<Outcome, CliError> {
    let mut result = context.client.follow_orchestrator(request).await?;
    for warning in &result.warnings {
        context
            .terminal
            .eprint_line(format!("warning: {warning}"))?;
    }
    // The keys are shown only once, so an interruption of the wait must not lose them.
    let has_keys = result.unlock_key.is_some() || result.cluster_key.is_some();
    if format == Format::Table {
        context.terminal.print(render_cluster(&result))?;
    }
    if !result.pending.is_empty() && (format == Format::Table || !has_keys) {
        let note = "Waiting for the swarm's nodes. They continue to join if you press Ctrl-C.";
        context.terminal.eprint_line(note)?;
        for _ in 0..MAX_POLLS {
            tokio::time::sleep(POLL_INTERVAL).await;
            // The swarm or the cluster may be electing a leader.
            if let Ok(now) = context.client.orchestrator().await {
                (result.members, result.outside) = (now.members, now.outside);
                result.pending = now.pending;
            }
            if result.pending.is_empty() {
                break;
            }
        }
    }
    context.print(format, &result, || render_nodes(&result))?;
    Ok(Outcome::Success)
}

fn render_cluster(result: &Following) -> String {
    let verb = match result.is_new {
        true => "was created, and follows",
        false => "follows",
    };
    let mut text = format!("Cluster {} {verb} the swarm.\n", result.cluster);
    let unlock = result.unlock_key.as_ref().map(unlock_instructions);
    let restore = result.cluster_key.as_ref().map(cluster_key_instructions);
    for instructions in unlock.iter().chain(&restore) {
        text += &format!("\n{instructions}\n");
    }
    text
}

fn render_nodes(result: &Following) -> String {
    let list = |names: &[NodeName]| Vec::from_iter(names.iter().map(NodeName::as_str)).join(", ");
    let mut text = format!("Members: {}\n", list(&result.members));
    if !result.pending.is_empty() {
        let names = Vec::from_iter(result.pending.iter().map(|it| sanitize_for_error(it)));
        text += &format!(
            "Not ready: {}\n  Install the package on these nodes, or run `overlay status` there.\n",
            names.join(", ")
        );
    }
    if !result.outside.is_empty() {
        text += &format!(
            "Outside the swarm: {}\n  These members stay until you run `overlay node rm --force \
             NODE`. A drained node is\n  linked to the swarm when it becomes active.\n",
            list(&result.outside)
        );
    }
    text
}
