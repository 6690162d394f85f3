# A cluster is healthy for ten minutes, and then everything fails. Run with `promtool test rules`.
rule_files: [../../tuning/monitoring/alerts.yaml]
tests:
  - interval: 1m
    input_series:
      - { series: 'up{job="other",instance="x"}', values: 0x70 }
      - { series: 'up{job="c",instance="n"}', values: 1x10 0x60 }
      - { series: 'highwater_build_info{job="c",instance="n"}', values: 1x10 }
      - { series: 'highwater_nodes_fenced{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_node_cannot_serve{job="c",instance="n",node="1"}', values: _x11 1x59 }
      - { series: 'highwater_setting_differs{job="c",instance="n",node="1",key="k"}', values: _x11 1x59 }
      - { series: 'highwater_ready{job="c",instance="n"}', values: 1x10 0x60 }
      - { series: 'highwater_metadata_has_leader{job="c",instance="n"}', values: 1x10 0x60 }
      - { series: 'highwater_shard_up{job="c",instance="n"}', values: 1x10 0x60 }
      - { series: 'highwater_partitions_without_leader{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_partitions_under_min_isr{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_partitions_under_replicated{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_unclean_leader_elections_total{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_damaged_batches_total{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_damaged_replicas{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_unrepairable_replicas{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_comparing_replicas{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_set_aside_folders{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_disk_free_bytes{job="c",instance="n"}', values: 50x10 5x60 }
      - { series: 'highwater_disk_bytes{job="c",instance="n"}', values: 100x70 }
      - { series: 'highwater_disk_below_floor{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_bucket_has_problem{job="c",instance="n"}', values: 0x10 1x60 }
      - { series: 'highwater_bucket_is_behind{job="c",instance="n"}', values: 0x70 }
      - { series: 'highwater_bucket_disk_full_in_seconds{job="c",instance="n"}', values: 90000x10 600x60 }
      - { series: 'highwater_appends_overloaded_total{job="c",instance="n"}', values: 0x10 9+9x60 }
      - { series: 'highwater_flush_seconds_bucket{job="c",instance="n",le="1"}', values: 0+9x10 90x60 }
      - { series: 'highwater_flush_seconds_bucket{job="c",instance="n",le="0.001"}', values: 0+9x10 90x60 }
      - { series: 'highwater_flush_seconds_bucket{job="c",instance="n",le="+Inf"}', values: 0+9x70 }
      - { series: 'highwater_follower_ack_seconds_bucket{job="c",instance="n",le="1"}', values: 0+9x10 90x60 }
      - { series: 'highwater_follower_ack_seconds_bucket{job="c",instance="n",le="0.001"}', values: 0+9x10 90x60 }
      - { series: 'highwater_follower_ack_seconds_bucket{job="c",instance="n",le="+Inf"}', values: 0+9x70 }
      - { series: 'highwater_group_lag_records{job="c",instance="n"}', values: 0x10 20000+1000x60 }
      - { series: 'highwater_queue_stalled_partitions{job="c",instance="n",reason="ledger"}', values: _x11 1x59 }
      - { series: 'highwater_mirror_topics{job="c",instance="n",mirror="m",state="copying"}', values: 5x70 }
      - { series: 'highwater_mirror_topics{job="c",instance="n",mirror="m",state="failed"}', values: 0x10 1x60 }
      - { series: 'highwater_mirror_topics{job="c",instance="n",mirror="m",state="stranded"}', values: 0x10 1x60 }
      - { series: 'highwater_mirror_has_problem{job="c",instance="n",mirror="m"}', values: 0x10 1x60 }
      - { series: 'highwater_mirror_lag_seconds{job="c",instance="n",mirror="m",topic="t"}', values: 1x10 60+60x60 }
      - { series: 'highwater_mirror_lag_seconds{job="c",instance="n",mirror="m",topic="u"}', values: 1x10 60+60x60 }
      - { series: 'highwater_tls_certificate_expiry_seconds{job="c",instance="n"}', values: 9000000x10 86400x60 }
      - { series: 'highwater_tls_certificate_stale{job="c",instance="n"}', values: 0x10 1x60 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 10m, exp_samples: [] }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 60m
        exp_samples:
          - { labels: '{alertname="HighwaterNodeDown"}', value: 1 }
          - { labels: '{alertname="HighwaterNodeFenced"}', value: 1 }
          - { labels: '{alertname="HighwaterNodeNotReady"}', value: 1 }
          - { labels: '{alertname="HighwaterNodeCannotServe"}', value: 1 }
          - { labels: '{alertname="HighwaterSettingDiffers"}', value: 1 }
          - { labels: '{alertname="HighwaterNoController"}', value: 1 }
          - { labels: '{alertname="HighwaterCoreStuck"}', value: 1 }
          - { labels: '{alertname="HighwaterPartitionsOffline"}', value: 1 }
          - { labels: '{alertname="HighwaterBelowMinIsr"}', value: 1 }
          - { labels: '{alertname="HighwaterUnderReplicated"}', value: 1 }
          - { labels: '{alertname="HighwaterUncleanElection"}', value: 1 }
          - { labels: '{alertname="HighwaterDamagedRecords"}', value: 1 }
          - { labels: '{alertname="HighwaterDamageNotRepaired"}', value: 1 }
          - { labels: '{alertname="HighwaterRecordsUnrepairable"}', value: 1 }
          - { labels: '{alertname="HighwaterElectionUnfinished"}', value: 1 }
          - { labels: '{alertname="HighwaterRecordsSetAside"}', value: 1 }
          - { labels: '{alertname="HighwaterDiskFilling"}', value: 1 }
          - { labels: '{alertname="HighwaterProducersRefused"}', value: 1 }
          - { labels: '{alertname="HighwaterBucketFailing"}', value: 1 }
          - { labels: '{alertname="HighwaterBacklogFillsDisk"}', value: 1 }
          - { labels: '{alertname="HighwaterDiskOverloaded"}', value: 1 }
          - { labels: '{alertname="HighwaterSlowFlush"}', value: 1 }
          - { labels: '{alertname="HighwaterSlowFollower"}', value: 1 }
          - { labels: '{alertname="HighwaterGroupFallingBehind"}', value: 1 }
          - { labels: '{alertname="HighwaterQueueStalled"}', value: 1 }
          - { labels: '{alertname="HighwaterMirrorTopicFailed"}', value: 1 }
          - { labels: '{alertname="HighwaterMirrorTopicStranded"}', value: 1 }
          - { labels: '{alertname="HighwaterMirrorWaiting"}', value: 1 }
          - { labels: '{alertname="HighwaterMirrorLagging"}', value: 1 }
          - { labels: '{alertname="HighwaterCertificateExpiring"}', value: 1 }
          - { labels: '{alertname="HighwaterCertificateNotReloaded"}', value: 1 }
  # A queue's alert waits five minutes, even if the reason changes, and names the reason.
  - interval: 1m
    input_series:
      - { series: 'highwater_queue_stalled_partitions{job="c",group="g",topic="t",reason="memory"}', values: 1x3 stale }
      - { series: 'highwater_queue_stalled_partitions{job="c",group="g",topic="t",reason="ledger"}', values: _x4 2x6 }
    alert_rule_test:
      - { alertname: HighwaterQueueStalled, eval_time: 3m, exp_alerts: [] }
      - alertname: HighwaterQueueStalled
        eval_time: 6m
        exp_alerts:
          - exp_labels: { severity: critical, job: c, group: g, topic: t, reason: ledger }
            exp_annotations:
              summary: "Group g gets none of its due records from t. Reason: ledger."
              description: "`highwater group describe g` names the partitions, and what each waits for."
  # The balancer's new replicas raise no alert.
  - interval: 1m
    input_series:
      - { series: 'highwater_partitions_under_replicated{job="c",instance="n"}', values: 2x60 }
      - { series: 'highwater_partitions_balancing{job="c",instance="n"}', values: 2x60 }
    promql_expr_test:
      - { expr: ALERTS, eval_time: 60m, exp_samples: [] }
