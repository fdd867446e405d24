//! `overlay events`: prints the agent's events, and optionally follows them across agent restarts.

use std::time::Duration;

use anyhow::anyhow;
use overlay_api::{
    client::{ApiClient, ClientError, Events},
    error::Code,
    event::{Event, EventQuery, Kind},
};
use overlay_primitives::text::visible;
use tokio::time::{Instant, sleep};

use super::{
    CliError, Context, Format, Outcome, filter_keys, human,
    listing::{Filters, join},
};

/// How long `--follow` waits for a stopped agent to restart.
const RECONNECT_TIMEOUT: Duration = Duration::from_secs(60);
const RECONNECT_INTERVAL: Duration = Duration::from_millis(200);

#[derive(Debug, clap::Args)]
pub struct Arguments {
    /// Keep printing new events until interrupted, even across agent restarts
    #[arg(long)]
    follow: bool,
    /// Show only events whose sequence number is higher than this one, for example to resume after
    /// the last event that you read
    #[arg(long, value_name = "SEQUENCE")]
    after: Option<u64>,
    #[command(flatten)]
    filters: Filters,
    /// Output format (one line per event)
    #[arg(long, value_enum, default_value_t = Format::Table)]
    format: Format,
}

pub async fn run(context: &mut Context, arguments: &Arguments) -> Result<Outcome, CliError> {
    let filters = arguments.filters.resolve(filter_keys::EVENTS)?;
    let kinds = Kind::ALL.map(Kind::name);
    if let Some(other) = filters.values("type").find(|kind| !kinds.contains(kind)) {
        return Err(CliError::Input(anyhow!(
            "unknown event type `{other}`: use one of {}",
            kinds.join(", ")
        )));
    }
    let read = async {
        let mut query = EventQuery {
            follow: arguments.follow,
            after: arguments.after,
        };
        let mut pid = context.client.version().await?.pid;
        let mut events = context.client.events(query).await?;
        loop {
            let result = print_events(
                context,
                arguments.format,
                &filters,
                &mut events,
                &mut query.after,
            )
            .await;
            if !arguments.follow || result.as_ref().is_err_and(|it| !is_disconnect(it)) {
                return result;
            }
            context
                .terminal
                .eprint_line("overlay: the agent has stopped; waiting for it to restart")?;
            (pid, events) = reconnect(&context.client, pid, &mut query).await?;
        }
    };
    tokio::select! {
        result = read => result.map(|()| Outcome::Success),
        interrupted = tokio::signal::ctrl_c() => {
            interrupted?;
            Ok(Outcome::Success)
        }
    }
}

/// Returns whether the error means that the connection to the agent was lost.
fn is_disconnect(error: &CliError) -> bool {
    let CliError::Runtime(error) = error else {
        return false;
    };
    matches!(error.downcast_ref(), Some(ClientError::Broken(_)))
}

/// Waits until an agent accepts the event query, and returns its PID and the event stream. A PID
/// other than `previous_pid` clears `query.after`, because a restarted agent numbers its events
/// from the start.
async fn reconnect(
    client: &ApiClient,
    previous_pid: u32,
    query: &mut EventQuery,
) -> Result<(u32, Events), ClientError> {
    let since = Instant::now();
    loop {
        sleep(RECONNECT_INTERVAL).await;
        let found = async {
            let pid = client.version().await?.pid;
            if pid != previous_pid {
                query.after = None;
            }
            Ok::<_, ClientError>((pid, client.events(*query).await?))
        };
        match found.await {
            // Do not retry on `NotMember`: a node that has left the cluster has no more events.
            Err(error)
                if since.elapsed() < RECONNECT_TIMEOUT && error.code() != Some(Code::NotMember) => {
            }
            found => return found,
        }
    }
}

/// Prints events until the stream ends. `last` tracks the sequence number of the most recently
/// received event.
async fn print_events(
    context: &mut Context,
    format: Format,
    filters: &Filters,
    events: &mut Events,
    last: &mut Option<u64>,
) -> Result<(), CliError> {
    let mut first = true;
    while let Some(event) = events.next().await? {
        let missed = last.map_or(0, |last| event.sequence.saturating_sub(last + 1));
        // A gap before the first event is expected, because the agent stores only a limited
        // history.
        if missed > 0 && !first {
            context.terminal.eprint_line(format!(
                "overlay: skipped {} that arrived too fast or {} no longer stored",
                human::pluralize_u64(missed, "event", "events"),
                if missed == 1 { "is" } else { "are" }
            ))?;
        }
        first = false;
        *last = Some(event.sequence);
        if matches_filters(filters, &event) {
            let text = match format {
                Format::Json => serde_json::to_string(&event)?,
                Format::Table => format_event(&event),
            };
            context.terminal.print_line(visible::escape_line(&text))?;
        }
    }
    Ok(())
}

fn matches_filters(filters: &Filters, event: &Event) -> bool {
    let has = |key: &str, value: &str| event.attributes.get(key).is_some_and(|is| is == value);
    let is_about = |kind: Kind, name: &str| event.kind == kind && event.name == name;
    filter_keys::EVENTS.keys.iter().all(|key| {
        filters.matches(key, |value| match *key {
            "type" => event.kind.name() == value,
            "event" => event.action == value,
            "name" => event.name == value,
            "node" => is_about(Kind::Node, value) || has("node", value) || has("peer", value),
            "endpoint" => is_about(Kind::Endpoint, value) || has("endpoint", value),
            // The attribute may include a port after the protocol name. Match it with or without
            // the port.
            "protocol" => event
                .attributes
                .get("protocol")
                .is_some_and(|is| is == value || is.split(' ').next() == Some(value)),
            "source" | "destination" => has(key, value) || has(&format!("{key}_address"), value),
            "policy" => event.attributes.get("policy").is_some_and(|all| {
                (all.split(',')).any(|policy| filter_keys::matches_policy(policy, value))
            }),
            attribute => has(attribute, value),
        })
    })
}

/// Formats an event in the style of `docker events`.
fn format_event(event: &Event) -> String {
    let (kind, action) = (event.kind.name(), &event.action);
    let text = format!("{} {kind} {action} {}", event.time, event.name);
    if event.attributes.is_empty() {
        return text;
    }
    let attributes = event.attributes.iter().map(|(k, v)| format!("{k}={v}"));
    format!("{text} ({})", join(attributes, ", "))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn denial_event_is_found_by_name_address_or_policy() {
        let event = json!({
            "sequence": 1, "time": "2023-11-14T22:13:20Z", "kind": "drop", "action": "deny", "name": "PolicyIngress",
            "attributes": {"source": "web", "source_address": "10.0.0.2", "policy": "shop/all,shop/db"},
        });
        let event: Event = serde_json::from_value(event).unwrap();
        for (key, value, expected) in [
            ("source", "web", true),
            ("source", "10.0.0.2", true),
            ("destination", "10.0.0.2", false),
            ("policy", "shop/db", true),
            ("policy", "db", true),
            ("policy", "other/db", false),
        ] {
            let filters = Filters::new(vec![(key.to_owned(), value.to_owned())]);
            assert_eq!(matches_filters(&filters, &event), expected, "{key}={value}");
        }
    }

    #[test]
    fn host_and_container_filters_match_event_subject_or_attribute() {
        for (key, kind, name, attributes, expected) in [
            ("host", "node", "x", json!({}), true),
            ("host", "drop", "NoSa", json!({"peer": "x"}), true),
            ("host", "service", "web", json!({"node": "x"}), true),
            ("host", "endpoint", "x", json!({}), false),
            ("container", "endpoint", "x", json!({}), true),
            (
                "container",
                "service",
                "web",
                json!({"endpoint": "x"}),
                true,
            ),
            ("container", "network", "x", json!({}), false),
        ] {
            let event = json!({
                "sequence": 1,
                "time": "2023-11-14T22:13:20Z",
                "kind": kind,
                "action": "test",
                "name": name,
                "attributes": attributes,
            });
            let event: Event = serde_json::from_value(event).unwrap();
            let filters = Filters::new(vec![(key.to_owned(), "x".to_owned())]);
            let filters = filters.resolve(filter_keys::EVENTS).unwrap();
            assert_eq!(matches_filters(&filters, &event), expected, "{key} {kind}");
        }
    }
}
