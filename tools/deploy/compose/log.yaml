# Three nodes of the log. See tools/deploy/README.md.
#   export COMPOSE_FILE=tools/deploy/compose/log.yaml
#   docker compose build
#   docker compose run --rm synod-0 init    # creates the cluster, once
#   docker compose up --wait
name: synod

x-common: &common
  # The first service builds it for all.
  image: localhost/synod:0.2.0
  pull_policy: never
  environment:
    # Generate a new id for each cluster: openssl rand -hex 16
    SYNOD_CLUSTER: "8f14e45fceea167a5a36dedd4bea2543"
    SYNOD_MEMBERS: 1=synod-0:7000,2=synod-1:7000,3=synod-2:7000
    SYNOD_DIR: /var/lib/synod
    SYNOD_GROUPS: "4"
    SYNOD_KEEP: until_trimmed
    SYNOD_LISTEN: 0.0.0.0:7000
    SYNOD_METRICS_LISTEN: 0.0.0.0:9417
    SYNOD_TLS_DIR: /var/lib/synod-secrets/nodes
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *common
  command: [start]
  healthcheck:
    test: [CMD, curl, --fail, --silent, --noproxy, "*", "http://127.0.0.1:9417/readyz"]
    interval: 2s
    start_period: 5m
  restart: unless-stopped
  # Allows time for leadership transfers at shutdown.
  stop_grace_period: 30s
  depends_on:
    secrets: {condition: service_completed_successfully}

services:
  # Creates the certificates if they are missing, and exits. Only this service has the CA's key.
  secrets:
    <<: *common
    build:
      context: ../../..
      dockerfile: tools/deploy/Dockerfile
    command: [certs, deploy, --dir=/var/lib/synod-secrets]
    network_mode: none
    volumes:
      - ca:/var/lib/synod-secrets/ca
      - nodes:/var/lib/synod-secrets/nodes
      - client:/var/lib/synod-secrets/client
  synod-0:
    <<: *node
    hostname: synod-0
    volumes: ["data-0:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:7101:7000", "127.0.0.1:9417:9417"]
  synod-1:
    <<: *node
    hostname: synod-1
    volumes: ["data-1:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:7102:7000", "127.0.0.1:9418:9417"]
  synod-2:
    <<: *node
    hostname: synod-2
    volumes: ["data-2:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:7103:7000", "127.0.0.1:9419:9417"]
  # Runs only if you name it: see "Add a node".
  synod-3:
    <<: *node
    profiles: [spare]
    hostname: synod-3
    volumes: ["data-3:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:7104:7000", "127.0.0.1:9420:9417"]

volumes:
  ca:
  nodes:
  client:
  data-0:
  data-1:
  data-2:
  data-3:
