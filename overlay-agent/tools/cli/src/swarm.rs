//! `overlay init --swarm`: makes a cluster follow this host's Docker Swarm.

use std::time::Duration;

use overlay_api::{cluster::InitRequest, orchestrator::Following};
use overlay_cluster::names::{NodeName, sanitize_for_error};

use super::{
    CliError, Context, Format, Outcome, membership::unlock_instructions,
    store::cluster_key_instructions,
};

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// Maximum wait for the nodes that have not joined. Their hosts may have no agent.
const JOIN_TIMEOUT: Duration = Duration::from_secs(12);
/// Maximum wait for a member's plugin, whose installation is slow on a busy host.
const PLUGIN_TIMEOUT: Duration = Duration::from_secs(45);

/// Waits until the swarm's nodes have joined and have the plugin.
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
    if should_wait(&result, Duration::ZERO) && (format == Format::Table || !has_keys) {
        let note = "Waiting for the swarm's nodes. They continue to join if you press Ctrl-C.";
        context.terminal.eprint_line(note)?;
        let started = tokio::time::Instant::now();
        while should_wait(&result, started.elapsed()) {
            tokio::time::sleep(POLL_INTERVAL).await;
            // The swarm or the cluster may be electing a leader.
            if let Ok(now) = context.client.orchestrator().await {
                (result.members, result.outside) = (now.members, now.outside);
                (result.joined, result.installed) = (now.joined, now.installed);
                (result.disabled, result.down) = (now.disabled, now.down);
                result.pending = now.pending;
            }
        }
    }
    context.print(format, &result, || render_nodes(&result))?;
    Ok(Outcome::Success)
}

fn should_wait(result: &Following, elapsed: Duration) -> bool {
    (elapsed < PLUGIN_TIMEOUT && !result.joined.is_empty())
        || (elapsed < JOIN_TIMEOUT && !not_joined(result).is_empty())
}

/// Returns the pending nodes without a member. Several nodes can have the same host name.
fn not_joined(result: &Following) -> Vec<String> {
    let mut names = result.pending.clone();
    for name in result
        .joined
        .iter()
        .chain(&result.installed)
        .chain(&result.disabled)
    {
        if let Some(position) = names.iter().position(|it| it == name) {
            names.remove(position);
        }
    }
    names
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
    for (names, state, advice) in [
        (
            &not_joined(result),
            "Not ready",
            "These nodes have not joined yet. Install the package where it is missing, or run\n  \
             `overlay status` there.",
        ),
        (
            &result.joined,
            "Joined, but no report of the plugin",
            "If that lasts, run `overlay status` there.",
        ),
        (
            &result.down,
            "Down",
            "Docker or the agent does not respond on these nodes. They continue when both run.",
        ),
        (
            &result.disabled,
            "Plugin disabled",
            "Run `overlay docker enable-swarm` there.",
        ),
        (
            &result.installed,
            "Waiting for Docker",
            "These nodes have the plugin. Docker notices that within 20 seconds, and places no task\n  \
             of an overlay network on them until then.",
        ),
    ] {
        if !names.is_empty() {
            let names = Vec::from_iter(names.iter().map(|it| sanitize_for_error(it)));
            text += &format!("{state}: {}\n  {advice}\n", names.join(", "));
        }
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

#[cfg(test)]
mod tests {
    use overlay_cluster::id::ClusterId;

    use super::*;

    fn following(pending: &str, joined: &str, installed: &str) -> Following {
        let list = |names: &str| names.split_whitespace().map(str::to_owned).collect();
        let mut result = Following::new(ClusterId::from_bytes([1; 16]));
        (result.pending, result.joined, result.installed) =
            (list(pending), list(joined), list(installed));
        result
    }

    #[test]
    fn init_waits_for_the_agents_but_not_for_docker() {
        assert!(!should_wait(&following("a b", "", "a b"), Duration::ZERO));
        assert!(should_wait(&following("a a", "", "a"), Duration::ZERO));
        assert!(!should_wait(&following("a b", "", "a"), JOIN_TIMEOUT));
        assert!(should_wait(&following("a b", "b", "a"), JOIN_TIMEOUT));
        assert!(!should_wait(&following("a b", "b", "a"), PLUGIN_TIMEOUT));
    }

    #[test]
    fn init_names_nodes_that_are_down_or_disabled_without_waiting() {
        let mut result = following("a", "", "");
        (result.disabled, result.down) = (vec!["a".into()], vec!["b".into()]);
        assert!(!should_wait(&result, Duration::ZERO));
        let text = render_nodes(&result);
        assert!(text.contains("Plugin disabled: a\n"), "{text}");
        assert!(text.contains("Down: b\n"), "{text}");
        assert!(!text.contains("package"), "{text}");
    }

    #[test]
    fn only_nodes_that_have_not_joined_are_told_to_install_the_package() {
        let text = render_nodes(&following("a b", "a", "b"));
        assert!(!text.contains("package"), "{text}");
        assert!(
            text.contains("plugin: a\n") && text.contains("Docker: b\n"),
            "{text}"
        );
        let text = render_nodes(&following("a b c", "a", "b"));
        assert!(
            text.contains("Not ready: c\n") && text.contains("package"),
            "{text}"
        );
    }
}
