//! The Docker API requests that only network policies need.

use std::collections::BTreeMap;

use serde::Deserialize;
use serde_json::json;

use super::{
    ContainerConfig, ContainerSummary, DockerClient, NetworkSettings, Result, filter_query,
    or_default,
};

/// An entry of the Docker API's list of running containers.
#[derive(Debug, Deserialize)]
#[serde(rename_all = "PascalCase")]
pub struct RunningContainer {
    pub id: String,
    #[serde(default, deserialize_with = "or_default")]
    pub labels: BTreeMap<String, String>,
    #[serde(rename = "ImageID", default)]
    pub image: String,
    #[serde(default, deserialize_with = "or_default")]
    pub network_settings: NetworkSettings,
}

impl DockerClient {
    pub async fn running_containers(&self) -> Result<Vec<RunningContainer>> {
        self.list("/containers/json").await
    }

    /// Returns the labels that the image with this ID defines.
    pub async fn image_labels(&self, id: &str) -> Result<BTreeMap<String, String>> {
        #[derive(Deserialize)]
        struct Image {
            #[serde(rename = "Config", default, deserialize_with = "or_default")]
            config: ContainerConfig,
        }
        let path = format!("/images/{id}/json");
        let image: Image = self.inspect(&path).await?;
        Ok(image.config.labels)
    }

    /// Returns the IDs of this host's images, and of the deleted images that a container still uses.
    pub async fn images_in_use(&self) -> Result<Vec<String>> {
        #[derive(Deserialize)]
        struct Image {
            #[serde(rename = "Id")]
            id: String,
        }
        // The images come first, because an image that is already deleted gets no new container.
        let images: Vec<Image> = self.list("/images/json?all=1").await?;
        let containers: Vec<ContainerSummary> = self.list("/containers/json?all=1").await?;
        let of_containers = containers.into_iter().map(|it| it.image);
        Ok(images
            .into_iter()
            .map(|it| it.id)
            .chain(of_containers)
            .collect())
    }

    /// Returns whether any image on this host defines the label `key` with this value.
    pub async fn has_image_with_label(&self, key: &str, value: &str) -> Result<bool> {
        let filters = filter_query(&json!({"label": [key]}));
        // An entry of the listing has its labels in the same place as an image's configuration.
        let images: Vec<ContainerConfig> = self.list(&format!("/images/json?{filters}")).await?;
        let mut values = images.iter().filter_map(|image| image.labels.get(key));
        Ok(values.any(|it| it == value))
    }
}
