# A server on node-3 that only one client may reach, and egress rules for that client. The test
# replaces the placeholders in capitals.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: guarded }
spec:
  podSelector: { matchLabels: { app: guarded, LAST_LABEL: "yes" } }
  policyTypes: [Ingress, Egress]
  ingress:
    - from:
        - podSelector:
            matchExpressions:
              - { key: LAST_LABEL, operator: In, values: ["yes"] }
              - { key: blocked, operator: DoesNotExist }
      ports: [{ port: http }, { port: 9000, endPort: 9001 }]
---
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata: { name: client }
spec:
  podSelector:
    matchLabels: { app: client }
    matchExpressions: [{ key: LAST_LABEL, operator: Exists }]
  policyTypes: [Egress]
  egress:
    - to: [{ podSelector: { matchExpressions: [{ key: app, operator: NotIn, values: [client] }] } }]
    - to: [{ namespaceSelector: { matchLabels: { kubernetes.io/metadata.name: kube-system } } }]
      ports: [{ port: 53, protocol: UDP }]
    - to: [{ ipBlock: { cidr: 192.0.2.1/32 } }]
      ports: [{ port: 6443 }]
---
apiVersion: v1
kind: Service
metadata: { name: guarded }
spec:
  type: NodePort
  clusterIP: 10.96.1.7
  externalIPs: [203.0.113.7]
  selector: { app: guarded }
  ports: [{ port: 80, targetPort: http, nodePort: 30081 }]
---
apiVersion: v1
kind: Pod
metadata: { name: guarded, labels: { app: guarded, ALL_LABELS } }
spec:
  nodeName: node-3
  containers:
    - name: web
      image: box:latest
      imagePullPolicy: Never
      ports: [{ name: http, containerPort: 8080 }]
      # No rule allows this port.
      readinessProbe: { tcpSocket: { port: 9002 }, periodSeconds: 1, timeoutSeconds: 30 }
      command:
        - sh
        - -c
        - |
          (timeout 2 nc 192.0.2.1 6443 -e busybox true && echo allowed || echo denied) >/first &
          for port in 8080 9000 9001; do httpd -p $port; done
          exec httpd -f -p 9002
