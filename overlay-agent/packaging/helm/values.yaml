image:
  repository: localhost/overlay
  # The default is the chart's appVersion.
  tag: ""
  # A digest such as sha256:… takes precedence over the tag.
  digest: ""
  pullPolicy: IfNotPresent
# For example: [{ name: registry-credentials }]
imagePullSecrets: []

# Selects the defaults of `cni` and `subnets` for a Kubernetes distribution:
#   k3s           k3s with --flannel-backend=none
#   k3s-flannel   k3s that still runs its built-in flannel, during a migration
#   rke2          RKE2 with `cni: none`
# Each preset is tested with the distribution's directories, but not with the distribution itself.
preset: ""

# Whether pod traffic between Nodes is encrypted. An upgrade can turn encryption on under traffic, but never off.
encrypted: true
# Pods get their addresses from these subnets. While pods run, you can only add or widen one. The default is
# 10.42.0.0/16 with the presets k3s and rke2. Otherwise it is the pod subnets that kubeadm was given, or else
# 10.244.0.0/16 and fd00:10:244::/64.
subnets: []
# Service CIDRs (the ClusterIP ranges). Set them on Kubernetes versions before 1.33, which do not report them.
serviceSubnets: []
# Subnets of the previous pod network, while the cluster migrates from another CNI plugin.
formerSubnets: []
# Ranges outside the cluster, such as a LAN or a VPN, that may connect to pod addresses through a Node. A pod on that
# Node sees the client's address. A pod on another Node sees the first Node's address in the pod network.
routableFrom: []
# Destinations outside the cluster that see a pod's own address instead of its Node's. Their replies must be routed to
# the pod's own Node.
nonMasqueradeCIDRs: []
# Routes that send the connections of selected pods through other Nodes, such as those with a fixed egress address:
#   - name: partner
#     to: [198.51.100.0/24]
#     namespaceSelector: {matchLabels: {team: payments}}
#     via: [{node: edge-1, addresses: [203.0.113.7]}, {node: edge-2, addresses: [203.0.113.8]}]
routes: []
# Names of overlay members that are not Kubernetes Nodes. Any other member without a Node is evicted.
externalMembers: []
# The MTU of pod interfaces. 0 derives it from the Nodes' interfaces. A change also applies to running pods.
mtu: 0

# The transport of encrypted pod traffic. auto uses ESP, and ESP in UDP between Nodes that ESP does not connect. udp
# always uses ESP in UDP. esp disables the fallback. A path through NAT uses UDP with every value.
transport: auto
# Up to four addresses or DNS names at which a NAT router forwards UDP to the control port, such as "203.0.113.7".
# They apply to every Node. For one Node, set its annotation overlay/public-addresses instead. Most clusters need
# neither, because Nodes learn their public addresses from each other.
publicAddresses: []

ports:
  # Control connections (TCP), gossip and ESP in UDP (UDP). A Node keeps the port that it joined with.
  control: 7790
  # Unencrypted pod traffic (UDP). You cannot change this after the installation.
  vxlan: 4789
  # Prometheus metrics (TCP), if `metrics.enabled` is true.
  metrics: 7791

# The directories in which the container runtime looks for CNI plugins and CNI configuration. The defaults are
# /opt/cni/bin and /etc/cni/net.d, unless the preset has others.
cni:
  binDir: ""
  confDir: ""

endpoints:
  # The kind of interface that new pods get: auto, netkit or veth. Kata Containers needs veth.
  device: auto

# The address of the Kubernetes API server. Set it if the Nodes cannot reach the ClusterIP of the Service `kubernetes`
# before the pod network exists. The API server's certificate must include this name or IP address.
apiServer:
  host: ""
  port: 6443

# At the first installation in a cluster without control-plane Nodes, the Deployments ovl-bootstrap and
# ovl-first-manager make any Node the first manager, unless you have labelled one.
bootstrap:
  enabled: true
  # Whether that happens again after all managers' Nodes have been deleted, as with spot instances or after scaling to
  # zero. Any worker can then get the managers' token. With false, you label a Node instead. Leave it false with
  # control-plane Nodes.
  recovery: false
  # The pods tolerate the usual control-plane taints, and these in addition.
  tolerations: []

# A ResourceQuota that limits nothing. Without it, GKE rejects the chart's critical pods outside kube-system.
resourceQuota:
  enabled: true

# error, warn, info, debug or trace, or levels per module such as "info,overlay_agent::daemon=debug".
logLevel: info

metrics:
  # The agents serve metrics on the Node's network, without authentication.
  enabled: false
  # Use "::" if the Nodes' primary addresses are IPv6.
  address: 0.0.0.0
  # A PodMonitor for the Prometheus Operator, whose CRDs must be installed.
  podMonitor:
    enabled: false
    # The default is Prometheus's global scrape interval.
    interval: ""
    # Labels that the Prometheus object's `podMonitorSelector` requires.
    labels: {}

# Resources of the agent.
resources:
  requests: { cpu: 50m, memory: 64Mi }
# Resources of the helper pods ovl-manager, ovl-bootstrap and ovl-first-manager.
helperResources:
  requests: { cpu: 1m, memory: 8Mi }

# How many agents a rolling update replaces at a time, as a number or a percentage.
maxUnavailable: 1
# A Node without an agent cannot run pods on the overlay. Every control-plane Node needs an agent.
nodeSelector: { kubernetes.io/os: linux }
# Tolerations of the DaemonSets overlay and ovl-manager.
tolerations: [{ operator: Exists }]
podAnnotations: {}
podLabels: {}

# Further settings of overlay-agent.toml: `log.format` and the rest of the section `data_plane`. For example:
#   data_plane: { xdp: "off", map_sizes: { connections: 500000 } }
extraConfig: {}

# Renders a manifest for `helm template` and `kubectl apply`, such as overlay.yaml. The manifest includes the
# Namespace, and has no checksum that restarts the agents when the settings change.
plainManifest: false
