image: registry.example.com/castd:1
imagePullSecrets: [{name: registry}]
voters:
  count: 5
  nodeSelector: &nodes {disk: fast}
  tolerations: &tolerations [{key: dedicated, operator: Exists}]
replicas: {count: 8, nodeSelector: *nodes, tolerations: *tolerations}
extraArgs: [--auto-compaction-retention=1h]
storage: {size: 20Gi, className: fast}
tls: {serverSecret: server, peerSecret: peer}
auth: {rootSecret: root}
archiver:
  url: file:///archive/main
  claim: archive
  envSecret: bucket
  keySecret: archive-key
  nodeSelector: *nodes
  tolerations: *tolerations
monitoring: {podMonitor: true, alerts: true, labels: {release: prometheus}}
podSecurityContext: {runAsUser: 1000680000}
podAnnotations: {example.com/team: storage}
priorityClassName: high
clusterDomain: cluster.example
