{{- /* Helm stores a release in its namespace, so the namespace must exist first and cannot be part of the release. */ -}}
{{- if .Values.plainManifest -}}
apiVersion: v1
kind: Namespace
metadata:
  name: {{ quote .Release.Namespace }}
  labels:
    pod-security.kubernetes.io/enforce: privileged
    pod-security.kubernetes.io/warn: privileged
{{- end }}
