# Passes the managers' service account token to the agents on Nodes that are allowed to be managers. A kubelet cannot
# set the labels that select these Nodes. The pod also sets its Node's condition if the agent keeps crashing.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: ovl-manager, namespace: {{ quote .Release.Namespace }} }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-manager }
  template:
    metadata:
      {{- include "overlay.helperMetadata" (dict "name" "ovl-manager" "Values" .Values) | nindent 6 }}
    spec:
      serviceAccountName: ovl-manager
      automountServiceAccountToken: false
      {{- include "overlay.podSpec" . | nindent 6 }}
      tolerations: {{- toYaml (.Values.tolerations | default list) | nindent 8 }}
      hostNetwork: true
      # SELinux forbids an ordinary container to write to a directory of the host.
      securityContext: { seLinuxOptions: { type: spc_t } }
      affinity:
        {{- if .Values.bootstrap.enabled }}
        # ovl-first-manager has a rule that already excludes this pod. Without this one, the scheduler of Kubernetes 1.34
        # ignores the deletion of that pod, and retries only after five minutes.
        podAntiAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            - topologyKey: kubernetes.io/hostname
              labelSelector:
                matchLabels: { app.kubernetes.io/name: ovl-first-manager }
        {{- end }}
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              {{- range include "overlay.controlPlaneLabels" . | fromJsonArray }}
              - matchExpressions: [{ key: {{ . }}, operator: Exists }]
              {{- end }}
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }]
      containers:
        - name: manager-token
          {{- include "overlay.image" . | nindent 10 }}
          args: [kubernetes, manager-token]
          env:
            {{- include "overlay.env" . | nindent 12 }}
          {{- include "overlay.helperContainer" . | nindent 10 }}
          volumeMounts:
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
            - { name: handover, mountPath: /run/overlay/kubernetes }
            - { name: settings, mountPath: /etc/overlay, readOnly: true }
      volumes:
        - { name: settings, configMap: { name: overlay } }
        - { name: handover, hostPath: { path: /run/overlay/kubernetes, type: DirectoryOrCreate } }
        # A projected token expires with its pod. The default token does so only on Kubernetes 1.21 and later.
        {{- include "overlay.accountVolume" . | nindent 8 }}
