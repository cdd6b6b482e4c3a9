{{- $name := include "d3b.name" . }}
{{- $backup := .Values.backup }}
{{- if and (not $backup.url) (or $backup.endpoint $backup.credentialsSecret $backup.encryptionSecret) }}
{{- fail "backup settings are present, but backup.url is empty; set it to s3://BUCKET/PREFIX" }}
{{- end }}
{{- $settings := dict "http.listen" "0.0.0.0:8055" "peer.listen" "0.0.0.0:8124" "http.shutdown_delay" "5s" }}
{{- range $key, $value := .Values.settings }}
{{- $_ := set $settings $key $value }}
{{- end }}
{{- /* The read replicas' StatefulSet exists even at size 0, so that their pods can tell a scale-down from an uninstall. */}}
{{- range $component := list "voter" "reader" }}
{{- $isReader := eq $component "reader" }}
{{- with $ }}
---
apiVersion: apps/v1
kind: StatefulSet
metadata:
  name: {{ $name }}{{ if $isReader }}-read{{ end }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  replicas: {{ $isReader | ternary .Values.readReplicas .Values.replicas }}
  serviceName: {{ $name }}-peers
  # No pod is ready without a quorum, so OrderedReady would deadlock a cold start.
  podManagementPolicy: Parallel
  selector:
    matchLabels:
      {{- include "d3b.selector" . | nindent 6 }}
      app.kubernetes.io/component: {{ $component }}
  {{- /* The template must not depend on the replica counts, or scaling would restart every pod. */}}
  template:
    metadata:
      labels:
        {{- include "d3b.selector" . | nindent 8 }}
        app.kubernetes.io/component: {{ $component }}
        d3b/member: "true"
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- include "d3b.pod" . | nindent 6 }}
      serviceAccountName: {{ $name }}
      terminationGracePeriodSeconds: {{ .Values.terminationGracePeriodSeconds | int }}
      {{- with .Values.topologySpreadConstraints }}
      topologySpreadConstraints: {{ toJson . }}
      {{- end }}
      {{- $pods := dict "matchLabels" (set (include "d3b.selector" . | fromYaml) "app.kubernetes.io/component" $component) }}
      {{- $node := dict "weight" 100 "podAffinityTerm" (dict "topologyKey" "kubernetes.io/hostname" "labelSelector" $pods) }}
      {{- $zone := dict "weight" 50 "podAffinityTerm" (dict "topologyKey" "topology.kubernetes.io/zone" "labelSelector" $pods) }}
      {{- $spread := dict "preferredDuringSchedulingIgnoredDuringExecution" (list $node $zone) }}
      {{- if .Values.requireSeparateNodes }}
      {{- $_ := set $spread "requiredDuringSchedulingIgnoredDuringExecution" (list $node.podAffinityTerm) }}
      {{- end }}
      affinity: {{ merge (deepCopy .Values.affinity) (dict "podAntiAffinity" $spread) | toJson }}
      containers:
        - name: d3bd
          {{- include "d3b.container" . | nindent 10 }}
          resources: {{ toJson .Values.resources }}
          ports:
            - {name: https, containerPort: 8055}
            - {name: peer, containerPort: 8124}
          env:
            - name: POD_NAME
              valueFrom: {fieldRef: {fieldPath: metadata.name}}
            # A subdirectory, because a new volume may contain lost+found.
            - {name: D3BD_REPLICA_DATA_DIR, value: /var/lib/d3b/data}
            - {name: D3BD_REPLICA_READER, value: {{ quote $isReader }}}
            - {name: D3BD_TLS_CERT, value: /etc/d3b/tls/tls.crt}
            - {name: D3BD_TLS_KEY, value: /etc/d3b/tls/tls.key}
            - {name: D3BD_PEER_ADVERTISE, value: "$(POD_NAME).{{ include "d3b.podDomain" . }}:8124"}
            - name: D3BD_PEER_JOIN
              value: {{ $name }}-join.{{ include "d3b.domain" . }}:8124,{{ include "d3b.peers" (list . 3) }}
            - {name: D3BD_PEER_REJOIN, value: "true"}
            {{- include "d3b.peerTlsEnv" . | nindent 12 }}
            - {name: D3BD_AUTH_INITIAL_ADMIN, value: {{ quote .Values.admin.name }}}
            - {name: D3BD_AUTH_INITIAL_PASSWORD_FILE, value: /etc/d3b/admin/password}
            {{- if $backup.url }}
            - {name: D3BD_BACKUP_URL, value: {{ quote $backup.url }}}
            - {name: D3BD_BACKUP_KEEP, value: {{ quote $backup.keep }}}
            {{- end }}
            {{- if $backup.encryptionSecret }}
            - {name: D3BD_BACKUP_KEY_FILE, value: /etc/d3b/backup/key}
            {{- end }}
            {{- /* Both d3bd and d3bctl read the AWS variables. */}}
            {{- with $backup.endpoint }}
            - {name: AWS_ENDPOINT_URL_S3, value: {{ quote . }}}
            {{- end }}
            {{- with $backup.region }}
            - {name: AWS_REGION, value: {{ quote . }}}
            {{- end }}
            {{- range $key, $value := $settings }}
            - {name: D3BD_{{ $key | replace "." "_" | upper }}, value: {{ kindIs "string" $value | ternary $value (toJson $value) | quote }}}
            {{- end }}
            # For `kubectl exec POD -- d3bctl`.
            - {name: D3B_ENDPOINTS, value: "https://$(POD_NAME).{{ include "d3b.podDomain" . }}:8055"}
            - {name: D3B_CA, value: /etc/d3b/tls/ca.crt}
            - {name: D3B_ACCOUNT, value: {{ quote .Values.admin.name }}}
            - name: D3B_PASSWORD
              valueFrom: {secretKeyRef: {name: {{ include "d3b.adminSecret" . | quote }}, key: password}}
            {{- range .Values.extraEnv }}
            - {{ toJson . }}
            {{- end }}
          {{- with $backup.credentialsSecret }}
          envFrom:
            - secretRef: {name: {{ quote . }}}
          {{- end }}
          lifecycle:
            preStop:
              exec: {command: [d3bd, kubernetes, pre-stop]}
          # Recovery after a crash can take a while.
          startupProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
            failureThreshold: 900
            terminationGracePeriodSeconds: 30
          livenessProbe:
            httpGet: {path: /livez, port: https, scheme: HTTPS}
            periodSeconds: 10
            timeoutSeconds: 5
            failureThreshold: 6
            terminationGracePeriodSeconds: 30
          readinessProbe:
            httpGet: {path: /readyz, port: https, scheme: HTTPS}
            periodSeconds: 2
            timeoutSeconds: 5
          volumeMounts:
            - {name: data, mountPath: /var/lib/d3b}
            - {name: tmp, mountPath: /tmp}
            - {name: tls, mountPath: /etc/d3b/tls, readOnly: true}
            - {name: admin, mountPath: /etc/d3b/admin, readOnly: true}
            {{- if $backup.encryptionSecret }}
            - {name: backup, mountPath: /etc/d3b/backup, readOnly: true}
            {{- end }}
      volumes:
        - {name: tmp, emptyDir: {}}
        {{- include "d3b.tlsVolume" . | nindent 8 }}
        - name: admin
          secret: {secretName: {{ include "d3b.adminSecret" . | quote }}, defaultMode: 0440}
        {{- with $backup.encryptionSecret }}
        - name: backup
          secret: {secretName: {{ quote . }}, defaultMode: 0440}
        {{- end }}
  volumeClaimTemplates:
    - apiVersion: v1
      kind: PersistentVolumeClaim
      metadata:
        name: data
      spec:
        accessModes: [ReadWriteOnce]
        {{- with .Values.storage.className }}
        storageClassName: {{ quote . }}
        {{- end }}
        resources:
          requests: {storage: {{ quote .Values.storage.size }}}
{{- end }}
{{- end }}
