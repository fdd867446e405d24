//! The marks by which the overlay recognizes its namespaced Kubernetes objects.
//! [`crate::decisions::node_marks`] covers the parts of a Node.
//!
//! Every write takes the [`Owned`] object, and has its UID or resource version as a precondition.
//! [Events](crate::events) are the exception, because the API server checks their owner.

use k8s_openapi::{
    api::{
        apps::v1::Deployment,
        coordination::v1::{Lease, LeaseSpec},
        core::v1::{Pod, Secret},
    },
    apimachinery::pkg::apis::meta::v1::ObjectMeta,
};
use overlay_cluster::{
    id::ClusterId,
    replicated::{backup::Backup, saved::Head},
};
use overlay_primitives::{
    diagnostic::{Message, ProblemCode},
    ownership::{Owned, Ownership},
};

use super::selector::PodFields as _;
use crate::{
    cluster::join_secret::{LEASE_DURATION, OBJECT_NAME},
    problem_error,
};

/// The field manager of the Secrets and the Lease that the agent creates.
pub const FIELD_MANAGER: &str = "overlay-agent";
/// The service account of the helper pods that may act as a manager.
pub const MANAGER_ACCOUNT: &str = "ovl-manager";
/// The name of a Deployment and of its service account.
pub const BOOTSTRAP: &str = "ovl-bootstrap";
pub const FIRST_MANAGER: &str = "ovl-first-manager";
pub const TEST_POD: &str = "ovl-connectivity-test";
/// The label of the overlay's Secrets. Unlike owners and field managers, it survives a restore from a
/// backup. The Secrets of release 0.7 and earlier lack it.
const SECRET_LABEL: (&str, &str) = ("overlay/owner", "overlay-agent");

/// The Secret that has the name of the join Secret.
#[derive(Debug)]
pub struct JoinSecretObject(pub Secret);

impl Ownership for JoinSecretObject {
    type Evidence<'a> = ();

    /// Earlier charts create this Secret without data or labels, and deployment tools reset it to that
    /// state. An empty Secret with a controller is that controller's placeholder.
    fn is_ours(&self, (): ()) -> bool {
        let Secret { metadata, data, .. } = &self.0;
        let is_opaque = self.0.type_.as_deref().is_none_or(|it| it == "Opaque");
        let mut owners = metadata.owner_references.iter().flatten();
        let has_own_content = match data.as_ref().filter(|it| !it.is_empty()) {
            None => owners.all(|it| it.controller != Some(true)),
            Some(data) => {
                let cluster = data
                    .get("cluster")
                    .and_then(|it| str::from_utf8(&it.0).ok());
                data.contains_key("managers")
                    && cluster.is_some_and(|it| it.parse::<ClusterId>().is_ok())
            }
        };
        is_opaque && (has_secret_label(metadata) || has_own_content)
    }
}

/// The Lease that has the name of the overlay's Lease.
#[derive(Debug)]
pub struct LeaseObject(pub Lease);

impl Ownership for LeaseObject {
    type Evidence<'a> = ();

    /// The manifest of release 0.4 created an empty Lease without an owner. That Lease is recognized
    /// by the fields that the agents write, which differ from those of client-go's leader election.
    fn is_ours(&self, (): ()) -> bool {
        let metadata = &self.0.metadata;
        let spec = self.0.spec.clone().unwrap_or_default();
        let written = LeaseSpec {
            holder_identity: spec.holder_identity.clone(),
            lease_duration_seconds: LEASE_DURATION.as_secs().try_into().ok(),
            renew_time: spec.renew_time.clone(),
            ..LeaseSpec::default()
        };
        let has_no_owner = metadata.owner_references.as_ref().is_none_or(Vec::is_empty);
        is_dependent(metadata) || (has_no_owner && [written, LeaseSpec::default()].contains(&spec))
    }
}

/// A Secret that has one of the names of the saved state.
#[derive(Debug, Clone)]
pub struct StateSecret(pub ObjectMeta);

/// The proofs for a [`StateSecret`] of release 0.7 whose metadata a restore has dropped.
#[derive(Debug, Clone, Copy)]
pub struct StateEvidence<'a> {
    /// The stored state, if it was read.
    pub content: Option<&'a [u8]>,
    /// Whether the overlay's head lists the Secret as a chunk of its snapshot.
    pub is_listed: bool,
}

impl Ownership for StateSecret {
    type Evidence<'a> = StateEvidence<'a>;

    fn is_ours(&self, StateEvidence { content, is_listed }: StateEvidence<'_>) -> bool {
        let mut managers = self.0.managed_fields.iter().flatten();
        let is_state = |it: &[u8]| {
            (is_listed && !it.is_empty()) || Head::decode(it).is_ok() || Backup::parse(it).is_ok()
        };
        has_secret_label(&self.0)
            || is_dependent(&self.0)
            || managers.any(|it| it.manager.as_deref() == Some(FIELD_MANAGER))
            || content.is_some_and(is_state)
    }
}

/// A pod that may be one of the [helper pods](crate::helper_pod).
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HelperPod {
    pub name: String,
    pub uid: String,
    pub node: String,
    workload: Option<String>,
    service_account: Option<String>,
}

impl HelperPod {
    /// Returns `None` for a foreign pod, and for a pod that is not scheduled yet.
    pub fn check(pod: Pod) -> Option<Owned<Self>> {
        let found = Self {
            node: pod.node_name()?.to_owned(),
            service_account: pod.service_account().map(str::to_owned),
            workload: workload(&pod.metadata).map(str::to_owned),
            name: pod.metadata.name?,
            uid: pod.metadata.uid?,
        };
        Owned::check(found, ()).ok()
    }
}

impl Ownership for HelperPod {
    type Evidence<'a> = ();

    /// Up to release 0.7, `ovl-bootstrap` has the managers' account.
    fn is_ours(&self, (): ()) -> bool {
        matches!(
            (self.service_account.as_deref(), self.workload.as_deref()),
            (
                Some(MANAGER_ACCOUNT),
                Some("ovl-manager" | FIRST_MANAGER | BOOTSTRAP)
            ) | (Some(BOOTSTRAP), Some(BOOTSTRAP))
        )
    }
}

/// A Deployment that has the name [`BOOTSTRAP`] or [`FIRST_MANAGER`].
#[derive(Debug)]
pub struct HelperDeployment(pub Deployment);

impl HelperDeployment {
    pub fn replicas(&self) -> Option<i32> {
        self.0.spec.as_ref()?.replicas
    }
}

impl Ownership for HelperDeployment {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        let pod = self
            .0
            .spec
            .as_ref()
            .and_then(|it| it.template.metadata.as_ref());
        matches!(pod.and_then(workload), Some(BOOTSTRAP | FIRST_MANAGER))
    }
}

/// A pod that has the name of the pod of `helm test`.
#[derive(Debug, Clone, PartialEq)]
pub struct TestPod(pub ObjectMeta);

impl Ownership for TestPod {
    type Evidence<'a> = ();

    fn is_ours(&self, (): ()) -> bool {
        workload(&self.0) == Some(TEST_POD)
    }
}

/// Returns the label with which the chart marks the pods of each of its workloads.
pub fn workload(metadata: &ObjectMeta) -> Option<&str> {
    let labels = metadata.labels.as_ref()?;
    labels.get("app.kubernetes.io/name").map(String::as_str)
}

pub fn has_secret_label(metadata: &ObjectMeta) -> bool {
    let (key, value) = SECRET_LABEL;
    let found = metadata.labels.as_ref().and_then(|it| it.get(key));
    found.is_some_and(|it| it == value)
}

pub fn add_secret_label(metadata: &mut ObjectMeta) {
    let (key, value) = SECRET_LABEL;
    (metadata.labels.get_or_insert_default()).insert(key.into(), value.into());
}

/// Whether the chart's Secret or ConfigMap owns the object.
fn is_dependent(metadata: &ObjectMeta) -> bool {
    metadata.owner_references.iter().flatten().any(|it| {
        it.name == OBJECT_NAME
            && it.api_version == "v1"
            && matches!(&*it.kind, "Secret" | "ConfigMap")
    })
}

/// Describes a foreign object that has a name which the overlay needs.
pub fn occupied(kind: &str, namespace: &str, name: &str) -> Message {
    Message::from(format!(
        "the overlay needs the {kind} {namespace}/{name}, but other software's {kind} has that name"
    ))
    .with_remedy(format!(
        "move that {kind} to another name or namespace, or install the overlay in a namespace of its own"
    ))
}

/// Like [`occupied`], for the join Secret and the Lease.
pub fn occupied_error(kind: &str, namespace: &str) -> anyhow::Error {
    let cause = occupied(kind, namespace, OBJECT_NAME);
    problem_error(ProblemCode::KUBERNETES_OBJECT_MISSING, cause)
}
