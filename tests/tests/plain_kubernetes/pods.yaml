# On each node a web server and a client. `/cgi-bin/who` tells who asks.
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: web }
spec:
  selector: { matchLabels: { app: web } }
  template:
    metadata: { labels: { app: web } }
    spec:
      containers:
        - name: web
          image: box:latest
          imagePullPolicy: Never
          env: [{ name: NAME, valueFrom: { fieldRef: { fieldPath: spec.nodeName } } }]
          ports: [{ name: http, containerPort: 8080, hostPort: 8081 }]
          readinessProbe: { httpGet: { path: /, port: 8080 }, periodSeconds: 3, timeoutSeconds: 30 }
          livenessProbe: { tcpSocket: { port: 8080 }, timeoutSeconds: 30, failureThreshold: 6 }
          command:
            - sh
            - -c
            - |
              mkdir -p /www/cgi-bin; cd /www; echo "pod of $NAME" | tee index.html
              dd if=/dev/zero of=big bs=1000000 count=2 2>/dev/null
              printf '#!/bin/sh\nprintf "\\r\\n"; echo $REMOTE_ADDR\n' >cgi-bin/who; chmod +x cgi-bin/who
              exec httpd -f -p 8080
---
apiVersion: v1
kind: Service
metadata: { name: web }
spec:
  type: NodePort
  clusterIP: 10.96.1.1
  ipFamilyPolicy: PreferDualStack
  selector: { app: web }
  ports: [{ port: 80, targetPort: http, nodePort: 30080 }]
---
apiVersion: apps/v1
kind: DaemonSet
metadata: { name: client }
spec:
  selector: { matchLabels: { app: client } }
  template:
    metadata: { labels: { app: client } }
    spec: { containers: [{ name: client, image: "box:latest", imagePullPolicy: Never }] }
