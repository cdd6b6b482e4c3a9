{{- if not .Values.admin.existingSecret }}
{{- $name := include "d3b.adminSecret" . }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace $name }}
apiVersion: v1
kind: Secret
metadata:
  name: {{ $name }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
  annotations:
    # The account outlives the release, in the volumes.
    helm.sh/resource-policy: keep
data:
  password: {{ dig "data" "password" (randAlphaNum 32 | b64enc) $existing | quote }}
{{- end }}
