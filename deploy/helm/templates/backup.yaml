{{- if .Values.backup.enabled }}
{{- $backup := .Values.backup }}
{{- $claim := $backup.existingClaim | default (printf "%s-backup" (include "ringpost.name" .)) }}
{{- if not (hasKey $backup.schedules $backup.restoreFrom) }}
{{- fail (printf "backup.restoreFrom: backup.schedules has no %s" $backup.restoreFrom) }}
{{- end }}
{{- if not $backup.existingClaim }}
apiVersion: v1
kind: PersistentVolumeClaim
metadata:
  name: {{ $claim }}
  labels:
    {{- include "ringpost.backupLabels" . | nindent 4 }}
  annotations:
    # Retain the backups after `helm uninstall`.
    helm.sh/resource-policy: keep
spec:
  accessModes: [ReadWriteOnce]
  {{- with $backup.className }}
  storageClassName: {{ . }}
  {{- end }}
  resources:
    requests:
      storage: {{ $backup.size }}
---
{{- $pod := include "ringpost.firstConsumer" (dict "root" $ "claim" $claim) }}
# Mounts the volume once and exits. Most storage classes provision a volume only when a pod first
# uses it, so `helm install --wait` would otherwise block until the first backup. This cannot be a
# hook, because hooks run either before the claim exists or after the wait.
apiVersion: batch/v1
kind: Job
metadata:
  # A Job's pod template is immutable, so the name must change whenever the template does.
  name: {{ include "ringpost.jobPrefix" . }}-bind-{{ sha256sum $pod | trunc 8 }}
  labels:
    {{- include "ringpost.backupLabels" . | nindent 4 }}
spec:
  template:
    {{- $pod | nindent 4 }}
{{- end }}
{{- $jobs := list }}
{{- range $file, $schedule := $backup.schedules }}
{{- $jobs = append $jobs (dict "name" (printf "backup-%s" $file) "schedule" $schedule "command" "backup" "flag" "--to" "file" $file) }}
{{- end }}
{{- $jobs = append $jobs (dict "name" "restore" "schedule" "@yearly" "command" "restore" "flag" "--from" "file" $backup.restoreFrom) }}
{{- range $jobs }}
{{- $isRestore := eq .command "restore" }}
---
{{- if $isRestore }}
# Always suspended. Serves as the template for `kubectl create job --from`.
{{- else }}
# Replaces the backup file only once the new backup is complete. Fails during a restore, or if the
# existing file is another cluster's.
{{- end }}
apiVersion: batch/v1
kind: CronJob
metadata:
  name: {{ include "ringpost.jobPrefix" $ }}-{{ .name }}
  labels:
    {{- include "ringpost.backupLabels" $ | nindent 4 }}
spec:
  schedule: {{ .schedule | quote }}
  suspend: {{ $isRestore }}
  concurrencyPolicy: Forbid
  jobTemplate:
    spec:
      backoffLimit: {{ ternary 0 3 $isRestore }}
      # A hung job would block all later runs.
      activeDeadlineSeconds: {{ int $backup.deadlineSeconds }}
      template:
        metadata:
          labels:
            {{- include "ringpost.backupLabels" $ | nindent 12 }}
        spec:
          {{- include "ringpost.jobPod" $ | nindent 10 }}
          containers:
            - name: {{ .command }}
              image: {{ include "ringpost.image" $ }}
              args:
                - {{ .command }}
                - --node={{ include "ringpost.admin" $ }}
                - --api-key-file=/etc/ringpost/secrets/api-keys
                {{- if $.Values.adminTlsSecret }}
                - --ca=/etc/ringpost/admin-tls/ca.crt
                {{- end }}
                - {{ .flag }}=/var/lib/ringpost/{{ .file }}.backup
              resources:
                {{- toYaml $backup.resources | nindent 16 }}
              securityContext:
                {{- include "ringpost.containerSecurity" $ | nindent 16 }}
              volumeMounts:
                - name: backups
                  mountPath: /var/lib/ringpost
                {{- include "ringpost.adminMounts" $ | nindent 16 }}
          volumes:
            - name: backups
              persistentVolumeClaim:
                claimName: {{ $claim }}
            {{- include "ringpost.adminVolumes" $ | nindent 12 }}
{{- end }}
{{- end }}
