//! Reads Docker's event stream, which has one JSON object per line.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use bytes::Bytes;
use http_body_util::{BodyExt as _, Limited};
use hyper::{Method, body::Incoming};
use serde::Deserialize;
use serde_json::Value;
use tokio::task::JoinSet;

use super::{
    DockerClient, JSON, MAX_RESPONSE_BYTES, Result, api_error, broken, build_request, filter_query,
};

/// An event of the Docker daemon. All fields are empty if its line has an unexpected format.
#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct DockerEvent {
    /// The type of the object, such as `container`.
    #[serde(rename = "Type")]
    pub kind: String,
    /// A word such as `rename`, which may be followed by details: `health_status: healthy`.
    #[serde(rename = "Action")]
    pub action: String,
    /// Nanoseconds since the Unix epoch. Most events of a swarm have the time of its leader's clock.
    #[serde(rename = "timeNano")]
    pub time_nanos: Option<u64>,
}

impl DockerEvent {
    /// Returns the `since` that resumes the stream after this event, but at most `now`. Docker would
    /// replay nothing for a time in the future.
    pub fn resume_time(&self, now: SystemTime) -> Option<SystemTime> {
        // `since` is inclusive.
        let next = Duration::from_nanos(self.time_nanos?.saturating_add(1));
        Some(now.min(UNIX_EPOCH + next))
    }
}

/// An open subscription. Dropping it closes the connection.
pub struct EventStream {
    body: Incoming,
    decoder: EventDecoder,
    _connection: JoinSet<hyper::Result<()>>,
}

impl EventStream {
    /// Returns the events that the next chunk completes. The end of the stream is an error.
    pub async fn read(&mut self) -> Result<Vec<DockerEvent>> {
        let frame = self.body.frame().await;
        let frame = frame.ok_or_else(|| broken("the event stream ended"))?;
        let chunk = frame.map_err(broken)?.into_data().unwrap_or_default();
        self.decoder.push(&chunk)
    }
}

impl DockerClient {
    /// Subscribes to the events that match `filters`. Docker first replays those of its last 256
    /// events that are not older than `since` (`loadBufferedEvents` in moby's `daemon/events`).
    ///
    /// There is no timeout, because a socket-activated daemon responds only after it has started.
    pub async fn subscribe(&self, filters: &Value, since: SystemTime) -> Result<EventStream> {
        let since = since.duration_since(UNIX_EPOCH).unwrap_or_default();
        let (seconds, nanos) = (since.as_secs(), since.subsec_nanos());
        let filters = filter_query(filters);
        let path = format!("/events?since={seconds}.{nanos:09}&{filters}");
        let request = build_request(Method::GET, &path, (JSON, Bytes::new()))?;
        let (mut sender, connection) = self.connect().await?;
        let mut task = JoinSet::new();
        task.spawn(connection);
        let response = sender.send_request(request).await.map_err(broken)?;
        let (status, body) = (response.status(), response.into_body());
        if !status.is_success() {
            let body = Limited::new(body, MAX_RESPONSE_BYTES).collect().await;
            return Err(api_error(
                status.as_u16(),
                &body.map_err(broken)?.to_bytes(),
            ));
        }
        Ok(EventStream {
            body,
            decoder: EventDecoder::default(),
            _connection: task,
        })
    }
}

/// Assembles events from chunks, which may hold several lines or part of one.
#[derive(Debug, Default)]
pub struct EventDecoder {
    line: Vec<u8>,
}

impl EventDecoder {
    /// Returns the events that `chunk` completes. Fails if a line exceeds the size limit.
    pub fn push(&mut self, chunk: &[u8]) -> Result<Vec<DockerEvent>> {
        let mut events = Vec::new();
        for part in chunk.split_inclusive(|byte| *byte == b'\n') {
            if self.line.len() + part.len() > MAX_RESPONSE_BYTES {
                return Err(broken("an event exceeds the size limit"));
            }
            self.line.extend_from_slice(part);
            if part.ends_with(b"\n") {
                let line = std::mem::take(&mut self.line);
                events.push(serde_json::from_slice(&line).unwrap_or_default());
            }
        }
        Ok(events)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn event(kind: &str, action: &str, time_nanos: Option<u64>) -> DockerEvent {
        DockerEvent {
            kind: kind.into(),
            action: action.into(),
            time_nanos,
        }
    }

    #[test]
    fn events_do_not_depend_on_chunk_boundaries() {
        let text = concat!(
            r#"{"status":"rename","Type":"container","Action":"rename","Actor":{"Attributes":{"Type":"node"}},"time":0,"timeNano":7}"#,
            "\n{\"Type\":3}\n{\"Type\":\"node\"}\n{\"Type\":\"volume\""
        );
        let expected = [
            event("container", "rename", Some(7)),
            DockerEvent::default(),
            event("node", "", None),
        ];
        for size in 1..=text.len() {
            let mut decoder = EventDecoder::default();
            let chunks = text.as_bytes().chunks(size);
            let events = Vec::from_iter(chunks.flat_map(|it| decoder.push(it).unwrap()));
            assert_eq!(events, expected, "chunks of {size} bytes");
        }
    }

    #[test]
    fn line_without_an_end_fails_the_stream() {
        let (mut decoder, chunk) = (EventDecoder::default(), vec![b' '; MAX_RESPONSE_BYTES / 64]);
        let accepted = (0..70).take_while(|_| decoder.push(&chunk).is_ok());
        assert_eq!(accepted.count(), 64);
    }

    #[test]
    fn stream_resumes_after_an_event_but_not_in_the_future() {
        let at = |nanos| UNIX_EPOCH + Duration::from_nanos(nanos);
        let resume = |time| event("node", "update", time).resume_time(at(100));
        assert_eq!(resume(Some(7)), Some(at(8)));
        assert_eq!(resume(Some(u64::MAX)), Some(at(100)));
        assert_eq!(resume(None), None);
    }
}
