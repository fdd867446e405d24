//! podman, and pods of containerd, on the hosts of the engines.

use std::fs;

use anyhow::{Result, ensure};
use rustix::mount::mount_bind;

use super::{
    Engines, Machine,
    host::{self, Process},
};
use crate::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::{command, eventually},
};

/// Without systemd, and with the limits of this machine.
const PODMAN: &str = r#"
[containers]
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
runtime = "runc"
"#;

const CONTAINERD: &str = r#"
version = 2
root = "/tmp/pods"
state = "/run/pods"
grpc.address = "/run/pods.sock"
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "box:latest"
restrict_oom_score_adj = true
disable_apparmor = true
containerd.snapshotter = "native"
cni.bin_dir = "/opt/cni/bin"
"#;

impl Engines {
    /// Runs a line of shell among the packages of a node; what it prints. An error unless it succeeds.
    pub fn shell(&self, node: u32, line: &str) -> Result<String> {
        let Machine { engine, host, .. } = self.machine(node)?;
        let mut shell = engine.command(host, "busybox");
        shell
            .args(["sh", "-ec", line])
            .env("CONTAINERS_CONF", "/run/podman.conf")
            .env("STORAGE_DRIVER", "vfs");
        host.adopt(&mut shell)?;
        Ok(command::capture(&mut shell, COMMAND_TIMEOUT)?
            .trim()
            .to_owned())
    }

    /// Gives the runtimes of a node what `overlay cni install` writes, the agent's socket at its usual place, and podman
    /// the image.
    pub fn install_plugin(&self, cluster: &Cluster, node: u32, networks: &[&str]) -> Result<()> {
        let run = cluster.agent(node)?.run_dir();
        self.machine(node)?.host.enter(|| {
            fs::create_dir_all("/run/overlay")?;
            mount_bind(&run, "/run/overlay")?;
            fs::write("/run/podman.conf", PODMAN)?;
            // Names of containers' namespaces end with the host.
            host::new("tmpfs", "/run/netns", "mode=755")
        })?;
        for network in networks {
            cluster.wait_for_network(node, network)?;
            cluster.overlay(
                node,
                &[
                    "cni",
                    "install",
                    "--socket=/run/overlay/agent.sock",
                    "--root=/run/installed",
                    network,
                ],
            )?;
        }
        let copy = "for at in opt usr/lib/netavark etc/cni/net.d etc/containers/networks; do cp -r /run/installed/$at/. /$at; done";
        self.shell(node, &format!("{copy}; podman load -qi /box.tar"))
            .map(drop)
    }

    /// Starts a containerd that is asked as kubelet does.
    pub fn pods(&self, node: u32) -> Result<Pods<'_>> {
        let Machine { engine, host, .. } = self.machine(node)?;
        fs::write(host.path("/run/pods.toml"), CONTAINERD)?;
        self.shell(node, "cp /usr/lib/cni/loopback /opt/cni/bin")?;
        let mut containerd = engine.spawn(host, "containerd", &["--config=/run/pods.toml"])?;
        engine.until(&mut containerd, || host.path("/run/pods.sock").exists())?;
        self.shell(
            node,
            "ctr -a /run/pods.sock -n k8s.io images import --snapshotter native /box.tar",
        )?;
        let pods = Pods {
            engines: self,
            node,
            _containerd: containerd,
        };
        // Else it would ask a registry.
        eventually(SETTLE_TIMEOUT, || {
            ensure!(
                pods.call("ImageService/ListImages", &[])?
                    .contains("box:latest"),
                "no image"
            );
            Ok(())
        })?;
        Ok(pods)
    }
}

/// The Container Runtime Interface of a containerd.
#[derive(Debug)]
pub struct Pods<'a> {
    engines: &'a Engines,
    node: u32,
    _containerd: Process,
}

impl Pods<'_> {
    /// Starts a pod whose TCP port 80 is this one of the host; its id.
    pub fn start(&self, namespace: &str, name: &str, host_port: usize) -> Result<String> {
        let (name, namespace) = (name.as_bytes(), namespace.as_bytes());
        let metadata = [
            field(1, name),
            field(2, &[name, namespace].concat()),
            field(3, namespace),
        ];
        let port = [2 << 3, 80, 3 << 3, host_port].map(varint).concat();
        let config = [field(1, &metadata.concat()), field(5, &port), field(8, &[])];
        let answer = self.call("RuntimeService/RunPodSandbox", &field(1, &config.concat()))?;
        Ok(answer[answer.len() - 64..].to_owned())
    }

    pub fn stop(&self, id: &str) -> Result<()> {
        self.call("RuntimeService/StopPodSandbox", &field(1, id.as_bytes()))
            .map(drop)
    }

    /// The texts in its status, such as its addresses.
    pub fn status(&self, id: &str) -> Result<String> {
        self.call("RuntimeService/PodSandboxStatus", &field(1, id.as_bytes()))
    }

    fn call(&self, method: &str, message: &[u8]) -> Result<String> {
        let file = |name| self.engines.path(self.node, name);
        fs::write(
            file("/run/request")?,
            [
                &[0][..],
                &u32::try_from(message.len())?.to_be_bytes(),
                message,
            ]
            .concat(),
        )?;
        let headers = self.engines.shell(self.node, &format!(
            "curl -sS --http2-prior-knowledge --unix-socket /run/pods.sock -H content-type:application/grpc \
             --data-binary @/run/request -D - -o /run/answer http://localhost/runtime.v1.{method}"
        ))?;
        ensure!(headers.contains("grpc-status: 0"), "{method}: {headers}");
        Ok(String::from_utf8_lossy(&fs::read(file("/run/answer")?)?).into_owned())
    }
}

/// A text or a message in protocol buffers.
fn field(number: usize, bytes: &[u8]) -> Vec<u8> {
    [varint(number << 3 | 2), varint(bytes.len()), bytes.to_vec()].concat()
}

fn varint(number: usize) -> Vec<u8> {
    match number {
        0..0x80 => vec![number as u8],
        _ => [vec![number as u8 | 0x80], varint(number >> 7)].concat(),
    }
}
