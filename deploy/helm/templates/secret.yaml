{{- if not .Values.existingSecret }}
{{- $name := include "ringpost.name" . }}
{{- $kept := (lookup "v1" "Secret" .Release.Namespace $name).data | default dict }}
# Nodes pick up changed values within about a minute, without a restart.
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
  annotations:
    # Retain the Secret after `helm uninstall`, or after switching to it with `existingSecret`.
    helm.sh/resource-policy: keep
data:
  {{- range $key, $length := dict "cluster" 64 "api-keys" 32 "jwt-secret" 64 "webhook-secret" 64 }}
  {{ $key }}: {{ get $kept $key | default (randAlphaNum $length | b64enc) }}
  {{- end }}
  {{- if eq .Values.tokens "public-key" }}
  jwt-key.pem: {{ required "tokens is public-key: set publicKey or existingSecret" .Values.publicKey | b64enc }}
  {{- end }}
{{- end }}
