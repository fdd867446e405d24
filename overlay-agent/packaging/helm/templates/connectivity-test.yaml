{{- if not .Values.plainManifest }}
# `helm test` runs this pod. It asks a manager's agent for a connectivity test, through the agent's socket.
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
  {{- include "overlay.podSpec" . | nindent 2 }}
  tolerations: {{- toYaml (.Values.tolerations | default list) | nindent 4 }}
  # The pod must start even if the pod network does not work.
  hostNetwork: true
  affinity:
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
