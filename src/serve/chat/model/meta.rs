//! Message metadata, and its packed encoding within the message's text.

use super::version::Version;
pub use ringpost_common::error::MessageState;
use ringpost_common::id::{SessionId, UserId};
use ringpost_common::rpc::{invalid, safe_integer};
use ringpost_replication::Offset;
use serde::{Deserialize, Deserializer, Serialize};

/// Length of a packed number. Each digit holds 7 bits, most significant first, so that the result
/// is ASCII.
const NUMBER_DIGITS: usize = 10;
/// Number of digits in a packed string's length prefix.
const LENGTH_DIGITS: usize = 3;
/// The ID of a change that does not correspond to a single request.
pub(crate) const NO_ID: &str = "\0";

/// A message's metadata. Most messages have the default, which takes no memory. It is not part of
/// the message's key, so duplicates are detected even if their metadata differs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Meta<'a> {
    /// The sending session, if its protocol distinguishes sessions.
    #[serde(skip_serializing_if = "is_default")]
    pub session: Option<SessionId>,
    /// The session that must not receive the message, because it was sent with `echo:false`.
    #[serde(skip_serializing_if = "is_default")]
    pub except: Option<SessionId>,
    /// The info from the session's token, as a JSON value, or empty.
    #[serde(skip_serializing_if = "is_default")]
    pub session_info: &'a str,
    /// The info from the session's token for the room, as a JSON value, or empty.
    #[serde(skip_serializing_if = "is_default")]
    pub room_info: &'a str,
    /// Tags set by a backend, as a JSON object of strings, or empty.
    #[serde(skip_serializing_if = "is_default")]
    pub tags: &'a str,
    /// Whether a backend sent the message without naming a user. Protocols omit the sender if they
    /// can.
    #[serde(skip_serializing_if = "is_default")]
    pub is_unsigned: bool,
    /// `None` if the message is complete and unmodified.
    #[serde(skip_serializing_if = "is_default")]
    pub state: Option<MessageState>,
    /// The timeout of an open message. It is stored only if `state` is set.
    #[serde(skip_serializing_if = "is_default")]
    pub timeout: OpenTimeout,
    /// Whether the body was truncated for a room list or push notification. Never stored.
    #[serde(skip_serializing_if = "is_default")]
    pub is_truncated: bool,
    /// A silent message never counts as unread, is never shown as the last message in a room list,
    /// and triggers no push notification.
    #[serde(skip_serializing_if = "is_default")]
    pub is_silent: bool,
    /// The mentioned users. If an edit has `None`, its target keeps its mentions.
    #[serde(
        borrow,
        with = "joined_mentions",
        skip_serializing_if = "Option::is_none"
    )]
    pub mentions: Option<Mentions<'a>>,
    /// The reaction summary for a reader, as a JSON object, or empty. Never stored.
    #[serde(skip_serializing_if = "is_default")]
    pub reactions: &'a str,
    /// Set if this is a change rather than a standalone message.
    #[serde(borrow, skip_serializing_if = "Option::is_none")]
    pub change: Option<MessageChange<'a>>,
}

/// A list of user IDs separated by newlines, which user IDs cannot contain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mentions<'a>(pub &'a str);

impl<'a> Mentions<'a> {
    /// Maximum number of mentions per message.
    pub const USERS_MAX: usize = 50;

    pub fn users(self) -> impl Iterator<Item = &'a str> + Clone {
        self.0.split_terminator('\n')
    }

    /// Returns whether all user IDs are valid and there are at most [`Self::USERS_MAX`].
    pub fn is_valid(self) -> bool {
        let is_user = |user| UserId::check(user).is_ok();
        self.users().count() <= Self::USERS_MAX && self.users().all(is_user)
    }
}

impl Serialize for Mentions<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.users())
    }
}

/// Encodes mentions as a single string that [`Meta`] can borrow. Clients receive a list instead.
mod joined_mentions {
    use serde::{Deserialize, Deserializer, Serialize, Serializer};

    use crate::model::meta::Mentions;

    #[expect(clippy::ref_option, reason = "serde passes the field by reference")]
    pub fn serialize<S: Serializer>(
        mentions: &Option<Mentions<'_>>,
        serializer: S,
    ) -> Result<S::Ok, S::Error> {
        mentions.map(|mentions| mentions.0).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(
        deserializer: D,
    ) -> Result<Option<Mentions<'de>>, D::Error> {
        Ok(Option::deserialize(deserializer)?.map(Mentions))
    }
}

pub(crate) fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// How long a message stays open without an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct OpenTimeout(u16);

impl OpenTimeout {
    pub const SECONDS_MAX: u16 = 3600;

    /// Returns `None` unless `seconds` is between 1 and [`Self::SECONDS_MAX`], inclusive.
    pub fn from_seconds(seconds: u64) -> Option<Self> {
        let seconds = u16::try_from(seconds).ok()?;
        (1..=Self::SECONDS_MAX)
            .contains(&seconds)
            .then_some(Self(seconds))
    }

    pub const fn seconds(self) -> u16 {
        self.0
    }
}

impl<'de> Deserialize<'de> for OpenTimeout {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        Self::from_seconds(u64::deserialize(deserializer)?).ok_or_else(|| invalid("timeout"))
    }
}

impl Default for OpenTimeout {
    fn default() -> Self {
        Self(60)
    }
}

/// What a change does to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum ChangeKind {
    /// Replaces the body.
    Edit,
    /// Removes the body permanently.
    Delete,
    /// Adds text or parts to an open message. See [`Addition`](crate::Addition).
    Append,
    /// The last append, which completes the message.
    Finish,
    /// Closes an open message without changing its body. If the owner does this on timeout, the
    /// change carries [`MessageState::TimedOut`].
    Cancel,
    /// Carries the entire current message, whose ID is in [`MessageChange::target`]. Only an owner
    /// creates this kind, during a restore and for readers. Readers receive only this kind,
    /// [`Self::Append`] and reactions.
    Replace,
    /// Adds the sender's reaction. The body is the reaction's name, as a JSON string.
    React,
    /// Removes the sender's reaction.
    Unreact,
    /// Patches the [room's data](crate::features::room_data). It has no target.
    RoomData,
    /// Patches the sender's settings for the room. It has no target.
    Prefs,
}

impl ChangeKind {
    /// In declaration order, because the packed form stores the discriminant.
    const ALL: [Self; 10] = [
        Self::Edit,
        Self::Delete,
        Self::Append,
        Self::Finish,
        Self::Cancel,
        Self::Replace,
        Self::React,
        Self::Unreact,
        Self::RoomData,
        Self::Prefs,
    ];

    pub fn is_reaction(self) -> bool {
        matches!(self, Self::React | Self::Unreact)
    }

    /// Returns whether the change applies to a room or membership rather than to a message.
    pub fn is_patch(self) -> bool {
        matches!(self, Self::RoomData | Self::Prefs)
    }
}

/// Identifies a change's kind and target.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct MessageChange<'a> {
    pub kind: ChangeKind,
    /// The target's sender, or empty if it is the change's sender. Only cancels and reactions can
    /// target another user's message.
    pub author: &'a str,
    /// The target's message ID.
    pub target: &'a str,
    /// The target's offset, or 0 until the owner has resolved it.
    #[serde(deserialize_with = "safe_integer")]
    pub offset: Offset,
    /// The version that the target was accepted with, or the default until it is resolved.
    pub version: Version,
    /// The number of users who have the reaction after this change. It is 0 until the owner accepts
    /// the change, and for other kinds.
    pub count: u32,
}

impl<'a> MessageChange<'a> {
    /// Describes a change to the sender's own message with the ID `target`.
    pub fn new(kind: ChangeKind, target: &'a str) -> Self {
        Self {
            kind,
            author: "",
            target,
            offset: 0,
            version: Version::default(),
            count: 0,
        }
    }
}

/// A bit set of the [`Meta`] fields that are present in a packed string.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetaFlags(u8);

impl MetaFlags {
    const SESSION: u8 = 1;
    const UNSIGNED: u8 = 2;
    /// The bits for [`Meta::texts`].
    const TEXTS: [u8; 3] = [4, 8, 16];
    const STATE: u8 = 32;
    const CHANGE: u8 = 64;
    /// The packed string starts with an extension byte that holds the five flags below. Storing
    /// that byte in the struct would make every message eight bytes larger.
    const MORE: u8 = 128;
    const TRUNCATED: u8 = 1;
    const SILENT: u8 = 2;
    const MENTIONS: u8 = 4;
    const REACTIONS: u8 = 8;
    const EXCEPT: u8 = 16;

    fn has(self, bit: u8) -> bool {
        self.0 & bit != 0
    }

    pub fn has_state(self) -> bool {
        self.has(Self::STATE)
    }

    pub fn has_change(self) -> bool {
        self.has(Self::CHANGE)
    }

    /// Returns the extension flags at the start of a packed string.
    fn more(self, text: &str) -> Self {
        Self(if self.has(Self::MORE) {
            text.as_bytes()[0]
        } else {
            0
        })
    }

    pub fn is_silent(self, text: &str) -> bool {
        self.more(text).has(Self::SILENT)
    }

    pub fn has_mentions(self, text: &str) -> bool {
        self.more(text).has(Self::MENTIONS)
    }

    pub fn has_except(self, text: &str) -> bool {
        self.more(text).has(Self::EXCEPT)
    }

    /// Decodes the output of [`Meta::pack`] at the start of `text`, and also returns the remainder.
    pub fn unpack(self, text: &str) -> (Meta<'_>, &str) {
        if self == Self::default() {
            return (Meta::default(), text);
        }
        let more = self.more(text);
        let mut rest = Packed(&text[self.has(Self::MORE).into()..]);
        let session = self.has(Self::SESSION).then(|| SessionId(rest.number()));
        let except = more.has(Self::EXCEPT).then(|| SessionId(rest.number()));
        let [session_info, room_info, tags] =
            Self::TEXTS.map(|bit| if self.has(bit) { rest.text() } else { "" });
        let meta = Meta {
            session,
            except,
            session_info,
            room_info,
            tags,
            is_unsigned: self.has(Self::UNSIGNED),
            state: self.has_state().then(|| MessageState::ALL[rest.index()]),
            timeout: if self.has_state() {
                rest.timeout()
            } else {
                OpenTimeout::default()
            },
            is_truncated: more.has(Self::TRUNCATED),
            is_silent: more.has(Self::SILENT),
            mentions: more.has(Self::MENTIONS).then(|| Mentions(rest.text())),
            reactions: if more.has(Self::REACTIONS) {
                rest.text()
            } else {
                ""
            },
            change: self.has_change().then(|| MessageChange {
                kind: ChangeKind::ALL[rest.index()],
                author: rest.text(),
                target: rest.text(),
                offset: rest.number(),
                version: Version(rest.number()),
                count: rest
                    .digits(LENGTH_DIGITS)
                    .try_into()
                    .expect("a count fits in 21 bits"),
            }),
        };
        (meta, rest.0)
    }
}

/// The unread remainder of a packed string.
struct Packed<'a>(&'a str);

impl<'a> Packed<'a> {
    fn take(&mut self, bytes: usize) -> &'a str {
        let taken;
        (taken, self.0) = self.0.split_at(bytes);
        taken
    }

    fn index(&mut self) -> usize {
        self.take(1).as_bytes()[0].into()
    }

    fn timeout(&mut self) -> OpenTimeout {
        let digits = self.take(2).as_bytes();
        OpenTimeout(u16::from(digits[0]) << 7 | u16::from(digits[1]))
    }

    fn digits(&mut self, count: usize) -> u64 {
        let digits = self.take(count).bytes();
        digits.fold(0, |number, digit| number << 7 | u64::from(digit))
    }

    fn number(&mut self) -> u64 {
        self.digits(NUMBER_DIGITS)
    }

    fn text(&mut self) -> &'a str {
        let length = self.digits(LENGTH_DIGITS);
        self.take(length.try_into().expect("a length fits in 21 bits"))
    }
}

fn pack_digits(out: &mut String, number: u64, count: usize) {
    let digit = |place: usize| char::from((number >> (7 * place)).to_le_bytes()[0] & 0x7f);
    out.extend((0..count).rev().map(digit));
}

fn pack_number(out: &mut String, number: u64) {
    pack_digits(out, number, NUMBER_DIGITS);
}

fn pack_text(out: &mut String, text: &str) {
    assert!(
        text.len() <= Meta::TEXT_BYTES_MAX,
        "metadata field exceeds `Meta::TEXT_BYTES_MAX`"
    );
    pack_digits(out, text.len() as u64, LENGTH_DIGITS);
    out.push_str(text);
}

impl<'a> Meta<'a> {
    /// Maximum length of each string field. Tokens, tags and reactions have lower limits.
    pub const TEXT_BYTES_MAX: usize = (1 << (7 * LENGTH_DIGITS)) - 1;

    pub fn texts(&self) -> [&'a str; 3] {
        [self.session_info, self.room_info, self.tags]
    }

    /// Returns the combined length of the session info, room info, tags and mentions.
    pub fn text_bytes(&self) -> usize {
        let texts = self
            .texts()
            .into_iter()
            .chain(self.mentions.map(|all| all.0));
        texts.map(str::len).sum()
    }

    /// Appends the fields that are present to `out`.
    ///
    /// # Panics
    ///
    /// Panics if a string is longer than [`Self::TEXT_BYTES_MAX`].
    pub fn pack(&self, out: &mut String) -> MetaFlags {
        let mut parts = if self.is_unsigned {
            MetaFlags::UNSIGNED
        } else {
            0
        };
        let more = (u8::from(self.is_truncated) * MetaFlags::TRUNCATED)
            | (u8::from(self.is_silent) * MetaFlags::SILENT)
            | (u8::from(self.mentions.is_some()) * MetaFlags::MENTIONS)
            | (u8::from(!self.reactions.is_empty()) * MetaFlags::REACTIONS)
            | (u8::from(self.except.is_some()) * MetaFlags::EXCEPT);
        if more != 0 {
            parts |= MetaFlags::MORE;
            out.push(char::from(more));
        }
        if let Some(SessionId(id)) = self.session {
            parts |= MetaFlags::SESSION;
            pack_number(out, id);
        }
        if let Some(SessionId(id)) = self.except {
            pack_number(out, id);
        }
        for (text, bit) in self.texts().into_iter().zip(MetaFlags::TEXTS) {
            if !text.is_empty() {
                parts |= bit;
                pack_text(out, text);
            }
        }
        if let Some(state) = self.state {
            parts |= MetaFlags::STATE;
            out.push(char::from(state as u8));
            let digit = |bits: u16| char::from(bits.to_le_bytes()[0] & 0x7f);
            out.extend([self.timeout.0 >> 7, self.timeout.0].map(digit));
        }
        if let Some(Mentions(users)) = self.mentions {
            pack_text(out, users);
        }
        if !self.reactions.is_empty() {
            pack_text(out, self.reactions);
        }
        if let Some(change) = self.change {
            parts |= MetaFlags::CHANGE;
            out.push(char::from(change.kind as u8));
            pack_text(out, change.author);
            pack_text(out, change.target);
            pack_number(out, change.offset);
            pack_number(out, change.version.0);
            pack_digits(out, change.count.into(), LENGTH_DIGITS);
        }
        MetaFlags(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_combination_of_fields_round_trips() {
        let longest = "1".repeat(Meta::TEXT_BYTES_MAX);
        for bits in 0..=u8::MAX {
            let text = |bit: u8, text| if bits & bit == 0 { "" } else { text };
            let meta = Meta {
                session: (bits & 1 != 0).then_some(SessionId(u64::MAX >> (bits % 64))),
                except: (bits % 11 == 1).then_some(SessionId(bits.into())),
                session_info: text(2, "\"Zoë\""),
                room_info: text(4, &longest),
                tags: text(8, r#"{"a":"b"}"#),
                is_unsigned: bits & 16 != 0,
                state: (bits & 32 != 0).then_some(MessageState::ALL[usize::from(bits) % 5]),
                timeout: OpenTimeout(if bits & 32 == 0 {
                    60
                } else {
                    3600 - u16::from(bits)
                }),
                is_truncated: bits & 128 != 0,
                is_silent: bits % 3 == 1,
                mentions: (bits % 5 == 1).then_some(Mentions(text(2, "a\nb"))),
                reactions: if bits % 7 == 1 { "{}" } else { "" },
                change: (bits & 64 != 0).then_some(MessageChange {
                    author: text(2, "Zoë"),
                    offset: bits.into(),
                    version: Version(u64::MAX),
                    count: 20_000,
                    ..MessageChange::new(ChangeKind::ALL[usize::from(bits) % 10], "m1")
                }),
            };
            let mut packed = String::new();
            let parts = meta.pack(&mut packed);
            assert_eq!(packed.is_empty(), bits == 0);
            assert_eq!(parts.unpack(&(packed + "12")), (meta, "12"));
        }
    }
}
