# A replicated store whose members find each other by DNS, with an exporter on every host.
services:
  member:
    <<: *server
    hostname: "member-{{.Task.Slot}}"
    networks: [peers]
    deploy: { replicas: 2, endpoint_mode: dnsrr }
  exporter:
    <<: *server
    networks: [peers]
    ports: [{ target: 80, published: 8000, mode: host }]
    deploy: { mode: global }
networks:
  peers:
    driver: overlay
    ipam:
      config: [{ subnet: 10.77.0.0/24 }]
