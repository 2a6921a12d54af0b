{{- with .Values.ingress }}
{{- if .host }}
{{- $name := include "ringpost.name" $ }}
{{- $nodes := ternary 0 (int $.Values.nodes) (eq .routing "one-address") }}
{{- $entryPaths := splitList " " (include "ringpost.entryPaths" $) }}
{{- if .gateway }}
{{- if or .className .tlsSecret }}
{{- fail "ingress.gateway: className and tlsSecret apply only to an Ingress; set the certificate on the Gateway's listener" }}
{{- end }}
# Entry points for new connections.
{{ include "ringpost.httpRoute" (dict "root" $ "service" $name "type" "Exact" "paths" $entryPaths) }}
{{- range until $nodes }}
{{- $node := printf "%s-%d" $name . }}
---
# A redirect target. Each node has its own route, because one route is limited to 16 rules.
{{ include "ringpost.httpRoute" (dict "root" $ "service" $node "type" "PathPrefix" "paths" (list (print "/" $node))) }}
{{- end }}
{{- else }}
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
          {{- range $entryPaths }}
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
