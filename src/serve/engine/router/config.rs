//! Router configuration.

use std::fmt::Debug;
use std::sync::Arc;
use std::time::Duration;

use arc_swap::ArcSwap;
use ringpost_base::config::millis;
use ringpost_chat::{
    FOREVER, FeedConfig, FeedFilter, PartitionConfig, StreamLimits, WhenFull, percent_of,
};
use ringpost_common::config::{Config, RoomConfig};
use ringpost_messaging::auth::access::Access;
use ringpost_messaging::auth::login::TicketKey;
use ringpost_messaging::delivery::FAN_OUT_WORK;

use crate::clock::MESSAGE_AGE_MAX;

/// Router settings. Some of them are not exposed in the node configuration, and exist so that
/// simulations can vary them.
#[derive(Debug, Clone)]
pub struct RouterConfig {
    pub node: Config,
    /// Storage and replication settings for inboxes and rooms, derived from `node`.
    pub streams: PartitionConfig,
    /// Maximum amount of work in one fan-out turn, which delivers a room's messages to its
    /// listeners.
    pub fan_out_work: usize,
    /// Access rules and per-room options. These can be reloaded at runtime.
    pub access: Arc<ArcSwap<Access>>,
    /// This node's random ticket key, or `None` if authentication is disabled.
    pub ticket_key: Option<TicketKey>,
}

/// Maximum number of a room's messages awaiting delivery to a node with listeners. Senders wait at
/// this limit. The value is a guess.
const ROOM_UNDELIVERED_MAX: usize = 8192;
/// Maximum total size of those messages.
const ROOM_UNDELIVERED_BYTES_MAX: usize = 8 * 1024 * 1024;

impl RouterConfig {
    /// Returns whether the cluster has an archive, so that rooms can be passive.
    pub fn has_archive(&self) -> bool {
        let filter = &self.streams.feed.filter;
        filter.serves(ringpost_chat::Consumer::Archive)
    }

    /// Derives the router settings from a node's configuration and access rules.
    pub fn new(config: &Config, access: Arc<ArcSwap<Access>>) -> Self {
        let inbox = &config.inbox;
        let room = &config.room;
        let webhook = &config.webhook;
        let events = webhook.url.as_ref().map_or(&[][..], |_| &webhook.events);
        let rooms = StreamLimits {
            unread_max: ROOM_UNDELIVERED_MAX,
            unread_bytes_max: ROOM_UNDELIVERED_BYTES_MAX,
            read_max: room.messages_max,
            read_bytes_max: room.bytes_max,
            age_max_ms: millis(room.age_max),
            ids_max: room.dedupe_ids_max,
            when_full: WhenFull::Reject,
        };
        // A conversation may drop messages that nobody asked it to only if the archive has them.
        let unset = if config.archive.enabled {
            StreamLimits {
                read_max: RoomConfig::ARCHIVED_MESSAGES,
                read_bytes_max: RoomConfig::ARCHIVED_BYTES,
                age_max_ms: millis(RoomConfig::ARCHIVED_AGE),
                ..rooms
            }
        } else {
            rooms.keeping_all()
        };
        let age_ms = |age: Option<Duration>| age.map(|age| millis(age.min(MESSAGE_AGE_MAX)));
        let streams = PartitionConfig {
            replication: ringpost_replication::Config {
                min_replicas: config.min_replicas,
                repair_after_ms: config.repair_after.map(millis),
            },
            inboxes: StreamLimits {
                unread_max: inbox.messages_max,
                unread_bytes_max: inbox.bytes_max,
                read_max: inbox.messages_max,
                read_bytes_max: inbox.bytes_max,
                age_max_ms: age_ms(inbox.age_max).unwrap_or(FOREVER),
                ids_max: inbox.dedupe_ids_max,
                when_full: WhenFull::Reject,
            },
            rooms,
            conversations: StreamLimits {
                read_max: room.conversation_messages_max.unwrap_or(unset.read_max),
                read_bytes_max: room.conversation_bytes_max.unwrap_or(unset.read_bytes_max),
                age_max_ms: age_ms(room.conversation_age).unwrap_or(unset.age_max_ms),
                ..rooms
            },
            room_members_max: room.members_max,
            user_rooms_max: room.per_user_max,
            request_timeout: config.limits.request_timeout,
            ids_ms: millis(inbox.dedupe_window),
            absence_ms: millis(config.max_absence.unwrap_or(Config::MAX_ABSENCE)),
            node_bytes_max: inbox.node_bytes_max,
            message_bytes_max: config.limits.message_bytes_max,
            open_bytes_max: config.limits.open_bytes_max,
            quotas: inbox.quotas,
            passivate_after_ms: millis(config.archive.passivate_after),
            archive_age_ms: config.archive.age_max.map(millis),
            feed: FeedConfig {
                filter: FeedFilter::new(events, config.archive.enabled),
                bytes_max: percent_of(inbox.node_bytes_max, webhook.feed_quota),
                unread_after_ms: millis(webhook.unread_after),
            },
        };
        Self {
            node: config.clone(),
            streams,
            fan_out_work: FAN_OUT_WORK,
            access,
            ticket_key: None,
        }
    }
}
