{{- $name := include "ringpost.name" . }}
# The headless Service for peer discovery. It includes pods that are not ready, because a node
# becomes ready only after it has found its peers.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "ringpost.labels" . | nindent 4 }}
  ports:
    - name: peers
      port: 7101
    # In-cluster clients are redirected to POD.{{ $name }}-peers.
    - name: clients
      port: 7001
---
# The entry point for clients. Routes to any ready node.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "ringpost.labels" . | nindent 4 }}
  ports:
    - name: clients
      port: 7001
      targetPort: clients
---
# The admin port, for backends. Any node can serve API requests for the whole cluster, but metrics
# are per node, so Prometheus must scrape every pod.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-admin
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
    app.kubernetes.io/component: admin
spec:
  selector:
    {{- include "ringpost.labels" . | nindent 4 }}
  ports:
    - name: admin
      port: 7201
      targetPort: admin
