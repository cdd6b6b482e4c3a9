replicas: 5
readReplicas: 2
image: {repository: registry.example/d3b, tag: "1.0", pullSecrets: [registry]}
storage: {size: 1Ti, className: fast}
admin: {name: ann, existingSecret: ann}
tls: {source: cert-manager, days: 90, extraNames: [db.example]}
backup: {url: "s3://backups/d3b", endpoint: "https://s3.example", region: eu-west-1, credentialsSecret: s3, encryptionSecret: key}
settings: {log.format: json, repair.auto: true, http.connections_max: 1000000, http.shutdown_delay: 10s, peer.listen: "[::]:8124"}
extraEnv: [{name: HTTPS_PROXY, value: "http://proxy.example:3128"}]
service: {type: LoadBalancer, annotations: {example.com/internal: "true"}}
ingress: {enabled: true, className: nginx, host: db.example, tlsSecret: public}
serviceMonitor: {enabled: true, tokenSecret: metrics, labels: {release: prometheus}}
serviceAccountAnnotations: {example.com/role: backups}
podAnnotations: {example.com/team: data}
podLabels: {team: data}
priorityClassName: databases
nodeSelector: {disk: ssd}
tolerations: [{key: databases, operator: Exists}]
topologySpreadConstraints: [{maxSkew: 1, topologyKey: topology.kubernetes.io/zone, whenUnsatisfiable: ScheduleAnyway, labelSelector: {}}]
requireSeparateNodes: true
affinity:
  nodeAffinity:
    requiredDuringSchedulingIgnoredDuringExecution: {nodeSelectorTerms: [{matchExpressions: [{key: disk, operator: Exists}]}]}
