//! Configures and starts the Kubernetes components and containerd on simulated hosts.

use std::{fs, os::unix::net::UnixStream, path::Path, process::Command};

use anyhow::Result;

use super::{KubernetesRelease, SETTLE_TIMEOUT, api, machine::KubernetesHost, wait_until};
use crate::{
    container_hosts::host::{RUNC_WITHOUT_IPC, is_user_mode_linux},
    lab::{command, eventually},
};

const CERTIFICATES_SCRIPT: &str = "mkdir -p /etc/kubernetes; cd /etc/kubernetes
new='openssl req -x509 -newkey ec -pkeyopt ec_paramgen_curve:P-256 -nodes -days 2 -config /dev/null'
$new -subj /CN=ca -keyout ca.key -out ca.crt -addext basicConstraints=CA:TRUE
$new -subj /CN=api -keyout api.key -out api.crt -CA ca.crt -CAkey ca.key \
  -addext subjectAltName=IP:192.0.2.1,IP:10.96.0.1,DNS:kubernetes.default
$new -subj /CN=kubelet -keyout kubelet.key -out kubelet.crt
openssl pkey -in api.key -pubout -out api.pub
echo admin,admin,admin,system:masters >tokens";

/// The files that each Node gets from the control plane. Without a certificate, every kubelet would
/// generate two RSA keys.
pub const NODE_CERTIFICATES: [&str; 3] = [
    "/etc/kubernetes/ca.crt",
    "/etc/kubernetes/kubelet.crt",
    "/etc/kubernetes/kubelet.key",
];

/// The controllers that start pods and publish them as backends.
const BASIC_CONTROLLERS: &str = "daemonset,deployment,endpoint,endpointslice,nodelifecycle,replicaset,root-ca-cert-publisher,serviceaccount";
const OTHER_CONTROLLERS: &str = "endpointslicemirroring,garbagecollector,job,namespace,podgc,replicationcontroller,serviceaccount-token";

/// The controllers that kube-controller-manager runs.
#[derive(Debug, Clone, Copy)]
pub enum Controllers {
    Basic,
    All,
}

const ADMIN_KUBECONFIG: &str = "
apiVersion: v1
kind: Config
clusters: [{name: test, cluster: {server: 'https://192.0.2.1:6443', certificate-authority: /etc/kubernetes/ca.crt}}]
users: [{name: admin, user: {token: admin}}]
contexts: [{name: test, context: {cluster: test, user: admin}}]
current-context: test";

/// Configures containerd for a root user that may lack `CAP_SYS_RESOURCE`, and for guest kernels
/// that lack most cgroup controllers.
const CONTAINERD_CONFIG: &str = r#"
version = 2
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "box:latest"
disable_apparmor = true
disable_cgroup = true
restrict_oom_score_adj = true
"#;

const IMPORT_SCRIPT: &str =
    "for image in /box.tar /opt/dist/*.tar; do ctr -n k8s.io images import $image; done";

/// Completes the unpacked image. xtask omits the agent from the archive, which containerd hashes.
const ADD_AGENT_SCRIPT: &str =
    "cp /opt/dist/overlay-agent /var/lib/containerd/*.overlayfs/snapshots/*/fs/usr/bin";

/// A script that fakes the CPU clock speed and the keyring sysctls, which kubelet reads and
/// user-mode Linux lacks.
const UML_KUBELET_WORKAROUNDS: &str = "
printf 'processor : 0\ncpu MHz : 1000.0\n' >/etc/cpuinfo; mount --bind /etc/cpuinfo /proc/cpuinfo
cp -r /proc/sys/kernel /etc/sysctls || true; mount --bind /etc/sysctls /proc/sys/kernel
mkdir /etc/sysctls/keys; cd /etc/sysctls/keys; echo 1000000 >root_maxkeys; echo 25000000 >root_maxbytes";

pub const KUBELET_CONFIG: &str = "
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
authentication: {anonymous: {enabled: true}, webhook: {enabled: false}}
authorization: {mode: AlwaysAllow}
cgroupsPerQOS: false
enforceNodeAllocatable: []
failSwapOn: false
clusterDNS: [10.96.0.10]
clusterDomain: cluster.local
evictionHard: {memory.available: 10Mi}
imageGCHighThresholdPercent: 100
tlsCertFile: /etc/kubernetes/kubelet.crt
tlsPrivateKeyFile: /etc/kubernetes/kubelet.key
staticPodPath: /etc/kubernetes/manifests";

pub const KUBE_PROXY_CONFIG: &str = "
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
clientConnection: {kubeconfig: /etc/kubernetes/admin}
conntrack: {maxPerCore: 0, min: 0, tcpEstablishedTimeout: 0s, tcpCloseWaitTimeout: 0s}";

/// The API server uses this admission configuration if the file exists.
const ADMISSION_FILE: &str = "/etc/kubernetes/admission.yaml";
const CRITICAL_PODS_NEED_A_QUOTA: &str = "
apiVersion: apiserver.config.k8s.io/v1
kind: AdmissionConfiguration
plugins:
- name: ResourceQuota
  configuration:
    apiVersion: apiserver.config.k8s.io/v1
    kind: ResourceQuotaConfiguration
    limitedResources:
    - resource: pods
      matchScopes: [{scopeName: PriorityClass, operator: In, values: [system-node-critical, system-cluster-critical]}]";

/// Makes the API server that starts next admit critical pods only under a ResourceQuota.
pub fn limit_critical_pods(machine: &KubernetesHost) -> Result<()> {
    machine.write(ADMISSION_FILE, CRITICAL_PODS_NEED_A_QUOTA)
}

pub fn start_control_plane(
    machine: &mut KubernetesHost,
    release: KubernetesRelease,
    controllers: Controllers,
) -> Result<()> {
    machine.shell(CERTIFICATES_SCRIPT)?;
    machine.write("/etc/kubernetes/admin", ADMIN_KUBECONFIG)?;
    start_etcd(machine)?;
    start_api_server(machine, release)?;
    let common_flags = "--kubeconfig=$KUBECONFIG --leader-elect=false --secure-port=0 --kube-api-qps=200 --kube-api-burst=200";
    let controllers = match controllers {
        Controllers::Basic => BASIC_CONTROLLERS.to_owned(),
        Controllers::All => format!("{BASIC_CONTROLLERS},{OTHER_CONTROLLERS}"),
    };
    machine.start(&format!(
        "kube-controller-manager {common_flags} --controllers={controllers} --root-ca-file=/etc/kubernetes/ca.crt \
         --service-account-private-key-file=/etc/kubernetes/api.key"
    ))?;
    machine.start(&format!("kube-scheduler {common_flags}"))
}

pub fn start_etcd(machine: &mut KubernetesHost) -> Result<()> {
    // On tmpfs, etcd would preallocate 128 MB for its log.
    machine.shell("mkdir /run/etcd; mount -t ramfs ramfs /run/etcd")?;
    machine.start(
        "etcd --data-dir /run/etcd --log-level warn --logger zap \
         --heartbeat-interval 500 --election-timeout 2500",
    )
}

/// Copies the files of the running etcd, as a disk snapshot does.
pub fn save_etcd(machine: &KubernetesHost) -> Result<()> {
    let copy = "etcd=$(busybox pidof etcd); kill -STOP $etcd
                cp -a /run/etcd/member /run/etcd/saved; kill -CONT $etcd";
    machine.shell(copy).map(drop)
}

/// Restarts etcd with the files from [`save_etcd`].
pub fn restore_etcd(machine: &mut KubernetesHost) -> Result<()> {
    let line = machine.kill("etcd")?;
    machine.shell("rm -r /run/etcd/member; mv /run/etcd/saved /run/etcd/member")?;
    machine.start(&line)
}

/// Starts the API server and waits until it is ready.
pub fn start_api_server(machine: &mut KubernetesHost, release: KubernetesRelease) -> Result<()> {
    let subnets = release.join_families(["10.96.0.0/16", "fd00:96::/112"]);
    let at = "/etc/kubernetes";
    // The cache watches every resource in etcd, which causes many thread switches.
    let watch_cache = !is_user_mode_linux();
    let admission = match machine.path(ADMISSION_FILE).exists() {
        true => format!(" --admission-control-config-file={ADMISSION_FILE}"),
        false => String::new(),
    };
    machine.start(&format!(
        "kube-apiserver --etcd-servers=http://127.0.0.1:2379 --advertise-address=192.0.2.1 --allow-privileged \
         --service-cluster-ip-range={subnets} --authorization-mode=Node,RBAC --token-auth-file={at}/tokens \
         --enable-admission-plugins=NodeRestriction{admission} \
         --tls-cert-file={at}/api.crt --tls-private-key-file={at}/api.key --service-account-issuer=https://kubernetes.default \
         --service-account-key-file={at}/api.pub --service-account-signing-key-file={at}/api.key \
         --kubelet-preferred-address-types=InternalIP --enable-priority-and-fairness=false \
         --watch-cache={watch_cache} --etcd-count-metric-poll-period=0"
    ))?;
    wait_until(|| api::get(machine, "/readyz")).map(drop)
}

/// Starts containerd with the test images. The first host imports them, and stores containerd's
/// files in the new directory `image_cache`. Later hosts copy these files, which is much cheaper.
pub fn start_containerd(machine: &mut KubernetesHost, image_cache: &Path) -> Result<()> {
    machine.write("/etc/containerd/config.toml", CONTAINERD_CONFIG)?;
    if is_user_mode_linux() {
        machine.shell("mv /usr/sbin/runc /opt/runc")?;
        machine.write("/usr/sbin/runc", RUNC_WITHOUT_IPC)?;
    }
    machine.shell(
        "chmod +x /usr/sbin/runc; mkdir -p /opt/cni/bin; cp /usr/lib/cni/loopback /opt/cni/bin",
    )?;
    let root = machine.path("/var/lib/containerd");
    if image_cache.exists() {
        copy_tree(image_cache, &root)?;
    } else {
        spawn_containerd(machine)?;
        machine.shell(IMPORT_SCRIPT)?;
        machine.kill("containerd")?;
        copy_tree(&root, image_cache)?;
    }
    machine.shell(ADD_AGENT_SCRIPT)?;
    spawn_containerd(machine)
}

fn spawn_containerd(machine: &mut KubernetesHost) -> Result<()> {
    machine.start("containerd")?;
    let socket = machine.path("/run/containerd/containerd.sock");
    eventually(SETTLE_TIMEOUT, || Ok(UnixStream::connect(&socket)?)).map(drop)
}

fn copy_tree(from: &Path, to: &Path) -> Result<()> {
    command::capture(
        Command::new("cp").arg("-aT").args([from, to]),
        SETTLE_TIMEOUT,
    )
    .map(drop)
}

/// Starts kubelet and kube-proxy on a host. `addresses` is the kubelet's `--node-ip`.
pub fn start_node(
    machine: &mut KubernetesHost,
    release: KubernetesRelease,
    addresses: &str,
) -> Result<()> {
    // The user-mode Linux kernels support few iptables matches, but the oldest release has no other mode.
    let mode = if is_user_mode_linux() && release == KubernetesRelease::Newest {
        "nftables"
    } else {
        "iptables"
    };
    let pods = release.join_families(["10.244.0.0/16", "fd00:10:244::/64"]);
    machine.write("/etc/kubernetes/admin", ADMIN_KUBECONFIG)?;
    machine.write("/etc/kubernetes/kubelet", KUBELET_CONFIG)?;
    fs::create_dir_all(machine.path("/etc/kubernetes/manifests"))?;
    machine.write(
        "/etc/kubernetes/proxy",
        &format!("{KUBE_PROXY_CONFIG}\nmode: {mode}\nclusterCIDR: {pods}"),
    )?;
    if is_user_mode_linux() {
        machine.shell(UML_KUBELET_WORKAROUNDS)?;
    }
    let remote = match release {
        // The upstream suite's probes have one second, which is too short for the guest.
        KubernetesRelease::Oldest if is_user_mode_linux() => {
            "--container-runtime=remote --feature-gates=ExecProbeTimeout=false"
        }
        KubernetesRelease::Oldest => "--container-runtime=remote",
        // Without `cgroupsPerQOS`, the kubelet can panic in `doPodResizeAction`.
        KubernetesRelease::Newest => "--feature-gates=InPlacePodVerticalScaling=false",
    };
    machine.start(&format!(
        "kubelet --kubeconfig=$KUBECONFIG --config=/etc/kubernetes/kubelet {remote} --node-ip={addresses} \
         --housekeeping-interval=1m --container-runtime-endpoint=unix:///run/containerd/containerd.sock"
    ))?;
    machine.start("kube-proxy --config=/etc/kubernetes/proxy")
}
