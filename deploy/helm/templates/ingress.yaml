{{- with .Values.ingress }}
{{- if .host }}
{{- $name := include "ringpost.name" $ }}
{{- $nodes := ternary 0 (int $.Values.nodes) (eq .routing "one-address") }}
apiVersion: networking.k8s.io/v1
kind: Ingress
metadata:
  name: {{ $name }}
  labels:
    {{- include "ringpost.labels" $ | nindent 4 }}
  {{- with .annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  {{- with .className }}
  ingressClassName: {{ . }}
  {{- end }}
  {{- if .tls }}
  tls:
    - hosts: [{{ .host | quote }}]
      {{- with .tlsSecret }}
      secretName: {{ . }}
      {{- end }}
  {{- end }}
  rules:
    - host: {{ .host | quote }}
      http:
        paths:
          # Entry points for new connections.
          {{- range list "/ws" "/locate" "/connection/websocket" "/connection/http_stream" "/connection/sse" "/emulation" }}
          - path: {{ . }}
            pathType: Exact
            backend:
              service:
                name: {{ $name }}
                port:
                  name: clients
          {{- end }}
          # Redirect targets. Nodes strip their own path prefix, so no rewrite is needed.
          {{- range until $nodes }}
          - path: /{{ $name }}-{{ . }}
            pathType: Prefix
            backend:
              service:
                name: {{ $name }}-{{ . }}
                port:
                  name: clients
          {{- end }}
{{- range until $nodes }}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-{{ . }}
  labels:
    {{- include "ringpost.labels" $ | nindent 4 }}
spec:
  # Clients must be able to reach a node before it is ready and while it drains.
  publishNotReadyAddresses: true
  selector:
    statefulset.kubernetes.io/pod-name: {{ $name }}-{{ . }}
  ports:
    - name: clients
      port: 7001
      targetPort: clients
{{- end }}
{{- end }}
{{- end }}
