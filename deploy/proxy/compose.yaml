# Two instances of your own server, each behind a `ringpost proxy` node. Generate the secrets as
# described in ../README.md, adjust the `x-app` section and the node's `command`, then run:
#   export DELIVERY_SECRET=$(cat deploy/secrets/delivery)
#   APP_IMAGE=my-app docker compose -f deploy/proxy/compose.yaml up --build
name: ringpost-proxy

# Holds the network namespace that an app and its node share, like a Kubernetes pod. If the app held
# it, restarting the app would disconnect the node for good.
x-pod: &pod
  image: registry.k8s.io/pause:3.10
  restart: unless-stopped

x-app: &app
  image: ${APP_IMAGE:?set APP_IMAGE to the image of your server}
  restart: unless-stopped
  # Rename these to suit your server. It must listen only on loopback, because anyone who can reach
  # it directly can forge Ringpost-Key.
  environment:
    HOST: 127.0.0.1
    PORT: "3000"
    ADMIN_URL: http://127.0.0.1:7201
    # Protects the route that your instances call through /v1/keys. Remove it if there is none.
    DELIVERY_SECRET: ${DELIVERY_SECRET:?set DELIVERY_SECRET to a random value}
  # Use a command that your image has. Compose reports an unhealthy app, but does not restart it.
  healthcheck:
    test: [CMD, curl, --fail, --silent, --max-time, "4", "http://127.0.0.1:3000/healthz"]
    interval: 10s
    timeout: 5s
    retries: 6
    start_period: 2m

x-node: &node
  image: ringpost-proxy:0.6.0
  # node1 builds the image locally. Never pull it: a registry image with this name is not ours.
  pull_policy: never
  restart: unless-stopped
  command:
    - proxy
    # Use a different name for each app and environment.
    - --cluster=app
    - --upstream=127.0.0.1:3000
    - --health-path=/healthz
    - --key=query:user
    # The app must save and unload a key within this time of its last connection. If it cannot, set
    # `--rebalance=never`.
    - --handoff-delay=3s
    - --rebalance=2m
  # A node exits within 10 s plus the handoff delay.
  stop_grace_period: 20s
  healthcheck:
    test: [CMD, /usr/local/bin/ringpost, health, --ready]
    interval: 2s
    timeout: 3s
    start_period: 1m
  read_only: true
  cap_drop: [ALL]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 210000
  secrets: [cluster_secret]

x-settings: &settings
  # Only a node that finds itself in this list can start a ring.
  RINGPOST_SEEDS: pod1:7101,pod2:7101
  RINGPOST_CLUSTER_SECRET_FILE: /run/secrets/cluster_secret
  # The app calls this on loopback without an API key. Other containers get only the health checks
  # and /metrics, so Prometheus can scrape pod1:7201 and pod2:7201.
  RINGPOST_ADMIN_LISTEN: 0.0.0.0:7201
  RINGPOST_LOG_FORMAT: json

services:
  pod1:
    <<: *pod
    ports: ["127.0.0.1:7001:7001"]
  app1:
    <<: *app
    network_mode: service:pod1
  node1:
    <<: *node
    # Only node1 builds. Concurrent builds of the same tag fail with "image already exists".
    build:
      context: ../..
      dockerfile: deploy/proxy/Dockerfile
    network_mode: service:pod1
    # Compose stops a service before those that it depends on, so the app outlives the handoff.
    depends_on:
      app1:
        condition: service_healthy
    environment:
      <<: *settings
      RINGPOST_ADVERTISE_PEER: pod1:7101

  pod2:
    <<: *pod
    ports: ["127.0.0.1:7002:7001"]
  app2:
    <<: *app
    network_mode: service:pod2
  node2:
    <<: *node
    network_mode: service:pod2
    depends_on:
      app2:
        condition: service_healthy
    environment:
      <<: *settings
      RINGPOST_ADVERTISE_PEER: pod2:7101

secrets:
  cluster_secret:
    file: ../secrets/cluster
