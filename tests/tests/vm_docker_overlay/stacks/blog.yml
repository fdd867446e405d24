# A web application with its database, in the stack's default network.
services:
  web:
    <<: *server
    ports: ["8000:80"]
    deploy: { mode: global }
  db:
    <<: *server
    networks:
      default: { aliases: [mysql] }
    deploy:
      placement: { constraints: [node.hostname == node-1] }
networks:
  default:
    driver: overlay
