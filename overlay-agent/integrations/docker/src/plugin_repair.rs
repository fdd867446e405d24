//! Replaces the managed plugin of releases up to 0.6. That plugin mounts a directory of the agent,
//! and the Docker daemon panics at every start at which the directory is missing.

use std::{sync::Arc, time::Duration};

use overlay_api::status::Problem;
use overlay_environment::ticks::until_tick;
use overlay_primitives::diagnostic::ProblemCode;
use tokio::{sync::watch, time::sleep};

use super::{Driver, POLL_INTERVAL};
use crate::client::DockerClientError;

const RETRY_DELAY: Duration = Duration::from_secs(30);

/// Returns when Docker has a current plugin or none, or when `stop` becomes true. A stop does not
/// interrupt a replacement.
pub async fn run(driver: Arc<Driver>, mut stop: watch::Receiver<bool>) {
    // A failed attempt may have removed the plugin, or left the new one disabled.
    let mut has_started = false;
    loop {
        let delay = match driver.docker.plugin().await {
            Ok(plugin)
                if has_started
                    || plugin
                        .as_ref()
                        .is_some_and(|it| it.enabled && it.is_outdated()) =>
            {
                has_started = true;
                let result = driver.docker.install_plugin().await;
                let problem = result.as_ref().err().map(problem);
                driver
                    .agent
                    .problems
                    .set_problem(crate::problem_sources::PLUGIN, problem);
                match result {
                    Ok(()) => {
                        return tracing::info!("replaced the Docker plugin of an earlier release");
                    }
                    Err(error) => tracing::warn!(%error, "failed to replace the Docker plugin"),
                }
                RETRY_DELAY
            }
            // A disabled plugin does no harm, but the administrator may enable it.
            Ok(Some(plugin)) if plugin.is_outdated() => RETRY_DELAY,
            Ok(_) | Err(DockerClientError::ForeignPlugin(_)) => return,
            Err(_) => POLL_INTERVAL,
        };
        tokio::select! {
            _ = stop.wait_for(|stop| *stop) => return,
            () = sleep(until_tick(delay)) => {}
        }
    }
}

fn problem(error: &DockerClientError) -> Problem {
    Problem::of(
        ProblemCode::DOCKER_PLUGIN_OUTDATED,
        format!("the agent cannot replace the Docker plugin of an earlier release: {error}"),
    )
}
