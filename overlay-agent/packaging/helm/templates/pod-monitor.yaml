{{- $monitor := .Values.metrics.podMonitor -}}
{{- if $monitor.enabled -}}
apiVersion: monitoring.coreos.com/v1
kind: PodMonitor
metadata:
  name: overlay
  namespace: {{ quote .Release.Namespace }}
  {{- with $monitor.labels }}
  labels: {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: overlay }
  podMetricsEndpoints:
    - port: metrics
      {{- with $monitor.interval }}
      interval: {{ quote . }}
      {{- end }}
      # The alert rules and the dashboard expect the job `overlay`, and identify a host by `instance`.
      relabelings:
        - { action: replace, targetLabel: job, replacement: overlay }
        - { action: replace, targetLabel: instance, sourceLabels: [__meta_kubernetes_pod_node_name] }
{{- end }}
