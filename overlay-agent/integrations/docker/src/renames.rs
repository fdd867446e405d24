//! Applies `docker rename`, so that a container's new name resolves in DNS immediately.

use std::{sync::Arc, time::Duration};

use super::Driver;
use crate::tasks::retry;

const MAX_RETRY_DELAY: Duration = Duration::from_secs(5);

/// Updates the endpoints' names whenever a container may have been renamed.
pub async fn run(driver: Arc<Driver>) {
    loop {
        driver.names_outdated.notified().await;
        // A node that starts later gets the names from `resync`.
        if driver.agent.membership().is_some() {
            retry(&driver.docker, MAX_RETRY_DELAY, || driver.sync_all_names()).await;
        }
    }
}

impl Driver {
    /// Returns `None` if Docker has temporarily failed to report a network.
    async fn sync_all_names(&self) -> Option<()> {
        let mut is_complete = true;
        for (network, _) in self.ids.networks() {
            match self.docker.network(&network).await {
                Ok(network) => self.sync_endpoint_names(&network).await,
                Err(error) => {
                    tracing::debug!(%network, %error, "failed to read the names of Docker's containers");
                    is_complete &= error.is_permanent();
                }
            }
        }
        is_complete.then_some(())
    }
}
