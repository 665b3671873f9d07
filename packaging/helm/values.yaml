# docs/HELM.md is the guide.

# Required: an image built from castd's Dockerfile, with a tag or a digest.
image: ""
imagePullPolicy: IfNotPresent
imagePullSecrets: []

# The number of voters that found a new, empty cluster. Set it only for the installation, and then back to 0.
founders: 0

voters:
  count: 3
  # castd derives its caches from the memory limit. A CPU limit delays heartbeats.
  resources:
    requests: {cpu: 100m, memory: 1Gi}
    limits: {memory: 1Gi}
  # No two voters share a value of this node label. With `required: false`, that is only a preference.
  spread: {topologyKey: kubernetes.io/hostname, required: true}
  nodeSelector: {}
  tolerations: []

# While this is true, a change reaches only the last voter and the last replica. All other pods keep their image and
# settings, even if they are recreated.
canary: false

# Members that serve clients, but do not vote. At most 8.
replicas:
  count: 0
  resources:
    requests: {cpu: 100m, memory: 1Gi}
    limits: {memory: 1Gi}
  spread: {topologyKey: kubernetes.io/hostname, required: false}
  nodeSelector: {}
  tolerations: []

# Further flags of all members, each as one word: --auto-compaction-retention=1h
extraArgs: []
# Further variables and volumes of all members, as in a pod: [{name: TZ, value: UTC}]
extraEnv: []
extraVolumes: []
extraVolumeMounts: []

# The volume of each member. Fixed at the installation.
storage:
  # Twice the quota, plus 384 MiB, or more.
  size: 8Gi
  # Empty for the default class.
  className: ""

# Two Secrets with ca.crt, tls.crt and tls.key, from different CAs. TLS cannot be turned on or off later.
tls:
  serverSecret: ""
  peerSecret: ""
  # Whether clients need a certificate.
  clientCertAuth: true

auth:
  # A Secret whose key `password` has the password of the user root. The chart does not create that user.
  rootSecret: ""

archiver:
  # s3://BUCKET/PREFIX, or file:///archive/NAME with a claim. Empty for no archiver.
  url: ""
  # An existing PersistentVolumeClaim, mounted at /archive.
  claim: ""
  # A Secret with environment variables, such as AWS_ACCESS_KEY_ID.
  envSecret: ""
  # A Secret whose key `key` encrypts the archive.
  keySecret: ""
  extraArgs: [--expire-ended-chains]
  extraEnv: []
  extraVolumes: []
  extraVolumeMounts: []
  resources:
    requests: {cpu: 50m, memory: 128Mi}
  nodeSelector: {}
  tolerations: []

# Objects for the Prometheus Operator.
monitoring:
  podMonitor: false
  # The rules cover all clusters that a Prometheus scrapes, so one release with alerts is enough.
  alerts: false
  # The labels by which your Prometheus selects both objects.
  labels: {}

# Lets only the members reach the peer port. It needs a network plugin that enforces policies.
networkPolicy:
  # Required without TLS, because any pod that reaches the peer port then controls the cluster. In a namespace that
  # denies traffic by default, `true` opens the other ports to `clients` and `metrics`.
  # enabled: true

  # Who may reach the client port, and who the metrics, as in a policy's `from`. An empty list allows everybody.
  clients: []
  metrics: []

# The account of all pods. castd does not call Kubernetes, so no token is mounted.
serviceAccount:
  create: false
  # Empty for the name of the StatefulSet, or without `create` for the namespace's default account.
  name: ""
  annotations: {}

# For all pods. Set an id to null if the platform assigns it.
podSecurityContext: {runAsUser: 10001, runAsGroup: 10001, fsGroup: 10001}
podAnnotations: {}
podLabels: {}
priorityClassName: ""

# The DNS domain of Kubernetes. Fixed at the installation.
clusterDomain: cluster.local
