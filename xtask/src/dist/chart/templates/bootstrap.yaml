# Labels the first manager of a cluster that has no control-plane Nodes. The leader labels every other Node as a worker,
# which keeps this pod off those Nodes. If the cluster has control-plane Nodes, the Deployment scales itself to zero,
# so do not set `replicas`. Remove this Deployment if you label the managers yourself.
apiVersion: apps/v1
kind: Deployment
metadata: { name: ovl-bootstrap, namespace: {{ quote .Release.Namespace }} }
spec:
  selector:
    matchLabels: { app.kubernetes.io/name: ovl-bootstrap }
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ovl-bootstrap
        {{- with .Values.podLabels }}{{ toYaml . | nindent 8 }}{{ end }}
      {{- with .Values.podAnnotations }}
      annotations: {{- toYaml . | nindent 8 }}
      {{- end }}
    spec:
      serviceAccountName: ovl-manager
      automountServiceAccountToken: false
      {{- include "overlay.podSpec" . | nindent 6 }}
      # Tolerating every taint would put the pod back on a Node that is being drained.
      tolerations:
        - { key: node-role.kubernetes.io/control-plane, operator: Exists }
        - { key: node-role.kubernetes.io/master, operator: Exists }
        - { key: node.kubernetes.io/not-ready, operator: Exists }
        - { key: node.kubernetes.io/network-unavailable, operator: Exists }
        - { key: node.cloudprovider.kubernetes.io/uninitialized, operator: Exists }
        - { key: CriticalAddonsOnly, operator: Exists }
      hostNetwork: true
      affinity:
        nodeAffinity:
          requiredDuringSchedulingIgnoredDuringExecution:
            nodeSelectorTerms:
              - matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }]
              - matchExpressions: [{ key: node-role.kubernetes.io/master, operator: Exists }]
              - matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: NotIn, values: [worker] }]
          preferredDuringSchedulingIgnoredDuringExecution:
            - weight: 100
              preference: { matchExpressions: [{ key: node-role.kubernetes.io/control-plane, operator: Exists }] }
            - weight: 100
              preference: { matchExpressions: [{ key: node-role.kubernetes.io/master, operator: Exists }] }
            - weight: 100
              preference: { matchExpressions: [{ key: node-restriction.kubernetes.io/overlay-role, operator: In, values: [manager] }] }
      containers:
        - name: bootstrap
          {{- include "overlay.image" . | nindent 10 }}
          args: [kubernetes, bootstrap]
          env:
            - name: OVERLAY_KUBERNETES_NODE
              valueFrom: { fieldRef: { fieldPath: spec.nodeName } }
          securityContext:
            allowPrivilegeEscalation: false
            capabilities: { drop: [ALL] }
            readOnlyRootFilesystem: true
          resources: {{- toYaml (.Values.helperResources | default dict) | nindent 12 }}
          terminationMessagePolicy: FallbackToLogsOnError
          volumeMounts:
            - { name: account, mountPath: /var/run/secrets/kubernetes.io/serviceaccount, readOnly: true }
      volumes:
        - name: account
          projected:
            sources:
              - serviceAccountToken: { path: token }
              - configMap: { name: kube-root-ca.crt }
              - downwardAPI: { items: [{ path: namespace, fieldRef: { fieldPath: metadata.namespace } }] }
