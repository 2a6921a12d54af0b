# Your own server, with a `ringpost proxy` node as a sidecar. Requires Kubernetes 1.30 or later.
# Adjust the `app` container, the node's image and `--key`. Generate the cluster secret as described
# in ../README.md, then run:
#   kubectl create secret generic ringpost-proxy --from-file=deploy/secrets/cluster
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
# The headless Service for peer discovery. It includes pods that are not ready, because a node
# becomes ready only after it has found its peers.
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
    spec:
      enableServiceLinks: false
      # The node gets SIGTERM after 5 s, and has closed its connections about 6 s later. The app
      # gets SIGTERM after 15 s. Do not make the node a native sidecar (an init container with
      # `restartPolicy: Always`), because those are stopped after the app.
      terminationGracePeriodSeconds: 45
      containers:
        - name: app
          image: registry.example/app:1
          # Rename these to suit your server. It must listen only on loopback, because anyone who
          # can reach it directly can forge Ringpost-From.
          env:
            - name: HOST
              value: 127.0.0.1
            - name: PORT
              value: "3000"
            - name: ADMIN_URL
              value: http://127.0.0.1:7201
          # Stops the rollout of an app that does not start. The node's probe would not, because a
          # node is ready while it can forward to any instance. An `httpGet` probe cannot reach
          # loopback, so use a command that your image has.
          startupProbe:
            exec:
              command: [curl, --fail, --silent, "http://127.0.0.1:3000/"]
            periodSeconds: 2
            failureThreshold: 60
          lifecycle:
            preStop:
              sleep:
                seconds: 15
        - name: ringpost
          image: ringpost:0.5.0
          # Behind an ingress controller, add its addresses with `--trusted-proxies`. Otherwise, all
          # clients share the limits of one address.
          args: [proxy, "--upstream=127.0.0.1:3000", "--key=query:user"]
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
            # Only this pod can reach the admin port, so the app needs no API key. To scrape
            # /metrics from elsewhere, remove this, and set RINGPOST_API_KEYS_FILE.
            - name: RINGPOST_ADMIN_LISTEN
              value: 127.0.0.1:7201
            - name: RINGPOST_LOG_FORMAT
              value: json
          ports:
            - name: clients
              containerPort: 7001
            - name: peers
              containerPort: 7101
          readinessProbe:
            exec:
              command: [/usr/local/bin/ringpost, health, --ready]
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Tolerate a minute of failures, because a restart drops every connection.
          livenessProbe:
            exec:
              command: [/usr/local/bin/ringpost, health]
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
