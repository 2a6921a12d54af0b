# Machines are drained one node at a time. The next node may stop only when the last one is ready again: it has fetched
# what it has missed, and has taken over its users (/readyz). So the two copies of a message are never offline together.
apiVersion: policy/v1
kind: PodDisruptionBudget
metadata:
  name: {{ include "ringpost.name" . }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
spec:
  maxUnavailable: 1
  selector:
    matchLabels:
      {{- include "ringpost.labels" . | nindent 6 }}
