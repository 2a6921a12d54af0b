# Your own server, with a `ringpost proxy` node as a sidecar. Requires Kubernetes 1.30 or later.
# Adjust the `app` container, and the node's image and `args`. Generate the cluster secret as
# described in ../README.md, then run:
#   kubectl create secret generic ringpost-proxy --from-file=deploy/secrets/cluster
#   kubectl create secret generic app --from-literal=delivery="$(openssl rand -hex 32)"
#   kubectl apply -f deploy/proxy/kubernetes.yaml
---
# The entry point for clients. Any node accepts any request, so it needs no session affinity.
apiVersion: v1
kind: Service
metadata:
  name: app
spec:
  selector:
    app.kubernetes.io/name: app
  ports:
    - name: clients
      port: 80
      targetPort: clients
---
# The headless Service for peer discovery. It must include pods that are not ready: a node becomes
# ready by joining or starting a ring, and can start one only if it finds itself among its seeds.
apiVersion: v1
kind: Service
metadata:
  name: app-peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    app.kubernetes.io/name: app
  ports:
    - name: peers
      port: 7101
---
# Makes `kubectl drain` and autoscalers evict one pod at a time, so its keys have somewhere to go.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: app
spec:
  maxUnavailable: 1
  # Otherwise, pods that never become ready would block a drain.
  unhealthyPodEvictionPolicy: AlwaysAllow
  selector:
    matchLabels:
      app.kubernetes.io/name: app
---
apiVersion: apps/v1
kind: Deployment
metadata:
  name: app
spec:
  replicas: 3
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  # Gives a new node time to notice its app and enter the ring, before an old one leaves.
  minReadySeconds: 15
  selector:
    matchLabels:
      app.kubernetes.io/name: app
  template:
    metadata:
      labels:
        app.kubernetes.io/name: app
      annotations:
        prometheus.io/scrape: "true"
        prometheus.io/port: "7201"
    spec:
      enableServiceLinks: false
      # The node gets SIGTERM after 5 s, and exits within 10 s plus the handoff delay. The app must
      # keep running until then, so it gets SIGTERM after 20 s, and has 30 s to exit. Do not make
      # the node a native sidecar (an init container with `restartPolicy: Always`), because those
      # are stopped after the app.
      terminationGracePeriodSeconds: 50
      containers:
        - name: app
          image: registry.example/app:1
          # Rename these to suit your server. It must listen only on loopback, because anyone who
          # can reach it directly can forge Ringpost-Key.
          env:
            - name: HOST
              value: 127.0.0.1
            - name: PORT
              value: "3000"
            - name: ADMIN_URL
              value: http://127.0.0.1:7201
            # Protects the route that your instances call through /v1/keys. Remove it if there is
            # none.
            - name: DELIVERY_SECRET
              valueFrom:
                secretKeyRef:
                  name: app
                  key: delivery
          # Stops the rollout of an app that does not start. The node's probe would not, because a
          # node is ready while it can forward to any instance. An `httpGet` probe cannot reach
          # loopback, so use a command that your image has.
          startupProbe:
            exec:
              command: [curl, --fail, --silent, --max-time, "4", "http://127.0.0.1:3000/healthz"]
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 60
          # Restarts a hung app, whose keys may otherwise stay with it. Tolerate a minute of
          # failures, because restarting an app that is merely busy loses what it has not saved.
          livenessProbe:
            exec:
              command: [curl, --fail, --silent, --max-time, "4", "http://127.0.0.1:3000/healthz"]
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          lifecycle:
            preStop:
              sleep:
                seconds: 20
        - name: ringpost
          image: registry.example/ringpost-proxy:0.6.0
          # Behind an ingress controller, add its addresses with `--trusted-proxies`. Otherwise, all
          # clients share the limits of one address.
          args:
            - proxy
            # Use a different name for each app and environment, because pod addresses are reused.
            - --cluster=app
            - --upstream=127.0.0.1:3000
            - --health-path=/healthz
            - --key=query:user
            # The app must save and unload a key within this time of its last connection. If it
            # cannot, set `--rebalance=never`.
            - --handoff-delay=3s
            - --rebalance=2m
          env:
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: RINGPOST_ADVERTISE_PEER
              value: "$(POD_IP):7101"
            - name: RINGPOST_SEEDS
              value: app-peers:7101
            - name: RINGPOST_CLUSTER_SECRET_FILE
              value: /etc/ringpost/secrets/cluster
            # The app calls this on loopback without an API key. Callers outside the pod get only
            # the probes and /metrics.
            - name: RINGPOST_ADMIN_LISTEN
              value: 0.0.0.0:7201
            - name: RINGPOST_LOG_FORMAT
              value: json
          ports:
            - name: clients
              containerPort: 7001
            - name: peers
              containerPort: 7101
            - name: admin
              containerPort: 7201
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Tolerate a minute of failures, because a restart drops every connection.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          # Keep accepting connections until load balancers have stopped sending them.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          resources:
            requests:
              cpu: 100m
              memory: 128Mi
          securityContext:
            runAsNonRoot: true
            allowPrivilegeEscalation: false
            readOnlyRootFilesystem: true
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: ringpost-secrets
              mountPath: /etc/ringpost/secrets
              readOnly: true
      volumes:
        - name: ringpost-secrets
          secret:
            secretName: ringpost-proxy
