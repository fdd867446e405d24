{{- if include "overlay.needsBootstrap" . }}
# The service account of ovl-bootstrap. Its token can be on a worker, so its only write is to scale ovl-first-manager.
apiVersion: v1
kind: ServiceAccount
metadata: { name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }
rules:
  - { apiGroups: [apps], resources: [deployments], resourceNames: [ovl-bootstrap, ovl-first-manager], verbs: [get] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [overlay], verbs: [get] }
  - { apiGroups: [apps], resources: [deployments/scale], resourceNames: [ovl-first-manager], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ovl-bootstrap }
subjects: [{ kind: ServiceAccount, name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: ovl-bootstrap }
rules:
  - { apiGroups: [""], resources: [nodes], verbs: [list] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: ovl-bootstrap }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ovl-bootstrap }
subjects: [{ kind: ServiceAccount, name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }]
{{- end }}
