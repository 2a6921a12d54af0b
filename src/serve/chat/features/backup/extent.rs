//! Decides whether a cluster would keep the messages of a backup.
//!
//! Plain rooms and acknowledged inbox messages in memory are replay buffers, which a restore may
//! shorten. All other messages are described by [`Extent`]s, which must fit the cluster's settings.

use ringpost_common::id::StreamKey;

use super::saved::SavedStream;
use crate::context::PartitionConfig;
use crate::model::{Consumer, LimitRules};

const HOUR_MS: u64 = 3_600_000;

/// The messages of one stream that a restore must not drop.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Extent {
    /// For an inbox, the extent covers the unread messages, and for a room, a conversation.
    pub stream: StreamKey,
    /// Whether it covers the [archived](SavedStream::is_archived) messages instead.
    pub is_archived: bool,
    pub messages: u64,
    pub bytes: u64,
    /// The lowest [`SavedMessage::accepted_ms`](super::SavedMessage::accepted_ms).
    pub oldest_ms: u64,
}

/// Why a cluster would drop messages, and what the operator can change.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Loss {
    #[error("{0} has archived messages: start the nodes with --archive")]
    NoArchive(String),
    #[error("{stream} has {what} that are {hours} h old: raise {setting}")]
    Age {
        stream: String,
        what: &'static str,
        hours: u64,
        setting: &'static str,
    },
    #[error("{0} has {1} messages: raise --max-conversation-messages, or its rule's `messages`")]
    Messages(String, u64),
    #[error("{0} has {1} bytes of messages: raise --max-conversation-bytes, or its rule's `bytes`")]
    Bytes(String, u64),
}

impl Extent {
    /// Adds a portion to a list of extents. The portions of a stream are consecutive in a backup.
    pub fn add(extents: &mut Vec<Self>, saved: &SavedStream) {
        if saved.stream.is_room() && !saved.has_tally() && !saved.is_archived {
            return;
        }
        for message in saved.messages.iter().filter(|message| !message.is_acked) {
            let bytes = message.message.size() as u64;
            match extents.last_mut() {
                Some(last)
                    if (&last.stream, last.is_archived) == (&saved.stream, saved.is_archived) =>
                {
                    last.messages += 1;
                    last.bytes += bytes;
                    last.oldest_ms = last.oldest_ms.min(message.accepted_ms);
                }
                _ => extents.push(Self {
                    stream: saved.stream.clone(),
                    is_archived: saved.is_archived,
                    messages: 1,
                    bytes,
                    oldest_ms: message.accepted_ms,
                }),
            }
        }
    }

    /// Checks that a node with these settings would keep all of the messages.
    ///
    /// # Errors
    ///
    /// Returns the first setting under which it would not.
    pub fn check(
        &self,
        config: &PartitionConfig,
        rules: &dyn LimitRules,
        unix_ms: u64,
    ) -> Result<(), Loss> {
        let name = || self.stream.full_name();
        let age_ms = unix_ms.saturating_sub(self.oldest_ms);
        let check_age = |age_max_ms, what, setting| {
            (age_ms < age_max_ms)
                .then_some(())
                .ok_or_else(|| Loss::Age {
                    stream: name(),
                    what,
                    hours: age_ms / HOUR_MS,
                    setting,
                })
        };
        let has_archive = config.feed.filter.serves(Consumer::Archive);
        if let Some(age_max_ms) = config.archive_age_ms.filter(|_| has_archive) {
            check_age(age_max_ms, "messages", "--archive-age")?;
        }
        if self.is_archived {
            return has_archive
                .then_some(())
                .ok_or_else(|| Loss::NoArchive(name()));
        }
        if !self.stream.is_room() {
            let limits = rules.limits(&self.stream, config.inboxes);
            return check_age(limits.age_max_ms, "unread messages", "--inbox-age");
        }
        // The limits apply only to memory, and never to a conversation's last message.
        if has_archive || self.messages == 1 {
            return Ok(());
        }
        let limits = rules.limits(&self.stream, config.conversations);
        if exceeds_with_slack(self.messages, limits.read_max) {
            return Err(Loss::Messages(name(), self.messages));
        }
        if exceeds_with_slack(self.bytes, limits.read_bytes_max) {
            return Err(Loss::Bytes(name(), self.bytes));
        }
        let setting = "--conversation-age, or its rule's `age`";
        check_age(limits.age_max_ms, "messages", setting)
    }
}

/// See [`Stream::has_surplus`](crate::Stream::has_surplus).
fn exceeds_with_slack(value: u64, limit: usize) -> bool {
    value - value / 64 > limit as u64
}
