//! A real Kubernetes on the hosts of a lab: API server, controllers and scheduler on host 1, which is also the world
//! outside; kubelet, kube-proxy and containerd on the others, whose Nodes are `node-2` and so on.
//!
//! `cargo xtask test kubernetes` brings the programs, and image and manifest of this release.

mod components;
mod machine;

use std::{collections::BTreeMap, fs, path::PathBuf, thread, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use serde_json::Value;

pub use self::machine::KubernetesHost;
use crate::{
    cluster,
    lab::{Family, Lab, NodeSpec, Spec, eventually},
};

/// For anything to come about, also in a guest.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(280);
/// An address outside the cluster, at which host 1 answers.
pub const EXTERNAL_IP: &str = "198.51.100.1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KubernetesRelease {
    /// With IPv4 alone, as it was usual.
    Oldest,
    /// With both families.
    Newest,
}

impl KubernetesRelease {
    fn binaries_dir(self) -> Result<PathBuf> {
        dir_from_env(match self {
            Self::Oldest => "OLDEST",
            Self::Newest => "NEWEST",
        })
    }

    fn join_families(self, [v4, v6]: [impl std::fmt::Display; 2]) -> String {
        match self {
            Self::Oldest => v4.to_string(),
            Self::Newest => format!("{v4},{v6}"),
        }
    }
}

/// A directory that xtask has filled.
fn dir_from_env(suffix: &str) -> Result<PathBuf> {
    let variable = format!("OVERLAY_KUBERNETES_{suffix}");
    let path = std::env::var_os(&variable).map(PathBuf::from);
    path.with_context(|| format!("{variable} is not set: `cargo xtask test kubernetes` does that"))
}

#[derive(Debug)]
pub struct Kubernetes {
    // They end before their network namespaces.
    machines: BTreeMap<u32, KubernetesHost>,
    pub lab: Lab,
    release: KubernetesRelease,
}

impl Kubernetes {
    /// Runs a test on a cluster of so many Nodes, which has no pod network yet. Its error comes with the logs.
    pub fn run(
        release: KubernetesRelease,
        nodes: u32,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let spec = (0..=nodes).fold(Spec::new(), |spec, _| spec.node(NodeSpec::new().dual()));
        let mut cluster = Self {
            machines: BTreeMap::new(),
            lab: Lab::new(spec)?,
            release,
        };
        let result = cluster.start(nodes).and_then(|()| test(&mut cluster));
        result.map_err(|error| {
            let pods = cluster.kubectl("get pods,nodes -A -o wide --request-timeout=9s");
            let machines = cluster.machines.iter();
            let logs = machines.map(|(host, it)| format!("=== host {host}\n{}", it.logs()));
            anyhow!(
                "{}{}\n{error:#}",
                String::from_iter(logs),
                pods.unwrap_or_default()
            )
        })
    }

    fn start(&mut self, nodes: u32) -> Result<()> {
        let mut first = self.boot(1)?;
        first.shell(&format!("ip address add {EXTERNAL_IP}/32 dev lo"))?;
        let (this, release) = (&*self, self.release);
        let (started, others) = thread::scope(|scope| {
            let others = scope.spawn(|| {
                let others = (2..=nodes + 1).map(|host| Ok((host, this.boot_with_runtime(host)?)));
                others.collect::<Result<Vec<_>>>()
            });
            (
                components::start_control_plane(&mut first, release),
                others.join(),
            )
        });
        self.machines.insert(1, first);
        started?;
        for (host, machine) in others.map_err(|_| anyhow!("a host has not started"))?? {
            self.register_node(host, machine)?;
        }
        Ok(())
    }

    fn boot(&self, host: u32) -> Result<KubernetesHost> {
        let (netns, name) = (&self.lab.node(host)?.netns, cluster::node_name(host));
        KubernetesHost::boot(
            netns,
            &name,
            self.release,
            &self.lab.directory().join(&name),
        )
    }

    fn boot_with_runtime(&self, host: u32) -> Result<KubernetesHost> {
        let mut machine = self.boot(host)?;
        prepare_node(&mut machine)?;
        Ok(machine)
    }

    /// Makes host 1 a Node, too: the API server then reaches pods.
    pub fn run_pods_on_the_control_plane(&mut self) -> Result<()> {
        let mut machine = self.machines.remove(&1).context("no host 1")?;
        prepare_node(&mut machine)?;
        self.register_node(1, machine)
    }

    fn register_node(&mut self, host: u32, mut machine: KubernetesHost) -> Result<()> {
        let first = self.host(1).unwrap_or(&machine);
        let ca_cert = fs::read_to_string(first.path("/etc/kubernetes/ca.crt"))?;
        let [v4, v6] = [Family::V4, Family::V6].map(|it| self.lab.underlay.vtep(host, it));
        components::start_node(&mut machine, self.release, [v4?, v6?], &ca_cert)?;
        self.machines.insert(host, machine);
        Ok(())
    }

    /// Ends all that runs on a host. Nothing is left of its disk or of the overlay in its kernel.
    pub fn destroy(&mut self, host: u32) -> Result<()> {
        self.machines.remove(&host);
        crate::container_hosts::power::clear_kernel_state(&self.lab.node(host)?.netns)
    }

    /// The same, and returns what it had stored of the overlay.
    pub fn power_off(&mut self, host: u32) -> Result<Vec<u8>> {
        let machine = self.host(host)?;
        let agent = self.agent_pid(host)?;
        machine.shell(&format!(
            "kill -STOP {agent}; busybox tar -cf /tmp/disk -C / var/lib/overlay"
        ))?;
        let disk = fs::read(machine.path("/tmp/disk"))?;
        self.destroy(host).map(|()| disk)
    }

    /// Gives a host a new life, with such a `disk` or without.
    pub fn power_on(&mut self, host: u32, disk: Option<&[u8]>) -> Result<()> {
        let machine = self.boot_with_runtime(host)?;
        if let Some(disk) = disk {
            fs::write(machine.path("/tmp/disk"), disk)?;
            machine.shell("busybox tar -xf /tmp/disk -C /")?;
        }
        self.register_node(host, machine)
    }

    /// Kills the API server, does something, and starts it again.
    pub fn without_api_server(&mut self, action: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let release = self.release;
        self.host_mut(1)?.kill("kube-apiserver")?;
        let result = action(self);
        components::start_api_server(self.host_mut(1)?, release).and(result)
    }

    pub const fn release(&self) -> KubernetesRelease {
        self.release
    }

    pub fn host(&self, host: u32) -> Result<&KubernetesHost> {
        self.machines
            .get(&host)
            .with_context(|| format!("host {host} does not run"))
    }

    pub fn host_mut(&mut self, host: u32) -> Result<&mut KubernetesHost> {
        self.machines
            .get_mut(&host)
            .with_context(|| format!("host {host} does not run"))
    }

    /// `arguments` are read by a shell.
    pub fn kubectl(&self, arguments: &str) -> Result<String> {
        self.host(1)?.shell(&format!("kubectl {arguments}"))
    }

    pub fn get(&self, resource: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("get {resource} -o json"))?,
        )?)
    }

    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.host(1)?.write("/tmp/manifest.yaml", manifest)?;
        // Pods are refused until their namespace has its account.
        eventually(SETTLE_TIMEOUT, || {
            self.kubectl("apply -f /tmp/manifest.yaml")
        })
        .map(drop)
    }

    /// Applies the manifest of this release, with these texts replaced, and waits for its pods.
    pub fn install(&self, changes: &[(&str, &str)]) -> Result<()> {
        let manifest = fs::read_to_string(dir_from_env("DIST")?.join("overlay.yaml"))?;
        let change = |text: String, &(old, new): &(&str, &str)| text.replace(old, new);
        self.apply(&changes.iter().fold(manifest, change))?;
        self.wait_for_rollout("-n overlay-system daemonset/overlay")
    }

    /// Waits until each Node has a ready pod of the newest template of a DaemonSet.
    pub fn wait_for_rollout(&self, set: &str) -> Result<()> {
        let nodes = self
            .machines
            .values()
            .filter(|it| it.is_running("kubelet"))
            .count();
        eventually(SETTLE_TIMEOUT, || {
            // Asking again and again would take a guest's only processor.
            self.kubectl(&format!("rollout status {set} --timeout=280s"))?;
            let set = self.get(set)?;
            let status = &set["status"];
            let counts = [
                "numberReady",
                "updatedNumberScheduled",
                "currentNumberScheduled",
            ];
            let is_done = status["observedGeneration"] == set["metadata"]["generation"]
                && counts.iter().all(|count| status[count] == nodes);
            anyhow::ensure!(is_done, "{}: {status}", set["metadata"]["name"]);
            Ok(())
        })
    }

    /// The process of a Node's agent.
    pub fn agent_pid(&self, host: u32) -> Result<u32> {
        let pid = self.host(host)?.shell(
            "ctr='ctr -n k8s.io'
             $ctr containers ls -q 'labels.\"io.kubernetes.container.name\"==agent' >/tmp/agents
             $ctr tasks ls | grep -Ff /tmp/agents | grep RUNNING | { read -r _ pid _; echo $pid; }",
        )?;
        pid.parse()
            .with_context(|| format!("no agent runs on host {host}"))
    }

    /// What `overlay` of the image says on a Node, as JSON, whatever its exit status.
    pub fn overlay(&self, host: u32, arguments: &str) -> Result<Value> {
        let inside = format!("busybox nsenter -t {} -m -r", self.agent_pid(host)?);
        let line = format!("{inside} overlay {arguments} --format json || true");
        let output = self.host(host)?.shell(&line)?;
        serde_json::from_str(&output)
            .with_context(|| format!("`overlay {arguments}` says {output:?}"))
    }
}

/// As kubeadm asks for. Without a default route not even a ClusterIP can be asked for.
fn prepare_node(machine: &mut KubernetesHost) -> Result<()> {
    machine.shell(
        "ip route replace default via 192.0.2.1; ip -6 route replace default via 2001:db8::1 || true
         cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding",
    )?;
    components::start_containerd(machine)
}
