{{/* The prefix of all object names. It leaves room for the suffixes that the chart and Kubernetes append. */}}
{{- define "d3b.name" -}}
{{- $name := contains "d3b" .Release.Name | ternary .Release.Name (print .Release.Name "-d3b") -}}
{{- if or (gt (len $name) 47) (not (regexMatch "^[a-z][a-z0-9-]*$" $name)) -}}
{{- fail (printf "release name %q is not usable in host names; start it with a letter, and use at most 43 characters and no dots" .Release.Name) -}}
{{- end -}}
{{- $name -}}
{{- end -}}

{{- define "d3b.selector" -}}
app.kubernetes.io/name: d3b
app.kubernetes.io/instance: {{ .Release.Name | quote }}
{{- end -}}

{{- define "d3b.labels" -}}
{{ include "d3b.selector" . }}
app.kubernetes.io/version: {{ .Chart.AppVersion | quote }}
app.kubernetes.io/managed-by: {{ .Release.Service }}
helm.sh/chart: {{ .Chart.Name }}-{{ .Chart.Version | replace "+" "_" }}
{{- end -}}

{{/* The domain of the release's Services. */}}
{{- define "d3b.domain" -}}
{{ .Release.Namespace }}.svc.{{ .Values.clusterDomain }}
{{- end -}}

{{/* The domain of the pods' host names. */}}
{{- define "d3b.podDomain" -}}
{{ include "d3b.name" . }}-peers.{{ include "d3b.domain" . }}
{{- end -}}

{{/* Takes (list ROOT COUNT). Returns the peer addresses of the first COUNT voters, separated by commas. */}}
{{- define "d3b.peers" -}}
{{- $root := first . -}}
{{- range $ordinal := until (int (last .)) -}}
{{ if $ordinal }},{{ end }}{{ include "d3b.name" $root }}-{{ $ordinal }}.{{ include "d3b.podDomain" $root }}:8124
{{- end -}}
{{- end -}}

{{/* The certificate's host names, as a JSON array. The wildcard covers pods that are added later. */}}
{{- define "d3b.certificateNames" -}}
{{- $name := include "d3b.name" . -}}
{{- $domain := include "d3b.domain" . -}}
{{- $names := list (print "*." (include "d3b.podDomain" .)) (print $name "-join." $domain) "localhost" -}}
{{- range list $name (print $name "-read") -}}
{{- $names = concat $names (list . (print . "." $.Release.Namespace) (print . "." $.Release.Namespace ".svc") (print . "." $domain)) -}}
{{- end -}}
{{- concat $names .Values.tls.extraNames | toJson -}}
{{- end -}}

{{- define "d3b.tlsSecret" -}}
{{- if eq .Values.tls.source "secret" -}}
{{- required "tls.source is secret, but tls.existingSecret is empty; set it to a Secret with tls.crt, tls.key and ca.crt" .Values.tls.existingSecret -}}
{{- else if .Values.tls.existingSecret -}}
{{- fail (printf "tls.existingSecret is set, but tls.source is %s; set tls.source to secret" .Values.tls.source) -}}
{{- else -}}
{{- include "d3b.name" . }}-tls
{{- end -}}
{{- end -}}

{{- define "d3b.adminSecret" -}}
{{ .Values.admin.existingSecret | default (print (include "d3b.name" .) "-admin") }}
{{- end -}}

{{/* The pod fields that replicas and the init Job share. */}}
{{- define "d3b.pod" -}}
enableServiceLinks: false
securityContext: {{ toJson .Values.podSecurityContext }}
{{- with .Values.image.pullSecrets }}
imagePullSecrets:
  {{- range . }}
  - name: {{ quote . }}
  {{- end }}
{{- end }}
{{- range $field := list "priorityClassName" "nodeSelector" "tolerations" }}
{{- with get $.Values $field }}
{{ $field }}: {{ toJson . }}
{{- end }}
{{- end }}
{{- end -}}

{{/* The container fields that replicas and the init Job share. */}}
{{- define "d3b.container" -}}
image: "{{ .Values.image.repository }}:{{ .Values.image.tag | default .Chart.AppVersion }}"
imagePullPolicy: {{ .Values.image.pullPolicy }}
terminationMessagePolicy: FallbackToLogsOnError
securityContext: {{ toJson .Values.securityContext }}
{{- end -}}

{{- define "d3b.peerTlsEnv" -}}
- {name: D3BD_PEER_TLS_CERT, value: /etc/d3b/tls/tls.crt}
- {name: D3BD_PEER_TLS_KEY, value: /etc/d3b/tls/tls.key}
- {name: D3BD_PEER_TLS_CA, value: /etc/d3b/tls/ca.crt}
{{- end -}}

{{- define "d3b.tlsVolume" -}}
- name: tls
  secret:
    secretName: {{ include "d3b.tlsSecret" . | quote }}
    defaultMode: 0440
    items:
      - {key: tls.crt, path: tls.crt}
      - {key: tls.key, path: tls.key}
      - {key: ca.crt, path: ca.crt}
{{- end -}}
