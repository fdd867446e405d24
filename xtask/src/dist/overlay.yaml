# Installs the encrypted overlay as the Kubernetes pod network (CNI plugin): kubectl apply -f overlay.yaml
apiVersion: v1
kind: Namespace
metadata:
  name: overlay-system
  labels: { pod-security.kubernetes.io/enforce: privileged }
---
apiVersion: v1
kind: ConfigMap
metadata: { name: overlay, namespace: overlay-system }
data:
  # Agents read this configuration only at startup. After a change, run:
  #   kubectl -n overlay-system rollout restart daemonset/overlay
  overlay-agent.toml: |
    dns.enabled = false
    docker.enabled = false
    [kubernetes]
    enabled = true
    # `encrypted` and `subnets` apply only when the pod network is created. If `subnets` is empty, the agent uses the
    # pod subnets from kubeadm's kube-proxy configuration. If there are none, it uses 10.244.0.0/16 and
    # fd00:10:244::/64, for the address families that the nodes have.
    encrypted = true
    subnets = []
    # Service CIDRs (the ClusterIP ranges). Set them on Kubernetes versions before 1.33, which do not report them.
    service_subnets = []
    # Subnets of the previous pod network, while the cluster migrates from another CNI plugin.
    former_subnets = []
    # Names of overlay members that are not Kubernetes Nodes. Any other member without a Node is evicted.
    # external_members = []
---
# Holds the join token that nodes use to join the overlay cluster. The leader fills it in.
apiVersion: v1
kind: Secret
metadata: { name: overlay, namespace: overlay-system }
---
# The agent that acquires this Lease creates the overlay cluster.
apiVersion: coordination.k8s.io/v1
kind: Lease
metadata: { name: overlay, namespace: overlay-system }
---
# The agents' service account. Its token is on every node, so it must stay read-only.
apiVersion: v1
kind: ServiceAccount
metadata: { name: overlay, namespace: overlay-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlay, namespace: overlay-system }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [overlay], verbs: [get] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [overlay], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlay, namespace: overlay-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlay }
subjects: [{ kind: ServiceAccount, name: overlay, namespace: overlay-system }]
---
# Lets the agents read the pod subnets from the kube-proxy configuration.
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: overlay, namespace: kube-system }
rules:
  - { apiGroups: [""], resources: [configmaps], resourceNames: [kube-proxy], verbs: [get] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: overlay, namespace: kube-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: overlay }
subjects: [{ kind: ServiceAccount, name: overlay, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: overlay }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, watch] }
  - { apiGroups: [""], resources: [endpoints, namespaces, pods, services], verbs: [list, watch] }
  - { apiGroups: [discovery.k8s.io], resources: [endpointslices], verbs: [list, watch] }
  - { apiGroups: [networking.k8s.io], resources: [networkpolicies, servicecidrs], verbs: [list, watch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: overlay }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: overlay }
subjects: [{ kind: ServiceAccount, name: overlay, namespace: overlay-system }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: overlay, namespace: overlay-system }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: overlay }
  template:
    metadata:
      labels: { app.kubernetes.io/name: overlay }
    spec:
      serviceAccountName: overlay
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      hostNetwork: true
      # Some container runtimes identify a pod's network namespace by a process ID.
      hostPID: true
      containers:
        - name: agent
          image: @IMAGE@
          imagePullPolicy: IfNotPresent
          env:
            - name: OVERLAY_KUBERNETES_NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          # The agent sets sysctls on the host and loads kernel modules.
          securityContext: { privileged: true }
          resources:
            requests: { cpu: 50m, memory: 64Mi }
          # A rolling update proceeds to the next node when this agent sees the pod network. The failure threshold is
          # high because the agent may have to wait a long time for a manager.
          startupProbe:
            exec: { command: [overlay, endpoint, ls, --quiet, pods] }
            periodSeconds: 3
            timeoutSeconds: 30
            failureThreshold: 100000
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: settings, mountPath: /etc/overlay, readOnly: true }
            - { name: state, mountPath: /var/lib/overlay }
            - { name: run, mountPath: /run/overlay }
            - { name: pins, mountPath: /sys/fs/bpf, mountPropagation: Bidirectional }
            - { name: namespaces, mountPath: /run/netns, mountPropagation: HostToContainer }
            - { name: plugins, mountPath: /opt/cni/bin }
            - { name: lists, mountPath: /etc/cni/net.d }
            - { name: modules, mountPath: /usr/lib/modules, readOnly: true }
            - { name: iptables-lock, mountPath: /run/xtables.lock }
      volumes:
        - { name: settings, configMap: { name: overlay } }
        - { name: state, hostPath: { path: /var/lib/overlay, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/overlay, type: DirectoryOrCreate } }
        - { name: pins, hostPath: { path: /sys/fs/bpf, type: Directory } }
        - { name: namespaces, hostPath: { path: /run/netns, type: DirectoryOrCreate } }
        # The directories in which the container runtime looks for CNI plugins and CNI configuration.
        - { name: plugins, hostPath: { path: /opt/cni/bin, type: DirectoryOrCreate } }
        - { name: lists, hostPath: { path: /etc/cni/net.d, type: DirectoryOrCreate } }
        - { name: modules, hostPath: { path: /lib/modules } }
        - { name: iptables-lock, hostPath: { path: /run/xtables.lock, type: FileOrCreate } }
---
# The managers' service account. Only the two workloads below use it, and their pods do not run on workers.
apiVersion: v1
kind: ServiceAccount
metadata: { name: ovl-manager, namespace: overlay-system }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: ovl-manager, namespace: overlay-system }
rules:
  - { apiGroups: [""], resources: [secrets], resourceNames: [overlay], verbs: [get, update] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [overlay], verbs: [get, update] }
  # Needed to revoke this account's token on a Node that has become a worker.
  - { apiGroups: [""], resources: [pods], verbs: [delete] }
  - { apiGroups: [apps], resources: [deployments/scale], resourceNames: [ovl-bootstrap], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: ovl-manager, namespace: overlay-system }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ovl-manager }
subjects: [{ kind: ServiceAccount, name: ovl-manager, namespace: overlay-system }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: ovl-manager }
rules:
  # Needed to set the label overlay-role and the annotation overlay/member-id.
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, patch] }
  # Needed to set the Node condition NetworkUnavailable.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: ovl-manager }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ovl-manager }
subjects: [{ kind: ServiceAccount, name: ovl-manager, namespace: overlay-system }]
---
# Passes the managers' service account token to the agents on Nodes that are allowed to be managers. A kubelet cannot
# set the labels that select these Nodes.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: ovl-manager, namespace: overlay-system }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-manager }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ovl-manager }
    spec:
      serviceAccountName: ovl-manager
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      tolerations: [{ operator: Exists }]
      hostNetwork: true
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
              - matchExpressions: [{ key: node-role.kubernetes.io/master, operator: Exists }]
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }]
      containers:
        - name: manager-token
          image: @IMAGE@
          imagePullPolicy: IfNotPresent
          args: [kubernetes, manager-token]
          env:
            - name: OVERLAY_KUBERNETES_NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          resources:
            requests: { cpu: 1m, memory: 8Mi }
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            - { name: handover, mountPath: /run/overlay/kubernetes }
      volumes:
        - { name: handover, hostPath: { path: /run/overlay/kubernetes, type: DirectoryOrCreate } }
        # A projected token expires with its pod. The default token does so only on Kubernetes 1.21 and later.
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
---
# Labels the first manager of a cluster that has no control-plane Nodes. The leader labels every other Node as a worker,
# which keeps this pod off those Nodes. If the cluster has control-plane Nodes, the Deployment scales itself to zero,
# so do not set `replicas`. Remove this Deployment if you label the managers yourself.
apiVersion: apps/v1
kind: Deployment
metadata: { name: ovl-bootstrap, namespace: overlay-system }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-bootstrap }
  template:
    metadata:
      labels: { app.kubernetes.io/name: ovl-bootstrap }
    spec:
      serviceAccountName: ovl-manager
      automountServiceAccountToken: false
      priorityClassName: system-node-critical
      nodeSelector: { kubernetes.io/os: linux }
      # Tolerating every taint would put the pod back on a Node that is being drained.
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node-role.kubernetes.io/master, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: CriticalAddonsOnly, operator: Exists }
      hostNetwork: true
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
              - matchExpressions: [{ key: node-role.kubernetes.io/master, operator: Exists }]
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }]
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference: { matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }] }
            - weight: 100
              preference: { matchExpressions: [{ key: node-role.kubernetes.io/master, operator: Exists }] }
            - weight: 100
              preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }] }
      containers:
        - name: bootstrap
          image: @IMAGE@
          imagePullPolicy: IfNotPresent
          args: [kubernetes, bootstrap]
          env:
            - name: OVERLAY_KUBERNETES_NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          resources:
            requests: { cpu: 1m, memory: 8Mi }
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      volumes:
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
