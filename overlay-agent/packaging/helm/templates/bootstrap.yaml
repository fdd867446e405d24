{{- /* The fields that the pods of both Deployments share. `command` is the agent's subcommand. */ -}}
{{- define "overlay.bootstrapPodSpec" -}}
{{- $root := .root -}}
automountServiceAccountToken: false
{{ include "overlay.podSpec" $root }}
# Tolerating every taint would put the pod back on a Node that is being drained.
tolerations:
  - { key: node-role.kubernetes.io/control-plane, operator: Exists }
  - { key: node-role.kubernetes.io/master, operator: Exists }
  - { key: node-role.kubernetes.io/etcd, operator: Exists }
  - { key: node.kubernetes.io/not-ready, operator: Exists }
  - { key: node.kubernetes.io/network-unavailable, operator: Exists }
  - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
  - { key: CriticalAddonsOnly, operator: Exists }
  {{- with $root.Values.bootstrap.tolerations }}{{ toYaml . | nindent 2 }}{{ end }}
hostNetwork: true
# A deletion takes effect without the kubelet's consent, and revokes the pod's token.
terminationGracePeriodSeconds: 0
containers:
  - name: bootstrap
    {{- include "overlay.image" $root | nindent 4 }}
    args: [kubernetes, {{ .command }}]
    env:
      {{- include "overlay.env" $root | nindent 6 }}
    {{- include "overlay.helperContainer" $root | nindent 4 }}
    volumeMounts:
      - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
volumes:
  {{- include "overlay.accountVolume" $root | nindent 2 }}
{{- end -}}

{{- /* Prefers the Nodes that may be managers. A kubelet cannot set these labels. */ -}}
{{- define "overlay.managerPreference" -}}
preferredDuringSchedulingIgnoredDuringExecution:
  - weight: 100
    preference: { matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }] }
  - weight: 100
    preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }] }
  - weight: 50
    preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }] }
{{- end -}}

{{- if include "overlay.needsBootstrap" . }}
{{- $recovery := dig "recovery" false .Values.bootstrap }}
# Starts ovl-first-manager at the first installation, unless a Node is in the control plane or labelled as a manager. You can
# remove both Deployments if your cluster has control-plane Nodes, or if you label the managers yourself.
apiVersion: apps/v1
kind: Deployment
metadata:
  name: ovl-bootstrap
  namespace: {{ quote .Release.Namespace }}
  # With "true", any Node becomes a manager after all managers' Nodes have been deleted.
  annotations: { overlay/recovery: {{ quote $recovery }} }
spec:
  # `replicas` is omitted, because ovl-manager sets it according to that annotation.
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-bootstrap }
  template:
    metadata:
      {{- include "overlay.helperMetadata" (dict "name" "ovl-bootstrap" "Values" .Values) | nindent 6 }}
    spec:
      serviceAccountName: ovl-bootstrap
      {{- include "overlay.bootstrapPodSpec" (dict "root" . "command" "request-manager") | nindent 6 }}
      affinity:
        nodeAffinity:
          {{- include "overlay.managerPreference" . | nindent 10 }}
---
# Labels its Node as the first manager, and then scales itself to zero.
apiVersion: apps/v1
kind: Deployment
metadata: { name: ovl-first-manager, namespace: {{ quote .Release.Namespace }} }
spec:
  replicas: 0
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-first-manager }
  template:
    metadata:
      {{- include "overlay.helperMetadata" (dict "name" "ovl-first-manager" "Values" .Values) | nindent 6 }}
    spec:
      serviceAccountName: ovl-manager
      {{- include "overlay.bootstrapPodSpec" (dict "root" . "command" "bootstrap") | nindent 6 }}
      affinity:
        # All Linux Nodes form one topology domain, so the pod starts only while no Node has the managers' token.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/os
              labelSelector:
                matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [ovl-manager, ovl-first-manager] }]
            # The static pod of an API server reveals a control-plane Node before ovl-manager is scheduled there.
            - topologyKey: kubernetes.io/os
              namespaces: [kube-system]
              labelSelector:
                matchLabels: { component: kube-apiserver }
        nodeAffinity:
          # A kubelet can change this label. Its Node then leaves the domain, and must not get the pod.
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions:
                  - { key: kubernetes.io/os, operator: In, values: [linux] }
                  {{- if not $recovery }}
                  # The leader gives this label to every worker, and a kubelet cannot remove it.
                  - { key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }
                  {{- end }}
          {{- include "overlay.managerPreference" . | nindent 10 }}
{{- end }}
