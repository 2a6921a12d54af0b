//! Value types and parsers for settings. Flags, environment variables and the TOML file all share
//! the same syntax.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use ipnet::IpNet;

use crate::id::{InvalidId, NodeId, ZoneName};

/// When writes are synced to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskSync {
    /// Before they are acknowledged.
    Always,
    /// In the background, within the given interval.
    Within(Duration),
}

/// The minimum number of replicas that must store a message before it is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MinCopies {
    /// Two in a cluster of three or more nodes, and one otherwise.
    Auto,
    /// A fixed number, regardless of the cluster's size.
    Fixed(u8),
}

impl MinCopies {
    /// Returns the effective minimum for a cluster of `known` members (live or absent) with a
    /// replication factor of `replicas`.
    pub fn effective(self, known: usize, replicas: usize) -> usize {
        match self {
            // In a two-node cluster, there is no spare node to replace a missing replica.
            Self::Auto if known < 3 => 1,
            Self::Auto => replicas.min(2),
            Self::Fixed(copies) => copies.into(),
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

/// An error parsing a setting's value. The message describes the expected format.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// The value is not a duration, or not a whole number of milliseconds.
    #[error(
        "it must be a duration in whole milliseconds, such as 500ms, 30s, 5m, 1h or 30d, or a \
         number of seconds"
    )]
    Duration,
    /// The value is not valid for `--sync`.
    #[error("it must be always, or a time of 10ms to 60s")]
    Sync,
    /// The value is not valid for `--min-copies`.
    #[error("it must be auto, or a number from 1 to --replicas")]
    MinCopies,
    /// The value is not a non-negative integer.
    #[error("it must be a whole number, 0 or more")]
    Number,
    /// The number does not fit in the given number of bits.
    #[error("it is too large; at most 2^{0} - 1 would fit")]
    TooLarge(usize),
    /// The value is not a valid node ID or zone name.
    #[error("{0}; use 1 to 64 characters from A-Z a-z 0-9 . _ -")]
    NodeId(InvalidId),
    /// The value is not an IP address and port.
    #[error("it must be IP:PORT, such as 127.0.0.1:7001 or [::1]:0")]
    SocketAddress,
    /// The given list item is not an IP address or network.
    #[error("{0} is not an address or a network, such as 10.0.0.0/8 or fd00::/8")]
    Network(String),
}

/// An error reading a configured file. The message never includes the file's contents.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file is larger than the given number of bytes.
    #[error("it has more than {0} bytes")]
    TooLarge(u64),
    /// The file could not be read. The I/O error is kept as text so that errors can be compared.
    #[error("it cannot be read ({0})")]
    Unreadable(String),
}

/// Parses a duration such as `500ms`, `30s`, `5m`, `1h` or `30d`. A bare number means seconds, and
/// a day is always 24 hours.
///
/// # Errors
///
/// Returns [`ValueError::Duration`] if the text is malformed or is not a whole number of
/// milliseconds.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = text[..text.len() - unit.len()].parse::<f64>().ok();
    let seconds_per_unit = match unit.trim_start() {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        "d" => 86_400.0,
        _ => return Err(ValueError::Duration),
    };
    number
        .and_then(|n| Duration::try_from_secs_f64(n * seconds_per_unit).ok())
        .filter(|duration| duration.subsec_nanos() % 1_000_000 == 0)
        .ok_or(ValueError::Duration)
}

/// Formats a duration for [`parse_duration`], using the largest unit that divides it evenly.
pub(super) fn duration_text(time: Duration) -> String {
    const UNITS_MS: [(&str, u128); 5] = [
        ("d", 86_400_000),
        ("h", 3_600_000),
        ("m", 60_000),
        ("s", 1000),
        ("ms", 1),
    ];
    if time.is_zero() {
        return "0s".to_owned();
    }
    for (unit, unit_ms) in UNITS_MS {
        if time.as_nanos().is_multiple_of(unit_ms * 1_000_000) {
            return format!("{}{unit}", time.as_millis() / unit_ms);
        }
    }
    format!("{time:?}")
}

/// Converts a duration to whole milliseconds, saturating at `u64::MAX`.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Reads a configured file of at most `bytes_max` bytes.
///
/// # Errors
///
/// Returns [`FileError`] if the file is unreadable or too large.
pub fn read_file(path: &Path, bytes_max: u64) -> Result<Vec<u8>, FileError> {
    // Bound the read, because the path could be an endless device such as `/dev/zero`.
    let read = std::fs::File::open(path).and_then(|file| {
        let mut bytes = Vec::new();
        file.take(bytes_max + 1).read_to_end(&mut bytes)?;
        Ok(bytes)
    });
    match read {
        Ok(bytes) if bytes.len() as u64 <= bytes_max => Ok(bytes),
        Ok(_) => Err(FileError::TooLarge(bytes_max)),
        Err(error) => Err(FileError::Unreadable(error.to_string())),
    }
}

/// Parses `--sync`: `always` or a duration.
pub(super) fn sync(text: &str) -> Result<DiskSync, ValueError> {
    match parse_duration(text) {
        _ if text == "always" => Ok(DiskSync::Always),
        Ok(time) if (10..=60_000).contains(&millis(time)) => Ok(DiskSync::Within(time)),
        _ => Err(ValueError::Sync),
    }
}

/// Parses `--min-copies`: `auto` or a number.
pub(super) fn min_copies(text: &str) -> Result<MinCopies, ValueError> {
    match text.parse() {
        _ if text == "auto" => Ok(MinCopies::Auto),
        Ok(copies) => Ok(MinCopies::Fixed(copies)),
        Err(_) => Err(ValueError::MinCopies),
    }
}

/// Parses a non-negative integer that fits in `T`.
pub(super) fn number<T: TryFrom<u64>>(text: &str) -> Result<T, ValueError> {
    let number: u64 = text.parse().map_err(|_| ValueError::Number)?;
    let bits = 8 * size_of::<T>();
    T::try_from(number).map_err(|_| ValueError::TooLarge(bits))
}

/// Parses a node ID.
pub(super) fn node_id(text: &str) -> Result<NodeId, ValueError> {
    NodeId::new(text).map_err(ValueError::NodeId)
}

/// Parses a zone name. An empty string, which Kubernetes passes for a missing pod label, means no
/// zone.
pub(super) fn zone(text: &str) -> Result<Option<ZoneName>, ValueError> {
    if text.is_empty() {
        return Ok(None);
    }
    ZoneName::new(text).map(Some).map_err(ValueError::NodeId)
}

/// Parses `IP:PORT`. Host names are not accepted.
pub(super) fn socket_address(text: &str) -> Result<SocketAddr, ValueError> {
    text.parse().map_err(|_| ValueError::SocketAddress)
}

/// Splits a list value into its items.
///
/// Items are normally separated by commas. Those from a TOML array are NUL-terminated instead, so
/// that they can contain commas.
pub fn parts(text: &str) -> Vec<&str> {
    if let Some(array) = text.strip_suffix('\0') {
        return array.split('\0').collect();
    }
    let parts = text.split(',').map(str::trim);
    parts.filter(|part| !part.is_empty()).collect()
}

/// Parses a list. See [`parts`] for the syntax.
pub(super) fn list<T: FromStr>(text: &str) -> Result<Vec<T>, T::Err> {
    parts(text).into_iter().map(str::parse).collect()
}

/// Parses a list of networks. A bare IP address is treated as a single-host network.
pub(super) fn networks(text: &str) -> Result<Vec<IpNet>, ValueError> {
    let network = |text: &str| {
        let network = text.parse().or_else(|_| text.parse().map(IpAddr::into));
        network.map_err(|_| ValueError::Network(text.to_owned()))
    };
    parts(text).into_iter().map(network).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lists_are_separated_by_commas() {
        assert_eq!(list::<String>(" a:1, b:2,").unwrap(), ["a:1", "b:2"]);
        assert!(list::<String>("").unwrap().is_empty());
    }

    #[test]
    fn an_empty_zone_means_none_and_a_blank_one_is_rejected() {
        assert_eq!(zone("").unwrap(), None);
        assert_eq!(zone("eu-1a").unwrap(), ZoneName::new("eu-1a").ok());
        assert!(zone(" ").is_err());
    }

    #[test]
    fn webhook_events_are_parsed_from_their_names() {
        for name in ["connected", "disconnected", "unread", "inbox_full"] {
            assert_eq!(name.parse().map(WebhookEvent::as_str), Ok(name));
        }
    }
}
