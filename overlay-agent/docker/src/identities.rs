//! Gives each endpoint the labels of its container, by which network policies select it.
//!
//! Docker's plugin calls do not include these labels, so an endpoint's identity is pending until the
//! agent has read them from the Docker API. Policies isolate the endpoint in the meantime.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_policy::{EndpointIdentity, identity::NAMESPACE_LABEL};
use tokio::time::timeout;

use super::Driver;
use crate::{
    client::{DockerClient, DockerClientError, DockerNetwork},
    protocol::{DockerId, EndpointRef},
};

/// Maximum time for which `Join` delays a container until its rules are in the kernel. A Docker
/// daemon that is starting does not serve its API until its containers run.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);

impl Driver {
    /// Tries to install the rules of a joining container before its process starts.
    pub(super) async fn identify_before_start(self: &Arc<Self>, at: &EndpointRef) {
        let (driver, at) = (self.clone(), at.clone());
        // A task, because a timeout must not interrupt a rename.
        let identified = tokio::spawn(async move {
            driver.name_from_container(&at).await;
            if let Ok(runtime) = driver.agent.current.runtime() {
                runtime.wait_until_applied().await;
            }
        });
        let _timed_out = timeout(JOIN_TIMEOUT, identified).await;
    }

    /// Reads the labels of the containers in `network` whose endpoints are still pending.
    pub(super) async fn identify_pending_endpoints(&self, network: &DockerNetwork) {
        for (id, _) in self.ids.endpoints() {
            if let Some((_, container)) = network.container(&id) {
                self.identify_if_pending(&id, &container.name).await;
            }
        }
    }

    /// Reads the labels of the named container, unless its endpoint already has an identity.
    pub(super) async fn identify_if_pending(&self, id: &DockerId, container: &str) {
        let Ok(Some(endpoint)) = self.endpoint(id).await else {
            return;
        };
        if endpoint.exposed.identity != EndpointIdentity::Pending {
            return;
        }
        match self.docker.container_labels(container).await {
            Ok(Some((labels, image))) => self.set_container_labels(id, &labels, &image).await,
            Ok(None) => tracing::debug!(container, "the Docker daemon does not list the container"),
            Err(error) => tracing::debug!(container, %error, "failed to read a container's labels"),
        }
    }

    /// Leaves the identity unchanged if the labels of the image are needed, but cannot be read.
    pub(super) async fn set_container_labels(
        &self,
        id: &DockerId,
        labels: &BTreeMap<String, String>,
        image: &str,
    ) {
        let Ok(Some(endpoint)) = self.endpoint(id).await else {
            return;
        };
        let mut labels = labels.clone();
        // A driver option replaces the container's label, so the image does not matter.
        if endpoint.labels.get(NAMESPACE_LABEL).is_none()
            && let Err(error) = remove_image_namespace(&self.docker, &mut labels, image).await
        {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to read the labels of a container's image");
            return;
        }
        let _guard = self.ids.endpoint_lock(id).lock().await;
        let Ok(Some(endpoint)) = self.endpoint_locked(id) else {
            return;
        };
        if let Err(error) = self.agent.set_container_labels(&endpoint, &labels).await {
            tracing::warn!(endpoint = %endpoint.name, %error, "failed to store the labels of a container");
        }
    }
}

/// Removes the namespace label if the image defines the same value. Docker copies an image's labels
/// to its containers, so an image could otherwise leave the namespace whose policies isolate it.
async fn remove_image_namespace(
    docker: &DockerClient,
    labels: &mut BTreeMap<String, String>,
    image: &str,
) -> Result<(), DockerClientError> {
    if labels.contains_key(NAMESPACE_LABEL) {
        let inherited = docker.image_labels(image).await?;
        if inherited.get(NAMESPACE_LABEL) == labels.get(NAMESPACE_LABEL) {
            labels.remove(NAMESPACE_LABEL);
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use tokio::{
        io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader},
        net::UnixListener,
    };

    use super::*;

    /// Serves the image `sha256:01`, which has the namespace `image`, and `sha256:02` without labels.
    async fn serve_images(listener: UnixListener) {
        while let Ok((stream, _)) = listener.accept().await {
            let (mut stream, mut request) = (BufReader::new(stream), String::new());
            while !request.ends_with("\r\n\r\n") {
                assert_ne!(stream.read_line(&mut request).await.unwrap(), 0);
            }
            let (status, body) = match request.split(' ').nth(1) {
                Some("/images/sha256:01/json") => (
                    200,
                    r#"{"Config":{"Labels":{"overlay.namespace":"image","app":"db"}}}"#,
                ),
                Some("/images/sha256:02/json") => (200, r#"{"Config":{"Labels":null}}"#),
                _ => (404, "{}"),
            };
            let length = body.len();
            let response = format!("HTTP/1.1 {status} -\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn namespace_label_is_ignored_if_the_image_defines_the_same_value() {
        let directory = tempfile::tempdir().unwrap();
        let docker = DockerClient::new(directory.path().join("docker.sock"));
        tokio::spawn(serve_images(UnixListener::bind(docker.socket()).unwrap()));
        // The last column is the number of remaining labels, or `None` for an error.
        for (namespace, image, expected) in [
            (Some("image"), "sha256:01", Some(1)),
            (Some("shop"), "sha256:01", Some(2)),
            (Some("shop"), "sha256:02", Some(2)),
            (Some("shop"), "missing", None),
            (None, "missing", Some(1)),
        ] {
            let mut labels = BTreeMap::from([("app".to_owned(), "db".to_owned())]);
            labels.extend(namespace.map(|it| (NAMESPACE_LABEL.to_owned(), it.to_owned())));
            let result = remove_image_namespace(&docker, &mut labels, image).await;
            assert_eq!(
                result.is_ok().then_some(labels.len()),
                expected,
                "{namespace:?} {image}"
            );
            assert!(labels.contains_key("app"));
        }
    }
}
