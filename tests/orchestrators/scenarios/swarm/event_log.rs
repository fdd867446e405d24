//! The events of a fake Docker daemon, with the filters and the replay of moby's `daemon/events`.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result};
use serde_json::json;

use crate::request::Request;

#[derive(Debug)]
struct Event {
    kind: &'static str,
    action: &'static str,
    /// The real time since the Unix epoch.
    time: Duration,
}

#[derive(Debug, Default)]
pub struct EventLog {
    events: Vec<Event>,
    /// The position of the oldest event that can be replayed.
    oldest: usize,
    /// Whether open streams end, and new subscriptions fail.
    pub is_down: bool,
    /// Whether an authorization plugin denies new subscriptions.
    pub is_forbidden: bool,
    /// The parameter `since` of each accepted subscription.
    pub accepted: Vec<Option<Duration>>,
    /// Each open subscription holds a clone.
    token: Arc<()>,
}

pub struct Subscription {
    filters: BTreeMap<String, Vec<String>>,
    position: usize,
    _token: Arc<()>,
}

impl EventLog {
    /// Returns the time of the new event.
    pub fn push(&mut self, kind: &'static str, action: &'static str) -> Duration {
        let time = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        self.events.push(Event { kind, action, time });
        time
    }

    /// Excludes all past events from replays, as a restart of the daemon does.
    pub fn clear_buffer(&mut self) {
        self.oldest = self.events.len();
    }

    pub fn open_subscriptions(&self) -> usize {
        Arc::strong_count(&self.token) - 1
    }

    /// Returns `None` while the stream is down.
    pub fn subscribe(&mut self, request: &Request) -> Result<Option<Subscription>> {
        if self.is_down {
            return Ok(None);
        }
        let since = match request.parameter("since") {
            "" => None,
            text => {
                let (seconds, fraction) = text.split_once('.').context("no fraction")?;
                let nanos = format!("{fraction:0<9}").parse()?;
                Some(Duration::new(seconds.parse()?, nanos))
            }
        };
        self.accepted.push(since);
        let newest_first = self.events[self.oldest..].iter().rev();
        let replayed = newest_first.take_while(|it| since.is_some_and(|since| it.time >= since));
        Ok(Some(Subscription {
            filters: serde_json::from_str(request.parameter("filters"))?,
            position: self.events.len() - replayed.count(),
            _token: self.token.clone(),
        }))
    }
}

impl Subscription {
    /// Returns the next event that matches the filters.
    pub fn next_line(&mut self, log: &EventLog) -> Option<String> {
        loop {
            let Event { kind, action, time } = log.events.get(self.position)?;
            self.position += 1;
            if self.allows("type", kind) && self.allows("event", action) {
                let event =
                    json!({"Type": kind, "Action": action, "timeNano": time.as_nanos() as u64});
                return Some(format!("{event}\n"));
            }
        }
    }

    fn allows(&self, filter: &str, value: &str) -> bool {
        let values = self.filters.get(filter);
        values.is_none_or(|values| values.iter().any(|it| it == value))
    }
}
