{{- if eq .Values.tls.source "cert-manager" }}
{{- $name := include "d3b.name" . }}
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  secretName: {{ include "d3b.tlsSecret" . }}
  secretTemplate:
    labels:
      {{- include "d3b.selector" . | nindent 6 }}
  commonName: {{ $name }}
  dnsNames: {{ include "d3b.certificateNames" . }}
  ipAddresses: [127.0.0.1]
  duration: {{ mul .Values.tls.days 24 }}h
  usages: [digital signature, server auth, client auth]
  privateKey: {algorithm: ECDSA, rotationPolicy: Always}
  issuerRef: {{ .Values.tls.issuerRef | default (dict "kind" "Issuer" "name" (print $name "-ca")) | toJson }}
{{- if not .Values.tls.issuerRef }}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-self-signed
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  selfSigned: {}
---
apiVersion: cert-manager.io/v1
kind: Certificate
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  isCA: true
  secretName: {{ $name }}-ca
  secretTemplate:
    labels:
      {{- include "d3b.selector" . | nindent 6 }}
  commonName: {{ $name }} cluster CA
  duration: {{ mul 7300 24 }}h
  # With a new key, pods would reject each other until all of them had the new CA certificate.
  privateKey: {algorithm: ECDSA, rotationPolicy: Never}
  issuerRef: {kind: Issuer, name: {{ $name }}-self-signed}
---
apiVersion: cert-manager.io/v1
kind: Issuer
metadata:
  name: {{ $name }}-ca
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  ca: {secretName: {{ $name }}-ca}
{{- end }}
{{- else if .Values.tls.issuerRef }}
{{- fail (printf "tls.issuerRef is set, but tls.source is %s; set tls.source to cert-manager" .Values.tls.source) }}
{{- end }}
