# Three nodes of the key-value store. See tools/deploy/README.md.
#   export COMPOSE_FILE=tools/deploy/compose/store.yaml
#   docker compose build
#   docker compose run --rm synod-kv-0 init    # creates the cluster, once
#   docker compose up --wait
name: synod-kv

x-common: &common
  # The first service builds it for all.
  image: localhost/synod:0.2.0
  pull_policy: never
  environment:
    # Generate a new id for each cluster: openssl rand -hex 16
    SYNOD_CLUSTER: "c9f0f895fb98ab9159f51fd0297e236d"
    SYNOD_MEMBERS: 1=synod-kv-0:7000,2=synod-kv-1:7000,3=synod-kv-2:7000
    SYNOD_DIR: /var/lib/synod
    SYNOD_GROUPS: "1"
    SYNOD_LISTEN: 0.0.0.0:7000
    SYNOD_METRICS_LISTEN: 0.0.0.0:9417
    SYNOD_TLS_DIR: /var/lib/synod-secrets/nodes
    # `synod kv restore -` stores its input there. Nothing else is writable.
    TMPDIR: /var/lib/synod
  user: "10001:10001"
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]

x-node: &node
  <<: *common
  command:
    - kv
    - start
    - --listen=0.0.0.0:6379
    - --forward
    - --users=/var/lib/synod-secrets/nodes/users
    - --tls-certificate=/var/lib/synod-secrets/nodes/store.pem
    - --tls-key=/var/lib/synod-secrets/nodes/store.key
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
  # Creates the certificates and the password if they are missing, and exits. Only this service has the CA's key.
  secrets:
    <<: *common
    build:
      context: ../../..
      dockerfile: tools/deploy/Dockerfile
    command: [certs, deploy, --dir=/var/lib/synod-secrets, --store]
    network_mode: none
    volumes:
      - ca:/var/lib/synod-secrets/ca
      - nodes:/var/lib/synod-secrets/nodes
      - client:/var/lib/synod-secrets/client
  synod-kv-0:
    <<: *node
    hostname: synod-kv-0
    volumes: ["data-0:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:6379:6379", "127.0.0.1:9427:9417"]
  synod-kv-1:
    <<: *node
    hostname: synod-kv-1
    volumes: ["data-1:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:6380:6379", "127.0.0.1:9428:9417"]
  synod-kv-2:
    <<: *node
    hostname: synod-kv-2
    volumes: ["data-2:/var/lib/synod", "nodes:/var/lib/synod-secrets/nodes:ro"]
    ports: ["127.0.0.1:6381:6379", "127.0.0.1:9429:9417"]

volumes:
  ca:
  nodes:
  client:
  data-0:
  data-1:
  data-2:
