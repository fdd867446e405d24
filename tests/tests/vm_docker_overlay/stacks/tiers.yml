# A front end and a private back end, which only the worker connects.
services:
  front:
    <<: *server
    networks: [public]
    deploy:
      placement: { constraints: [node.hostname == node-1] }
  worker:
    <<: *server
    networks: [public, private]
    deploy:
      placement: { constraints: [node.hostname == node-2] }
  queue:
    <<: *server
    networks: [private]
    deploy:
      placement: { constraints: [node.hostname == node-1] }
networks:
  public:
    driver: overlay
  private:
    driver: overlay
    driver_opts: { encrypted: "true" }
    internal: true
