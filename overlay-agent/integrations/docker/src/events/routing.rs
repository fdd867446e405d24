//! Decides which of Docker's events the agent requests, and which tasks each event wakes.

use serde_json::{Value, json};

use crate::client::event_stream::DockerEvent;

/// A background task that reads Docker's state again after an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Consumer {
    /// [`crate::health`]
    Health,
    /// [`crate::renames`]
    Renames,
    /// [`crate::swarm`]
    Swarm,
    /// [`crate::follow`]
    Follow,
}

impl Consumer {
    pub const ALL: &[Self] = &[Self::Health, Self::Renames, Self::Swarm, Self::Follow];
}

/// Returns the filters of the subscription. Docker combines every type with every action, so it also
/// sends events such as the creation of a container. It matches actions by prefix, because the list
/// contains `health_status` (`Include` in moby's `daemon/events/filter.go`).
pub fn filters() -> Value {
    json!({
        "type": ["container", "network", "node", "plugin", "service", "volume"],
        "event": [
            "create", "destroy", "enable", "remove", "update",
            "health_status", "pause", "rename", "unpause",
        ],
    })
}

pub fn consumers(event: &DockerEvent) -> &'static [Consumer] {
    let action = event.action.split(':').next().unwrap_or_default();
    match (event.kind.as_str(), action) {
        ("container", "health_status" | "pause" | "unpause") => &[Consumer::Health],
        ("container", "rename") => &[Consumer::Renames],
        ("network" | "node", _) => &[Consumer::Swarm, Consumer::Follow],
        ("plugin" | "service", _) => &[Consumer::Swarm],
        ("volume", _) => &[Consumer::Follow],
        // An unreadable event may concern any task.
        ("", _) => Consumer::ALL,
        _ => &[],
    }
}

#[cfg(test)]
mod tests {
    use super::{Consumer::*, *};

    #[test]
    fn requested_events_wake_only_the_tasks_that_they_concern() {
        let cases: [(_, _, &[Consumer]); 11] = [
            ("container", "health_status: unhealthy", &[Health]),
            ("container", "pause", &[Health]),
            ("container", "unpause", &[Health]),
            ("container", "rename", &[Renames]),
            ("container", "create", &[]),
            ("container", "update", &[]),
            ("network", "destroy", &[Swarm, Follow]),
            ("node", "update", &[Swarm, Follow]),
            ("plugin", "enable", &[Swarm]),
            ("service", "remove", &[Swarm]),
            ("volume", "create", &[Follow]),
        ];
        let listed =
            |name: &str| serde_json::from_value::<Vec<String>>(filters()[name].take()).unwrap();
        for (kind, action, expected) in cases {
            assert!(listed("type").iter().any(|it| it == kind), "{kind}");
            let is_requested = listed("event").iter().any(|it| action.starts_with(it));
            assert!(is_requested, "{action}");
            let event = serde_json::from_value(json!({"Type": kind, "Action": action})).unwrap();
            assert_eq!(consumers(&event), expected, "{event:?}");
        }
    }

    #[test]
    fn unreadable_event_wakes_all_tasks() {
        let woken = consumers(&DockerEvent::default());
        assert_eq!(woken, [Health, Renames, Swarm, Follow]);
    }
}
