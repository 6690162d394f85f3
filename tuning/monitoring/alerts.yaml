# Alert rules for Prometheus. They assume one scrape job for each cluster.
groups:
  - name: highwater
    rules:
      - alert: HighwaterNodeDown
        expr: up == 0 and on (job) last_over_time(highwater_build_info[1d])
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} does not answer."
          description: "Start it. If its disk is lost, run `highwater cluster replace ID` on another node first."
      - alert: HighwaterNodeFenced
        expr: max by (job) (highwater_nodes_fenced) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} nodes are fenced and lead nothing."
          description: "`highwater cluster status` names them."
      - alert: HighwaterNodeNotReady
        expr: highwater_ready == 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} serves no clients."
          description: "Its route /readyz says what it waits for."
      - alert: HighwaterNodeCannotServe
        expr: max by (job, node) (highwater_node_cannot_serve) > 0
        for: 10m
        labels: { severity: critical }
        annotations:
          summary: "Node {{ $labels.node }} has replicas that it cannot serve."
          description: "`highwater cluster status` says what it lacks. Restart it with the settings and the program of the others."
      - alert: HighwaterSettingDiffers
        expr: max by (job, node, key) (highwater_setting_differs) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.key }} in the file of node {{ $labels.node }} is not the cluster's."
          description: "`highwater cluster status` shows the values, and how to make them agree."
      - alert: HighwaterNoController
        expr: max by (job) (highwater_metadata_has_leader) == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "No partition can change its leader."
          description: "Start a majority of the voters. `highwater cluster status` lists them."
      - alert: HighwaterCoreStuck
        expr: highwater_shard_up == 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "Core {{ $labels.shard }} of {{ $labels.instance }} does not answer."
          description: "Run `highwater cluster drain ID`, then restart the node."
      - alert: HighwaterPartitionsOffline
        expr: max by (job) (highwater_partitions_without_leader) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions can be neither read nor written."
          description: "Start the nodes that hold them. The admin page names the topics."
      - alert: HighwaterBelowMinIsr
        expr: sum by (job) (highwater_partitions_under_min_isr) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions refuse producers with acks=all."
          description: "`highwater cluster lag` shows which nodes are behind."
      - alert: HighwaterUnderReplicated
        expr: >-
          sum by (job) (highwater_partitions_under_replicated) > 0
          unless sum by (job) (highwater_partitions_under_replicated) <= max by (job) (highwater_partitions_balancing)
        for: 15m
        labels: { severity: warning }
        annotations:
          summary: "{{ $value }} partitions have a replica outside the ISR."
          description: "This is expected during a move of yours. Otherwise `highwater cluster lag` shows which nodes are behind."
      - alert: HighwaterUncleanElection
        expr: max by (job) (increase(highwater_unclean_leader_elections_total[1h])) > 0
        labels: { severity: critical }
        annotations:
          summary: "A replica outside the ISR became leader, so acknowledged records may be lost."
          description: "Other replicas set aside what it lacks when they return: see `highwater log set-aside list`. If none returns, have producers send it again."
      - alert: HighwaterDamagedRecords
        expr: increase(highwater_damaged_batches_total[1h]) > 0 or increase(highwater_repairs_total[1h]) > 0
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} found damaged records on its disk."
          description: "It repairs them from other replicas. Run `highwater log verify --node ID`, and check the disk."
      - alert: HighwaterDamageNotRepaired
        expr: sum by (job, instance) (highwater_damaged_replicas) > 0
        for: 15m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} replicas on {{ $labels.instance }} are still damaged."
          description: "`highwater cluster status` shows what they wait for. Start the nodes that are down, and delete no files."
      - alert: HighwaterRecordsUnrepairable
        expr: sum by (job) (highwater_unrepairable_replicas) > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions lack records that no replica has."
          description: "`highwater cluster status` names the offsets. Restore the files from a backup; without one, see `highwater partition accept-loss`."
      - alert: HighwaterElectionUnfinished
        expr: sum by (job) (highwater_comparing_replicas) > 0
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} partitions are not served, because their elected replica waits for the logs of others."
          description: "`highwater cluster status` names the nodes to start."
      - alert: HighwaterRecordsSetAside
        expr: highwater_set_aside_folders > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} has set aside committed records that no log has."
          description: "`highwater log set-aside list` shows them. This alert lasts until `export` has written them into a topic, or `discard` has deleted them."
      - alert: HighwaterDiskFilling
        expr: highwater_disk_free_bytes / highwater_disk_bytes < 0.1
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "The disk of {{ $labels.instance }} has {{ $value | humanizePercentage }} left."
          description: "`highwater cluster disk` shows the largest topics. A full disk refuses producers."
      - alert: HighwaterProducersRefused
        expr: highwater_disk_below_floor > 0
        for: 1m
        labels: { severity: critical }
        annotations:
          summary: "{{ $labels.instance }} refuses producers, because its free disk space is below the floor."
          description: "Delete topics, shorten their retention or enlarge the disk. `highwater cluster disk` shows the largest topics."
      - alert: HighwaterBucketFailing
        expr: highwater_bucket_has_problem + highwater_bucket_is_behind > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use its bucket, or its uploads are behind."
          description: "`highwater top` says why. Records stay on disk until they are uploaded."
      - alert: HighwaterBacklogFillsDisk
        expr: highwater_bucket_disk_full_in_seconds < 6 * 3600
        for: 2m
        labels: { severity: critical }
        annotations:
          summary: "Records that wait for the bucket fill the disk of {{ $labels.instance }} in {{ $value | humanizeDuration }}."
          description: "Mend the bucket, or add disk space. A full disk refuses producers."
      - alert: HighwaterDiskOverloaded
        expr: sum by (job, instance) (rate(highwater_appends_overloaded_total[5m])) > 0
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} refuses records for overload, usually of its disk."
          description: "Spread the load with `highwater cluster rebalance`, or add nodes."
      - alert: HighwaterSlowFlush
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(highwater_flush_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Flushes on {{ $labels.instance }} take {{ $value | humanizeDuration }} (p99)."
          description: "Run `highwater tune check` on its host, and look for other users of the disk."
      - alert: HighwaterSlowFollower
        expr: histogram_quantile(0.99, sum by (job, node, le) (rate(highwater_follower_ack_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Producers wait {{ $value | humanizeDuration }} (p99) for node {{ $labels.node }}."
          description: "The view Record time of the admin page shows the slow step."
      - alert: HighwaterGroupFallingBehind
        expr: highwater_group_lag_records > 10000 and deriv(highwater_group_lag_records[10m]) > 0
        for: 30m
        labels: { severity: warning }
        annotations:
          summary: "Group {{ $labels.group }} reads {{ $labels.topic }} more slowly than it is written."
          description: "`highwater group describe {{ $labels.group }}` shows the lag of each member."
      - alert: HighwaterQueueStalled
        # With `for`, each change of the reason would begin the five minutes anew.
        expr: >-
          max by (job, group, topic, reason) (highwater_queue_stalled_partitions) > 0
          and on (job, group, topic) count_over_time((max by (job, group, topic) (highwater_queue_stalled_partitions))[5m:1m]) >= 5
        labels: { severity: critical }
        annotations:
          summary: "Group {{ $labels.group }} gets none of its due records from {{ $labels.topic }}. Reason: {{ $labels.reason }}."
          description: "`highwater group describe {{ $labels.group }}` names the partitions, and what each waits for."
      - alert: HighwaterMirrorTopicFailed
        expr: max by (job, mirror) (highwater_mirror_topics{state="failed"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "{{ $value }} topics of mirror {{ $labels.mirror }} have failed and are no longer copied."
          description: "`highwater mirror status {{ $labels.mirror }}` says why, and how to keep a copy or begin it anew."
      - alert: HighwaterMirrorTopicStranded
        expr: max by (job, mirror) (highwater_mirror_topics{state="stranded"}) > 0
        labels: { severity: critical }
        annotations:
          summary: "The source of mirror {{ $labels.mirror }} has records that {{ $value }} promoted topics lack."
          description: "`highwater mirror status {{ $labels.mirror }}` names them. Move their last producers, and copy the records. This alert lasts until the mirror is deleted."
      - alert: HighwaterMirrorWaiting
        expr: max by (job, mirror) (highwater_mirror_has_problem) > 0
        for: 5m
        labels: { severity: warning }
        annotations:
          summary: "Mirror {{ $labels.mirror }} cannot reach its source, or cannot follow its topics or groups."
          description: "`highwater mirror status {{ $labels.mirror }}` names the cause."
      - alert: HighwaterMirrorLagging
        expr: max by (job, mirror) (highwater_mirror_lag_seconds) > 60
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "Mirror {{ $labels.mirror }} is {{ $value | humanizeDuration }} behind its source."
          description: "This is expected during a first copy. `highwater mirror status {{ $labels.mirror }}` shows each topic's lag, and the throttle."
      - alert: HighwaterCertificateExpiring
        expr: highwater_tls_certificate_expiry_seconds < 7 * 86400
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "The certificate of {{ $labels.listener }} on {{ $labels.instance }} has less than a week left."
          description: "Replace its files. The node reloads them without a restart."
      - alert: HighwaterCertificateNotReloaded
        expr: highwater_tls_certificate_stale == 1
        for: 10m
        labels: { severity: warning }
        annotations:
          summary: "{{ $labels.instance }} cannot use the new certificate of {{ $labels.listener }}."
          description: "It still serves the old one. Its log has the reason."
