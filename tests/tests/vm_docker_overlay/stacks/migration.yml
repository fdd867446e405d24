# A front end that calls an API by name, while both move from Docker's driver to ours.
x-service: &service
  <<: *server
  networks: [NETWORKS]
  healthcheck: { test: "wget -qO- 127.0.0.1", interval: 3s }
  deploy:
    update_config: { order: start-first, monitor: 1s }
services:
  front:
    <<: *service
    ports: ["8000:80"]
    command:
      - sh
      - -c
      - >-
        mkdir -p /w/cgi-bin; echo front >/w/index.html;
        printf '#!/bin/sh\necho; echo $$(wget -qO- api) $$(wget -qO- shop_api)' >/w/cgi-bin/api;
        chmod +x /w/cgi-bin/api; exec httpd -f -h /w
  api:
    <<: *service
    hostname: server
    command: [sh, -c, "mkdir /w; echo api >/w/index.html; exec httpd -f -h /w"]
networks:
  default:
    driver: overlay
  secure:
    driver: ovl:latest
    driver_opts: { encrypted: "true" }
