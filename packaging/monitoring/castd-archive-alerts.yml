# Alert rules of `castctl archive run` for Prometheus. See docs/ARCHIVE.md.
groups:
  - name: castd-archive
    rules:
      - alert: CastdArchiverDown
        expr: absent(castd_archive_lag_seconds) or (up == 0 and on (job, instance) last_over_time(castd_archive_lag_seconds[1d]))
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The archiver {{ $labels.instance }} does not respond. New changes have no backup.'
      - alert: CastdArchiveLate
        expr: castd_archive_lag_seconds > 60
        for: 2m
        labels: {severity: critical}
        annotations:
          summary: 'The archive of {{ $labels.instance }} is {{ $value | humanizeDuration }} behind.'
      - alert: CastdArchiveGap
        expr: castd_archive_broken_chains_total > 0 unless castd_archive_broken_chains_total == castd_archive_broken_chains_total offset 1h
        labels: {severity: warning}
        annotations:
          summary: '{{ $labels.instance }} has begun a new chain. See castctl archive status.'
      - alert: CastdArchiveFailing
        expr: increase(castd_archive_failures_total[10m]) > 0 or increase(castd_archive_failures_total{operation="retention"}[1h]) > 0
        for: 20m
        labels: {severity: warning}
        annotations:
          summary: 'The {{ $labels.operation }} of {{ $labels.instance }} fails. Its log has the cause.'
