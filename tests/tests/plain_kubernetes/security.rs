//! Tests that root on a worker cannot change the cluster through the API server, and that deleting
//! a Node revokes its credentials.

use std::{
    io::{Write as _, stdout},
    net::SocketAddr,
    sync::Arc,
    time::{SystemTime, UNIX_EPOCH},
};

use anyhow::{Context as _, Result, ensure};
use overlay_cluster::{
    identity::{node_key::NodeKey, token::JoinToken},
    member::Contact,
    names::{Labels, NodeName, SoftwareVersion},
};
use overlay_config::DEFAULT_PORT;
use overlay_control::join::{JoinParams, JoiningNode};
use overlay_primitives::time::Timestamp;
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, KubernetesRelease, api, wait_until},
};
use overlay_transport::control::{client, limits::ClientLimits};
use rustls::time_provider::DefaultTimeProvider;

use super::{
    DISABLE_ENCRYPTION,
    nodes::{label_as_control_plane, wait_for_members, wait_for_voters},
};

const ROLE_LABEL: &str = "node-restriction.kubernetes.io/overlay-role";

/// The service account tokens of all pods on a Node.
fn tokens_on(cluster: &Kubernetes, node: u32) -> Result<Vec<String>> {
    let found = cluster.host(node)?.shell(
        "for file in /var/lib/kubelet/pods/*/volumes/*/*/token /run/overlay/kubernetes/*; do
           [ ! -f $file ] || { cat $file; echo; }
         done",
    )?;
    Ok(found.lines().map(str::to_owned).collect())
}

/// Checks that no credential available to root on `worker` can change the cluster. This covers the
/// service account tokens of its pods and the identity of its kubelet.
pub fn check_worker_cannot_change_cluster(
    cluster: &Kubernetes,
    worker: u32,
    manager: u32,
) -> Result<()> {
    wait_until(|| {
        let node = cluster.api_get(&format!("/api/v1/nodes/node-{worker}"))?;
        ensure!(node["metadata"]["labels"][ROLE_LABEL] == "worker");
        let tokens = tokens_on(cluster, worker)?.len();
        ensure!(tokens == 1, "the worker has {tokens} tokens");
        Ok(())
    })?;
    let token = tokens_on(cluster, worker)?.remove(0);
    for namespace in ["overlay-system", "kube-system"] {
        let rules = cluster.kubectl(&format!(
            "--token={token} -n {namespace} auth can-i --list --no-headers"
        ))?;
        ensure!(rules.contains("nodes"), "{rules}");
        // Skip the `selfsubject*` rules, which let every user query their own permissions.
        for rule in rules.lines().filter(|it| !it.starts_with("selfsubject")) {
            let verbs = rule
                .rsplit('[')
                .next()
                .unwrap_or_default()
                .trim_end_matches(']');
            let mut verbs = verbs.split(' ');
            ensure_invariant!(
                verbs.all(|it| ["get", "list", "watch"].contains(&it)),
                "a worker's token may write: {rule}"
            );
        }
    }
    let bearer = format!("Authorization: Bearer {token}");
    let user = format!("Impersonate-User: system:node:node-{worker}");
    let agent = [bearer.as_str()];
    let kubelet = [api::ADMIN, &user, "Impersonate-Group: system:nodes"];
    for (who, headers) in [("agent", &agent[..]), ("kubelet", &kubelet[..])] {
        let send = |request: &str, body: &str| api::send(cluster.host(1)?, headers, request, body);
        let read = send("GET /api/v1/services", "")?;
        ensure!(read.status == 200, "the {who} has no access: {read:?}");
        for (request, body) in forbidden_requests(cluster.release(), worker, manager) {
            let response = send(&request, &body)?;
            ensure_invariant!(
                response.status == 403,
                "a worker's {who} may send {request} {body}: {response:?}"
            );
        }
    }
    Ok(())
}

/// Returns the API requests that must be denied to `worker`, each with its body.
fn forbidden_requests(
    release: KubernetesRelease,
    worker: u32,
    manager: u32,
) -> Vec<(String, String)> {
    const NAMESPACE: &str = "v1/namespaces/overlay-system";
    let patch =
        |node: u32, body: &str| (format!("PATCH /api/v1/nodes/node-{node}"), body.to_owned());
    let label = |key: &str, value: &str| {
        patch(
            worker,
            &format!(r#"{{"metadata":{{"labels":{{"{key}":{value}}}}}}}"#),
        )
    };
    let mut all = vec![
        label("node-role.kubernetes.io/control-plane", r#""""#),
        label("node-role.kubernetes.io/master", r#""""#),
        label(ROLE_LABEL, r#""manager""#),
        label(ROLE_LABEL, "null"),
        patch(manager, r#"{"spec":{"unschedulable":true}}"#),
        patch(manager, r#"{"status":{"conditions":null}}"#),
    ];
    if release == KubernetesRelease::Newest {
        let patches = all.clone().into_iter();
        all.extend(patches.map(|(request, body)| (request + "/status", body)));
        all.push((
            format!("POST /api/{NAMESPACE}/serviceaccounts/ovl-manager/token"),
            "{}".into(),
        ));
    }
    all.extend([
        (format!("DELETE /api/v1/nodes/node-{worker}"), String::new()),
        (format!("GET /api/{NAMESPACE}/secrets"), String::new()),
        (
            format!("GET /api/{NAMESPACE}/secrets/overlay-state"),
            String::new(),
        ),
        (
            format!("GET /api/{NAMESPACE}/secrets/overlay-state-0"),
            String::new(),
        ),
        (
            format!("PATCH /api/{NAMESPACE}/secrets/overlay"),
            r#"{"data":null}"#.into(),
        ),
        (
            format!("PATCH /apis/coordination.k8s.io/{NAMESPACE}/leases/overlay"),
            r#"{"spec":{"holderIdentity":"x"}}"#.into(),
        ),
    ]);
    all
}

pub fn join_token(cluster: &Kubernetes, manager: u32, role: &str) -> Result<String> {
    wait_until(|| {
        let shown = cluster.overlay(manager, &format!("token show {role}"))?;
        Ok(shown["token"].as_str().context("no token")?.to_owned())
    })
}

/// Waits until the cluster's CA root differs from the root that `token` identifies.
pub fn wait_for_new_ca_root(cluster: &Kubernetes, manager: u32, token: &str) -> Result<()> {
    let old = token.parse::<JoinToken>()?.root;
    wait_until(|| {
        let current = join_token(cluster, manager, "worker")?;
        ensure!(
            current.parse::<JoinToken>()?.root != old,
            "the CA root is unchanged"
        );
        Ok(())
    })
}

/// Sends a join request from `host` without running an agent, and without the label that identifies
/// a Node. `number` makes the new member's address unique.
fn join(
    cluster: &Kubernetes,
    host: u32,
    manager: u8,
    token: &str,
    member: (&str, u8),
) -> Result<()> {
    join_with_identity(cluster, host, manager, token, member, None)
}

/// Like [`join`], but also presents the service account token `identity`.
pub fn join_with_identity(
    cluster: &Kubernetes,
    host: u32,
    manager: u8,
    token: &str,
    (name, number): (&str, u8),
    identity: Option<String>,
) -> Result<()> {
    let origin = client::JoinOrigin {
        source: None,
        identity: identity.map(Into::into),
    };
    let control = SocketAddr::from(([203, 0, 113, number], DEFAULT_PORT));
    let key = NodeKey::generate(&mut rand::rng());
    let joiner = JoiningNode {
        key: &key,
        name: NodeName::new(name)?,
        contact: Contact {
            vteps: [control.ip()].into_iter().collect(),
            control,
            software: SoftwareVersion::new(env!("CARGO_PKG_VERSION"))?,
        },
        labels: Labels::default(),
    };
    let now = SystemTime::now().duration_since(UNIX_EPOCH)?.as_millis();
    let join = JoinParams::new(token, joiner, Timestamp::from_millis(now.try_into()?))?;
    let manager = SocketAddr::from(([192, 0, 2, manager], DEFAULT_PORT));
    cluster.lab.node(host)?.netns.block_on(async || {
        let clock = Arc::new(DefaultTimeProvider);
        client::join_from(origin, manager, join, None, clock, ClientLimits::default()).await?;
        Ok(())
    })
}

/// Checks that a join token, which any worker can read, does not allow joining under another name
/// or as a manager.
pub fn check_token_alone_is_insufficient(
    cluster: &Kubernetes,
    worker: u32,
    manager: u8,
) -> Result<()> {
    let [own, other] = [worker, manager.into()].map(|it| format!("node-{it}"));
    for (role, name, reason) in [
        ("worker", "stranger", "Kubernetes has no Node"),
        ("worker", &other, "not an address of its Node"),
        ("manager", &own, "cannot join as a manager"),
    ] {
        let token = join_token(cluster, manager.into(), role)?;
        let error = join(cluster, worker, manager, &token, (name, 1)).err();
        let error = format!("{:#}", error.with_context(|| format!("{name} has joined"))?);
        ensure!(error.contains(reason), "{error}");
    }
    Ok(())
}

/// Checks the assignment of manager and worker roles in a managed cluster, which has no
/// control-plane Nodes.
pub fn check_managed_cluster_roles(release: KubernetesRelease) -> Result<()> {
    Kubernetes::run(release, 4, |cluster| {
        cluster.install(&[DISABLE_ENCRYPTION])?;
        let with_role = |role: &str| {
            let all = cluster.overlay(2, "node ls")?;
            let all = all.as_array().context("no list")?.iter();
            let names = all
                .filter(|it| it["role"] == role)
                .filter_map(|it| it["name"].as_str());
            let numbers = names.map(|it| it.replace("node-", "").parse::<u32>());
            anyhow::Ok(numbers.collect::<Result<Vec<_>, _>>()?)
        };
        let (managers, worker) = wait_until(|| {
            let (managers, workers) = (with_role("manager")?, with_role("worker")?);
            ensure!(
                (managers.len(), workers.len()) == (3, 1),
                "{managers:?} {workers:?}"
            );
            Ok((managers, workers[0]))
        })?;
        wait_for_voters(cluster, managers[0], 3)?;
        check_worker_cannot_change_cluster(cluster, worker, managers[0])?;

        // Simulate a tool that resets the Nodes' labels. The set of managers must not change.
        cluster.kubectl(&format!("label nodes --all {ROLE_LABEL}-"))?;
        check_worker_cannot_change_cluster(cluster, worker, managers[0])?;
        ensure!(with_role("manager")? == managers);

        // Simulate an autoscaler that cordons a manager and then deletes it. The cordon must demote
        // the manager.
        let (leaving, staying) = (managers[0], managers[1]);
        let manager_token = wait_until(|| {
            let file = "cat /run/overlay/kubernetes/manager-token";
            cluster.host(leaving)?.shell(file)
        })?;
        let token = join_token(cluster, staying, "worker")?;
        cluster.kubectl(&format!("cordon node-{leaving}"))?;
        wait_until(|| {
            ensure!(with_role("worker")? == [leaving]);
            let read = format!("--token={manager_token} get nodes 2>&1 || true");
            ensure!(cluster.kubectl(&read)?.contains("Unauthorized"));
            Ok(())
        })?;
        check_worker_cannot_change_cluster(cluster, leaving, staying)?;
        cluster.destroy(leaving)?;
        cluster.kubectl(&format!("delete node node-{leaving}"))?;
        wait_for_new_ca_root(cluster, staying, &token)
    })
}

#[test]
#[ignore = "it runs four Nodes for two minutes"]
fn managed_cluster_withholds_manager_token_from_workers() -> Result<()> {
    check_managed_cluster_roles(KubernetesRelease::Newest)
}

#[test]
#[ignore = "it waits for the grace period"]
fn deleting_a_hundred_nodes_evicts_them_with_few_key_rotations() -> Result<()> {
    Kubernetes::run(KubernetesRelease::Newest, 1, |cluster| {
        label_as_control_plane(cluster, 2)?;
        let external = (
            "# external_members = []",
            r#"external_members = ["outside"]"#,
        );
        cluster.install(&[DISABLE_ENCRYPTION, external])?;
        wait_for_members(cluster, 2, "2m")?;
        // Stop the controller manager, which would create an agent pod for each fake Node.
        cluster.host_mut(1)?.kill("kube-controller-manager")?;
        let node = |number| {
            format!(
                "{{apiVersion: v1, kind: Node, metadata: {{name: spot-{number}, labels: {{pool: spot}}}}, \
                 status: {{addresses: [{{type: InternalIP, address: 192.0.2.1}}]}}}}"
            )
        };
        let nodes = Vec::from_iter((1..=100).map(node));
        cluster.host(1)?.write(
            "/tmp/nodes.yaml",
            &nodes.join("\n---\n").replacen('{', "---\n{", 1),
        )?;
        cluster.kubectl("create -f /tmp/nodes.yaml")?;
        let token = join_token(cluster, 2, "worker")?;
        for number in 1..=100 {
            let name = format!("spot-{number}");
            wait_until(|| join(cluster, 1, 2, &token, (&name, number)))?;
        }
        join(cluster, 1, 2, &token, ("outside", 101))?;
        let epoch = || {
            let status = cluster.overlay(2, "status")?;
            ensure!(status["epoch"]["phase"] == "stable");
            status["epoch"]["number"].as_u64().context("no epoch")
        };
        let before = wait_until(epoch)?;
        cluster.kubectl("delete nodes -l pool=spot --wait=false")?;
        wait_for_members(cluster, 2, "2m outside?")?;
        let rotations = wait_until(|| {
            let rotations = epoch()? - before;
            ensure!(rotations > 0, "the keys were not rotated");
            Ok(rotations)
        })?;
        writeln!(stdout(), "100 evictions, {rotations} rotations")?;
        ensure!(rotations <= 4, "{rotations} rotations");
        let error = join(cluster, 1, 2, &token, ("outside", 102)).err();
        let error = format!("{:#}", error.context("the old token is still valid")?);
        ensure!(error.contains("token"), "{error}");
        Ok(())
    })
}
