{{- if .Values.storage.size }}
# A pod cannot distinguish a scale-down from a restart, and a node with a volume assumes that it
# will return. After each upgrade, this job removes the members that no longer have a pod. It fails
# rather than discard the last replica of any data. Nodes without a volume remove themselves.
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ include "ringpost.jobPrefix" . }}-scale-down
  labels:
    {{- include "ringpost.scaleDownLabels" . | nindent 4 }}
  annotations:
    helm.sh/hook: post-upgrade,post-rollback
    helm.sh/hook-delete-policy: before-hook-creation,hook-succeeded
spec:
  # Retry, because the node that handles the request may be the next to restart.
  backoffLimit: 4
  template:
    metadata:
      labels:
        {{- include "ringpost.scaleDownLabels" . | nindent 8 }}
    spec:
      {{- include "ringpost.jobPod" . | nindent 6 }}
      containers:
        - name: remove
          image: {{ include "ringpost.image" . }}
          args:
            - remove
            - --node={{ include "ringpost.admin" . }}
            - --api-key-file=/etc/ringpost/secrets/api-keys
            {{- if .Values.adminTlsSecret }}
            - --ca=/etc/ringpost/admin-tls/ca.crt
            {{- end }}
            - --and-higher
            - {{ include "ringpost.name" . }}-{{ .Values.nodes }}
          resources:
            requests: {cpu: 10m}
            limits: {memory: 64Mi}
          securityContext:
            {{- include "ringpost.containerSecurity" . | nindent 12 }}
          volumeMounts:
            {{- include "ringpost.adminMounts" . | nindent 12 }}
      volumes:
        {{- include "ringpost.adminVolumes" . | nindent 8 }}
{{- end }}
