//! Reads and writes the Secret that holds the join token, and the Lease that selects the Secret's
//! writer.
//!
//! The manifest creates both objects empty, so agents need no permission to create objects. All
//! agents can read them, but writing requires the managers' token.

use std::{
    net::SocketAddr,
    time::{Duration, Instant},
};

use anyhow::Result;
use k8s_openapi::{
    ByteString,
    api::{
        coordination::v1::{Lease, LeaseSpec},
        core::v1::Secret,
    },
    apimachinery::pkg::apis::meta::v1::MicroTime,
    jiff::Timestamp,
};
use kube::{Api, Client, Resource, api::PostParams, core::NamespaceResourceScope};
use overlay_core::diagnostic::ProblemCode;
use serde::de::DeserializeOwned;

use super::{Controller, api_request, problem_error};
use crate::api::{SecretText, status::Severity};

/// The name of both the Secret and the Lease, in the agents' namespace.
const OBJECT_NAME: &str = "overlay";
/// The Lease expires if its holder does not renew it within this time.
pub const LEASE_DURATION: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct JoinSecret {
    pub cluster: String,
    /// The join token for workers.
    pub token: SecretText,
    pub managers: Vec<SocketAddr>,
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
    fn observe(&mut self, lease: &Lease) -> LeaseHolder {
        let version = lease.metadata.resource_version.clone();
        let before = self.0.take_if(|(known, _)| *known != version);
        let (_, since) = self.0.get_or_insert((version, Instant::now()));
        let renewed = lease.spec.as_ref().and_then(|it| it.renew_time.as_ref());
        match (before, since.elapsed() > LEASE_DURATION) {
            (Some(_), _) => LeaseHolder::Alive,
            (None, true) => LeaseHolder::Expired(renewed.map(|it| it.0)),
            (None, false) => LeaseHolder::Unknown,
        }
    }
}

impl JoinSecret {
    fn from_secret(secret: &Secret) -> Option<Self> {
        let field = |name| str::from_utf8(&secret.data.as_ref()?.get(name)?.0).ok();
        let managers = field("managers")?
            .split(',')
            .filter_map(|it| it.parse().ok());
        Some(Self {
            cluster: field("cluster")?.into(),
            token: field("token")?.to_owned().into(),
            managers: managers.collect(),
        })
    }
}

impl Controller {
    /// Reads the join Secret. Returns `None` while it is empty, which means that no cluster has
    /// been created yet.
    pub(super) async fn read_join_secret(&self) -> Result<Option<JoinSecret>> {
        Ok(JoinSecret::from_secret(
            &self.get_overlay_object::<Secret>(&self.client).await?.1,
        ))
    }

    /// Writes `desired` to the Secret, unless the Secret belongs to another cluster. Returns the
    /// Secret's resulting content, or `None` if a concurrent write conflicted.
    pub(super) async fn write_join_secret(
        &self,
        desired: &JoinSecret,
    ) -> Result<Option<JoinSecret>> {
        let (api, mut secret) = self
            .get_overlay_object::<Secret>(&self.manager_client()?.client)
            .await?;
        let found = JoinSecret::from_secret(&secret);
        if found
            .as_ref()
            .is_some_and(|it| it == desired || it.cluster != desired.cluster)
        {
            return Ok(found);
        }
        let managers = Vec::from_iter(desired.managers.iter().map(ToString::to_string));
        let fields = [
            ("cluster", desired.cluster.as_str()),
            ("token", desired.token.expose()),
            ("managers", &managers.join(",")),
        ];
        let fields = fields.map(|(name, text)| (name.to_owned(), ByteString(text.into())));
        secret.data = Some(fields.into());
        let written =
            api_request(api.replace(OBJECT_NAME, &PostParams::default(), &secret)).await?;
        Ok(written.as_ref().and_then(JoinSecret::from_secret))
    }

    /// Empties the Secret if its content still equals `stale`.
    pub(super) async fn clear_join_secret(&self, stale: &JoinSecret) -> Result<()> {
        let (api, mut secret) = self
            .get_overlay_object::<Secret>(&self.manager_client()?.client)
            .await?;
        if JoinSecret::from_secret(&secret).as_ref() == Some(stale) {
            secret.data = None;
            api_request(api.replace(OBJECT_NAME, &PostParams::default(), &secret)).await?;
        }
        Ok(())
    }

    pub(super) async fn lease_holder(&self, observer: &mut LeaseObserver) -> Result<LeaseHolder> {
        Ok(observer.observe(&self.get_overlay_object::<Lease>(&self.client).await?.1))
    }

    /// Acquires the Lease unless another Node holds it. Returns whether this host holds it
    /// afterward.
    pub(super) async fn try_acquire_lease(&self, observer: &mut LeaseObserver) -> Result<bool> {
        let (api, lease) = self
            .get_overlay_object::<Lease>(&self.manager_client()?.client)
            .await?;
        let is_expired = matches!(observer.observe(&lease), LeaseHolder::Expired(_));
        let holder = lease
            .spec
            .as_ref()
            .and_then(|it| it.holder_identity.as_ref());
        let is_free = holder.is_none_or(|it| *it == self.node_name) || is_expired;
        Ok(is_free && self.write_lease(&api, lease).await?)
    }

    /// Renews the Lease on behalf of the leader. Holding the Lease prevents another Node from
    /// creating a second cluster if the Secret is emptied.
    pub(super) async fn renew_lease(&self) -> Result<()> {
        let (api, lease) = self
            .get_overlay_object(&self.manager_client()?.client)
            .await?;
        self.write_lease(&api, lease).await.map(drop)
    }

    async fn write_lease(&self, api: &Api<Lease>, mut lease: Lease) -> Result<bool> {
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.node_name.clone()),
            lease_duration_seconds: LEASE_DURATION.as_secs().try_into().ok(),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        let written = api_request(api.replace(OBJECT_NAME, &PostParams::default(), &lease)).await?;
        Ok(written.is_some())
    }

    async fn get_overlay_object<K>(&self, client: &Client) -> Result<(Api<K>, K)>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::<K>::default_namespaced(client.clone());
        let object = api_request(api.get(OBJECT_NAME)).await?.ok_or_else(|| {
            let (kind, namespace) = (K::kind(&()), self.client.default_namespace());
            let message =
                format!("{kind} {namespace}/{OBJECT_NAME} does not exist, so no node can join");
            problem_error(
                Severity::Error,
                ProblemCode::KUBERNETES_OBJECT_MISSING,
                &message,
                "run `kubectl apply -f overlay.yaml`",
            )
        })?;
        Ok((api, object))
    }
}
