# Other kinds of services for the web servers of pods.yaml, and one for a pod in its host's network.
apiVersion: v1
kind: Service
metadata: { name: sticky }
spec: { clusterIP: 10.96.1.2, sessionAffinity: ClientIP, selector: { app: web }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: near }
spec: { clusterIP: 10.96.1.3, internalTrafficPolicy: Local, selector: { app: web }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: empty }
spec: { clusterIP: 10.96.1.4, selector: { app: none }, ports: [{ port: 80 }] }
---
apiVersion: v1
kind: Service
metadata: { name: headless }
spec: { clusterIP: None, selector: { app: web }, ports: [{ port: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: balanced }
spec: { type: LoadBalancer, externalTrafficPolicy: Local, selector: { app: web }, ports: [{ port: 80, targetPort: 8080 }] }
---
apiVersion: v1
kind: Service
metadata: { name: of-host }
spec: { clusterIP: 10.96.1.5, selector: { app: of-host }, ports: [{ port: 80, targetPort: 8090 }] }
---
apiVersion: v1
kind: Pod
metadata: { name: of-host, labels: { app: of-host } }
spec:
  nodeName: node-3
  hostNetwork: true
  containers:
    - { name: web, image: "box:latest", imagePullPolicy: Never, command: [sh, -c, "echo a host >index.html; exec httpd -f -p 8090"] }
