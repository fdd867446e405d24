//! The control flow that the background tasks share: retries with backoff, and shutdown.

use std::time::Duration;

use overlay_environment::ticks::until_tick;
use overlay_node_runtime::clock::Backoff;
use tokio::{sync::watch, time::sleep};

use crate::client::DockerClient;

const INITIAL_RETRY_DELAY: Duration = Duration::from_millis(250);

/// Repeats `attempt` until it returns a value. The delay between attempts grows to `max_delay`.
/// An attempt is repeated only while Docker's socket exists.
pub async fn retry<T, F: Future<Output = Option<T>>>(
    docker: &DockerClient,
    max_delay: Duration,
    mut attempt: impl FnMut() -> F,
) -> T {
    let mut backoff = Backoff::new(INITIAL_RETRY_DELAY, max_delay);
    loop {
        if let Some(value) = attempt().await {
            return value;
        }
        sleep(backoff.next_delay()).await;
        // On a host without Docker, this loop never ends, so the wakeups are aligned with other tasks.
        while !docker.socket().exists() {
            sleep(until_tick(max_delay)).await;
        }
    }
}

/// Runs `task`, and cancels it when `stop` becomes true.
pub async fn until_stopped(mut stop: watch::Receiver<bool>, task: impl Future<Output = ()>) {
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = task => {}
    }
}
