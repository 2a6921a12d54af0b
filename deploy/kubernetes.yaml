# Made by: helm template ringpost deploy/helm --no-hooks --set existingSecret=ringpost,tokens=public-key
---
# Source: ringpost/templates/network-policy.yaml
# Probes of the kubelet come from the pod's machine and are always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: ringpost
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
spec:
  podSelector:
    matchLabels:
      app.kubernetes.io/name: ringpost
      app.kubernetes.io/instance: ringpost
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: clients
    - ports:
        - port: peers
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: ringpost
              app.kubernetes.io/instance: ringpost
    - ports:
        - port: admin
      from:
        - podSelector:
            matchLabels:
              app.kubernetes.io/name: ringpost-scale-down
              app.kubernetes.io/instance: ringpost
    - ports:
        - port: admin
      from:
        - podSelector:
            matchLabels:
              ringpost.example/backend: "true"
        - namespaceSelector:
            matchLabels:
              kubernetes.io/metadata.name: monitoring

---
# Source: ringpost/templates/disruption.yaml
# Machines are drained one node at a time. The next node may stop only when the last one is ready again: it has fetched
# what it has missed, and has taken over its users (/readyz). So the two copies of a message are never offline together.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: ringpost
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      app.kubernetes.io/name: ringpost
      app.kubernetes.io/instance: ringpost

---
# Source: ringpost/templates/config.yaml
# Settings that all nodes share. The environment has the others, and overrides this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: ringpost
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
data:
  ringpost.toml: |
    api_keys_file = "/etc/ringpost/secrets/api-keys"
    cluster_secret_file = "/etc/ringpost/secrets/cluster"
    data_dir = "/var/lib/ringpost"
    drain_timeout = "45s"
    jwt_keys = ["/etc/ringpost/secrets/jwt-key.pem"]
    log_format = "json"
    min_members = 3
    seeds = ["ringpost-peers:7101"]

---
# Source: ringpost/templates/services.yaml
# Nodes find each other by this name. It includes pods that are not ready, because a node becomes
# ready only after it has found the others.
apiVersion: v1
kind: Service
metadata:
  name: ringpost-peers
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
  ports:
    - name: peers
      port: 7101
    # Clients inside the cluster are redirected to POD.ringpost-peers.
    - name: clients
      port: 7001
---
# Source: ringpost/templates/services.yaml
# Clients connect here first, to any node that is ready.
apiVersion: v1
kind: Service
metadata:
  name: ringpost
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
spec:
  selector:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
  ports:
    - name: clients
      port: 7001
      targetPort: clients
---
# Source: ringpost/templates/services.yaml
# The admin address for backends. Every node answers for the whole cluster, but has only its own metrics. So
# Prometheus must scrape every pod.
apiVersion: v1
kind: Service
metadata:
  name: ringpost-admin
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
    app.kubernetes.io/component: admin
spec:
  selector:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
  ports:
    - name: admin
      port: 7201
      targetPort: admin

---
# Source: ringpost/templates/statefulset.yaml
# All nodes have the same configuration: the pod gives a node its id and addresses, and the only seed is one name for
# all nodes.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: ringpost
  labels:
    app.kubernetes.io/name: ringpost
    app.kubernetes.io/instance: ringpost
spec:
  serviceName: ringpost-peers
  replicas: 3
  # All pods start together, because none is ready until the first bootstrap has seen them all.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      app.kubernetes.io/name: ringpost
      app.kubernetes.io/instance: ringpost
  template:
    metadata:
      labels:
        app.kubernetes.io/name: ringpost
        app.kubernetes.io/instance: ringpost
      annotations:
        # Changing a setting triggers a rolling restart. min_members is left out: it only affects
        # the first bootstrap, and a restart during a scale-down could lose the quorum.
        checksum/settings: f3f393723a8d5a0a608a4124174fec5472bec48a122ddc544de3a895b584bd41
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The node drains on SIGTERM, so no preStop hook is needed. After drain_timeout it may take 10 s to write its last
      # messages to disk.
      terminationGracePeriodSeconds: 60
      securityContext:
        runAsNonRoot: true
        runAsUser: 65532
        runAsGroup: 65532
        fsGroup: 65532
        seccompProfile:
          type: RuntimeDefault
      # The copies of a message are on different nodes, which should run on different machines and in different zones.
      topologySpreadConstraints:
        - maxSkew: 1
          topologyKey: kubernetes.io/hostname
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ringpost
              app.kubernetes.io/instance: ringpost
        - maxSkew: 1
          topologyKey: topology.kubernetes.io/zone
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: ringpost
              app.kubernetes.io/instance: ringpost
      containers:
        - name: ringpost
          image: ringpost:0.3.0
          args: ["serve", "--config", "/etc/ringpost/config/ringpost.toml"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: RINGPOST_ID
              value: $(POD_NAME)
            # Kubernetes 1.35 and later copy this label from the machine to the pod. Without it the node has no zone.
            - name: RINGPOST_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            - name: RINGPOST_ADVERTISE_URL
              value: "ws://$(POD_NAME).ringpost-peers.$(POD_NAMESPACE).svc:7001"
            # An address and not the pod's name, because DNS returns the old address for a while after a restart.
            - name: RINGPOST_ADVERTISE_PEER
              value: "$(POD_IP):7101"
          ports:
            - name: clients
              containerPort: 7001
            - name: peers
              containerPort: 7101
            - name: admin
              containerPort: 7201
          # Probes need no TLS, even if the admin address has it.
          # A node reads its messages from disk before it answers.
          startupProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 1
            failureThreshold: 600
          # A node is ready when it has a majority, its copies are in sync again, it has taken over all its users, and
          # it does not drain. A rolling update waits for that.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Waits a minute, because a restart ends all sessions. Other nodes detect a dead node within seconds.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            limits:
              memory: 2Gi
            requests:
              cpu: 500m
          securityContext:
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
          # Not mounted by subPath, because such files never change, and nodes reload changed secrets and access
          # rules.
          volumeMounts:
            - name: config
              mountPath: /etc/ringpost/config
              readOnly: true
            - name: secrets
              mountPath: /etc/ringpost/secrets
              readOnly: true
            - name: data
              mountPath: /var/lib/ringpost
      volumes:
        - name: config
          configMap:
            name: ringpost
        - name: secrets
          secret:
            secretName: ringpost
            defaultMode: 288 # 0440
  # Messages are also kept on disk, so all nodes may be restarted at once.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        resources:
          requests:
            storage: 8Gi
