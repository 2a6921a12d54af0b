# Three instances of your own server, each run by a `ringpost proxy` node in the same container.
# Requires Kubernetes 1.30 or later, with IPv4, IPv6 or both. Build the image from ./Dockerfile and
# generate the cluster secret, as described in ../README.md. Set the image, the Ingress's host and
# RINGPOST_TRUSTED_PROXIES below, then run:
#   kubectl create secret generic ringpost-proxy --from-file=deploy/secrets/cluster
#   kubectl apply -f deploy/proxy/kubernetes.yaml
---
# The ingress controller must support WebSockets and unbuffered responses. With the Gateway API,
# replace this with the HTTPRoute in ../README.md.
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: app
spec:
  rules:
    - host: app.example
      http:
        paths:
          - path: /
            pathType: Prefix
            backend:
              service:
                name: app
                port:
                  name: clients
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
# The headless Service for peer discovery. It must include pods that are not ready, because a node
# can start a ring only if it finds itself among its seeds. The same field includes pods that are
# terminating, which hold their keys until their app has exited.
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
  # Two pods cannot survive the loss of a machine.
  replicas: 3
  strategy:
    rollingUpdate:
      maxSurge: 1
      maxUnavailable: 0
  # Gives load balancers time to notice a new pod, before an old one leaves.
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
      # The app has this long to save, less `preStop`. A pod exits as soon as its app has.
      terminationGracePeriodSeconds: 120
      # If one machine has most of the pods, its loss stops the others too. This is only a
      # preference, so that a small cluster works. To require it, use DoNotSchedule.
      topologySpreadConstraints:
        - topologyKey: kubernetes.io/hostname
          maxSkew: 1
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              app.kubernetes.io/name: app
          # Spreads each revision by itself, so that a rollout also ends evenly.
          matchLabelKeys: [pod-template-hash]
      containers:
        - name: app
          # To change the server's command, set `args`. A `command` would replace Ringpost.
          image: registry.example/app:1
          # Add your server's own variables here.
          env:
            # Use a different name for each app and environment, because pod addresses are reused.
            - name: RINGPOST_CLUSTER
              value: app
            - name: RINGPOST_SEEDS
              value: app-peers:7101
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            # An IPv6 address needs the brackets, and an IPv4 address may have them.
            - name: RINGPOST_ADVERTISE_PEER
              value: "[$(POD_IP)]:7101"
            - name: RINGPOST_CLUSTER_SECRET_FILE
              value: /etc/ringpost/secrets/cluster
            # Replace this with the addresses or networks of your ingress controller, separated by
            # commas. If it is not listed, all clients share the limits of one address, and an app
            # that redirects to HTTPS does so forever. Whoever is listed can forge a client's address.
            - name: RINGPOST_TRUSTED_PROXIES
              value: YOUR_INGRESS_ADDRESSES
            - name: RINGPOST_LOG_FORMAT
              value: json
          ports:
            - name: clients
              containerPort: 7001
            - name: peers
              containerPort: 7101
            - name: admin
              containerPort: 7201
          # The other probes wait until the app has first answered. This allows a day, because a node
          # may be waiting for a silent peer, and a restart would make it forget what it knows.
          startupProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 43200
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Fails once the app has not answered for a minute. It is slow on purpose, because
          # restarting an app that is merely busy can lose what it has not saved. It passes while a
          # fenced node waits to rejoin, which /readyz does not.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 3
          # Keep accepting connections until load balancers have stopped sending them.
          lifecycle:
            preStop:
              sleep:
                seconds: 5
          # These cover both the node and the app, so add what your server needs.
          resources:
            requests:
              cpu: 200m
              memory: 256Mi
          # Ringpost also works with `runAsNonRoot` and `readOnlyRootFilesystem`, if your server does.
          securityContext:
            allowPrivilegeEscalation: false
            capabilities:
              drop: [ALL]
            seccompProfile:
              type: RuntimeDefault
          volumeMounts:
            - name: ringpost-secrets
              mountPath: /etc/ringpost/secrets
              readOnly: true
            - name: tmp
              mountPath: /tmp
      volumes:
        - name: ringpost-secrets
          secret:
            secretName: ringpost-proxy
        # A node that exits with a state that no app has taken writes the only copy to /tmp. This
        # outlasts the container, but not the pod. With a handoff route, use a ReadWriteMany claim.
        - name: tmp
          emptyDir: {}
