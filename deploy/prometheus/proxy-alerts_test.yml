# Unit tests for proxy-alerts.yml. Run them with `promtool test rules proxy-alerts_test.yml`.
#
# The rules for `ringpost serve` are loaded too, to test that the two sets can share a Prometheus.
rule_files: [proxy-alerts.yml, alerts.yml]
evaluation_interval: 15s

tests:
  - name: Reports a wait that needs an operator, but not a failover.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_awaited_nodes{job="a",instance="n1"}', values: "0x3 1x11 0x8" }
      - { series: 'ringpost_proxy_awaited_nodes{job="failover",instance="n1"}', values: "0x3 1 1 0x18" }
    alert_rule_test:
      - { eval_time: 1m15s, alertname: RingpostProxyKeysWaiting }
      - eval_time: 2m
        alertname: RingpostProxyKeysWaiting
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: Keys on n1 are waiting for a node that does not answer
              description: Run `ringpost status` on that node to see for whom. If their machines are gone for good, run `ringpost remove ADDRESS` there for each.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 4m, alertname: RingpostProxyKeysWaiting }

  - name: Detects an even split, although all nodes report the same ring size, until it heals.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n4"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "4x8 2x15 4x15" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "4x8 2x15 4x15" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "4x8 2x15 4x15" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n4"}', values: "4x8 2x15 4x15" }
    alert_rule_test:
      - { eval_time: 3m, alertname: RingpostProxyRingSplit }
      - eval_time: 5m
        alertname: RingpostProxyRingSplit
        exp_alerts: &split
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: The nodes in a form more than one ring
              description: A key can be open on two instances. Check the network between the nodes, and their --seeds.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 7m, alertname: RingpostProxyRingSplit }

  - name: Detects one node that is cut off from three.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n4"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "4x8 3x31" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "4x8 3x31" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "4x8 3x31" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n4"}', values: "4x8 1x31" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RingpostProxyRingSplit, exp_alerts: *split }

  - name: Detects a node that has lost the others, although they still count it.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "3x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "3x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "3x8 1x31" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RingpostProxyRingSplit, exp_alerts: *split }

  - name: Detects two rings that were started separately.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "_x8 1x32" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "_x8 1x32" }
    alert_rule_test:
      - { eval_time: 3m, alertname: RingpostProxyRingSplit }
      - { eval_time: 5m, alertname: RingpostProxyRingSplit, exp_alerts: *split }

  - name: Does not mistake two jobs for a split ring, or for a --key mismatch.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_key_info{job="a",instance="n1",sources="path:1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="b",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_ring_members{job="b",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_key_info{job="b",instance="n1",sources="path:2"}', values: "1x40" }
    promql_expr_test:
      - expr: count_over_time(ALERTS[10m])
        eval_time: 10m
        exp_samples: []

  # n4 to n6 replace n1 to n3. A node that leaves is scraped before the others, and one that joins
  # after them, so each change briefly shows more nodes in the ring than the others count.
  - name: Does not report a split during a rolling deploy with staggered scrapes.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x8 0 stale" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x12 0 stale" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x16 0 stale" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n4"}', values: "_x9 1x31" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n5"}', values: "_x13 1x27" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n6"}', values: "_x17 1x23" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "3x7 2 2 stale" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "3x7 2 2 3 3 2 2 stale" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "3x7 2 2 3 3 2 2 3 3 2 2 stale" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n4"}', values: "_x9 3 3 3 2 2 3 3 2 2 3x22" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n5"}', values: "_x13 3 3 3 2 2 3x22" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n6"}', values: "_x17 3x23" }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RingpostProxyRingSplit"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Does not report a split when a node crashes, and restarts under the same name.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x8 stale 1x30" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "3x7 2 2 2 3x29" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "3x7 2 2 2 3x29" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "3x8 stale 3x30" }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RingpostProxyRingSplit"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Reports a node that stays unready, but neither a brief start nor a split.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "0x3 1x36" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "0x40" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "1x3 2x36" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "0x3 2x36" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "0x40" }
      - { series: 'ringpost_ready{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_ready{job="a",instance="n2"}', values: "0x3 1x36" }
      - { series: 'ringpost_ready{job="a",instance="n3"}', values: "0x40" }
    alert_rule_test:
      - { eval_time: 45s, alertname: RingpostProxyNotReady }
      - eval_time: 3m
        alertname: RingpostProxyNotReady
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n3 }
            exp_annotations:
              summary: n3 is not ready for clients
              description: The node has not joined a ring, no peer can reach it, or its app is starting or stopping. Its /readyz says why.
              runbook_url: docs/operations/proxy.md#alerts
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RingpostProxyRingSplit"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Reports an app that stays down, but neither a restart nor a split.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n2"}', values: "1x19 0 0 1x18" }
      - { series: 'ringpost_proxy_in_ring{job="a",instance="n3"}', values: "1x3 0x36" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n1"}', values: "3x3 2x15 1 1 2x18" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n2"}', values: "3x3 2x15 1 1 2x18" }
      - { series: 'ringpost_proxy_ring_members{job="a",instance="n3"}', values: "3x3 2x15 1 1 2x18" }
      - { series: 'ringpost_proxy_app_up{job="a",instance="n1"}', values: "1x40" }
      - { series: 'ringpost_proxy_app_up{job="a",instance="n2"}', values: "1x19 0 0 1x18" }
      - { series: 'ringpost_proxy_app_up{job="a",instance="n3"}', values: "1x3 0x36" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyAppDown }
      - eval_time: 5m15s
        alertname: RingpostProxyAppDown
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n3 }
            exp_annotations:
              summary: The app behind n3 is down
              description: It is failing its health checks, and gets no new keys while another app is healthy.
              runbook_url: docs/operations/proxy.md#alerts
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="RingpostProxyRingSplit"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Reports keys that were found on two instances for ten minutes, but not a restart.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_split_keys_total{job="a",instance="n1"}', values: "0x8 4x60" }
      - { series: 'ringpost_proxy_split_keys_total{job="restarts",instance="n1"}', values: "4x8 0x60" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyKeysSplit }
      - eval_time: 3m
        alertname: RingpostProxyKeysSplit
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Keys in a were open on two instances
              description: Two rings have merged. The app's state for those keys may have diverged.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 13m, alertname: RingpostProxyKeysSplit }

  - name: Reports a lasting --key mismatch, but not a quick rollout of a new one.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_key_info{job="a",instance="n1",sources="query:room"}', values: "1x40" }
      - { series: 'ringpost_proxy_key_info{job="a",instance="n2",sources="query:user"}', values: "1x40" }
      - { series: 'ringpost_proxy_key_info{job="rolls",instance="n1",sources="path:1"}', values: "1x12 stale" }
      - { series: 'ringpost_proxy_key_info{job="rolls",instance="n2",sources="path:2"}', values: "_x8 1x32" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RingpostProxyKeyMismatch }
      - eval_time: 3m
        alertname: RingpostProxyKeyMismatch
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: The nodes in a have different --key values
              description: The same request can reach different instances, depending on the node that it arrives at.
              runbook_url: docs/operations/proxy.md#alerts

  - name: Reports sustained 502s, but neither one burst nor a tiny fraction.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_failed_total{job="a",instance="n1"}', values: "0x8 2+2x31" }
      - { series: 'ringpost_proxy_failed_total{job="burst",instance="n1"}', values: "0x8 500x31" }
      - { series: 'ringpost_proxy_failed_total{job="rare",instance="n1"}', values: "0+1x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="a",instance="n1"}', values: "0+100x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="burst",instance="n1"}', values: "0+1000x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="rare",instance="n1"}', values: "0+1000x40" }
    alert_rule_test:
      - { eval_time: 4m, alertname: RingpostProxyBadGateway }
      - eval_time: 8m
        alertname: RingpostProxyBadGateway
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: More than 1% of requests to a are failing with 502
              description: An app or its node is failing before it responds. The nodes log the cause.
              runbook_url: docs/operations/proxy.md#alerts
    promql_expr_test:
      - expr: count_over_time(ALERTS{job!="a",alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Reports sustained 503s, but neither one burst nor a tiny fraction.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_unavailable_total{job="a",instance="n1"}', values: "0x8 2+2x31" }
      - { series: 'ringpost_proxy_unavailable_total{job="burst",instance="n1"}', values: "0x8 500x31" }
      - { series: 'ringpost_proxy_unavailable_total{job="rare",instance="n1"}', values: "0+1x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="a",instance="n1"}', values: "0+100x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="burst",instance="n1"}', values: "0+1000x40" }
      - { series: 'ringpost_proxy_request_seconds_count{job="rare",instance="n1"}', values: "0+1000x40" }
    alert_rule_test:
      - { eval_time: 4m, alertname: RingpostProxyUnavailable }
      - eval_time: 8m
        alertname: RingpostProxyUnavailable
        exp_alerts:
          - exp_labels: { severity: critical, job: a }
            exp_annotations:
              summary: More than 1% of requests to a are failing with 503
              description: An app or its node is unreachable, or a node is full. The nodes log the cause.
              runbook_url: docs/operations/proxy.md#alerts
    promql_expr_test:
      - expr: count_over_time(ALERTS{job!="a",alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Reports keyless upgrades that continue, but not one burst.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_keyless_upgrades_total{job="a",instance="n1"}', values: "0+1x40" }
      - { series: 'ringpost_proxy_keyless_upgrades_total{job="burst",instance="n1"}', values: "0x4 50x35" }
    alert_rule_test:
      - { eval_time: 5m, alertname: RingpostProxyKeylessUpgrades }
      - eval_time: 8m
        alertname: RingpostProxyKeylessUpgrades
        exp_alerts:
          - exp_labels: { severity: warning, job: a }
            exp_annotations:
              summary: Clients of a keep opening WebSockets without a key
              description: Those get 400, or reach any instance if that is allowed. Check that --key matches what the clients send.
              runbook_url: docs/operations/proxy.md#alerts
    promql_expr_test:
      - expr: count_over_time(ALERTS{job!="a",alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: Names the resource that is nearly used up, and ignores a spike.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_utilization{job="a",instance="n1",resource="ports"}', values: "0.85x40" }
      - { series: 'ringpost_proxy_utilization{job="a",instance="n1",resource="files"}', values: "0.75x40" }
      - { series: 'ringpost_proxy_utilization{job="a",instance="n1",resource="connections"}', values: "0.1x10 0.9x3 0.1x25" }
    alert_rule_test:
      - { eval_time: 1m, alertname: RingpostProxyNearlyFull }
      - eval_time: 3m
        alertname: RingpostProxyNearlyFull
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1, resource: ports }
            exp_annotations:
              summary: n1 is using over 80% of its ports
              description: Once they run out, the node responds with 503. Add nodes, or raise the limit.
              runbook_url: docs/operations/proxy.md#alerts

  - name: Reports dropped holds for ten minutes, but not a restart.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_dropped_holds_total{job="a",instance="n1"}', values: "0x8 4x60" }
      - { series: 'ringpost_proxy_dropped_holds_total{job="a",instance="restarts"}', values: "4x8 0x60" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyHoldsDropped }
      - eval_time: 3m
        alertname: RingpostProxyHoldsDropped
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: n1 is forgetting idle keys, because it holds too many
              description: Such a key can start on another instance while this app still has it loaded. Add nodes, or restart this one.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 13m, alertname: RingpostProxyHoldsDropped }

  - name: Reports an app that keeps refusing, but not a burst or a restart.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_handoffs_refused_total{job="a",instance="n1"}', values: "0x3 1+1x28 29x16" }
      - { series: 'ringpost_proxy_handoffs_refused_total{job="a",instance="burst"}', values: "0x3 500x45" }
      - { series: 'ringpost_proxy_handoffs_refused_total{job="a",instance="restarts"}', values: "9x3 0x45" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyHandoffsRefused }
      - { eval_time: 5m45s, alertname: RingpostProxyHandoffsRefused }
      - eval_time: 6m
        alertname: RingpostProxyHandoffsRefused
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: The app behind n1 keeps refusing to let go of keys
              description: If it stops, those keys keep only what it saves on SIGTERM. The node logs what DELETE returned.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 10m30s, alertname: RingpostProxyHandoffsRefused }

  - name: Reports states that keep being declined, but not a burst or a restart.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_handoffs_declined_total{job="a",instance="n1"}', values: "0x3 1+1x28 29x16" }
      - { series: 'ringpost_proxy_handoffs_declined_total{job="a",instance="burst"}', values: "0x3 500x45" }
      - { series: 'ringpost_proxy_handoffs_declined_total{job="a",instance="restarts"}', values: "9x3 0x45" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyHandoffsDeclined }
      - { eval_time: 5m45s, alertname: RingpostProxyHandoffsDeclined }
      - eval_time: 6m
        alertname: RingpostProxyHandoffsDeclined
        exp_alerts:
          - exp_labels: { severity: warning, job: a, instance: n1 }
            exp_annotations:
              summary: Other instances keep declining keys from n1
              description: If it stops, those keys keep only what its app saves on SIGTERM. The node logs why they were declined.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 10m30s, alertname: RingpostProxyHandoffsDeclined }

  - name: Reports a stranded state until an app takes it, but not one that a retry places.
    interval: 15s
    input_series:
      - { series: 'ringpost_proxy_stranded_keys{job="a",instance="n1"}', values: "0x3 1x11 0x8" }
      - { series: 'ringpost_proxy_stranded_keys{job="a",instance="retry"}', values: "0x3 1 1 0x18" }
    alert_rule_test:
      - { eval_time: 1m15s, alertname: RingpostProxyStateStranded }
      - eval_time: 2m
        alertname: RingpostProxyStateStranded
        exp_alerts:
          - exp_labels: { severity: critical, job: a, instance: n1 }
            exp_annotations:
              summary: n1 has a key's state that no app takes
              description: That key is unavailable, and the node moves no others. Do not kill the node, which has the only copy. It logs what PUT returned.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 4m, alertname: RingpostProxyStateStranded }

  - name: Reports a node that stays down, only as a proxy node, and ignores a restart.
    interval: 15s
    input_series:
      - { series: 'up{job="ringpost-proxy",instance="n1"}', values: "1x4 0x35" }
      - { series: 'up{job="ringpost-proxy",instance="n2"}', values: "1x10 0 0 1x27" }
    alert_rule_test:
      - { eval_time: 2m, alertname: RingpostProxyNodeDown }
      - eval_time: 3m
        alertname: RingpostProxyNodeDown
        exp_alerts:
          - exp_labels: { severity: critical, job: ringpost-proxy, instance: n1 }
            exp_annotations:
              summary: n1 cannot be scraped
              description: The node is down, its admin port is unreachable, or Prometheus lacks a valid API key.
              runbook_url: docs/operations/proxy.md#alerts
      - { eval_time: 3m, alertname: RingpostNodeDown }

  - name: Ignores `ringpost serve` nodes that are down or not ready.
    interval: 15s
    input_series:
      - { series: 'up{job="ringpost",instance="n1"}', values: "0x40" }
      - { series: 'ringpost_ready{job="ringpost",instance="n2"}', values: "0x40" }
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname=~"RingpostProxy.*"}[10m])
        eval_time: 10m
        exp_samples: []
