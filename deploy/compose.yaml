# Three nodes on one machine: docker compose -f deploy/compose.yaml up --build
# README.md in this directory describes how to make the secrets, and what to change.
name: ringpost

x-node: &node
  image: ringpost:0.3.0
  # n1 builds the image. An image of this name in a registry would be somebody else's.
  pull_policy: never
  restart: unless-stopped
  # After RINGPOST_DRAIN_TIMEOUT a node may take 10 s to write its last messages to disk.
  stop_grace_period: 45s
  # Healthy means ready, so `up --wait` returns when the copies of the node are in sync again. Docker restarts nothing for it.
  healthcheck:
    test: [CMD, /usr/local/bin/ringpost, health, --ready]
    interval: 2s
    timeout: 3s
    # A node reads its messages from disk before it is ready.
    start_period: 10m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # A node fits its stored messages and its connections to this limit (cgroup v2).
  mem_limit: 1g
  ulimits:
    nofile: 210000
  secrets: [cluster_secret, api_keys, jwt_key, postgres_url]

x-settings: &settings
  # The list is the same on every node, and includes the node itself.
  RINGPOST_SEEDS: n1:7101,n2:7101,n3:7101
  RINGPOST_CLUSTER_SECRET_FILE: /run/secrets/cluster_secret
  RINGPOST_API_KEYS_FILE: /run/secrets/api_keys
  # The public key for users' tokens. To try Ringpost without tokens, replace this with RINGPOST_INSECURE_USERS:
  # "true".
  RINGPOST_JWT_KEYS: /run/secrets/jwt_key
  # Messages are also kept on disk, so all nodes may be restarted at once.
  RINGPOST_DATA_DIR: /var/lib/ringpost
  # The node count. The first bootstrap waits for all nodes; later starts do not.
  RINGPOST_MIN_MEMBERS: "3"
  RINGPOST_DRAIN_TIMEOUT: 30s
  RINGPOST_LOG_FORMAT: json
  # Not set, unless postgres.env gives them values.
  RINGPOST_POSTGRES_URL_FILE:
  RINGPOST_ARCHIVE:
  RINGPOST_OUTBOX:

# Runs only when it is named: docker compose -f deploy/compose.yaml run --rm backup
x-job: &job
  image: ringpost:0.3.0
  pull_policy: never
  profiles: [jobs]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    disable: true
  secrets: [api_keys]
  # The user of the image owns this directory, and so the volume.
  volumes: ["backups:/var/lib/ringpost"]

services:
  n1:
    <<: *node
    # Only here: several services that build one tag at once fail with "image already exists".
    build:
      context: ..
    environment:
      <<: *settings
      RINGPOST_ID: n1
      # The copies of a message go to different zones. That protects nothing until the zones are different machines.
      RINGPOST_ZONE: a
      RINGPOST_ADVERTISE_URL: ws://localhost:7001
      RINGPOST_ADVERTISE_PEER: n1:7101
    ports: ["127.0.0.1:7001:7001", "127.0.0.1:7201:7201"]
    volumes: ["n1:/var/lib/ringpost"]
  n2:
    <<: *node
    environment:
      <<: *settings
      RINGPOST_ID: n2
      RINGPOST_ZONE: b
      RINGPOST_ADVERTISE_URL: ws://localhost:7002
      RINGPOST_ADVERTISE_PEER: n2:7101
    ports: ["127.0.0.1:7002:7001", "127.0.0.1:7202:7201"]
    volumes: ["n2:/var/lib/ringpost"]
  n3:
    <<: *node
    environment:
      <<: *settings
      RINGPOST_ID: n3
      RINGPOST_ZONE: c
      RINGPOST_ADVERTISE_URL: ws://localhost:7003
      RINGPOST_ADVERTISE_PEER: n3:7101
    ports: ["127.0.0.1:7003:7001", "127.0.0.1:7203:7201"]
    volumes: ["n3:/var/lib/ringpost"]
  # The archive and the outbox: docker compose -f deploy/compose.yaml --env-file deploy/postgres.env up --build
  # Nodes do not wait for it, and find it when it is there.
  postgres:
    image: postgres:17
    profiles: [postgres]
    restart: unless-stopped
    environment:
      POSTGRES_USER: ringpost
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
    secrets: [postgres_password]
    ports: ["127.0.0.1:5432:5432"]
    volumes: ["postgres:/var/lib/postgresql/data"]
  backup:
    <<: *job
    command: [backup, "--node=http://n1:7201", --api-key-file=/run/secrets/api_keys, --to=/var/lib/ringpost/latest.backup]
  restore:
    <<: *job
    command: [restore, "--node=http://n1:7201", --api-key-file=/run/secrets/api_keys, --from=/var/lib/ringpost/latest.backup]
  # Takes a stopped node out of the cluster for good: docker compose -f deploy/compose.yaml run --rm remove n3
  remove:
    <<: *job
    entrypoint: [/usr/local/bin/ringpost, remove, "--node=http://n1:7201", --api-key-file=/run/secrets/api_keys]
    volumes: []

volumes:
  backups:
  n1:
  n2:
  n3:
  postgres:

secrets:
  cluster_secret:
    file: secrets/cluster
  api_keys:
    file: secrets/api-keys
  jwt_key:
    file: secrets/jwt-key.pem
  postgres_password:
    file: secrets/postgres-password
  postgres_url:
    file: secrets/postgres-url
