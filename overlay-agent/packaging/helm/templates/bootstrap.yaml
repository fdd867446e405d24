{{- if .Values.bootstrap.enabled }}
{{- $controlPlane := include "overlay.controlPlaneLabels" . | fromJsonArray }}
# Labels the first manager while no Node is in the control plane or labelled as a manager, for example after the managers'
# Nodes have been deleted. At other times the pod is idle. You can remove this Deployment if you label the managers yourself.
apiVersion: apps/v1
kind: Deployment
metadata: { name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }
spec:
  replicas: 1
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-bootstrap }
  template:
    metadata:
      {{- include "overlay.helperMetadata" (dict "name" "ovl-bootstrap" "Values" .Values) | nindent 6 }}
    spec:
      serviceAccountName: ovl-manager
      automountServiceAccountToken: false
      {{- include "overlay.podSpec" . | nindent 6 }}
      # Tolerating every taint would put the pod back on a Node that is being drained.
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node-role.kubernetes.io/master, operator: Exists }
        - { key: node-role.kubernetes.io/etcd, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: CriticalAddonsOnly, operator: Exists }
        {{- with .Values.bootstrap.tolerations }}{{ toYaml . | nindent 8 }}{{ end }}
      hostNetwork: true
      affinity:
        # Keeps the pod on a Node that already has the managers' token. The pod matches this selector itself, so the
        # scheduler ignores the rule if no such Node exists.
        podAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchExpressions: [{ key: app.kubernetes.io/name, operator: In, values: [ovl-manager, ovl-bootstrap] }]
        nodeAffinity:
          preferredDuringSchedulingIgnoredDuringExecution:
            {{- range $controlPlane }}
            - weight: 100
              preference: { matchExpressions: [{ key: {{ . }}, operator: Exists }] }
            {{- end }}
            - weight: 100
              preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }] }
            - weight: 50
              preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }] }
      containers:
        - name: bootstrap
          {{- include "overlay.image" . | nindent 10 }}
          args: [kubernetes, bootstrap]
          env:
            {{- include "overlay.env" . | nindent 12 }}
          {{- include "overlay.helperContainer" . | nindent 10 }}
          volumeMounts:
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      volumes:
        {{- include "overlay.accountVolume" . | nindent 8 }}
{{- end }}
