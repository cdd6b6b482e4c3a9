{{- $name := include "d3b.name" . }}
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
  {{- with .Values.service.annotations }}
  annotations: {{ toJson . }}
  {{- end }}
spec:
  type: {{ .Values.service.type }}
  selector:
    {{- include "d3b.selector" . | nindent 4 }}
    app.kubernetes.io/component: voter
  ports:
    - {name: https, port: 8055, appProtocol: https}
---
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-read
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "d3b.selector" . | nindent 4 }}
    app.kubernetes.io/component: reader
  ports:
    - {name: https, port: 8055, appProtocol: https}
---
# Gives each pod a host name, even before it is ready, because replicas need each other to become ready.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-peers
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
    app.kubernetes.io/component: peers
spec:
  clusterIP: None
  publishNotReadyAddresses: true
  selector:
    {{- include "d3b.selector" . | nindent 4 }}
    d3b/member: "true"
  ports:
    - {name: https, port: 8055}
    - {name: peer, port: 8124}
---
# Leads a new pod to a working voter, even while DNS caches hold old pod addresses.
apiVersion: v1
kind: Service
metadata:
  name: {{ $name }}-join
  labels:
    {{- include "d3b.labels" . | nindent 4 }}
spec:
  selector:
    {{- include "d3b.selector" . | nindent 4 }}
    app.kubernetes.io/component: voter
  ports:
    - {name: peer, port: 8124}
