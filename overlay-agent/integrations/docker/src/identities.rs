//! Gives each endpoint the labels of its container, by which network policies select it.
//!
//! Docker's plugin calls do not include these labels, so an endpoint's identity is pending until the
//! agent has read them from the Docker API. Policies isolate the endpoint in the meantime.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use overlay_api::status::Problem;
use overlay_policy::{EndpointIdentity, identity::NAMESPACE_LABEL};
use overlay_primitives::diagnostic::{ProblemCode, Subject};
use tokio::time::{Instant, timeout};

use super::Driver;
use crate::{
    client::{DockerClientError, DockerNetwork},
    id_files::NamespaceGuess,
    protocol::{DockerId, EndpointRef},
};

/// Maximum time for which `Join` delays a container until its rules are in the kernel. A Docker
/// daemon that is starting does not serve its API until its containers run.
const JOIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Time for which an identity stays pending while Docker answers requests for images with HTTP 500.
const IMAGE_RETRY_TIME: Duration = Duration::from_secs(20);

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
        let (mut labels, mut guess) = (labels.clone(), None);
        // A driver option replaces the container's label, so the image does not matter.
        if endpoint.labels.get(NAMESPACE_LABEL).is_none()
            && let Some(namespace) = labels.get(NAMESPACE_LABEL).cloned()
        {
            let is_pending = endpoint.exposed.identity == EndpointIdentity::Pending;
            let failing_since = self.ids.image_failures.lock().get(id).copied();
            let may_retry = failing_since.is_none_or(|it| it.elapsed() < IMAGE_RETRY_TIME);
            match self.namespace_source(&namespace, image, may_retry).await {
                Ok(NamespaceSource::Image) => {
                    labels.remove(NAMESPACE_LABEL);
                }
                Ok(NamespaceSource::Container) => {}
                // An earlier decision may have had the image.
                Ok(_) if !is_pending => return,
                Ok(NamespaceSource::ProbablyImage) => {
                    labels.remove(NAMESPACE_LABEL);
                    guess = Some(NamespaceGuess::Ignored);
                }
                Ok(NamespaceSource::ProbablyContainer) => guess = Some(NamespaceGuess::Used),
                Err(error) => {
                    if error.is_internal() {
                        let mut failures = self.ids.image_failures.lock();
                        failures.entry(id.clone()).or_insert_with(Instant::now);
                    }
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
            return;
        }
        self.ids.image_failures.lock().remove(id);
        if let Some(mut stored) = self.ids.endpoint(id)
            && stored.namespace_guess != guess
        {
            stored.namespace_guess = guess;
            if let Err(error) = self.ids.set_endpoint(id, stored).await {
                tracing::warn!(endpoint = %endpoint.name, %error, "failed to store the origin of a container's namespace");
            }
            self.wake.notify_one();
        }
    }

    /// Finds the origin of the label value `namespace`. Fails only if a retry may succeed. `may_retry`
    /// says whether HTTP 500 counts as such a failure.
    ///
    /// With the containerd image store, a build deletes the image that it replaces, even if a container
    /// uses that image (moby/moby#49702). The agent therefore stores what each image defines.
    async fn namespace_source(
        &self,
        namespace: &str,
        image: &str,
        may_retry: bool,
    ) -> Result<NamespaceSource, DockerClientError> {
        let known = |is_from_image: bool| match is_from_image {
            true => NamespaceSource::Image,
            false => NamespaceSource::Container,
        };
        if let Some(is_from_image) = self.ids.image_defines(image, namespace) {
            return Ok(known(is_from_image));
        }
        let is_temporary =
            |error: &DockerClientError| !error.is_permanent() || (may_retry && error.is_internal());
        match self.docker.image_labels(image).await {
            Ok(mut labels) => {
                let defined = labels.remove(NAMESPACE_LABEL);
                let source = known(defined.as_deref() == Some(namespace));
                if let Err(error) = self.ids.set_image_namespace(image, defined).await {
                    tracing::warn!(%error, "failed to store the namespace that an image defines");
                }
                Ok(source)
            }
            Err(error) if is_temporary(&error) => Err(error),
            Err(_) if self.ids.is_image_namespace(namespace) => Ok(NamespaceSource::ProbablyImage),
            Err(_) => match self
                .docker
                .has_image_with_label(NAMESPACE_LABEL, namespace)
                .await
            {
                Ok(true) => Ok(NamespaceSource::ProbablyImage),
                Err(error) if is_temporary(&error) => Err(error),
                Ok(false) | Err(_) => Ok(NamespaceSource::ProbablyContainer),
            },
        }
    }

    /// Removes the records of the deleted images that no container uses.
    pub(super) async fn prune_image_records(&self) -> anyhow::Result<()> {
        // A record that is added during the requests may be of an image that Docker has not listed.
        let mut unused = self.ids.recorded_images();
        for image in self.docker.images_in_use().await? {
            unused.remove(image.trim_start_matches("sha256:"));
        }
        Ok(self.ids.remove_images(unused).await?)
    }

    /// Returns one problem for each endpoint whose policy namespace is a guess.
    pub(super) fn guessed_namespace_problems(&self) -> Vec<Problem> {
        let problems = self.ids.endpoints().into_iter().filter_map(|(id, stored)| {
            let guess = stored.namespace_guess?;
            // This lookup omits the endpoints of a former cluster.
            let vni = self.ids.endpoint(&id)?.vni;
            let network = self.agent.cluster_networks().ok()?.remove(&vni)?.name;
            Some(guess_problem(&stored.name, network.as_str(), guess))
        });
        problems.collect()
    }
}

fn guess_problem(container: &str, network: &str, guess: NamespaceGuess) -> Problem {
    let outcome = match guess {
        NamespaceGuess::Used => "applies, although it may come from the image",
        NamespaceGuess::Ignored => "is ignored, because an image has defined the same value",
    };
    Problem::of(
        ProblemCode::POLICY_IDENTITY_PENDING,
        format!(
            "the agent has guessed the policy namespace of container {container}, whose image \
             Docker cannot inspect: the label `{NAMESPACE_LABEL}` {outcome}"
        ),
    )
    .with_remedy(format!(
        "recreate the container, or connect it with `--driver-opt {NAMESPACE_LABEL}=NAME`"
    ))
    .with_subjects([
        Subject::network(network),
        Subject::endpoint(network, container),
    ])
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
                Some("/images/json?all=1") => (200, r#"[{"Id":"sha256:01"}]"#),
                Some("/containers/json?all=1") => (200, r#"[{"Id":"c","ImageID":"sha256:03"}]"#),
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

    async fn start_driver(directory: &std::path::Path) -> Arc<Driver> {
        let [driver, _] = crate::tests::start_drivers(directory).await;
        let listener = UnixListener::bind(driver.docker.socket()).unwrap();
        tokio::spawn(serve_images(listener));
        driver
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn namespace_label_has_a_source_unless_docker_fails_temporarily() {
        use NamespaceSource::{Container, Image, ProbablyContainer, ProbablyImage};
        let directory = tempfile::tempdir().unwrap();
        let driver = start_driver(directory.path()).await;
        for (namespace, image, may_retry, expected) in [
            ("image", "deleted", true, Some(ProbablyImage)),
            ("image", "sha256:01", true, Some(Image)),
            ("shop", "sha256:01", true, Some(Container)),
            ("image", "sha256:02", true, Some(Container)),
            ("shop", "deleted", true, Some(ProbablyContainer)),
            ("shop", "broken", true, None),
            ("shop", "broken", false, Some(ProbablyContainer)),
            ("image", "broken", false, Some(ProbablyImage)),
            ("shop", "busy", false, None),
        ] {
            let source = driver.namespace_source(namespace, image, may_retry).await;
            assert_eq!(source.ok(), expected, "{namespace} {image}");
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn namespace_label_keeps_its_source_after_the_image_is_deleted() {
        let directory = tempfile::tempdir().unwrap();
        let driver = start_driver(directory.path()).await;
        for is_deleted in [false, true] {
            if is_deleted {
                std::fs::remove_file(driver.docker.socket()).unwrap();
            }
            for (image, expected) in [
                ("sha256:01", NamespaceSource::Image),
                ("sha256:02", NamespaceSource::Container),
            ] {
                let source = driver.namespace_source("image", image, true).await;
                assert_eq!(source.ok(), Some(expected), "{image}");
            }
        }
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn records_of_unused_images_are_pruned_but_their_namespaces_stay_known() {
        let directory = tempfile::tempdir().unwrap();
        let driver = start_driver(directory.path()).await;
        for (image, namespace) in [
            ("sha256:01", Some("image")),
            ("sha256:03", None),
            ("sha256:04", None),
            ("sha256:05", Some("image")),
            ("sha256:06", Some("old")),
            ("sha256:07", Some("old")),
        ] {
            let namespace = namespace.map(str::to_owned);
            driver
                .ids
                .set_image_namespace(image, namespace)
                .await
                .unwrap();
        }
        driver.prune_image_records().await.unwrap();
        assert_eq!(
            Vec::from_iter(driver.ids.recorded_images()),
            ["01", "03", "06"]
        );
        assert!(driver.ids.is_image_namespace("old"));

        std::fs::remove_file(driver.docker.socket()).unwrap();
        assert!(driver.prune_image_records().await.is_err());
        assert_eq!(driver.ids.recorded_images().len(), 3);
    }

    #[test]
    fn guessed_namespace_is_reported_with_its_outcome() {
        let message = |guess| guess_problem("web", "blue", guess).message;
        assert!(message(NamespaceGuess::Used).contains("`overlay.namespace` applies"));
        assert!(message(NamespaceGuess::Ignored).contains("`overlay.namespace` is ignored"));
    }
}
