//! A Kubernetes cluster whose kubelets and controllers are imitated, with the operations on it.

use std::{cell::RefCell, collections::BTreeMap, fs, path::PathBuf, sync::Arc, time::Duration};

use anyhow::{Context as _, Result, ensure};
use overlay_cni_host::pod_list::POD_NETWORK_NAME;
use overlay_kubernetes::KubernetesIntegration;
use overlay_tests::kubernetes::ROLE_LABEL;
use serde_json::{Value, json};

use super::{
    api::{ApiServer, NAMESPACE, Pod},
    helper_pods::HelperPods,
    store::Store,
};
use crate::{
    host::{self, Software},
    request::text,
    simulation::Simulation,
};

pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// The value of the ConfigMap `overlay` in the manifest.
const SETTINGS: &str = "docker.enabled = false\n[kubernetes]\nenabled = true\nencrypted = true\n";
/// The silence after which Kubernetes no longer calls a Node ready.
const NODE_GRACE_PERIOD: Duration = Duration::from_secs(50);
/// The time from the end of a step until the pods of new Nodes work.
const RECOVERY_TIME: Duration = Duration::from_secs(90);
const SETTLE_TIME: Duration = Duration::from_secs(280);

#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// The machine stops. Its Node remains.
    PowerOff(u8),
    /// The machine starts with its old disk.
    Return(u8),
    /// A new machine starts under the host's last Node name.
    Reimage(u8),
    /// A new machine starts under a new Node name, with the host's address.
    Add(u8),
    /// Powers the host off and deletes its Node. Its member must never be listed again.
    EvictWhileOff(u8),
    Partition(u8),
    Heal(u8),
    MakeEligible(u8),
    JoinControlPlane(u8),
    /// Does what a cloud controller does for lost machines.
    DeleteDeadNodes,
    BackUpEtcd,
    RestoreEtcd,
}

pub struct World<'a> {
    pub simulation: &'a mut Simulation,
    pub server: ApiServer,
    cluster: Value,
    /// The last Node name and disk of each host.
    machines: BTreeMap<u8, (String, PathBuf)>,
    /// The address of the pod on each running host.
    pods: BTreeMap<u8, String>,
    /// The member IDs that must never return.
    evicted: Vec<Value>,
    backup: Store,
    /// When each Node's kubelet last reached the API server.
    heartbeats: RefCell<BTreeMap<String, Duration>>,
    helper_pods: RefCell<HelperPods>,
}

impl<'a> World<'a> {
    /// Installs the pod network on `hosts`. Without a `control_plane` Node, the cluster is hosted.
    pub fn install(
        simulation: &'a mut Simulation,
        hosts: &[u8],
        control_plane: Option<u8>,
    ) -> Result<Self> {
        let server = ApiServer::default();
        let own = json!({"name": "overlay", "labels": {"overlay/owner": "overlay-agent"}});
        let namespaced = |kind| format!("api/v1/namespaces/{NAMESPACE}/{kind}");
        for (path, object) in [
            (
                "api/v1/namespaces".into(),
                json!({"metadata": {"name": "kube-system"}}),
            ),
            (
                "api/v1/namespaces/kube-system/configmaps".into(),
                json!({"metadata": {"name": "kube-proxy"}, "data": {"config.conf": "clusterCIDR: 10.77.0.0/16"}}),
            ),
            (namespaced("secrets"), json!({"metadata": own})),
            (
                namespaced("configmaps"),
                json!({"metadata": own, "data": {"overlay-agent.toml": SETTINGS}}),
            ),
            (
                "apis/networking.k8s.io/v1/servicecidrs".into(),
                json!({"metadata": {"name": "kubernetes"}, "spec": {"cidrs": ["10.96.0.0/16"]}}),
            ),
        ] {
            server.call(&format!("POST /{path}"), object)?;
        }
        HelperPods::install(&server)?;
        let mut world = Self {
            simulation,
            server,
            cluster: Value::Null,
            machines: BTreeMap::new(),
            pods: BTreeMap::new(),
            evicted: Vec::new(),
            backup: Store::default(),
            heartbeats: RefCell::default(),
            helper_pods: RefCell::default(),
        };
        for &host in hosts {
            world.boot(host, format!("node-{host}"), None)?;
        }
        world.step(control_plane.map(Operation::JoinControlPlane).as_slice())?;
        Ok(world)
    }

    /// Applies the operations without a pause, and then checks every promise.
    pub fn step(&mut self, operations: &[Operation]) -> Result<()> {
        let applied = operations.iter().try_for_each(|it| self.apply(*it));
        applied
            .and_then(|()| self.check())
            .with_context(|| format!("{operations:?}"))
    }

    fn check(&mut self) -> Result<()> {
        let (simulation, mut pods) = (&*self.simulation, self.pods.clone());
        self.wait_until(SETTLE_TIME, || {
            let nodes = self.nodes()?;
            let is_running = |node| {
                simulation
                    .reachable()
                    .iter()
                    .any(|it| self.machines[it].0 == name(node))
            };
            ensure!(
                nodes.iter().any(|it| is_running(it) && is_eligible(it)),
                "no running Node may be a manager"
            );
            Ok(())
        })?;
        self.wait_until(RECOVERY_TIME, || {
            simulation.attach_containers(POD_NETWORK_NAME, &mut pods)?;
            simulation.check_containers(&pods)
        })?;
        let mut cluster = self.cluster.clone();
        if cluster.is_null() {
            cluster = simulation.status(simulation.reachable()[0])?["cluster"].take();
        }
        self.wait_until(SETTLE_TIME, || {
            simulation.check_agreement(&cluster, &self.evicted)?;
            simulation.check_containers(&pods)
        })?;
        ensure!(
            pods.values().all(|it| it.starts_with("10.77.")),
            "not in kube-proxy's subnet: {pods:?}"
        );
        (self.cluster, self.pods) = (cluster, pods);
        self.simulation.check_history(POD_NETWORK_NAME)
    }

    /// Like [`Simulation::wait_until`], while the controllers of Kubernetes run.
    pub fn wait_until<T>(
        &self,
        limit: Duration,
        mut attempt: impl FnMut() -> Result<T>,
    ) -> Result<T> {
        self.simulation
            .wait_until(limit, || self.run_controllers().and_then(|()| attempt()))
    }

    /// See [`Simulation::check_members`].
    pub fn wait_for_members(&self, host: u8, expected: &str) -> Result<()> {
        self.wait_until(SETTLE_TIME, || {
            self.simulation.check_members(host, expected)
        })
    }

    /// Waits until `count` reachable hosts are voting managers, and returns them.
    pub fn wait_for_managers(&self, count: usize) -> Result<Vec<u8>> {
        self.wait_until(SETTLE_TIME, || {
            let mut managers = Vec::new();
            for host in self.simulation.reachable() {
                let status = self.simulation.status(host)?;
                let votes =
                    status["node"]["role"] == "manager" && status["managers"]["voters"] == count;
                managers.extend(votes.then_some(host));
            }
            ensure!(managers.len() == count, "the managers are {managers:?}");
            Ok(managers)
        })
    }

    pub fn apply(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::PowerOff(host) => {
                self.pods.remove(&host);
                self.simulation.power_off(host)?;
            }
            Operation::Return(host) => {
                let (name, disk) = self.machines[&host].clone();
                self.boot(host, name, Some(disk))?;
            }
            Operation::Reimage(host) => self.boot(host, self.machines[&host].0.clone(), None)?,
            Operation::Add(host) => {
                self.boot(
                    host,
                    format!("node-{host}-{}", self.simulation.kernels.len()),
                    None,
                )?;
            }
            Operation::EvictWhileOff(host) => {
                self.evicted
                    .push(self.simulation.status(host)?["node"]["id"].take());
                self.apply(Operation::PowerOff(host))?;
                self.apply(Operation::DeleteDeadNodes)?;
            }
            Operation::Partition(host) => {
                self.server
                    .0
                    .send_modify(|it| it.partitioned.extend([host]));
                self.simulation.set_partitioned(host, true)?;
            }
            Operation::Heal(host) => {
                self.server
                    .0
                    .send_modify(|it| it.partitioned.retain(|it| *it != host));
                self.simulation.set_partitioned(host, false)?;
            }
            Operation::MakeEligible(host) => self.label(host, ROLE_LABEL, "manager")?,
            Operation::JoinControlPlane(host) => self.label(host, CONTROL_PLANE, "")?,
            Operation::DeleteDeadNodes => {
                for node in self.nodes()? {
                    if self
                        .simulation
                        .hosts
                        .values()
                        .all(|it| it.name != name(&node))
                    {
                        self.server.call(
                            &format!("DELETE /api/v1/nodes/{}", name(&node)),
                            Value::Null,
                        )?;
                    }
                }
            }
            Operation::BackUpEtcd => self.backup = self.server.0.borrow().store.clone(),
            Operation::RestoreEtcd => {
                self.server.0.send_modify(|it| {
                    (it.store, it.restarts) = (self.backup.clone(), it.restarts + 1)
                });
                // A restore includes a restart of all kubelets.
                self.simulation
                    .reachable()
                    .into_iter()
                    .try_for_each(|it| self.register(it))?;
            }
        }
        Ok(())
    }

    fn boot(&mut self, host: u8, node: String, disk: Option<PathBuf>) -> Result<()> {
        let disk = self.simulation.new_disk(disk.as_deref())?;
        let config = host::config(&node, &disk, SETTINGS)?;
        let pod = Pod {
            server: self.server.clone(),
            host,
            node: node.clone(),
        };
        let integration = KubernetesIntegration::with_environment(&config, Arc::new(pod));
        let software = Software {
            config: config.clone(),
            integration: integration.clone(),
            start_tasks: Box::new(move |agent| drop(integration.start(agent, &config))),
        };
        self.machines.insert(host, (node, disk));
        self.register(host)?;
        self.simulation.boot(host, software)
    }

    /// Creates the host's Node unless it exists, as a starting kubelet does.
    fn register(&self, host: u8) -> Result<()> {
        let node = &self.machines[&host].0;
        if !self.nodes()?.iter().any(|it| name(it) == node) {
            let addresses = json!([{"type": "InternalIP", "address": host::address(host)}]);
            let status = json!({"addresses": addresses, "conditions": []});
            self.server.call(
                "POST /api/v1/nodes",
                json!({"metadata": {"name": node}, "status": status}),
            )?;
        }
        Ok(())
    }

    fn label(&self, host: u8, key: &str, value: &str) -> Result<()> {
        let line = format!("PATCH /api/v1/nodes/{}", self.machines[&host].0);
        self.server
            .call(&line, json!({"metadata": {"labels": {key: value}}}))
            .map(drop)
    }

    pub fn nodes(&self) -> Result<Vec<Value>> {
        let mut all = self.server.call("GET /api/v1/nodes", Value::Null)?;
        Ok(serde_json::from_value(all["items"].take())?)
    }

    /// Updates the Nodes' readiness, and starts or stops the helper pods.
    fn run_controllers(&self) -> Result<()> {
        let (nodes, now) = (self.nodes()?, self.simulation.now());
        let mut heartbeats = self.heartbeats.borrow_mut();
        (self.helper_pods.borrow_mut()).run(&self.server, self.simulation, &nodes)?;
        for node in &nodes {
            let mut reachable = self.simulation.reachable().into_iter();
            if let Some(host) = reachable.find(|it| self.machines[it].0 == name(node)) {
                heartbeats.insert(name(node).to_owned(), now);
                let token = self.machines[&host].1.join("run/kubernetes/manager-token");
                if !is_eligible(node) {
                    let _absent = fs::remove_file(&token);
                } else if !token.exists() {
                    fs::create_dir_all(token.with_file_name(""))?;
                    fs::write(&token, "token")?;
                }
            }
            let is_ready = heartbeats
                .get(name(node))
                .is_some_and(|it| now - *it < NODE_GRACE_PERIOD);
            let ready =
                json!({"type": "Ready", "status": if is_ready { "True" } else { "Unknown" }});
            let line = format!("PATCH /api/v1/nodes/{}/status", name(node));
            self.server
                .call(&line, json!({"status": {"conditions": [ready]}}))?;
        }
        Ok(())
    }
}

pub fn name(object: &Value) -> &str {
    text(&object["metadata"]["name"])
}

pub fn is_eligible(node: &Value) -> bool {
    let labels = &node["metadata"]["labels"];
    labels[ROLE_LABEL] == "manager" || labels[CONTROL_PLANE].is_string()
}
