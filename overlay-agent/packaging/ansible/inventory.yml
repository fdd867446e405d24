---
all:
  children:
    overlay_managers:
      hosts:
        node-1:
          ansible_host: 192.0.2.1
        node-2:
          ansible_host: 192.0.2.2
        node-3:
          ansible_host: 192.0.2.3
    overlay_workers:
      hosts:
        node-4:
          ansible_host: 198.51.100.4
          overlay_advertise_address: 192.0.2.4
          overlay_labels:
            zone: edge
  vars:
    overlay_package: "{{ inventory_dir }}/overlay.deb"
    overlay_config:
      metrics:
        listen: 127.0.0.1:7791
    overlay_networks:
      - name: shop
        subnets: [10.20.0.0/22]
        encrypted: true
    overlay_services:
      - name: web
        network: shop
        ports: ["80:8080"]
        selector:
          app: web
    overlay_policies:
      - apiVersion: networking.k8s.io/v1
        kind: NetworkPolicy
        metadata:
          name: db
        spec:
          podSelector:
            matchLabels:
              app: db
          ingress:
            - from:
                - podSelector:
                    matchLabels:
                      app: web
              ports:
                - port: 5432
