# Prometheus alerting rules for `ringpost proxy`.
#
# The rules expect a scrape job named "ringpost-proxy" that targets every node's admin port at least
# every 30 seconds. They treat a job as one ring. To monitor several, give each its own job whose
# name starts with "ringpost-proxy". To test the rules, run
# `promtool test rules proxy-alerts_test.yml`.
groups:
  - name: ringpost-proxy-ring
    rules:
      # A wait that a majority can end is over after 15 s. With a longer --failover, raise `for`.
      - alert: RingpostProxyKeysWaiting
        expr: ringpost_proxy_awaited_nodes > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "Keys on {{ $labels.instance }} are waiting for a node that does not answer"
          description: "Run `ringpost status` on that node to see for whom. If their machines are gone for good, run `ringpost remove ADDRESS` there for each."
          runbook_url: docs/operations/proxy.md#alerts

      # Every node in the ring should count all the others. Comparing the nodes' ring sizes would
      # miss an even split, so this compares the number of nodes that were in the ring for the whole
      # last minute with the largest ring that each of them saw in that minute. The window hides the
      # disagreement between staggered scrapes during a deploy.
      - alert: RingpostProxyRingSplit
        expr: |
          count by (job) (
            min_over_time(ringpost_proxy_in_ring[1m]) == 1
            and ringpost_proxy_in_ring and ringpost_proxy_in_ring offset 1m
          )
          > min by (job) (
            max_over_time(ringpost_proxy_ring_members[1m])
            and min_over_time(ringpost_proxy_in_ring[1m]) == 1
            and ringpost_proxy_in_ring and ringpost_proxy_in_ring offset 1m
          )
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The nodes in {{ $labels.job }} form more than one ring"
          description: "A key can be open on two instances. Check the network between the nodes, and their --seeds."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyKeysSplit
        expr: sum by (job) (increase(ringpost_proxy_split_keys_total[10m])) > 0
        labels:
          severity: warning
        annotations:
          summary: "Keys in {{ $labels.job }} were open on two instances"
          description: "Two rings have merged. The app's state for those keys may have diverged."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyKeyMismatch
        expr: count by (job) (count by (job, sources) (ringpost_proxy_key_info)) > 1
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The nodes in {{ $labels.job }} have different --key values"
          description: "The same request can reach different instances, depending on the node that it arrives at."
          runbook_url: docs/operations/proxy.md#alerts

  # In this group, `for` is longer than the window, so that a single burst does not fire.
  - name: ringpost-proxy-requests
    rules:
      - alert: RingpostProxyBadGateway
        expr: |
          sum by (job) (rate(ringpost_proxy_failed_total[2m]))
          > 0.01 * sum by (job) (rate(ringpost_proxy_request_seconds_count[2m]))
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of requests to {{ $labels.job }} are failing with 502"
          description: "An app or its node is failing before it responds. The nodes log the cause."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyUnavailable
        expr: |
          sum by (job) (rate(ringpost_proxy_unavailable_total[2m]))
          > 0.01 * sum by (job) (rate(ringpost_proxy_request_seconds_count[2m]))
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of requests to {{ $labels.job }} are failing with 503"
          description: "An app or its node is unreachable, or a node is full. The nodes log the cause."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyKeylessUpgrades
        expr: sum by (job) (rate(ringpost_proxy_keyless_upgrades_total[5m])) > 0
        for: 6m
        labels:
          severity: warning
        annotations:
          summary: "Clients of {{ $labels.job }} keep opening WebSockets without a key"
          description: "Those get 400, or reach any instance if that is allowed. Check that --key matches what the clients send."
          runbook_url: docs/operations/proxy.md#alerts

  # These need --handoff-path. A node tries a key again every 10 s, so a lasting problem keeps its
  # counter rising. `for` is longer than the window, so that a single burst does not fire.
  - name: ringpost-proxy-handoffs
    rules:
      - alert: RingpostProxyHandoffsRefused
        expr: rate(ringpost_proxy_handoffs_refused_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The app behind {{ $labels.instance }} keeps refusing to let go of keys"
          description: "If it stops, those keys keep only what it saves on SIGTERM. The node logs what DELETE returned."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyHandoffsDeclined
        expr: rate(ringpost_proxy_handoffs_declined_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Other instances keep declining keys from {{ $labels.instance }}"
          description: "If it stops, those keys keep only what its app saves on SIGTERM. The node logs why they were declined."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyStateStranded
        expr: ringpost_proxy_stranded_keys > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has a key's state that no app takes"
          description: "That key is unavailable, and the node moves no others. Do not kill the node, which has the only copy. It logs what PUT returned."
          runbook_url: docs/operations/proxy.md#alerts

  - name: ringpost-proxy-node
    rules:
      - alert: RingpostProxyAppDown
        expr: ringpost_proxy_app_up == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The app behind {{ $labels.instance }} is down"
          description: "It is failing its health checks, and gets no new keys while another app is healthy."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyNearlyFull
        expr: ringpost_proxy_utilization > 0.8
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is using over 80% of its {{ $labels.resource }}"
          description: "Once they run out, the node responds with 503. Add nodes, or raise the limit."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyHoldsDropped
        expr: increase(ringpost_proxy_dropped_holds_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is forgetting idle keys, because it holds too many"
          description: "Such a key can start on another instance while this app still has it loaded. Add nodes, or restart this one."
          runbook_url: docs/operations/proxy.md#alerts

      # `ringpost serve` exports `ringpost_ready` too. The second metric selects proxy nodes.
      - alert: RingpostProxyNotReady
        expr: ringpost_ready == 0 and ringpost_proxy_in_ring
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready for clients"
          description: "The node has not joined a ring, no peer can reach it, or its app is starting or stopping. Its /readyz says why."
          runbook_url: docs/operations/proxy.md#alerts

      - alert: RingpostProxyNodeDown
        expr: up{job=~"ringpost-proxy.*"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The node is down, its admin port is unreachable, or Prometheus lacks a valid API key."
          runbook_url: docs/operations/proxy.md#alerts
