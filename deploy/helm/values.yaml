# Default values for the Ringpost chart. Override them with --set or -f my-values.yaml.

# Number of nodes. Three nodes tolerate one failure. Two accept no writes while either is down or
# restarting. A new cluster waits until all of its pods are running.
# Change this with `helm upgrade`, not `kubectl scale`: the Ingress needs a path for each node, and
# a job removes surplus nodes from the cluster. To preserve the quorum, an upgrade may remove only
# one node, or two if there are at least five.
nodes: 3

# `helm upgrade` fails if it could restart a pod while another is not ready. Set this for one upgrade
# that repairs that pod, and then back to false. See "Upgrade the cluster" in deploy/README.md.
skipReadinessCheck: false

image:
  # Build the image from this repository's Dockerfile and push it to a registry that your cluster
  # can reach. This name is a placeholder.
  repository: registry.example/ringpost
  # Defaults to the chart's appVersion.
  tag: ""
# Credentials for a private registry, for example [{name: my-registry}].
imagePullSecrets: []

ingress:
  # The host name that clients connect to, such as ws.example.com. If empty, only in-cluster clients
  # can connect.
  # The chart claims only /ws, /locate, /connection/websocket, /connection/http_stream,
  # /connection/sse, /emulation and the per-node paths, so your website can share the host name.
  host: ""
  # How clients reach the nodes:
  # - path-per-node: Each node has its own URL, such as wss://ws.example.com/ringpost-0. Clients are
  #   redirected to the node that owns their user, and stay connected during rolling restarts.
  # - one-address: All nodes share one URL. Use this for clients that cannot follow redirects. Most
  #   messages take an extra hop, and clients must reconnect when their node restarts.
  routing: path-per-node
  # An existing Gateway, such as {name: public, namespace: gateways, sectionName: https}. If set, the
  # chart creates HTTPRoutes instead of an Ingress, and the Gateway's listener has the certificate.
  gateway: {}
  # The IngressClass. If empty, the cluster's default is used.
  className: ""
  # Annotations for the Ingress or the HTTPRoutes. On an Ingress,
  # {cert-manager.io/cluster-issuer: letsencrypt} issues a certificate into `tlsSecret`. The chart is
  # designed for in-cluster controllers such as Traefik. Configure a cloud load balancer to check
  # /readyz and to keep idle connections open for at least 40 s.
  annotations: {}
  # If false, clients use ws:// instead of wss://. For evaluation only.
  tls: true
  # The kubernetes.io/tls Secret that holds the certificate. If empty, the controller's default
  # certificate is used.
  tlsSecret: ""
  # Networks whose X-Forwarded-For header the nodes trust for limits and logs. The default covers
  # all private networks, which lets any pod spoof a client address, so narrow it to your ingress
  # controller's pods. Clients that appear to come from these networks are exempt from per-address
  # limits, so set `externalTrafficPolicy: Local` on the controller's Service. Google's load
  # balancer needs other addresses: see docs/operations/proxies.md.
  trustedProxies: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]

# How nodes authenticate users. Your own server logs users in and issues each a token (JWT).
# - shared-secret: Your server signs tokens with `jwt-secret` from the Secret (HS256).
# - public-key: Your server signs tokens with a private key. Nodes verify them with `publicKey`, or
#   with `jwt-key.pem` from `existingSecret`.
# - none: Users are not authenticated. For evaluation only.
tokens: shared-secret
# The public key, in PEM or JWKS format. Set it with --set-file publicKey=jwt-key.pem.
publicKey: ""

# The name of an existing Secret with these keys:
# - cluster: at least 32 characters
# - api-keys: one key per line, each at least 16 characters
# - jwt-secret (at least 32 characters) or jwt-key.pem
# If empty, the chart generates random values on install and preserves them on upgrade. Tools that
# only run `helm template`, such as Argo CD, would regenerate the values on every sync, so create
# the Secret yourself if you use one.
existingSecret: ""

# The name of a kubernetes.io/tls Secret that enables HTTPS on the admin port. The certificate must
# be valid for ringpost-admin.NAMESPACE.svc. The Secret must also contain `ca.crt`, which the
# chart's jobs and the ServiceMonitor use. If empty, the port serves plain HTTP.
adminTlsSecret: ""

# An external PostgreSQL database for the archive and the outbox. The chart does not install one.
# See docs/guides/postgres.md.
postgres:
  # The name of an existing Secret. If empty, no database is used, so every conversation stays in
  # memory and its history is limited by age and size.
  secret: ""
  # The Secret key that holds the URL (postgres://user:password@host/name?sslmode=require). Changes
  # apply to new database connections.
  urlKey: url
  # The Secret key that holds the TLS root certificates. If empty, the image's are used.
  caKey: ""
  # Keep all conversations in the database, and only the active ones in memory. Tune this with
  # `passivate_after` and `archive_age` under `settings`.
  archive: true
  # Send the messages that backends insert into the `ringpost_outbox` table.
  outbox: false

# Access rules for clients. Set them with --set-file access=access.toml. Nodes pick up changes
# within about a minute, without a restart.
access: ""

# Any other `ringpost serve` settings, named as in docs/reference/configuration.md. For example:
# - allowed_origins: ["https://www.example.com"] is required if your web app is not served from
#   `ingress.host`.
# - webhook_url: http://my-backend/ringpost enables webhooks, which are signed with `webhook-secret`
#   from the Secret.
settings:
  log_format: json

# How long a stopping node may take to hand off its data and clients. Kubernetes kills the pod 15 s
# after that.
drainSeconds: 45

resources:
  requests:
    cpu: 500m
  # There is no CPU limit, because peers may declare a throttled node dead.
  limits:
    # In Mi or Gi. The node reads this limit from cgroup v2, uses half of it for stored messages,
    # and accepts 16,384 connections per GiB. The memory request defaults to the same value. Do not
    # lower it: pods that exceed their request are evicted first, possibly several at once.
    memory: 2Gi

storage:
  # The size of each node's volume, which lets messages survive a restart of all nodes. Plan for
  # three times the message memory (half of resources.limits.memory) plus 64 MiB, or four times if
  # nearly all messages are in a single room or inbox. If empty, messages are kept in memory only.
  size: 8Gi
  # The StorageClass. If empty, the cluster's default is used. Prefer fast local disks.
  className: ""

# Replicas are placed in different zones. Set `nodes` to a multiple of the zone count. See
# docs/concepts/guarantees.md.
zones:
  # How a node discovers its machine's topology.kubernetes.io/zone label. Check the result with
  # `ringpost status`.
  # - label: Read it from the pod. Requires Kubernetes 1.35 or later; on older versions, nodes have
  #   no zone.
  # - lookup: Query the Kubernetes API from an init container. Works on all versions, but creates a
  #   ClusterRole that can read Nodes. Pods fail to start on machines without the label.
  # - none: Nodes have no zone.
  source: label
  # The init container image for `lookup`. It must provide sh, curl, grep, head and cut.
  lookupImage: docker.io/curlimages/curl:8.11.1

# Scheduled, unencrypted backups to a volume. See docs/operations/backup.md.
backup:
  enabled: false
  # Each entry creates a CronJob that replaces NAME.backup. To keep older backups, add entries such
  # as `weekly: "47 4 * * 0"`. Names can be up to 10 characters long. Stagger the times, because the
  # jobs share one volume.
  schedules:
    daily: "17 3 * * *"
  # The schedule whose file the restore job reads.
  restoreFrom: daily
  # The volume size. Allow for one file per schedule, plus one that is being written. Each file
  # includes the archive.
  size: 8Gi
  # The StorageClass. If empty, the cluster's default is used. Choose one that survives a zone
  # failure.
  className: ""
  # The name of an existing PersistentVolumeClaim. If empty, the chart creates one and retains it
  # after `helm uninstall`.
  existingClaim: ""
  # Jobs that run longer than this are terminated.
  deadlineSeconds: 3600
  resources:
    requests:
      cpu: 100m
    limits:
      memory: 512Mi

# Set to true if pods have only IPv6 addresses.
ipv6: false

# Restricts access to the admin port (API, metrics and dashboard). The client port is open to
# everyone, and the peer port only to other nodes.
networkPolicy:
  enabled: true
  # NetworkPolicy `from` entries. The default allows pods with the label below and everything in the
  # `monitoring` namespace.
  admin:
    - podSelector:
        matchLabels:
          ringpost.example/backend: "true"
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring

# Creates a ServiceMonitor for the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Labels that your Prometheus selects on, such as {release: prometheus}.
  labels: {}
  # The Secret key that holds the API key for Prometheus. The value must be a single line with no
  # trailing newline.
  apiKey: api-keys

# Standard pod settings.
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
