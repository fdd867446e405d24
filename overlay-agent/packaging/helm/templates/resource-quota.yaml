{{- if dig "enabled" true (.Values.resourceQuota | default dict) }}
# Some clusters, such as GKE, admit critical pods only in a namespace that has a quota for them. The limit is out of
# reach, because the quota also counts other software's pods in this namespace.
apiVersion: v1
kind: ResourceQuota
metadata: { name: ovl-critical-pods, namespace: {{ quote .Release.Namespace }} }
spec:
  hard: { pods: 1G }
  scopeSelector:
    matchExpressions: [{ scopeName: PriorityClass, operator: In, values: [system-node-critical] }]
{{- end }}
