//! The value types and parsers of the settings that only `serve` has.

use std::path::PathBuf;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use clap::builder::{PathBufValueParser, TypedValueParser};
use ringpost_base::config::{millis, parse_duration};

/// When writes are synced to disk. In every mode, a replica hands a write to the kernel before it
/// acknowledges it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskSync {
    /// Before they are acknowledged if they have only one replica, and otherwise within 100 ms.
    Auto,
    /// Before they are acknowledged.
    Always,
    /// In the background, within the given interval.
    Within(Duration),
}

impl DiskSync {
    /// Returns the time within which a change is synced even if nothing waits for that.
    #[doc(hidden)]
    pub const fn interval(self) -> Duration {
        match self {
            Self::Auto | Self::Always => Duration::from_millis(100),
            Self::Within(time) => time,
        }
    }
}

/// The minimum number of replicas that must store a message before it is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MinReplicas {
    /// Two in a cluster of three or more nodes, and one otherwise.
    Auto,
    /// A fixed number, regardless of the cluster's size.
    Fixed(u8),
}

impl MinReplicas {
    /// Returns the effective minimum for a cluster of `known` members (live or absent) with a
    /// replication factor of `replicas`.
    pub fn effective(self, known: usize, replicas: usize) -> usize {
        match self {
            // In a two-node cluster, there is no spare node to replace a missing replica.
            Self::Auto if known < 3 => 1,
            Self::Auto => replicas.min(2),
            Self::Fixed(count) => count.into(),
        }
    }
}

/// A type of webhook event.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WebhookEvent {
    /// A session was established.
    Connected,
    /// An established session ended.
    Disconnected,
    /// A message was rejected because the recipient's inbox was full.
    InboxFull,
    /// A node failed, which ended all of its sessions.
    NodeDown,
    /// A user did not read a message in time.
    Unread,
    /// A message was accepted.
    Message,
    /// A message was edited, deleted, completed or canceled, or timed out.
    Changed,
    /// A reaction was added or removed.
    Reacted,
    /// A member was added, updated or removed.
    Member,
    /// A member's read position advanced.
    Read,
    /// All messages in a stream, or from a sender, were removed.
    Removed,
    /// Events were dropped. This type cannot be disabled.
    Gap,
}

impl WebhookEvent {
    /// Returns the name used in `--webhook-events` and in webhook payloads.
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Connected => "connected",
            Self::Disconnected => "disconnected",
            Self::InboxFull => "inbox_full",
            Self::NodeDown => "node_down",
            Self::Unread => "unread",
            Self::Message => "message",
            Self::Changed => "changed",
            Self::Reacted => "reacted",
            Self::Member => "member",
            Self::Read => "read",
            Self::Removed => "removed",
            Self::Gap => "gap",
        }
    }
}

impl FromStr for WebhookEvent {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut events = Self::value_variants().iter().copied();
        let event = events.find(|event| event.as_str() == text);
        event.ok_or(
            "valid events are connected, disconnected, inbox_full, node_down, unread, message, \
             changed, reacted, member, read and removed",
        )
    }
}

/// Parses `--data-dir`: `none` or a path.
pub(super) fn data_dir() -> impl TypedValueParser<Value = Option<PathBuf>> {
    let is_none = |text: &str| text.trim().eq_ignore_ascii_case("none");
    PathBufValueParser::new().map(move |path| (!path.to_str().is_some_and(is_none)).then_some(path))
}

/// Parses `--sync`: `auto`, `always` or a duration.
pub(super) fn sync(text: &str) -> Result<DiskSync, &'static str> {
    match parse_duration(text) {
        _ if text == "auto" => Ok(DiskSync::Auto),
        _ if text == "always" => Ok(DiskSync::Always),
        Ok(time) if (10..=60_000).contains(&millis(time)) => Ok(DiskSync::Within(time)),
        _ => Err("it must be auto, always, or a time of 10ms to 60s"),
    }
}

/// Parses `--min-replicas`: `auto` or a number.
pub(super) fn min_replicas(text: &str) -> Result<MinReplicas, &'static str> {
    match text.parse() {
        _ if text == "auto" => Ok(MinReplicas::Auto),
        Ok(count) => Ok(MinReplicas::Fixed(count)),
        Err(_) => Err("it must be auto, or a number from 1 to --replicas"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn webhook_events_are_parsed_from_their_names() {
        for name in ["connected", "disconnected", "unread", "inbox_full"] {
            assert_eq!(name.parse().map(WebhookEvent::as_str), Ok(name));
        }
    }
}
