//! The values of settings as text, the same in flags, environment variables and files.

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use clap::ValueEnum;
use ipnet::IpNet;

use crate::id::{InvalidId, NodeId, ZoneName};

/// When changes are written to disk.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DiskSync {
    /// Before they are confirmed.
    Always,
    /// Within this time.
    Within(Duration),
}

/// How many nodes must store a message before it is accepted.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MinCopies {
    /// Two in a cluster of three or more nodes, else one.
    Auto,
    /// This number, whatever the size of the cluster.
    Fixed(u8),
}

impl MinCopies {
    /// Returns the number for a cluster of `known` nodes, live or absent, that wants `replicas` copies.
    pub fn in_force(self, known: usize, replicas: usize) -> usize {
        match self {
            // One of two nodes must be able to go on alone.
            Self::Auto if known < 3 => 1,
            Self::Auto => replicas.min(2),
            Self::Fixed(copies) => copies.into(),
        }
    }
}

/// An event that webhooks report.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
pub enum WebhookEvent {
    /// A session was welcomed.
    Connected,
    /// A session that was welcomed has ended.
    Disconnected,
    /// A message was refused because its user's inbox was full.
    InboxFull,
    /// A node has died, so its sessions have ended.
    NodeDown,
    /// A user has not read a message in time.
    Unread,
    /// A message was accepted.
    Message,
    /// A message was edited, deleted, completed, cancelled or has timed out.
    Changed,
    /// A reaction was turned on or off.
    Reacted,
    /// A membership has begun, changed or ended.
    Member,
    /// A member has read.
    Read,
    /// The messages of a stream or of a sender were removed.
    Removed,
    /// Events were given up. This one is always sent.
    Gap,
}

impl WebhookEvent {
    /// The name in settings and in requests.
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
        event.ok_or("there are connected, disconnected, inbox_full, node_down, unread, message, changed, reacted, member, read and removed")
    }
}

/// Why a text is not a value of its setting. The message says what would do.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum ValueError {
    /// Not a duration, or one with a fraction of a millisecond.
    #[error(
        "it must be a duration in whole milliseconds, such as 500ms, 30s, 5m, 1h or 30d, or a number of seconds"
    )]
    Duration,
    /// Not a value of `--sync`.
    #[error("it must be always, or a time of 10ms to 60s")]
    Sync,
    /// Not a value of `--min-copies`.
    #[error("it must be auto, or a number from 1 to --replicas")]
    MinCopies,
    /// Not a whole number.
    #[error("it must be a whole number, 0 or more")]
    Number,
    /// A number that does not fit into so many bits.
    #[error("it is too large; at most 2^{0} - 1 would fit")]
    TooLarge(usize),
    /// Not the name of a node or of a zone.
    #[error("{0}; use 1 to 64 of A-Z a-z 0-9 . _ -")]
    NodeId(InvalidId),
    /// Not an IP address with a port.
    #[error("it must be IP:PORT, such as 127.0.0.1:7001 or [::1]:0")]
    SocketAddress,
    /// This part of a list is not a network.
    #[error("{0} is not an address or a network, such as 10.0.0.0/8 or fd00::/8")]
    Network(String),
}

/// Why a file that a setting names cannot be used. The message quotes nothing of the file.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum FileError {
    /// The file exceeds this size in bytes.
    #[error("it has more than {0} bytes")]
    TooLarge(u64),
    /// Has the text of the I/O error, so that two attempts can be compared.
    #[error("it cannot be read ({0})")]
    Unreadable(String),
}

/// Reads a duration such as `500ms`, `30s`, `5m`, `1h` or `30d`, or a number of seconds. A day has 24 hours.
///
/// # Errors
/// [`ValueError::Duration`], whose message says which forms are allowed.
pub fn parse_duration(text: &str) -> Result<Duration, ValueError> {
    let unit = text.trim_start_matches(|c: char| c.is_ascii_digit() || c == '.');
    let number = text[..text.len() - unit.len()].parse::<f64>().ok();
    let seconds = match unit.trim_start() {
        "ms" => 0.001,
        "" | "s" => 1.0,
        "m" => 60.0,
        "h" => 3600.0,
        "d" => 86_400.0,
        _ => f64::NAN,
    };
    let duration = number.and_then(|n| Duration::try_from_secs_f64(n * seconds).ok());
    let duration = duration.filter(|time| time.subsec_nanos() % 1_000_000 == 0);
    duration.ok_or(ValueError::Duration)
}

/// Writes a duration as [`parse_duration`] reads it, in the largest unit that divides it.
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

/// The whole milliseconds of a duration.
pub fn millis(time: Duration) -> u64 {
    u64::try_from(time.as_millis()).unwrap_or(u64::MAX)
}

/// Reads a file that a setting names. The error quotes nothing of it.
pub fn read_file(path: &Path, bytes_max: u64) -> Result<Vec<u8>, FileError> {
    // The path may name a device that has no end.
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

/// Reads the value of `--sync`: `always`, or a duration.
pub(super) fn sync(text: &str) -> Result<DiskSync, ValueError> {
    match parse_duration(text) {
        _ if text == "always" => Ok(DiskSync::Always),
        Ok(time) if (10..=60_000).contains(&millis(time)) => Ok(DiskSync::Within(time)),
        _ => Err(ValueError::Sync),
    }
}

/// Reads the value of `--min-copies`: `auto`, or a number.
pub(super) fn min_copies(text: &str) -> Result<MinCopies, ValueError> {
    match text.parse() {
        _ if text == "auto" => Ok(MinCopies::Auto),
        Ok(copies) => Ok(MinCopies::Fixed(copies)),
        Err(_) => Err(ValueError::MinCopies),
    }
}

/// Reads a whole number that fits into `T`.
pub(super) fn number<T: TryFrom<u64>>(text: &str) -> Result<T, ValueError> {
    let number: u64 = text.parse().map_err(|_| ValueError::Number)?;
    let bits = 8 * size_of::<T>();
    T::try_from(number).map_err(|_| ValueError::TooLarge(bits))
}

/// Reads the name of a node.
pub(super) fn node_id(text: &str) -> Result<NodeId, ValueError> {
    NodeId::new(text).map_err(ValueError::NodeId)
}

/// Reads the name of a zone. An empty text means none: Kubernetes gives that for a label which a pod does not have.
pub(super) fn zone(text: &str) -> Result<Option<ZoneName>, ValueError> {
    let zone = (!text.is_empty()).then(|| ZoneName::new(text));
    zone.transpose().map_err(ValueError::NodeId)
}

/// Reads `IP:PORT`. Names are not resolved.
pub(super) fn socket_address(text: &str) -> Result<SocketAddr, ValueError> {
    let address = text.parse();
    address.map_err(|_| ValueError::SocketAddress)
}

/// Splits a list. Its parts end with commas, or with NUL if they come from an array in a file, and so may have commas.
pub fn parts(text: &str) -> Vec<&str> {
    if let Some(array) = text.strip_suffix('\0') {
        return array.split('\0').collect();
    }
    let parts = text.split(',').map(str::trim);
    parts.filter(|part| !part.is_empty()).collect()
}

/// Reads a list; see [`parts`].
pub(super) fn list<T: FromStr>(text: &str) -> Result<Vec<T>, T::Err> {
    parts(text).into_iter().map(str::parse).collect()
}

/// Reads a list of networks. An address stands for the network that has only this address.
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
