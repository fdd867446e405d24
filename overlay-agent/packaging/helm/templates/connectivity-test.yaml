{{- if not .Values.plainManifest }}
# `helm test` runs this pod. It asks a manager's agent for a connectivity test, through the agent's socket.
# The pod uses the pod network, because only a starting pod proves that the container runtime finds the CNI plugin.
# ovl-manager gives the pod an owner, so that Kubernetes deletes the pod with the release.
apiVersion: v1
kind: Pod
metadata:
  name: ovl-connectivity-test
  namespace: {{ quote .Release.Namespace }}
  labels: { app.kubernetes.io/name: ovl-connectivity-test }
  annotations:
    helm.sh/hook: test
    helm.sh/hook-delete-policy: before-hook-creation
spec:
  restartPolicy: Never
  activeDeadlineSeconds: 240
  automountServiceAccountToken: false
  # SELinux forbids an ordinary container to connect to the agent's socket.
  securityContext: { seLinuxOptions: { type: spc_t } }
  {{- include "overlay.podSpec" . | nindent 2 }}
  tolerations: {{- toYaml (.Values.tolerations | default list) | nindent 4 }}
  # ovl-manager runs on every Node that may be a manager. The leader labels those without a running manager.
  affinity:
    nodeAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        nodeSelectorTerms:
          - matchExpressions: [{ key: overlay/standby, operator: DoesNotExist }]
    podAffinity:
      requiredDuringSchedulingIgnoredDuringExecution:
        - topologyKey: kubernetes.io/hostname
          labelSelector:
            matchLabels: { app.kubernetes.io/name: ovl-manager }
  containers:
    - name: test
      {{- include "overlay.image" . | nindent 6 }}
      command: [overlay, connectivity-test]
      {{- include "overlay.helperContainer" . | nindent 6 }}
      volumeMounts:
        - { name: socket, mountPath: /run/overlay/agent.sock }
  volumes:
    - { name: socket, hostPath: { path: /run/overlay/agent.sock, type: Socket } }
{{- end }}
