//! The Docker API requests that only network policies need.

use std::collections::BTreeMap;

use hyper::Method;
use serde::Deserialize;

use super::{ContainerConfig, DockerClient, NetworkSettings, Result, or_default};

/// An entry of the Docker API's list of running containers.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RunningContainer {
    pub id: String,
    #[serde(default, deserialize_with = "or_default")]
    pub network_settings: NetworkSettings,
}

impl DockerClient {
    pub async fn running_containers(&self) -> Result<Vec<RunningContainer>> {
        self.request(Method::GET, "/containers/json", None).await
    }

    /// Returns the labels that the image with this ID defines.
    pub async fn image_labels(&self, id: &str) -> Result<BTreeMap<String, String>> {
        #[derive(Deserialize)]
        struct Image {
            #[serde(rename = "Config", default, deserialize_with = "or_default")]
            config: ContainerConfig,
        }
        let path = format!("/images/{id}/json");
        let image: Image = self.request(Method::GET, &path, None).await?;
        Ok(image.config.labels)
    }
}
