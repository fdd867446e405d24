{{- /* Object names do not include the release name: a cluster has one pod network, and the agent knows these names. */ -}}

{{- /* The image fields of a container. */ -}}
{{- define "overlay.image" -}}
{{- $image := .Values.image -}}
{{- $version := $image.digest | empty | ternary (print ":" ($image.tag | default .Chart.AppVersion)) (print "@" $image.digest) -}}
image: {{ print $image.repository $version | quote }}
imagePullPolicy: {{ $image.pullPolicy }}
{{- end -}}

{{- /* The fields that the pods of all workloads share. */ -}}
{{- define "overlay.podSpec" -}}
priorityClassName: system-node-critical
nodeSelector: {{- toYaml (.Values.nodeSelector | default dict) | nindent 2 }}
{{- with .Values.imagePullSecrets }}
imagePullSecrets: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* The labels and annotations of the helper pod `name`. */ -}}
{{- define "overlay.helperMetadata" -}}
labels:
  app.kubernetes.io/name: {{ .name }}
  {{- with .Values.podLabels }}{{ toYaml . | nindent 2 }}{{ end }}
{{- with .Values.podAnnotations }}
annotations: {{- toYaml . | nindent 2 }}
{{- end }}
{{- end -}}

{{- /* The fields that the containers of the helper pods share. */ -}}
{{- define "overlay.helperContainer" -}}
securityContext:
  allowPrivilegeEscalation: false
  capabilities: { drop: [ALL] }
  readOnlyRootFilesystem: true
resources: {{- toYaml (.Values.helperResources | default dict) | nindent 2 }}
terminationMessagePolicy: FallbackToLogsOnError
{{- end -}}

{{- /*
The labels that select the control-plane Nodes, as a JSON array. The API server warns about a node affinity with the
deprecated label `master`, so the array has that label only if a Node needs it.
*/ -}}
{{- define "overlay.controlPlaneLabels" -}}
{{- $current := "node-role.kubernetes.io/control-plane" -}}
{{- $deprecated := "node-role.kubernetes.io/master" -}}
{{- $keys := list $current -}}
{{- range (lookup "v1" "Node" "" "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- if and (hasKey $labels $deprecated) (not (hasKey $labels $current)) -}}
{{- $keys = list $current $deprecated -}}
{{- end -}}
{{- end -}}
{{- toJson $keys -}}
{{- end -}}

{{- /*
Empty unless the overlay may have to choose the first manager. The Lease shows an earlier installation. `helm template`
sees neither Nodes nor the Lease, so ovl-manager also stops the bootstrap pods. An installation that adopts a manifest must
adopt these objects too, or Helm would never delete them.
*/ -}}
{{- define "overlay.needsBootstrap" -}}
{{- $isFirst := empty (lookup "coordination.k8s.io/v1" "Lease" .Release.Namespace "overlay") -}}
{{- $isNeeded := and .Values.bootstrap.enabled (or $isFirst .Values.bootstrap.recovery) -}}
{{- range (lookup "v1" "Node" "" "").items -}}
{{- $labels := .metadata.labels | default dict -}}
{{- if or (hasKey $labels "node-role.kubernetes.io/control-plane") (hasKey $labels "node-role.kubernetes.io/master") -}}
{{- $isNeeded = false -}}
{{- end -}}
{{- end -}}
{{- if and .Release.IsInstall (lookup "apps/v1" "Deployment" .Release.Namespace "ovl-first-manager") -}}
{{- $isNeeded = .Values.bootstrap.enabled -}}
{{- end -}}
{{- if $isNeeded }}true{{ end -}}
{{- end -}}

{{- /* The volume with a helper pod's service account token. */ -}}
{{- define "overlay.accountVolume" -}}
- name: account
  projected:
    sources:
      - serviceAccountToken: { path: token }
      - configMap: { name: kube-root-ca.crt }
      - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
{{- end -}}

{{- /* The environment variables that the containers of all workloads share. */ -}}
{{- define "overlay.env" -}}
- name: OVERLAY_KUBERNETES_NODE
  valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
{{- if .Values.apiServer.host }}
- { name: KUBERNETES_SERVICE_HOST, value: {{ quote .Values.apiServer.host }} }
- { name: KUBERNETES_SERVICE_PORT, value: {{ int .Values.apiServer.port | quote }} }
{{- end }}
{{- end -}}

{{- /*
The host's CNI directories, as JSON. k3s points containerd at its own directories only while its built-in flannel is
enabled. RKE2 always uses the standard directories.
*/ -}}
{{- define "overlay.cniDirectories" -}}
{{- $bin := "/opt/cni/bin" -}}
{{- $conf := "/etc/cni/net.d" -}}
{{- if eq (.Values.preset | default "") "k3s-flannel" -}}
{{- $bin = "/var/lib/rancher/k3s/data/cni" -}}
{{- $conf = "/var/lib/rancher/k3s/agent/etc/cni/net.d" -}}
{{- end -}}
{{- dict "binDir" (.Values.cni.binDir | default $bin) "confDir" (.Values.cni.confDir | default $conf) | toJson -}}
{{- end -}}

{{- /*
The pod subnets, as a TOML array. k3s and RKE2 embed kube-proxy's configuration, so the agent cannot read their pod
subnet from the cluster.
*/ -}}
{{- define "overlay.subnets" -}}
{{- $isRancher := has .Values.preset (list "k3s" "rke2") -}}
{{- .Values.subnets | default ($isRancher | ternary (list "10.42.0.0/16") list) | toJson -}}
{{- end -}}

{{- /* The nested map `values` as TOML lines with dotted keys that start with `prefix`. Each line starts with a newline. */ -}}
{{- define "overlay.dottedKeys" -}}
{{- range $key, $value := .values -}}
{{- if kindIs "map" $value -}}
{{- include "overlay.dottedKeys" (dict "prefix" (print $.prefix $key ".") "values" $value) -}}
{{- else }}
{{ $.prefix }}{{ $key }} = {{ toJson $value }}
{{- end -}}
{{- end -}}
{{- end -}}
