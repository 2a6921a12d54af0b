//! JSON encoding and IDs for feed events. Every event passed to this module must be a single
//! [part](FeedEvent::part).

use std::sync::Arc;

use aws_lc_rs::digest::{SHA256, digest};
use ringpost_base::id::NodeId;
use ringpost_base::util::json::{self, AsText, Verbatim};
use ringpost_chat::{
    ChangeKind, EpochId, EventKind, FeedEvent, Mentions, MessageName, MessageRecord, MessageState,
    Millis, Permissions,
};
use ringpost_common::config::WebhookEvent;
use ringpost_common::id::StreamKey;
use serde::Serialize;

/// Returns an event's ID as 32 hexadecimal digits. The ID does not depend on the node or on the
/// event's position in the feed.
///
/// A message is identified by its stream, sender and message ID. A message ID can be reused after
/// `dedupe_ms`, so the hash also covers the `dedupe_ms`-long period in which the message was
/// accepted. The version itself cannot be used, because a retry after data loss gives the same
/// message a new version.
pub fn event_id(event: &FeedEvent, dedupe_ms: Millis) -> String {
    let message = event.record().map(|record| {
        let period = record.version.unix_ms() / dedupe_ms.max(1);
        (record.message.from(), record.message.id(), period)
    });
    let (user, numbers) = match &event.kind {
        EventKind::Message(_) | EventKind::Reacted(_) => (None, [0; 2]),
        EventKind::Changed(record) => (None, [record.revision.0, 0]),
        EventKind::Unread { users, .. } => (Some(users[0].user.as_str()), [0; 2]),
        EventKind::Member {
            user,
            permissions,
            version,
        } => (
            Some(user.as_str()),
            [version.0, permissions.is_some().into()],
        ),
        // The time alone is not unique: the owner's clock may not advance between two reads.
        EventKind::Read { user, position } => (Some(user.as_str()), [event.at.0, position.offset]),
        EventKind::Removed { version, .. } => (
            event.removed_sender(),
            [version.0, event.only_stream().is_some().into()],
        ),
        EventKind::Gap(gap) => (None, [event.at.0, gap.count]),
        EventKind::Rows(_) | EventKind::Saved(_) => (None, [event.at.0, 0]),
    };
    let identity = (
        event.name().map_or("", WebhookEvent::as_str),
        event.stream.full_name(),
        message,
        user,
        numbers,
    );
    let hash = digest(&SHA256, &json::to_vec(&identity));
    let first = hash.as_ref().first_chunk().expect("SHA-256 has 32 bytes");
    format!("{:032x}", u128::from_be_bytes(*first))
}

/// An event's wire format.
#[derive(Serialize)]
struct EventJson<'a> {
    r#type: &'static str,
    id: String,
    ts: u64,
    node: &'a str,
    /// `None` if the event affects multiple streams.
    stream: Option<String>,
    #[serde(flatten)]
    message: Option<MessageJson<'a>>,
    #[serde(flatten)]
    details: Details<'a>,
}

#[derive(Serialize)]
struct MessageJson<'a> {
    epoch: AsText<EpochId>,
    offset: u64,
    from: &'a str,
    message_id: &'a str,
    body: Verbatim<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<&'static str>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    truncated: bool,
    #[serde(skip_serializing_if = "Option::is_none")]
    mentions: Option<Mentions<'a>>,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    silent: bool,
}

impl<'a> From<&'a MessageRecord> for MessageJson<'a> {
    fn from(record: &'a MessageRecord) -> Self {
        Self {
            epoch: AsText(record.position.epoch),
            offset: record.position.offset,
            from: record.message.from(),
            message_id: record.message.id(),
            body: Verbatim(record.message.body()),
            state: record.message.state().map(MessageState::as_str),
            truncated: record.message.meta_and_body().0.is_truncated,
            mentions: record.message.mentions(),
            silent: record.message.is_silent(),
        }
    }
}

#[derive(Serialize)]
#[serde(untagged)]
enum Details<'a> {
    Message {
        version: u64,
    },
    Unread {
        user: &'a str,
        count: u32,
        mentioned: bool,
    },
    Reacted {
        epoch: AsText<EpochId>,
        offset: u64,
        from: &'a str,
        author: &'a str,
        target: &'a str,
        name: Verbatim<'a>,
        on: bool,
        count: u32,
        version: u64,
    },
    Member {
        room: &'a str,
        user: &'a str,
        member: bool,
        #[serde(skip_serializing_if = "Option::is_none")]
        permissions: Option<Permissions>,
        version: u64,
    },
    Read {
        room: &'a str,
        user: &'a str,
        epoch: AsText<EpochId>,
        offset: u64,
    },
    Removed {
        from: Option<&'a str>,
        version: u64,
    },
    Gap {
        count: u64,
        until: u64,
        #[serde(skip_serializing_if = "Option::is_none")]
        from: Option<&'a str>,
        #[serde(skip_serializing_if = "Option::is_none")]
        message_id: Option<&'a str>,
    },
}

fn details(event: &FeedEvent) -> Details<'_> {
    let room = event.stream.as_str();
    match &event.kind {
        EventKind::Message(record) | EventKind::Changed(record) => Details::Message {
            version: record.version.max(record.revision).0,
        },
        EventKind::Unread { users, .. } => Details::Unread {
            user: users[0].user.as_str(),
            count: users[0].count,
            mentioned: users[0].is_mentioned,
        },
        EventKind::Reacted(record) => {
            let change = record.message.change();
            Details::Reacted {
                epoch: AsText(record.position.epoch),
                offset: record.position.offset,
                from: record.message.from(),
                author: change.map_or("", |change| change.author),
                target: change.map_or("", |change| change.target),
                name: Verbatim(record.message.body()),
                on: change.is_some_and(|change| change.kind == ChangeKind::React),
                count: change.map_or(0, |change| change.count),
                version: record.version.0,
            }
        }
        EventKind::Member {
            user,
            permissions,
            version,
        } => Details::Member {
            room,
            user: user.as_str(),
            member: permissions.is_some(),
            permissions: *permissions,
            version: version.0,
        },
        EventKind::Read { user, position } => Details::Read {
            room,
            user: user.as_str(),
            epoch: AsText(position.epoch),
            offset: position.offset,
        },
        EventKind::Removed { version, .. } => Details::Removed {
            from: event.removed_sender(),
            version: version.0,
        },
        EventKind::Rows(_) | EventKind::Saved(_) => {
            unreachable!("only the archive receives this event")
        }
        EventKind::Gap(gap) => Details::Gap {
            count: gap.count,
            until: gap.until.unix_ms(),
            from: gap.message.as_ref().map(MessageName::sender),
            message_id: gap.message.as_ref().map(MessageName::id),
        },
    }
}

/// Encodes feed events as a webhook request body from `node`. `dedupe_ms` is passed to
/// [`event_id`].
pub fn feed_body(node: &NodeId, events: &[Arc<FeedEvent>], dedupe_ms: Millis) -> Vec<u8> {
    #[derive(Serialize)]
    struct Body<'a> {
        events: Vec<EventJson<'a>>,
    }
    let events = events.iter().map(|event| EventJson {
        r#type: event.name().map_or("", WebhookEvent::as_str),
        id: event_id(event, dedupe_ms),
        ts: match &event.kind {
            EventKind::Message(record) => record.message.ts_ms,
            _ => event.at.unix_ms(),
        },
        node: node.as_str(),
        stream: event.only_stream().map(StreamKey::full_name),
        message: event
            .record()
            .filter(|record| !record.message.is_change())
            .map(MessageJson::from),
        details: details(event),
    });
    let events = events.collect();
    json::to_vec(&Body { events })
}

#[cfg(test)]
mod tests {
    use ringpost_chat::{Message, Meta, Position, UnreadCount, Version};
    use ringpost_common::id::UserId;

    use super::*;

    fn event(kind: EventKind) -> FeedEvent {
        FeedEvent {
            stream: StreamKey::Inbox(UserId::new("bob").unwrap()),
            at: Version(1),
            kind,
        }
    }

    fn record(meta: Meta<'_>, accepted_ms: u64) -> MessageRecord {
        let message = Message::joined("ann", "m", meta, r#""x""#, 0, false);
        MessageRecord::new(message, Position::START, Version::at_ms(accepted_ms))
    }

    fn unread(user: &str, meta: Meta<'_>) -> FeedEvent {
        let count = UnreadCount {
            user: UserId::new(user).unwrap(),
            count: 1,
            is_mentioned: false,
        };
        event(EventKind::Unread {
            users: [count].into(),
            record: record(meta, 0),
        })
    }

    #[test]
    fn a_reused_message_id_gets_a_new_event_id() {
        let [first, second] = [0, 60_000].map(|accepted_ms| {
            let kind = EventKind::Message(record(Meta::default(), accepted_ms));
            event_id(&event(kind), 40_000)
        });
        assert_ne!(first, second);
    }

    #[test]
    fn each_recipient_of_an_unread_event_gets_its_own_event_id() {
        let [bob, cy] = ["bob", "cy"].map(|user| event_id(&unread(user, Meta::default()), 1));
        assert_ne!(bob, cy);
    }

    #[test]
    fn marks_truncated_messages() {
        let meta = Meta {
            is_truncated: true,
            ..Meta::default()
        };
        let events = [Arc::new(unread("bob", meta))];
        let body = String::from_utf8(feed_body(&NodeId::new("n1").unwrap(), &events, 1)).unwrap();
        assert!(body.contains(r#""body":"x","truncated":true"#), "{body}");
    }
}
