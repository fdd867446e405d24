//! Reads and writes the Secret that holds the join token, and the Lease that selects the Secret's
//! writer.
//!
//! All agents can read both objects, but writing requires the managers' token. A writer creates a
//! missing object: Argo CD never applies a Lease, and deployment tools may delete the Secret.
//!
//! While an admission webhook refuses or delays the Secret's new content, the Lease has a copy of that
//! content. Its key is derived from the old content, so only the Secret's readers can use it.
//!
//! The chart still contains the empty Secret, so that uninstalling deletes the join token.

use std::{fmt::Debug, sync::Arc, time::Duration};

use anyhow::Result;
use k8s_openapi::{
    ByteString,
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::{ConfigMap, Secret},
    },
    apimachinery::pkg::apis::meta::v1::{MicroTime, OwnerReference},
    jiff::Timestamp,
};
use kube::{
    Api, Client, Resource,
    api::{Patch, PatchParams, PostParams},
    core::NamespaceResourceScope,
};
use overlay_api::SecretText;
use overlay_config::HostPort;
use overlay_primitives::{
    diagnostic::{ProblemCode, REMEDY},
    ownership::Owned,
    secret::Secret as Key,
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::json;
use tokio::time::Instant;
use zeroize::Zeroizing;

use super::lease_annotations::Annotation;
use crate::{
    API_TIMEOUT, api_request,
    context::Context,
    kube_api::{
        informer::{Consistency, Informer},
        ownership::{
            FIELD_MANAGER, JoinSecretObject, LeaseObject, add_secret_label, occupied_error,
        },
        request::{admission_remedy, send},
        selector::Selector,
    },
    problem_error,
};

/// The name of both the Secret and the Lease, in the agents' namespace.
pub(crate) const OBJECT_NAME: &str = "overlay";
/// The overlay's keys in the Secret.
const KEYS: [&str; 4] = ["cluster", "incarnation", "token", "managers"];
/// The Lease expires if its holder does not renew it within this time.
pub const LEASE_DURATION: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinSecret {
    pub cluster: String,
    /// The incarnation of the managers' state. Release 0.6 omits it.
    pub incarnation: u32,
    /// The join token for workers.
    pub token: SecretText,
    /// The managers' advertised addresses, followed by their public addresses and DNS names. Each has
    /// a port. Release 0.5 skips the names.
    pub managers: Vec<HostPort>,
}

/// Detects expiry of the Lease by recording when this host first saw its current resource version.
/// This avoids relying on other hosts' clocks.
#[derive(Debug, Default)]
pub struct LeaseObserver(Option<(Option<String>, Instant)>);

/// The liveness of the Lease's holder, as observed by this host.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LeaseHolder {
    Unknown,
    /// The holder has renewed the Lease since the previous observation.
    Alive,
    /// The Lease has not changed for [`LEASE_DURATION`]. Holds the Lease's last renewal time, if
    /// any.
    Expired(Option<Timestamp>),
}

impl LeaseObserver {
    /// `lease` is `None` if the Lease does not exist.
    fn observe(&mut self, lease: Option<&Lease>) -> LeaseHolder {
        let version = lease.and_then(|it| it.metadata.resource_version.clone());
        let before = self.0.take_if(|(known, _)| *known != version);
        let (_, since) = self.0.get_or_insert((version, Instant::now()));
        let renewed = lease.and_then(|it| Some(it.spec.as_ref()?.renew_time.as_ref()?.0));
        if before.is_some() && renewed.is_some() {
            LeaseHolder::Alive
        } else if since.elapsed() > LEASE_DURATION {
            LeaseHolder::Expired(renewed)
        } else {
            LeaseHolder::Unknown
        }
    }
}

impl JoinSecret {
    /// Returns whether a leader that would publish `desired` must leave this content in place.
    pub fn overrules(&self, desired: &Self) -> bool {
        self.cluster != desired.cluster || self.incarnation > desired.incarnation
    }

    /// Returns the values of [`KEYS`].
    fn values(&self) -> Zeroizing<[String; 4]> {
        let managers = Vec::from_iter(self.managers.iter().map(ToString::to_string));
        Zeroizing::new([
            self.cluster.clone(),
            self.incarnation.to_string(),
            self.token.expose().to_owned(),
            managers.join(","),
        ])
    }

    fn to_lines(&self) -> Zeroizing<String> {
        Zeroizing::new(self.values().join("\n"))
    }

    /// Any change of the Secret changes this key, and thereby invalidates the copy in the Lease.
    fn copy_key(&self) -> Key {
        Annotation::JoinSecret.derive_key(self.to_lines().as_bytes())
    }

    /// Returns the content that replaces this one, if `lease` has a copy of it.
    fn successor(&self, lease: &Lease) -> Option<Self> {
        let content = Annotation::JoinSecret.open(lease, &self.copy_key())?;
        let lines = str::from_utf8(&content).ok()?;
        let field = |name: &str| {
            lines
                .split('\n')
                .nth(KEYS.iter().position(|it| *it == name)?)
        };
        Self::from_fields(field).filter(|it| it.cluster == self.cluster)
    }

    fn from_secret(secret: &Secret) -> Option<Self> {
        Self::from_fields(|name| str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok())
    }

    fn from_fields<'a>(field: impl Fn(&str) -> Option<&'a str>) -> Option<Self> {
        let managers = field("managers")?
            .split(',')
            .filter_map(|it| it.parse().ok());
        Some(Self {
            cluster: field("cluster")?.into(),
            incarnation: field("incarnation")
                .and_then(|it| it.parse().ok())
                .unwrap_or_default(),
            token: field("token")?.to_owned().into(),
            managers: managers.collect(),
        })
    }
}

/// Reads and writes the join Secret and its Lease.
pub(crate) struct JoinSecretStore {
    pub(crate) context: Arc<Context>,
}

impl JoinSecretStore {
    /// Like [`Self::read_stored_secret`], but prefers the newer copy in the Lease.
    pub(crate) async fn read_join_secret(&self, from: Consistency) -> Result<Option<JoinSecret>> {
        let Some(stored) = self.read_stored_secret(from).await? else {
            return Ok(None);
        };
        let lease = get::<Lease>(&self.context.client, from).await?;
        let successor = lease.and_then(|it| stored.successor(&it));
        Ok(Some(successor.unwrap_or(stored)))
    }

    /// Reads the join Secret. Returns `None` if it is empty or missing, and fails if it is foreign.
    pub(crate) async fn read_stored_secret(&self, from: Consistency) -> Result<Option<JoinSecret>> {
        let secret = get_secret(&self.context.client, from).await?;
        Ok(secret.and_then(|it| JoinSecret::from_secret(&it.0)))
    }

    /// Watches the cluster ID and the incarnation in the Secret.
    pub(crate) fn watch_incarnation(&self) -> Informer<(String, u32)> {
        let secrets = Api::<Secret>::default_namespaced(self.context.client.clone());
        Informer::start(secrets, Selector::named(OBJECT_NAME), |it| {
            JoinSecret::from_secret(&it).map(|it| (it.cluster, it.incarnation))
        })
    }

    /// Fails unless the managers' token may publish a join token. An empty Secret provides no key for a
    /// copy in the Lease.
    pub(crate) async fn check_writable(&self) -> Result<()> {
        let client = self.context.manager_client()?.client;
        let dry_run = PostParams {
            dry_run: true,
            ..PostParams::default()
        };
        let (secret, lease) = (ensure_secret(&client).await?, ensure_lease(&client).await?);
        if JoinSecret::from_secret(&secret.0).is_none() {
            replace(&client, &dry_run, &secret.0).await?;
        }
        replace(&client, &dry_run, &lease.0).await.map(drop)
    }

    /// Returns the Lease's revision, and whether the Lease has a copy of the join Secret.
    pub(crate) async fn lease_revision(&self) -> Result<(Option<String>, bool)> {
        let client = self.context.manager_client()?.client;
        let lease = get::<Lease>(&client, Consistency::Latest)
            .await?
            .unwrap_or_default();
        let has_copy = !Annotation::JoinSecret.text(&lease).is_empty();
        Ok((lease.metadata.resource_version, has_copy))
    }

    pub(crate) async fn join_secret_creation_time(&self) -> Result<Option<Timestamp>> {
        let secret = get::<Secret>(&self.context.client, Consistency::Latest).await?;
        Ok(secret.and_then(|it| Some(it.metadata.creation_timestamp?.0)))
    }

    /// Writes `desired` to the Secret, unless its content [overrules](JoinSecret::overrules) that.
    /// Returns the Secret's resulting content, or `None` if a concurrent write conflicted.
    pub(crate) async fn write_join_secret(
        &self,
        desired: &JoinSecret,
    ) -> Result<Option<JoinSecret>> {
        self.as_writer(|client| publish(client, desired)).await
    }

    /// Empties the Secret if its content still equals `stale`.
    pub(crate) async fn clear_join_secret(&self, stale: &JoinSecret) -> Result<()> {
        self.as_writer(|client| async move {
            let secret = ensure_secret(&client).await?;
            if JoinSecret::from_secret(&secret.0).as_ref() == Some(stale) {
                replace_secret(client, secret, None).await?;
            }
            Ok(())
        })
        .await
    }

    pub(crate) async fn lease_holder(
        &self,
        observer: &mut LeaseObserver,
        from: Consistency,
    ) -> Result<LeaseHolder> {
        Ok(observer.observe(get::<Lease>(&self.context.client, from).await?.as_ref()))
    }

    /// Acquires the Lease unless another Node holds it. Returns whether this host holds it
    /// afterward.
    pub(crate) async fn try_acquire_lease(&self, observer: &mut LeaseObserver) -> Result<bool> {
        self.as_writer(|client| async move {
            let lease = ensure_lease(&client).await?;
            let is_expired = matches!(observer.observe(Some(&lease.0)), LeaseHolder::Expired(_));
            let holder = lease
                .0
                .spec
                .as_ref()
                .and_then(|it| it.holder_identity.as_ref());
            let is_free = holder.is_none_or(|it| *it == self.context.node_name) || is_expired;
            Ok(is_free && self.write_lease(client, lease.into_inner()).await?)
        })
        .await
    }

    /// Renews the Lease, which shows the other agents that the cluster has a leader. If the Secret's
    /// content `stored` is not `desired`, the Lease gets a copy of `desired`, provided that it already
    /// has a copy or that `is_overdue` is set.
    ///
    /// Returns the copy that [overrules](JoinSecret::overrules) `desired`, if that prevents the renewal.
    pub(crate) async fn renew_lease(
        &self,
        stored: Option<&JoinSecret>,
        desired: &JoinSecret,
        is_overdue: bool,
    ) -> Result<Option<JoinSecret>> {
        let _writing = self.context.admission.lease_lock.lock().await;
        self.as_writer(|client| async move {
            let mut lease = ensure_lease(&client).await?.into_inner();
            let copy = stored.and_then(|it| it.successor(&lease.0));
            if copy.as_ref().is_some_and(|it| it.overrules(desired)) {
                return Ok(copy);
            }
            match stored.filter(|it| *it != desired && (is_overdue || copy.is_some())) {
                Some(stored) => {
                    let (key, content) = (stored.copy_key(), desired.to_lines());
                    Annotation::JoinSecret.set(&mut lease.0, &key, content.as_bytes())?;
                }
                None => Annotation::JoinSecret.remove(&mut lease.0),
            }
            self.write_lease(client, lease).await.map(|_| None)
        })
        .await
    }

    async fn write_lease(
        &self,
        client: Client,
        LeaseObject(mut lease): LeaseObject,
    ) -> Result<bool> {
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.context.node_name.clone()),
            lease_duration_seconds: LEASE_DURATION.as_secs().try_into().ok(),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        let written = replace(&client, &PostParams::default(), &lease).await?;
        Ok(written.is_some())
    }

    /// Runs `write` with the managers' token. Without that token, it tries the agents' token, which
    /// the manifest of release 0.4 allows to update both objects.
    async fn as_writer<R, F>(&self, write: impl FnOnce(Client) -> F) -> Result<R>
    where
        F: Future<Output = Result<R>>,
    {
        match self.context.manager_client() {
            Ok(manager) => write(manager.client).await,
            Err(no_token) => write(self.context.client.clone()).await.or(Err(no_token)),
        }
    }
}

async fn publish(client: Client, desired: &JoinSecret) -> Result<Option<JoinSecret>> {
    let secret = ensure_secret(&client).await?;
    let found = JoinSecret::from_secret(&secret.0);
    if found
        .as_ref()
        .is_some_and(|it| it == desired || it.overrules(desired))
    {
        return Ok(found);
    }
    let written = replace_secret(client, secret, Some(desired)).await?;
    Ok(written.as_ref().and_then(JoinSecret::from_secret))
}

/// Sets or removes the overlay's keys, unless the Secret has changed since it was read.
async fn replace_secret(
    client: Client,
    secret: Owned<JoinSecretObject>,
    content: Option<&JoinSecret>,
) -> Result<Option<Secret>> {
    let JoinSecretObject(mut secret) = secret.into_inner();
    // Without the overlay's keys, the keys that an administrator has added would look foreign.
    add_secret_label(&mut secret.metadata);
    let data = secret.data.get_or_insert_default();
    data.retain(|key, _| !KEYS.contains(&key.as_str()));
    if let Some(content) = content {
        let values = content.values();
        let values = values.iter().map(|it| ByteString(it.as_bytes().into()));
        data.extend(KEYS.map(str::to_owned).into_iter().zip(values));
    }
    replace(&client, &PostParams::default(), &secret).await
}

async fn get_secret(client: &Client, from: Consistency) -> Result<Option<Owned<JoinSecretObject>>> {
    let found = get(client, from).await?;
    found.map(|it| check_secret(client, it)).transpose()
}

fn check_secret(client: &Client, secret: Secret) -> Result<Owned<JoinSecretObject>> {
    let checked = Owned::check(JoinSecretObject(secret), ());
    checked.map_err(|_| occupied_error("Secret", client.default_namespace()))
}

async fn ensure_secret(client: &Client) -> Result<Owned<JoinSecretObject>> {
    match get_secret(client, Consistency::Latest).await? {
        Some(secret) => Ok(secret),
        None => check_secret(client, create(client, None).await?),
    }
}

/// Returns the owner of a new Lease, through which uninstalling the overlay deletes the Lease too.
///
/// Kubernetes deletes the Lease with the Secret. If a webhook then refuses a new Secret, the ConfigMap
/// becomes the owner, because the members need the intent log to get more addresses.
async fn lease_owner(client: &Client) -> Result<Option<OwnerReference>> {
    if let Some(secret) = get_secret(client, Consistency::Latest).await? {
        return Ok(secret.0.owner_ref(&()));
    }
    match create(client, None).await {
        Ok(secret) => Ok(check_secret(client, secret)?.0.owner_ref(&())),
        Err(error) => match get::<ConfigMap>(client, Consistency::Latest).await {
            Ok(Some(settings)) => Ok(settings.owner_ref(&())),
            _ => Err(error),
        },
    }
}

pub(super) async fn ensure_lease(client: &Client) -> Result<Owned<LeaseObject>> {
    let lease = match get(client, Consistency::Latest).await? {
        Some(lease) => lease,
        None => create(client, lease_owner(client).await?).await?,
    };
    let checked = Owned::check(LeaseObject(lease), ());
    checked.map_err(|_| occupied_error("Lease", client.default_namespace()))
}

async fn get<K>(client: &Client, from: Consistency) -> Result<Option<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let api = Api::<K>::default_namespaced(client.clone());
    api_request(api.get_with(OBJECT_NAME, &from.into())).await
}

/// Returns `None` if the object has changed since it was read.
async fn replace<K>(client: &Client, parameters: &PostParams, object: &K) -> Result<Option<K>>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Serialize
        + Debug,
{
    let api = Api::<K>::default_namespaced(client.clone());
    let written = send(API_TIMEOUT, api.replace(OBJECT_NAME, parameters, object)).await;
    written.map_err(|error| error.into_problem(Some(client.default_namespace())))
}

/// Creates an empty object, or returns the object that another agent has just created.
///
/// RBAC cannot restrict a POST request to one name. A server-side apply has the name in its URL, so
/// it needs the permission `create` only for that name.
async fn create<K>(client: &Client, owner: Option<OwnerReference>) -> Result<K>
where
    K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>
        + Clone
        + DeserializeOwned
        + Debug,
{
    let (kind, namespace) = (K::kind(&()), client.default_namespace());
    let mut empty = json!({
        "apiVersion": K::api_version(&()),
        "kind": kind,
        "metadata": {"name": OBJECT_NAME},
    });
    if let Some(owner) = owner {
        empty["metadata"]["ownerReferences"] = json!([owner]);
    }
    let api = Api::<K>::default_namespaced(client.clone());
    let (parameters, patch) = (PatchParams::apply(FIELD_MANAGER), Patch::Apply(empty));
    let failure = format!("failed to create the missing {kind} {namespace}/{OBJECT_NAME}");
    let code = ProblemCode::KUBERNETES_OBJECT_MISSING;
    let reason = match send(API_TIMEOUT, api.patch(OBJECT_NAME, &parameters, &patch)).await {
        Ok(Some(created)) => return Ok(created),
        Ok(None) => "another client modified it concurrently".to_owned(),
        Err(error) if error.is_admission_refusal => {
            let remedy = admission_remedy(Some(namespace));
            let text = format_args!("{failure}: {}{REMEDY}{remedy}", error.reason);
            return Err(problem_error(code, text));
        }
        Err(error) => error.reason,
    };
    Err(problem_error(code, format_args!("{failure}: {reason}")))
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::{ProblemError, fake_api::FakeApi};

    fn desired() -> JoinSecret {
        JoinSecret {
            cluster: "ab".repeat(16),
            incarnation: 1,
            token: "new".to_owned().into(),
            managers: Vec::new(),
        }
    }

    fn secret(kind: &str, data: &[(&str, &str)]) -> (&'static str, Value) {
        let data = data
            .iter()
            .map(|&(key, it)| (key.to_owned(), json!(ByteString(it.into()))));
        let metadata = json!({"name": OBJECT_NAME, "resourceVersion": "7"});
        let data = Value::from_iter(data);
        (
            "secrets",
            json!({"metadata": metadata, "type": kind, "data": data}),
        )
    }

    fn assert_occupied(error: anyhow::Error) {
        let ProblemError(problem) = error.downcast::<ProblemError>().unwrap();
        assert!(
            problem
                .message
                .contains("default/overlay, but other software")
        );
        assert!(problem.remedy.contains("another name"));
    }

    #[tokio::test]
    async fn foreign_secret_is_reported_and_not_overwritten() {
        let mut placeholder = secret("Opaque", &[]);
        placeholder.1["metadata"]["ownerReferences"] = json!([
            {"apiVersion": "example.com/v1", "kind": "Vault", "name": "a", "uid": "1", "controller": true}
        ]);
        for foreign in [
            secret("Opaque", &[("password", "x")]),
            secret("Opaque", &[("token", "x")]),
            secret("Opaque", &[("cluster", "shop"), ("managers", "ann")]),
            secret("example.com/empty", &[]),
            placeholder,
        ] {
            let server = FakeApi::new([foreign]);
            assert_occupied(publish(server.client(), &desired()).await.unwrap_err());
            assert_occupied(ensure_lease(&server.client()).await.unwrap_err());
            assert_eq!(server.writes(), []);
        }
    }

    #[tokio::test]
    async fn own_secret_of_any_release_is_written_and_keeps_added_keys() {
        let id = desired().cluster;
        let old = [
            ("cluster", &*id),
            ("token", "old"),
            ("managers", ""),
            ("note", "x"),
        ];
        for (data, keys) in [(&old[..0], 4), (&old[..3], 4), (&old[..], 5)] {
            let server = FakeApi::new([secret("Opaque", data)]);
            publish(server.client(), &desired()).await.unwrap();
            let (_, written) = server.writes().remove(0);
            assert_eq!(written["metadata"]["resourceVersion"], "7");
            assert_eq!(written["data"].as_object().unwrap().len(), keys);
        }
    }

    #[tokio::test]
    async fn cleared_secret_with_an_added_key_is_still_ours() {
        let id = desired().cluster;
        let data = [("cluster", &*id), ("managers", ""), ("note", "x")];
        let server = FakeApi::new([secret("Opaque", &data)]);
        let client = server.client();
        let found = ensure_secret(&client).await.unwrap();
        replace_secret(client.clone(), found, None).await.unwrap();
        let (_, written) = server.writes().remove(0);
        assert_eq!(written["data"].as_object().unwrap().len(), 1);
        check_secret(&client, serde_json::from_value(written).unwrap()).unwrap();
    }

    #[tokio::test]
    async fn leases_of_all_releases_are_recognized_and_others_are_reported() {
        let owner = |kind: &str| json!([{"apiVersion": "v1", "kind": kind, "name": OBJECT_NAME, "uid": "1"}]);
        let held = json!({"holderIdentity": "a", "leaseDurationSeconds": 40});
        let elected =
            json!({"holderIdentity": "a", "leaseDurationSeconds": 40, "leaseTransitions": 0});
        for (owners, spec, is_ours) in [
            (owner("Secret"), &held, true),
            (Value::Null, &held, true),
            (Value::Null, &Value::Null, true),
            (Value::Null, &elected, false),
            (Value::Null, &json!({"holderIdentity": "a"}), false),
            (owner("Node"), &held, false),
        ] {
            let metadata = json!({"name": OBJECT_NAME, "ownerReferences": owners});
            let server = FakeApi::new([("leases", json!({"metadata": metadata, "spec": spec}))]);
            let found = ensure_lease(&server.client()).await;
            assert_eq!(
                found.map_err(assert_occupied).is_ok(),
                is_ours,
                "{metadata} {spec}"
            );
            assert_eq!(server.writes(), []);
        }
    }

    #[test]
    fn copy_in_the_lease_replaces_only_the_content_for_which_it_was_written() {
        let content = |token: &str| JoinSecret {
            token: token.to_owned().into(),
            managers: vec!["192.0.2.1:7790".parse().unwrap()],
            ..desired()
        };
        let (old, new, mut lease) = (content("old"), content("new"), Lease::default());
        let set =
            Annotation::JoinSecret.set(&mut lease, &old.copy_key(), new.to_lines().as_bytes());
        set.unwrap();
        assert_eq!(old.successor(&lease), Some(new));
        assert_eq!(content("newer").successor(&lease), None);
    }

    #[test]
    fn only_a_renewal_shows_that_the_holder_is_alive() {
        let lease = |version: &str, spec: serde_json::Value| {
            let lease = json!({"metadata": {"resourceVersion": version}, "spec": spec});
            serde_json::from_value::<Lease>(lease).ok()
        };
        let renewed = json!({"renewTime": "2026-01-01T00:00:00.000000Z"});
        let mut observer = LeaseObserver::default();
        for (lease, expected) in [
            (lease("1", renewed.clone()), LeaseHolder::Unknown),
            (None, LeaseHolder::Unknown),
            (lease("2", json!({})), LeaseHolder::Unknown),
            (lease("3", renewed), LeaseHolder::Alive),
        ] {
            assert_eq!(observer.observe(lease.as_ref()), expected, "{lease:?}");
        }
    }
}
