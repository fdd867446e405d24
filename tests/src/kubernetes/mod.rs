//! Runs a real Kubernetes cluster on the hosts of a lab.
//!
//! Host 1 runs the API server, the controllers and the scheduler, and also acts as the outside
//! network. The other hosts run kubelet, kube-proxy and containerd, and their Nodes are called
//! `node-2` and so on.
//!
//! `cargo xtask test kubernetes` provides the Kubernetes binaries, Helm, and the image, chart and
//! manifest of this release.

pub mod api;
mod components;
mod faults;
pub mod helm;
mod kubeadm;
mod machine;

use std::{
    collections::BTreeMap,
    fs,
    os::unix::net::UnixStream,
    path::{Path, PathBuf},
    thread,
    time::Duration,
};

use anyhow::{Context as _, Result, anyhow};
use rustix::net::sockopt::socket_peercred;
use serde_json::{Value, json};

use self::components::Controllers;
pub use self::machine::KubernetesHost;
use crate::{
    cluster,
    container_hosts::host::is_user_mode_linux,
    http,
    lab::{Family, Lab, NodeSpec, Spec, eventually},
};

/// The Node labels that the manual names.
pub const ROLE_LABEL: &str = "node-restriction.kubernetes.io/overlay-role";
pub const STANDBY_LABEL: &str = "overlay/standby";
/// Time limit for the cluster to reach an expected state, long enough for a guest VM.
pub const SETTLE_TIMEOUT: Duration = Duration::from_secs(280);
/// An address outside the cluster, which is assigned to host 1.
pub const EXTERNAL_IP: &str = "198.51.100.1";
const AGENT_SOCKET: &str = "/run/overlay/agent.sock";

/// Retries `attempt` for up to [`SETTLE_TIMEOUT`], or three times as long in user-mode Linux. It
/// polls less often than [`eventually`], because most changes in Kubernetes take seconds.
pub fn wait_until<T>(mut attempt: impl FnMut() -> Result<T>) -> Result<T> {
    let slowdown = if is_user_mode_linux() { 3 } else { 1 };
    let pause = slowdown * Duration::from_millis(300);
    eventually(slowdown * SETTLE_TIMEOUT, || {
        attempt().inspect_err(|_| thread::sleep(pause))
    })
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum KubernetesRelease {
    /// The oldest tested release, run with IPv4 only, as was usual at its time.
    Oldest,
    /// The newest tested release, run with dual-stack networking.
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

/// Returns the directory that xtask passes in the variable `OVERLAY_KUBERNETES_<suffix>`.
fn dir_from_env(suffix: &str) -> Result<PathBuf> {
    crate::image::path_from_env(&format!("OVERLAY_KUBERNETES_{suffix}"))
}

#[derive(Debug)]
pub struct Kubernetes {
    // Declared before `lab`, so that the hosts are dropped before their network namespaces.
    machines: BTreeMap<u32, KubernetesHost>,
    pub lab: Lab,
    release: KubernetesRelease,
    limits_critical_pods: bool,
}

impl Kubernetes {
    /// Runs `test` on a new cluster with `nodes` Nodes and no pod network. If the test fails, the
    /// hosts' logs are added to the error.
    pub fn run(
        release: KubernetesRelease,
        nodes: u32,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        Self::run_in(dual_stack_hosts(nodes), release, test)
    }

    /// Like [`Self::run`] with the newest release, but nothing deletes orphaned objects. This is
    /// cheaper, because the garbage collector watches every resource.
    pub fn run_without_garbage_collection(
        nodes: u32,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let spec = dual_stack_hosts(nodes);
        let start = |cluster: &mut Self| cluster.start(Controllers::Basic);
        Self::run_with(spec, KubernetesRelease::Newest, start, test)
    }

    /// Like [`Self::run_without_garbage_collection`], but critical pods need a ResourceQuota, as on GKE.
    pub fn run_with_limited_critical_pods(
        nodes: u32,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let start = |cluster: &mut Self| {
            cluster.limits_critical_pods = true;
            cluster.start(Controllers::Basic)
        };
        let spec = dual_stack_hosts(nodes);
        Self::run_with(spec, KubernetesRelease::Newest, start, test)
    }

    /// Like [`Self::run`], on the hosts of `spec`. Host 1 must not be in a site.
    pub fn run_in(
        spec: Spec,
        release: KubernetesRelease,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        Self::run_with(spec, release, |it| it.start(Controllers::All), test)
    }

    fn run_with(
        spec: Spec,
        release: KubernetesRelease,
        start: impl FnOnce(&mut Self) -> Result<()>,
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let mut cluster = Self {
            machines: BTreeMap::new(),
            lab: Lab::new(spec)?,
            release,
            limits_critical_pods: false,
        };
        let result = start(&mut cluster).and_then(|()| test(&mut cluster));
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

    fn start(&mut self, controllers: Controllers) -> Result<()> {
        let nodes = u32::try_from(self.lab.spec.nodes.len())? - 1;
        let mut first = self.boot(1)?;
        first.shell(&format!("ip address add {EXTERNAL_IP}/32 dev lo"))?;
        if self.limits_critical_pods {
            components::limit_critical_pods(&first)?;
        }
        if !self.lab.underlay.sites().is_empty() {
            // The certificates and the configuration files have the switched underlay's address.
            first.shell("ip address add 192.0.2.1/32 dev lo")?;
            let host = self.lab.underlay.vtep(1, Family::V4)?;
            (self.lab.underlay.netns).ip(&format!("route add 192.0.2.1 via {host}"))?;
        }
        let (this, release) = (&*self, self.release);
        let (started, others) = thread::scope(|scope| {
            let others = scope.spawn(|| {
                let others = (2..=nodes + 1).map(|host| Ok((host, this.boot_with_runtime(host)?)));
                others.collect::<Result<Vec<_>>>()
            });
            (
                components::start_control_plane(&mut first, release, controllers),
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
        prepare_node(&mut machine, self.lab.directory())?;
        Ok(machine)
    }

    /// Registers host 1 as a Node too, so that the API server can reach pods.
    pub fn run_pods_on_the_control_plane(&mut self) -> Result<()> {
        let mut machine = self.machines.remove(&1).context("no host 1")?;
        prepare_node(&mut machine, self.lab.directory())?;
        self.register_node(1, machine)
    }

    fn register_node(&mut self, host: u32, mut machine: KubernetesHost) -> Result<()> {
        let first = self.host(1).unwrap_or(&machine);
        for file in components::NODE_CERTIFICATES {
            machine.write(file, &fs::read_to_string(first.path(file))?)?;
        }
        let [v4, v6] = [Family::V4, Family::V6].map(|it| self.lab.underlay.vtep(host, it));
        let addresses = match self.lab.spec.nodes[usize::try_from(host)? - 1].ipv6 {
            true => self.release.join_families([v4?, v6?]),
            false => v4?.to_string(),
        };
        components::start_node(&mut machine, self.release, &addresses)?;
        self.machines.insert(host, machine);
        Ok(())
    }

    /// Kills all processes of a host, and discards its disk and the overlay's kernel state.
    pub fn destroy(&mut self, host: u32) -> Result<()> {
        self.machines.remove(&host);
        crate::container_hosts::power::clear_kernel_state(&self.lab.node(host)?.netns)
    }

    /// Like [`Self::destroy`], but returns a tar archive of the overlay's state directory.
    pub fn power_off(&mut self, host: u32) -> Result<Vec<u8>> {
        self.power_off_keeping(host, "var/lib/overlay")
    }

    /// Restarts a Node that keeps the overlay's state and its CNI files. The Node loses its
    /// containers, so the kubelet creates new sandboxes for its pods.
    pub fn reboot(&mut self, host: u32) -> Result<()> {
        let disk = self.power_off_keeping(host, "var/lib/overlay etc/cni opt/cni")?;
        self.power_on(host, Some(&disk))
    }

    /// `directories` are relative to the host's root, and separated by spaces.
    fn power_off_keeping(&mut self, host: u32, directories: &str) -> Result<Vec<u8>> {
        let machine = self.host(host)?;
        let agent = self.agent_pid(host)?;
        machine.shell(&format!(
            "kill -STOP {agent}; busybox tar -cf /tmp/disk -C / {directories}"
        ))?;
        let disk = fs::read(machine.path("/tmp/disk"))?;
        self.destroy(host).map(|()| disk)
    }

    /// Boots a host again. `disk` is an optional archive from [`Self::power_off`] to restore.
    pub fn power_on(&mut self, host: u32, disk: Option<&[u8]>) -> Result<()> {
        let mut machine = self.boot(host)?;
        if let Some(disk) = disk {
            fs::write(machine.path("/tmp/disk"), disk)?;
            machine.shell("busybox tar -xf /tmp/disk -C /")?;
        }
        prepare_node(&mut machine, self.lab.directory())?;
        self.register_node(host, machine)
    }

    /// Kills the API server, runs `action`, and restarts the API server.
    pub fn without_api_server(&mut self, action: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        let release = self.release;
        self.host_mut(1)?.kill("kube-apiserver")?;
        let result = action(self);
        components::start_api_server(self.host_mut(1)?, release).and(result)
    }

    /// Runs `action`, and then restores etcd to its state before `action`. Only etcd and the API
    /// server restart, and the revision is not raised.
    pub fn revert_etcd(&mut self, action: impl FnOnce(&Self) -> Result<()>) -> Result<()> {
        components::save_etcd(self.host(1)?)?;
        action(self)?;
        let release = self.release;
        let machine = self.host_mut(1)?;
        machine.kill("kube-apiserver")?;
        components::restore_etcd(machine)?;
        components::start_api_server(machine, release)
    }

    pub const fn release(&self) -> KubernetesRelease {
        self.release
    }

    pub fn host(&self, host: u32) -> Result<&KubernetesHost> {
        self.machines
            .get(&host)
            .with_context(|| format!("host {host} is not running"))
    }

    pub fn host_mut(&mut self, host: u32) -> Result<&mut KubernetesHost> {
        self.machines
            .get_mut(&host)
            .with_context(|| format!("host {host} is not running"))
    }

    /// Runs kubectl on host 1 and returns its output. A shell interprets `arguments`.
    pub fn kubectl(&self, arguments: &str) -> Result<String> {
        self.host(1)?.shell(&format!("kubectl {arguments}"))
    }

    pub fn get(&self, resource: &str) -> Result<Value> {
        Ok(serde_json::from_str(
            &self.kubectl(&format!("get {resource} -o json"))?,
        )?)
    }

    /// Returns the object or list at an API path. Unlike [`Self::get`], this starts no process.
    pub fn api_get(&self, path: &str) -> Result<Value> {
        Ok(serde_json::from_str(&api::get(self.host(1)?, path)?)?)
    }

    /// Changes an object of the core API. `path` follows `/api/v1/`.
    pub fn patch(&self, path: &str, patch: &str) -> Result<()> {
        api::call(self.host(1)?, &format!("PATCH /api/v1/{path}"), patch).map(drop)
    }

    /// Sets a label, or removes it if `value` is `None`. `path` follows `/api/v1/`.
    pub fn label(&self, path: &str, key: &str, value: Option<&str>) -> Result<()> {
        let patch = json!({"metadata": {"labels": {key: value}}});
        self.patch(path, &patch.to_string())
    }

    /// Applies a test's own objects. It skips validation, which triples the CPU time of kubectl.
    pub fn apply(&self, manifest: &str) -> Result<()> {
        self.kubectl_apply(manifest, false)
    }

    fn kubectl_apply(&self, manifest: &str, validate: bool) -> Result<()> {
        self.host(1)?.write("/tmp/manifest.yaml", manifest)?;
        let apply = format!("apply --validate={validate} -f /tmp/manifest.yaml");
        // Retry, because pods are rejected until their namespace has its service account.
        wait_until(|| self.kubectl(&apply)).map(drop)
    }

    /// Applies this release's manifest with the text replacements in `changes`.
    pub fn apply_manifest(&self, changes: &[(&str, &str)]) -> Result<()> {
        let manifest = fs::read_to_string(dir_from_env("DIST")?.join("overlay.yaml"))?;
        // The tests on the host validate the same manifest at a lower cost.
        let validate = !is_user_mode_linux();
        self.kubectl_apply(&replace_all(manifest, changes), validate)
    }

    /// Like [`Self::apply_manifest`], but also waits until the agents are ready.
    pub fn install(&self, changes: &[(&str, &str)]) -> Result<()> {
        self.apply_manifest(changes)?;
        self.wait_for_rollout("-n overlay-system daemonset/overlay")
    }

    /// Like [`Self::install`], with the previous release's image and manifest.
    pub fn install_previous(&self, changes: &[(&str, &str)]) -> Result<()> {
        let manifest = fs::read_to_string(dir_from_env("PREVIOUS")?.join("overlay.yaml"))?;
        self.import_previous_image()?;
        self.apply(&replace_all(manifest, changes))?;
        self.wait_for_rollout("-n overlay-system daemonset/overlay")
    }

    fn import_previous_image(&self) -> Result<()> {
        for node in self.machines.values().filter(|it| it.is_running("kubelet")) {
            node.shell("ctr -n k8s.io images import /opt/previous/image.tar")?;
        }
        Ok(())
    }

    /// Waits until every Node has a ready pod from the DaemonSet's newest template. `set` has the
    /// form `[-n NAMESPACE] daemonset/NAME`.
    pub fn wait_for_rollout(&self, set: &str) -> Result<()> {
        let nodes = self
            .machines
            .values()
            .filter(|it| it.is_running("kubelet"))
            .count();
        let (options, name) = set.split_once("daemonset/").context("not a DaemonSet")?;
        let namespace = options.strip_prefix("-n ").map_or("default", str::trim);
        let path = format!("/apis/apps/v1/namespaces/{namespace}/daemonsets/{name}");
        wait_until(|| {
            let set = self.api_get(&path)?;
            let status = &set["status"];
            let counts = [
                "numberAvailable",
                "updatedNumberScheduled",
                "currentNumberScheduled",
            ];
            let is_done = status["observedGeneration"] == set["metadata"]["generation"]
                && counts.iter().all(|count| status[count] == nodes);
            anyhow::ensure!(is_done, "{}: {status}", set["metadata"]["name"]);
            Ok(())
        })
    }

    /// Returns the PID of the agent on a Node.
    pub fn agent_pid(&self, host: u32) -> Result<u32> {
        let socket = UnixStream::connect(self.host(host)?.path(AGENT_SOCKET))
            .with_context(|| format!("no agent runs on host {host}"))?;
        Ok(socket_peercred(&socket)?
            .pid
            .as_raw_nonzero()
            .get()
            .try_into()?)
    }

    /// Runs `overlay` in the agent's container on a Node, and returns its JSON output, whatever its
    /// exit status. The commands in [`cluster::API_SHORTCUTS`] go directly to the agent's API.
    pub fn overlay(&self, host: u32, arguments: &str) -> Result<Value> {
        let mut shortcuts = cluster::API_SHORTCUTS.iter();
        if let Some((_, path)) = shortcuts.find(|(words, _)| words.join(" ") == arguments) {
            let socket = self.host(host)?.path(AGENT_SOCKET);
            let response = http::request(&socket, "GET", path, None, SETTLE_TIMEOUT)?;
            anyhow::ensure!(response.status == 200, "GET {path}: {response:?}");
            return Ok(serde_json::from_str(&response.body)?);
        }
        let output = self.overlay_text(host, &format!("{arguments} --format json || true"))?;
        serde_json::from_str(&output)
            .with_context(|| format!("`overlay {arguments}` printed {output:?}"))
    }

    /// Runs `overlay` in the agent's container on a Node, and returns its output. A shell interprets
    /// `arguments`. Fails unless the command succeeds.
    pub fn overlay_text(&self, host: u32, arguments: &str) -> Result<String> {
        let agent = self.agent_pid(host)?;
        let line = format!("busybox nsenter -t {agent} -m -r overlay {arguments}");
        self.host(host)?.shell(&line)
    }
}

fn replace_all(text: String, changes: &[(&str, &str)]) -> String {
    let change = |text: String, &(old, new): &(&str, &str)| text.replace(old, new);
    changes.iter().fold(text, change)
}

/// Returns a lab for the control plane and `nodes` Nodes.
fn dual_stack_hosts(nodes: u32) -> Spec {
    (0..=nodes).fold(Spec::new(), |spec, _| spec.node(NodeSpec::new().dual()))
}

/// Enables IP forwarding as kubeadm requires, adds default routes, and starts containerd. Without a
/// default route, even connections to a ClusterIP would fail.
fn prepare_node(machine: &mut KubernetesHost, lab_directory: &Path) -> Result<()> {
    machine.shell(
        "ip route show default | grep -q . || ip route add default via 192.0.2.1
         ip -6 route replace default via 2001:db8::1 || true
         cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding",
    )?;
    components::start_containerd(machine, &lab_directory.join("images"))
}
