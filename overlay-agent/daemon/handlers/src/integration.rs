//! The hooks through which an orchestrator or a container engine changes what the agent does.
//!
//! An integration gets everything else from the public parts of [`Agent`](crate::agent::Agent).

use std::{fmt, future::ready, path::Path, sync::Arc};

use futures_util::future::BoxFuture;
use overlay_api::{ApiError, cluster::InitRequest, orchestrator::Following};
use overlay_cluster::{id::NodeId, names::NodeName};
use overlay_cni_host::{AddRequest, Attachment};
use overlay_dataplane::desired::{LocalEndpoint, NetnsRef};
use overlay_managers::saved::ObjectStore;
use overlay_primitives::diagnostic::Deployment;
use overlay_transport::control::request_handler::JoinPolicy;

pub type Integrations = Arc<[Arc<dyn Integration>]>;

/// The host on which an administrator must run a command.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CommandHost {
    Any,
    Manager,
}

/// An orchestrator whose nodes the cluster follows at an administrator's request.
pub trait Orchestrator: Sync {
    /// Starts to follow. Creates a cluster with `request` if there is none.
    fn follow(&self, request: InitRequest) -> BoxFuture<'_, Result<Following, ApiError>>;

    fn progress(&self) -> BoxFuture<'_, Result<Following, ApiError>>;

    fn unfollow(&self) -> BoxFuture<'_, Result<(), ApiError>>;
}

/// Each hook does nothing by default.
pub trait Integration: fmt::Debug + Send + Sync {
    /// Returns an additional check on join requests. Only the first integration with one is asked.
    fn join_policy(&self) -> Option<Arc<dyn JoinPolicy>> {
        None
    }

    /// Returns the store in which the leader saves a copy of the cluster state.
    fn object_store(&self) -> Option<Arc<dyn ObjectStore>> {
        None
    }

    fn orchestrator(&self) -> Option<&dyn Orchestrator> {
        None
    }

    /// Fails if `node` must keep its name.
    fn check_rename(&self, _node: &NodeName) -> Result<(), ApiError> {
        Ok(())
    }

    /// Fails if an administrator must remove `node` through the orchestrator instead.
    fn check_removal(&self, _node: NodeId) -> Result<(), ApiError> {
        Ok(())
    }

    /// Returns the deployment if this integration decides on the members, which changes some remedies.
    fn deployment(&self) -> Option<Deployment> {
        None
    }

    /// Corrects the endpoints that an earlier release has stored, before the node adopts them.
    fn upgrade_endpoints(&self, _endpoints: &mut [LocalEndpoint], _state_directory: &Path) {}

    /// Adds the container's identity to a CNI request. Fails with a retryable error if the container
    /// would run without the protection of its policies.
    fn identify<'a>(&'a self, _add: &'a mut AddRequest) -> BoxFuture<'a, Result<(), ApiError>> {
        Box::pin(ready(Ok(())))
    }

    /// Returns whether the engine has created the network namespace `netns`. Other software, such as
    /// Nomad, may have connected that namespace, which then lacks the engine's DNS server and egress.
    fn owns_netns(&self, _netns: &Path) -> bool {
        false
    }

    /// Returns the shell command that runs `command` on a `host` of the pod network, if such hosts
    /// lack the `overlay` command.
    fn wrap_command(&self, _host: CommandHost, _command: &str) -> Option<String> {
        None
    }
}

/// Returns whether a container engine has created the network namespace of `endpoint`.
pub(crate) fn is_in_engine_netns(integrations: &Integrations, endpoint: &LocalEndpoint) -> bool {
    match &endpoint.netns {
        NetnsRef::Runtime(_) => true,
        NetnsRef::Path(path) => integrations.iter().any(|it| it.owns_netns(path)),
        _ => false,
    }
}

/// Returns whether a container engine has attached `endpoint` through its network driver. Apart from
/// CNI, only that driver reports the identity of a container.
pub(crate) fn is_attached_by_engine(integrations: &Integrations, endpoint: &LocalEndpoint) -> bool {
    is_in_engine_netns(integrations, endpoint)
        && !endpoint.exposed.identity.is_from_labels()
        && Attachment::from_endpoint(endpoint).is_none()
}
