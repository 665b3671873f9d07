# For `promtool test rules`. Each series has a value for each minute.
rule_files: [../../../../packaging/monitoring/castd-alerts.yml]
tests:
  - name: no member was ever scraped
    interval: 1m
    promql_expr_test:
      - expr: &firing count by (alertname, job) (ALERTS{alertstate="firing"})
        eval_time: 5m
        exp_samples: [{labels: '{alertname="CastdNoTargets"}', value: 1}]
  - name: one cluster loses its targets, and the pod of another gets a new address
    interval: 1m
    input_series:
      - {series: 'up{job="a/castd", instance="1"}', values: 1+0x5 stale}
      - {series: 'castd_cluster_info{job="a/castd", instance="1", cluster_id="a"}', values: 1+0x5 stale}
      - {series: 'up{job="b/castd", instance="2"}', values: 1+0x5 stale}
      - {series: 'castd_cluster_info{job="b/castd", instance="2", cluster_id="b"}', values: 1+0x5 stale}
      - {series: 'up{job="b/castd", instance="3"}', values: _x7 1+0x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 7m}
      - {expr: *firing, eval_time: 1h, exp_samples: [{labels: '{alertname="CastdNoTargets", job="a/castd"}', value: 1}]}
  - name: one cluster leaves a job that other programs share, and the job of another is renamed
    interval: 1m
    input_series:
      - {series: 'up{job="pods", instance="shop"}', values: 1+0x60}
      - {series: 'castd_cluster_info{job="pods", cluster_id="a"}', values: 1+0x5 stale}
      - {series: 'up{job="etcd"}', values: 1+0x5 stale}
      - {series: 'castd_cluster_info{job="etcd", cluster_id="b"}', values: 1+0x5 stale}
      - {series: 'up{job="castd"}', values: _x6 1+0x60}
      - {series: 'castd_cluster_info{job="castd", cluster_id="b"}', values: _x6 1+0x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 1h, exp_samples: [{labels: '{alertname="CastdNoTargets", job="pods"}', value: 1}]}
  - name: a member loses its target, then stops, and is then removed
    interval: 1m
    input_series:
      - {series: 'up{job="castd", instance="1"}', values: 1+0x60}
      - {series: 'etcd_server_id{job="castd", instance="2", server_id="b"}', values: 1+0x15 stale}
      - {series: 'etcd_network_active_peers{job="castd", instance="1", Remote="b"}', values: 1+0x30 0+0x30}
      - {series: 'etcd_network_known_peers{job="castd", instance="1", Remote="b"}', values: 1+0x45 0+0x15}
      - {series: 'etcd_network_active_peers{job="castd", instance="3", Remote="b"}', values: 1+0x30 0+0x30}
      - {series: 'etcd_network_known_peers{job="castd", instance="3", Remote="b"}', values: 1+0x45 0+0x15}
    promql_expr_test:
      - {expr: *firing, eval_time: 15m}
      - {expr: *firing, eval_time: 30m, exp_samples: [{labels: '{alertname="CastdMemberNotScraped", job="castd"}', value: 1}]}
      - {expr: *firing, eval_time: 45m, exp_samples: [{labels: '{alertname="CastdPeerUnreachable", job="castd"}', value: 1}]}
      - {expr: *firing, eval_time: 1h}
  - name: alerts keep the labels by which they are routed, also beside another cluster with the same id
    interval: 1m
    input_series:
      - {series: 'up{job="castd", instance="1"}', values: 1+0x60}
      - {series: 'castd_cluster_info{job="castd", instance="1", cluster_id="a"}', values: 1+0x60}
      - {series: 'castd_cluster_info{job="other", instance="2", cluster_id="a", team="db"}', values: 1+0x5 stale}
      - {series: 'etcd_network_active_peers{job="castd", instance="1", Remote="b", team="db"}', values: 0+0x60}
      - {series: 'etcd_network_known_peers{job="castd", instance="1", Remote="b", team="db"}', values: 1+0x60}
    promql_expr_test:
      - {expr: 'count(ALERTS{alertstate="firing", team="db"})', eval_time: 1h, exp_samples: [{labels: '{}', value: 2}]}
  - name: a healthy member becomes slow and fragmented, beside another program whose calls fail
    interval: 1m
    input_series:
      - {series: 'up{job="castd"}', values: 1+0x60}
      - {series: 'grpc_server_handled_total{job="shop", grpc_code="Internal"}', values: 0+100x60}
      - {series: 'etcd_mvcc_db_total_size_in_bytes{job="castd"}', values: 5e8+0x60}
      - {series: 'etcd_mvcc_db_total_size_in_use_in_bytes{job="castd"}', values: 3e8+0x30 2e8+0x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="castd", le="0.008"}', values: 0+100x30 3090+90x30}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="castd", le="2.048"}', values: 0+100x60}
      - {series: 'etcd_disk_wal_fsync_duration_seconds_bucket{job="castd", le="+Inf"}', values: 0+100x60}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="castd", le="0.128"}', values: 0+100x30 3090+90x30}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="castd", le="0.512"}', values: 0+100x60}
      - {series: 'etcd_disk_backend_commit_duration_seconds_bucket{job="castd", le="+Inf"}', values: 0+100x60}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="castd", le="0.1024"}', values: 0+15x30 464+14x30}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="castd", le="0.2048"}', values: 0+15x60}
      - {series: 'etcd_network_peer_round_trip_time_seconds_bucket{job="castd", le="+Inf"}', values: 0+15x60}
    promql_expr_test:
      - {expr: *firing, eval_time: 30m}
      - expr: *firing
        eval_time: 1h
        exp_samples:
          - {labels: '{alertname="CastdSlowCheckpoints", job="castd"}', value: 1}
          - {labels: '{alertname="CastdSlowRoundTrips", job="castd"}', value: 1}
          - {labels: '{alertname="CastdStoreMostlyUnused", job="castd"}', value: 1}
          - {labels: '{alertname="CastdSlowDisk", job="castd"}', value: 1}
          - {labels: '{alertname="CastdSlowDiskStallsWrites", job="castd"}', value: 1}
