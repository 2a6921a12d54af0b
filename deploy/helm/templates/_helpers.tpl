{{/* Base name for all objects. Limited to 46 characters to fit a label with "-peers" and a hash. */}}
{{- define "ringpost.name" -}}
{{- $name := .Release.Name }}
{{- if not (contains .Chart.Name $name) }}
{{- $name = printf "%s-%s" $name .Chart.Name }}
{{- end }}
{{- $name | trunc 46 | trimSuffix "-" }}
{{- end }}

{{/* Labels for node pods and their selectors. */}}
{{- define "ringpost.labels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Labels for backup jobs. The name differs so that node selectors do not match them. */}}
{{- define "ringpost.backupLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-backup
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Labels for the job that removes members after a scale-down. */}}
{{- define "ringpost.scaleDownLabels" -}}
app.kubernetes.io/name: {{ .Chart.Name }}-scale-down
app.kubernetes.io/instance: {{ .Release.Name }}
{{- end }}

{{/* Prefix for job names. CronJob names are limited to 52 characters. */}}
{{- define "ringpost.jobPrefix" -}}
{{ include "ringpost.name" . | trunc 34 | trimSuffix "-" }}
{{- end }}

{{- define "ringpost.image" -}}
{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}
{{- end }}

{{- define "ringpost.podSecurity" -}}
runAsNonRoot: true
runAsUser: 65532
runAsGroup: 65532
fsGroup: 65532
seccompProfile:
  type: RuntimeDefault
{{- end }}

{{- define "ringpost.containerSecurity" -}}
allowPrivilegeEscalation: false
readOnlyRootFilesystem: true
capabilities:
  drop: [ALL]
{{- end }}

{{/* Pod spec shared by all jobs. They are scheduled alike so that each can mount the backups. */}}
{{- define "ringpost.jobPod" -}}
restartPolicy: Never
automountServiceAccountToken: false
enableServiceLinks: false
securityContext:
  {{- include "ringpost.podSecurity" . | nindent 2 }}
{{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" }}
{{- with index $.Values $key }}
{{ $key }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end }}

{{/* Volumes with only the secrets that a job needs to call the admin API. */}}
{{- define "ringpost.adminVolumes" -}}
- name: secrets
  secret:
    secretName: {{ include "ringpost.secret" . }}
    items: [{key: api-keys, path: api-keys}]
    defaultMode: 288 # 0440
{{- with .Values.adminTlsSecret }}
- name: admin-tls
  secret:
    secretName: {{ . }}
    items: [{key: ca.crt, path: ca.crt}]
{{- end }}
{{- end }}

{{- define "ringpost.adminMounts" -}}
- name: secrets
  mountPath: /etc/ringpost/secrets
  readOnly: true
{{- if .Values.adminTlsSecret }}
- name: admin-tls
  mountPath: /etc/ringpost/admin-tls
  readOnly: true
{{- end }}
{{- end }}

{{/* A pod that mounts `claim` and exits. `root` is the chart's root context. */}}
{{- define "ringpost.firstConsumer" -}}
metadata:
  labels:
    {{- include "ringpost.backupLabels" .root | nindent 4 }}
spec:
  {{- include "ringpost.jobPod" .root | nindent 2 }}
  containers:
    - name: bind
      image: {{ include "ringpost.image" .root }}
      args: [--version]
      resources:
        {{- toYaml .root.Values.backup.resources | nindent 8 }}
      securityContext:
        {{- include "ringpost.containerSecurity" .root | nindent 8 }}
      volumeMounts:
        - name: backups
          mountPath: /var/lib/ringpost
  volumes:
    - name: backups
      persistentVolumeClaim:
        claimName: {{ .claim }}
{{- end }}

{{- define "ringpost.secret" -}}
{{ .Values.existingSecret | default (include "ringpost.name" .) }}
{{- end }}

{{/* A node's advertised URL. The kubelet substitutes the pod name. */}}
{{- define "ringpost.url" -}}
{{- $scheme := ternary "wss" "ws" .Values.ingress.tls }}
{{- if not .Values.ingress.host -}}
ws://$(POD_NAME).{{ include "ringpost.name" . }}-peers.$(POD_NAMESPACE).svc:7001
{{- else if eq .Values.ingress.routing "one-address" -}}
{{ $scheme }}://{{ .Values.ingress.host }}
{{- else -}}
{{ $scheme }}://{{ .Values.ingress.host }}/$(POD_NAME)
{{- end }}
{{- end }}

{{/* The admin URL for in-cluster backends. */}}
{{- define "ringpost.admin" -}}
{{ ternary "http" "https" (empty .Values.adminTlsSecret) }}://{{ include "ringpost.name" . }}-admin.{{ .Release.Namespace }}.svc:7201
{{- end }}

{{/*
Rejects a scale-down that could lose the quorum. A stopped node with a volume keeps its vote until
the scale-down job removes it, which itself needs a quorum. Any pod may be one of the five voters.
*/}}
{{- define "ringpost.checkScaleDown" -}}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace (include "ringpost.name" .) }}
{{- $current := int (dig "spec" "replicas" 0 $set) }}
{{- $lowest := sub $current (div (sub (min $current 5) 1) 2) }}
{{- if and .Values.storage.size (lt (int .Values.nodes) $lowest) }}
{{- $advice := printf "go to nodes=%d first, and wait for that upgrade to finish" $lowest }}
{{- if eq $current 2 }}
{{- $advice = "see \"Scale from two nodes to one\" in deploy/README.md" }}
{{- end }}
{{- fail (printf "scaling from %d nodes to %d could stop half of the voters and lose the quorum: %s" $current (int .Values.nodes) $advice) }}
{{- end }}
{{- end }}

{{/*
Rejects an upgrade that could take a second node down. Pods are replaced from the highest ordinal to
the lowest, and with `podManagementPolicy: Parallel`, Kubernetes ignores the readiness of the pods
that it has not reached. A pod that is down is therefore harmless only if no ready pod has a higher
ordinal, as when an upgrade is stuck on a bad image. The next upgrade then replaces that pod first.
*/}}
{{- define "ringpost.checkReadiness" -}}
{{- $name := include "ringpost.name" . }}
{{- $set := lookup "apps/v1" "StatefulSet" .Release.Namespace $name }}
{{- $down := "" }}
{{- range until (int (dig "spec" "replicas" 0 $set)) }}
{{- $podName := printf "%s-%d" $name . }}
{{- $pod := lookup "v1" "Pod" $.Release.Namespace $podName }}
{{- $isReady := false }}
{{- range dig "status" "conditions" list $pod }}
{{- if and (eq .type "Ready") (eq .status "True") }}
{{- $isReady = not (dig "metadata" "deletionTimestamp" "" $pod) }}
{{- end }}
{{- end }}
{{- if not $isReady }}
{{- $down = $podName }}
{{- else if $down }}
{{- fail (printf "%s is not ready, so restarting %s could lose the quorum: wait for it, or see \"Upgrade the cluster\" in deploy/README.md" $down $podName) }}
{{- end }}
{{- end }}
{{- end }}

{{/* The paths at which clients open new connections, separated by spaces. */}}
{{- define "ringpost.entryPaths" -}}
/ws /locate /connection/websocket /connection/http_stream /connection/sse /emulation
{{- end }}

{{/* An HTTPRoute that sends `paths` of one `type` to `service`. `root` is the chart's root context. */}}
{{- define "ringpost.httpRoute" -}}
{{- $ingress := .root.Values.ingress -}}
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata:
  name: {{ .service }}
  labels:
    {{- include "ringpost.labels" .root | nindent 4 }}
  {{- with $ingress.annotations }}
  annotations:
    {{- toYaml . | nindent 4 }}
  {{- end }}
spec:
  parentRefs:
    - {{ toJson $ingress.gateway }}
  hostnames: [{{ $ingress.host | quote }}]
  rules:
    - matches:
        {{- range .paths }}
        - path: {type: {{ $.type }}, value: {{ . }}}
        {{- end }}
      backendRefs:
        - name: {{ .service }}
          port: 7001
{{- end }}

{{/* Settings shared by all nodes, as TOML. */}}
{{- define "ringpost.toml" -}}
{{- $secrets := "/etc/ringpost/secrets" }}
{{- $settings := dict
  "seeds" (list (printf "%s-peers:7101" (include "ringpost.name" .)))
  "cluster_secret_file" (printf "%s/cluster" $secrets)
  "api_keys_file" (printf "%s/api-keys" $secrets)
  "min_members" .Values.nodes
  "drain_timeout" (printf "%ds" (int .Values.drainSeconds))
  "data_dir" (ternary "none" "/var/lib/ringpost" (empty .Values.storage.size))
}}
{{- if eq .Values.tokens "shared-secret" }}
{{- $_ := set $settings "jwt_secret_file" (list (printf "%s/jwt-secret" $secrets)) }}
{{- else if eq .Values.tokens "public-key" }}
{{- $_ := set $settings "jwt_keys" (list (printf "%s/jwt-key.pem" $secrets)) }}
{{- else }}
{{- $_ := set $settings "insecure_users" true }}
{{- end }}
{{- if .Values.ingress.host }}
{{- $_ := set $settings "trusted_proxies" .Values.ingress.trustedProxies }}
{{- if eq .Values.ingress.routing "one-address" }}
{{- $_ := set $settings "redirect" "never" }}
{{- end }}
{{- end }}
{{- if .Values.adminTlsSecret }}
{{- $_ := set $settings "admin_tls_cert" "/etc/ringpost/admin-tls/tls.crt" }}
{{- $_ := set $settings "admin_tls_key" "/etc/ringpost/admin-tls/tls.key" }}
{{- end }}
{{- if .Values.postgres.secret }}
{{- $_ := set $settings "postgres_url_file" (printf "/etc/ringpost/postgres/%s" .Values.postgres.urlKey) }}
{{- $_ := set $settings "archive" .Values.postgres.archive }}
{{- $_ := set $settings "outbox" .Values.postgres.outbox }}
{{- with .Values.postgres.caKey }}
{{- $_ := set $settings "postgres_ca" (printf "/etc/ringpost/postgres/%s" .) }}
{{- end }}
{{- end }}
{{- if .Values.access }}
{{- $_ := set $settings "access" "/etc/ringpost/config/access.toml" }}
{{- end }}
{{- if or .Values.settings.webhook_url .Values.settings.access_url }}
{{- $_ := set $settings "webhook_secret_file" (printf "%s/webhook-secret" $secrets) }}
{{- end }}
{{- range $key, $value := .Values.settings }}
{{- if has $key (list "id" "listen" "peer_listen" "admin_listen" "advertise_url" "advertise_peer" "drain_timeout" "zone") }}
{{- fail (printf "settings.%s: the chart sets this itself; for drain_timeout use drainSeconds, for zone use zones.source" $key) }}
{{- end }}
{{- $_ := set $settings $key $value }}
{{- end }}
{{- if and $settings.archive (not $settings.postgres_url_file) (gt (int .Values.nodes) 1) }}
{{- fail "settings.archive: pods cannot share an SQLite database; set postgres.secret instead" }}
{{- end }}
{{- range $key, $value := $settings }}
{{- /* Helm parses numbers as floats and would render 1000000 as 1e+06. */}}
{{- if and (kindIs "float64" $value) (eq $value (floor $value)) }}
{{- $value = int64 $value }}
{{- end }}
{{ $key }} = {{ toJson $value }}
{{- end }}
{{- end }}
