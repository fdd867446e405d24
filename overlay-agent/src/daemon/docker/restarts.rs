//! Containers that shall always run, and that the engine could not start: it was there before the agent or its node, or the
//! node took no endpoints. The engine does not try again.

use overlay_core::diagnostic::ProblemCode;

use super::{DRIVER, Driver, engine::Container};
use crate::api::status::{Problem, Severity};

impl Driver {
    /// Starts them; `false` if one still does not start, or the engine does not answer yet.
    pub(super) async fn start_containers(&self) -> bool {
        let Ok(all) = self.engine.stopped_containers().await else {
            return false;
        };
        let mut down = Vec::new();
        for id in all {
            // One that is about to start answers late, and needs nothing.
            let Ok(container) = self.engine.container(&id).await else {
                continue;
            };
            if !failed_for_us(&container) {
                continue;
            }
            let name = container.name.trim_start_matches('/');
            match self.engine.start_container(&id).await {
                Ok(()) => {
                    tracing::info!(container = %name, "started a container that Docker had failed to start")
                }
                Err(error) => down.push(Problem {
                    severity: Severity::Warning,
                    code: ProblemCode::DOCKER_RESTART_FAILED,
                    subjects: Vec::new(),
                    message: format!(
                        "container {name} has a restart policy but fails to start: {error}"
                    ),
                    remedy: format!(
                        "the agent retries automatically; run `docker rm {name}` to stop the \
                         retries"
                    ),
                }),
            }
        }
        let all_run = down.is_empty();
        let before = std::mem::replace(&mut *self.down(), down.clone());
        for problem in down.iter().filter(|problem| !before.contains(problem)) {
            tracing::warn!("{}", problem.message);
        }
        all_run
    }
}

/// Whether the engine would have started the container, had this driver been there and willing.
fn failed_for_us(container: &Container) -> bool {
    let error = &container.state.error;
    container.restarts()
        && !container.state.running
        && (error.contains(&format!("{DRIVER}: "))
            || error.contains(&format!("{DRIVER}.sock"))
            || error.contains(&format!("\"{DRIVER}\""))
            || error.contains(&format!("plugin {DRIVER}")))
}
