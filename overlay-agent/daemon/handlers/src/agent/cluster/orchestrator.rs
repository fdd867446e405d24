//! API handlers that make the cluster follow an orchestrator. An integration does the work.

use overlay_api::{ApiError, Code, cluster::InitRequest, orchestrator::Following};

use crate::integration::{Integrations, Orchestrator};

pub struct OrchestratorApi(pub(crate) Integrations);

impl OrchestratorApi {
    pub(crate) async fn follow_orchestrator(
        &self,
        request: InitRequest,
    ) -> Result<Following, ApiError> {
        self.find()?.follow(request).await
    }

    pub(crate) async fn orchestrator(&self) -> Result<Following, ApiError> {
        self.find()?.progress().await
    }

    pub(crate) async fn unfollow_orchestrator(&self) -> Result<(), ApiError> {
        self.find()?.unfollow().await
    }

    /// Returns the integration that admits the members, if it can follow on request.
    fn find(&self) -> Result<&dyn Orchestrator, ApiError> {
        let found = self.0.iter().find(|it| it.join_policy().is_some());
        let found = found.and_then(|it| it.orchestrator());
        found.ok_or_else(|| {
            ApiError::new(
                Code::Conflict,
                "Kubernetes already decides on the members of this cluster",
                "run the swarm on other hosts",
            )
        })
    }
}
