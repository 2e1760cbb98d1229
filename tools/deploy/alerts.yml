# Alert rules for Prometheus.
groups:
  - name: synod
    rules:
      - alert: SynodNodeDown
        expr: up{job="synod"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer. Start it, or read its log."
      - alert: SynodNoLeader
        expr: synod_groups_without_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} knows no leader of some groups. `synod status` says who is missing."
      - alert: SynodWritesRefused
        expr: synod_groups_refusing_writes > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has groups that refuse writes for lack of room. `synod status` says what helps."
      - alert: SynodNotReady
        expr: synod_ready == 0 unless synod_witness == 1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot serve clients. Its /readyz says why."
      - alert: SynodGroupsAtRisk
        expr: synod_groups_at_risk > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} votes in groups or directories that cannot lose another node. Stop none, and see `synod status`."
      - alert: SynodShardStuck
        expr: synod_shard_stuck == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a stuck shard. Look at its disk and its state machine."
      - alert: SynodLeaderChanges
        expr: increase(synod_leader_changes_total[15m]) / (sum without (state) (synod_groups) > 0) >= 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw four leaders per group in 15 minutes. Look at disks and network."
      - alert: SynodSlowSyncs
        expr: histogram_quantile(0.99, rate(synod_log_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs over 100 ms for some syncs. Look at its disk."
      - alert: SynodDiskSlow
        expr: synod_disk_slow == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a far slower disk than its peers, which lead its groups now. Look at its disk."
      - alert: SynodKvClock
        expr: synod_kv_clock_ok == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} finds a clock of the key-value store wrong. `synod status` says which."
      - alert: SynodSlowPeer
        expr: avg_over_time(synod_peer_round_trip_seconds[5m]) > 0.15
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs over 150 ms to hear from node {{ $labels.peer }}."
      - alert: SynodPeerAway
        expr: synod_peer_connected == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has no connection to node {{ $labels.peer }}. Its status page says why."
      - alert: SynodDiskShort
        expr: synod_disk_free_bytes / synod_disk_size_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has less than a tenth of its disk free. Trim, or make room."
      - alert: SynodLogShort
        expr: synod_log_bytes / synod_log_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to wal_mib_max. Trim, or raise it."
      - alert: SynodCertificateEnds
        expr: synod_certificate_expiry_seconds < 14 * 86400
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} needs a new {{ $labels.file }} within 14 days."
      - alert: SynodTlsFile
        expr: synod_tls_file_error == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use {{ $labels.file }}, and would not start again. `synod status` says why."
