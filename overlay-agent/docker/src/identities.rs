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

    /// Like [`Self::identify_pending_endpoints`], for a network that Docker fails to inspect.
    pub(super) async fn identify_from_container_list(&self, network: &DockerId) {
        for container in self.docker.running_containers().await.unwrap_or_default() {
            for joined in container.network_settings.networks.values() {
                if joined.network == network.as_str()
                    && let Ok(id) = DockerId::try_from(joined.endpoint.clone())
                {
                    self.set_container_labels(&id, &container.labels, &container.image)
                        .await;
                }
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

    /// Leaves the identity unchanged if the labels of the image are needed but cannot be read,
    /// unless the identity is pending and a retry would not help.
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
            && let Some(namespace) = labels.get(NAMESPACE_LABEL).cloned()
        {
            let is_pending = endpoint.exposed.identity == EndpointIdentity::Pending;
            let was_seen = self.ids.is_image_namespace(&namespace);
            match namespace_source(&self.docker, &namespace, image, was_seen).await {
                Ok(NamespaceSource::Image) => {
                    labels.remove(NAMESPACE_LABEL);
                    if let Err(error) = self.ids.add_image_namespace(image, &namespace).await {
                        tracing::warn!(%error, "failed to store the namespace that an image defines");
                    }
                }
                Ok(NamespaceSource::Container) => {}
                // An earlier decision may have had the image.
                Ok(_) if !is_pending => return,
                Ok(NamespaceSource::ProbablyImage) => {
                    tracing::warn!(endpoint = %endpoint.name, %namespace, "ignoring a container's namespace label, because its image is gone and \
                         an image has defined the same value; use `--driver-opt overlay.namespace`");
                    labels.remove(NAMESPACE_LABEL);
                }
                Ok(NamespaceSource::ProbablyContainer) => {}
                Err(error) => {
                    tracing::warn!(endpoint = %endpoint.name, %error, "failed to read the labels of a container's image");
                    return;
                }
            }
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

/// The origin of a container's namespace label. Docker copies an image's labels to its containers,
/// so a label from the image is ignored. The image could otherwise leave the namespace whose policies
/// isolate it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum NamespaceSource {
    Container,
    Image,
    /// The image is unreadable, and no known image defines the value.
    ProbablyContainer,
    /// The image is unreadable, and an earlier or a current image defines the value.
    ProbablyImage,
}

/// Finds the origin of the label value `namespace`. `was_seen` says whether an earlier image has
/// defined it. Fails only if a retry may succeed.
///
/// With the containerd image store, a build deletes the image that it replaces, even if a container
/// uses that image (moby/moby#49702).
async fn namespace_source(
    docker: &DockerClient,
    namespace: &str,
    image: &str,
    was_seen: bool,
) -> Result<NamespaceSource, DockerClientError> {
    match docker.image_labels(image).await {
        Ok(labels)
            if labels
                .get(NAMESPACE_LABEL)
                .is_some_and(|it| it == namespace) =>
        {
            Ok(NamespaceSource::Image)
        }
        Ok(_) => Ok(NamespaceSource::Container),
        Err(error) if !error.is_permanent() => Err(error),
        Err(_) if was_seen => Ok(NamespaceSource::ProbablyImage),
        Err(_) => match docker
            .has_image_with_label(NAMESPACE_LABEL, namespace)
            .await
        {
            Ok(true) => Ok(NamespaceSource::ProbablyImage),
            Err(error) if !error.is_permanent() => Err(error),
            Ok(false) | Err(_) => Ok(NamespaceSource::ProbablyContainer),
        },
    }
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
                Some("/images/busy/json") => (503, "{}"),
                Some("/images/broken/json") => (500, "{}"),
                Some(path) if path.starts_with("/images/json?") => (
                    200,
                    r#"[7,{"Labels":null},{"Labels":{"overlay.namespace":"image"}}]"#,
                ),
                _ => (404, "{}"),
            };
            let length = body.len();
            let response = format!("HTTP/1.1 {status} -\r\nContent-Length: {length}\r\n\r\n{body}");
            stream.write_all(response.as_bytes()).await.unwrap();
        }
    }

    #[tokio::test]
    async fn namespace_label_has_a_source_unless_docker_fails_temporarily() {
        use NamespaceSource::{Container, Image, ProbablyContainer, ProbablyImage};
        let directory = tempfile::tempdir().unwrap();
        let docker = DockerClient::new(directory.path().join("docker.sock"));
        tokio::spawn(serve_images(UnixListener::bind(docker.socket()).unwrap()));
        for (namespace, image, was_seen, expected) in [
            ("image", "sha256:01", false, Some(Image)),
            ("shop", "sha256:01", false, Some(Container)),
            ("shop", "sha256:02", true, Some(Container)),
            ("shop", "deleted", false, Some(ProbablyContainer)),
            ("shop", "broken", false, Some(ProbablyContainer)),
            ("shop", "deleted", true, Some(ProbablyImage)),
            ("image", "deleted", false, Some(ProbablyImage)),
            ("shop", "busy", false, None),
        ] {
            let source = namespace_source(&docker, namespace, image, was_seen).await;
            assert_eq!(source.ok(), expected, "{namespace} {image}");
        }
    }
}
