//! Message metadata, and its packed encoding within the message's text.

use super::history::Offset;
use super::version::Version;
pub use ringpost_base::error::MessageState;
use ringpost_base::id::{SessionId, UserId};

/// Number of characters of a packed number. Each has 7 of its bits, the highest first, so that it
/// is ASCII.
const NUMBER_DIGITS: usize = 10;
/// Number of such characters before a packed text, which give its length.
const LENGTH_DIGITS: usize = 3;
/// The ID of a change that no single request has made. If such a change had the ID of its target, a
/// sender who has asked for `echo:false` would not get it.
pub(super) const NO_ID: &str = "\0";

/// What a message carries beside its body. Most messages have the default, which takes no memory.
/// It is not part of a message's key, so a duplicate is recognized even if its `Meta` differs.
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
    /// The body was shortened for a room list or a push. Never set in a stored message.
    pub is_truncated: bool,
    /// The message is never unread, never the last one in a list of conversations, and causes no
    /// push.
    pub is_silent: bool,
    /// The users that the message mentions. An edit without any keeps those of its target.
    pub mentions: Option<Mentions<'a>>,
    /// What a reader sees of the reactions: a JSON object, or empty. No stored message has this.
    pub reactions: &'a str,
    /// Set if this is not a message of its own, but a change.
    pub change: Option<MessageChange<'a>>,
}

/// A list of user IDs, with a line break between them, which no user ID has.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Mentions<'a>(pub &'a str);

impl<'a> Mentions<'a> {
    /// Maximum number of users that one message mentions.
    pub const USERS_MAX: usize = 50;

    /// Returns the users.
    pub fn users(self) -> impl Iterator<Item = &'a str> + Clone {
        self.0.split_terminator('\n')
    }

    /// Returns true if this list can be part of a message.
    pub fn is_valid(self) -> bool {
        let is_user = |user| UserId::check(user).is_ok();
        self.users().count() <= Self::USERS_MAX && self.users().all(is_user)
    }
}

impl serde::Serialize for Mentions<'_> {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_seq(self.users())
    }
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
    /// Closes an open message as it is. If its owner does so after the timeout, the change has
    /// [`MessageState::TimedOut`].
    Cancel,
    /// Carries the whole message as it is now; the message's ID is in [`MessageChange::target`].
    /// Only an owner makes such a change: in a restore, and for readers. Readers get only this
    /// kind, [`Self::Append`], and reactions.
    Replace,
    /// Adds the sender's reaction. The body is its name, as a JSON string.
    React,
    /// Takes that reaction off.
    Unreact,
    /// Patches the data of the room; see `patches`. It has no target.
    RoomData,
    /// Patches the sender's settings for the room. It has no target.
    Prefs,
}

impl ChangeKind {
    /// All kinds, in the order of their declaration.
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

    /// Returns true if the change turns a reaction on or off.
    pub fn is_reaction(self) -> bool {
        matches!(self, Self::React | Self::Unreact)
    }

    /// Returns true if the change is not about a message, but about its room or its sender's
    /// membership.
    pub fn is_patch(self) -> bool {
        matches!(self, Self::RoomData | Self::Prefs)
    }
}

/// Says which message a change is about, and what it does.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MessageChange<'a> {
    pub kind: ChangeKind,
    /// The sender of the target. Empty if that is the sender of the change, as always except for a
    /// cancel and a reaction.
    pub author: &'a str,
    /// The ID of the target.
    pub target: &'a str,
    /// The offset of the target. 0 until the owner has found it.
    pub offset: Offset,
    /// The version with which the target was accepted. The default until the owner has found it.
    pub version: Version,
    /// For a reaction: the number of users who have it afterwards. 0 until the owner has accepted
    /// it.
    pub count: u32,
}

impl<'a> MessageChange<'a> {
    /// Describes a change of its sender's own message with the ID `target`.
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

/// Says which parts of a [`Meta`] a packed text has, with one bit for each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct MetaFlags(u8);

impl MetaFlags {
    const SESSION: u8 = 1;
    const UNSIGNED: u8 = 2;
    /// The bits of [`Meta::texts`].
    const TEXTS: [u8; 3] = [4, 8, 16];
    const STATE: u8 = 32;
    const CHANGE: u8 = 64;
    /// The text begins with a character whose bits are the following four. A second byte of flags
    /// would make each message eight bytes larger.
    const MORE: u8 = 128;
    const TRUNCATED: u8 = 1;
    const SILENT: u8 = 2;
    const MENTIONS: u8 = 4;
    const REACTIONS: u8 = 8;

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

    /// Returns the further flags at the start of a packed text.
    fn more(self, text: &str) -> Self {
        Self(if self.has(Self::MORE) {
            text.as_bytes()[0]
        } else {
            0
        })
    }

    /// Returns true if the [`Meta`] in this packed text is that of a silent message.
    pub fn is_silent(self, text: &str) -> bool {
        self.more(text).has(Self::SILENT)
    }

    /// Returns true if the [`Meta`] in this packed text has mentions.
    pub fn has_mentions(self, text: &str) -> bool {
        self.more(text).has(Self::MENTIONS)
    }

    /// Reads what [`Meta::pack`] has written at the start of `text`. Also returns the rest.
    pub fn unpack(self, text: &str) -> (Meta<'_>, &str) {
        if self == Self::default() {
            return (Meta::default(), text);
        }
        let more = self.more(text);
        let mut rest = Packed(&text[self.has(Self::MORE).into()..]);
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
    /// Maximum length of each text, in bytes. Tokens, tags and reactions have lower limits.
    pub const TEXT_BYTES_MAX: usize = (1 << (7 * LENGTH_DIGITS)) - 1;

    /// Returns the infos and the tags.
    pub fn texts(&self) -> [&'a str; 3] {
        [self.session_info, self.room_info, self.tags]
    }

    /// Returns the length of the infos, the tags and the mentions together, in bytes.
    pub fn text_bytes(&self) -> usize {
        let texts = self
            .texts()
            .into_iter()
            .chain(self.mentions.map(|all| all.0));
        texts.map(str::len).sum()
    }

    /// Appends the parts that are present to `out`.
    ///
    /// # Panics
    /// If a text is longer than [`Self::TEXT_BYTES_MAX`].
    pub fn pack(&self, out: &mut String) -> MetaFlags {
        let mut parts = if self.is_unsigned {
            MetaFlags::UNSIGNED
        } else {
            0
        };
        let more = (u8::from(self.is_truncated) * MetaFlags::TRUNCATED)
            | (u8::from(self.is_silent) * MetaFlags::SILENT)
            | (u8::from(self.mentions.is_some()) * MetaFlags::MENTIONS)
            | (u8::from(!self.reactions.is_empty()) * MetaFlags::REACTIONS);
        if more != 0 {
            parts |= MetaFlags::MORE;
            out.push(char::from(more));
        }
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
