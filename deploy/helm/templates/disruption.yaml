# Evict one pod at a time. A pod is ready only once it has caught up and taken over its users, so
# both replicas of a message are never offline together.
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
