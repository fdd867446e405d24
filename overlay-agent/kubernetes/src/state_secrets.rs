//! Stores the [saved cluster state](overlay_managers::saved) in Secrets, which only the managers'
//! token can read.
//!
//! The chart does not contain these Secrets, so no deployment tool replaces or prunes them. The
//! ConfigMap and the join Secret own them, so Kubernetes deletes them when both are uninstalled.

use std::{
    collections::BTreeMap,
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use k8s_openapi::{
    ByteString,
    api::core::v1::{ConfigMap, Secret},
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::{
    Api, Client, Resource as _,
    api::{Patch, PatchParams},
};
use overlay_managers::saved::{Object, ObjectStore, Revision, SaveError, StoreFuture};
use overlay_primitives::diagnostic::Message;
use parking_lot::Mutex;
use tokio::time::timeout;
use zeroize::Zeroizing;

use crate::{admission::Admission, informer::root_cause, join_secret::OBJECT_NAME};

/// The name of the head. The chunks have a number as a suffix. The chart's Role lists all names.
const HEAD_NAME: &str = "overlay-state";
const DATA_KEY: &str = "state";
/// The leader commits nothing during a request, so the timeout is short.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// One snapshot needs the owners for several Secrets.
const OWNER_CACHE_TIME: Duration = Duration::from_secs(10);

pub struct StateSecrets {
    admission: Arc<Admission>,
    owners: Mutex<Option<(Vec<OwnerReference>, Instant)>>,
}

fn name_of(object: Object) -> String {
    match object {
        Object::Head => HEAD_NAME.into(),
        Object::Chunk(number) => format!("{HEAD_NAME}-{number}"),
    }
}

fn unavailable(reason: &dyn fmt::Display) -> SaveError {
    let message = format!("cannot access the saved cluster state in the Kubernetes API ({reason})");
    SaveError::Unavailable(Message::from(message).with_remedy(
        "check the API server and the ovl-manager pod on the leader's Node; until then, no Node joins \
         or gets more addresses",
    ))
}

fn denied(reason: &str) -> SaveError {
    let message = format!("cannot save the cluster state in Kubernetes ({reason})");
    SaveError::Denied(Message::from(message).with_remedy(
        "apply the whole chart or manifest of this release, and allow its namespace three more Secrets",
    ))
}

/// Returns `None` if the object does not exist, or if its revision has changed.
async fn request<T>(
    request: impl Future<Output = kube::Result<T>>,
) -> Result<Option<T>, SaveError> {
    match timeout(REQUEST_TIMEOUT, request).await {
        Ok(Ok(response)) => Ok(Some(response)),
        Ok(Err(kube::Error::Api(status))) if matches!(status.code, 404 | 409) => Ok(None),
        Ok(Err(kube::Error::Api(status))) if status.is_forbidden() => Err(denied(&status.message)),
        Ok(Err(error)) => Err(unavailable(&root_cause(&error))),
        Err(elapsed) => Err(unavailable(&elapsed)),
    }
}

impl StateSecrets {
    pub fn new(admission: Arc<Admission>) -> Self {
        Self {
            admission,
            owners: Mutex::default(),
        }
    }

    fn client(&self) -> Result<Client, SaveError> {
        let client = self.admission.manager_token.client();
        let client = client.map_err(|error| unavailable(&format_args!("{error:#}")))?;
        client.ok_or_else(|| unavailable(&"this Node does not have the managers' token"))
    }

    fn secrets(&self) -> Result<Api<Secret>, SaveError> {
        self.client().map(Api::default_namespaced)
    }

    async fn owners(&self) -> Result<Vec<OwnerReference>, SaveError> {
        let cached = self.owners.lock().clone();
        if let Some((owners, _)) = cached.filter(|(_, at)| at.elapsed() < OWNER_CACHE_TIME) {
            return Ok(owners);
        }
        let settings = Api::<ConfigMap>::default_namespaced(self.client()?);
        let settings = request(settings.get_metadata(OBJECT_NAME)).await?;
        let secret = request(self.secrets()?.get_metadata(OBJECT_NAME)).await?;
        let owners = [
            settings.and_then(|it| it.owner_ref(&())),
            secret.and_then(|it| it.owner_ref(&())),
        ];
        let owners = Vec::from_iter(owners.into_iter().flatten());
        if owners.is_empty() {
            return Err(denied("the ConfigMap and the Secret `overlay` are missing"));
        }
        *self.owners.lock() = Some((owners.clone(), Instant::now()));
        Ok(owners)
    }

    async fn patch(
        &self,
        object: Object,
        parameters: PatchParams,
        patch: Patch<Secret>,
    ) -> Result<Revision, SaveError> {
        let (secrets, name) = (self.secrets()?, name_of(object));
        let patched = request(secrets.patch_metadata(&name, &parameters, &patch)).await?;
        patched
            .and_then(|it| it.metadata.resource_version)
            .ok_or(SaveError::Conflict)
    }
}

impl ObjectStore for StateSecrets {
    fn revision(&self, object: Object) -> StoreFuture<'_, Option<Revision>> {
        Box::pin(async move {
            let found = request(self.secrets()?.get_metadata(&name_of(object))).await?;
            Ok(found.and_then(|it| it.metadata.resource_version))
        })
    }

    /// Also replaces the owners, which a deployment tool may have recreated. RBAC can restrict a
    /// server-side apply to a name, unlike a POST request.
    fn ensure(&self, object: Object) -> StoreFuture<'_, Revision> {
        Box::pin(async move {
            let metadata = ObjectMeta {
                name: Some(name_of(object)),
                owner_references: Some(self.owners().await?),
                ..ObjectMeta::default()
            };
            let empty = Secret {
                metadata,
                ..Secret::default()
            };
            self.patch(
                object,
                PatchParams::apply("overlay-agent").force(),
                Patch::Apply(empty),
            )
            .await
        })
    }

    fn read(&self, object: Object) -> StoreFuture<'_, Option<(Revision, Zeroizing<Vec<u8>>)>> {
        Box::pin(async move {
            let found = request(self.secrets()?.get(&name_of(object))).await?;
            Ok(found.and_then(|secret| {
                let content = secret.data.and_then(|mut it| it.remove(DATA_KEY));
                Some((
                    secret.metadata.resource_version?,
                    Zeroizing::new(content.unwrap_or_default().0),
                ))
            }))
        })
    }

    fn write<'a>(
        &'a self,
        object: Object,
        expected: &'a str,
        content: &'a [u8],
    ) -> StoreFuture<'a, Revision> {
        let secret = Secret {
            metadata: ObjectMeta {
                resource_version: Some(expected.into()),
                ..ObjectMeta::default()
            },
            data: Some(BTreeMap::from([(
                DATA_KEY.into(),
                ByteString(content.into()),
            )])),
            ..Secret::default()
        };
        Box::pin(self.patch(object, PatchParams::default(), Patch::Merge(secret)))
    }
}

impl fmt::Debug for StateSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateSecrets").finish_non_exhaustive()
    }
}
