# Unit tests for alerts.yml. Run them with `promtool test rules alerts_test.yml`.
rule_files: [alerts.yml]
evaluation_interval: 15s

tests:
  - name: Detects an even network partition, although all nodes report the same count.
    interval: 15s
    input_series:
      - { series: 'ringpost_members_alive{job="ringpost",instance="n1"}', values: "4x20 2x40" }
      - { series: 'ringpost_members_alive{job="ringpost",instance="n2"}', values: "4x20 2x40" }
      - { series: 'ringpost_members_alive{job="ringpost",instance="n3"}', values: "4x20 2x40" }
      - { series: 'ringpost_members_alive{job="ringpost",instance="n4"}', values: "4x20 2x40" }
      - { series: 'ringpost_members_suspect{job="ringpost",instance="n1"}', values: "0x60" }
      - { series: 'ringpost_members_suspect{job="ringpost",instance="n2"}', values: "0x60" }
      - { series: 'ringpost_members_suspect{job="ringpost",instance="n3"}', values: "0x60" }
      - { series: 'ringpost_members_suspect{job="ringpost",instance="n4"}', values: "0x60" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RingpostViewsDiffer }
      - eval_time: 10m
        alertname: RingpostViewsDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: ringpost }
            exp_annotations:
              summary: Nodes in ringpost disagree about which nodes are alive
              description: The network is partitioned, or some links work in only one direction.
              runbook_url: docs/reference/alerts.md#alert-ringpostviewsdiffer

  - name: Detects a node that sees fewer members, and ignores suspect members.
    interval: 15s
    input_series:
      - { series: 'ringpost_members_alive{job="a",instance="n1"}', values: "2x60" }
      - { series: 'ringpost_members_alive{job="a",instance="n2"}', values: "1x60" }
      - { series: 'ringpost_members_suspect{job="a",instance="n1"}', values: "0x60" }
      - { series: 'ringpost_members_suspect{job="a",instance="n2"}', values: "0x60" }
      - { series: 'ringpost_members_alive{job="b",instance="n1"}', values: "1x60" }
      - { series: 'ringpost_members_alive{job="b",instance="n2"}', values: "1x60" }
      - { series: 'ringpost_members_suspect{job="b",instance="n1"}', values: "1x60" }
      - { series: 'ringpost_members_suspect{job="b",instance="n2"}', values: "1x60" }
    alert_rule_test:
      - eval_time: 10m
        alertname: RingpostViewsDiffer
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: Nodes in a disagree about which nodes are alive
              description: The network is partitioned, or some links work in only one direction.
              runbook_url: docs/reference/alerts.md#alert-ringpostviewsdiffer

  - name: Fires for repeated suspicions, but not for a single crash.
    interval: 15s
    input_series:
      - { series: 'ringpost_suspicions_total{job="flaps",instance="n1"}', values: "0x10 0+0.25x50" }
      - { series: 'ringpost_suspicions_total{job="dies",instance="n1"}', values: "0x10 1x50" }
    alert_rule_test:
      - eval_time: 12m
        alertname: RingpostMembersSuspect
        exp_alerts:
          - exp_labels: { severity: warning, job: flaps }
            exp_annotations:
              summary: Some nodes keep missing their health probes
              description: A node is overloaded or paused, or the network is dropping packets.
              runbook_url: docs/reference/alerts.md#alert-ringpostmemberssuspect
      - { eval_time: 4m, alertname: RingpostMembersSuspect }

  - name: Keeps firing for as long as a key file is invalid.
    interval: 15s
    input_series:
      - { series: 'ringpost_key_files_unusable{job="ringpost",instance="n1"}', values: "0x10 1x200 0x10" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostKeyReloadFailed }
      - eval_time: 45m
        alertname: RingpostKeyReloadFailed
        exp_alerts:
          - exp_labels: { severity: warning, job: ringpost, instance: n1 }
            exp_annotations:
              summary: n1 cannot reload keys or certificates
              description: The node is still using the previous ones, which may expire soon.
              runbook_url: docs/reference/alerts.md#alert-ringpostkeyreloadfailed
      - { eval_time: 55m, alertname: RingpostKeyReloadFailed }

  - name: A provider outage is a delayed warning, and critical for a node without cached keys.
    interval: 15s
    input_series:
      - { series: 'ringpost_key_urls_failing{job="ringpost",instance="n1"}', values: "1x40 0x10" }
      - { series: 'ringpost_key_fetch_errors_total{job="ringpost",instance="n1"}', values: "1+1x40 41x10" }
      - { series: 'ringpost_key_urls_without_keys{job="ringpost",instance="n1"}', values: "1x40 0x10" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostKeyFetchFailing }
      - eval_time: 2m
        alertname: RingpostNoKeys
        exp_alerts:
          - exp_labels: { severity: critical, job: ringpost, instance: n1 }
            exp_annotations:
              summary: n1 has no keys for an identity provider
              description: Users of that provider cannot connect to this node.
              runbook_url: docs/reference/alerts.md#alert-ringpostnokeys
      - eval_time: 8m
        alertname: RingpostKeyFetchFailing
        exp_alerts:
          - exp_labels: { severity: warning, job: ringpost, instance: n1 }
            exp_annotations:
              summary: n1 cannot fetch keys from an identity provider
              description: The node is using cached keys, and rejects tokens signed with newer ones.
              runbook_url: docs/reference/alerts.md#alert-ringpostkeyfetchfailing
      - { eval_time: 11m, alertname: RingpostKeyFetchFailing }
      - { eval_time: 11m, alertname: RingpostNoKeys }

  - name: Fires for stuck webhook events before they are dropped.
    interval: 15s
    input_series:
      - { series: 'ringpost_webhook_queued{job="ringpost",instance="n1"}', values: "0x20 5x40" }
      - { series: 'ringpost_webhook_sent_total{job="ringpost",instance="n1"}', values: "0+1x20 20x40" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RingpostWebhooksStuck }
      - eval_time: 11m
        alertname: RingpostWebhooksStuck
        exp_alerts:
          - exp_labels: { severity: warning, job: ringpost, instance: n1 }
            exp_annotations:
              summary: The webhook receiver is not accepting events from n1 (5 queued)
              description: Events will be dropped if they wait too long or the queue overflows.
              runbook_url: docs/reference/alerts.md#alert-ringpostwebhooksstuck

  - name: Fires immediately on a single disk error.
    interval: 15s
    input_series:
      - { series: 'ringpost_disk_errors_total{job="ringpost",instance="n1"}', values: "0x20 1x80" }
    alert_rule_test:
      - { eval_time: 4m, alertname: RingpostDiskErrors }
      - eval_time: 6m
        alertname: RingpostDiskErrors
        exp_alerts:
          - exp_labels: { severity: critical, job: ringpost, instance: n1 }
            exp_annotations:
              summary: n1 cannot use its data directory
              description: >-
                The disk is full, failing or corrupted. The node stores nothing until it can write
                again.
              runbook_url: docs/reference/alerts.md#alert-ringpostdiskerrors
      - { eval_time: 20m, alertname: RingpostDiskErrors }

  - name: Fires when a receiver or database lags or fails, but not for a short lag.
    interval: 15s
    input_series:
      - { series: 'ringpost_feed_lag_seconds{job="ringpost",instance="n1"}', values: "30x20 90x40" }
      - { series: 'ringpost_archive_lag_seconds{job="ringpost",instance="n1"}', values: "30x20 90x40" }
      - { series: 'ringpost_postgres_outbox_lag_seconds{job="ringpost",instance="n1"}', values: "30x20 90x40" }
      - { series: 'ringpost_feed_dropped_total{job="ringpost",instance="n1"}', values: "0x20 1+1x40" }
      - { series: 'ringpost_postgres_errors_total{job="ringpost",instance="n1"}', values: "0x20 1+1x40" }
      - { series: 'ringpost_postgres_outbox_failed_total{job="ringpost",instance="n1"}', values: "0x20 1+1x40" }
    alert_rule_test:
      - { eval_time: 6m, alertname: RingpostFeedLags }
      - { eval_time: 6m, alertname: RingpostArchiveLags }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname) (ALERTS{alertstate="firing",instance="n1"})
        exp_samples:
          - { labels: '{alertname="RingpostFeedLags"}', value: 1 }
          - { labels: '{alertname="RingpostArchiveLags"}', value: 1 }
          - { labels: '{alertname="RingpostFeedGap"}', value: 1 }
          - { labels: '{alertname="RingpostPostgresFailing"}', value: 1 }
          - { labels: '{alertname="RingpostOutboxLags"}', value: 1 }
          - { labels: '{alertname="RingpostOutboxFailed"}', value: 1 }

  - name: Fires when conversations cannot be loaded or lose data.
    interval: 15s
    input_series:
      - { series: 'ringpost_archive_partitions_behind{job="ringpost",instance="n1"}', values: "0x20 7x40" }
      - { series: 'ringpost_activations_failed_total{job="ringpost",instance="n1"}', values: "0x20 1+1x40" }
      - { series: 'ringpost_conversation_messages_dropped_total{job="ringpost",instance="n1"}', values: "0x20 1+1x40" }
    alert_rule_test:
      - { eval_time: 6m, alertname: RingpostArchiveLostWrites }
      - { eval_time: 6m, alertname: RingpostActivationsFailing }
    promql_expr_test:
      - eval_time: 10m
        expr: count by (alertname) (ALERTS{alertstate="firing",instance="n1"})
        exp_samples:
          - { labels: '{alertname="RingpostArchiveLostWrites"}', value: 1 }
          - { labels: '{alertname="RingpostActivationsFailing"}', value: 1 }
          - { labels: '{alertname="RingpostHistoryDropped"}', value: 1 }

  - name: Warns well before a node or a quota is full.
    interval: 15s
    input_series:
      - { series: 'ringpost_inbox_limit_bytes{job="ringpost",instance="n1"}', values: "100x60" }
      - { series: 'ringpost_pinned_bytes{job="ringpost",instance="n1"}', values: "60x20 75x20 90x20" }
      - { series: 'ringpost_users_near_quota{job="ringpost",instance="n1"}', values: "0x20 1x20 0x20" }
    alert_rule_test:
      - { eval_time: 4m, alertname: RingpostStorageFilling }
    promql_expr_test:
      - eval_time: 4m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples: []
      - eval_time: 8m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="RingpostStorageFilling"}', value: 1 }
          - { labels: '{alertname="RingpostQuotaFilling"}', value: 1 }
      - eval_time: 14m
        expr: count by (alertname) (ALERTS{alertstate="firing"})
        exp_samples:
          - { labels: '{alertname="RingpostStorageFilling"}', value: 1 }
          - { labels: '{alertname="RingpostStorageFull"}', value: 1 }

  - name: The slow delivery summary includes the path and the latency.
    interval: 15s
    input_series:
      - { series: 'ringpost_delivery_seconds_bucket{job="ringpost",instance="n1",path="hop",le="1"}', values: "0+50x80" }
      - { series: 'ringpost_delivery_seconds_bucket{job="ringpost",instance="n1",path="hop",le="+Inf"}', values: "0+100x80" }
    alert_rule_test:
      - eval_time: 15m
        alertname: RingpostDeliverySlow
        exp_alerts:
          - exp_labels: { severity: warning, job: ringpost, path: hop }
            exp_annotations:
              summary: "Messages between nodes are slow: p99 latency is over 1s"
              description: >-
                The nodes or the network between them are overloaded, or a replica is slow.
              runbook_url: docs/reference/alerts.md#alert-ringpostdeliveryslow

  - name: Incidents fire only if they persist.
    interval: 15s
    input_series:
      - { series: 'ringpost_cluster_conflicts{job="ringpost",instance="n1"}', values: "1x20 0x20" }
      - { series: 'ringpost_awaits_bootstrap{job="ringpost",instance="n1"}', values: "1x20 0x20" }
      - { series: 'ringpost_missing_directories{job="ringpost",instance="n1"}', values: "1x20 0x20" }
      - { series: 'ringpost_disk_failed{job="ringpost",instance="n1"}', values: "1x20 0x20" }
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 45s
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 3m
        exp_samples:
          - { labels: '{alertname="RingpostClusterConflict"}', value: 1 }
          - { labels: '{alertname="RingpostBootstrapWaiting"}', value: 1 }
          - { labels: '{alertname="RingpostDirectoryMissing"}', value: 1 }
          - { labels: '{alertname="RingpostDiskFailed"}', value: 1 }
      - expr: count by (alertname) (ALERTS{alertstate="firing"})
        eval_time: 6m
        exp_samples: []
    alert_rule_test:
      # A conflict with a node that later joins clears after 30 s.
      - { eval_time: 30s, alertname: RingpostClusterConflict, exp_alerts: [] }
