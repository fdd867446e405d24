//! The Secret by which hosts join, and the Lease of who may write it. The manifest makes both empty, so that agents
//! need no right to create anything. All agents read both objects, and only the managers' token can write them.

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

use super::{Door, ask, trouble};
use crate::api::{SecretText, status::Severity};

/// Of both, in the namespace of the agents.
const NAME: &str = "overlay";
/// For how long a Lease holds that nobody renews.
pub const LEASE: Duration = Duration::from_secs(40);

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Invitation {
    pub cluster: String,
    /// That of workers.
    pub token: SecretText,
    pub managers: Vec<SocketAddr>,
}

/// A version of the Lease, and since when this host sees it. The clocks of others do not count.
#[derive(Debug, Default)]
pub struct SeenLease(Option<(Option<String>, Instant)>);

/// What is known of the Lease's holder.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Holder {
    Unknown,
    /// It has renewed the Lease since the last look.
    Alive,
    /// Since the time that it wrote last.
    Silent(Option<Timestamp>),
}

impl SeenLease {
    fn take(&mut self, lease: &Lease) -> Holder {
        let version = lease.metadata.resource_version.clone();
        let before = self.0.take_if(|(known, _)| *known != version);
        let (_, since) = self.0.get_or_insert((version, Instant::now()));
        let renewed = lease.spec.as_ref().and_then(|it| it.renew_time.as_ref());
        match (before, since.elapsed() > LEASE) {
            (Some(_), _) => Holder::Alive,
            (None, true) => Holder::Silent(renewed.map(|it| it.0)),
            (None, false) => Holder::Unknown,
        }
    }
}

impl Invitation {
    fn of(secret: &Secret) -> Option<Self> {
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

impl Door {
    /// `None` until somebody has begun.
    pub(super) async fn invitation(&self) -> Result<Option<Invitation>> {
        Ok(Invitation::of(&self.ours::<Secret>(&self.client).await?.1))
    }

    /// Writes it, unless the Secret is that of another cluster. Returns what the Secret says then.
    pub(super) async fn invite(&self, wanted: &Invitation) -> Result<Option<Invitation>> {
        let (api, mut secret) = self.ours::<Secret>(&self.writer()?.client).await?;
        let found = Invitation::of(&secret);
        if found
            .as_ref()
            .is_some_and(|it| it == wanted || it.cluster != wanted.cluster)
        {
            return Ok(found);
        }
        let managers = Vec::from_iter(wanted.managers.iter().map(ToString::to_string));
        let fields = [
            ("cluster", wanted.cluster.as_str()),
            ("token", wanted.token.expose()),
            ("managers", &managers.join(",")),
        ];
        let fields = fields.map(|(name, text)| (name.to_owned(), ByteString(text.into())));
        secret.data = Some(fields.into());
        let written = ask(api.replace(NAME, &PostParams::default(), &secret)).await?;
        Ok(written.as_ref().and_then(Invitation::of))
    }

    /// Empties the Secret, unless it has changed.
    pub(super) async fn withdraw(&self, void: &Invitation) -> Result<()> {
        let (api, mut secret) = self.ours::<Secret>(&self.writer()?.client).await?;
        if Invitation::of(&secret).as_ref() == Some(void) {
            secret.data = None;
            ask(api.replace(NAME, &PostParams::default(), &secret)).await?;
        }
        Ok(())
    }

    pub(super) async fn lease_holder(&self, seen: &mut SeenLease) -> Result<Holder> {
        Ok(seen.take(&self.ours::<Lease>(&self.client).await?.1))
    }

    /// Takes the Lease if nobody holds it; whether this host has it then.
    pub(super) async fn claim_lease(&self, seen: &mut SeenLease) -> Result<bool> {
        let (api, lease) = self.ours::<Lease>(&self.writer()?.client).await?;
        let is_silent = matches!(seen.take(&lease), Holder::Silent(_));
        let holder = lease
            .spec
            .as_ref()
            .and_then(|it| it.holder_identity.as_ref());
        let is_free = holder.is_none_or(|it| *it == self.node) || is_silent;
        Ok(is_free && self.hold(&api, lease).await?)
    }

    /// The leader holds it, so that nobody begins a second cluster should the Secret be emptied.
    pub(super) async fn renew_lease(&self) -> Result<()> {
        let (api, lease) = self.ours(&self.writer()?.client).await?;
        self.hold(&api, lease).await.map(drop)
    }

    async fn hold(&self, api: &Api<Lease>, mut lease: Lease) -> Result<bool> {
        lease.spec = Some(LeaseSpec {
            holder_identity: Some(self.node.clone()),
            lease_duration_seconds: LEASE.as_secs().try_into().ok(),
            renew_time: Some(MicroTime(Timestamp::now())),
            ..LeaseSpec::default()
        });
        let written = ask(api.replace(NAME, &PostParams::default(), &lease)).await?;
        Ok(written.is_some())
    }

    async fn ours<K>(&self, client: &Client) -> Result<(Api<K>, K)>
    where
        K: Resource<Scope = NamespaceResourceScope, DynamicType = ()>,
        K: Clone + DeserializeOwned + std::fmt::Debug,
    {
        let api = Api::<K>::default_namespaced(client.clone());
        let object = ask(api.get(NAME)).await?.ok_or_else(|| {
            let (kind, namespace) = (K::kind(&()), self.client.default_namespace());
            let message = format!("{kind} {namespace}/{NAME} does not exist, so no node can join");
            trouble(
                Severity::Error,
                ProblemCode::KUBERNETES_OBJECT_MISSING,
                &message,
                "run `kubectl apply -f overlay.yaml`",
            )
        })?;
        Ok((api, object))
    }
}
