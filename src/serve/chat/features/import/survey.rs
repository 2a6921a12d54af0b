//! What only a whole file shows: whether each room's messages are in order, and which release's
//! export it is. A survey's size depends on the number of rooms, not of messages.

use std::borrow::Cow;

use indexmap::IndexMap;
use ringpost_common::config::DEFAULT_MESSAGE_BYTES_MAX;
use ringpost_common::id::RoomName;

use super::fields::Fields;
use super::lines::{self, Item, READ_ALL};
use crate::model::can_grow;

/// How far a message may be behind an earlier line, and still be explained by differing clocks.
const SKEW_MS_MAX: u64 = 5_000;
/// The same for an export, whose order is known to be a room's own.
const EXPORT_SKEW_MS_MAX: u64 = 60_000;

/// Why a line cannot be imported.
#[derive(Debug, PartialEq, Eq)]
pub enum LineError {
    Invalid(String),
    /// The file is in another format, so the remaining lines would only repeat the error.
    Unreadable(String),
}

/// The order in which a room's lines must be imported.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Order {
    /// That of the file.
    Exported,
    /// That of the file, except that the lines that are not [anchored](Entry::is_anchored) go first.
    /// A member's unread messages can then be counted as they arrive.
    Written,
    /// By [`Entry::ts_ms`], and then by line.
    Sorted,
    /// By [`Entry::ts_ms`], and then from the last line to the first.
    Reversed,
}

/// A valid line of a room.
#[derive(Debug)]
pub struct Entry<'a> {
    pub text: &'a str,
    /// The room's place in [`Survey::rooms`].
    pub room: usize,
    pub item: Item,
    /// A message's time. Other lines precede all messages, unless they refer to one.
    pub ts_ms: u64,
    /// The latest time in the room so far, which the message counts as if it keeps its place.
    pub latest_ms: u64,
    /// Whether the line's place among the messages means something.
    pub is_anchored: bool,
}

/// How to read a room's lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Reading {
    pub order: Order,
    /// 0.5.0 imported and exported bodies of any shape up to the size of an open message.
    implies_large: bool,
    /// 0.5.0 showed every member's read position as a read receipt.
    implies_reader: bool,
}

impl Reading {
    /// Returns a line with the fields that its release took for granted.
    pub fn explicit(self, line: &str) -> Cow<'_, str> {
        let fields = (self.implies_large || self.implies_reader).then(|| Fields::split(line));
        let Some(Ok(fields)) = fields else {
            return line.into();
        };
        let name = match fields.get("type") {
            Some(r#""message""#) if self.implies_large => "large",
            Some(r#""member""#) if self.implies_reader => "reader",
            _ => return line.into(),
        };
        match fields.get(name) {
            Some(_) => line.into(),
            None => line
                .replacen('{', &format!(r#"{{"{name}":true,"#), 1)
                .into(),
        }
    }
}

/// The releases whose exports have no header.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Release {
    V0_5,
    V0_6,
}

impl Release {
    /// Returns the release that a line's field names belong to, unless they fit both.
    fn of(fields: &Fields<'_>) -> Option<Self> {
        let has = |name| fields.get(name).is_some();
        if ["permissions", "reader", "large"].into_iter().any(has) {
            Some(Self::V0_6)
        } else {
            has("rights").then_some(Self::V0_5)
        }
    }
}

/// What has written a room's lines.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Source {
    /// They follow a header.
    Export,
    /// They look like an export without one: the `room` line comes first, all lines are compact
    /// and start with `type`, and members have an `added_ts`.
    OldExport {
        has_members: bool,
    },
    Other,
}

#[derive(Debug)]
struct Room {
    source: Source,
    release: Option<Release>,
    previous_ms: Option<u64>,
    latest_ms: u64,
    /// How often a message is later than the previous one, and how often earlier.
    steps: (u64, u64),
    /// The most that a message is behind an earlier line.
    lag_ms: u64,
    /// When the first of the members without a `read` was added.
    caught_up_since_ms: u64,
    /// Whether the lines lack a field that an export of 0.6.0 would have written.
    lacks_new_field: bool,
}

impl Room {
    fn new(source: Source) -> Self {
        Self {
            source,
            release: None,
            previous_ms: None,
            latest_ms: 0,
            steps: (0, 0),
            lag_ms: 0,
            caught_up_since_ms: u64::MAX,
            lacks_new_field: false,
        }
    }

    /// Takes a line that is not the room's first `room` line.
    fn note_source(&mut self, text: &str, item: &Item) {
        self.source = match (self.source, item) {
            // Several exports of one room have been joined, in an unknown order.
            (_, Item::Room(_)) => Source::Other,
            (Source::OldExport { .. }, _) if !is_compact(text) => Source::Other,
            (Source::OldExport { .. }, Item::Member(member)) => match member.added() {
                Some(_) => Source::OldExport { has_members: true },
                None => Source::Other,
            },
            (source, _) => source,
        };
    }

    /// Returns the line's [`Entry::ts_ms`] and [`Entry::is_anchored`].
    fn place(&mut self, item: &Item) -> (u64, bool) {
        match item {
            Item::Room(_) => (0, false),
            Item::Member(member) if member.receipt.is_some() => (u64::MAX, true),
            Item::Member(member) => {
                if let Some(added) = member.added().filter(|_| member.read == READ_ALL) {
                    self.caught_up_since_ms = self.caught_up_since_ms.min(added.unix_ms());
                }
                (0, self.previous_ms == Some(member.read.unix_ms()))
            }
            Item::Message { saved, is_large } => {
                let (message, ts_ms) = (&saved.message, saved.message.ts_ms);
                let previous_ms = self.previous_ms.replace(ts_ms).unwrap_or(ts_ms);
                self.steps.0 += u64::from(ts_ms > previous_ms);
                self.steps.1 += u64::from(ts_ms < previous_ms);
                self.latest_ms = self.latest_ms.max(ts_ms);
                self.lag_ms = self.lag_ms.max(self.latest_ms - ts_ms);

                // A member who has caught up with a message that came after it has marked that
                // message, for which 0.6.0 writes `reader`.
                let (meta, body) = message.meta_and_body();
                self.lacks_new_field |= !meta.is_silent && ts_ms > self.caught_up_since_ms
                    || !is_large && body.len() > DEFAULT_MESSAGE_BYTES_MAX && can_grow(body);
                (ts_ms, true)
            }
        }
    }

    fn is_old_export(&self) -> bool {
        self.source == Source::OldExport { has_members: true }
    }

    fn order(&self) -> Order {
        let (forward, back) = self.steps;
        if self.source == Source::Export || self.is_old_export() {
            // No clocks explain this, but an import of 0.6.0 or an edit of the file does.
            let is_reversed = forward == 0 && back > 1 && self.lag_ms > EXPORT_SKEW_MS_MAX;
            if is_reversed {
                Order::Reversed
            } else {
                Order::Exported
            }
        } else if back > forward {
            Order::Reversed
        } else if self.lag_ms > SKEW_MS_MAX {
            Order::Sorted
        } else {
            Order::Written
        }
    }
}

fn is_compact(line: &str) -> bool {
    line.starts_with(r#"{"type":""#)
}

/// The rooms of a file, in the order of their first lines.
#[derive(Debug, Default)]
pub struct Survey {
    rooms: IndexMap<RoomName, Room>,
    has_header: bool,
    /// Whether any line has been a JSON object.
    is_json: bool,
    /// The latest release whose field names occur before the first header.
    release: Option<Release>,
}

impl Survey {
    /// Takes the next line. Returns `None` if it is blank or a header.
    ///
    /// # Errors
    ///
    /// Says what is wrong with the line.
    pub fn add<'a>(&mut self, line: &'a [u8], now_ms: u64) -> Result<Option<Entry<'a>>, LineError> {
        let malformed = if self.is_json {
            LineError::Invalid
        } else {
            LineError::Unreadable
        };
        let text = decode(line).map_err(malformed)?;
        if text.is_empty() {
            return Ok(None);
        }
        let mut fields = Fields::split(text).map_err(malformed)?;
        self.is_json = true;
        fields.respell().map_err(LineError::Invalid)?;
        if lines::is_header(&fields).map_err(LineError::Unreadable)? {
            self.has_header = true;
            return Ok(None);
        }
        let (name, item) = lines::read(&fields, now_ms).map_err(LineError::Invalid)?;

        let entry = self.rooms.entry(name);
        let (index, is_room_line) = (entry.index(), matches!(item, Item::Room(_)));
        let room = entry.and_modify(|room| room.note_source(text, &item));
        let room = room.or_insert(Room::new(match self.has_header {
            true => Source::Export,
            false if is_room_line && is_compact(text) => Source::OldExport { has_members: false },
            false => Source::Other,
        }));
        let release = Release::of(&fields);
        room.release = room.release.max(release);
        self.release = self.release.max(release.filter(|_| !self.has_header));
        let (ts_ms, is_anchored) = room.place(&item);
        Ok(Some(Entry {
            text,
            room: index,
            item,
            ts_ms,
            latest_ms: room.latest_ms,
            is_anchored,
        }))
    }

    /// Returns each room with how to read it. Only the end of the file settles that.
    pub fn rooms(&self) -> Vec<(&RoomName, Reading)> {
        let predates_0_6 = |room: &Room| room.is_old_export() && room.lacks_new_field;
        let implied = self.rooms.values().any(predates_0_6);
        let release = self.release.or(implied.then_some(Release::V0_5));
        let reading = |room: &Room| {
            let release = room
                .release
                .or(release.filter(|_| room.source != Source::Export));
            Reading {
                order: room.order(),
                implies_large: room.is_old_export() || release == Some(Release::V0_5),
                implies_reader: release == Some(Release::V0_5),
            }
        };
        let rooms = self.rooms.iter();
        rooms.map(|(name, room)| (name, reading(room))).collect()
    }
}

/// Returns a line's text, without a byte order mark or surrounding white space.
fn decode(line: &[u8]) -> Result<&str, String> {
    match (line, std::str::from_utf8(line)) {
        ([0xff, 0xfe, ..] | [0xfe, 0xff, ..] | [b'{', 0, ..] | [0, b'{', ..], _) => {
            Err("it is UTF-16; convert the file with `iconv -f UTF-16 -t UTF-8`".to_owned())
        }
        (_, Ok(text)) => Ok(text.trim_start_matches('\u{feff}').trim()),
        (_, Err(_)) => Err("it is not UTF-8; convert or decompress the file".to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const BASE_MS: u64 = 1_550_000_000_000;
    const HEADER: &str = r#"{"type":"header","version":1}"#;
    const ROOM: &str = r#"{"type":"room","room":"r"}"#;
    const EARLY: &str = r#"{"type":"member","room":"r","user":"a","added_ts":1540000000000}"#;
    const LATE: &str = r#"{"type":"member","room":"r","user":"b","added_ts":1560000000000}"#;

    /// Returns how to read the first room of a file with these lines, which are followed by
    /// messages at these times after [`BASE_MS`].
    fn reading(lines: &[&str], times_ms: &[u64]) -> Reading {
        let message = |ms: &u64| {
            let ts = BASE_MS + ms;
            format!(r#"{{"type":"message","room":"r","from":"a","id":"{ms}","ts":{ts},"body":1}}"#)
        };
        let lines = lines.iter().map(ToString::to_string);
        let mut survey = Survey::default();
        for line in lines.chain(times_ms.iter().map(message)) {
            survey.add(line.as_bytes(), 2 * BASE_MS).unwrap();
        }
        survey.rooms()[0].1
    }

    #[test]
    fn a_room_is_sorted_unless_clocks_explain_its_order() {
        use Order::{Exported, Reversed, Sorted, Written};
        for (times_ms, other, export) in [
            (&[0, 0, 9][..], Written, Exported),
            (&[0, 3000, 1000, 4000], Written, Exported),
            (&[0, 9000, 1000, 10_000], Sorted, Exported),
            (&[0, 3_600_000, 1, 2], Sorted, Exported),
            (&[50, 0], Reversed, Exported),
            (&[3_600_000, 0], Reversed, Exported),
            (&[2, 1, 1, 0], Reversed, Exported),
            (&[120_000, 60_000, 0], Reversed, Reversed),
        ] {
            for lines in [&[][..], &[ROOM], &[EARLY], &[HEADER, ROOM, HEADER, ROOM]] {
                assert_eq!(reading(lines, times_ms).order, other, "{times_ms:?}");
            }
            for lines in [&[HEADER][..], &[ROOM, EARLY]] {
                assert_eq!(reading(lines, times_ms).order, export, "{times_ms:?}");
            }
        }
    }

    #[test]
    fn members_are_readers_by_default_only_in_a_file_of_0_5() {
        let rights = r#"{"type":"member","room":"other","user":"c","rights":"r"}"#;
        let reader = r#"{"type":"member","room":"other","user":"c","reader":true}"#;
        let by_hand = r#"{"type":"member","room":"r","user":"c"}"#;
        for (lines, expected) in [
            (&[ROOM, EARLY, LATE][..], true),
            (&[ROOM, LATE, rights], true),
            (&[by_hand, rights], true),
            (&[ROOM, EARLY, HEADER, reader], true),
            (&[ROOM, LATE], false),
            (&[ROOM, EARLY, reader], false),
            (&[HEADER, ROOM, EARLY], false),
            (&[ROOM, EARLY, by_hand], false),
            (&[EARLY], false),
        ] {
            let line = reading(lines, &[0]).explicit(LATE);
            assert_eq!(line.contains(r#""reader":true"#), expected, "{lines:?}");
        }
    }

    #[test]
    fn a_file_in_another_format_is_named_at_its_first_line() {
        for (line, needle) in [
            (&b"\xff\xfe{\0"[..], "UTF-16"),
            (b"{\0\"\0", "UTF-16"),
            (b"\x1f\x8b\x08", "decompress"),
            (br#"[{"type":"room","room":"r"}]"#, "JSON array"),
            (b"{\n", "one whole object"),
            (b"type,room", "JSON Lines"),
            (br#"{"type":"room","ts":NaN}"#, "NaN"),
            (br#"{"type":"header","version":2,"new":1}"#, "upgrade"),
        ] {
            let error = Survey::default().add(line, BASE_MS).unwrap_err();
            let is_named = matches!(&error, LineError::Unreadable(why) if why.contains(needle));
            assert!(is_named, "{needle}: {error:?}");
        }
    }
}
