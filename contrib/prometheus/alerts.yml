# Alerts for a Ringpost cluster. Prometheus needs one job named "ringpost", with the admin address of every node as a
# target. For several clusters, give each a label and add that label to the `by` clauses. docs/alerts.md describes
# how to react to each alert. Tests: `promtool test rules alerts_test.yml`.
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
          description: "The node is down, or its admin address is not reachable."
          runbook_url: docs/alerts.md#alert-ringpostnodedown

      - alert: RingpostNotReady
        expr: ringpost_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready for clients"
          description: "It has not found its cluster, is cut off, has not taken over the users that it owns, or drains."
          runbook_url: docs/alerts.md#alert-ringpostnotready

      - alert: RingpostNoMajority
        expr: ringpost_has_majority == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no majority of the voters"
          description: "It stores nothing until enough voters are back or removed."
          runbook_url: docs/alerts.md#alert-ringpostnomajority

      - alert: RingpostPartitionsUnavailable
        expr: ringpost_partitions_unavailable > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions are unavailable for {{ $labels.instance }}"
          description: "Their stored messages wait until a node with an in-sync copy is back or removed."
          runbook_url: docs/alerts.md#alert-ringpostpartitionsunavailable

      - alert: RingpostViewsDiffer
        # The second condition detects a split into equal parts, where all nodes report the same number.
        expr: |
          max by (job) (ringpost_members_alive) != min by (job) (ringpost_members_alive)
            or min by (job) (ringpost_members_alive + ringpost_members_suspect) < count by (job) (ringpost_members_alive)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The nodes of {{ $labels.job }} do not agree about which nodes are alive"
          description: "A network partition, or nodes that cannot reach each other in one direction."
          runbook_url: docs/alerts.md#alert-ringpostviewsdiffer

      # Set the expected number of nodes, and remove the comment signs.
      # - alert: RingpostTooFewNodes
      #   expr: max by (job) (ringpost_members_alive) < 3
      #   for: 5m
      #   labels:
      #     severity: warning
      #   annotations:
      #     summary: "{{ $labels.job }} has {{ $value }} nodes"
      #     description: "A node is down, cannot be reached, or was not started again."
      #     runbook_url: docs/alerts.md#alert-ringposttoofewnodes

      - alert: RingpostMembersSuspect
        expr: sum by (job) (increase(ringpost_suspicions_total[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Members of {{ $labels.job }} are suspected again and again"
          description: "Probes are lost or late: an overloaded node or a bad network."
          runbook_url: docs/alerts.md#alert-ringpostmemberssuspect

      - alert: RingpostLinkDown
        expr: ringpost_links_connected < ringpost_members_alive + ringpost_members_suspect - 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has no link to some live member"
          description: "Gossip reaches the member, but the connection for messages fails, also through other nodes."
          runbook_url: docs/alerts.md#alert-ringpostlinkdown

      - alert: RingpostLinkRelayed
        expr: ringpost_links_relayed > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reaches some member only through a third node"
          description: "Messages arrive, but the direct connection between two nodes fails."
          runbook_url: docs/alerts.md#alert-ringpostlinkrelayed

      - alert: RingpostUnderReplicated
        expr: ringpost_streams_under_replicated > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} streams of {{ $labels.instance }} wait for a copy"
          description: "If the node dies now, accepted messages may be lost."
          runbook_url: docs/alerts.md#alert-ringpostunderreplicated

      - alert: RingpostHoldersPassedOver
        expr: increase(ringpost_holders_passed_over_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} replaces a node that did not acknowledge copies"
          description: "The node is alive, but does not store copies in time."
          runbook_url: docs/alerts.md#alert-ringpostholderspassedover

      - alert: RingpostPeersRefused
        expr: increase(ringpost_peers_refused_total[5m]) + increase(ringpost_peer_tls_errors_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses connections of peers"
          description: "Another cluster name or secret, a certificate that does not match, or a stranger at the peer address."
          runbook_url: docs/alerts.md#alert-ringpostpeersrefused

      - alert: RingpostVersionsDiffer
        expr: count by (job) (count by (job, version) (ringpost_build_info)) > 1
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "The nodes of {{ $labels.job }} run different versions"
          description: "An upgrade was not finished."
          runbook_url: docs/alerts.md#alert-ringpostversionsdiffer

  - name: ringpost-messages
    rules:
      - alert: RingpostMessagesFail
        expr: |
          sum by (job) (rate(ringpost_unreachable_total[5m]) + rate(ringpost_unknown_total[5m]))
            > 0.01 * sum by (job) (rate(ringpost_receipt_seconds_count[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "More than 1 % of the messages of {{ $labels.job }} end as unreachable or unknown"
          description: "Senders get errors: their messages did not arrive, or may not have arrived."
          runbook_url: docs/alerts.md#alert-ringpostmessagesfail

      - alert: RingpostDeliverySlow
        expr: |
          histogram_quantile(0.99, sum by (job, path, le) (rate(ringpost_delivery_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "1 % of deliveries by path {{ $labels.path }} take {{ $value | humanizeDuration }} or more"
          description: "Nodes or the network between them are overloaded, or a node that stores copies is slow."
          runbook_url: docs/alerts.md#alert-ringpostdeliveryslow

      - alert: RingpostReplicationSlow
        expr: |
          histogram_quantile(0.99, sum by (job, instance, le) (rate(ringpost_replication_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "1 % of the copies of {{ $labels.instance }} take {{ $value | humanizeDuration }} or more"
          description: "Every stored message waits for its copies, so receipts are slow, too."
          runbook_url: docs/alerts.md#alert-ringpostreplicationslow

      - alert: RingpostPeerQueueFull
        expr: increase(ringpost_peer_queue_full_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The queue of {{ $labels.instance }} to a peer is full"
          description: "Further messages are refused or wait. The other node, or the network to it, is too slow."
          runbook_url: docs/alerts.md#alert-ringpostpeerqueuefull

      - alert: RingpostInboxesFull
        expr: sum by (job) (rate(ringpost_messages_inbox_full_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages are refused because their recipients' inboxes are full"
          description: "Users are away, or their clients do not acknowledge messages."
          runbook_url: docs/alerts.md#alert-ringpostinboxesfull

      - alert: RingpostMessagesExpire
        expr: sum by (job) (increase(ringpost_expired_total[30m])) > 0
        for: 1h
        labels:
          severity: info
        annotations:
          summary: "Stored messages are dropped because they are too old"
          description: "Nobody acknowledged them within --inbox-age."
          runbook_url: docs/alerts.md#alert-ringpostmessagesexpire

      - alert: RingpostWebhooksDropped
        expr: increase(ringpost_webhook_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has dropped webhook events"
          description: "The receiver refuses them, or was away for too long."
          runbook_url: docs/alerts.md#alert-ringpostwebhooksdropped

      - alert: RingpostWebhooksStuck
        expr: ringpost_webhook_queued > 0 and rate(ringpost_webhook_sent_total[2m]) == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $value }} webhook events of {{ $labels.instance }} wait for their receiver"
          description: "The receiver accepts none. Events are dropped when they are too old or too many."
          runbook_url: docs/alerts.md#alert-ringpostwebhooksstuck

  - name: ringpost-node
    rules:
      - alert: RingpostOverConnectionLimit
        expr: increase(ringpost_connections_over_limit_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses clients: it has --max-connections already"
          description: "Add nodes, or raise --max-connections if there is memory for more."
          runbook_url: docs/alerts.md#alert-ringpostoverconnectionlimit

      - alert: RingpostOverloaded
        expr: increase(ringpost_requests_shed_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses requests: the cluster has more work than it can do"
          description: "Add nodes or processors, or look for a slow disk. The node's log names the owner for which messages wait."
          runbook_url: docs/alerts.md#alert-ringpostoverloaded

      - alert: RingpostSlowReaders
        expr: rate(ringpost_slow_readers_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} closes sessions that read too slowly"
          description: "Clients, or their networks, are too slow for what they get."
          runbook_url: docs/alerts.md#alert-ringpostslowreaders

      - alert: RingpostManyUnauthorized
        expr: rate(ringpost_unauthorized_total[5m]) > 0.2 * rate(ringpost_connections_total[5m]) and rate(ringpost_unauthorized_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses many tokens"
          description: "Keys were changed on one side only, clocks differ, or an attacker guesses tokens."
          runbook_url: docs/alerts.md#alert-ringpostmanyunauthorized

      - alert: RingpostKeyReloadFailed
        expr: ringpost_key_files_unusable > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use changed keys or certificates"
          description: "It uses the old ones, which may expire soon."
          runbook_url: docs/alerts.md#alert-ringpostkeyreloadfailed

      - alert: RingpostKeyFetchFailing
        expr: ringpost_key_urls_failing > 0 and increase(ringpost_key_fetch_errors_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys of an identity provider"
          description: "It uses the last ones. Tokens of a new key are refused until it can."
          runbook_url: docs/alerts.md#alert-ringpostkeyfetchfailing

      - alert: RingpostNoKeys
        expr: ringpost_key_urls_without_keys > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no keys of an identity provider"
          description: "No user of that provider can connect to this node."
          runbook_url: docs/alerts.md#alert-ringpostnokeys

      - alert: RingpostHandlerPanics
        expr: increase(ringpost_handler_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The program's handler has panicked on {{ $labels.instance }}"
          description: "Each panic closes its session."
          runbook_url: docs/alerts.md#alert-ringposthandlerpanics

      - alert: RingpostFileDescriptors
        expr: process_open_fds{job="ringpost"} > 0.8 * process_max_fds{job="ringpost"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has opened most of the files that it may open"
          description: "At the limit it cannot accept connections."
          runbook_url: docs/alerts.md#alert-ringpostfiledescriptors

      - alert: RingpostAcceptErrors
        expr: increase(ringpost_accept_errors_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot accept connections"
          description: "Most often it may not open more files."
          runbook_url: docs/alerts.md#alert-ringpostaccepterrors

      - alert: RingpostDiskErrors
        expr: increase(ringpost_disk_errors_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use its data directory"
          description: "The disk is full, has failed or is damaged. Messages may not survive a restart of all nodes."
          runbook_url: docs/alerts.md#alert-ringpostdiskerrors

      - alert: RingpostNetworkStalled
        expr: increase(ringpost_network_stalls_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The network threads of {{ $labels.instance }} stood still"
          description: "The node has left its users to the other nodes for that time."
          runbook_url: docs/alerts.md#alert-ringpostnetworkstalled

      - alert: RingpostConnectionPanics
        expr: increase(ringpost_connection_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A connection of {{ $labels.instance }} has ended by a panic"
          description: "This is a bug in Ringpost. The node goes on."
          runbook_url: docs/alerts.md#alert-ringpostconnectionpanics

      - alert: RingpostLogLinesDropped
        expr: increase(ringpost_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log"
          description: "Its standard error is not read in time, or is closed."
          runbook_url: docs/alerts.md#alert-ringpostloglinesdropped

      - alert: RingpostBackendUnanswered
        expr: increase(ringpost_access_unanswered_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The backend at --access-url does not answer {{ $labels.instance }}"
          description: "Requests of clients that need the backend fail."
          runbook_url: docs/alerts.md#alert-ringpostbackendunanswered

      - alert: RingpostRecordsRefused
        expr: increase(ringpost_records_refused_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses records of members"
          description: "A node has an invalid address or a wrong clock, or sends invalid gossip."
          runbook_url: docs/alerts.md#alert-ringpostrecordsrefused

      - alert: RingpostRoomMessagesDropped
        expr: increase(ringpost_room_messages_dropped_total[2m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops room messages with qos 0"
          description: "A room gets more messages than this node can pass on to its members."
          runbook_url: docs/alerts.md#alert-ringpostroommessagesdropped

      - alert: RingpostPostgresFailing
        expr: increase(ringpost_postgres_errors_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use PostgreSQL"
          description: "The database is away, slow or full. The archive and the outbox may lag."
          runbook_url: docs/alerts.md#alert-ringpostpostgresfailing

      - alert: RingpostFeedLags
        expr: ringpost_feed_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "An event of {{ $labels.instance }} has waited {{ $value }} s for the webhook"
          description: "The receiver is away or too slow. Beyond --max-feed-share the events of the busiest senders are given up."
          runbook_url: docs/alerts.md#alert-ringpostfeedlags

      - alert: RingpostArchiveLags
        expr: ringpost_archive_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "An event of {{ $labels.instance }} has waited {{ $value }} s for the archive"
          description: "The database is away or too slow. Beyond --max-feed-share the events of the busiest senders are given up."
          runbook_url: docs/alerts.md#alert-ringpostarchivelags

      - alert: RingpostFeedGap
        expr: increase(ringpost_feed_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has given up events of the feed"
          description: "The webhook or the archive will never get them."
          runbook_url: docs/alerts.md#alert-ringpostfeedgap

      - alert: RingpostArchiveUnanswered
        expr: increase(ringpost_archive_unanswered_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot read the archive in time"
          description: "Clients get no old history, and cannot change old messages."
          runbook_url: docs/alerts.md#alert-ringpostarchiveunanswered

      - alert: RingpostOutboxLags
        expr: ringpost_postgres_outbox_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "A message of the outbox has waited for {{ $value }} s"
          description: "An inbox is full, or rows come faster than they are sent."
          runbook_url: docs/alerts.md#alert-ringpostoutboxlags

      - alert: RingpostOutboxFailed
        expr: increase(ringpost_postgres_outbox_failed_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has set aside messages of the outbox"
          description: "They can never be sent. The database has the reasons."
          runbook_url: docs/alerts.md#alert-ringpostoutboxfailed
