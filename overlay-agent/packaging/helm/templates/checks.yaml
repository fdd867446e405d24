{{- /* Rejects what values.schema.json cannot: combinations of values, a namespace that forbids the pods, and a name that is taken. */ -}}
{{- $ports := .Values.ports -}}
{{- if eq (int $ports.control) (int $ports.vxlan) -}}
{{- fail "ports.control and ports.vxlan are equal, but both use UDP: choose different ports" -}}
{{- end -}}
{{- if and .Values.metrics.enabled (eq (int $ports.control) (int $ports.metrics)) -}}
{{- fail "ports.control and ports.metrics are equal, but both use TCP: choose different ports" -}}
{{- end -}}
{{- if and .Values.metrics.podMonitor.enabled (not .Values.metrics.enabled) -}}
{{- fail "metrics.podMonitor.enabled is true, but the agents serve no metrics: set metrics.enabled=true" -}}
{{- end -}}
{{- if and .Values.formerSubnets (not .Values.subnets) -}}
{{- fail "formerSubnets requires new pod subnets: set subnets to subnets that do not overlap the former ones" -}}
{{- end -}}
{{- if hasKey (.Values.podLabels | default dict) "app.kubernetes.io/name" -}}
{{- fail "podLabels sets app.kubernetes.io/name, but the workloads select their pods by that label: remove it" -}}
{{- end -}}

{{- $label := "pod-security.kubernetes.io/enforce" -}}
{{- $level := lookup "v1" "Namespace" "" .Release.Namespace | dig "metadata" "labels" $label "privileged" -}}
{{- if ne $level "privileged" -}}
{{- fail (printf "the namespace %s enforces the Pod Security level %s, which forbids the agent's privileged pods: use another namespace, or run `kubectl label --overwrite namespace %s %s=privileged`" .Release.Namespace $level .Release.Namespace $label) -}}
{{- end -}}

{{- /* Helm checks the owner of each of the chart's objects, but replaces the pod of a hook by its name alone. */ -}}
{{- $test := "ovl-connectivity-test" -}}
{{- with lookup "v1" "Pod" .Release.Namespace $test -}}
{{- if ne (dig "metadata" "labels" "app.kubernetes.io/name" "" .) $test -}}
{{- fail (printf "`helm test` would delete the pod %s/%s, which belongs to other software: rename that pod, or use another namespace" $.Release.Namespace $test) -}}
{{- end -}}
{{- end -}}
