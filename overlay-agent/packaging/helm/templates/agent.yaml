{{- $cni := include "overlay.cniDirectories" . | fromJson -}}
{{- $annotations := deepCopy (.Values.podAnnotations | default dict) -}}
{{- /* Agents read their configuration only at startup, so a change must replace the pods. The leader applies the routes. */ -}}
{{- if not .Values.plainManifest -}}
{{- $withoutRoutes := set (omit . "Values") "Values" (omit .Values "routes") -}}
{{- $_ := include (print .Template.BasePath "/settings.yaml") $withoutRoutes | sha256sum | set $annotations "checksum/settings" -}}
{{- end -}}
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: overlay, namespace: {{ quote .Release.Namespace }} }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: overlay }
  updateStrategy:
    rollingUpdate: { maxUnavailable: {{ toJson .Values.maxUnavailable }} }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: overlay
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with $annotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: overlay
      {{- include "overlay.podSpec" . | nindent 6 }}
      tolerations: {{- toYaml (.Values.tolerations | default list) | nindent 8 }}
      hostNetwork: true
      # Some container runtimes identify a pod's network namespace by a process ID.
      hostPID: true
      containers:
        - name: agent
          {{- include "overlay.image" . | nindent 10 }}
          env:
            {{- include "overlay.env" . | nindent 12 }}
          # The agent sets sysctls on the host and loads kernel modules.
          securityContext: { privileged: true }
          resources: {{- toYaml (.Values.resources | default dict) | nindent 12 }}
          {{- if .Values.metrics.enabled }}
          ports: [{ name: metrics, containerPort: {{ int .Values.ports.metrics }} }]
          {{- end }}
          # A rolling update stops at the first Node whose pod network does not work, or on which a setting cannot take
          # effect. The probe waits for up to 140 seconds while the agent starts, and ignores transient faults.
          readinessProbe:
            exec: { command: [overlay-agent, kubernetes, ready] }
            periodSeconds: 10
            timeoutSeconds: 150
            failureThreshold: 1
          # A probe that runs while the container stops would cause a Warning Event.
          lifecycle:
            preStop: { exec: { command: [overlay-agent, kubernetes, pre-stop] } }
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: settings, mountPath: /etc/overlay, readOnly: true }
            - { name: identity, mountPath: /var/run/secrets/overlay, readOnly: true }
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
        # This token proves the agent's Node to a manager if the source address cannot. It grants no API access.
        - name: identity
          projected:
            sources: [{ serviceAccountToken: { path: identity, audience: overlay-join } }]
        - { name: state, hostPath: { path: /var/lib/overlay, type: DirectoryOrCreate } }
        - { name: run, hostPath: { path: /run/overlay, type: DirectoryOrCreate } }
        - { name: pins, hostPath: { path: /sys/fs/bpf, type: Directory } }
        - { name: namespaces, hostPath: { path: /run/netns, type: DirectoryOrCreate } }
        # The directories in which the container runtime looks for CNI plugins and CNI configuration.
        - { name: plugins, hostPath: { path: {{ toJson $cni.binDir }}, type: DirectoryOrCreate } }
        - { name: lists, hostPath: { path: {{ toJson $cni.confDir }}, type: DirectoryOrCreate } }
        - { name: modules, hostPath: { path: /lib/modules } }
        - { name: iptables-lock, hostPath: { path: /run/xtables.lock, type: FileOrCreate } }
