//! A real Kubernetes on the hosts of a lab: API server, controllers and scheduler on host 1, which is also the world
//! outside; kubelet, kube-proxy and containerd on the others, whose Nodes are `node-2` and so on.
//!
//! `cargo xtask test kubernetes` brings the programs, and image and manifest of this release.

mod machine;
mod programs;

use std::{collections::BTreeMap, fs, path::PathBuf, thread, time::Duration};

use anyhow::{Context as _, Result, anyhow};
use serde_json::Value;

pub use self::machine::Machine;
use crate::{
    cluster,
    lab::{Family, Lab, NodeSpec, Spec, eventually},
};

/// For anything to come about, also in a guest.
pub const SETTLE: Duration = Duration::from_secs(280);
/// An address outside the cluster, at which host 1 answers.
pub const WORLD: &str = "198.51.100.1";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Release {
    /// With IPv4 alone, as it was usual.
    Oldest,
    /// With both families.
    Newest,
}

impl Release {
    fn programs(self) -> Result<PathBuf> {
        given(match self {
            Self::Oldest => "OLDEST",
            Self::Newest => "NEWEST",
        })
    }

    fn of_families(self, [four, six]: [impl std::fmt::Display; 2]) -> String {
        match self {
            Self::Oldest => four.to_string(),
            Self::Newest => format!("{four},{six}"),
        }
    }
}

/// A directory that xtask has filled.
fn given(what: &str) -> Result<PathBuf> {
    let variable = format!("OVERLAY_KUBERNETES_{what}");
    let given = std::env::var_os(&variable).map(PathBuf::from);
    given.with_context(|| format!("{variable} is not set: `cargo xtask test kubernetes` does that"))
}

#[derive(Debug)]
pub struct Kubernetes {
    // They end before their network namespaces.
    machines: BTreeMap<u32, Machine>,
    pub lab: Lab,
    release: Release,
}

impl Kubernetes {
    /// Runs a test on a cluster of so many Nodes, which has no pod network yet. Its error comes with the logs.
    pub fn run(
        release: Release,
        nodes: u32,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let spec = (0..=nodes).fold(Spec::new(), |spec, _| spec.node(NodeSpec::new().dual()));
        let mut cluster = Self {
            machines: BTreeMap::new(),
            lab: Lab::new(spec)?,
            release,
        };
        let done = cluster.start(nodes).and_then(|()| test(&mut cluster));
        done.map_err(|error| {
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
        first.shell(&format!("ip address add {WORLD}/32 dev lo"))?;
        let (this, release) = (&*self, self.release);
        let (started, others) = thread::scope(|scope| {
            let others = scope.spawn(|| {
                let others = (2..=nodes + 1).map(|host| Ok((host, this.with_runtime(host)?)));
                others.collect::<Result<Vec<_>>>()
            });
            (programs::control_plane(&mut first, release), others.join())
        });
        self.machines.insert(1, first);
        started?;
        for (host, machine) in others.map_err(|_| anyhow!("a host has not started"))?? {
            self.register(host, machine)?;
        }
        Ok(())
    }

    fn boot(&self, host: u32) -> Result<Machine> {
        let (netns, name) = (&self.lab.node(host)?.netns, cluster::node_name(host));
        Machine::boot(
            netns,
            &name,
            self.release,
            &self.lab.directory().join(&name),
        )
    }

    fn with_runtime(&self, host: u32) -> Result<Machine> {
        let mut machine = self.boot(host)?;
        prepare(&mut machine)?;
        Ok(machine)
    }

    /// Makes host 1 a Node, too: the API server then reaches pods.
    pub fn run_pods_on_the_control_plane(&mut self) -> Result<()> {
        let mut machine = self.machines.remove(&1).context("no host 1")?;
        prepare(&mut machine)?;
        self.register(1, machine)
    }

    fn register(&mut self, host: u32, mut machine: Machine) -> Result<()> {
        let first = self.host(1).unwrap_or(&machine);
        let authority = fs::read_to_string(first.path("/etc/kubernetes/ca.crt"))?;
        let [four, six] = [Family::V4, Family::V6].map(|it| self.lab.underlay.vtep(host, it));
        programs::node(&mut machine, self.release, [four?, six?], &authority)?;
        self.machines.insert(host, machine);
        Ok(())
    }

    /// Ends all that runs on a host. Nothing is left of its disk or of the overlay in its kernel.
    pub fn destroy(&mut self, host: u32) -> Result<()> {
        self.machines.remove(&host);
        crate::container_hosts::power::clear_kernel_state(&self.lab.node(host)?.netns)
    }

    /// The same, and returns what it had stored of the overlay.
    pub fn switch_off(&mut self, host: u32) -> Result<Vec<u8>> {
        let machine = self.host(host)?;
        let agent = self.agent(host)?;
        machine.shell(&format!(
            "kill -STOP {agent}; busybox tar -cf /tmp/disk -C / var/lib/overlay"
        ))?;
        let disk = fs::read(machine.path("/tmp/disk"))?;
        self.destroy(host).map(|()| disk)
    }

    /// Gives a host a new life, with such a `disk` or without.
    pub fn switch_on(&mut self, host: u32, disk: Option<&[u8]>) -> Result<()> {
        let machine = self.with_runtime(host)?;
        if let Some(disk) = disk {
            fs::write(machine.path("/tmp/disk"), disk)?;
            machine.shell("busybox tar -xf /tmp/disk -C /")?;
        }
        self.register(host, machine)
    }

    /// Kills the API server, does something, and starts it again.
    pub fn without_api_server(
        &mut self,
        meanwhile: impl FnOnce(&Self) -> Result<()>,
    ) -> Result<()> {
        let release = self.release;
        self.host_mut(1)?.kill("kube-apiserver")?;
        let done = meanwhile(self);
        programs::api_server(self.host_mut(1)?, release).and(done)
    }

    pub const fn release(&self) -> Release {
        self.release
    }

    pub fn host(&self, host: u32) -> Result<&Machine> {
        self.machines
            .get(&host)
            .with_context(|| format!("host {host} does not run"))
    }

    pub fn host_mut(&mut self, host: u32) -> Result<&mut Machine> {
        self.machines
            .get_mut(&host)
            .with_context(|| format!("host {host} does not run"))
    }

    /// `arguments` are read by a shell.
    pub fn kubectl(&self, arguments: &str) -> Result<String> {
        self.host(1)?.shell(&format!("kubectl {arguments}"))
    }

    pub fn get(&self, what: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("get {what} -o json"))?,
        )?)
    }

    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.host(1)?.write("/tmp/manifest.yaml", manifest)?;
        // Pods are refused until their namespace has its account.
        eventually(SETTLE, || self.kubectl("apply -f /tmp/manifest.yaml")).map(drop)
    }

    /// Applies the manifest of this release, with these texts replaced, and waits for its pods.
    pub fn install(&self, changes: &[(&str, &str)]) -> Result<()> {
        let manifest = fs::read_to_string(given("DIST")?.join("overlay.yaml"))?;
        let change = |text: String, &(old, new): &(&str, &str)| text.replace(old, new);
        self.apply(&changes.iter().fold(manifest, change))?;
        self.rolled_out("-n overlay-system daemonset/overlay")
    }

    /// Waits until each Node has a ready pod of the newest template of a DaemonSet.
    pub fn rolled_out(&self, set: &str) -> Result<()> {
        let nodes = self
            .machines
            .values()
            .filter(|it| it.runs("kubelet"))
            .count();
        eventually(SETTLE, || {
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
    pub fn agent(&self, host: u32) -> Result<u32> {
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
        let inside = format!("busybox nsenter -t {} -m -r", self.agent(host)?);
        let line = format!("{inside} overlay {arguments} --format json || true");
        let said = self.host(host)?.shell(&line)?;
        serde_json::from_str(&said).with_context(|| format!("`overlay {arguments}` says {said:?}"))
    }
}

/// As kubeadm asks for. Without a default route not even a ClusterIP can be asked for.
fn prepare(machine: &mut Machine) -> Result<()> {
    machine.shell(
        "ip route replace default via 192.0.2.1; ip -6 route replace default via 2001:db8::1 || true
         cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding",
    )?;
    programs::runtime(machine)
}
