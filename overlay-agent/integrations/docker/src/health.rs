//! Follows the health status of Docker's containers, so that services avoid the unhealthy ones.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_environment::ticks::until_tick;
use overlay_service::readiness::RuntimeHealth;
use tokio::time::{sleep, timeout};

use super::Driver;
use crate::{client::DockerClientError, protocol::DockerId, tasks::retry};

/// Interval between reads of the status when Docker reports no event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before the status is read after an event. It coalesces bursts of events, and gives Docker
/// time to update its container list.
const EVENT_DELAY: Duration = Duration::from_millis(200);
/// Interval between reads while the event stream is closed, and the maximum delay after a failed read.
const POLL_INTERVAL: Duration = Duration::from_secs(5);

/// Reads the health of all containers after each change.
pub async fn run(driver: Arc<Driver>) {
    let sync = || async {
        let result = driver.sync_health().await;
        result
            .inspect_err(
                |error| tracing::debug!(%error, "failed to read the health of Docker's containers"),
            )
            .ok()
    };
    loop {
        retry(&driver.docker, POLL_INTERVAL, sync).await;
        let pause = match driver.event_stream.is_open() {
            true => RESYNC_INTERVAL,
            false => until_tick(POLL_INTERVAL),
        };
        if timeout(pause, driver.health_outdated.notified())
            .await
            .is_ok()
        {
            sleep(EVENT_DELAY).await;
        }
    }
}

impl Driver {
    async fn sync_health(&self) -> Result<(), DockerClientError> {
        if !self.ids.endpoints().is_empty() {
            let reported = self.docker.health_by_endpoint().await?;
            self.set_health(reported.iter().map(|it| (it.endpoint.clone(), it.health)));
            for task in &reported {
                self.add_task_if_healthy(task).await;
            }
        }
        Ok(())
    }

    /// Passes the health of Docker endpoints to the node. Unknown endpoints are skipped.
    pub(super) fn set_health(&self, reported: impl IntoIterator<Item = (DockerId, RuntimeHealth)>) {
        let by_address = reported.into_iter().filter_map(|(id, health)| {
            let stored = self.ids.endpoint(&id)?;
            Some(((stored.vni, *stored.addresses.first()?), health))
        });
        let by_address: BTreeMap<_, _> = by_address.collect();
        if let Ok(runtime) = self.agent.current.runtime() {
            runtime.update(|machine, now, rng| machine.set_runtime_health(&by_address, now, rng));
        }
    }
}
