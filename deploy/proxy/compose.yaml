# Three instances of your own server, each run by a `ringpost proxy` node in the same container.
# Build the image from ./Dockerfile and generate the cluster secret, as described in ../README.md,
# then run:
#   docker compose -f deploy/proxy/compose.yaml up --detach --wait
name: app

x-instance: &instance
  image: registry.example/app:1
  # Ringpost exits whenever the app does.
  restart: unless-stopped
  # The app has this long to save. Docker's default would kill it after 10 s.
  stop_grace_period: 2m
  networks:
    default:
      # Docker resolves this to every running container, even one that is unhealthy or stopping.
      aliases: [app-peers]
  security_opt: ["no-new-privileges:true"]
  ulimits:
    nofile: 524288
  secrets: [cluster_secret]

# Add your server's own variables here.
x-settings: &settings
  # Use a different name for each app and environment.
  RINGPOST_CLUSTER: app
  RINGPOST_SEEDS: app-peers:7101
  RINGPOST_CLUSTER_SECRET_FILE: /run/secrets/cluster_secret
  # Behind a load balancer, add its address in RINGPOST_TRUSTED_PROXIES.

# These are services and not replicas, because Compose would update all replicas in one command.
services:
  app1:
    <<: *instance
    ports: ["127.0.0.1:7001:7001"]
    volumes: ["app1-tmp:/tmp"]
    environment:
      <<: *settings
      RINGPOST_ADVERTISE_PEER: app1:7101
  app2:
    <<: *instance
    ports: ["127.0.0.1:7002:7001"]
    volumes: ["app2-tmp:/tmp"]
    environment:
      <<: *settings
      RINGPOST_ADVERTISE_PEER: app2:7101
  app3:
    <<: *instance
    ports: ["127.0.0.1:7003:7001"]
    volumes: ["app3-tmp:/tmp"]
    environment:
      <<: *settings
      RINGPOST_ADVERTISE_PEER: app3:7101

# A node that exits with a state that no app has taken writes the only copy to /tmp.
volumes:
  app1-tmp:
  app2-tmp:
  app3-tmp:

secrets:
  cluster_secret:
    file: ../secrets/cluster
