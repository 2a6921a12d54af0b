{{- if .Values.networkPolicy.enabled }}
# Kubelet probes need no rule, because traffic from the pod's own machine is always allowed.
apiVersion: networking.k8s.io/v1
kind: NetworkPolicy
metadata:
  name: {{ include "ringpost.name" . }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
spec:
  podSelector:
    matchLabels:
      {{- include "ringpost.labels" . | nindent 6 }}
  policyTypes: [Ingress]
  ingress:
    - ports:
        - port: clients
    - ports:
        - port: peers
      from:
        - podSelector:
            matchLabels:
              {{- include "ringpost.labels" . | nindent 14 }}
    {{- if .Values.storage.size }}
    - ports:
        - port: admin
      from:
        - podSelector:
            matchLabels:
              {{- include "ringpost.scaleDownLabels" . | nindent 14 }}
    {{- end }}
    {{- if .Values.backup.enabled }}
    - ports:
        - port: admin
      from:
        - podSelector:
            matchLabels:
              {{- include "ringpost.backupLabels" . | nindent 14 }}
    {{- end }}
    {{- with .Values.networkPolicy.admin }}
    - ports:
        - port: admin
      from:
        {{- toYaml . | nindent 8 }}
    {{- end }}
{{- end }}
