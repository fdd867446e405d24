//! Watches for `docker rename`, so that a container's new name resolves in DNS immediately.

use std::{sync::Arc, time::Duration};

use tokio::sync::watch;

use super::Driver;

/// Delay before subscribing to Docker's rename events again after an error.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Updates endpoint names after each container rename, until `stop` becomes true.
pub async fn run(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    let watch_renames = async {
        loop {
            if let Err(error) = driver.docker.wait_for_rename().await {
                tracing::debug!(%error, "failed to watch Docker for container renames");
                driver.docker.wait_for_retry(RETRY_DELAY).await;
                continue;
            }
            for (network, _) in driver.ids.networks() {
                if let Ok(network) = driver.docker.network(&network).await {
                    driver.sync_endpoint_names(&network).await;
                }
            }
        }
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = watch_renames => {}
    }
}
