//! A cluster with one pod on each Node, and a TCP connection between each pair of pods.

use std::{
    collections::{BTreeMap, BTreeSet},
    io::{Read as _, Write as _},
    net::{TcpListener, TcpStream},
    time::{Duration, Instant},
};

use anyhow::{Context as _, Result, ensure};
use overlay_tests::{
    ensure_invariant,
    kubernetes::{Kubernetes, ROLE_LABEL, SETTLE_TIMEOUT, wait_until},
    lab::Netns,
};
use serde_json::Value;

use crate::plain_kubernetes::{
    DISABLE_ENCRYPTION, PROBE_ONCE, checks::ready_pod, nodes::label_as_control_plane,
};

const PODS: &str = "{apiVersion: apps/v1, kind: DaemonSet, metadata: {name: box}, spec: {selector: \
    {matchLabels: {app: box}}, template: {metadata: {labels: {app: box}}, spec: {containers: \
    [{name: box, image: 'box:latest', imagePullPolicy: Never}]}}}}";
/// The text that the pods exchange.
pub const PAYLOAD: &[u8] = b"between two pods";
const CONTROL_PLANE_LABEL: &str = "node-role.kubernetes.io/control-plane";
/// The time from the end of a step until the pods of new Nodes work.
const RECOVERY_TIME: Duration = Duration::from_secs(90);
/// Changes the manifest as the value `bootstrap.recovery=true` does.
const ENABLE_RECOVERY: [(&str, &str); 2] = [
    (
        r#"overlay/recovery: "false""#,
        r#"overlay/recovery: "true""#,
    ),
    (
        "- { key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }",
        "",
    ),
];
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Layout {
    /// No Node is in the control plane, and `bootstrap.recovery` is true.
    Hosted,
    OneControlPlaneNode,
}

#[derive(Debug, Clone, Copy)]
pub enum Operation {
    /// The machine and its disk vanish. Its Node remains.
    Destroy(u32),
    /// A new machine starts under the host's last Node name.
    Reimage(u32),
    /// A new machine starts under a new Node name, with the host's address.
    Add(u32),
    /// Powers the host off, deletes its Node, and waits for the eviction.
    EvictWhileOff(u32),
    /// Starts the host of [`Self::EvictWhileOff`] with its old disk.
    Return(u32),
    Partition(u32),
    Heal(u32),
    MakeEligible(u32),
    JoinControlPlane(u32),
    /// Does what a cloud controller does for lost machines.
    DeleteDeadNodes,
    /// If no running Node may be a manager, deletes the dead Nodes or adds a control-plane Node.
    EnsureEligibleNode,
    BackUpEtcd,
    RestoreEtcd,
}

struct RunningPod {
    name: String,
    addresses: Vec<String>,
    netns: Netns,
}

pub struct World<'a> {
    cluster: &'a mut Kubernetes,
    layout: Layout,
    cluster_id: Value,
    /// The last Node name of each host.
    names: BTreeMap<u32, String>,
    running: BTreeSet<u32>,
    partitioned: BTreeSet<u32>,
    pods: BTreeMap<u32, RunningPod>,
    connections: BTreeMap<(u32, u32), [TcpStream; 2]>,
    /// The pods in the backup of etcd. Kubernetes itself stops the others after a restore.
    backed_up_pods: BTreeSet<String>,
    /// The member IDs that must never return.
    evicted: Vec<Value>,
    disks: BTreeMap<u32, Vec<u8>>,
    steps: u32,
    /// Encrypted tests run in a guest, which is too slow for [`RECOVERY_TIME`].
    is_emulated: bool,
}

impl<'a> World<'a> {
    pub fn install(
        cluster: &'a mut Kubernetes,
        layout: Layout,
        changes: &[(&str, &str)],
    ) -> Result<Self> {
        let mut all_changes = [&PROBE_ONCE[..], changes].concat();
        match layout {
            Layout::Hosted => all_changes.extend(ENABLE_RECOVERY),
            Layout::OneControlPlaneNode => label_as_control_plane(cluster, 2)?,
        }
        cluster.install(&all_changes)?;
        cluster.apply(PODS)?;
        let running = BTreeSet::from_iter(2..2 + super::HOSTS);
        let mut world = Self {
            cluster_id: cluster.overlay(2, "status")?["cluster"].clone(),
            cluster,
            layout,
            names: running
                .iter()
                .map(|it| (*it, format!("node-{it}")))
                .collect(),
            running,
            partitioned: BTreeSet::new(),
            pods: BTreeMap::new(),
            connections: BTreeMap::new(),
            backed_up_pods: BTreeSet::new(),
            evicted: Vec::new(),
            disks: BTreeMap::new(),
            steps: 0,
            is_emulated: !changes.contains(&DISABLE_ENCRYPTION),
        };
        world.step(&[])?;
        Ok(world)
    }

    pub fn is_running(&self, host: u32) -> bool {
        self.running.contains(&host)
    }

    fn reachable(&self) -> Vec<u32> {
        self.running
            .difference(&self.partitioned)
            .copied()
            .collect()
    }

    /// Applies the operations without a pause, and then checks every promise.
    pub fn step(&mut self, operations: &[Operation]) -> Result<()> {
        self.steps += 1;
        let context = format!("step {}: {operations:?}", self.steps);
        for operation in operations {
            self.apply(*operation)
                .with_context(|| format!("{operation:?} in {context}"))?;
        }
        wait_until(|| self.check_eligible_node()).context(context.clone())?;
        let started = Instant::now();
        wait_until(|| self.connect_new_pods()).context(context.clone())?;
        let elapsed = started.elapsed();
        println!("{context}: new pods worked after {elapsed:.0?}");
        ensure!(
            elapsed < RECOVERY_TIME || self.is_emulated,
            "{context} took {elapsed:?}"
        );
        wait_until(|| self.check_members()).context(context.clone())?;
        self.check_pods().context(context)
    }

    fn apply(&mut self, operation: Operation) -> Result<()> {
        match operation {
            Operation::Destroy(host) => {
                self.forget(host);
                self.cluster.destroy(host)?;
            }
            Operation::Reimage(host) => {
                self.cluster.power_on_as(host, &self.names[&host])?;
                self.running.insert(host);
            }
            Operation::Add(host) => {
                self.names
                    .insert(host, format!("node-{host}-{}", self.steps));
                self.apply(Operation::Reimage(host))?;
            }
            Operation::EvictWhileOff(host) => {
                self.evicted
                    .push(self.cluster.overlay(host, "status")?["node"]["id"].clone());
                self.forget(host);
                self.disks.insert(host, self.cluster.power_off(host)?);
                self.apply(Operation::DeleteDeadNodes)?;
            }
            Operation::Return(host) => {
                self.cluster.power_on(host, Some(&self.disks[&host]))?;
                self.running.insert(host);
            }
            Operation::Partition(host) => {
                self.partitioned.insert(host);
                self.cluster.set_partitioned(host, true)?;
            }
            Operation::Heal(host) => {
                self.partitioned.remove(&host);
                self.cluster.set_partitioned(host, false)?;
            }
            Operation::MakeEligible(host) => self.label(host, ROLE_LABEL, "manager")?,
            Operation::JoinControlPlane(host) => self.label(host, CONTROL_PLANE_LABEL, "")?,
            Operation::DeleteDeadNodes => {
                for node in self.nodes()? {
                    let name = node["metadata"]["name"].as_str().context("no name")?;
                    if self.running.iter().all(|it| self.names[it] != name) {
                        self.cluster
                            .kubectl(&format!("delete node {name} --wait=false"))?;
                    }
                }
            }
            Operation::EnsureEligibleNode if self.check_eligible_node().is_ok() => {}
            Operation::EnsureEligibleNode if self.layout == Layout::Hosted => {
                self.apply(Operation::DeleteDeadNodes)?;
            }
            Operation::EnsureEligibleNode => {
                let host = *self.running.last().context("no Node runs")?;
                self.label(host, CONTROL_PLANE_LABEL, "")?;
            }
            Operation::BackUpEtcd => {
                self.backed_up_pods = self.pods.values().map(|it| it.name.clone()).collect();
                self.cluster.back_up_etcd()?;
            }
            Operation::RestoreEtcd => {
                self.pods
                    .retain(|_, it| self.backed_up_pods.contains(&it.name));
                self.drop_connections();
                self.cluster.restore_etcd()?;
            }
        }
        Ok(())
    }

    fn forget(&mut self, host: u32) {
        self.running.remove(&host);
        self.pods.remove(&host);
        self.drop_connections();
    }

    fn drop_connections(&mut self) {
        (self.connections)
            .retain(|(a, b), _| self.pods.contains_key(a) && self.pods.contains_key(b));
    }

    fn label(&self, host: u32, key: &str, value: &str) -> Result<()> {
        let path = format!("nodes/{}", self.names[&host]);
        wait_until(|| self.cluster.label(&path, key, Some(value)))
    }

    fn nodes(&self) -> Result<Vec<Value>> {
        let all = self.cluster.api_get("/api/v1/nodes")?;
        all["items"].as_array().cloned().context("no list")
    }

    fn check_eligible_node(&self) -> Result<()> {
        let is_eligible = |node: &Value| {
            let labels = &node["metadata"]["labels"];
            self.reachable()
                .iter()
                .any(|it| node["metadata"]["name"] == self.names[it])
                && (labels[ROLE_LABEL] == "manager" || labels[CONTROL_PLANE_LABEL].is_string())
        };
        ensure!(
            self.nodes()?.iter().any(is_eligible),
            "no running Node may be a manager"
        );
        Ok(())
    }

    /// Finds the pods of new Nodes, and connects each pair of pods that has no connection yet.
    fn connect_new_pods(&mut self) -> Result<()> {
        let hosts = self.reachable();
        for &host in &hosts {
            if !self.pods.contains_key(&host) {
                let pod = ready_pod(self.cluster, "box", host, &self.names[&host])?;
                // After a restart of its Node, a pod's status can still have the former addresses.
                let interfaces = pod.shell(self.cluster, "ip address")?;
                ensure!(
                    interfaces.contains(&format!(" {}/", pod.addresses[0])),
                    "{interfaces}"
                );
                let (netns, name, addresses) = (pod.netns(self.cluster)?, pod.name, pod.addresses);
                self.pods.insert(
                    host,
                    RunningPod {
                        name,
                        addresses,
                        netns,
                    },
                );
            }
        }
        let pairs = hosts
            .iter()
            .flat_map(|a| hosts.iter().map(move |b| (*a, *b)));
        for (a, b) in pairs.filter(|(a, b)| a < b) {
            if !self.connections.contains_key(&(a, b)) {
                let address = self.pods[&b].addresses[0].as_str();
                let listener = self.pods[&b]
                    .netns
                    .enter(|| TcpListener::bind((address, 0)))??;
                let to = listener.local_addr()?;
                let connect = || TcpStream::connect_timeout(&to, CONNECT_TIMEOUT);
                let client = self.pods[&a]
                    .netns
                    .enter(connect)?
                    .with_context(|| format!("{a} to {b}"))?;
                self.connections
                    .insert((a, b), [client, listener.accept()?.0]);
            }
        }
        Ok(())
    }

    /// Checks that all reachable agents are in the first cluster, with one leader, one epoch and no
    /// evicted member.
    fn check_members(&self) -> Result<()> {
        let (mut leaders, mut epochs) = (BTreeSet::new(), BTreeSet::new());
        for host in self.reachable() {
            let status = self.cluster.overlay(host, "status")?;
            ensure!(
                status["cluster"] == self.cluster_id,
                "host {host}: {status}"
            );
            epochs.insert(status["epoch"]["number"].as_u64().context("no epoch")?);
            let members = self.cluster.overlay(host, "node ls")?;
            let members = members.as_array().context("no list")?;
            let is_evicted = |it: &Value| self.evicted.contains(&it["id"]);
            ensure!(
                !members.iter().any(is_evicted),
                "host {host} lists an evicted node"
            );
            for other in self.reachable() {
                let is_up =
                    |it: &Value| it["name"] == self.names[&other] && it["status"] == "ready";
                ensure!(
                    members.iter().any(is_up),
                    "host {host} lacks host {other}: {members:?}"
                );
            }
            if status["managers"]["leader"] == self.names[&host] {
                leaders.insert(host);
            }
        }
        ensure!(
            leaders.len() == 1 && epochs.len() == 1,
            "leaders {leaders:?}, epochs {epochs:?}"
        );
        Ok(())
    }

    /// Checks that every pod has kept its addresses and connections, and that no address is duplicated.
    fn check_pods(&mut self) -> Result<()> {
        let all = Vec::from_iter(self.pods.values().flat_map(|it| &it.addresses));
        ensure_invariant!(
            BTreeSet::from_iter(&all).len() == all.len(),
            "duplicate address: {all:?}"
        );
        for host in self.reachable() {
            let pod = wait_until(|| ready_pod(self.cluster, "box", host, &self.names[&host]))?;
            let known = &self.pods[&host];
            ensure!(
                (&pod.name, &pod.addresses) == (&known.name, &known.addresses),
                "{} changed",
                known.name
            );
        }
        let mut received = [0; PAYLOAD.len()];
        for ((a, b), [client, server]) in &mut self.connections {
            if !self.partitioned.contains(a) && !self.partitioned.contains(b) {
                server.set_read_timeout(Some(SETTLE_TIMEOUT))?;
                for _ in 0..100 {
                    client.write_all(PAYLOAD)?;
                    server
                        .read_exact(&mut received)
                        .with_context(|| format!("{a} to {b}"))?;
                }
            }
        }
        Ok(())
    }

    /// Waits until `count` running hosts are voting managers, and returns them.
    pub fn wait_for_managers(&self, count: usize) -> Result<Vec<u32>> {
        wait_until(|| {
            let mut managers = Vec::new();
            for host in self.reachable() {
                let status = self.cluster.overlay(host, "status")?;
                if status["node"]["role"] == "manager" && status["managers"]["voters"] == count {
                    managers.push(host);
                }
            }
            ensure!(managers.len() == count, "the managers are {managers:?}");
            Ok(managers)
        })
    }
}
