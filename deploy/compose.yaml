# A three-node cluster on one machine, with its archive in PostgreSQL. Generate the secrets as
# described in README.md, then run:
#   docker compose -f deploy/compose.yaml up --build
name: ringpost

x-node: &node
  image: ringpost:0.7.0
  # n1 builds the image locally. Never pull it: a registry image with this name is not ours.
  pull_policy: never
  restart: unless-stopped
  # Keeps the database up while the nodes drain. They need not wait for it to be ready, because they
  # retry until they can connect.
  depends_on: [postgres]
  # Allows for RINGPOST_DRAIN_TIMEOUT plus up to 10 s for the final disk write.
  stop_grace_period: 45s
  # Checks readiness, so `up --wait` returns once the node's replicas are in sync. Docker does not
  # restart unhealthy containers.
  healthcheck:
    test: [CMD, /usr/local/bin/ringpost, health, --ready]
    interval: 2s
    timeout: 3s
    # A node loads its messages from disk before it becomes ready.
    start_period: 10m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  # The node derives its message storage and connection limits from this value (cgroup v2).
  mem_limit: 1g
  ulimits:
    nofile: 210000
  secrets: [cluster_secret, api_keys, jwt_key, postgres_url]

x-settings: &settings
  # Every node uses the same list, which includes the node itself.
  RINGPOST_SEEDS: n1:7101,n2:7101,n3:7101
  RINGPOST_CLUSTER_SECRET_FILE: /run/secrets/cluster_secret
  RINGPOST_API_KEYS_FILE: /run/secrets/api_keys
  # The public key that verifies user tokens. To try Ringpost without tokens, replace this with
  # `RINGPOST_INSECURE_USERS: "true"`.
  RINGPOST_JWT_KEYS: /run/secrets/jwt_key
  # Persist messages so that they survive a restart of all nodes.
  RINGPOST_DATA_DIR: /var/lib/ringpost
  # Set to the node count. The first bootstrap waits for all nodes; later starts do not.
  RINGPOST_MIN_MEMBERS: "3"
  RINGPOST_DRAIN_TIMEOUT: 30s
  RINGPOST_LOG_FORMAT: json
  # Keep conversations in PostgreSQL, and only the active ones in memory.
  RINGPOST_ARCHIVE: "true"
  RINGPOST_POSTGRES_URL_FILE: /run/secrets/postgres_url

# Jobs run only on demand: docker compose -f deploy/compose.yaml run --rm backup
x-job: &job
  image: ringpost:0.7.0
  pull_policy: never
  profiles: [jobs]
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  healthcheck:
    disable: true
  secrets: [api_keys]
  # The image's user owns this directory, and the volume inherits that ownership.
  volumes: ["backups:/var/lib/ringpost"]

services:
  n1:
    <<: *node
    # Only n1 builds. Concurrent builds of the same tag fail with "image already exists".
    build:
      context: ..
    environment:
      <<: *settings
      RINGPOST_ID: n1
      # Replicas are placed in different zones. This has no benefit while all nodes share a machine.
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
  # The archive. Its volume holds the only copy of passive conversations.
  postgres:
    image: postgres:17
    restart: unless-stopped
    environment:
      POSTGRES_USER: ringpost
      POSTGRES_PASSWORD_FILE: /run/secrets/postgres_password
    secrets: [postgres_password]
    volumes: ["postgres:/var/lib/postgresql/data"]
  backup:
    <<: *job
    command: [backup, "--node=http://n1:7201", --api-key-file=/run/secrets/api_keys, --to=/var/lib/ringpost/latest.backup]
  restore:
    <<: *job
    command: [restore, "--node=http://n1:7201", --api-key-file=/run/secrets/api_keys, --from=/var/lib/ringpost/latest.backup]
  # Permanently removes a stopped node: docker compose -f deploy/compose.yaml run --rm remove n3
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
