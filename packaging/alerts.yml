# Prometheus alert rules. d3b-recovery(7) has a runbook for each alert.
groups:
  - name: d3b
    rules:
      - alert: D3bReplicaDown
        expr: up{job="d3b"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Prometheus cannot scrape {{ $labels.instance }}" }
      - alert: D3bReplicaUnreachable
        expr: d3b_replica_reachable == 0 unless on (instance, replica) d3b_replica_role{role="reader"}
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} cannot reach replica {{ $labels.replica }}; run d3bctl cluster status" }
      - alert: D3bNoLeader
        expr: d3b_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} has no leader and cannot serve writes" }
      - alert: D3bQuarantined
        expr: d3b_quarantined == 1 or d3b_divergent > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} is quarantined or has diverged from another replica" }
      - alert: D3bEvicted
        expr: d3b_evicted == 1
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} is evicted, for example because its data directory is outdated; run d3bctl status" }
      - alert: D3bStalled
        expr: d3b_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} is stalled on an entry that repeatedly crashed it" }
      - alert: D3bDatabaseOutOfService
        expr: d3b_databases_out_of_service > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} databases are out of service on {{ $labels.instance }}" }
      - alert: D3bDiskFull
        expr: d3b_disk_free_bytes / d3b_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} has only {{ $value | humanizePercentage }} free disk space" }
      - alert: D3bBehind
        expr: d3b_commit_slot - d3b_applied_slot > 10000
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has an apply lag of {{ $value }} entries" }
      - alert: D3bErrors
        expr: |
          sum by (instance) (rate(d3b_http_requests_total{status="5xx"}[5m]))
            / sum by (instance) (rate(d3b_http_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has a 5xx error rate of {{ $value | humanizePercentage }}" }
      - alert: D3bSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(d3b_log_write_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "p99 log write latency on {{ $labels.instance }} is {{ $value }} s" }
      - alert: D3bCertificateExpires
        expr: d3b_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations: { summary: "The {{ $labels.purpose }} certificate of {{ $labels.instance }} expires in less than 14 days" }
      - alert: D3bBackupOld
        # A replica without a leader does not hear of the uploads.
        expr: d3b_backup_age_seconds > 300 and on (instance) d3b_has_leader == 1
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The continuous backup is {{ $value | humanizeDuration }} behind; run d3bctl cluster status" }
      - alert: D3bBackupFails
        expr: d3b_backup_failing == 1
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "The continuous backup is failing; run d3bctl cluster status" }
      - alert: D3bNoBackup
        expr: up{job="d3b"} == 1 unless on (instance) (d3b_backup_age_seconds or d3b_reader == 1)
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has no continuous backup configured" }
      - alert: D3bMediaFails
        expr: d3b_media_failing == 1 or d3b_media_bucket_missing_files > 0
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "The media bucket is failing or missing files; check the log of {{ $labels.instance }}" }
      - alert: D3bSinkStuck
        expr: d3b_sinks_failing > 0 or d3b_sinks_paused > 0 or d3b_sink_backlog_age_seconds > 600
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "A sink is failing, paused or lagging; run d3bctl sink list" }
      - alert: D3bSinkLosesChanges
        expr: d3b_sink_backlog_bytes > 48 * 1024 * 1024 or delta(d3b_sink_gaps[1h]) > 0
        labels: { severity: critical }
        annotations: { summary: "A sink has dropped changes, or its backlog is nearly full; run d3bctl sink list" }
      - alert: D3bQuotaExceeded
        expr: increase(d3b_quota_rejections_total[15m]) > 0
        labels: { severity: warning }
        annotations: { summary: "A database has reached its storage quota; search the replica's log for 'quota exceeded'" }
      - alert: D3bThrottling
        expr: rate(d3b_throttled_requests_total[5m]) > 1 or rate(d3b_cpu_throttled_seconds_total[5m]) > 4
        for: 15m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} keeps throttling a client; run d3bctl top" }
      - alert: D3bLockWaits
        expr: increase(d3b_lock_timeouts_total[5m]) > 0
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "Requests on {{ $labels.instance }} keep timing out on a lock; run d3bctl top" }
