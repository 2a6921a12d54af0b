# Prometheus alerting rules for a Ringpost cluster.
#
# The rules expect a scrape job named "ringpost" that targets every node's admin port. To monitor
# several clusters, add a label that identifies the cluster and include it in the `by` clauses.
# Each `runbook_url` explains how to respond. To test the rules, run
# `promtool test rules alerts_test.yml`.
#
# Generated from src/serve/common/metrics/alerts/rules.rs by `just generate`. Adapt your own copy as needed.
groups:
  - name: ringpost-cluster
    rules:
      - alert: RingpostNodeDown
        expr: up{job="ringpost"} == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot be scraped"
          description: "The node is down, its admin port is unreachable, or Prometheus lacks a valid API key."
          runbook_url: docs/reference/alerts.md#alert-ringpostnodedown

      - alert: RingpostNotReady
        expr: ringpost_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready for clients"
          description: "The node is draining, has not found its cluster, is isolated from it, or is still taking over partitions."
          runbook_url: docs/reference/alerts.md#alert-ringpostnotready

      - alert: RingpostNoQuorum
        expr: ringpost_has_quorum == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot reach a quorum of voters"
          description: "The node cannot store messages until enough voters return or are removed."
          runbook_url: docs/reference/alerts.md#alert-ringpostnoquorum

      - alert: RingpostPartitionsUnavailable
        expr: ringpost_partitions_unavailable > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions are unavailable for {{ $labels.instance }}"
          description: "Requests for their stored messages fail until a node with an in-sync replica returns or is removed."
          runbook_url: docs/reference/alerts.md#alert-ringpostpartitionsunavailable

      - alert: RingpostViewsDiffer
        expr: max by (job) (ringpost_members_alive) != min by (job) (ringpost_members_alive) or min by (job) (ringpost_members_alive + ringpost_members_suspect) < count by (job) (ringpost_members_alive)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "Nodes in {{ $labels.job }} disagree about which nodes are alive"
          description: "The network is partitioned, or some links work in only one direction."
          runbook_url: docs/reference/alerts.md#alert-ringpostviewsdiffer

      - alert: RingpostClusterConflict
        expr: ringpost_cluster_conflicts > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is rejecting a peer because of a cluster conflict"
          description: "The peer has a different cluster ID or a diverged history, or one of the two nodes was forced out."
          runbook_url: docs/reference/alerts.md#alert-ringpostclusterconflict

      - alert: RingpostBootstrapWaiting
        expr: ringpost_awaits_bootstrap > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is waiting for other nodes before the first bootstrap"
          description: "The node cannot store messages until its seeds and --min-members nodes are running."
          runbook_url: docs/reference/alerts.md#alert-ringpostbootstrapwaiting

      - alert: RingpostDirectoryMissing
        expr: ringpost_missing_directories > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} reports a missing data directory"
          description: "A node restarted on an empty or stale directory, and the cluster needs the original."
          runbook_url: docs/reference/alerts.md#alert-ringpostdirectorymissing

      - alert: RingpostMembersSuspect
        expr: sum by (job) (increase(ringpost_suspicions_total[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Some nodes keep missing their health probes"
          description: "A node is overloaded or paused, or the network is dropping packets."
          runbook_url: docs/reference/alerts.md#alert-ringpostmemberssuspect

      - alert: RingpostLinkDown
        expr: ringpost_links_connected < ringpost_members_alive + ringpost_members_suspect - 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no link to another live node"
          description: "Gossip still reaches the peer, but the connection for messages is failing, both directly and through relays."
          runbook_url: docs/reference/alerts.md#alert-ringpostlinkdown

      - alert: RingpostUnderReplicated
        expr: ringpost_streams_under_replicated > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} inboxes and rooms on {{ $labels.instance }} are under-replicated"
          description: "If the node fails now, accepted messages may be lost."
          runbook_url: docs/reference/alerts.md#alert-ringpostunderreplicated

      - alert: RingpostPeersRejected
        expr: increase(ringpost_peers_rejected_total[5m]) + increase(ringpost_peer_tls_errors_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is rejecting peer connections"
          description: "The caller has a mismatched cluster name, secret or certificate, or is not a Ringpost node."
          runbook_url: docs/reference/alerts.md#alert-ringpostpeersrejected

      - alert: RingpostVersionsDiffer
        expr: count by (job) (count by (job, version) (ringpost_build_info)) > 1
        for: 60m
        labels:
          severity: info
        annotations:
          summary: "Nodes in {{ $labels.job }} are running different versions"
          description: "An upgrade has not been completed."
          runbook_url: docs/reference/alerts.md#alert-ringpostversionsdiffer

  - name: ringpost-messages
    rules:
      - alert: RingpostMessagesFail
        expr: sum by (job) (rate(ringpost_unreachable_total[5m]) + rate(ringpost_unknown_total[5m])) > 0.01 * sum by (job) (rate(ringpost_receipt_seconds_count[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 1% of messages on {{ $labels.job }} are failing as unreachable or unknown"
          description: "Senders are receiving errors because their messages were not, or may not have been, delivered."
          runbook_url: docs/reference/alerts.md#alert-ringpostmessagesfail

      - alert: RingpostDeliverySlow
        expr: histogram_quantile(0.99, sum by (job, path, le) (rate(ringpost_delivery_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages {{ if eq $labels.path `local` }}within a node{{ end }}{{ if eq $labels.path `hop` }}between nodes{{ end }}{{ if eq $labels.path `guest` }}to clients on other nodes{{ end }} are slow: p99 latency is over {{ $value | humanizeDuration }}"
          description: "The nodes or the network between them are overloaded, or a replica is slow."
          runbook_url: docs/reference/alerts.md#alert-ringpostdeliveryslow

      - alert: RingpostInboxesFull
        expr: sum by (job) (increase(ringpost_messages_inbox_full_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages are being rejected because inboxes are full"
          description: "Users are offline, or their clients are not acknowledging messages."
          runbook_url: docs/reference/alerts.md#alert-ringpostinboxesfull

      - alert: RingpostWebhooksDropped
        expr: increase(ringpost_webhook_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has dropped webhook events"
          description: "The webhook receiver is rejecting them, or was unreachable for too long."
          runbook_url: docs/reference/alerts.md#alert-ringpostwebhooksdropped

      - alert: RingpostWebhooksStuck
        expr: ringpost_webhook_queued > 0 and rate(ringpost_webhook_sent_total[2m]) == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "The webhook receiver is not accepting events from {{ $labels.instance }} ({{ $value }} queued)"
          description: "Events will be dropped if they wait too long or the queue overflows."
          runbook_url: docs/reference/alerts.md#alert-ringpostwebhooksstuck

  - name: ringpost-node
    rules:
      - alert: RingpostStorageFilling
        expr: ringpost_pinned_bytes > 0.7 * ringpost_inbox_limit_bytes
        labels:
          severity: warning
        annotations:
          summary: "Over 70% of the memory for messages on {{ $labels.instance }} cannot be evicted"
          description: "At 90%, the node rejects new messages. Set --archive or a retention, or add memory."
          runbook_url: docs/reference/alerts.md#alert-ringpoststoragefilling

      - alert: RingpostStorageFull
        expr: ringpost_pinned_bytes > 0.88 * ringpost_inbox_limit_bytes
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no memory left for messages"
          description: "It keeps what it has, and rejects new messages. Set --archive or a retention, or add memory."
          runbook_url: docs/reference/alerts.md#alert-ringpoststoragefull

      - alert: RingpostQuotaFilling
        expr: ringpost_users_near_quota > 0
        labels:
          severity: warning
        annotations:
          summary: "Users have filled over 70% of their memory quota on {{ $labels.instance }}"
          description: "At 100%, their messages are rejected. Set --archive or a retention, or add memory."
          runbook_url: docs/reference/alerts.md#alert-ringpostquotafilling

      - alert: RingpostOverConnectionLimit
        expr: increase(ringpost_connections_over_limit_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has reached --max-connections and is rejecting clients"
          description: "Add nodes, or raise --max-connections if there is enough memory."
          runbook_url: docs/reference/alerts.md#alert-ringpostoverconnectionlimit

      - alert: RingpostOverloaded
        expr: increase(ringpost_requests_shed_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is shedding requests because the cluster is overloaded"
          description: "Add nodes or CPUs, or look for a slow disk. The node's log identifies the slow owner."
          runbook_url: docs/reference/alerts.md#alert-ringpostoverloaded

      - alert: RingpostKeyReloadFailed
        expr: ringpost_key_files_unusable > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot reload keys or certificates"
          description: "The node is still using the previous ones, which may expire soon."
          runbook_url: docs/reference/alerts.md#alert-ringpostkeyreloadfailed

      - alert: RingpostKeyFetchFailing
        expr: ringpost_key_urls_failing > 0 and increase(ringpost_key_fetch_errors_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot fetch keys from an identity provider"
          description: "The node is using cached keys, and rejects tokens signed with newer ones."
          runbook_url: docs/reference/alerts.md#alert-ringpostkeyfetchfailing

      - alert: RingpostNoKeys
        expr: ringpost_key_urls_without_keys > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no keys for an identity provider"
          description: "Users of that provider cannot connect to this node."
          runbook_url: docs/reference/alerts.md#alert-ringpostnokeys

      - alert: RingpostHandlerPanics
        expr: increase(ringpost_handler_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The application's handler panicked on {{ $labels.instance }}"
          description: "Each panic closes the affected session."
          runbook_url: docs/reference/alerts.md#alert-ringposthandlerpanics

      - alert: RingpostFileDescriptors
        expr: process_open_fds{job="ringpost"} > 0.8 * process_max_fds{job="ringpost"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} is using over 80% of its file descriptors"
          description: "Once they run out, the node cannot accept connections."
          runbook_url: docs/reference/alerts.md#alert-ringpostfiledescriptors

      - alert: RingpostAcceptErrors
        expr: increase(ringpost_accept_errors_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot accept connections"
          description: "The node has most likely reached its open file limit."
          runbook_url: docs/reference/alerts.md#alert-ringpostaccepterrors

      - alert: RingpostDiskFailed
        expr: ringpost_disk_failed > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk on {{ $labels.instance }} is full, hung or failing"
          description: "The node cannot persist messages, and does not vote while it cannot write its Raft log."
          runbook_url: docs/reference/alerts.md#alert-ringpostdiskfailed

      - alert: RingpostDiskErrors
        expr: increase(ringpost_disk_errors_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use its data directory"
          description: "The disk is full, failing or corrupted. The node stores nothing until it can write again."
          runbook_url: docs/reference/alerts.md#alert-ringpostdiskerrors

      - alert: RingpostNetworkStalled
        expr: increase(ringpost_network_stalls_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The network threads on {{ $labels.instance }} stalled"
          description: "Other nodes served its users in the meantime."
          runbook_url: docs/reference/alerts.md#alert-ringpostnetworkstalled

      - alert: RingpostConnectionPanics
        expr: increase(ringpost_connection_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A panic ended a connection on {{ $labels.instance }}"
          description: "This is a bug in Ringpost. The node keeps running."
          runbook_url: docs/reference/alerts.md#alert-ringpostconnectionpanics

      - alert: RingpostLogLinesDropped
        expr: increase(ringpost_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is dropping log lines"
          description: "The node's standard error is closed or is being read too slowly."
          runbook_url: docs/reference/alerts.md#alert-ringpostloglinesdropped

      - alert: RingpostBackendUnresponsive
        expr: increase(ringpost_callbacks_failed_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The backend at --access-url is not responding to {{ $labels.instance }}"
          description: "Client requests that depend on a callback are failing."
          runbook_url: docs/reference/alerts.md#alert-ringpostbackendunresponsive

      - alert: RingpostRoomMessagesDropped
        expr: increase(ringpost_room_messages_dropped_total[2m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is dropping transient room messages"
          description: "A room is receiving messages faster than this node can fan them out."
          runbook_url: docs/reference/alerts.md#alert-ringpostroommessagesdropped

      - alert: RingpostPostgresFailing
        expr: increase(ringpost_postgres_errors_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "PostgreSQL operations are failing on {{ $labels.instance }}"
          description: "The database is unreachable, slow or full. The archive and the outbox may fall behind."
          runbook_url: docs/reference/alerts.md#alert-ringpostpostgresfailing

      - alert: RingpostFeedLags
        expr: ringpost_feed_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The webhook is behind: an event on {{ $labels.instance }} has waited {{ $value | humanizeDuration }}"
          description: "The receiver is unreachable or too slow. Once the backlog reaches --max-feed-quota, events from the busiest senders are dropped."
          runbook_url: docs/reference/alerts.md#alert-ringpostfeedlags

      - alert: RingpostArchiveLags
        expr: ringpost_archive_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The archive is behind: an event on {{ $labels.instance }} has waited {{ $value | humanizeDuration }}"
          description: "The database is unreachable or too slow. As the backlog nears --max-feed-quota, stored messages are rejected, starting with the busiest senders."
          runbook_url: docs/reference/alerts.md#alert-ringpostarchivelags

      - alert: RingpostArchiveLostWrites
        expr: ringpost_archive_partitions_behind > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The archive has lost writes of {{ $value }} partitions, as seen by {{ $labels.instance }}"
          description: "The database was rolled back. Passive conversations in these partitions are unavailable until the right database returns or an operator accepts the loss."
          runbook_url: docs/reference/alerts.md#alert-ringpostarchivelostwrites

      - alert: RingpostActivationsFailing
        expr: increase(ringpost_activations_failed_total[2m]) > 0
        for: 3m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot load passive conversations"
          description: "The database is unreachable or too slow, or the node is out of memory. Requests to these conversations are failing."
          runbook_url: docs/reference/alerts.md#alert-ringpostactivationsfailing

      - alert: RingpostHistoryDropped
        expr: increase(ringpost_conversation_messages_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Conversations on {{ $labels.instance }} are losing their oldest messages"
          description: "They have reached an age or size limit that you have set, and there is no archive."
          runbook_url: docs/reference/alerts.md#alert-ringposthistorydropped

      - alert: RingpostFeedGap
        expr: increase(ringpost_feed_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has dropped events from the event feed"
          description: "The webhook or the archive will never receive these events."
          runbook_url: docs/reference/alerts.md#alert-ringpostfeedgap

      - alert: RingpostOutboxLags
        expr: ringpost_postgres_outbox_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The outbox is behind: a message has waited {{ $value | humanizeDuration }}"
          description: "A recipient's inbox is full, or the backend is inserting rows faster than they can be sent."
          runbook_url: docs/reference/alerts.md#alert-ringpostoutboxlags

      - alert: RingpostOutboxFailed
        expr: increase(ringpost_postgres_outbox_failed_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "Outbox messages have failed permanently on {{ $labels.instance }}"
          description: "The messages can never be sent. The table of failed messages lists them with the reasons."
          runbook_url: docs/reference/alerts.md#alert-ringpostoutboxfailed

      # Set the expected number of nodes, and then uncomment this rule.
      # - alert: RingpostTooFewNodes
      #   expr: max by (job) (ringpost_members_alive) < 3
      #   for: 5m
      #   labels:
      #     severity: warning
      #   annotations:
      #     summary: "{{ $labels.job }} has only {{ $value }} nodes"
      #     description: "A node is down or unreachable, or was never restarted."
      #     runbook_url: docs/reference/alerts.md#alert-ringposttoofewnodes
