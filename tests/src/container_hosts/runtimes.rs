//! Runs Podman containers and containerd CRI pods on the simulated Docker hosts.

use std::fs;

use anyhow::{Result, ensure};
use rustix::mount::mount_bind;

use super::{
    DockerHost, DockerHosts,
    host::{self, Process},
};
use crate::{
    cluster::{COMMAND_TIMEOUT, Cluster, SETTLE_TIMEOUT},
    lab::{command, eventually},
};

/// Configures Podman to work without systemd and to inherit the test machine's resource limits.
const PODMAN_CONFIG: &str = r#"
[containers]
default_ulimits = []
log_driver = "k8s-file"
[engine]
cgroup_manager = "cgroupfs"
events_logger = "none"
lock_type = "file"
runtime = "runc"
"#;

const CONTAINERD_CONFIG: &str = r#"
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

impl DockerHosts {
    /// Runs a shell command line in the root directory of a node's Docker daemon, and returns its
    /// trimmed output. Fails unless the command succeeds.
    pub fn shell(&self, node: u32, line: &str) -> Result<String> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        let mut shell = daemon.command(host, "busybox");
        shell
            .args(["sh", "-ec", line])
            .env("CONTAINERS_CONF", "/run/podman.conf")
            .env("STORAGE_DRIVER", "vfs");
        host.add_to_cgroups(&mut shell)?;
        Ok(command::capture(&mut shell, COMMAND_TIMEOUT)?
            .trim()
            .to_owned())
    }

    /// Prepares a node's container runtimes: installs the files from `overlay cni install`, mounts
    /// the agent's socket at its default path, and loads the test image into Podman.
    pub fn install_plugin(&self, cluster: &Cluster, node: u32, networks: &[&str]) -> Result<()> {
        let run = cluster.agent(node)?.run_dir();
        self.host(node)?.host.enter(|| {
            fs::create_dir_all("/run/overlay")?;
            mount_bind(&run, "/run/overlay")?;
            fs::write("/run/podman.conf", PODMAN_CONFIG)?;
            // Use a private `/run/netns`, so that the containers' named namespaces disappear with
            // the host.
            host::mount_fs("tmpfs", "/run/netns", "mode=755")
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

    /// Starts a containerd that the test controls through the CRI, as kubelet would.
    pub fn start_cri_runtime(&self, node: u32) -> Result<CriRuntime<'_>> {
        let DockerHost { daemon, host, .. } = self.host(node)?;
        fs::write(host.path("/run/pods.toml"), CONTAINERD_CONFIG)?;
        self.shell(node, "cp /usr/lib/cni/loopback /opt/cni/bin")?;
        let mut containerd = daemon.spawn(host, "containerd", &["--config=/run/pods.toml"])?;
        daemon.wait_until_ready(&mut containerd, || host.path("/run/pods.sock").exists())?;
        self.shell(
            node,
            "ctr -a /run/pods.sock -n k8s.io images import --snapshotter native /box.tar",
        )?;
        let pods = CriRuntime {
            hosts: self,
            node,
            _containerd: containerd,
        };
        // Wait until the CRI lists the image. Otherwise containerd would try to pull it from a
        // registry.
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

/// A running containerd with a minimal client for its Container Runtime Interface.
#[derive(Debug)]
pub struct CriRuntime<'a> {
    hosts: &'a DockerHosts,
    node: u32,
    _containerd: Process,
}

impl CriRuntime<'_> {
    /// Starts a pod that publishes its TCP port 80 as `host_port`, and returns the pod's ID.
    pub fn start(&self, namespace: &str, name: &str, host_port: usize) -> Result<String> {
        let (name, namespace) = (name.as_bytes(), namespace.as_bytes());
        let metadata = [
            protobuf_field(1, name),
            protobuf_field(2, &[name, namespace].concat()),
            protobuf_field(3, namespace),
        ];
        let port = [2 << 3, 80, 3 << 3, host_port].map(varint).concat();
        let config = [
            protobuf_field(1, &metadata.concat()),
            protobuf_field(5, &port),
            protobuf_field(8, &[]),
        ];
        let response = self.call(
            "RuntimeService/RunPodSandbox",
            &protobuf_field(1, &config.concat()),
        )?;
        Ok(response[response.len() - 64..].to_owned())
    }

    pub fn stop(&self, id: &str) -> Result<()> {
        self.call(
            "RuntimeService/StopPodSandbox",
            &protobuf_field(1, id.as_bytes()),
        )
        .map(drop)
    }

    /// Returns the pod's raw protobuf status as lossy UTF-8, in which tests can search for strings
    /// such as its addresses.
    pub fn status(&self, id: &str) -> Result<String> {
        self.call(
            "RuntimeService/PodSandboxStatus",
            &protobuf_field(1, id.as_bytes()),
        )
    }

    fn call(&self, method: &str, message: &[u8]) -> Result<String> {
        let file = |name| self.hosts.path(self.node, name);
        fs::write(
            file("/run/request")?,
            [
                &[0][..],
                &u32::try_from(message.len())?.to_be_bytes(),
                message,
            ]
            .concat(),
        )?;
        let headers = self.hosts.shell(self.node, &format!(
            "curl -sS --http2-prior-knowledge --unix-socket /run/pods.sock -H content-type:application/grpc \
             --data-binary @/run/request -D - -o /run/answer http://localhost/runtime.v1.{method}"
        ))?;
        ensure!(headers.contains("grpc-status: 0"), "{method}: {headers}");
        Ok(String::from_utf8_lossy(&fs::read(file("/run/answer")?)?).into_owned())
    }
}

/// Encodes a length-delimited protobuf field, such as a string or a nested message.
fn protobuf_field(number: usize, bytes: &[u8]) -> Vec<u8> {
    [varint(number << 3 | 2), varint(bytes.len()), bytes.to_vec()].concat()
}

fn varint(number: usize) -> Vec<u8> {
    match number {
        0..0x80 => vec![number as u8],
        _ => [vec![number as u8 | 0x80], varint(number >> 7)].concat(),
    }
}
