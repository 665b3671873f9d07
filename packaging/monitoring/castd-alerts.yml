# Alert rules of castd for Prometheus. docs/MONITORING.md loads them, and docs/TROUBLESHOOTING.md has the next steps.
groups:
  - name: castd
    rules:
      - alert: CastdMemberDown
        expr: up{job=~".*(castd|etcd).*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not respond.'
      - alert: CastdPeerUnreachable
        expr: count without (instance, pod, Local) (etcd_network_active_peers == 0 and etcd_network_known_peers == 1)
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: 'Member {{ $labels.Remote }} of {{ $labels.job }} has no link to {{ $value }} of its peers.'
      - alert: CastdMemberNotScraped
        expr: count without (instance, pod, Local) (etcd_network_active_peers == 1) unless on (Remote) label_replace(etcd_server_id, "Remote", "$1", "server_id", "(.+)")
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Member {{ $labels.Remote }} of {{ $labels.job }} runs, but Prometheus has none of its metrics.'
      - alert: CastdNoTargets
        expr: count without (instance, pod, cluster_id) (last_over_time(castd_cluster_info[1d]) unless on (cluster_id, instance) castd_cluster_info) unless on (job) (up{job=~".*(castd|etcd).*"} or etcd_server_has_leader) or on () absent(up{job=~".*(castd|etcd).*"} or etcd_server_has_leader)
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: 'Prometheus has no target for {{ or $labels.job "castd" }}. The whole cluster may be down.'
      - alert: CastdPeerMessagesLost
        expr: rate(etcd_network_peer_sent_failures_total[5m]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} keeps losing messages to member {{ $labels.To }}.'
      - alert: CastdNoLeader
        expr: etcd_server_has_leader == 0
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} has no leader. A majority of the members must run and reach each other.'
      - alert: CastdFrequentLeaderChanges
        expr: increase(etcd_server_leader_changes_seen_total[15m]) > 3
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has seen {{ $value | humanize }} leaders in 15 minutes. Check the disks and the network.'
      - alert: CastdProposalsFailing
        expr: increase(etcd_server_proposals_failed_total[5m]) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Writes to {{ $labels.instance }} time out, or their clients give up.'
      - alert: CastdCallsFailing
        expr: sum without (grpc_code) (rate(grpc_server_handled_total{grpc_code=~"DataLoss|DeadlineExceeded|FailedPrecondition|Internal|ResourceExhausted|Unavailable|Unknown"}[5m])) / sum without (grpc_code) (rate(grpc_server_handled_total[5m])) > 0.01 and on (job, instance) castd_build_info
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $value | humanizePercentage }} of the {{ $labels.grpc_method }} calls to {{ $labels.instance }} fail.'
      - alert: CastdSlowCalls
        expr: histogram_quantile(0.99, rate(grpc_server_handling_seconds_bucket{grpc_type="unary", grpc_method!~"Campaign|Defragment|Lock"}[5m])) > 0.15 and on (job, instance) etcd_server_has_leader
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One in a hundred {{ $labels.grpc_method }} calls to {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer.'
      - alert: CastdSlowCheckpoints
        expr: histogram_quantile(0.99, rate(etcd_disk_backend_commit_duration_seconds_bucket[5m])) > 0.25
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Writes to {{ $labels.instance }} wait for the disk of its data directory.'
      - alert: CastdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One in a hundred fsyncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer.'
      - alert: CastdSlowDiskStallsWrites
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 1
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'Fsyncs of {{ $labels.instance }} take up to {{ $value | humanizeDuration }}.'
      - alert: CastdSlowRequests
        expr: increase(castd_slow_requests_total[5m]) > 5
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Requests to {{ $labels.instance }} are slow in the stage "{{ $labels.stage }}". castctl top --view slow names them.'
      - alert: CastdStoreAlmostFull
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.8
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'The store of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its quota. castctl top --view prefixes shows what takes the space.'
      - alert: CastdStoreFull
        expr: etcd_mvcc_db_total_size_in_bytes / (etcd_server_quota_backend_bytes > 0) > 0.95
        for: 10m
        labels: {severity: critical}
        annotations:
          summary: 'The store of {{ $labels.instance }} has {{ $value | humanizePercentage }} of its quota. Beyond it, puts are refused.'
      - alert: CastdStoreGrowsFast
        expr: predict_linear(etcd_mvcc_db_total_size_in_bytes[4h], 4 * 3600) > (etcd_server_quota_backend_bytes > 0)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'At its recent growth, the store of {{ $labels.instance }} reaches its quota within four hours.'
      - alert: CastdStoreMostlyUnused
        expr: etcd_mvcc_db_total_size_in_bytes > 2 * (etcd_mvcc_db_total_size_in_use_in_bytes > 100 * 2^20)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Over half of the store of {{ $labels.instance }} is unused, but counts against its quota.'
      - alert: CastdAlarm
        expr: etcd_debugging_server_alarms == 1
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: 'Member {{ $labels.server_id }} has raised the alarm {{ $labels.alarm_type }}, and writes are refused.'
      - alert: CastdWatcherLags
        expr: max without (shard) (castd_watch_lag_milliseconds) > 5000
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'A watcher of {{ $labels.instance }} is seconds behind. castctl top --view watchers names its client.'
      - alert: CastdDataDiverged
        expr: castd_peers_diverged > 0
        for: 0m
        labels: {severity: critical}
        annotations:
          summary: 'The data of {{ $labels.instance }} differs from that of {{ $value }} other members. If a majority agrees on other data, it serves no keys.'
      - alert: CastdCertificateExpires
        expr: castd_tls_certificate_expiry_timestamp_seconds < time() + 30 * 86400
        for: 0m
        labels: {severity: warning}
        annotations:
          summary: 'A certificate in {{ $labels.file }} of {{ $labels.instance }} ends at {{ $value | humanizeTimestamp }}.'
      - alert: CastdSlowLink
        expr: castd_peer_latency_seconds >= ignoring (To) group_left clamp_min(castd_heartbeat_interval_seconds, 0.05)
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'A round trip from {{ $labels.instance }} to member {{ $labels.To }} takes {{ $value | humanizeDuration }}.'
      - alert: CastdSlowRoundTrips
        expr: histogram_quantile(0.99, rate(etcd_network_peer_round_trip_time_seconds_bucket[5m])) > 0.15
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'Some round trips from {{ $labels.instance }} to member {{ $labels.To }} take up to {{ $value | humanizeDuration }}.'
      - alert: CastdClientHoldsManyWatchers
        expr: castd_client_watchers_max >= 2000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One client of {{ $labels.instance }} holds {{ $value }} watchers. castctl top names it.'
      - alert: CastdClientHoldsManyLeases
        expr: castd_client_leases_max >= 1000
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One client of {{ $labels.instance }} holds {{ $value }} leases. castctl top names it.'
      - alert: CastdHistoryFillsQuota
        expr: castd_history_fills_quota_seconds < 7 * 86400
        for: 15m
        labels: {severity: warning}
        annotations:
          summary: 'History fills the quota of {{ $labels.instance }} in {{ $value | humanizeDuration }}. Set or lower --auto-compaction-retention.'
      - alert: CastdDiskAlmostFull
        expr: castd_disk_free_bytes < clamp(0.1 * castd_disk_size_bytes, 128 * 2^20, 2 * 2^30) < castd_disk_size_bytes / 2 or castd_disk_free_inodes < 1000
        for: 1m
        labels: {severity: critical}
        annotations:
          summary: 'The disk of the {{ $labels.disk }} of {{ $labels.instance }} has {{ $value | humanize }} bytes or inodes left. A member with a full disk exits.'
      - alert: CastdLittleMemory
        expr: castd_memory_available_bytes < clamp_max(0.15 * castd_memory_limit_bytes, 2^30)
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has {{ $value | humanize }}B of memory left.'
      - alert: CastdKeysFillMemory
        expr: castd_key_memory_bytes / castd_key_memory_max_bytes > 0.8
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: 'Keys take {{ $value | humanizePercentage }} of the memory that {{ $labels.instance }} has for them. Beyond it, puts are refused.'
      - alert: CastdFewFileDescriptors
        expr: process_open_fds / process_max_fds > 0.8 and etcd_server_has_leader
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has opened {{ $value | humanizePercentage }} of the files that it may open.'
      - alert: CastdConnectionsAlmostFull
        expr: castd_client_connections_of_top_host and ignoring (host) castd_client_connections / castd_client_connections_max > 0.8
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} will soon accept no more clients. {{ $labels.host }} holds {{ $value }} connections.'
      - alert: CastdCPUThrottled
        expr: rate(castd_cpu_throttled_seconds_total[5m]) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} is throttled by its CPU limit. Its disk and its links may seem slow for that reason.'
      - alert: CastdMemberLags
        expr: etcd_server_proposals_applied_total * on (job, instance) group_left (cluster_id) castd_cluster_info < on (job, cluster_id) group_left max by (job, cluster_id) (min_over_time(etcd_server_proposals_committed_total[2m]) * on (job, instance) group_left (cluster_id) castd_cluster_info)
        for: 3m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has not applied entries that its cluster committed minutes ago.'
      - alert: CastdReplicaLags
        expr: (etcd_server_proposals_applied_total and castd_is_replica == 1) * on (job, instance) group_left (cluster_id) castd_cluster_info < on (job, cluster_id) group_left max by (job, cluster_id) (min_over_time(etcd_server_proposals_committed_total[1m]) * on (job, instance) group_left (cluster_id) castd_cluster_info)
        for: 1m
        labels: {severity: warning}
        annotations:
          summary: 'The replica {{ $labels.instance }} lags, so its watchers get their events late.'
