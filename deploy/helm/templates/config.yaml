# Settings shared by all nodes. Per-node settings come from environment variables, which take
# precedence over this file.
apiVersion: v1
kind: ConfigMap
metadata:
  name: {{ include "ringpost.name" . }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
data:
  ringpost.toml: |
    {{- include "ringpost.toml" . | trim | nindent 4 }}
  {{- with .Values.access }}
  access.toml: |
    {{- . | nindent 4 }}
  {{- end }}
