# Alert rules for Prometheus.
groups:
  - name: synod
    rules:
      - alert: SynodNodeDown
        expr: up{job="synod"} == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} is not responding. Start it, or check its log."
      # With service discovery, a target that vanishes has no `up` series. A pod with a new address counts twice for a moment.
      - alert: SynodNodeMissing
        expr: >
          absent(up{job="synod"})
          or count(up{job="synod"}) < max_over_time(min_over_time(count(up{job="synod"})[4m:1m])[1h:1m])
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "Prometheus finds no nodes, or fewer than within the last hour. Look for pods that are pending or gone."
      - alert: SynodNoLeader
        expr: synod_groups_without_leader > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has groups without a leader. `synod status` lists the missing nodes."
      - alert: SynodWritesRefused
        expr: synod_groups_refusing_writes > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has groups that reject writes for lack of space. `synod status` suggests a remedy."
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
          summary: "{{ $labels.instance }} votes in groups or catalogs that cannot tolerate another failure. Do not stop any node, and see `synod status`."
      - alert: SynodShardStuck
        expr: synod_shard_stuck == 1
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has a stuck shard. Check its disk and its state machine."
      - alert: SynodLeaderChanges
        expr: increase(synod_leader_changes_total[15m]) / (sum without (state) (synod_groups) > 0) >= 4
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} saw four leaders per group in 15 minutes. Check the disks and the network."
      - alert: SynodSlowSyncs
        expr: histogram_quantile(0.99, rate(synod_log_sync_seconds_bucket[5m])) > 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} takes over 100 ms for some WAL syncs. Check its disk."
      - alert: SynodDiskSlow
        expr: synod_disk_slow == 1
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a far slower disk than its peers, which lead its groups now. Check its disk."
      - alert: SynodDamageFound
        # The second term covers damage found at startup, before the first scrape.
        expr: increase(synod_damage_found_total[1h]) > 0 or (synod_damage_found_total > 0 unless synod_damage_found_total offset 1h)
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found damaged {{ $labels.kind }} data. Check its disk; its log names the files."
      - alert: SynodDamageUnrepaired
        expr: synod_damage_unrepaired > 0
        for: 5m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has damaged {{ $labels.kind }} data, and finds no good copy. Start all other nodes, and see its log."
      - alert: SynodKvClock
        expr: synod_kv_clock_ok == 0
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} detects clock skew in the key-value store. `synod status` names the node."
      - alert: SynodSlowPeer
        expr: avg_over_time(synod_peer_round_trip_seconds[5m]) > 0.15
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has a round-trip time over 150 ms to node {{ $labels.peer }}."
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
          summary: "{{ $labels.instance }} has less than a tenth of its disk free. Trim logs, or free disk space."
      - alert: SynodLogShort
        expr: synod_log_bytes / synod_log_limit_bytes > 0.8
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} is close to wal_mib_max. Trim logs, or raise the limit."
      - alert: SynodArchiveBehind
        expr: synod_archive_lag_seconds > 60
        for: 1m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} has entries that are not archived. Check the log of `synod archive run`."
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
          summary: "{{ $labels.instance }} cannot use {{ $labels.file }}, and would fail to restart. `synod status` says why."
