//! Stores the [saved cluster state](overlay_managers::saved) in Secrets, which only the managers'
//! token can read. The intent log is in an [annotation](super::lease_annotations) of the Lease.
//!
//! The chart does not contain these Secrets, so no deployment tool replaces or prunes them. The
//! ConfigMap and the join Secret own them, so Kubernetes deletes them when both are uninstalled.

use std::{collections::BTreeMap, fmt, sync::Arc, time::Duration};

use k8s_openapi::{
    ByteString,
    api::{
        coordination::v1::Lease,
        core::v1::{ConfigMap, Secret},
    },
    apimachinery::pkg::apis::meta::v1::{ObjectMeta, OwnerReference},
};
use kube::{
    Api, Client, Resource as _,
    api::{Patch, PatchParams, PostParams},
};
use overlay_cluster::replicated::saved::Head;
use overlay_managers::saved::{Object, ObjectStore, Revision, SaveError, StoreFuture};
use overlay_primitives::{diagnostic::Message, ownership::Owned, secret::Secret as Key};
use parking_lot::Mutex;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::{
    admission::Admission,
    join_secret::{OBJECT_NAME, ensure_lease},
    lease_annotations::Annotation,
};
use crate::kube_api::{
    ownership::{
        FIELD_MANAGER, StateEvidence, StateSecret, add_secret_label, has_secret_label, occupied,
    },
    request::{RequestError, admission_remedy, send},
};

/// The name of the head. The chunks have a number as a suffix. The chart's Role lists all names.
const HEAD_NAME: &str = "overlay-state";
const DATA_KEY: &str = "state";
/// The head's data key that holds the key of the intent log.
const INTENT_LOG_KEY: &str = "intent-log-key";
/// The leader commits nothing during a read, so the timeout is short.
const READ_TIMEOUT: Duration = Duration::from_secs(5);
/// The API server gives admission webhooks up to 34 seconds, and then reports the cause.
const WRITE_TIMEOUT: Duration = Duration::from_secs(40);
/// One snapshot needs the owners for several Secrets.
const OWNER_CACHE_TIME: Duration = Duration::from_secs(10);

pub struct StateSecrets {
    /// Returns the client with the managers' token, if this Node has that token.
    connect: Box<dyn Fn() -> anyhow::Result<Option<Client>> + Send + Sync>,
    owners: Mutex<Option<(Vec<OwnerReference>, Instant)>>,
    /// The Secrets whose revisions this store has returned for a write.
    proofs: Mutex<BTreeMap<Object, Owned<StateSecret>>>,
    /// The chunks that the head listed when it was last read.
    listed: Mutex<Vec<Object>>,
    /// The key of the intent log, from the last read of the head. Each write of the head stores it.
    intent_log_key: Mutex<Key>,
    lease_lock: Arc<tokio::sync::Mutex<()>>,
}

fn name_of(object: Object) -> String {
    match object {
        Object::Head => HEAD_NAME.into(),
        Object::Chunk(number) => format!("{HEAD_NAME}-{number}"),
    }
}

fn unavailable(reason: &dyn fmt::Display) -> SaveError {
    let message = format!("cannot access the saved cluster state in the Kubernetes API ({reason})");
    SaveError::Unavailable(
        Message::from(message)
            .with_remedy("check the API server and the ovl-manager pod on the leader's Node"),
    )
}

fn denied(reason: &str) -> SaveError {
    let message = format!("cannot save the cluster state in Kubernetes ({reason})");
    SaveError::Denied(Message::from(message).with_remedy(
        "apply the whole chart or manifest of this release, and allow its namespace three more Secrets",
    ))
}

fn save_error(error: &RequestError) -> SaveError {
    match error.is_forbidden {
        true => denied(&error.reason),
        false => unavailable(&error.reason),
    }
}

/// Returns `None` if the object does not exist.
async fn request<T>(read: impl Future<Output = kube::Result<T>>) -> Result<Option<T>, SaveError> {
    send(READ_TIMEOUT, read).await.map_err(|it| save_error(&it))
}

/// Returns the key of the intent log. A head of release 0.7 has none, and a webhook may prevent its addition,
/// so the key is then derived from the head, which contains the key of the snapshot.
fn intent_log_key(stored: Option<&ByteString>, head: &[u8]) -> Option<Key> {
    let stored = stored.and_then(|it| it.0.as_slice().try_into().ok());
    stored.map(Key::new).or_else(|| {
        let has_secret = Head::decode(head).is_ok_and(|it| it.snapshot.is_some());
        has_secret.then(|| Annotation::IntentLog.derive_key(head))
    })
}

impl StateSecrets {
    pub fn new(admission: Arc<Admission>) -> Self {
        Self {
            lease_lock: admission.lease_lock.clone(),
            intent_log_key: Mutex::new(Key::random(&mut rand::rng())),
            connect: Box::new(move || admission.manager_token.client()),
            owners: Mutex::default(),
            proofs: Mutex::default(),
            listed: Mutex::default(),
        }
    }

    fn client(&self) -> Result<Client, SaveError> {
        let client = (self.connect)();
        let client = client.map_err(|error| unavailable(&format_args!("{error:#}")))?;
        client.ok_or_else(|| unavailable(&"this Node does not have the managers' token"))
    }

    fn secrets(&self) -> Result<Api<Secret>, SaveError> {
        self.client().map(Api::default_namespaced)
    }

    /// Returns `None` if the object does not exist, or if its revision has changed.
    async fn send_write<T>(
        &self,
        write: impl Future<Output = kube::Result<T>>,
    ) -> Result<Option<T>, SaveError> {
        let error = match send(WRITE_TIMEOUT, write).await {
            Ok(written) => return Ok(written),
            Err(error) if error.is_admission_refusal => error,
            Err(error) => return Err(save_error(&error)),
        };
        let text = format!(
            "Kubernetes refuses to save the cluster state ({})",
            error.reason
        );
        let remedy = admission_remedy(Some(self.client()?.default_namespace()));
        let message = Message::from(text).with_remedy(remedy);
        Err(match error.is_forbidden {
            true => SaveError::Denied(message),
            false => SaveError::Unavailable(message),
        })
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

    /// Records whether the Secret is the overlay's.
    fn check(
        &self,
        object: Object,
        metadata: ObjectMeta,
        content: Option<&[u8]>,
    ) -> Option<Owned<StateSecret>> {
        if let (Object::Head, Some(content)) = (object, content) {
            let snapshot = Head::decode(content).ok().and_then(|it| it.snapshot);
            let chunks = snapshot.iter().flat_map(|it| it.chunks());
            *self.listed.lock() = chunks.map(Object::Chunk).collect();
        }
        let is_listed = self.listed.lock().contains(&object);
        let evidence = StateEvidence { content, is_listed };
        let proof = Owned::check(StateSecret(metadata), evidence).ok();
        match &proof {
            Some(proof) => self.proofs.lock().insert(object, proof.clone()),
            None => self.proofs.lock().remove(&object),
        };
        proof
    }

    /// Returns `None` if the Secret does not exist, and fails if it is foreign.
    async fn find(&self, object: Object) -> Result<Option<Owned<StateSecret>>, SaveError> {
        let name = name_of(object);
        let Some(found) = request(self.secrets()?.get_metadata(&name)).await? else {
            return Ok(None);
        };
        if self.check(object, found.metadata, None).is_none() {
            self.read(object).await?;
        }
        let proof = self.proofs.lock().get(&object).cloned();
        let foreign = occupied("Secret", self.client()?.default_namespace(), &name);
        proof.map(Some).ok_or(SaveError::Denied(foreign))
    }

    /// RBAC can restrict a server-side apply to a name, unlike a POST request. `existing` is `None`
    /// for a new Secret.
    async fn set_owners(
        &self,
        object: Object,
        existing: Option<&Owned<StateSecret>>,
        owners: Vec<OwnerReference>,
    ) -> Result<Owned<StateSecret>, SaveError> {
        let name = name_of(object);
        let mut metadata = ObjectMeta {
            name: Some(name.clone()),
            uid: existing.and_then(|it| it.0.uid.clone()),
            resource_version: existing.and_then(|it| it.0.resource_version.clone()),
            owner_references: Some(owners),
            ..ObjectMeta::default()
        };
        add_secret_label(&mut metadata);
        let patch = Patch::Apply(Secret {
            metadata,
            ..Secret::default()
        });
        let parameters = PatchParams::apply(FIELD_MANAGER).force();
        let secrets = self.secrets()?;
        let applied = secrets.patch_metadata(&name, &parameters, &patch);
        let applied = self.send_write(applied).await?;
        let proof = applied.and_then(|it| self.check(object, it.metadata, None));
        proof.ok_or(SaveError::Conflict)
    }

    async fn set_content(
        &self,
        secret: &Owned<StateSecret>,
        expected: &str,
        content: &[u8],
    ) -> Result<Revision, SaveError> {
        let name = secret.0.name.as_deref().unwrap_or_default();
        let mut data = BTreeMap::from([(DATA_KEY.into(), ByteString(content.into()))]);
        if name == HEAD_NAME {
            let key = self.intent_log_key.lock().expose().to_vec();
            data.insert(INTENT_LOG_KEY.into(), ByteString(key));
        }
        let patch = Patch::Merge(Secret {
            metadata: ObjectMeta {
                uid: secret.0.uid.clone(),
                resource_version: Some(expected.into()),
                ..ObjectMeta::default()
            },
            data: Some(data),
            ..Secret::default()
        });
        let parameters = PatchParams::default();
        let secrets = self.secrets()?;
        let patched = secrets.patch_metadata(name, &parameters, &patch);
        let patched = self.send_write(patched).await?;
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

    /// Also replaces the owners, which a deployment tool may have recreated.
    fn ensure(&self, object: Object) -> StoreFuture<'_, Revision> {
        Box::pin(async move {
            let owners = self.owners().await?;
            let is_marked = |it: &ObjectMeta| {
                has_secret_label(it) && it.owner_references.as_ref() == Some(&owners)
            };
            let secret = match self.find(object).await? {
                Some(found) if is_marked(&found.0) => found,
                found => self.set_owners(object, found.as_ref(), owners).await?,
            };
            secret.0.resource_version.clone().ok_or(SaveError::Conflict)
        })
    }

    /// Treats a foreign Secret as missing.
    fn read(&self, object: Object) -> StoreFuture<'_, Option<(Revision, Zeroizing<Vec<u8>>)>> {
        Box::pin(async move {
            let found = request(self.secrets()?.get(&name_of(object))).await?;
            Ok(found.and_then(|secret| {
                let mut data = secret.data.unwrap_or_default();
                let content = Zeroizing::new(data.remove(DATA_KEY).unwrap_or_default().0);
                let proof = self.check(object, secret.metadata, Some(content.as_slice()))?;
                if object == Object::Head
                    && let Some(key) = intent_log_key(data.get(INTENT_LOG_KEY), &content)
                {
                    *self.intent_log_key.lock() = key;
                }
                Some((proof.0.resource_version.clone()?, content))
            }))
        })
    }

    fn write<'a>(
        &'a self,
        object: Object,
        expected: &'a str,
        content: &'a [u8],
    ) -> StoreFuture<'a, Revision> {
        Box::pin(async move {
            let known = self.proofs.lock().get(&object).cloned();
            let secret = match known {
                Some(known) => known,
                None => self.find(object).await?.ok_or(SaveError::Conflict)?,
            };
            self.set_content(&secret, expected, content).await
        })
    }

    /// The revision is the annotation itself, because each renewal changes that of the Lease.
    fn read_intent_log(&self) -> StoreFuture<'_, (Revision, Vec<u8>)> {
        Box::pin(async move {
            let leases = Api::<Lease>::default_namespaced(self.client()?);
            let lease = request(leases.get(OBJECT_NAME)).await?.unwrap_or_default();
            let content = Annotation::IntentLog.open(&lease, &self.intent_log_key.lock());
            let revision = Annotation::IntentLog.text(&lease).to_owned();
            Ok((revision, content.unwrap_or_default().to_vec()))
        })
    }

    fn write_intent_log<'a>(&'a self, expected: &'a str, content: &'a [u8]) -> StoreFuture<'a, ()> {
        Box::pin(async move {
            let (client, key) = (self.client()?, self.intent_log_key.lock().clone());
            let _writing = self.lease_lock.lock().await;
            let lease = ensure_lease(&client).await;
            let mut lease = lease.map_err(|error| unavailable(&error))?.into_inner().0;
            if Annotation::IntentLog.text(&lease) != expected {
                return Err(SaveError::Conflict);
            }
            if content.is_empty() {
                Annotation::IntentLog.remove(&mut lease);
            } else {
                let sealed = Annotation::IntentLog.set(&mut lease, &key, content);
                sealed.map_err(|error| unavailable(&error))?;
            }
            let (leases, parameters) = (
                Api::<Lease>::default_namespaced(client),
                PostParams::default(),
            );
            let written = leases.replace(OBJECT_NAME, &parameters, &lease);
            let written = self.send_write(written).await?;
            written.map(drop).ok_or(SaveError::Conflict)
        })
    }
}

impl fmt::Debug for StateSecrets {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("StateSecrets").finish_non_exhaustive()
    }
}

#[cfg(test)]
mod tests {
    use overlay_cluster::replicated::{
        backup::BackupKey,
        saved::{CHUNK_LEN, Snapshot},
        view::ViewVersion,
    };
    use serde_json::{Value, json};

    use super::*;
    use crate::fake_api::FakeApi;

    /// Returns a store whose Secret for the head has the additional metadata `marks`, and `content`.
    fn start(mut marks: Value, content: Option<&[u8]>) -> (FakeApi, StateSecrets) {
        marks["name"] = HEAD_NAME.into();
        marks["uid"] = "1-2".into();
        marks["resourceVersion"] = "7".into();
        let data = content.map(|it| json!({DATA_KEY: ByteString(it.into())}));
        start_with([json!({"metadata": marks, "data": data})])
    }

    fn start_with(secrets: impl IntoIterator<Item = Value>) -> (FakeApi, StateSecrets) {
        let settings = json!({"metadata": {"name": OBJECT_NAME, "uid": "3-4"}});
        let secrets = secrets.into_iter().map(|it| ("secrets", it));
        let server = FakeApi::new(secrets.chain([("configmaps", settings)]));
        let client = server.client();
        let store = StateSecrets {
            lease_lock: Arc::default(),
            intent_log_key: Mutex::new(Key::random(&mut rand::rng())),
            connect: Box::new(move || Ok(Some(client.clone()))),
            owners: Mutex::default(),
            proofs: Mutex::default(),
            listed: Mutex::default(),
        };
        (server, store)
    }

    fn owned_by(name: &str) -> Value {
        json!({"ownerReferences": [{"apiVersion": "v1", "kind": "ConfigMap", "name": name, "uid": "3-4"}]})
    }

    #[tokio::test]
    async fn foreign_secret_is_neither_adopted_nor_overwritten() {
        for (marks, content) in [
            (json!({}), None),
            (
                json!({"managedFields": [{"manager": "terraform"}]}),
                Some(&b"{}"[..]),
            ),
            (owned_by("overlay-2"), None),
        ] {
            let (server, store) = start(marks, content);
            assert!(store.read(Object::Head).await.unwrap().is_none());
            for result in [
                store.ensure(Object::Head).await,
                store.write(Object::Head, "7", b"x").await,
            ] {
                let error = result.unwrap_err();
                assert!(
                    matches!(&error, SaveError::Denied(it) if it.remedy().contains("another name"))
                );
            }
            assert_eq!(server.writes(), []);
        }
    }

    fn head(snapshot: Option<Snapshot>) -> Zeroizing<Vec<u8>> {
        let head = Head {
            cluster: "ab".repeat(16).parse().unwrap(),
            version: ViewVersion {
                incarnation: 0,
                revision: 0,
            },
            nonce: 0,
            snapshot,
            journal: Vec::new(),
        };
        head.encode()
    }

    #[tokio::test]
    async fn restored_head_proves_only_the_chunks_that_it_lists() {
        let head = head(Some(Snapshot {
            is_in_second_bank: false,
            len: CHUNK_LEN as u32 + 1,
            key: BackupKey::generate(&mut rand::rng()),
        }));
        let secret = |object, content: &[u8]| {
            let metadata = json!({"name": name_of(object), "resourceVersion": "7"});
            json!({"metadata": metadata, "data": {DATA_KEY: ByteString(content.into())}})
        };
        let chunks = [0, 1, 2].map(|it| secret(Object::Chunk(it), b"ciphertext"));
        let (_server, store) = start_with(chunks.into_iter().chain([secret(Object::Head, &head)]));
        store.read(Object::Head).await.unwrap().unwrap();
        for (number, is_ours) in [(0, true), (1, true), (2, false)] {
            let found = store.read(Object::Chunk(number)).await.unwrap();
            assert_eq!(found.is_some(), is_ours, "chunk {number}");
        }
    }

    #[tokio::test]
    async fn head_of_release_0_7_keeps_its_derived_intent_log_key_when_it_changes() {
        let old = head(Some(Snapshot {
            is_in_second_bank: false,
            len: 1,
            key: BackupKey::generate(&mut rand::rng()),
        }));
        let (server, store) = start(json!({}), Some(old.as_slice()));
        store.read(Object::Head).await.unwrap();
        store.write(Object::Head, "7", b"new").await.unwrap();
        let written: Secret = serde_json::from_value(server.writes().remove(0).1).unwrap();
        let stored = intent_log_key(written.data.unwrap().get(INTENT_LOG_KEY), b"new");
        assert!(stored.is_some() && stored == intent_log_key(None, &old));
        assert_eq!(intent_log_key(None, &head(None)), None);
    }

    #[tokio::test]
    async fn each_mark_of_release_0_7_permits_a_conditional_write() {
        let head = head(None);
        for (marks, content) in [
            (owned_by(OBJECT_NAME), None),
            (
                json!({"managedFields": [{"manager": "overlay-agent"}]}),
                None,
            ),
            (json!({}), Some(head.as_slice())),
        ] {
            let (server, store) = start(marks, content);
            store.write(Object::Head, "7", b"x").await.unwrap();
            let (_, written) = server.writes().remove(0);
            assert_eq!(
                written["metadata"],
                json!({"uid": "1-2", "resourceVersion": "7"})
            );
        }
    }
}
