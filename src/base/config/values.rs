//! Value types and parsers for settings. Flags, environment variables and the TOML file all share
//! the same syntax.

#![expect(
    clippy::missing_errors_doc,
    reason = "a parser fails on what it does not describe"
)]

use std::io::Read as _;
use std::net::{IpAddr, SocketAddr};
use std::path::Path;
use std::str::FromStr;
use std::time::Duration;

use ipnet::IpNet;

use crate::id::{InvalidId, NodeId, ZoneName};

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
pub fn duration_text(time: Duration) -> String {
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

/// Parses a non-negative integer that fits in `T`.
pub fn number<T: TryFrom<u64>>(text: &str) -> Result<T, ValueError> {
    let number: u64 = text.parse().map_err(|_| ValueError::Number)?;
    let bits = 8 * size_of::<T>();
    T::try_from(number).map_err(|_| ValueError::TooLarge(bits))
}

/// Parses a node ID.
pub fn node_id(text: &str) -> Result<NodeId, ValueError> {
    NodeId::new(text).map_err(ValueError::NodeId)
}

/// Parses a zone name. An empty string, which Kubernetes passes for a missing pod label, means no
/// zone.
pub fn zone(text: &str) -> Result<Option<ZoneName>, ValueError> {
    if text.is_empty() {
        return Ok(None);
    }
    ZoneName::new(text).map(Some).map_err(ValueError::NodeId)
}

/// Parses `IP:PORT`. Host names are not accepted.
pub fn socket_address(text: &str) -> Result<SocketAddr, ValueError> {
    text.parse().map_err(|_| ValueError::SocketAddress)
}

/// Splits a list value into its items, without the whitespace around them.
///
/// Items are normally separated by commas. Those from a TOML array are NUL-terminated instead, so
/// that they can contain commas.
pub fn parts(text: &str) -> Vec<&str> {
    if let Some(array) = text.strip_suffix('\0') {
        return array.split('\0').map(str::trim).collect();
    }
    let parts = text.split(',').map(str::trim);
    parts.filter(|part| !part.is_empty()).collect()
}

/// Parses a list. See [`parts`] for the syntax.
pub fn list<T: FromStr>(text: &str) -> Result<Vec<T>, T::Err> {
    parts(text).into_iter().map(str::parse).collect()
}

/// Parses a list of networks. A bare IP address is treated as a single-host network.
pub fn networks(text: &str) -> Result<Vec<IpNet>, ValueError> {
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
        assert_eq!(list::<String>(" a,b\0c \0").unwrap(), ["a,b", "c"]);
    }

    #[test]
    fn an_empty_zone_means_none_and_a_blank_one_is_rejected() {
        assert_eq!(zone("").unwrap(), None);
        assert_eq!(zone("eu-1a").unwrap(), ZoneName::new("eu-1a").ok());
        assert!(zone(" ").is_err());
    }
}
