//! The lines of an import or export, and their conversion to and from the contents of a backup.
//! `docs/reference/cli.md` describes the format.

use std::borrow::Cow;
use std::collections::BTreeMap;
use std::num::NonZeroU64;

use ringpost_base::util::raw_json::RawJson;
use ringpost_common::config::DEFAULT_MESSAGE_BYTES_MAX;
use ringpost_common::error::MessageState;
use ringpost_common::id::{RoomName, UserId};
use ringpost_replication::Offset;
use serde::{Deserialize, Deserializer, Serialize};

use super::fields::Fields;
use crate::features::backup::SavedMessage;
use crate::model::{
    Alerts, Data, MEMBER_DATA_BYTES_MAX, MESSAGE_ID_BYTES_MAX, MemberDetails, MembershipRecord,
    Mentions, MessageFields, MessageName, Meta, Permissions, Prefs, ROOM_DATA_BYTES_MAX, Reactions,
    Version, check_body_limits,
};

/// The latest version of the format, which an export states in its header.
const FORMAT_VERSION: u64 = 1;
/// How far a timestamp may be ahead of the clock, to allow for skew.
const FUTURE_MS_MAX: u64 = 60_000;
/// An earlier timestamp would be before 1974, and is probably in seconds.
const TIME_MS_MIN: u64 = 100_000_000_000;
/// The [`Member::read`] of a line without a read position.
pub(super) const READ_ALL: Version = Version(1);

/// What a line adds to its room.
#[derive(Debug)]
pub enum Item {
    Room(Data),
    Member(Member),
    Message {
        saved: SavedMessage,
        /// Whether the body may have the size of an open message, whatever its shape.
        is_large: bool,
    },
}

impl Item {
    /// Returns what tells a line from the others of its room.
    pub fn name(&self) -> String {
        match self {
            Self::Room(_) => String::new(),
            Self::Member(member) => member.user.to_string(),
            Self::Message { saved, .. } => [saved.message.from(), saved.message.id()].join("\n"),
        }
    }
}

/// The content of a member's line.
#[derive(Debug, Clone)]
pub struct Member {
    pub(super) user: UserId,
    pub(super) record: MembershipRecord,
    /// The highest version for the timestamp of the read position, or [`READ_ALL`].
    pub(super) read: Version,
    /// The last message that the member has marked, if it has skipped later ones.
    pub(super) receipt: Option<MessageName>,
    /// That message's version, and its offset unless it is new. The plan looks them up.
    pub(super) marked: Option<(Version, Offset)>,
}

impl Member {
    /// Returns when the member was added, if the line says so.
    pub(super) fn added(&self) -> Option<Version> {
        Some(self.record.since).filter(|since| *since > Version::default())
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum Kind {
    Room,
    Member,
    Message,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct RoomLine<'a> {
    r#type: Kind,
    room: Cow<'a, str>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    data: Option<RawJson<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MemberLine<'a> {
    r#type: Kind,
    room: Cow<'a, str>,
    user: Cow<'a, str>,
    /// 0.5.0 called this `rights`.
    #[serde(alias = "rights", skip_serializing_if = "Option::is_none")]
    permissions: Option<Permissions>,
    #[serde(skip_serializing_if = "Option::is_none")]
    read: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    reader: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    receipt: Option<ReceiptField<'a>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    history: Option<bool>,
    #[serde(skip_serializing_if = "Option::is_none")]
    added_ts: Option<u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    added_after: Option<u16>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    data: Option<RawJson<'a>>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    prefs: Option<PrefsField<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct ReceiptField<'a> {
    from: Cow<'a, str>,
    id: Cow<'a, str>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct PrefsField<'a> {
    #[serde(default)]
    alerts: Alerts,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    data: Option<RawJson<'a>>,
}

#[derive(Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
struct MessageLine<'a> {
    r#type: Kind,
    room: Cow<'a, str>,
    from: Cow<'a, str>,
    id: Cow<'a, str>,
    ts: u64,
    #[serde(borrow, deserialize_with = "required")]
    body: RawJson<'a>,
    #[serde(skip_serializing_if = "Option::is_none")]
    state: Option<Cow<'a, str>>,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    silent: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    large: bool,
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    mentions: Vec<Cow<'a, str>>,
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    tags: BTreeMap<String, String>,
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    reactions: Option<RawJson<'a>>,
}

/// Makes serde report a missing raw value by its field's name.
fn required<'de, D: Deserializer<'de>>(field: D) -> Result<RawJson<'de>, D::Error> {
    Deserialize::deserialize(field)
}

/// Returns the version that an import gives a message, from the version of its timestamp and that
/// of the room's previous message.
pub fn imported_version(sent: Version, previous: Version) -> Version {
    sent.max(previous.next())
}

// ---- Reading ------------------------------------------------------------------------------------

/// Parses a room's line. `now_ms` is the time in ms since the Unix epoch.
///
/// # Errors
///
/// Says what is wrong, and names the field.
pub fn parse(line: &str, now_ms: u64) -> Result<(RoomName, Item), String> {
    let mut fields = Fields::split(line.trim_start_matches('\u{feff}'))?;
    fields.respell()?;
    read(&fields, now_ms)
}

/// Returns whether a line is a header. Fails if it is that of an unknown version.
pub(super) fn is_header(fields: &Fields<'_>) -> Result<bool, String> {
    #[derive(Deserialize)]
    struct Header {
        version: NonZeroU64,
    }
    if fields.get("type") != Some(r#""header""#) {
        return Ok(false);
    }
    match fields.to::<Header>()?.version.get() {
        ..=FORMAT_VERSION => Ok(true),
        version => Err(format!(
            "the export has format version {version}, but this release reads only up to \
             {FORMAT_VERSION}; upgrade Ringpost to import it"
        )),
    }
}

pub(super) fn read(fields: &Fields<'_>, now_ms: u64) -> Result<(RoomName, Item), String> {
    // A tagged enum could not borrow the raw values.
    #[derive(Deserialize)]
    struct Head {
        r#type: Kind,
        room: String,
    }
    let head: Head = fields.to()?;
    let room = RoomName::new(&head.room).map_err(|error| format!("invalid `room`: {error}"))?;
    let item = match head.r#type {
        Kind::Room => {
            let RoomLine { data, .. } = fields.to()?;
            Item::Room(parse_data(data, ROOM_DATA_BYTES_MAX)?)
        }
        Kind::Member => Item::Member(fields.to::<MemberLine<'_>>()?.member(now_ms)?),
        Kind::Message => {
            let line: MessageLine<'_> = fields.to()?;
            Item::Message {
                saved: line.message(now_ms)?,
                is_large: line.large,
            }
        }
    };
    Ok((room, item))
}

fn within_limits<'a>(name: &str, json: RawJson<'a>) -> Result<&'a str, String> {
    check_body_limits(json.get()).map_err(|error| format!("invalid `{name}`: {error}"))
}

fn parse_data(json: Option<RawJson<'_>>, bytes_max: usize) -> Result<Data, String> {
    let data = match json {
        Some(json) => Data::parse(within_limits("data", json)?),
        None => Some(Data::default()),
    };
    data.filter(|data| data.size() <= bytes_max)
        .ok_or_else(|| format!("`data` must be an object of at most {bytes_max} bytes"))
}

fn parse_time(name: &str, ms: u64, now_ms: u64) -> Result<Version, String> {
    let problem = match ms {
        ..TIME_MS_MIN => "is probably in seconds",
        _ if ms > now_ms + FUTURE_MS_MAX => "is in the future",
        _ => return Ok(Version::at_ms(ms.min(now_ms))),
    };
    Err(format!(
        "`{name}` {problem}; it must be in milliseconds since the Unix epoch"
    ))
}

impl MemberLine<'_> {
    fn member(&self, now_ms: u64) -> Result<Member, String> {
        let user = UserId::new(&self.user).map_err(|error| format!("invalid `user`: {error}"))?;
        if user.is_reserved() {
            return Err(format!("the reserved ID {user} cannot be a member"));
        }
        let mut details = MemberDetails {
            data: parse_data(self.data, MEMBER_DATA_BYTES_MAX)?,
            ..MemberDetails::default()
        };
        if let Some(PrefsField { alerts, data }) = self.prefs {
            let data = parse_data(data, MEMBER_DATA_BYTES_MAX)?;
            (details.prefs, details.prefs_version) = (Prefs { alerts, data }, Version(1));
        }
        let since = match (self.added_ts, self.added_after) {
            (None, None) => Version::default(),
            (Some(ms), after @ (None | Some(..1000))) => {
                Version(parse_time("added_ts", ms, now_ms)?.0 + u64::from(after.unwrap_or(0)))
            }
            _ => return Err("`added_after` requires `added_ts`, and must be below 1000".to_owned()),
        };
        let record = MembershipRecord {
            permissions: self.permissions.unwrap_or_default(),
            hides_history: self.history == Some(false),
            since,
            read: 0,
            is_reader: self.receipt.is_none() && self.reader.unwrap_or(self.read.is_some()),
            count: 0,
            has_read: self.read.is_some(),
            is_pending: true,
            notice: 0,
            details: details.into(),
        };
        let end_of = |ms: u64| Version(Version::at_ms(ms + 1).0 - 1);
        let read = match self.read {
            None => READ_ALL,
            Some(0) => end_of(0),
            Some(ms) => end_of(parse_time("read", ms, now_ms)?.unix_ms()),
        };
        let name = |it: &ReceiptField<'_>| {
            MessageName::checked(&it.from, &it.id).ok_or("invalid `receipt`")
        };
        Ok(Member {
            user,
            record,
            read,
            receipt: self.receipt.as_ref().map(name).transpose()?,
            marked: None,
        })
    }
}

impl MessageLine<'_> {
    fn message(&self, now_ms: u64) -> Result<SavedMessage, String> {
        let version = parse_time("ts", self.ts, now_ms)?;
        let state = self.state.as_deref().map(|name| {
            let mut all = MessageState::ALL.into_iter();
            match all.find(|state| state.as_str() == name) {
                // Its sender is not connected to this cluster.
                Some(MessageState::Open) => Ok(MessageState::TimedOut),
                state => state.ok_or("invalid `state`"),
            }
        });
        if self.mentions.iter().any(|user| UserId::new(user).is_err()) {
            return Err("invalid `mentions`".to_owned());
        }
        let mentions = self.mentions.join("\n");
        let tags = (!self.tags.is_empty()).then(|| to_json(&self.tags));
        let fields = MessageFields {
            sender: &self.from,
            id: &self.id,
            meta: Meta {
                state: state.transpose()?,
                is_silent: self.silent,
                mentions: (!mentions.is_empty()).then_some(Mentions(&mentions)),
                tags: tags.as_deref().unwrap_or_default(),
                ..Meta::default()
            },
            body: within_limits("body", self.body)?,
            ts_ms: self.ts,
            notify: false,
            is_from_backend: true,
        };
        let mut message = fields.validate().map_err(|what| match what {
            "sender" => "invalid `from`: it is not a user ID".to_owned(),
            "message id" => format!("`id` must have 1 to {MESSAGE_ID_BYTES_MAX} bytes"),
            "mentions" => "invalid `mentions`".to_owned(),
            _ => "`tags` is too long".to_owned(),
        })?;
        let mut reactions = Reactions::default();
        if message.is_deleted() {
            message = message.deleted();
        } else if let Some(json) = self.reactions {
            let parsed = Reactions::from_json(json.get(), |_| Some(version));
            reactions = parsed.ok_or("invalid `reactions`")?;
        }
        Ok(SavedMessage {
            message,
            version,
            accepted_ms: self.ts,
            is_acked: false,
            number: 0,
            reactions,
        })
    }
}

// ---- Writing ------------------------------------------------------------------------------------

fn to_json(value: &impl Serialize) -> String {
    let json = serde_json::to_string(value).expect("a line serializes to JSON");
    // A raw value may span several lines. JSON has line breaks only between tokens.
    json.replace(['\n', '\r'], " ")
}

fn raw(json: &str) -> RawJson<'_> {
    serde_json::from_str(json).unwrap_or(RawJson::NULL)
}

fn raw_data(data: &Data) -> Option<RawJson<'_>> {
    (data.size() > 0).then(|| raw(data.as_str()))
}

pub fn room_line(room: &str, data: &Data) -> String {
    to_json(&RoomLine {
        r#type: Kind::Room,
        room: room.into(),
        data: raw_data(data),
    })
}

/// `read` is the timestamp of the last message that the member has read, unless that is all of
/// them. If history is hidden, `member.since` must be in terms of [`imported_version`].
/// `receipt` is the last message that a member who is not a reader has marked.
pub fn member_line(
    room: &str,
    user: &UserId,
    member: &MembershipRecord,
    read: Option<u64>,
    receipt: Option<&MessageName>,
) -> String {
    let prefs = &member.details.prefs;
    let is_reader = member.is_reader;
    let added_after = (member.since.0 % 1000) as u16;
    to_json(&MemberLine {
        r#type: Kind::Member,
        room: room.into(),
        user: user.as_str().into(),
        permissions: Some(member.permissions).filter(|own| *own != Permissions::default()),
        read,
        reader: (member.count > 0 && is_reader != read.is_some()).then_some(is_reader),
        receipt: receipt.map(|name| ReceiptField {
            from: name.sender().into(),
            id: name.id().into(),
        }),
        history: member.hides_history.then_some(false),
        added_ts: Some(member.since.unix_ms()).filter(|ms| *ms > 0),
        added_after: (member.hides_history && added_after > 0).then_some(added_after),
        data: raw_data(&member.details.data),
        prefs: (*prefs != Prefs::default()).then(|| PrefsField {
            alerts: prefs.alerts,
            data: raw_data(&prefs.data),
        }),
    })
}

pub fn message_line(room: &str, saved: &SavedMessage) -> String {
    let message = &saved.message;
    let (meta, body) = message.meta_and_body();
    let mentions = meta.mentions.into_iter().flat_map(Mentions::users);
    let reactions = saved.reactions.to_json();
    to_json(&MessageLine {
        r#type: Kind::Message,
        room: room.into(),
        from: message.from().into(),
        id: message.id().into(),
        ts: message.ts_ms,
        body: raw(body),
        state: meta.state.map(|state| state.as_str().into()),
        silent: meta.is_silent,
        large: message.content_len() > DEFAULT_MESSAGE_BYTES_MAX,
        mentions: mentions.map(Cow::from).collect(),
        tags: serde_json::from_str(meta.tags).unwrap_or_default(),
        reactions: (!reactions.is_empty()).then(|| raw(&reactions)),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    const NOW_MS: u64 = 1_700_000_000_000;

    #[test]
    fn a_message_line_round_trips_with_its_body_unchanged() {
        let line = r#"{"type":"message","room":"r","from":"ann","id":"m","ts":1550000000000,"body":{"b":1.0,"a":"\n"},"state":"edited","silent":true,"mentions":["bob"],"tags":{"a":"b"},"reactions":{"+1":{"count":1,"users":["bob"]}}}"#;
        let Ok((_, Item::Message { saved, .. })) = parse(line, NOW_MS) else {
            panic!("not a message");
        };
        assert_eq!(message_line("r", &saved), line);
    }

    #[test]
    fn numbers_and_nulls_of_a_table_mean_the_same_as_the_proper_types() {
        let proper = r#"{"type":"message","room":"-17","from":"42","id":"1234567890123456789012","ts":1550000000123,"body":null,"silent":true,"mentions":["43"],"reactions":{"+1":{"count":1,"users":["44"]}}}"#;
        for ts in [
            "1550000000123.0",
            "1550000000123.9",
            "1.550000000123e12",
            r#""1550000000123""#,
            r#""2019-02-12T19:33:20.123Z""#,
        ] {
            let line = format!(
                r#"{{"type":"message","room":-17,"data":null,"user":null,"from":42.0,"id":1234567890123456789012,"ts":{ts},"body":null,"silent":1.0,"large":0.0,"tags":null,"mentions":[43],"reactions":{{"+1":{{"count":1,"users":[44]}}}}}}"#
            );
            let (room, Item::Message { saved, .. }) = parse(&line, NOW_MS).unwrap() else {
                panic!("not a message");
            };
            assert_eq!(message_line(room.as_str(), &saved), proper);
        }
    }

    #[test]
    fn errors_name_what_is_wrong() {
        let message = |rest| format!(r#"{{"type":"message","room":"r","from":"a",{rest}}}"#);
        for (line, needle) in [
            (message(r#""id":1.5,"ts":1550000000000,"body":1"#), "`id`"),
            (message(r#""id":1.23456789e+18,"ts":1,"body":1"#), "`id`"),
            (
                message(r#""id":9007199254740992.0,"ts":1,"body":1"#),
                "`id`",
            ),
            (message(r#""id":true,"ts":1550000000000,"body":1"#), "`id`"),
            (message(r#""id":"m","ts":null,"body":1"#), "`ts`"),
            (message(r#""id":"m","ts":-1.0,"body":1"#), "`ts`"),
            (message(r#""id":"m","ts":1550000000.5,"body":1"#), "seconds"),
            (
                message(r#""id":"m","ts":"2019-02-12T19:33:20.000","body":1"#),
                "UTC",
            ),
            (
                message(r#""id":"m","ts":1,"body":1,"silent":2.0"#),
                "`silent`",
            ),
            (message(r#""id":"m","id":"n","ts":1,"body":1"#), "`id`"),
            (r#"{"type":"thread","room":"r"}"#.to_owned(), "`thread`"),
            (r#"{"type":"room","room":""}"#.to_owned(), "`room`"),
            (
                r#"{"type":"room","room":"r","data":1}"#.to_owned(),
                "`data`",
            ),
            (message(r#""id":"m","ts":1"#), "`body`"),
            (message(r#""id":"m","ts":1550000000,"body":1"#), "seconds"),
            (
                r#"{"type":"member","room":"r","user":"a","read":1550000000}"#.to_owned(),
                "seconds",
            ),
            (
                r#"{"type":"member","room":"r","user":"a","added_after":1}"#.to_owned(),
                "`added_ts`",
            ),
            (message(r#""id":"","ts":1550000000000,"body":1"#), "`id`"),
            (
                message(r#""id":"m","ts":1550000000000000,"body":1"#),
                "future",
            ),
            (
                message(r#""id":"m","ts":1550000000000,"body":1,"text":1"#),
                "`text`",
            ),
        ] {
            let error = parse(&line, NOW_MS).unwrap_err();
            assert!(error.contains(needle), "{line}: {error}");
            assert!(!error.contains("line"), "{error}");
        }
    }
}
