{{- if .Values.serviceMonitor.enabled }}
{{- $token := required "serviceMonitor.enabled is set, but serviceMonitor.tokenSecret is empty; set it to a Secret with a d3b token under the key `token`" .Values.serviceMonitor.tokenSecret }}
apiVersion: monitoring.coreos.com/v1
kind: ServiceMonitor
metadata:
  name: {{ include "d3b.name" . }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
    {{- with .Values.serviceMonitor.labels }}
    {{- toYaml . | nindent 4 }}
    {{- end }}
spec:
  # The alert rules expect the job name d3b.
  jobLabel: app.kubernetes.io/name
  selector:
    matchLabels:
      {{- include "d3b.selector" . | nindent 6 }}
      app.kubernetes.io/component: peers
  endpoints:
    - port: https
      scheme: https
      interval: {{ quote .Values.serviceMonitor.interval }}
      authorization:
        credentials: {name: {{ quote $token }}, key: token}
      tlsConfig:
        serverName: {{ include "d3b.name" . }}.{{ include "d3b.domain" . }}
        ca:
          secret: {name: {{ include "d3b.tlsSecret" . | quote }}, key: ca.crt}
      # A pod's address changes when it restarts.
      relabelings:
        - action: replace
          sourceLabels: [__meta_kubernetes_namespace, __meta_kubernetes_pod_name]
          separator: /
          targetLabel: instance
{{- end }}
