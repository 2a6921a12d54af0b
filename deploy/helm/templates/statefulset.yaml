{{- $name := include "ringpost.name" . }}
{{- $isLookup := eq .Values.zones.source "lookup" }}
{{- include "ringpost.checkScaleDown" . }}
{{- if not .Values.skipReadinessCheck }}
{{- include "ringpost.checkReadiness" . }}
{{- end }}
# All nodes share one configuration. Each derives its ID and addresses from its pod, and the only
# seed is a DNS name that resolves to every node.
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}
  labels:
    {{- include "ringpost.labels" . | nindent 4 }}
spec:
  serviceName: {{ $name }}-peers
  replicas: {{ .Values.nodes }}
  # Start all pods together, because none becomes ready until the first bootstrap has seen them all.
  podManagementPolicy: Parallel
  updateStrategy:
    type: RollingUpdate
  selector:
    matchLabels:
      {{- include "ringpost.labels" . | nindent 6 }}
  template:
    metadata:
      labels:
        {{- include "ringpost.labels" . | nindent 8 }}
      annotations:
        # Changing a setting triggers a rolling restart. min_members is left out: it only affects
        # the first bootstrap, and a restart during a scale-down could lose the quorum.
        checksum/settings: {{ regexReplaceAll "\nmin_members = .*" (include "ringpost.toml" .) "" | sha256sum }}
        {{- with .Values.podAnnotations }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
    spec:
      automountServiceAccountToken: false
      enableServiceLinks: false
      # The node drains on SIGTERM, so no preStop hook is needed. Allow for drain_timeout plus up to
      # 10 s for the final disk write.
      terminationGracePeriodSeconds: {{ add .Values.drainSeconds 15 }}
      securityContext:
        {{- include "ringpost.podSecurity" . | nindent 8 }}
      # Spread pods so that replicas end up on different machines and in different zones.
      topologySpreadConstraints:
        {{- range list "kubernetes.io/hostname" "topology.kubernetes.io/zone" }}
        - maxSkew: 1
          topologyKey: {{ . }}
          whenUnsatisfiable: ScheduleAnyway
          labelSelector:
            matchLabels:
              {{- include "ringpost.labels" $ | nindent 14 }}
        {{- end }}
      {{- range $key := list "imagePullSecrets" "nodeSelector" "tolerations" "affinity" "priorityClassName" }}
      {{- with index $.Values $key }}
      {{ $key }}: {{ toJson . }}
      {{- end }}
      {{- end }}
      {{- if $isLookup }}
      serviceAccountName: {{ $name }}
      initContainers:
        # Writes a copy of the configuration with the machine's zone added.
        - name: zone
          image: {{ .Values.zones.lookupImage }}
          command: ["sh", "-euc"]
          args:
            - |
              account=/etc/ringpost/account
              machine=$(curl --fail --silent --show-error --max-time 20 --cacert $account/ca.crt \
                --header "Authorization: Bearer $(cat $account/token)" "https://kubernetes.default.svc/api/v1/nodes/$MACHINE")
              zone=$(printf %s "$machine" | grep -o '"topology.kubernetes.io/zone": *"[^"]*"' | head -n 1 | cut -d '"' -f 4)
              [ -n "$zone" ] || { echo "$MACHINE has no label topology.kubernetes.io/zone" >&2; exit 1; }
              { echo "zone = \"$zone\""; cat /etc/ringpost/config/ringpost.toml; } > /etc/ringpost/with-zone/ringpost.toml
          env:
            - name: MACHINE
              valueFrom:
                fieldRef:
                  fieldPath: spec.nodeName
          resources:
            requests: {cpu: 10m}
            limits: {memory: 64Mi}
          securityContext:
            {{- include "ringpost.containerSecurity" . | nindent 12 }}
          volumeMounts:
            - name: account
              mountPath: /etc/ringpost/account
              readOnly: true
            - name: config
              mountPath: /etc/ringpost/config
              readOnly: true
            - name: with-zone
              mountPath: /etc/ringpost/with-zone
      {{- end }}
      containers:
        - name: ringpost
          image: {{ include "ringpost.image" . }}
          args: ["serve", "--config", "/etc/ringpost/{{ ternary "with-zone" "config" $isLookup }}/ringpost.toml"]
          env:
            - name: POD_NAME
              valueFrom:
                fieldRef:
                  fieldPath: metadata.name
            - name: POD_NAMESPACE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.namespace
            - name: POD_IP
              valueFrom:
                fieldRef:
                  fieldPath: status.podIP
            - name: RINGPOST_ID
              value: $(POD_NAME)
            {{- if eq .Values.zones.source "label" }}
            # Kubernetes 1.35 and later copy this label from the Node to the pod. On older versions,
            # the zone is unset.
            - name: RINGPOST_ZONE
              valueFrom:
                fieldRef:
                  fieldPath: metadata.labels['topology.kubernetes.io/zone']
            {{- end }}
            - name: RINGPOST_ADVERTISE_URL
              value: {{ include "ringpost.url" . | quote }}
            # Advertise the IP address, because DNS can return a stale one after a restart.
            - name: RINGPOST_ADVERTISE_PEER
              value: {{ ternary "[$(POD_IP)]:7101" "$(POD_IP):7101" .Values.ipv6 | quote }}
            {{- if .Values.ipv6 }}
            - name: RINGPOST_LISTEN
              value: "[::]:7001"
            - name: RINGPOST_PEER_LISTEN
              value: "[::]:7101"
            - name: RINGPOST_ADMIN_LISTEN
              value: "[::]:7201"
            {{- end }}
          ports:
            - name: clients
              containerPort: 7001
            - name: peers
              containerPort: 7101
            - name: admin
              containerPort: 7201
          # Probes can use plain HTTP even if the admin port has TLS enabled. The long startup
          # allowance gives the node time to load its messages from disk.
          startupProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 1
            failureThreshold: 600
          # A node is ready when it has a quorum, has synced its replicas, has taken over its users
          # and is not draining. Rolling updates wait for this.
          readinessProbe:
            httpGet:
              path: /readyz
              port: admin
            periodSeconds: 2
            timeoutSeconds: 2
            failureThreshold: 2
          # Tolerate a minute of failures, because a restart drops every session. Peers detect a
          # dead node within seconds regardless.
          livenessProbe:
            httpGet:
              path: /healthz
              port: admin
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
          resources:
            {{- toYaml .Values.resources | nindent 12 }}
          securityContext:
            {{- include "ringpost.containerSecurity" . | nindent 12 }}
          # Do not use subPath: those mounts never update, which would prevent nodes from reloading
          # secrets and access rules.
          volumeMounts:
            - name: config
              mountPath: /etc/ringpost/config
              readOnly: true
            - name: secrets
              mountPath: /etc/ringpost/secrets
              readOnly: true
            {{- if .Values.postgres.secret }}
            - name: postgres
              mountPath: /etc/ringpost/postgres
              readOnly: true
            {{- end }}
            {{- if .Values.adminTlsSecret }}
            - name: admin-tls
              mountPath: /etc/ringpost/admin-tls
              readOnly: true
            {{- end }}
            {{- if $isLookup }}
            - name: with-zone
              mountPath: /etc/ringpost/with-zone
              readOnly: true
            {{- end }}
            {{- if .Values.storage.size }}
            - name: data
              mountPath: /var/lib/ringpost
            {{- end }}
      volumes:
        - name: config
          configMap:
            name: {{ $name }}
        - name: secrets
          secret:
            secretName: {{ include "ringpost.secret" . }}
            defaultMode: 288 # 0440
        {{- with .Values.postgres.secret }}
        - name: postgres
          secret:
            secretName: {{ . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- with .Values.adminTlsSecret }}
        - name: admin-tls
          secret:
            secretName: {{ . }}
            defaultMode: 288 # 0440
        {{- end }}
        {{- if $isLookup }}
        - name: with-zone
          emptyDir: {}
        - name: account
          projected:
            sources:
              - serviceAccountToken: {path: token}
              - configMap: {name: kube-root-ca.crt}
        {{- end }}
  {{- with .Values.storage.size }}
  # Persist messages so that they survive a restart of all nodes.
  volumeClaimTemplates:
    - metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with $.Values.storage.className }}
        storageClassName: {{ . }}
        {{- end }}
        resources:
          requests:
            storage: {{ . }}
  {{- end }}
