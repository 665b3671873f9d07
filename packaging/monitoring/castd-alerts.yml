# Alert rules of castd for Prometheus. See docs/TROUBLESHOOTING.md.
groups:
  - name: castd
    rules:
      - alert: CastdMemberDown
        expr: up{job=~".*(castd|etcd).*"} == 0
        for: 3m
        labels: {severity: critical}
        annotations:
          summary: '{{ $labels.instance }} does not respond.'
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
      - alert: CastdSlowDisk
        expr: histogram_quantile(0.99, rate(etcd_disk_wal_fsync_duration_seconds_bucket[5m])) > 0.1
        for: 10m
        labels: {severity: warning}
        annotations:
          summary: 'One in a hundred fsyncs of {{ $labels.instance }} takes {{ $value | humanizeDuration }} or longer.'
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
          summary: 'The data of {{ $labels.instance }} differs from that of {{ $value }} other members. If they are a majority, it serves no keys.'
      - alert: CastdFewFileDescriptors
        expr: process_open_fds / process_max_fds > 0.8 and etcd_server_has_leader
        for: 5m
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has opened {{ $value | humanizePercentage }} of the files that it may open.'
