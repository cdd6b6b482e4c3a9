{{- /*
Pods never form a cluster by themselves, so losing every volume does not silently create an empty database. Only this
Job does, and only if all volumes are empty. It is not a post-install hook, because with --wait, Helm would wait for
the pods before running it.

An upgrade deletes the Job. If it has not succeeded yet, for example because the image name was wrong, the upgrade
replaces it.
*/}}
{{- $prefix := print (include "d3b.name" .) "-init-" }}
{{- $isPending := .Release.IsInstall }}
{{- range (lookup "batch/v1" "Job" .Release.Namespace "").items }}
{{- if and (regexMatch (print "^" $prefix "[0-9]+$") .metadata.name) (not .status.succeeded) }}
{{- $isPending = true }}
{{- end }}
{{- end }}
{{- if and .Values.bootstrap $isPending }}
{{- if not .Values.replicas }}
{{- fail "a new cluster needs at least one replica; raise replicas, or set bootstrap to false" }}
{{- end }}
apiVersion: batch/v1
kind: Job
metadata:
  name: {{ $prefix }}{{ .Release.Revision }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  template:
    metadata:
      labels:
        {{- include "d3b.selector" . | nindent 8 }}
        app.kubernetes.io/component: init
        {{- with .Values.podLabels }}
        {{- toYaml . | nindent 8 }}
        {{- end }}
      {{- with .Values.podAnnotations }}
      annotations: {{ toJson . }}
      {{- end }}
    spec:
      {{- with .Values.affinity.nodeAffinity }}
      affinity: {nodeAffinity: {{ toJson . }}}
      {{- end }}
      {{- include "d3b.pod" . | nindent 6 }}
      restartPolicy: Never
      automountServiceAccountToken: false
      containers:
        - name: init
          {{- include "d3b.container" . | nindent 10 }}
          args:
            - init
            - --timeout=10min
            {{- range include "d3b.peers" (list . .Values.replicas) | splitList "," }}
            - {{ . }}
            {{- end }}
          env:
            {{- include "d3b.peerTlsEnv" . | nindent 12 }}
          resources:
            requests: {cpu: 10m, memory: 32Mi}
            limits: {memory: 128Mi}
          volumeMounts:
            - {name: tls, mountPath: /etc/d3b/tls, readOnly: true}
      volumes:
        {{- include "d3b.tlsVolume" . | nindent 8 }}
{{- end }}
