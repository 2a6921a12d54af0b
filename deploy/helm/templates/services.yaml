{{- $name := include "ringpost.name" . }}
# Nodes find each other by this name. It includes pods that are not ready, because a node becomes
# ready only after it has found the others.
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
    # Clients inside the cluster are redirected to POD.{{ $name }}-peers.
    - name: clients
      port: 7001
---
# Clients connect here first, to any node that is ready.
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
# The admin address for backends. Every node answers for the whole cluster, but has only its own metrics. So
# Prometheus must scrape every pod.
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
