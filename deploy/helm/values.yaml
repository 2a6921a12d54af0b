# The settings of this chart. Change them with --set, or in a file of your own: -f my-values.yaml

# Number of nodes. Three tolerate the loss of one. Two accept no writes while either is down or
# restarting. A new cluster waits until all of its pods are running.
# Change it with `helm upgrade`, not `kubectl scale`: the Ingress needs a path for each node, and a
# job removes the surplus nodes from the cluster. To keep the quorum, one upgrade may remove only
# one node, or two if there are at least five.
nodes: 3

image:
  # Build the image with the Dockerfile of this repository, and push it to a registry that your cluster can reach.
  repository: ringpost
  # Empty: the version of this chart.
  tag: ""
# For a private registry: [{name: my-registry}]
imagePullSecrets: []

ingress:
  # The host name in your clients' URL, such as ws.example.com. Empty: no Ingress; only clients inside the cluster can
  # reach the nodes.
  # The Ingress takes only /ws, /locate, /connection/websocket, /connection/http_stream, /connection/sse, /emulation
  # and the paths of the nodes, so your web site can have the same host name.
  host: ""
  # path-per-node: each node has a URL of its own, such as wss://ws.example.com/ringpost-0. Clients are redirected to
  #   the node that has their messages. They stay connected while nodes are restarted one after the other.
  # one-address: all nodes have the same URL, and clients are never redirected. For clients that cannot follow a
  #   redirect. Most messages take one hop more, and clients of a node that restarts have to connect again.
  routing: path-per-node
  # The IngressClass. Empty: the default one of your cluster.
  className: ""
  # Settings of your ingress controller, such as {cert-manager.io/cluster-issuer: letsencrypt}, which makes a certificate
  # in `tlsSecret`. The chart is made for controllers inside the cluster, such as ingress-nginx or Traefik. Load balancers
  # of a cloud have to be told to check /readyz, and to keep silent connections open for 40 s or more.
  annotations: {}
  # False: clients use ws:// instead of wss://. Only to try Ringpost.
  tls: true
  # The Secret with the certificate, of type kubernetes.io/tls. Empty: the default certificate of your controller.
  tlsSecret: ""
  # Networks of your ingress controller's pods. Nodes take a client's address, for limits and logs, from the
  # X-Forwarded-For header of these. The default is every private network. Set the controller's own network: other pods
  # could claim any address. Clients that reach the controller from an address in these networks have no limits for each
  # address, so its Service needs `externalTrafficPolicy: Local`.
  trustedProxies: [10.0.0.0/8, 172.16.0.0/12, 192.168.0.0/16, "fc00::/7"]

# How nodes check who a user is. Your own server logs users in and gives each a token (JWT).
# shared-secret: your server signs with the key `jwt-secret` of the Secret (HS256).
# public-key: your server signs with a private key. Nodes have its public key: `publicKey`, or `jwt-key.pem` of
#   `existingSecret`.
# none: nodes do not check who a user is. Only to try Ringpost.
tokens: shared-secret
# PEM or JWKS. Set it with --set-file publicKey=jwt-key.pem
publicKey: ""

# The name of a Secret that you have made. It needs the keys `cluster` (at least 32 characters), `api-keys` (one in each
# line, at least 16 characters), and `jwt-secret` (at least 32) or `jwt-key.pem`.
# Empty: the chart makes a Secret with random values at the first installation, and keeps them when you upgrade. Argo CD
# and others that only run `helm template` would make new values each time: make the Secret yourself there.
existingSecret: ""

# HTTPS on the admin address: the name of a Secret of type kubernetes.io/tls. Its certificate must be for the host name
# ringpost-admin.NAMESPACE.svc. The chart's jobs and the ServiceMonitor need its key `ca.crt`, too. Empty: plain HTTP.
adminTlsSecret: ""

# Your PostgreSQL, for years of history and for the outbox: docs/guides/postgres.md. The chart installs no database.
postgres:
  # The name of a Secret that you have made. Empty: no database.
  secret: ""
  # Its key with the URL, postgres://user:password@host/name?sslmode=require. Nodes use a change for their next connection.
  urlKey: url
  # Its key with the root certificates for TLS. Empty: those of the image.
  caKey: ""
  archive: true
  outbox: false

# Rules for what clients may do: docs/reference/configuration.md, "Access". Set them with --set-file access=access.toml
# Nodes use a change within about a minute, without a restart.
access: ""

# All other settings of `ringpost serve`, by their names in docs/reference/configuration.md. For example
#   allowed_origins: ["https://www.example.com"]    needed if your web pages have another host name than `ingress.host`
#   webhook_url: http://my-backend/ringpost         signed with the key `webhook-secret` of the Secret
settings:
  log_format: json

# How long a node that stops may take to hand over its messages and clients. Kubernetes kills it 15 s later.
drainSeconds: 45

resources:
  requests:
    cpu: 500m
  # No CPU limit: other nodes may declare a throttled node dead.
  limits:
    # In Mi or Gi. A node reads this limit itself (cgroup v2): stored messages get half of it, and it admits 16,384
    # connections for each GiB. Kubernetes requests the same amount. Do not request less: pods that use more than they
    # requested are evicted first, several at once.
    memory: 2Gi

storage:
  # The size of each node's volume. Messages are also kept there, so they survive a restart of all nodes. Plan for
  # three times the memory for stored messages, which is half of resources.limits.memory, and 64 MiB more; four times if
  # nearly all messages are in one room or inbox. Empty: messages are kept in memory only.
  size: 8Gi
  # The StorageClass. Empty: the default one of your cluster. Fast local disks are best.
  className: ""

# The copies of a message go to different zones: docs/concepts/guarantees.md, "Zones". `nodes` should be a multiple of their number.
zones:
  # How a node learns the label topology.kubernetes.io/zone of its machine. `ringpost status` shows the result.
  # label: from its pod, to which Kubernetes 1.35 and later copy it. On older ones the nodes have no zone.
  # lookup: an init container asks the API of Kubernetes. Works on all versions. The chart then makes a ClusterRole that
  #   may read Nodes, and a pod does not start on a machine without the label.
  # none: the nodes have no zone.
  source: label
  # For lookup: an image with sh, curl, grep, head and cut.
  lookupImage: docker.io/curlimages/curl:8.11.1

# Backups of all stored messages, to a volume: docs/operations/backup.md. They are not encrypted.
backup:
  enabled: false
  # A CronJob for each entry, which replaces the file NAME.backup. For older backups add more, such as
  # weekly: "47 4 * * 0". Names have at most 10 characters. The times should differ, because the jobs share the volume.
  schedules:
    daily: "17 3 * * *"
  # The entry whose file the job for restoring reads.
  restoreFrom: daily
  # The size of the volume. It holds a file for each entry, and one that is being written.
  size: 8Gi
  # The StorageClass. Empty: the default one of your cluster. Choose one that survives the failure of a zone.
  className: ""
  # The name of a PersistentVolumeClaim that you have made. Empty: the chart makes one, which stays after `helm uninstall`.
  existingClaim: ""
  # A job that takes longer is ended.
  deadlineSeconds: 3600
  resources:
    requests:
      cpu: 100m
    limits:
      memory: 512Mi

# True if the pods have only IPv6 addresses.
ipv6: false

# Who may connect to the admin address (API, metrics, dashboard). Clients may connect from anywhere, and nodes to nodes.
networkPolicy:
  enabled: true
  # `from` of a NetworkPolicy: pods with this label, and everything in the namespace `monitoring`.
  admin:
    - podSelector:
        matchLabels:
          ringpost.example/backend: "true"
    - namespaceSelector:
        matchLabels:
          kubernetes.io/metadata.name: monitoring

# For the Prometheus Operator.
serviceMonitor:
  enabled: false
  # Labels by which your Prometheus selects it, such as {release: prometheus}
  labels: {}
  # The key of the Secret with the API key for Prometheus. It must have one line, and no line break at its end.
  apiKey: api-keys

# Settings of the pods, as in a PodSpec.
podAnnotations: {}
nodeSelector: {}
tolerations: []
affinity: {}
priorityClassName: ""
