//! Creates a cluster with the real kubeadm. Host 1 is the control-plane Node, and host 2 joins it.
//!
//! No registry is reachable, so each component's pod runs the BusyBox image and takes its program
//! from the Node. etcd runs outside Kubernetes, because Debian's release lacks kubeadm's probes.

use std::net::SocketAddr;

use anyhow::Result;
use serde_json::{Value, json};

use super::{Kubernetes, KubernetesHost, KubernetesRelease, components};
use crate::lab::{Family, NodeSpec, Spec};

const API_VERSION: &str = "kubeadm.k8s.io/v1beta4";
const BOOTSTRAP_TOKEN: &str = "abcdef.0123456789abcdef";
const PATCHES: &str = "/etc/kubernetes/patches";
/// The file that lets [`super::api`] authenticate. The API server's pod mounts its directory.
const TOKENS: &str = "/etc/kubernetes/pki/tokens";

/// Does the work of kubeadm's systemd unit, which restarts the kubelet until it is configured.
const KUBELET_UNIT: &str = "#!/bin/sh
etc=/etc/kubernetes; lib=/var/lib/kubelet
while sleep 1; do
  [ -s $lib/config.yaml ] && [ -s $lib/kubeadm-flags.env ] || continue
  . $lib/kubeadm-flags.env
  kubelet --bootstrap-kubeconfig=$etc/bootstrap-kubelet.conf --kubeconfig=$etc/kubelet.conf \
    --config=$lib/config.yaml $KUBELET_KUBEADM_ARGS
done";

/// kubeadm's Corefile needs a newer CoreDNS and an upstream server.
const COREFILE: &str = ". {\nhealth\nready\nkubernetes cluster.local\n}\n";

impl Kubernetes {
    /// Runs `test` on a new cluster with the Nodes `node-1` and `node-2`, and no pod network.
    /// `families` is IPv4 and IPv6, or only IPv6. The pod subnets are `10.32.0.0/16` and
    /// `fd00:10:32::/56`.
    pub fn run_with_kubeadm(
        families: &[Family],
        test: impl FnOnce(&mut Self) -> Result<()>,
    ) -> Result<()> {
        let node = || match families.contains(&Family::V4) {
            true => NodeSpec::new().dual(),
            false => NodeSpec::new().v6(),
        };
        let spec = Spec::new().node(node()).node(node());
        let start = |cluster: &mut Self| cluster.start_with_kubeadm(families);
        Self::run_with(spec, KubernetesRelease::Newest, start, test)
    }

    fn start_with_kubeadm(&mut self, families: &[Family]) -> Result<()> {
        for host in [1, 2] {
            let machine = self.boot_for_kubeadm(host, families)?;
            self.machines.insert(host, machine);
        }
        components::start_etcd(self.host_mut(1)?)?;
        let server = SocketAddr::new(self.lab.underlay.vtep(1, families[0])?, 6443);
        self.kubeadm_init(server, families)?;
        self.adapt_addons()?;
        let join = json!({
            "apiVersion": API_VERSION,
            "kind": "JoinConfiguration",
            "skipPhases": ["preflight"],
            "nodeRegistration": self.node_registration(2, families)?,
            "discovery": {"bootstrapToken": {
                "apiServerEndpoint": server.to_string(),
                "token": BOOTSTRAP_TOKEN,
                "unsafeSkipCAVerification": true,
            }},
        });
        kubeadm(self.host(2)?, "join", &[join.to_string()])?;
        self.wait_for_rollout("-n kube-system daemonset/kube-proxy")
    }

    fn boot_for_kubeadm(&self, host: u32, families: &[Family]) -> Result<KubernetesHost> {
        let mut machine = self.boot(host)?;
        // A ClusterIP needs a default route, but its gateway need not exist.
        for family in families {
            machine.shell(match family {
                Family::V4 => "ip route replace default via 192.0.2.254",
                Family::V6 => "ip -6 route replace default via 2001:db8::254",
            })?;
        }
        machine.write("/usr/sbin/kubelet-unit", KUBELET_UNIT)?;
        machine.shell(
            "chmod +x /usr/sbin/kubelet-unit; mkdir -p /usr/local/bin /etc/kubernetes/manifests
             mount --bind /opt/kubernetes /usr/local/bin
             cd /proc/sys/net; echo 1 >ipv4/ip_forward; echo 1 >ipv6/conf/all/forwarding",
        )?;
        components::start_containerd(&mut machine, &self.lab.directory().join("images"))?;
        machine.start("kubelet-unit")?;
        Ok(machine)
    }

    fn node_registration(&self, host: u32, families: &[Family]) -> Result<Value> {
        let mut addresses = Vec::new();
        for family in families {
            addresses.push(self.lab.underlay.vtep(host, *family)?.to_string());
        }
        Ok(json!({
            "criSocket": "unix:///run/containerd/containerd.sock",
            "kubeletExtraArgs": [{"name": "node-ip", "value": addresses.join(",")}],
        }))
    }

    fn kubeadm_init(&self, server: SocketAddr, families: &[Family]) -> Result<()> {
        let first = self.host(1)?;
        first.write(TOKENS, "admin,admin,admin,system:masters\n")?;
        for name in [
            "kube-apiserver",
            "kube-controller-manager",
            "kube-scheduler",
        ] {
            let patch = pod_patch(name).to_string();
            first.write(&format!("{PATCHES}/{name}.json"), &patch)?;
        }
        let subnets = |v4: &'static str, v6: &'static str| {
            let all = families.iter().map(|family| match family {
                Family::V4 => v4,
                Family::V6 => v6,
            });
            Vec::from_iter(all).join(",")
        };
        let init = json!({
            "apiVersion": API_VERSION,
            "kind": "InitConfiguration",
            "skipPhases": ["preflight"],
            "nodeRegistration": self.node_registration(1, families)?,
            "bootstrapTokens": [{"token": BOOTSTRAP_TOKEN}],
            "localAPIEndpoint": {"advertiseAddress": server.ip().to_string()},
            "patches": {"directory": PATCHES},
        });
        let no_election = json!({"extraArgs": [{"name": "leader-elect", "value": "false"}]});
        let cluster = json!({
            "apiVersion": API_VERSION,
            "kind": "ClusterConfiguration",
            "kubernetesVersion": first.shell("/opt/kubeadm/kubeadm version -o short")?,
            "imageRepository": "localhost",
            "etcd": {"external": {"endpoints": ["http://127.0.0.1:2379"]}},
            "apiServer": {
                "certSANs": ["192.0.2.1"],
                "extraArgs": [{"name": "token-auth-file", "value": TOKENS}],
            },
            "controllerManager": no_election,
            "scheduler": no_election,
            "networking": {
                "podSubnet": subnets("10.32.0.0/16", "fd00:10:32::/56"),
                "serviceSubnet": subnets("10.96.0.0/16", "fd00:96::/112"),
            },
        });
        let kubelet = without_keys(components::KUBELET_CONFIG, &["auth", "clusterDNS", "tls"]);
        // kubeadm omits an empty list, and the kubelet would then use its default.
        let kubelet = kubelet.replace("Allocatable: []", "Allocatable: [none]");
        let documents = [
            init.to_string(),
            cluster.to_string(),
            kubelet + "\ncgroupDriver: cgroupfs",
            without_keys(components::KUBE_PROXY_CONFIG, &["clientConnection"]),
        ];
        kubeadm(first, "init", &documents)?;
        // The other modules expect these two files, and this address on host 1.
        first.shell("cd /etc/kubernetes; ln -s admin.conf admin; ln -s pki/ca.crt ca.crt")?;
        if server.is_ipv6() {
            first.shell("ip address add 192.0.2.1/32 dev lo scope host")?;
        }
        Ok(())
    }

    fn adapt_addons(&self) -> Result<()> {
        let mut dns = pod_patch("coredns");
        dns["spec"]["containers"][0]["command"] = json!(["coredns"]);
        let proxy = pod_patch("kube-proxy");
        for (object, patch) in [
            ("configmap/coredns", json!({"data": {"Corefile": COREFILE}})),
            (
                "deployment/coredns",
                json!({"spec": {"replicas": 1, "template": dns}}),
            ),
            ("daemonset/kube-proxy", json!({"spec": {"template": proxy}})),
        ] {
            self.kubectl(&format!("-n kube-system patch {object} -p '{patch}'"))?;
        }
        Ok(())
    }
}

fn kubeadm(machine: &KubernetesHost, command: &str, documents: &[String]) -> Result<()> {
    // Without the first separator, kubeadm would parse the whole file as JSON.
    let text = format!("---\n{}\n", documents.join("\n---\n"));
    machine.write("/etc/kubernetes/kubeadm.yaml", &text)?;
    let line = format!(
        "unset KUBECONFIG; /opt/kubeadm/kubeadm {command} --config /etc/kubernetes/kubeadm.yaml"
    );
    machine.shell(&line).map(drop)
}

/// Returns a patch that lets the container `name` run the Node's programs.
fn pod_patch(name: &str) -> Value {
    let directories = ["usr", "lib", "lib64"];
    let volumes = directories.map(|it| {
        json!({"name": it, "hostPath": {"path": format!("/{it}"), "type": "DirectoryOrCreate"}})
    });
    let mounts = directories.map(|it| json!({"name": it, "mountPath": format!("/{it}")}));
    json!({"spec": {
        "volumes": volumes,
        "containers": [{
            "name": name,
            "image": "box:latest",
            "imagePullPolicy": "Never",
            "env": [{"name": "PATH", "value": "/usr/local/bin:/usr/sbin:/usr/bin"}],
            "volumeMounts": mounts,
            "livenessProbe": null,
        }],
    }})
}

/// Removes the lines of `config` that start with one of `prefixes`, so that kubeadm sets those keys.
fn without_keys(config: &str, prefixes: &[&str]) -> String {
    let is_kept = |line: &&str| !prefixes.iter().any(|it| line.starts_with(it));
    Vec::from_iter(config.lines().filter(is_kept)).join("\n")
}
