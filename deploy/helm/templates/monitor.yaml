{{- if .Values.serviceMonitor.enabled }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "ringpost.name" . }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # Names the scrape job "ringpost", as the alerts and the dashboard in deploy/ expect.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "ringpost.labels" . | nindent 6 }}
      app.kubernetes.io/component: admin
  endpoints:
    - port: admin
      {{- with .Values.adminTlsSecret }}
      scheme: https
      tlsConfig:
        ca:
          secret:
            name: {{ . }}
            key: ca.crt
        serverName: {{ include "ringpost.name" $ }}-admin.{{ $.Release.Namespace }}.svc
      {{- end }}
      authorization:
        credentials:
          name: {{ include "ringpost.secret" . }}
          key: {{ .Values.serviceMonitor.apiKey }}
{{- end }}
