# The managers' service account. Only ovl-manager and ovl-first-manager use it, and their pods do not run on workers.
apiVersion: v1
kind: ServiceAccount
metadata: { name: ovl-manager, namespace: {{ quote .Release.Namespace }} }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: Role
metadata: { name: ovl-manager, namespace: {{ quote .Release.Namespace }} }
rules:
  # With `resourceNames`, `create` allows only a server-side apply of that name.
  - { apiGroups: [""], resources: [secrets], resourceNames: [overlay], verbs: [get, create, patch, update] }
  - { apiGroups: [coordination.k8s.io], resources: [leases], resourceNames: [overlay], verbs: [get, create, patch, update] }
  # The saved cluster state, which includes the keys of the CA. The leader creates these Secrets as it needs them.
  - apiGroups: [""]
    resources: [secrets]
    resourceNames: [overlay-state{{ range until 32 }}, overlay-state-{{ . }}{{ end }}]
    verbs: [get, create, patch]
  # Needed to find the Node of a joining agent's pod, to detect a crashing agent, and to revoke this account's token on a
  # Node that has become a worker.
  - { apiGroups: [""], resources: [pods], verbs: [get, list, delete] }
  # Needed to make the ConfigMap the owner of the pod of `helm test`.
  - { apiGroups: [""], resources: [pods], resourceNames: [ovl-connectivity-test], verbs: [watch, patch] }
  - { apiGroups: [""], resources: [configmaps], resourceNames: [overlay], verbs: [get] }
  # Needed to stop the pods that choose the first manager.
  - { apiGroups: [apps], resources: [deployments], resourceNames: [ovl-bootstrap, ovl-first-manager], verbs: [get] }
  - { apiGroups: [apps], resources: [deployments/scale], resourceNames: [ovl-bootstrap, ovl-first-manager], verbs: [patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: RoleBinding
metadata: { name: ovl-manager, namespace: {{ quote .Release.Namespace }} }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: Role, name: ovl-manager }
subjects: [{ kind: ServiceAccount, name: ovl-manager, namespace: {{ quote .Release.Namespace }} }]
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRole
metadata: { name: ovl-manager }
rules:
  # Needed to verify the identity token of an agent whose Node has no address.
  - { apiGroups: [authentication.k8s.io], resources: [tokenreviews], verbs: [create] }
  # Needed to set the labels overlay-role and overlay/standby, and the annotation overlay/member-id.
  - { apiGroups: [""], resources: [nodes], verbs: [get, list, patch] }
  # Needed to set the Node condition NetworkUnavailable.
  - { apiGroups: [""], resources: [nodes/status], verbs: [patch] }
  # Needed to record an Event when that condition changes, or when a NetworkPolicy cannot be enforced.
  - { apiGroups: [""], resources: [events], verbs: [create, patch] }
---
apiVersion: rbac.authorization.k8s.io/v1
kind: ClusterRoleBinding
metadata: { name: ovl-manager }
roleRef: { apiGroup: rbac.authorization.k8s.io, kind: ClusterRole, name: ovl-manager }
subjects: [{ kind: ServiceAccount, name: ovl-manager, namespace: {{ quote .Release.Namespace }} }]
