{{- if eq .Values.tls.source "generated" }}
{{- $name := include "d3b.name" . }}
{{- $ca := dict }}
{{- with (lookup "v1" "Secret" .Release.Namespace (print $name "-ca")).data }}
{{- $ca = buildCustomCert (get . "tls.crt") (get . "tls.key") }}
{{- else }}
{{- $ca = genCA (print $name " cluster CA") 7300 }}
{{- end }}

{{- /* The certificate is reused until one of its inputs changes. */}}
{{- $names := include "d3b.certificateNames" . | fromJsonArray }}
{{- $inputs := list $ca.Cert $names (int .Values.tls.days) .Values.tls.generation | toJson | sha256sum }}
{{- $existing := lookup "v1" "Secret" .Release.Namespace (include "d3b.tlsSecret" .) }}
{{- $data := $existing.data }}
{{- if ne $inputs (dig "metadata" "annotations" "d3b/inputs" "" $existing) }}
{{- $issued := genSignedCert $name (list "127.0.0.1") $names (int .Values.tls.days) $ca }}
{{- $data = dict "tls.crt" (b64enc $issued.Cert) "tls.key" (b64enc $issued.Key) "ca.crt" (b64enc $ca.Cert) }}
{{- end }}
# No pod mounts this Secret. It is kept on uninstall, so that clients can keep trusting the same CA.
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
  annotations:
    helm.sh/resource-policy: keep
data:
  tls.crt: {{ b64enc $ca.Cert }}
  tls.key: {{ b64enc $ca.Key }}
---
apiVersion: v1
kind: Secret
type: kubernetes.io/tls
metadata:
  name: {{ include "d3b.tlsSecret" . }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
  annotations:
    d3b/inputs: {{ quote $inputs }}
data:
  {{- toYaml $data | nindent 2 }}
{{- end }}
