# Alert rules for Prometheus. d3b-recovery(7) says what to do about each of them.
groups:
  - name: d3b
    rules:
      - alert: D3bReplicaDown
        expr: up{job="d3b"} == 0
        for: 1m
        labels: { severity: warning }
        annotations: { summary: "Prometheus cannot reach {{ $labels.instance }}" }
      - alert: D3bReplicaUnreachable
        expr: d3b_replica_reachable == 0 unless on (instance, replica) d3b_replica_role{role="reader"}
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} does not reach replica {{ $labels.replica }}; d3bctl cluster status says why" }
      - alert: D3bNoLeader
        expr: d3b_has_leader == 0
        for: 30s
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} knows of no leader, so it serves no writes" }
      - alert: D3bQuarantined
        expr: d3b_quarantined == 1 or d3b_divergent > 0
        labels: { severity: critical }
        annotations: { summary: "The data of {{ $labels.instance }} differs from that of another replica" }
      - alert: D3bEvicted
        expr: d3b_evicted == 1
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} may not vote, because its disk went back in time" }
      - alert: D3bStalled
        expr: d3b_stalled == 1
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "{{ $labels.instance }} does not apply an entry that ended its processes" }
      - alert: D3bDatabaseDamaged
        expr: d3b_databases_out_of_service > 0
        labels: { severity: critical }
        annotations: { summary: "{{ $value }} databases are out of service on {{ $labels.instance }}" }
      - alert: D3bDiskFull
        expr: d3b_disk_free_bytes / d3b_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: critical }
        annotations: { summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left" }
      - alert: D3bBehind
        expr: d3b_commit_slot - d3b_applied_slot > 10000
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has yet to apply {{ $value }} entries" }
      - alert: D3bErrors
        expr: |
          sum by (instance) (rate(d3b_http_requests_total{status="5xx"}[5m]))
            / sum by (instance) (rate(d3b_http_requests_total[5m])) > 0.05
        for: 5m
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} fails {{ $value | humanizePercentage }} of the requests" }
      - alert: D3bSlowDisk
        expr: histogram_quantile(0.99, sum by (instance, le) (rate(d3b_log_write_duration_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "One write to the log of {{ $labels.instance }} in a hundred takes {{ $value }} s" }
      - alert: D3bCertificateExpires
        expr: d3b_certificate_expiry_timestamp_seconds - time() < 14 * 86400
        labels: { severity: warning }
        annotations: { summary: "The certificate for {{ $labels.purpose }} of {{ $labels.instance }} expires soon" }
      - alert: D3bBackupOld
        expr: d3b_backup_age_seconds > 300
        for: 1m
        labels: { severity: critical }
        annotations: { summary: "The newest backup is {{ $value | humanizeDuration }} old; d3bctl cluster status says why" }
      - alert: D3bBackupFails
        expr: d3b_backup_failing == 1
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "A step of the backup keeps failing; d3bctl cluster status says which" }
      - alert: D3bNoBackup
        expr: up{job="d3b"} == 1 unless on (instance) (d3b_backup_age_seconds or d3b_reader == 1)
        for: 1h
        labels: { severity: warning }
        annotations: { summary: "{{ $labels.instance }} has no continuous backup" }
      - alert: D3bMediaFails
        expr: d3b_media_failing == 1 or d3b_media_absent_files > 0
        for: 30m
        labels: { severity: warning }
        annotations: { summary: "The bucket for media fails, or lacks files; see the log of {{ $labels.instance }}" }
      - alert: D3bSinkStuck
        expr: d3b_sinks_failing > 0 or d3b_sinks_paused > 0 or d3b_sink_backlog_age_seconds > 600
        for: 10m
        labels: { severity: warning }
        annotations: { summary: "A sink fails, is paused or is too slow; d3bctl sink list says which" }
      - alert: D3bSinkLosesChanges
        expr: d3b_sink_backlog_bytes > 48 * 1024 * 1024 or delta(d3b_sink_gaps[1h]) > 0
        labels: { severity: critical }
        annotations: { summary: "The receiver of a sink has missed changes, or soon will; d3bctl sink list says which" }
