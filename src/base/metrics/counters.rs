//! The counters of a node. They start from zero with the process and only grow.

use std::sync::atomic::{AtomicU64, Ordering};

use clap::ValueEnum as _;

use super::exposition::Exposition;
use crate::error::ErrorCode;

/// Declares each counter as a field of [`Counters`]. Its metric is `ringpost_NAME_total`, with the comment as help.
macro_rules! counters {
    ($($(#[doc = $help:literal])+ $name:ident),* $(,)?) => {
        /// The counters of one node.
        #[derive(Debug, Default)]
        pub struct Counters {
            $($(#[doc = $help])+ pub $name: Counter,)*
            /// By the number of their [`ErrorCode`].
            rejections: [Counter; ErrorCode::COUNT],
        }

        impl Counters {
            /// Returns the name, the help text and the value of each counter.
            pub fn all(&self) -> impl Iterator<Item = (&'static str, &'static str, u64)> {
                [$((stringify!($name), concat!($($help),+).trim_ascii(), self.$name.get()),)*].into_iter()
            }
        }
    };
}

counters! {
    /// Client connections accepted.
    connections,
    /// Handshakes that ended in a session.
    sessions_opened,
    /// Sessions that ended.
    sessions_closed,
    /// Handshakes answered with a redirect to the user's owner.
    redirects,
    /// Handshakes refused with an error status or in frames, and sessions refused after their handshake.
    handshakes_refused,
    /// Sessions told to move after the ring changed or for a drain.
    moves,
    /// Messages received from clients.
    messages_in,
    /// Messages received from backends.
    messages_of_backends,
    /// Messages queued for sessions, once for each session, without notices of delivery.
    messages_out,
    /// Messages queued for other nodes, without replication, batches for guests and notices of delivery.
    forwarded,
    /// Bytes of the bodies of messages received from clients and backends.
    received_bytes,
    /// Bytes of the bodies of messages queued for sessions, once for each session.
    delivered_bytes,
    /// Bytes of the bodies of messages queued for other nodes, without replication and batches for guests.
    forwarded_bytes,
    /// Batches of stored messages sent to other nodes, each for a guest or for all members of a room there.
    deliveries,
    /// Messages from another node that had to be forwarded because a third node owns the recipient.
    strays,
    /// Times that the members of a room were told that a user or client has joined or left.
    announcements,
    /// Joins and leaves that were not announced, because the room is too large or has too many at once, or a link was down or busy.
    announcements_skipped,
    /// Lists of clients that were cut off at their maximum size.
    client_lists_cut,
    /// Times that the members of a room were told that messages may be missing.
    room_gaps,
    /// Times that a welcome or a change of members stopped waiting for the owner of a room, or for the node of a session.
    member_waits_expired,
    /// Messages with qos 0 refused because too many waited for the members of their room on this node.
    room_messages_dropped,
    /// Messages accepted, which means that all replicas have stored them.
    accepted,
    /// Repeats of messages that had been accepted before.
    repeats,
    /// Edits, deletes, appends and cancels among the accepted messages.
    changes,
    /// Changes refused because their message was not found, was not open, or would have become too large.
    changes_refused,
    /// Open messages that timed out: they got no append within `timeout_s`, or may have lost one.
    open_messages_cancelled,
    /// Messages refused because the recipient's inbox or the memory of its node was full.
    messages_inbox_full,
    /// Messages refused because the sender had filled its share of the recipient's inbox or of the memory of its node.
    messages_over_share,
    /// Messages refused because the room had received too many within the dedupe window.
    messages_over_room_rate,
    /// Stored messages that were too old and dropped before they were acked.
    expired,
    /// Acked messages and messages of rooms that were dropped early because memory was short.
    history_evicted,
    /// Unacked messages that a full inbox dropped for newer ones, as its rule says.
    unread_dropped,
    /// Copies of inboxes and rooms that a node still had when it stopped after a drain.
    left_behind,
    /// Sessions closed because a backend disconnected their user.
    disconnected,
    /// Orders of backends that were dropped early from those kept for nodes that are cut off, because there were too many.
    missed_orders_evicted,
    /// Sessions refused because their user had too many, or too many rooms to enter, or the node too many anonymous clients or listening members.
    sessions_over_limit,
    /// Sessions closed because a newer session of the same user replaced them.
    sessions_replaced,
    /// Sessions closed because this node had lost the majority of the voters.
    sessions_cut_off,
    /// Replicas replaced because they did not acknowledge.
    holders_passed_over,
    /// Bytes of old data that this node has fetched from others, for new copies and for those that were behind.
    fetched_bytes,
    /// Transfers of a partition that were given up, because the other node sent no chunk at all for 10 s.
    transfers_stalled,
    /// Times that the data directory could not be written, and damaged files that were found in it.
    disk_errors,
    /// Compactions of the data directory that have finished.
    disk_compactions,
    /// Messages to users without a session.
    offline,
    /// Messages that could not reach the recipient's node, were forwarded too often or timed out.
    unreachable,
    /// Messages with an unknown outcome.
    unknown,
    /// Requests refused because the queue to a peer was full, once for each try. Stored messages are tried again.
    peer_queue_full,
    /// Times that messages began to wait because too many to the same peer were unanswered.
    peer_window_full,
    /// Bytes that this node has carried between two other nodes that cannot reach each other.
    tunnel_bytes,
    /// Times that this node began to suspect a member.
    suspicions,
    /// Changes of the partition map that this node has applied. After a start it applies the last ones again.
    map_changes,
    /// Times that a change of the partition map has given a partition to an owner.
    partition_elections,
    /// Times that a partition has begun again, because all its in-sync copies were gone.
    partition_losses,
    /// Times that this node has learned of another coordinator.
    coordinator_changes,
    /// Changes of the voters that this node has made as the coordinator.
    voter_changes,
    /// Requests refused because they named too many users or rooms.
    requests_too_large,
    /// Joins and presence subscriptions refused because the session, or all sessions of its user on this node, had too many.
    rooms_over_limit,
    /// Times that reading from a session paused because too many of its messages or pages lacked an answer.
    sends_paused,
    /// Times that reading from a session paused because its user was over the CPU budget.
    reads_put_off,
    /// Sessions closed because their client read too slowly.
    slow_readers,
    /// Messages with qos 0 dropped because the client read too slowly, once for each session.
    slow_reader_messages_dropped,
    /// Presence events and notices of delivery dropped because the client read too slowly, once for each session.
    slow_reader_events_dropped,
    /// Times that a member fell so far behind that it had to read on from the history of its room.
    slow_reader_catch_ups,
    /// Sessions closed because nothing was received from their client in time.
    heartbeats_missed,
    /// Sessions closed because they broke the WebSocket protocol.
    protocol_errors,
    /// Calls of the program's handler that panicked.
    handler_panics,
    /// Connections and requests that ended by a panic in Ringpost. The node goes on.
    connection_panics,
    /// Times that the network threads stood still, so that the node left its users to the others.
    network_stalls,
    /// Times that the whole process, or the threads that serve the admin address, stood still for 2 s or more.
    standstills,
    /// Handshakes and lookups refused because of an invalid or missing token or ticket.
    unauthorized,
    /// Handshakes refused because the node had too many connections.
    connections_over_limit,
    /// Handshakes and lookups refused because their address had too many connections.
    connections_over_address_limit,
    /// Handshakes and lookups refused because their address made too many in a short time.
    handshakes_over_rate,
    /// Lookups refused because the node had too many in a short time.
    locates_over_rate,
    /// Large, unfinished requests of clients that were not authenticated yet, dropped to make space for newer ones.
    unfinished_evicted,
    /// Client connections that failed in the TLS handshake.
    tls_errors,
    /// PROXY headers refused because they were malformed, too slow or not from a trusted proxy.
    proxy_headers_refused,
    /// Requests refused, entirely or in part, because the client lacked the right.
    not_allowed,
    /// Calls about members refused because of a limit of members, rooms, memory or calls.
    members_over_limit,
    /// Changes of members that reached their owner too late to be carried out. The calling node repeats them while it waits.
    member_steps_late,
    /// Removals of messages that reached their owner too late to be carried out. The calling node repeats them while it waits.
    removals_late,
    /// Changes of memberships that reached a user's index or a room through the repair, not through their call.
    index_repairs,
    /// Rooms that a list of conversations named as unavailable, because their owner did not answer.
    rooms_unavailable,
    /// Access questions to the backend without a valid answer in time.
    access_unanswered,
    /// Messages and edits that the backend has refused in its check.
    moderation_refused,
    /// Messages and edits to which the backend has given another body in its check.
    moderation_replaced,
    /// Memberships and presence subscriptions ended because the backend did not confirm the right in time.
    access_expired,
    /// Messages refused because their session had sent too many in a short time.
    rate_limited,
    /// Messages, logins, lists and pages refused because of overload.
    requests_shed,
    /// Sessions closed because they kept sending too many messages.
    sessions_over_rate,
    /// Sessions closed because their token expired.
    tokens_expired,
    /// API calls refused because of an invalid or missing key.
    api_unauthorized,
    /// Changing calls of backends that were refused or broken off, because they may have waited while the node stood still.
    api_stale_calls,
    /// Connections to the admin address closed at once because there were too many.
    admin_connections_over_limit,
    /// Connections to the admin address that failed in the TLS handshake.
    admin_tls_errors,
    /// Peer connections that failed in the TLS handshake.
    peer_tls_errors,
    /// Member records refused because of an invalid address, weight or generation.
    records_refused,
    /// Times that keys, secrets, certificates or access rules were reloaded.
    key_reloads,
    /// Times that keys, secrets, certificates or access rules could not be reloaded; the old ones stay in use.
    key_reload_errors,
    /// Attempts to fetch the keys at a URL of `--jwt-keys`.
    key_fetches,
    /// Failed attempts to fetch the keys at a URL of `--jwt-keys`; the last keys stay in use.
    key_fetch_errors,
    /// Tokens that were refused for now, because their key is unknown and could not be fetched.
    tokens_deferred,
    /// Gossip packets dropped because too many were waiting.
    gossip_dropped,
    /// Peers refused for another cluster name, an unknown protocol version, an id that their certificate does not
    /// cover, an address outside the allowed networks, too many connections, or a protocol other than HTTP/2.
    peers_refused,
    /// Webhook events that the receiver has accepted.
    webhook_sent,
    /// Webhook requests that the receiver did not accept and that are sent again.
    webhook_requests_retried,
    /// Webhook events outside the feed that were dropped because they were refused or too old, or the queue was full.
    webhook_dropped,
    /// Events of the feed that the webhook or the archive will never get.
    feed_dropped,
    /// Events of the feed that were written to the archive.
    archive_written,
    /// Pages and changes that needed the archive, and got no answer from it in time.
    archive_unanswered,
    /// Pages and changes that did not get to read the archive, because their user had too many others under way.
    archive_over_share,
    /// Times that this node has found the archive gone back, as after a failover, or its table replaced.
    archive_setbacks,
    /// Connections to PostgreSQL and statements that have failed, and changes of the database that need an operator's look.
    postgres_errors,
    /// Messages of the outbox table that were sent.
    postgres_outbox_sent,
    /// Failed tries to send a message of the outbox table, which is tried again.
    postgres_outbox_retries,
    /// Messages of the outbox table that can never be sent, and were set aside.
    postgres_outbox_failed,
    /// Connections that could not be accepted.
    accept_errors,
}

impl Counters {
    /// Adds all counters.
    pub fn expose(&self, to: &mut Exposition) {
        for (name, help, count) in self.all() {
            to.counter(&format!("ringpost_{name}"), help, &count);
        }
        let codes = ErrorCode::value_variants().iter();
        to.counters(
            "ringpost_refusals",
            "Messages and other requests of clients, and messages of backends, that have failed, by their error code.",
            codes.map(|&code| (("code", code.as_str()), self.rejections(code).get())),
        );
    }

    /// Returns the counter of the requests that have failed with a code.
    pub fn rejections(&self, code: ErrorCode) -> &Counter {
        &self.rejections[code as usize]
    }

    /// Counts messages that were queued for `sessions` sessions. Their bodies have `bytes` bytes in all.
    pub fn handed(&self, sessions: u64, messages: u64, bytes: usize) {
        self.messages_out.inc_by(sessions * messages);
        self.delivered_bytes.inc_by(sessions * bytes as u64);
    }

    /// Counts messages that were queued for another node. Their bodies have `bytes` bytes in all.
    pub fn sent_on(&self, messages: u64, bytes: usize) {
        self.forwarded.inc_by(messages);
        self.forwarded_bytes.inc_by(bytes as u64);
    }
}

/// A number of events. Counting takes one atomic addition.
#[derive(Debug, Default)]
pub struct Counter(AtomicU64);

impl Counter {
    /// Counts one event.
    pub fn inc(&self) {
        self.inc_by(1);
    }

    /// Counts `count` events.
    pub fn inc_by(&self, count: u64) {
        self.0.fetch_add(count, Ordering::Relaxed);
    }

    /// Returns the number of events so far.
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}
