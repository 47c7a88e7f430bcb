# Three nodes with TLS on one machine. docs/operations/install.md says how to create certs, admin.key, data and .env.
name: holdfast

x-node: &node
  image: ${HOLDFAST_IMAGE:-holdfast:dev}
  # Run as the owner of the mounted files, because other users cannot read the keys.
  user: ${HOLDFAST_USER:?set it to UID:GID of the owner of certs and data}
  restart: unless-stopped
  stop_grace_period: 30s
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 65536
  environment:
    HOLDFAST_GRPC: ":7400"
    HOLDFAST_HTTP: ":7480"
    HOLDFAST_PEER: ":7401"
    HOLDFAST_GOSSIP: ":7402"
    HOLDFAST_JOIN: n1:7402,n2:7402,n3:7402
    HOLDFAST_FOUNDER: n1
    HOLDFAST_MEMORY: 256MiB
    HOLDFAST_TLS_DIR: /tls
    HOLDFAST_ADMIN_KEY_FILE: /admin.key
    # For the health check and docker compose exec.
    HOLDFAST_TLS_CA: /tls/ca.crt
    HOLDFAST_API_KEY_FILE: /admin.key
  healthcheck:
    test: [CMD, holdfast, cluster, health]
    interval: 10s
    start_period: 2m

services:
  n1:
    <<: *node
    command: [start, --name=n1, --advertise=n1]
    ports: ["127.0.0.1:7480:7480"]
    volumes: ["./data/n1:/data", "./certs/nodes/n1:/tls:ro", "./admin.key:/admin.key:ro"]
  n2:
    <<: *node
    command: [start, --name=n2, --advertise=n2]
    ports: ["127.0.0.1:7490:7480"]
    volumes: ["./data/n2:/data", "./certs/nodes/n2:/tls:ro", "./admin.key:/admin.key:ro"]
  n3:
    <<: *node
    command: [start, --name=n3, --advertise=n3]
    ports: ["127.0.0.1:7500:7480"]
    volumes: ["./data/n3:/data", "./certs/nodes/n3:/tls:ro", "./admin.key:/admin.key:ro"]
