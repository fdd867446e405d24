//! Keeps the agent's only subscription to Docker's events, and wakes the tasks that they concern.
//!
//! An event only makes a task read Docker's state again, so a replayed event is harmless. Each task
//! has one pending wakeup instead of a queue, so a slow task neither delays another nor misses a change.

mod routing;

use std::{
    convert::Infallible,
    sync::Arc,
    time::{Duration, SystemTime},
};

use overlay_api::{ProblemCode, status::Problem};
use tokio::{sync::watch, time::sleep};

use self::routing::Consumer;
use crate::{
    Driver,
    client::{DockerClientError, event_stream::EventStream},
    problem_sources,
    tasks::retry,
};

/// Delay after the end of a stream, and the maximum delay between attempts to subscribe. It is short,
/// because containers cannot start after a restart of Docker until [`crate::swarm`] has run.
const RECONNECT_DELAY: Duration = Duration::from_secs(1);

/// Whether the event stream is open. A closed stream usually means that the Docker daemon has stopped.
#[derive(Debug, Default)]
pub struct StreamState(watch::Sender<bool>);

impl StreamState {
    pub fn is_open(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the stream is open.
    pub async fn opened(&self) {
        let mut state = self.0.subscribe();
        // The sender outlives this call, so the wait cannot fail.
        let _is_open = state.wait_for(|is_open| *is_open).await.is_ok();
    }

    /// Waits until the stream is open, and runs `work` until that stream ends.
    pub async fn while_open(&self, work: impl Future<Output = Infallible>) {
        let mut state = self.0.subscribe();
        // The sender outlives this call, so neither wait can fail.
        let _is_open = state.wait_for(|is_open| *is_open).await.is_ok();
        tokio::select! {
            // The work of an ended stream must not consume the first wakeup of the next stream.
            biased;
            _ = state.changed() => {}
            never = work => match never {},
        }
    }
}

/// Reads Docker's events, and subscribes again whenever the stream ends.
pub async fn run(driver: Arc<Driver>) {
    let (docker, filters) = (&driver.docker, &routing::filters());
    let problems = &driver.agent.problems;
    // Even the first subscription needs `since`, because Docker sends the response's headers before it
    // registers the subscriber (`getEvents` in moby's `system_routes.go`).
    let mut since = SystemTime::now();
    loop {
        let subscribe = move || async move {
            let stream = docker.subscribe(filters, since).await;
            let error = stream.as_ref().err();
            error
                .inspect(|error| tracing::debug!(%error, "failed to subscribe to Docker's events"));
            let refusal = error.filter(|it| it.is_permanent()).map(|error| {
                let text = format_args!("the agent cannot follow Docker's events: {error}");
                Problem::of(ProblemCode::DOCKER_EVENTS_REFUSED, text)
            });
            problems.set_problem(problem_sources::EVENTS, refusal);
            stream.ok()
        };
        let stream = retry(docker, RECONNECT_DELAY, subscribe).await;
        driver.event_stream.0.send_replace(true);
        // The replay may be incomplete: Docker's buffer is small, and a restart empties it.
        driver.wake_consumers(Consumer::ALL);
        let Err(error) = driver.dispatch_events(stream, &mut since).await;
        tracing::debug!(%error, "failed to read Docker's events");
        driver.event_stream.0.send_replace(false);
        // Without a stream, this consumer polls more often.
        driver.wake_consumers(&[Consumer::Health]);
        driver.swarm.ingress.notify_one();
        sleep(RECONNECT_DELAY).await;
    }
}

impl Driver {
    /// Wakes the consumers of each event, and moves `since` past it.
    async fn dispatch_events(
        &self,
        mut stream: EventStream,
        since: &mut SystemTime,
    ) -> Result<Infallible, DockerClientError> {
        loop {
            for event in stream.read().await? {
                *since = event.resume_time(SystemTime::now()).unwrap_or(*since);
                if event.kind == "node" {
                    self.swarm.on_node_changed();
                }
                self.wake_consumers(routing::consumers(&event));
            }
        }
    }

    fn wake_consumers(&self, consumers: &[Consumer]) {
        for consumer in consumers {
            match consumer {
                Consumer::Health => self.health_outdated.notify_one(),
                Consumer::Renames => self.names_outdated.notify_one(),
                Consumer::Swarm => {
                    self.swarm.wake.notify_one();
                    self.swarm.ingress.notify_one();
                }
                Consumer::Follow => self.swarm.follow.notify_one(),
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{cell::Cell, future::pending, pin::pin};

    use futures_util::FutureExt as _;

    use super::*;

    #[tokio::test]
    async fn work_starts_with_a_stream_and_ends_even_if_the_next_stream_is_already_open() {
        let (state, has_started) = (StreamState::default(), Cell::new(false));
        let mut task = pin!(state.while_open(async {
            has_started.set(true);
            pending().await
        }));
        assert!(task.as_mut().now_or_never().is_none() && !has_started.get());
        state.0.send_replace(true);
        assert!(task.as_mut().now_or_never().is_none() && has_started.get());
        state.0.send_replace(false);
        state.0.send_replace(true);
        assert!(task.now_or_never().is_some());
    }
}
