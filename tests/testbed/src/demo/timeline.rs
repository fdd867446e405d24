//! Prints the key and node events of all agents during a demo step, in chronological order.

use anyhow::{Context as _, Result};
use serde_json::Value;

use super::report::Report;
use crate::cluster::Cluster;

/// The sequence number of each node's last event when the step started.
pub struct Timeline {
    last_sequences: Vec<(u32, u64)>,
}

impl Timeline {
    pub fn start(cluster: &Cluster) -> Result<Self> {
        let mut last_sequences = Vec::new();
        for agent in cluster.agents.iter().filter(|agent| agent.is_running()) {
            let last = events_after(cluster, agent.node, 0)?
                .last()
                .and_then(|event| event["sequence"].as_u64());
            last_sequences.push((agent.node, last.unwrap_or(0)));
        }
        Ok(Self { last_sequences })
    }

    /// Prints the events since [`Self::start`], with their offset from the first event. The offset
    /// is in seconds, which is the resolution of event times.
    pub fn show(&self, cluster: &Cluster, report: &mut Report) -> Result<()> {
        let mut steps = Vec::new();
        for (node, seen) in &self.last_sequences {
            for event in events_after(cluster, *node, *seen)? {
                if !matches!(event["kind"].as_str(), Some("keys" | "node")) {
                    continue;
                }
                let at = event["time"]
                    .as_str()
                    .context("the event has no `time` field")?;
                let at =
                    humantime::parse_rfc3339(at).context("failed to parse the time of an event")?;
                let word = |field: &str| event[field].as_str().unwrap_or_default().to_owned();
                steps.push((at, *node, word("kind"), word("action"), word("name")));
            }
        }
        steps.sort();
        let Some((first, ..)) = steps.first() else {
            return Ok(());
        };
        let first = *first;
        report.print("Events reported by the agents:");
        for (at, node, kind, action, name) in &steps {
            let after = at.duration_since(first).unwrap_or_default();
            report.print(&format!(
                "{:>4} s  node-{node}  {kind} {action} {name}",
                after.as_secs()
            ));
        }
        Ok(())
    }
}

fn events_after(cluster: &Cluster, node: u32, after: u64) -> Result<Vec<Value>> {
    let after = after.to_string();
    let text = cluster.overlay(node, &["events", "--after", &after, "--format", "json"])?;
    text.lines()
        .map(|line| {
            serde_json::from_str(line).with_context(|| format!("failed to parse the event {line}"))
        })
        .collect()
}
