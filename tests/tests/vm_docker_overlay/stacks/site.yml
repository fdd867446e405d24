# One of several sites behind a reverse proxy. All sites use the same service names.
services:
  app:
    <<: *server
    networks: [default, proxy]
    deploy:
      placement: { constraints: [node.hostname == node-1] }
  db:
    <<: *server
    deploy:
      placement: { constraints: [node.hostname == node-2] }
networks:
  default:
    driver: overlay
  proxy:
    external: true
