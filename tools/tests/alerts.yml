# For `promtool test rules`: every alert fires for the unhealthy node, and none for the others.
rule_files: [../deploy/alerts.yml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{instance="well",job="synod"}', values: 1x20 }
      - { series: 'up{instance="ill",job="synod"}', values: 0x20 }
      - { series: 'synod_groups_without_leader{instance="well"}', values: 0x19 3 }
      - { series: 'synod_groups_without_leader{instance="ill"}', values: 3x20 }
      - { series: 'synod_groups_refusing_writes{instance="well"}', values: 0x20 }
      - { series: 'synod_groups_refusing_writes{instance="ill"}', values: 1x20 }
      - { series: 'synod_groups_at_risk{instance="well"}', values: 0x18 3 3 }
      - { series: 'synod_groups_at_risk{instance="ill"}', values: 3x20 }
      - { series: 'synod_ready{instance="well"}', values: 1x20 }
      - { series: 'synod_ready{instance="witness"}', values: 0x20 }
      - { series: 'synod_ready{instance="ill"}', values: 0x20 }
      - { series: 'synod_witness{instance="witness"}', values: 1x20 }
      - { series: 'synod_witness{instance="ill"}', values: 0x20 }
      - { series: 'synod_disk_slow{instance="well"}', values: 0x20 }
      - { series: 'synod_disk_slow{instance="ill"}', values: 1x20 }
      - { series: 'synod_kv_clock_ok{instance="well"}', values: 1x20 }
      - { series: 'synod_kv_clock_ok{instance="ill"}', values: 0x20 }
      - { series: 'synod_shard_stuck{instance="well"}', values: 0x20 }
      - { series: 'synod_shard_stuck{instance="ill"}', values: 1x20 }
      - { series: 'synod_groups{instance="well",state="leader"}', values: 100x20 }
      - { series: 'synod_groups{instance="ill",state="leader"}', values: 100x20 }
      - { series: 'synod_leader_changes_total{instance="well"}', values: 100x10 300x9 }
      - { series: 'synod_leader_changes_total{instance="ill"}', values: 100+40x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="well",le="0.01"}', values: 0+100x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="ill",le="0.01"}', values: 0+90x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="well",le="1"}', values: 0+100x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="ill",le="1"}', values: 0+100x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="well",le="+Inf"}', values: 0+100x20 }
      - { series: 'synod_log_sync_seconds_bucket{instance="ill",le="+Inf"}', values: 0+100x20 }
      - { series: 'synod_peer_round_trip_seconds{instance="well"}', values: 0.05x20 }
      - { series: 'synod_peer_round_trip_seconds{instance="ill"}', values: 0.3x20 }
      - { series: 'synod_peer_connected{instance="well"}', values: 1x18 0 0 }
      - { series: 'synod_peer_connected{instance="ill"}', values: 0x20 }
      - { series: 'synod_disk_free_bytes{instance="well"}', values: 50x20 }
      - { series: 'synod_disk_free_bytes{instance="ill"}', values: 5x20 }
      - { series: 'synod_disk_size_bytes{instance="well"}', values: 100x20 }
      - { series: 'synod_disk_size_bytes{instance="ill"}', values: 100x20 }
      - { series: 'synod_log_bytes{instance="well"}', values: 25x20 }
      - { series: 'synod_log_bytes{instance="ill"}', values: 90x20 }
      - { series: 'synod_log_limit_bytes{instance="well"}', values: 100x20 }
      - { series: 'synod_log_limit_bytes{instance="ill"}', values: 100x20 }
      - { series: 'synod_certificate_expiry_seconds{instance="well"}', values: 2000000x20 }
      - { series: 'synod_certificate_expiry_seconds{instance="ill"}', values: 600000x20 }
      - { series: 'synod_tls_file_error{instance="well"}', values: 0x20 }
      - { series: 'synod_tls_file_error{instance="ill"}', values: 1x20 }
      - { series: 'synod_damage_found_total{instance="well"}', values: 0x20 }
      - { series: 'synod_damage_found_total{instance="ill"}', values: 1x20 }
      - { series: 'synod_damage_unrepaired{instance="well"}', values: 0x18 1 0 }
      - { series: 'synod_damage_unrepaired{instance="ill"}', values: 1x20 }
      - { series: 'synod_archive_lag_seconds{instance="well"}', values: 2x20 }
      - { series: 'synod_archive_lag_seconds{instance="ill"}', values: 0+60x20 }
    promql_expr_test:
      - expr: count by (instance) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - { labels: '{instance="ill"}', value: 19 }
  - interval: 1m
    input_series:
      - { series: 'up{instance="stays",job="synod"}', values: 1x40 stale }
      - { series: 'up{instance="vanishes",job="synod"}', values: 1x20 stale }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 15m, exp_samples: [] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: [{ labels: '{}', value: 1 }] }
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 3h, exp_samples: [{ labels: '{}', value: 1 }] }
  - interval: 1m
    input_series:
      - { series: 'up{instance="old address",job="synod"}', values: 1x10 stale }
      - { series: 'up{instance="new address",job="synod"}', values: _x10 1x40 }
    promql_expr_test:
      - { expr: 'count(ALERTS{alertstate="firing"})', eval_time: 30m, exp_samples: [] }
