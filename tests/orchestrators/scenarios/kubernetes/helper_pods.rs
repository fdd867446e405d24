//! Imitates the controllers and the scheduler for the pods that choose the first manager.

use std::collections::BTreeMap;

use anyhow::Result;
use overlay_kubernetes::bootstrap::{
    label_first_manager, request_first_manager, restrict_bootstrap,
};
use serde_json::{Value, json};
use tokio::task::AbortHandle;

use super::{
    api::{ApiServer, NAMESPACE},
    world::{is_eligible, name},
};
use crate::{request::text, simulation::Simulation};

pub const BOOTSTRAP: &str = "ovl-bootstrap";
pub const FIRST_MANAGER: &str = "ovl-first-manager";

/// The task of each pod, by its workload and its Node's name.
#[derive(Default)]
pub struct HelperPods(BTreeMap<(&'static str, String), AbortHandle>);

impl HelperPods {
    pub fn install(server: &ApiServer) -> Result<()> {
        for (workload, replicas) in [(BOOTSTRAP, 1), (FIRST_MANAGER, 0)] {
            let pod = json!({"metadata": {"labels": {"app.kubernetes.io/name": workload}}});
            let spec = json!({"replicas": replicas, "selector": {}, "template": pod});
            server.call(
                &format!("POST /apis/apps/v1/namespaces/{NAMESPACE}/deployments"),
                json!({"metadata": {"name": workload}, "spec": spec}),
            )?;
        }
        Ok(())
    }

    /// Schedules the pods on the reachable hosts of `nodes`, and starts or stops their tasks.
    pub fn run(
        &mut self,
        server: &ApiServer,
        simulation: &Simulation,
        nodes: &[Value],
    ) -> Result<()> {
        let host_of = |node: &str| {
            let mut reachable = simulation.reachable().into_iter();
            reachable.find(|it| simulation.hosts[it].name == node)
        };
        let running = Vec::from_iter(nodes.iter().filter(|it| host_of(name(it)).is_some()));
        let manager = running.iter().find(|it| is_eligible(it));
        let has_manager_pod = nodes.iter().any(is_eligible);
        let eligible = nodes.iter().filter(|it| is_eligible(it));
        let mut pods = Vec::from_iter(eligible.map(|it| ("ovl-manager", name(it).to_owned())));
        for (workload, chosen) in [
            (BOOTSTRAP, manager.or(running.last())),
            (FIRST_MANAGER, running.first().filter(|_| !has_manager_pod)),
        ] {
            let node = schedule(server, workload, nodes, chosen.copied())?;
            pods.extend(node.map(|it| (workload, it)));
        }
        let is_over = |pod: &_, task: &mut AbortHandle| task.is_finished() || !pods.contains(pod);
        for (_, task) in self.0.extract_if(.., is_over) {
            task.abort();
        }
        for (workload, node) in pods {
            let Some(host) = host_of(&node) else { continue };
            self.0.entry((workload, node.clone())).or_insert_with(|| {
                let server = server.clone();
                let pod = async move {
                    let client = server.client(host, true);
                    match workload {
                        BOOTSTRAP => request_first_manager(client).await,
                        FIRST_MANAGER => label_first_manager(client, &node).await,
                        _ => restrict_bootstrap(client, &node).await,
                    }
                };
                simulation.hosts[&host].runtime.spawn(pod).abort_handle()
            });
        }
        Ok(())
    }
}

pub fn deployment_path(workload: &str) -> String {
    format!("/apis/apps/v1/namespaces/{NAMESPACE}/deployments/{workload}")
}

/// Returns the name of the Node that has the pod of a Deployment.
pub fn node_of(server: &ApiServer, workload: &str) -> Option<String> {
    let line = format!("GET /api/v1/namespaces/{NAMESPACE}/pods/{workload}");
    let pod = server.call(&line, Value::Null).ok()?;
    Some(text(&pod["spec"]["nodeName"]).to_owned())
}

/// Deletes the pod of a Deployment, or creates it on `chosen`. Returns the name of the pod's Node.
fn schedule(
    server: &ApiServer,
    workload: &str,
    nodes: &[Value],
    chosen: Option<&Value>,
) -> Result<Option<String>> {
    let deployment = server.call(&format!("GET {}", deployment_path(workload)), Value::Null)?;
    let is_wanted = deployment["spec"]["replicas"] != 0;
    let pods = format!("/api/v1/namespaces/{NAMESPACE}/pods");
    match (node_of(server, workload), chosen) {
        (Some(node), _) if !is_wanted || nodes.iter().all(|it| name(it) != node) => {
            server.call(&format!("DELETE {pods}/{workload}"), Value::Null)?;
        }
        (None, Some(node)) if is_wanted => {
            let account = if workload == BOOTSTRAP {
                workload
            } else {
                "ovl-manager"
            };
            let pod = json!({
                "metadata": {"name": workload, "labels": {"app.kubernetes.io/name": workload}},
                "spec": {"containers": [], "hostNetwork": true, "nodeName": name(node), "serviceAccountName": account},
            });
            server.call(&format!("POST {pods}"), pod)?;
        }
        _ => {}
    }
    Ok(node_of(server, workload))
}
