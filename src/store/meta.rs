//! What a message carries beside its body, and how that is packed into the message's text.

use std::fmt::Write as _;

use super::history::Offset;
use super::version::Version;
pub use crate::error::MessageState;
use crate::id::SessionId;

/// Number of characters of a packed number. Each has 7 of its bits, the highest first, so that it
/// is ASCII.
const NUMBER_DIGITS: usize = 10;
/// Number of hexadecimal digits before a packed text, which give its length.
const LENGTH_DIGITS: usize = 4;

/// What a message carries beside its body. Most messages have the default, which takes no memory.
/// It is not part of a message's key, so a repeat is recognised even if its `Meta` differs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Meta<'a> {
    /// The session that sent the message, if its protocol tells sessions apart.
    pub session: Option<SessionId>,
    /// What the token of that session says about it: a JSON value, or empty.
    pub session_info: &'a str,
    /// What its token for the room says about it: a JSON value, or empty.
    pub room_info: &'a str,
    /// The tags of a backend: a JSON object of strings, or empty.
    pub tags: &'a str,
    /// A backend has sent the message in no user's name. Protocols that can leave out the sender do
    /// so.
    pub is_unsigned: bool,
    /// What has happened to the message. `None` if it is complete, and as its sender wrote it.
    pub state: Option<MessageState>,
    /// The timeout of an open message. It is kept only together with a state.
    pub timeout: OpenTimeout,
    /// The body is only the beginning of the real one. No stored message has this; see [`Message::preview`](super::Message::preview).
    pub is_truncated: bool,
    /// Set if this is not a message of its own, but a change of another one.
    pub change: Option<MessageChange<'a>>,
}

/// The time for which an open message may be without an append.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OpenTimeout(u16);

impl OpenTimeout {
    /// The longest timeout, in seconds.
    pub const SECONDS_MAX: u16 = 3600;

    /// Returns the timeout of so many seconds, or `None` unless that is 1 to [`Self::SECONDS_MAX`].
    pub fn from_seconds(seconds: u64) -> Option<Self> {
        let seconds = u16::try_from(seconds).ok()?;
        (1..=Self::SECONDS_MAX)
            .contains(&seconds)
            .then_some(Self(seconds))
    }

    /// Returns the time in seconds.
    pub const fn seconds(self) -> u16 {
        self.0
    }
}

impl Default for OpenTimeout {
    /// One minute.
    fn default() -> Self {
        Self(60)
    }
}

/// What a change does to its target.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ChangeKind {
    /// Replaces the body by that of the change.
    Edit,
    /// Takes the body away for good.
    Delete,
    /// Adds text or parts to an open message; see `open_body`.
    Append,
    /// The last append, which completes the message.
    Finish,
    /// Closes an open message as it is. If its owner does so after the timeout, the change has [`MessageState::TimedOut`].
    Cancel,
    /// Carries the whole message as it is now; the message's id is in [`MessageChange::target`].
    /// Only an owner makes such a change: in a restore, and for readers. Readers get only this kind
    /// and [`Self::Append`].
    Replace,
}

impl ChangeKind {
    /// All kinds, in the order of their declaration.
    const ALL: [Self; 6] = [
        Self::Edit,
        Self::Delete,
        Self::Append,
        Self::Finish,
        Self::Cancel,
        Self::Replace,
    ];
}

/// Says which message a change is about, and what it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageChange<'a> {
    pub kind: ChangeKind,
    /// The sender of the target. Empty if that is the sender of the change, as always except for a
    /// cancel.
    pub author: &'a str,
    /// The id of the target.
    pub target: &'a str,
    /// The offset of the target. 0 until the owner has found it.
    pub offset: Offset,
    /// The version with which the target was accepted. The default until the owner has found it.
    pub version: Version,
}

impl<'a> MessageChange<'a> {
    /// Describes a change of its sender's own message with the id `target`.
    pub fn new(kind: ChangeKind, target: &'a str) -> Self {
        Self {
            kind,
            author: "",
            target,
            offset: 0,
            version: Version::default(),
        }
    }
}

/// Says which parts of a [`Meta`] a packed text has, with one bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct MetaFlags(u8);

impl MetaFlags {
    const SESSION: u8 = 1;
    const UNSIGNED: u8 = 2;
    /// The bits of [`Meta::texts`].
    const TEXTS: [u8; 3] = [4, 8, 16];
    const STATE: u8 = 32;
    const CHANGE: u8 = 64;
    const TRUNCATED: u8 = 128;

    fn has(self, bit: u8) -> bool {
        self.0 & bit != 0
    }

    /// Returns true if the [`Meta`] has a state.
    pub fn has_state(self) -> bool {
        self.has(Self::STATE)
    }

    /// Returns true if the [`Meta`] is that of a change.
    pub fn has_change(self) -> bool {
        self.has(Self::CHANGE)
    }

    /// Reads what [`Meta::pack`] has written at the start of `text`. Also returns the rest.
    pub fn unpack(self, text: &str) -> (Meta<'_>, &str) {
        if self == Self::default() {
            return (Meta::default(), text);
        }
        let mut rest = Packed(text);
        let session = self.has(Self::SESSION).then(|| SessionId(rest.number()));
        let [session_info, room_info, tags] =
            Self::TEXTS.map(|bit| if self.has(bit) { rest.text() } else { "" });
        let meta = Meta {
            session,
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
            is_truncated: self.has(Self::TRUNCATED),
            change: self.has_change().then(|| MessageChange {
                kind: ChangeKind::ALL[rest.index()],
                author: rest.text(),
                target: rest.text(),
                offset: rest.number(),
                version: Version(rest.number()),
            }),
        };
        (meta, rest.0)
    }
}

/// The rest of a packed text.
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

    fn number(&mut self) -> u64 {
        let digits = self.take(NUMBER_DIGITS).bytes();
        digits.fold(0, |number, digit| number << 7 | u64::from(digit))
    }

    fn text(&mut self) -> &'a str {
        let length = usize::from_str_radix(self.take(LENGTH_DIGITS), 16);
        self.take(length.expect("a length was packed"))
    }
}

fn pack_number(out: &mut String, number: u64) {
    let digit = |place: usize| char::from((number >> (7 * place)).to_le_bytes()[0] & 0x7f);
    out.extend((0..NUMBER_DIGITS).rev().map(digit));
}

fn pack_text(out: &mut String, text: &str) {
    let length = u16::try_from(text.len()).expect("infos, tags and names are short");
    write!(out, "{length:0LENGTH_DIGITS$x}{text}").expect("writing to a String cannot fail");
}

impl<'a> Meta<'a> {
    /// Maximum length of each text, in bytes. Tokens and tags have lower limits.
    pub const TEXT_BYTES_MAX: usize = (1 << (4 * LENGTH_DIGITS)) - 1;

    /// Returns the infos and the tags.
    pub fn texts(&self) -> [&'a str; 3] {
        [self.session_info, self.room_info, self.tags]
    }

    /// Returns the length of the infos and the tags together, in bytes.
    pub fn text_bytes(&self) -> usize {
        self.texts().iter().map(|text| text.len()).sum()
    }

    /// Appends the parts that are present to `out`.
    ///
    /// # Panics
    /// If a text is longer than [`Self::TEXT_BYTES_MAX`].
    pub(crate) fn pack(&self, out: &mut String) -> MetaFlags {
        let mut parts = if self.is_unsigned {
            MetaFlags::UNSIGNED
        } else {
            0
        };
        if let Some(SessionId(id)) = self.session {
            parts |= MetaFlags::SESSION;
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
        if self.is_truncated {
            parts |= MetaFlags::TRUNCATED;
        }
        if let Some(change) = self.change {
            parts |= MetaFlags::CHANGE;
            out.push(char::from(change.kind as u8));
            pack_text(out, change.author);
            pack_text(out, change.target);
            pack_number(out, change.offset);
            pack_number(out, change.version.0);
        }
        MetaFlags(parts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_combination_of_parts_is_unpacked_as_it_was_packed() {
        let longest = "1".repeat(Meta::TEXT_BYTES_MAX);
        for bits in 0..=u8::MAX {
            let text = |bit: u8, text| if bits & bit == 0 { "" } else { text };
            let meta = Meta {
                session: (bits & 1 != 0).then_some(SessionId(u64::MAX >> (bits % 64))),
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
                change: (bits & 64 != 0).then_some(MessageChange {
                    author: text(2, "Zoë"),
                    offset: bits.into(),
                    version: Version(u64::MAX),
                    ..MessageChange::new(ChangeKind::ALL[usize::from(bits) % 6], "m1")
                }),
            };
            let mut packed = String::new();
            let parts = meta.pack(&mut packed);
            assert_eq!(packed.is_empty(), bits & !(16 | 128) == 0);
            assert_eq!(parts.unpack(&(packed + "12")), (meta, "12"));
        }
    }
}
