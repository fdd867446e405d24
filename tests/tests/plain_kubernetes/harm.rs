//! Checks that the overlay leaves other software's Kubernetes objects unchanged.
//!
//! The overlay is installed in `kube-system`. A feature that lists or writes another kind of object adds
//! a row to [`rows`].

use anyhow::{Context as _, Result, ensure};
use overlay_tests::kubernetes::{Kubernetes, api, helm::CHART, wait_until};
use serde_json::{Value, json};

use super::{
    checks::{Pod, wait_for_pod},
    problems,
};

const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
const PODS: &str = "/api/v1/namespaces/kube-system/pods";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-system/leases";

/// The roles of the two Nodes during [`with_worker`].
const MANAGER: u32 = 2;
const WORKER: u32 = 3;

/// How and when the test adds a row to the cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Setup {
    /// Creates the object before the installation.
    Create,
    /// Adds the fields to an existing object before the installation.
    Patch,
    /// Creates the object on a worker, once no Node is drained any more.
    CreateOnWorker,
}

/// Returns the setup, the API path of the collection, and the object of each row.
#[rustfmt::skip]
fn rows() -> Vec<(Setup, &'static str, Value)> {
    use Setup::{Create, CreateOnWorker, Patch};
    let named = |name: &str, mut object: Value| {
        object["metadata"]["name"] = name.into();
        object
    };
    let pod = |name: &str, workload: Option<&str>, mut spec: Value| {
        spec["schedulerName"] = "none".into();
        spec["containers"] = json!([{"name": "box", "image": "none", "imagePullPolicy": "Never"}]);
        let labels = workload.map(|it| json!({"app.kubernetes.io/name": it}));
        named(name, json!({"metadata": {"labels": labels}, "spec": spec}))
    };
    let with_account = |account: &str| json!({"serviceAccountName": account, "hostNetwork": true});
    let state = json!({"data": {"state": "b3RoZXI="}});
    let event = json!({"involvedObject": {"kind": "Node", "name": "other"}, "message": "foreign"});
    let node = json!({
        "metadata": {"labels": {"ovl/standby": "true"}, "annotations": {"ovl/member-id": ""}},
        "spec": {"taints": [{"key": "ovl/maintenance", "effect": "PreferNoSchedule"}]},
    });
    let condition = json!({"status": {"conditions": [{"type": "NetworkProblem", "status": "True"}]}});
    let slice = json!({"addressType": "IPv4", "endpoints": null, "ports": null});
    vec![
        (Create, "/api/v1/namespaces", named("overlay", json!({}))),
        // The leader needs this name for its second snapshot.
        (Create, SECRETS, named("overlay-state-16", state.clone())),
        (Create, SECRETS, named("overlay-state-17", json!({"data": null}))),
        (Create, SECRETS, named("overlay-state-old", state.clone())),
        (Create, "/api/v1/namespaces/overlay/secrets", named("overlay", json!({}))),
        (Create, "/api/v1/namespaces/overlay/secrets", named("overlay-state", state)),
        (Create, "/api/v1/namespaces/kube-system/configmaps", named("overlay-settings", json!({"data": null}))),
        (Create, LEASES, named("overlay-leader", json!({"spec": null}))),
        (Create, "/apis/coordination.k8s.io/v1/namespaces/overlay/leases", named("overlay", json!({}))),
        (Create, "/api/v1/namespaces/overlay/pods", pod("ovl-connectivity-test", Some("ovl-connectivity-test"), json!({}))),
        (Create, "/api/v1/namespaces/overlay/pods", pod("ovl-manager", Some("ovl-manager"), json!({}))),
        (CreateOnWorker, PODS, pod("ovl-manager-debug", None, with_account("ovl-manager"))),
        (CreateOnWorker, PODS, pod("overlay-debug", None, with_account("overlay"))),
        (Create, "/api/v1/namespaces/default/events", named("node-2.overlayisup", event.clone())),
        (Create, "/api/v1/namespaces/default/events", named("node-2.overlayunavailable", event)),
        (Create, "/api/v1/namespaces/overlay/services", named("overlay", json!({"spec": {"clusterIP": "None"}}))),
        (Create, "/api/v1/namespaces/overlay/endpoints", named("ovl", json!({"subsets": null}))),
        (Create, "/apis/discovery.k8s.io/v1/namespaces/overlay/endpointslices", named("overlay", slice)),
        (Create, "/apis/networking.k8s.io/v1/namespaces/overlay/networkpolicies", named("overlay", json!({}))),
        (Create, "/apis/networking.k8s.io/v1/servicecidrs", named("overlay", json!({"spec": {"cidrs": ["10.99.0.0/28"]}}))),
        (Patch, "/api/v1/nodes/node-2", node.clone()),
        (Patch, "/api/v1/nodes/node-3", node),
        (Patch, "/api/v1/nodes/node-2/status", condition),
    ]
}

/// The foreign objects, each with its API path and its expected content.
#[derive(Default)]
pub struct ForeignObjects(Vec<(Setup, String, Value)>);

impl ForeignObjects {
    /// Adds the rows that precede the installation.
    pub fn create(cluster: &Kubernetes) -> Result<Self> {
        let mut objects = Self::default();
        for (setup, path, object) in rows() {
            if setup != Setup::CreateOnWorker {
                objects.add(cluster, setup, path, object)?;
            }
        }
        Ok(objects)
    }

    pub fn create_on_worker(&mut self, cluster: &Kubernetes) -> Result<()> {
        let worker = format!("node-{WORKER}");
        for (setup, path, mut object) in rows() {
            if setup == Setup::CreateOnWorker {
                object["spec"]["nodeName"] = worker.as_str().into();
                self.add(cluster, setup, path, object)?;
            }
        }
        Ok(())
    }

    fn add(&mut self, cluster: &Kubernetes, setup: Setup, path: &str, object: Value) -> Result<()> {
        let method = if setup == Setup::Patch {
            "PATCH"
        } else {
            "POST"
        };
        let (host, request) = (cluster.host(1)?, format!("{method} {path}"));
        // Pods are rejected until their namespace has its service account.
        let stored = wait_until(|| api::call(host, &request, &object.to_string()))?;
        self.0.push(match setup {
            Setup::Patch => (setup, path.to_owned(), object),
            Setup::Create | Setup::CreateOnWorker => {
                let name = object["metadata"]["name"].as_str().context("no name")?;
                (
                    setup,
                    format!("{path}/{name}"),
                    stable_fields(stored.parse()?),
                )
            }
        });
        Ok(())
    }

    pub fn check_unchanged(&self, cluster: &Kubernetes, step: &str) -> Result<()> {
        for (setup, path, expected) in &self.0 {
            let actual = cluster.api_get(path);
            let actual = actual.with_context(|| format!("{path} is gone after {step}"))?;
            let is_unchanged = match setup {
                Setup::Patch => contains(&actual, expected),
                Setup::Create | Setup::CreateOnWorker => stable_fields(actual.clone()) == *expected,
            };
            ensure!(
                is_unchanged,
                "{step} has changed {path} from {expected} to {actual}"
            );
        }
        Ok(())
    }

    /// Whether the object in `namespace` with this name is foreign.
    pub fn includes(&self, namespace: &str, name: &str) -> bool {
        self.0.iter().any(|(_, _, object)| {
            let metadata = &object["metadata"];
            metadata["name"] == name && metadata["namespace"] == namespace
        })
    }
}

/// Removes the fields that Kubernetes itself changes.
fn stable_fields(mut object: Value) -> Value {
    object["status"] = Value::Null;
    for field in ["resourceVersion", "managedFields", "finalizers"] {
        object["metadata"][field] = Value::Null;
    }
    object
}

/// Whether `actual` has all fields and all list items of `part`.
fn contains(actual: &Value, part: &Value) -> bool {
    match (actual, part) {
        (_, Value::Object(fields)) => fields.iter().all(|(key, it)| contains(&actual[key], it)),
        (Value::Array(all), Value::Array(items)) => items
            .iter()
            .all(|item| all.iter().any(|it| contains(it, item))),
        _ => actual == part,
    }
}

/// Runs `test` while one Node is a worker. In a cluster of two Nodes, only a cordoned Node is one.
pub fn with_worker<T>(cluster: &Kubernetes, test: impl FnOnce() -> Result<T>) -> Result<T> {
    let wait_for_role = |node: u32, role: &str| {
        wait_until(|| {
            let found = &cluster.overlay(node, "status")?["node"]["role"];
            ensure!(found == role, "node-{node} has the role {found}");
            Ok(())
        })
    };
    wait_for_role(MANAGER, "manager")?;
    cluster.kubectl(&format!("cordon node-{WORKER}"))?;
    wait_for_role(WORKER, "worker")?;
    let result = test()?;
    cluster.kubectl(&format!("uncordon node-{WORKER}"))?;
    wait_for_role(WORKER, "manager")?;
    Ok(result)
}

/// A pod that has deleted its default route, as a VPN client does.
pub struct VpnPod(Pod);

impl VpnPod {
    /// Starts the pod on the Node whose agent [`kill_leader`] kills.
    pub fn start(cluster: &Kubernetes) -> Result<Self> {
        let container = json!({"name": "box", "image": "box:latest", "imagePullPolicy": "Never"});
        let pod = json!({
            "metadata": {"name": "vpn", "labels": {"app": "vpn"}},
            "spec": {
                "nodeName": format!("node-{MANAGER}"),
                "terminationGracePeriodSeconds": 0,
                "containers": [container],
            },
        });
        let create = "POST /api/v1/namespaces/default/pods";
        api::call(cluster.host(1)?, create, &pod.to_string())?;
        let pod = wait_for_pod(cluster, "vpn", MANAGER)?;
        pod.netns(cluster)?.ip("route flush exact 0.0.0.0/0")?;
        Ok(Self(pod))
    }

    pub fn check_unchanged(&self, cluster: &Kubernetes) -> Result<()> {
        let routes = self.0.shell(cluster, "ip route")?;
        ensure!(
            !routes.contains("default"),
            "the default route is back: {routes}"
        );
        Ok(())
    }
}

/// Makes the worker leave the overlay cluster, and waits until it has joined as a new member.
pub fn join_again(cluster: &Kubernetes) -> Result<()> {
    let member = || anyhow::Ok(cluster.overlay(WORKER, "status")?["node"]["id"].clone());
    let former = member()?;
    cluster.overlay_text(WORKER, "leave --force --yes")?;
    wait_until(|| {
        let current = member()?;
        ensure!(current.is_string() && current != former, "{current}");
        Ok(())
    })
}

/// Kills the only manager's agent, and waits until its successor has renewed the Lease.
pub fn kill_leader(cluster: &Kubernetes) -> Result<()> {
    super::signal_agent(cluster, MANAGER, "KILL", cluster.agent_pid(MANAGER)?)?;
    let lease = || anyhow::Ok(cluster.api_get(&format!("{LEASES}/overlay"))?["spec"].clone());
    let before = lease()?;
    wait_until(|| {
        ensure!(lease()? != before, "the Lease is not renewed");
        cluster.agent_pid(MANAGER).map(drop)
    })
}

/// Checks that Helm installs nothing while `helm test` would delete a foreign pod.
pub fn check_occupied_hook_name(cluster: &Kubernetes) -> Result<()> {
    let host = cluster.host(1)?;
    let pod = json!({
        "metadata": {"name": "ovl-connectivity-test"},
        "spec": {"schedulerName": "none", "containers": [{"name": "box", "image": "none"}]},
    });
    wait_until(|| api::call(host, &format!("POST {PODS}"), &pod.to_string()))?;
    let installed = cluster.helm(&format!(
        "install other {CHART} -n kube-system --dry-run=server"
    ));
    let error = format!("{:#}", installed.err().context("Helm accepts the pod")?);
    ensure!(error.contains("`helm test` would delete"), "{error}");
    api::call(host, &format!("DELETE {PODS}/ovl-connectivity-test"), "").map(drop)
}

/// Hands the Secret and the Lease `overlay` to other software in turn. The leader must
/// report each object, and write it only after it is free again.
pub fn check_occupied_names(cluster: &Kubernetes) -> Result<()> {
    let cases = [
        (
            "Secret",
            SECRETS,
            json!({
                "metadata": {"labels": {"overlay/owner": null}},
                "data": {"cluster": null, "managers": null, "token": "b3RoZXI="},
            }),
            json!({"data": null}),
        ),
        (
            "Lease",
            LEASES,
            json!({"metadata": {"ownerReferences": null}, "spec": {"holderIdentity": "other", "leaseTransitions": 1}}),
            Value::Null,
        ),
    ];
    for (kind, collection, occupy, release) in cases {
        let (host, path) = (cluster.host(1)?, format!("{collection}/overlay"));
        let foreign: Value =
            api::call(host, &format!("PATCH {path}"), &occupy.to_string())?.parse()?;
        let wait_for_report = |is_expected: bool| {
            wait_until(|| {
                let reported = problems(cluster, 2)? + &problems(cluster, 3)?;
                let is_reported =
                    reported.contains(&format!("other software's {kind} has that name"));
                ensure!(is_reported == is_expected, "{reported}");
                Ok(())
            })
        };
        wait_for_report(true)?;
        ensure!(cluster.api_get(&path)? == foreign, "the {kind} has changed");
        match release {
            Value::Null => api::call(host, &format!("DELETE {path}"), "")?,
            patch => api::call(host, &format!("PATCH {path}"), &patch.to_string())?,
        };
        wait_for_report(false)?;
    }
    Ok(())
}
