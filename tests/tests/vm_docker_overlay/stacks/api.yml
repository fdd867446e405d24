# An API with health checks and rolling updates. The version `bad` never becomes healthy.
services:
  api:
    <<: *server
    hostname: api
    environment: { V: VERSION }
    ports: ["8000:80"]
    healthcheck:
      test: test $$V != bad
      interval: 3s
      retries: 2
    deploy:
      replicas: 2
      update_config: { order: start-first, failure_action: rollback, monitor: 1s }
      rollback_config: { order: start-first, monitor: 1s }
  client:
    <<: *server
    deploy:
      placement: { constraints: [node.hostname == node-2] }
networks:
  default:
    driver: overlay
