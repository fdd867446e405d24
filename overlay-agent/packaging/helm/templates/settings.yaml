{{- /*
A setting that has its default value stays a comment, unless the previous release knows it. During an upgrade, an
agent of that release may restart with this ConfigMap, and it rejects unknown settings.
*/ -}}
apiVersion: v1
kind: ConfigMap
metadata: { name: overlay, namespace: {{ quote .Release.Namespace }} }
data:
  {{- if .Values.plainManifest }}
  # Agents read this configuration only at startup. After a change, run:
  #   kubectl -n {{ .Release.Namespace }} rollout restart daemonset/overlay
  {{- end }}
  overlay-agent.toml: |
    dns.enabled = false
    docker.enabled = false
    {{- $device := (.Values.endpoints | default dict).device | default "auto" }}
    # The kind of interface that new pods get: auto, netkit or veth. Kata Containers needs veth.
    {{ if eq $device "auto" }}# {{ end }}endpoints.device = {{ toJson $device }}
    {{- $transport := .Values.transport | default "auto" }}
    # The transport of encrypted pod traffic: auto, esp or udp.
    {{ if eq $transport "auto" }}# {{ end }}data_plane.transport = {{ toJson $transport }}
    {{- with .Values.publicAddresses }}
    data_plane.public_addresses = {{ toJson . }}
    {{- end }}
    {{- if ne .Values.logLevel "info" }}
    log.level = {{ toJson .Values.logLevel }}
    {{- end }}
    {{- if ne (int .Values.ports.control) 7790 }}
    control.port = {{ int .Values.ports.control }}
    {{- end }}
    {{- if .Values.metrics.enabled }}
    {{- $address := .Values.metrics.address }}
    metrics.listen = "{{ contains ":" $address | ternary (print "[" $address "]") $address }}:{{ int .Values.ports.metrics }}"
    {{- end }}
    {{- with include "overlay.dottedKeys" (dict "prefix" "" "values" .Values.extraConfig) }}
    {{- trim . | nindent 4 }}
    {{- end }}
    [kubernetes]
    enabled = true
    # `subnets` can grow at any time, but shrink only while no pod uses them. After the
    # installation, encryption cannot be turned off and `vxlan_port` cannot be changed.
    # If `subnets` is empty, the agent uses the pod subnets from kubeadm's kube-proxy configuration. If there are none,
    # it uses 10.244.0.0/16 and fd00:10:244::/64, for the address families that the nodes have.
    encrypted = {{ .Values.encrypted }}
    subnets = {{ include "overlay.subnets" . }}
    # The MTU of pod interfaces. By default, it is derived from the nodes' interfaces.
    {{ if .Values.mtu }}mtu = {{ int .Values.mtu }}{{ else }}# mtu = 1400{{ end }}
    # The UDP port of unencrypted pod traffic.
    {{ if eq (int .Values.ports.vxlan) 4789 }}# {{ end }}vxlan_port = {{ int .Values.ports.vxlan }}
    # Service CIDRs (the ClusterIP ranges). Set them on Kubernetes versions before 1.33, which do not report them.
    service_subnets = {{ .Values.serviceSubnets | default list | toJson }}
    # Subnets of the previous pod network, while the cluster migrates from another CNI plugin.
    former_subnets = {{ .Values.formerSubnets | default list | toJson }}
    # Ranges outside the cluster that may connect to pod addresses through a Node.
    {{ if not .Values.routableFrom }}# {{ end }}routable_from = {{ .Values.routableFrom | default list | toJson }}
    # Destinations that see a pod's own address. Their replies must be routed to the pod's own Node.
    {{ if not .Values.nonMasqueradeCIDRs }}# {{ end }}non_masquerade_cidrs = {{ .Values.nonMasqueradeCIDRs | default list | toJson }}
    # Names of overlay members that are not Kubernetes Nodes. Any other member without a Node is evicted.
    {{ if not .Values.externalMembers }}# {{ end }}external_members = {{ .Values.externalMembers | default list | toJson }}
  {{- if .Values.plainManifest }}
  # The routes for selected pods, as in the chart's value `routes`. A change needs no restart.
  # routes.yaml: "[{name: partner, podSelector: {matchLabels: {app: pay}}, via: [{node: edge-1}]}]"
  {{- end }}
  {{- if .Values.routes }}
  routes.yaml: {{ toJson .Values.routes | quote }}
  {{- end }}
