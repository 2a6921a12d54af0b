//! Monotonic event counters. All of them start at zero when the node starts.

use std::sync::Arc;

use clap::ValueEnum as _;

use ringpost_base::metrics::exposition::Exposition;
use ringpost_base::metrics::shared::SharedMetrics;
use ringpost_base::metrics::values::Counter;

use crate::error::ErrorCode;

/// Declares [`Counters`] with one field per counter. The field `NAME` is exported as
/// `ringpost_NAME_total`, with its doc comment as the help text.
macro_rules! counters {
    ($($(#[doc = $help:literal])+ $name:ident),* $(,)?) => {
        /// All of a node's counters.
        #[derive(Debug, Default)]
        pub struct Counters {
            /// The metrics that every kind of node has.
            pub shared: Arc<SharedMetrics>,
            $($(#[doc = $help])+ pub $name: Counter,)*
            /// Failed requests, indexed by [`ErrorCode`].
            rejections: [Counter; ErrorCode::COUNT],
        }

        impl Counters {
            /// Iterates over the name, help text and value of every counter but the shared ones.
            pub fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$((stringify!($name), concat!($($help),+).trim_ascii(), self.$name.get()),)*]
                    .into_iter()
            }
        }
    };
}

counters! {
    /// Total number of sessions opened.
    sessions_opened,
    /// Total number of sessions closed.
    sessions_closed,
    /// Total number of handshakes redirected to the user's owner.
    redirects,
    /// Total number of handshakes rejected for any reason, whether with an HTTP status or in
    /// `frame` mode, including sessions rejected after the handshake.
    handshakes_rejected,
    /// Total number of open sessions redirected because of a ring change or a drain, or asked to
    /// reconnect because another node has fewer.
    moves,
    /// Total number of messages received from clients.
    messages_in,
    /// Total number of messages received from backends.
    messages_of_backends,
    /// Total number of messages queued for sessions, counted per session. Excludes delivery
    /// notifications.
    messages_out,
    /// Total number of messages queued for other nodes. Excludes replication, batches for guest
    /// sessions and delivery notifications.
    forwarded,
    /// Total size in bytes of message bodies received from clients and backends.
    received_bytes,
    /// Total size in bytes of message bodies queued for sessions, counted per session.
    delivered_bytes,
    /// Total size in bytes of message bodies queued for other nodes. Excludes replication and
    /// batches for guest sessions.
    forwarded_bytes,
    /// Total number of batches of stored messages sent to other nodes, each for a guest session or
    /// for a room's recipients on that node.
    deliveries,
    /// Total number of messages from a peer that were forwarded again because a third node owns the
    /// recipient.
    strays,
    /// Total number of join and leave events announced to rooms.
    announcements,
    /// Total number of join and leave events skipped because the room was too large or too busy, or
    /// a link was down or congested.
    announcements_skipped,
    /// Total number of presence client lists truncated at their maximum size.
    client_lists_cut,
    /// Total number of times that a room's recipients were notified of possibly missing messages.
    room_gaps,
    /// Total number of welcomes and membership changes that timed out waiting for a room's owner or
    /// a session's node.
    member_waits_expired,
    /// Total number of transient room messages rejected because the room's backlog on this node was
    /// full.
    room_messages_dropped,
    /// Total number of messages accepted, meaning stored by all replicas.
    accepted,
    /// Total number of duplicates of previously accepted messages.
    duplicates,
    /// Total number of edits, deletes, appends and cancellations accepted. These also count as
    /// accepted messages.
    changes,
    /// Total number of changes rejected because the message was not found, was not open, or would
    /// have become too large.
    changes_rejected,
    /// Total number of open messages that timed out, because they received no append within
    /// `timeout_s` or may have lost one.
    open_messages_cancelled,
    /// Total number of messages rejected because the recipient's inbox or its node's memory budget
    /// was full.
    messages_inbox_full,
    /// Total number of messages rejected because the sender had used up its quota of the
    /// recipient's inbox or of the node's memory.
    messages_over_quota,
    /// Total number of messages rejected because the room had received too many within the
    /// deduplication window.
    messages_over_room_rate,
    /// Total number of stored messages that expired before they were acknowledged.
    expired,
    /// Total number of acknowledged messages and room messages evicted early because of memory
    /// pressure.
    history_evicted,
    /// Total number of messages that conversations have lost to an age or size limit. Always 0 with
    /// an archive.
    conversation_messages_dropped,
    /// Total number of unacknowledged messages dropped from full inboxes under a `drop-oldest`
    /// rule.
    unread_dropped,
    /// Total number of inbox and room replicas that the node still held when its drain ended.
    left_behind,
    /// Total number of sessions disconnected by a backend.
    disconnected,
    /// Total number of session commands evicted from the full backlog kept for unreachable nodes.
    missed_session_commands_evicted,
    /// Total number of sessions rejected because the user had too many sessions or conversations,
    /// or the node had too many anonymous clients or member listeners.
    sessions_over_limit,
    /// Total number of sessions replaced by a newer session of the same user.
    sessions_replaced,
    /// Total number of sessions closed because this node lost its quorum.
    sessions_cut_off,
    /// Total number of replicas replaced because they did not acknowledge writes in time.
    replicas_passed_over,
    /// Total number of bytes fetched from other nodes to create or catch up replicas.
    fetched_bytes,
    /// Total number of partition transfers aborted because the source sent nothing for 10 s.
    transfers_stalled,
    /// Total number of failed writes and corrupted files in the data directory.
    disk_errors,
    /// Total number of completed data directory compactions.
    disk_compactions,
    /// Total number of messages that failed because the recipient had no session.
    offline,
    /// Total number of messages that could not reach the recipient's node, exceeded the hop limit
    /// or timed out.
    unreachable,
    /// Total number of messages whose outcome is unknown.
    unknown,
    /// Total number of requests rejected because a peer's queue was full, counted per attempt.
    /// Stored messages are retried.
    peer_queue_full,
    /// Total number of times that messages had to wait because too many were in flight to the same
    /// peer.
    peer_window_full,
    /// Total number of bytes relayed between other nodes that cannot reach each other directly.
    tunnel_bytes,
    /// Total number of times that this node marked a member as suspect.
    suspicions,
    /// Total number of partition map changes applied. Recent changes are counted again after a
    /// restart.
    map_changes,
    /// Total number of times that a partition was assigned an owner.
    partition_elections,
    /// Total number of times that a partition was reset because all of its in-sync replicas were
    /// lost.
    partition_losses,
    /// Total number of coordinator changes seen by this node.
    coordinator_changes,
    /// Total number of voter set changes made by this node as the coordinator.
    voter_changes,
    /// Total number of requests rejected for listing too many users or rooms.
    requests_too_large,
    /// Total number of joins and presence subscriptions rejected because of a per-session or
    /// per-user limit.
    rooms_over_limit,
    /// Total number of times that reading from a session was paused because it had too many pending
    /// messages or page requests.
    sends_paused,
    /// Total number of times that reading from a session was paused because its user was over the
    /// CPU budget.
    reads_paused,
    /// Total number of sessions closed because the client read too slowly.
    slow_readers,
    /// Total number of transient messages dropped for slow clients, counted per session.
    slow_reader_messages_dropped,
    /// Total number of presence events and delivery notifications dropped for slow clients, counted
    /// per session.
    slow_reader_events_dropped,
    /// Total number of times that a session fell behind in a room and had to catch up from its
    /// history.
    slow_reader_catch_ups,
    /// Total number of sessions closed because of a heartbeat timeout.
    heartbeats_missed,
    /// Total number of sessions closed for violating the WebSocket protocol.
    protocol_errors,
    /// Total number of panics in the application's handler.
    handler_panics,
    /// Total number of times that the network threads stalled and other nodes took over this node's
    /// users.
    network_stalls,
    /// Total number of times that the process, or the threads that serve the admin port, paused for
    /// at least 2 s.
    process_pauses,
    /// Total number of handshakes and lookups rejected because of a missing or invalid token or
    /// ticket.
    unauthorized,
    /// Total number of lookups rejected by the node's `/locate` rate limit.
    locates_over_rate,
    /// Total number of large, incomplete requests from unauthenticated clients evicted to make room
    /// for newer ones.
    unfinished_evicted,
    /// Total number of PROXY protocol headers rejected for being malformed, too slow or from an
    /// untrusted address.
    proxy_headers_rejected,
    /// Total number of requests fully or partially rejected for lack of permission.
    not_allowed,
    /// Total number of membership requests rejected by a limit on members, rooms, memory or
    /// concurrent requests.
    members_over_limit,
    /// Total number of membership changes that reached the owner after their deadline. The calling
    /// node retries them until the request times out.
    member_steps_late,
    /// Total number of message removals that reached the owner after their deadline. The calling
    /// node retries them until the request times out.
    removals_late,
    /// Total number of membership changes applied to a room or a user's index by background repair
    /// rather than by the original request.
    index_repairs,
    /// Total number of rooms reported as unavailable in a room list because their owner did not
    /// respond.
    rooms_unavailable,
    /// Total number of callbacks to `--access-url` that did not receive a valid response in time.
    callbacks_failed,
    /// Total number of messages and edits rejected by a moderation callback.
    moderation_rejected,
    /// Total number of messages and edits whose body was replaced by a moderation callback.
    moderation_replaced,
    /// Total number of room and presence subscriptions ended because the backend did not renew the
    /// permission in time.
    access_expired,
    /// Total number of messages rejected by the per-session rate limit.
    rate_limited,
    /// Total number of messages, logins, lists and pages rejected because of overload.
    requests_shed,
    /// Total number of sessions closed for persistently exceeding the rate limit.
    sessions_over_rate,
    /// Total number of sessions closed because their token expired.
    tokens_expired,
    /// Total number of mutating API requests rejected or aborted because a process pause may have
    /// made them stale.
    api_stale_calls,
    /// Total number of attempts to fetch keys from a `--jwt-keys` URL.
    key_fetches,
    /// Total number of failed attempts to fetch keys from a `--jwt-keys` URL. The previous keys
    /// remain in use.
    key_fetch_errors,
    /// Total number of tokens temporarily rejected because their key was unknown and could not be
    /// fetched.
    tokens_deferred,
    /// Total number of webhook events accepted by the receiver.
    webhook_sent,
    /// Total number of webhook requests that failed and were retried.
    webhook_requests_retried,
    /// Total number of webhook events outside the event feed that were dropped because they were
    /// rejected or too old, or the queue was full.
    webhook_dropped,
    /// Total number of events dropped from the event feed before they reached the webhook or
    /// archive.
    feed_dropped,
    /// Total number of events written to the archive.
    archive_written,
    /// Total number of archive reads that failed or timed out, for pages, changes, room lists and
    /// activations.
    archive_reads_failed,
    /// Total number of page requests, changes and room lists denied access to the archive because
    /// the user had too many reads in progress.
    archive_over_quota,
    /// Total number of times that the archive was found to have been rolled back, as after a
    /// database failover, or to have had its table replaced.
    archive_rollbacks,
    /// Total number of attempts to write to a room or inbox that had to wait, because too much
    /// data is waiting to be archived.
    archive_backlog_waits,
    /// Total number of idle conversations moved out of memory.
    passivations,
    /// Total number of passive conversations loaded from the archive.
    activations,
    /// Total number of times that a passive conversation could not be loaded in time.
    activations_failed,
    /// Total number of failed database connections and statements, in PostgreSQL or SQLite, plus
    /// database changes that need an operator's attention.
    postgres_errors,
    /// Total number of outbox messages sent.
    postgres_outbox_sent,
    /// Total number of attempts to send an outbox message that failed and will be retried.
    postgres_outbox_retries,
    /// Total number of outbox messages that failed permanently and were set aside.
    postgres_outbox_failed,
}

impl Counters {
    /// Adds every counter to `exposition`.
    pub fn expose(&self, exposition: &mut Exposition) {
        self.shared.expose(exposition);
        for (name, help, count) in self.all() {
            exposition.counter(&format!("ringpost_{name}"), help, &count);
        }
        let codes = ErrorCode::value_variants().iter();
        exposition.counters(
            "ringpost_rejections",
            "Total number of failed client requests and backend messages, by error code.",
            codes.map(|&code| (("code", code.as_str()), self.rejections(code).get())),
        );
    }

    /// Returns the counter for requests that failed with `code`.
    pub fn rejections(&self, code: ErrorCode) -> &Counter {
        &self.rejections[code as usize]
    }

    /// Records that `messages` messages, with bodies totaling `bytes`, were queued for each of
    /// `sessions` sessions.
    pub fn record_delivered(&self, sessions: u64, messages: u64, bytes: usize) {
        self.messages_out.inc_by(sessions * messages);
        self.delivered_bytes.inc_by(sessions * bytes as u64);
    }

    /// Records that `messages` messages, with bodies totaling `bytes`, were queued for another
    /// node.
    pub fn record_forwarded(&self, messages: u64, bytes: usize) {
        self.forwarded.inc_by(messages);
        self.forwarded_bytes.inc_by(bytes as u64);
    }
}
