//! The inputs that Kubernetes gives to the agent's pod: the Node's name and access to the API server.

use std::path::Path;

use anyhow::{Context as _, Result};
use futures_util::future::BoxFuture;
use kube::Client;

use crate::{NODE_NAME_ENV, kube_api::client};

/// A simulation has one of these for each agent in its process.
pub trait PodEnvironment: Send + Sync {
    fn node_name(&self) -> Result<String>;

    /// Returns a client that uses the agents' read-only token.
    fn agent_client(&self) -> BoxFuture<'_, Result<Client>>;

    /// Returns a client that uses the managers' token in `token_file`.
    fn manager_client(&self, token_file: &Path) -> Result<Client>;
}

/// Reads the environment variables and the service account of this process.
pub struct OwnPod;

impl PodEnvironment for OwnPod {
    fn node_name(&self) -> Result<String> {
        std::env::var(NODE_NAME_ENV).with_context(|| {
            format!("the environment variable {NODE_NAME_ENV} must be set to the name of this Node")
        })
    }

    fn agent_client(&self) -> BoxFuture<'_, Result<Client>> {
        Box::pin(client::connect())
    }

    fn manager_client(&self, token_file: &Path) -> Result<Client> {
        let mut config = kube::Config::incluster()?;
        config.auth_info.token_file = Some(token_file.to_string_lossy().into_owned());
        Ok(Client::try_from(config)?)
    }
}
