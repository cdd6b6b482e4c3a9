# See docs/operations/kubernetes.md in the d3b repository.

# Voting replicas. Three tolerate one failure, and five tolerate two. 0 stops the cluster and keeps its data.
replicas: 3
# Replicas that serve reads and never vote, behind the Service NAME-read.
readReplicas: 0

image:
  repository: d3b
  # Defaults to the chart's appVersion.
  tag: ""
  pullPolicy: IfNotPresent
  # Names of Secrets with registry credentials.
  pullSecrets: []

# One volume per pod. Kubernetes does not allow changing these values after the installation.
storage:
  size: 10Gi
  # Defaults to the cluster's default StorageClass.
  className: ""

resources:
  requests: {cpu: 250m, memory: 512Mi}
  limits: {memory: 2Gi}

# The first account. It is created only if the cluster has no accounts, so later changes have no effect.
admin:
  name: admin
  # A Secret with the key `password`. By default, the chart generates the Secret NAME-admin.
  existingSecret: ""

# One certificate serves HTTPS and authenticates replicas to each other. Anyone with a certificate from the same CA can
# join the cluster, so use a dedicated CA.
tls:
  # generated: the chart creates a CA and a certificate.
  # cert-manager: cert-manager issues and renews the certificate.
  # secret: use `existingSecret`.
  source: generated
  # Validity period of the certificate.
  days: 730
  # Change this value to renew a generated certificate.
  generation: 1
  # Additional host names for the certificate.
  extraNames: []
  # A Secret with the keys tls.crt, tls.key and ca.crt.
  existingSecret: ""
  # A cert-manager issuer, such as {kind: Issuer, name: my-ca}. By default, the chart creates a dedicated one.
  issuerRef: {}

# Continuous backups.
backup:
  # s3://BUCKET/PREFIX. Backups are disabled if this is empty.
  url: ""
  # For providers other than AWS.
  endpoint: ""
  region: ""
  # A Secret with the keys AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY. Omit it to use the pod's IAM role.
  credentialsSecret: ""
  # A Secret with the key `key`, to encrypt backups. Generate the key with `openssl rand -hex 32`.
  encryptionSecret: ""
  # Retention period for point-in-time recovery.
  keep: 30d

# Other settings from d3bd(8), such as {log.format: json}.
settings: {}
# Additional environment variables, as in a container spec.
extraEnv: []

service:
  type: ClusterIP
  annotations: {}

# The controller must connect to the pods with HTTPS.
ingress:
  enabled: false
  className: ""
  host: ""
  # A Secret with the certificate that the controller presents to clients.
  tlsSecret: ""
  annotations:
    nginx.ingress.kubernetes.io/backend-protocol: HTTPS
    # Database and media uploads exceed the default limit.
    nginx.ingress.kubernetes.io/proxy-body-size: "0"

# Requires the Prometheus Operator.
serviceMonitor:
  enabled: false
  # A Secret with the key `token`: a token of any d3b account.
  tokenSecret: ""
  interval: 15s
  labels: {}

podDisruptionBudget:
  enabled: true
  maxUnavailable: 1

# The maximum time that a terminating pod keeps voting while the quorum depends on it.
terminationGracePeriodSeconds: 1800

# Whether `helm install` runs the Job that forms a new cluster if all volumes are empty.
bootstrap: true

clusterDomain: cluster.local
serviceAccountAnnotations: {}
podAnnotations: {}
podLabels: {}
priorityClassName: ""
nodeSelector: {}
tolerations: []
topologySpreadConstraints: []
# Pods prefer separate nodes and zones. Set this in production, so that a node never holds two voters.
requireSeparateNodes: false
# Merged with the default anti-affinity.
affinity: {}

# These defaults meet the restricted Pod Security Standard.
podSecurityContext:
  runAsNonRoot: true
  runAsUser: 8055
  runAsGroup: 8055
  fsGroup: 8055
  fsGroupChangePolicy: OnRootMismatch
  seccompProfile: {type: RuntimeDefault}
securityContext:
  allowPrivilegeEscalation: false
  readOnlyRootFilesystem: true
  capabilities: {drop: [ALL]}
