# Alerts for a Ringpost cluster. Prometheus needs one job named "ringpost", with the admin address of every node as a
# target. For several clusters, give each a label and add that label to the `by` clauses. The page in `runbook_url`
# describes how to react to each alert. Tests: `promtool test rules alerts_test.yml`.
#
# Generated from src/base/metrics/alerts/rules.rs by `just alerts`. Change your own copy as you like.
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
          description: "The node is down, its admin address cannot be reached, or Prometheus has no valid API key."
          runbook_url: docs/reference/alerts.md#alert-ringpostnodedown

      - alert: RingpostNotReady
        expr: ringpost_ready == 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is not ready for clients"
          description: "The node has not found its cluster, is cut off from it, has not taken over its users yet, or is draining."
          runbook_url: docs/reference/alerts.md#alert-ringpostnotready

      - alert: RingpostNoMajority
        expr: ringpost_has_majority == 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot reach a majority of the voters"
          description: "The node stores no messages until enough voters are back or have been removed."
          runbook_url: docs/reference/alerts.md#alert-ringpostnomajority

      - alert: RingpostPartitionsUnavailable
        expr: ringpost_partitions_unavailable > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} partitions are unavailable for {{ $labels.instance }}"
          description: "Requests for their stored messages fail until a node with an in-sync copy is back or has been removed."
          runbook_url: docs/reference/alerts.md#alert-ringpostpartitionsunavailable

      - alert: RingpostViewsDiffer
        expr: max by (job) (ringpost_members_alive) != min by (job) (ringpost_members_alive) or min by (job) (ringpost_members_alive + ringpost_members_suspect) < count by (job) (ringpost_members_alive)
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "The nodes of {{ $labels.job }} do not agree about which nodes are alive"
          description: "The network is split, or some nodes reach each other in one direction only."
          runbook_url: docs/reference/alerts.md#alert-ringpostviewsdiffer

      - alert: RingpostClusterConflict
        expr: ringpost_cluster_conflicts > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} rejects a peer because of a cluster conflict"
          description: "The peer has another cluster ID or a diverged history, or one of the two was forced out."
          runbook_url: docs/reference/alerts.md#alert-ringpostclusterconflict

      - alert: RingpostBootstrapWaiting
        expr: ringpost_awaits_bootstrap > 0
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} is waiting for other nodes before the first bootstrap"
          description: "The node stores nothing until its seeds and --min-members nodes are running."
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

      - alert: RingpostLossAccepted
        expr: ringpost_recent_accepted_losses > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reports that an operator accepted a data loss"
          description: "A node or a data directory was given up with --accept-loss or --force in the last hour."
          runbook_url: docs/reference/alerts.md#alert-ringpostlossaccepted

      - alert: RingpostMembersSuspect
        expr: sum by (job) (increase(ringpost_suspicions_total[2m])) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "Some nodes keep missing their health probes"
          description: "A node is overloaded or paused, or the network loses packets."
          runbook_url: docs/reference/alerts.md#alert-ringpostmemberssuspect

      - alert: RingpostLinkDown
        expr: ringpost_links_connected < ringpost_members_alive + ringpost_members_suspect - 1
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot pass messages to another live node"
          description: "Gossip still reaches that node, but the connection for messages fails, both directly and through other nodes."
          runbook_url: docs/reference/alerts.md#alert-ringpostlinkdown

      - alert: RingpostLinkRelayed
        expr: ringpost_links_relayed > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} reaches another node only through a third one"
          description: "Messages arrive, but the direct connection between two nodes fails."
          runbook_url: docs/reference/alerts.md#alert-ringpostlinkrelayed

      - alert: RingpostUnderReplicated
        expr: ringpost_streams_under_replicated > 0
        for: 2m
        labels:
          severity: critical
        annotations:
          summary: "{{ $value }} inboxes and rooms of {{ $labels.instance }} have too few copies"
          description: "If the node dies now, accepted messages may be lost."
          runbook_url: docs/reference/alerts.md#alert-ringpostunderreplicated

      - alert: RingpostHoldersPassedOver
        expr: increase(ringpost_holders_passed_over_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has passed over a replica that was too slow"
          description: "The replica's node is alive, but did not confirm copies in time. Another node takes them for now."
          runbook_url: docs/reference/alerts.md#alert-ringpostholderspassedover

      - alert: RingpostPeersRefused
        expr: increase(ringpost_peers_refused_total[5m]) + increase(ringpost_peer_tls_errors_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses connections at its peer address"
          description: "The caller has another cluster name or secret, has a certificate that does not match, or is not a node at all."
          runbook_url: docs/reference/alerts.md#alert-ringpostpeersrefused

      - alert: RingpostVersionsDiffer
        expr: count by (job) (count by (job, version) (ringpost_build_info)) > 1
        for: 60m
        labels:
          severity: info
        annotations:
          summary: "The nodes of {{ $labels.job }} run different versions"
          description: "An upgrade has not been finished."
          runbook_url: docs/reference/alerts.md#alert-ringpostversionsdiffer

  - name: ringpost-messages
    rules:
      - alert: RingpostMessagesFail
        expr: sum by (job) (rate(ringpost_unreachable_total[5m]) + rate(ringpost_unknown_total[5m])) > 0.01 * sum by (job) (rate(ringpost_receipt_seconds_count[5m]))
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "Messages fail at {{ $labels.job }}: more than 1 in 100 ends as unreachable or unknown"
          description: "Senders get errors: their messages did not arrive, or may not have arrived."
          runbook_url: docs/reference/alerts.md#alert-ringpostmessagesfail

      - alert: RingpostDeliverySlow
        expr: histogram_quantile(0.99, sum by (job, path, le) (rate(ringpost_delivery_seconds_bucket[5m]))) > 0.5
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages {{ if eq $labels.path `local` }}within a node{{ end }}{{ if eq $labels.path `hop` }}between nodes{{ end }}{{ if eq $labels.path `guest` }}to clients on other nodes{{ end }} are slow: 1 in 100 takes over {{ $value | humanizeDuration }}"
          description: "Nodes or the network between them are overloaded, or a replica is slow."
          runbook_url: docs/reference/alerts.md#alert-ringpostdeliveryslow

      - alert: RingpostReplicationSlow
        expr: histogram_quantile(0.99, sum by (job, instance, le) (rate(ringpost_replication_seconds_bucket[5m]))) > 0.25
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Replication from {{ $labels.instance }} is slow: 1 in 100 copies takes over {{ $value | humanizeDuration }}"
          description: "Every stored message waits for its copies, so receipts are slow, too."
          runbook_url: docs/reference/alerts.md#alert-ringpostreplicationslow

      - alert: RingpostPeerQueueFull
        expr: increase(ringpost_peer_queue_full_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "The queue from {{ $labels.instance }} to another node is full"
          description: "Further messages are refused or wait. The other node, or the network to it, is too slow."
          runbook_url: docs/reference/alerts.md#alert-ringpostpeerqueuefull

      - alert: RingpostInboxesFull
        expr: sum by (job) (increase(ringpost_messages_inbox_full_total[5m])) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "Messages are refused because their recipients' inboxes are full"
          description: "Users are away, or their clients do not acknowledge messages."
          runbook_url: docs/reference/alerts.md#alert-ringpostinboxesfull

      - alert: RingpostMessagesExpire
        expr: sum by (job) (increase(ringpost_expired_total[30m])) > 0
        for: 60m
        labels:
          severity: info
        annotations:
          summary: "Stored messages expire before they are read"
          description: "Their recipients did not acknowledge them within --inbox-age, so they are dropped."
          runbook_url: docs/reference/alerts.md#alert-ringpostmessagesexpire

      - alert: RingpostWebhooksDropped
        expr: increase(ringpost_webhook_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has dropped webhook events"
          description: "The webhook's receiver refuses them, or was unreachable for too long."
          runbook_url: docs/reference/alerts.md#alert-ringpostwebhooksdropped

      - alert: RingpostWebhooksStuck
        expr: ringpost_webhook_queued > 0 and rate(ringpost_webhook_sent_total[2m]) == 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "The webhook accepts no events from {{ $labels.instance }}: its queue has {{ $value }}"
          description: "Events are dropped when they have waited too long, or when too many wait."
          runbook_url: docs/reference/alerts.md#alert-ringpostwebhooksstuck

  - name: ringpost-node
    rules:
      - alert: RingpostOverConnectionLimit
        expr: increase(ringpost_connections_over_limit_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} refuses clients: it has reached --max-connections"
          description: "Add nodes, or raise --max-connections if there is memory for more."
          runbook_url: docs/reference/alerts.md#alert-ringpostoverconnectionlimit

      - alert: RingpostOverloaded
        expr: increase(ringpost_requests_shed_total[2m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses requests: the cluster has more work than it can do"
          description: "Add nodes or processors, or look for a slow disk. The node's log names the node for which messages wait."
          runbook_url: docs/reference/alerts.md#alert-ringpostoverloaded

      - alert: RingpostSlowReaders
        expr: rate(ringpost_slow_readers_total[5m]) > 0.1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} disconnects clients that read too slowly"
          description: "The clients, or their networks, cannot keep up with the messages that are sent to them."
          runbook_url: docs/reference/alerts.md#alert-ringpostslowreaders

      - alert: RingpostManyUnauthorized
        expr: rate(ringpost_unauthorized_total[5m]) > 0.2 * rate(ringpost_connections_total[5m]) and rate(ringpost_unauthorized_total[5m]) > 1
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses many tokens"
          description: "Keys were changed at the issuer or at the nodes only, clocks differ, or an attacker guesses tokens."
          runbook_url: docs/reference/alerts.md#alert-ringpostmanyunauthorized

      - alert: RingpostKeyReloadFailed
        expr: ringpost_key_files_unusable > 0
        for: 1m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use changed keys or certificates"
          description: "The node still uses the old ones, which may expire soon."
          runbook_url: docs/reference/alerts.md#alert-ringpostkeyreloadfailed

      - alert: RingpostKeyFetchFailing
        expr: ringpost_key_urls_failing > 0 and increase(ringpost_key_fetch_errors_total[5m]) > 0
        for: 5m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot fetch the keys of an identity provider"
          description: "The node still uses the last keys that it got, and refuses tokens that are signed with a newer key."
          runbook_url: docs/reference/alerts.md#alert-ringpostkeyfetchfailing

      - alert: RingpostNoKeys
        expr: ringpost_key_urls_without_keys > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has no keys of an identity provider"
          description: "No user of that provider can connect to this node."
          runbook_url: docs/reference/alerts.md#alert-ringpostnokeys

      - alert: RingpostHandlerPanics
        expr: increase(ringpost_handler_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "The program's handler has panicked on {{ $labels.instance }}"
          description: "Each panic closes the session in which it happened."
          runbook_url: docs/reference/alerts.md#alert-ringposthandlerpanics

      - alert: RingpostFileDescriptors
        expr: process_open_fds{job="ringpost"} > 0.8 * process_max_fds{job="ringpost"}
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} has used over 80 % of its file descriptors"
          description: "When none is left, the node cannot accept connections."
          runbook_url: docs/reference/alerts.md#alert-ringpostfiledescriptors

      - alert: RingpostAcceptErrors
        expr: increase(ringpost_accept_errors_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot accept connections"
          description: "Most often the node has reached its limit of open files."
          runbook_url: docs/reference/alerts.md#alert-ringpostaccepterrors

      - alert: RingpostDiskFailed
        expr: ringpost_disk_failed > 0
        for: 1m
        labels:
          severity: critical
        annotations:
          summary: "The disk of {{ $labels.instance }} is full, hung or failing"
          description: "The node cannot persist messages, and does not vote while it cannot write its Raft log."
          runbook_url: docs/reference/alerts.md#alert-ringpostdiskfailed

      - alert: RingpostDiskErrors
        expr: increase(ringpost_disk_errors_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "{{ $labels.instance }} cannot use its data directory"
          description: "The disk is full, has failed or is damaged. Messages may not survive a restart of all nodes."
          runbook_url: docs/reference/alerts.md#alert-ringpostdiskerrors

      - alert: RingpostNetworkStalled
        expr: increase(ringpost_network_stalls_total[10m]) > 0
        labels:
          severity: critical
        annotations:
          summary: "The network threads of {{ $labels.instance }} have stalled"
          description: "Other nodes have served its users during that time."
          runbook_url: docs/reference/alerts.md#alert-ringpostnetworkstalled

      - alert: RingpostConnectionPanics
        expr: increase(ringpost_connection_panics_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "A panic has ended a connection of {{ $labels.instance }}"
          description: "This is a bug in Ringpost. The node keeps running."
          runbook_url: docs/reference/alerts.md#alert-ringpostconnectionpanics

      - alert: RingpostLogLinesDropped
        expr: increase(ringpost_log_lines_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops lines of its log"
          description: "The program that reads the node's standard error is too slow, or has closed it."
          runbook_url: docs/reference/alerts.md#alert-ringpostloglinesdropped

      - alert: RingpostBackendUnanswered
        expr: increase(ringpost_access_unanswered_total[2m]) > 0
        for: 5m
        labels:
          severity: critical
        annotations:
          summary: "The backend at --access-url does not answer {{ $labels.instance }}"
          description: "Clients' requests fail if they need a decision of the backend."
          runbook_url: docs/reference/alerts.md#alert-ringpostbackendunanswered

      - alert: RingpostRecordsRefused
        expr: increase(ringpost_records_refused_total[5m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} refuses gossip about another node"
          description: "That node advertises an invalid address, has a wrong clock, or sends invalid gossip."
          runbook_url: docs/reference/alerts.md#alert-ringpostrecordsrefused

      - alert: RingpostRoomMessagesDropped
        expr: increase(ringpost_room_messages_dropped_total[2m]) > 0
        for: 10m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} drops room messages with qos 0"
          description: "A room gets more messages than this node can pass on to its members."
          runbook_url: docs/reference/alerts.md#alert-ringpostroommessagesdropped

      - alert: RingpostPostgresFailing
        expr: increase(ringpost_postgres_errors_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot use PostgreSQL"
          description: "The database is unreachable, slow or full. The archive and the outbox may fall behind."
          runbook_url: docs/reference/alerts.md#alert-ringpostpostgresfailing

      - alert: RingpostFeedLags
        expr: ringpost_feed_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The webhook is behind: an event of {{ $labels.instance }} has waited {{ $value | humanizeDuration }}"
          description: "The receiver is unreachable or too slow. When waiting events fill --max-feed-share, those of the busiest senders are dropped."
          runbook_url: docs/reference/alerts.md#alert-ringpostfeedlags

      - alert: RingpostArchiveLags
        expr: ringpost_archive_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The archive is behind: an event of {{ $labels.instance }} has waited {{ $value | humanizeDuration }}"
          description: "The database is unreachable or too slow. When waiting events fill --max-feed-share, those of the busiest senders are dropped."
          runbook_url: docs/reference/alerts.md#alert-ringpostarchivelags

      - alert: RingpostFeedGap
        expr: increase(ringpost_feed_dropped_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has dropped events that waited for the webhook or the archive"
          description: "The webhook or the archive will never get these events."
          runbook_url: docs/reference/alerts.md#alert-ringpostfeedgap

      - alert: RingpostArchiveUnanswered
        expr: increase(ringpost_archive_unanswered_total[2m]) > 0
        for: 3m
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} cannot read the archive in time"
          description: "Clients get no old history, and cannot change old messages."
          runbook_url: docs/reference/alerts.md#alert-ringpostarchiveunanswered

      - alert: RingpostOutboxLags
        expr: ringpost_postgres_outbox_lag_seconds > 60
        for: 2m
        labels:
          severity: warning
        annotations:
          summary: "The outbox is behind: a message has waited {{ $value | humanizeDuration }}"
          description: "A recipient's inbox is full, or the backend inserts rows faster than they are sent."
          runbook_url: docs/reference/alerts.md#alert-ringpostoutboxlags

      - alert: RingpostOutboxFailed
        expr: increase(ringpost_postgres_outbox_failed_total[10m]) > 0
        labels:
          severity: warning
        annotations:
          summary: "{{ $labels.instance }} has given up messages of the outbox"
          description: "These messages can never be sent. The database has them in its table of failed messages, with the reasons."
          runbook_url: docs/reference/alerts.md#alert-ringpostoutboxfailed

      # Set the expected number of nodes, and remove the comment signs.
      # - alert: RingpostTooFewNodes
      #   expr: max by (job) (ringpost_members_alive) < 3
      #   for: 5m
      #   labels:
      #     severity: warning
      #   annotations:
      #     summary: "{{ $labels.job }} has only {{ $value }} nodes"
      #     description: "A node is down, cannot be reached, or was not started again."
      #     runbook_url: docs/reference/alerts.md#alert-ringposttoofewnodes
