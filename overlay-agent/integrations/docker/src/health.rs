//! Follows the health status of Docker's containers, so that services avoid the unhealthy ones.

use std::{
    collections::BTreeMap,
    sync::Arc,
    time::{Duration, SystemTime},
};

use overlay_service::readiness::RuntimeHealth;
use tokio::{sync::watch, time::sleep};

use super::Driver;
use crate::{client::DockerClientError, protocol::DockerId};

/// Interval between reads of the status when Docker reports no event.
const RESYNC_INTERVAL: Duration = Duration::from_secs(30);
/// Delay before the status is read after an event. It coalesces bursts of events, and gives Docker
/// time to update its container list.
const EVENT_DELAY: Duration = Duration::from_millis(200);
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Reads the health of all containers after each change, until `stop` becomes true.
pub async fn run(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        loop {
            // Docker replays the events since this time, so none is lost between subscriptions.
            let since = SystemTime::now();
            let waited = async {
                driver.sync_health().await?;
                tokio::select! {
                    result = driver.docker.wait_for_health_change(since) => result,
                    () = driver.health_outdated.notified() => Ok(()),
                    () = sleep(RESYNC_INTERVAL) => Ok(()),
                }
            };
            if let Err(error) = waited.await {
                tracing::debug!(%error, "failed to watch the health of Docker's containers");
                driver.docker.wait_for_retry(RETRY_DELAY).await;
            }
            sleep(EVENT_DELAY).await;
        }
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = follow => {}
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
