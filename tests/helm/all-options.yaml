image: registry.example.com/castd:1
imagePullSecrets: [{name: registry}]
voters:
  count: 5
  nodeSelector: &nodes {disk: fast}
  tolerations: &tolerations [{key: dedicated, operator: Exists}]
replicas: {count: 8, nodeSelector: *nodes, tolerations: *tolerations}
extraArgs: [--auto-compaction-retention=1h]
extraEnv: &env [{name: TZ, value: UTC}]
extraVolumes: &volumes [{name: lists, configMap: {name: lists}}]
extraVolumeMounts: &mounts [{name: lists, mountPath: /lists}]
storage: {size: 20Gi, className: fast}
tls: {serverSecret: server, peerSecret: peer}
auth: {rootSecret: root}
archiver:
  url: file:///archive/main
  claim: archive
  envSecret: bucket
  keySecret: archive-key
  extraEnv: *env
  extraVolumes: *volumes
  extraVolumeMounts: *mounts
  nodeSelector: *nodes
  tolerations: *tolerations
monitoring: {podMonitor: true, alerts: true, labels: {release: prometheus}}
podSecurityContext: {runAsUser: 1000680000}
podAnnotations: {example.com/team: storage}
priorityClassName: high
clusterDomain: cluster.example
podLabels: {team: storage}
serviceAccount: {create: true, annotations: {example.com/role: archive}}
networkPolicy: {enabled: true, clients: [{podSelector: {matchLabels: {app: shop}}}], metrics: [{ipBlock: {cidr: 10.0.0.0/8}}]}
