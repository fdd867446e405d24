//! `docker rename`: other containers find this one by its new name at once.

use std::{sync::Arc, time::Duration};

use tokio::{sync::watch, time::sleep};

use super::Driver;

/// Until the next attempt to hear of renamed containers.
const AGAIN: Duration = Duration::from_secs(5);

/// Runs until `stop` is true.
pub async fn follow(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    let follow = async {
        loop {
            if let Err(error) = driver.engine.renamed().await {
                tracing::debug!(%error, "failed to watch Docker for container renames");
                sleep(AGAIN).await;
                continue;
            }
            for (network, _) in driver.known.networks() {
                if let Ok(network) = driver.engine.network(&network).await {
                    driver.follow_names(&network).await;
                }
            }
        }
    };
    tokio::select! {
        _ = stop.wait_for(|stop| *stop) => {}
        () = follow => {}
    }
}
