//! Stored messages, and the hashes that identify messages and streams across nodes.

use std::borrow::Cow;
use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use aws_lc_rs::digest::{Context, SHA256};
use ringpost_common::error::{MessageState, Outcome};
use ringpost_common::id::{SessionId, StreamKey, UserId};
use ringpost_common::rpc::{invalid, safe_integer};
use ringpost_common::util::json_text::truncate_json;
use ringpost_replication::Offset;
use serde::{Deserialize, Deserializer, Serialize, Serializer};

use crate::model::limits::{Author, ENTRY_BYTES, MENTION_BYTES, STREAM_BYTES};
use crate::model::meta::{
    ChangeKind, Mentions, MessageChange, Meta, MetaFlags, OpenTimeout, is_default,
};
use crate::model::reactions::{Reaction, Reactions, Stamp};
use crate::model::version::Version;

/// Maximum length of a message ID, in bytes of UTF-8. The minimum is 1.
pub const MESSAGE_ID_BYTES_MAX: usize = 64;

/// The body of a deleted message.
pub(crate) const NO_BODY: &str = "null";
/// Size to which an oversized body is truncated for a push notification, in bytes.
const PUSH_BYTES: usize = 4096;

/// A stored message, without its offset and version. Clones share the text.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// The concatenation of the sender, message ID, packed [`Meta`] and body.
    text: Arc<str>,
    /// Time in ms since the Unix epoch, set by the node that received the message from its sender.
    pub ts_ms: u64,
    /// The account that the message is charged to.
    pub(crate) author: Author,
    /// The sender's length minus one, so that 1 to 256 bytes fit in a `u8`.
    from_last: u8,
    id_bytes: u8,
    parts: MetaFlags,
    /// Whether the sender wants to be notified when the message is acknowledged.
    pub notify: bool,
}

impl Message {
    /// Creates a message. `id` must be 1 to 64 bytes long. `body` is JSON, and is delivered
    /// verbatim.
    pub fn new(from: &UserId, id: &str, body: &str, ts_ms: u64, notify: bool) -> Self {
        Self::joined(from.as_str(), id, Meta::default(), body, ts_ms, notify)
    }

    /// Like [`Self::new`], but with metadata. `from` must have passed [`UserId::check`].
    pub fn joined(
        from: &str,
        id: &str,
        meta: Meta<'_>,
        body: &str,
        ts_ms: u64,
        notify: bool,
    ) -> Self {
        thread_local! {
            /// An `Arc<str>` cannot be built incrementally. Reusing this buffer saves a second
            /// allocation per message.
            static JOINED: RefCell<String> = RefCell::default();
        }
        let (text, parts) = JOINED.with_borrow_mut(|text| {
            text.clear();
            text.extend([from, id]);
            let parts = meta.pack(text);
            text.push_str(body);
            (text.as_str().into(), parts)
        });
        Self {
            text,
            author: Author::user(from),
            parts,
            from_last: u8::try_from(from.len() - 1).expect("a user ID is at most 256 bytes"),
            id_bytes: u8::try_from(id.len()).expect("a message ID is at most 64 bytes"),
            ts_ms,
            notify,
        }
    }

    /// Returns a message with the same sender, account and timestamp, but a new ID and content.
    pub(crate) fn rebuilt(&self, id: &str, meta: Meta<'_>, body: &str) -> Self {
        Self {
            author: self.author,
            ..Self::joined(self.from(), id, meta, body, self.ts_ms, self.notify)
        }
    }

    /// Returns whether this is a change rather than a standalone message. A change travels like a
    /// message, from its sender to the owner and on to readers, but never becomes a stream entry.
    pub fn is_change(&self) -> bool {
        self.parts.has_change()
    }

    pub fn change(&self) -> Option<MessageChange<'_>> {
        self.is_change().then(|| self.meta_and_body().0.change)?
    }

    pub fn kind(&self) -> Option<ChangeKind> {
        self.change().map(|change| change.kind)
    }

    /// Returns whether this changes a room's data or a member's settings.
    pub fn is_patch(&self) -> bool {
        self.kind().is_some_and(ChangeKind::is_patch)
    }

    /// Returns whether this adds or removes a reaction.
    pub fn is_reaction(&self) -> bool {
        self.kind().is_some_and(ChangeKind::is_reaction)
    }

    /// Returns whether the message never counts as unread.
    pub fn is_silent(&self) -> bool {
        self.parts.is_silent(&self.text[self.meta_at()..])
    }

    /// Returns the session that must not receive the message. See [`Meta::except`].
    pub fn except(&self) -> Option<SessionId> {
        let has_one = self.parts.has_except(&self.text[self.meta_at()..]);
        has_one.then(|| self.meta_and_body().0.except)?
    }

    /// Returns the mentioned users. For an edit, these are the target's new mentions.
    pub fn mentions(&self) -> Option<Mentions<'_>> {
        let has_some = self.parts.has_mentions(&self.text[self.meta_at()..]);
        has_some.then(|| self.meta_and_body().0.mentions)?
    }

    /// Returns the memory that the mentions use in the stream's index.
    pub(crate) fn mention_bytes(&self) -> usize {
        MENTION_BYTES * self.mentions().map_or(0, |all| all.users().count())
    }

    /// Returns a change's kind, and its target's sender and ID.
    pub(crate) fn target(&self) -> Option<(ChangeKind, &str, &str)> {
        let change = self.change()?;
        let author = Some(change.author).filter(|author| !author.is_empty());
        Some((change.kind, author.unwrap_or(self.from()), change.target))
    }

    pub fn state(&self) -> Option<MessageState> {
        self.parts
            .has_state()
            .then(|| self.meta_and_body().0.state)?
    }

    /// Records that a backend sent the message on the sender's behalf. It is not charged to the
    /// user until the user edits it or appends to it.
    pub fn set_from_backend(&mut self) {
        self.author = Author::BACKEND;
    }

    /// Returns whether a backend sent the message on the sender's behalf.
    pub fn is_from_backend(&self) -> bool {
        self.author == Author::BACKEND
    }

    fn id_at(&self) -> usize {
        usize::from(self.from_last) + 1
    }

    fn meta_at(&self) -> usize {
        self.id_at() + usize::from(self.id_bytes)
    }

    /// Returns the sender's user ID.
    pub fn from(&self) -> &str {
        &self.text[..self.id_at()]
    }

    pub fn sender(&self) -> UserId {
        UserId::new(self.from()).expect("the sender was already validated")
    }

    /// Returns the ID that the sender chose.
    pub fn id(&self) -> &str {
        &self.text[self.id_at()..self.meta_at()]
    }

    pub fn meta_and_body(&self) -> (Meta<'_>, &str) {
        self.parts.unpack(&self.text[self.meta_at()..])
    }

    /// Returns the body as JSON text.
    pub fn body(&self) -> &str {
        self.meta_and_body().1
    }

    /// Returns the buffer that the sender, ID, [`Meta`] strings and body are slices of.
    pub fn text(&self) -> &Arc<str> {
        &self.text
    }

    pub fn body_len(&self) -> usize {
        self.body().len()
    }

    /// Returns the combined size of the body and the [`Meta`], in bytes.
    pub fn content_len(&self) -> usize {
        self.text.len() - self.meta_at()
    }

    /// Returns a copy without the body or [`Meta`]. It does not keep the original buffer alive.
    #[must_use]
    pub fn without_body(&self) -> Self {
        Self::joined(
            self.from(),
            self.id(),
            Meta::default(),
            "",
            self.ts_ms,
            self.notify,
        )
    }

    /// Returns the message's deduplication key in `stream`. Each call computes a SHA-256 hash.
    pub fn key(&self, stream: &StreamKey) -> MessageKey {
        if self.is_patch() {
            // A patch's ID does not identify a message, so a client may reuse it for a different
            // patch after reconnecting.
            return MessageKey(digest(
                stream,
                &["patch", self.from(), self.id(), self.body()],
            ));
        }
        MessageKey::new(stream, self.from(), self.id())
    }

    /// Returns the size that counts toward stream limits: sender, ID, [`Meta`] and body, in bytes.
    pub fn size(&self) -> usize {
        self.text.len()
    }

    /// Returns the account to charge for the message, and the amount in bytes. This includes the
    /// overhead of a stream, because each message may create a new inbox.
    pub fn charge(&self) -> (Author, usize) {
        (
            self.author,
            STREAM_BYTES + ENTRY_BYTES + self.size() + self.mention_bytes(),
        )
    }

    /// Returns a copy with a new state and body. Deletion also clears the tags, session and room
    /// info, mentions and reactions.
    pub(crate) fn in_state(&self, state: Option<MessageState>, body: &str) -> Self {
        self.with_text(state, body, self.mentions())
    }

    /// Like [`Self::in_state`], but also replaces the mentions.
    pub(crate) fn with_text(
        &self,
        state: Option<MessageState>,
        body: &str,
        mentions: Option<Mentions<'_>>,
    ) -> Self {
        let (mut meta, _) = self.meta_and_body();
        meta.mentions = mentions.filter(|all| !all.0.is_empty());
        if state == Some(MessageState::Deleted) {
            (meta.session_info, meta.room_info, meta.tags) = ("", "", "");
            (meta.is_truncated, meta.mentions, meta.reactions) = (false, None, "");
        }
        if state != Some(MessageState::Open) {
            meta.timeout = OpenTimeout::default();
        }
        self.rebuilt(self.id(), Meta { state, ..meta }, body)
    }

    /// Returns the message as it appears after deletion.
    #[must_use]
    pub fn deleted(&self) -> Self {
        self.in_state(Some(MessageState::Deleted), NO_BODY)
    }

    /// Prepares the message for a push notification, truncating a body larger than `bytes_max`.
    #[must_use]
    pub(crate) fn for_push(self, bytes_max: usize) -> Self {
        if self.body_len() <= bytes_max.max(PUSH_BYTES) {
            return self;
        }
        self.truncated_to(&truncate_json(self.body(), PUSH_BYTES))
    }

    /// Returns the message with a shortened body, marked as truncated.
    pub(super) fn truncated_to(&self, body: &str) -> Self {
        let (mut meta, _) = self.meta_and_body();
        meta.is_truncated = true;
        self.rebuilt(self.id(), meta, body)
    }

    /// Returns whether this is an append, including the final one.
    pub fn is_append(&self) -> bool {
        self.change()
            .is_some_and(|change| matches!(change.kind, ChangeKind::Append | ChangeKind::Finish))
    }

    /// Returns whether this is a change that leaves its target deleted.
    pub(crate) fn deletes(&self) -> bool {
        self.change()
            .is_some_and(|change| change.kind == ChangeKind::Delete || self.is_deleted())
    }

    /// Returns whether this is a deleted message, or a change that replaces its target with one.
    pub fn is_deleted(&self) -> bool {
        self.state() == Some(MessageState::Deleted)
    }

    /// Returns a reaction's name, and whether it is being added.
    pub fn reaction(&self) -> Option<(Cow<'_, str>, bool)> {
        let is_on = match self.kind()? {
            ChangeKind::React => true,
            ChangeKind::Unreact => false,
            _ => return None,
        };
        Some((serde_json::from_str(self.body()).ok()?, is_on))
    }

    /// Attaches the reaction summary for `reader`. A deleted message has none, even if `all` is
    /// from before the delete.
    #[must_use]
    pub(crate) fn with_reactions(self, all: &Reactions, reader: Option<&UserId>) -> Self {
        if all.is_empty() || self.is_deleted() {
            return self;
        }
        let (meta, body) = self.meta_and_body();
        let reactions = &all.summary(reader);
        self.rebuilt(self.id(), Meta { reactions, ..meta }, body)
    }

    /// Completes a reaction with its target's `offset` and `version` and the resulting user count,
    /// as the owner stores it and readers receive it. Returns `None` if it would have no effect.
    ///
    /// # Errors
    ///
    /// [`Outcome::TooManyReactions`], or [`Outcome::WrongForm`] if this is not a valid reaction.
    pub(crate) fn counted(
        &self,
        before: &Reactions,
        offset: Offset,
        version: Version,
    ) -> Result<Option<Self>, Outcome> {
        let (name, is_on) = self.reaction().ok_or(Outcome::WrongForm)?;
        let (kind, author, target) = self.target().ok_or(Outcome::WrongForm)?;
        let count = before.count_after(&name, &self.sender(), is_on)?;
        Ok(count.map(|count| {
            let change = Some(MessageChange {
                kind,
                author,
                target,
                offset,
                version,
                count: count.try_into().expect("reactions are bounded"),
            });
            let meta = Meta {
                except: self.except(),
                change,
                ..Meta::default()
            };
            self.rebuilt(self.id(), meta, self.body())
        }))
    }

    /// Applies this reaction, which was accepted with `version`, to a message's reactions.
    pub(crate) fn react(&self, reactions: &mut Reactions, version: Version) {
        let user = &self.sender();
        let stamp = Stamp {
            version,
            is_from_backend: self.is_from_backend(),
        };
        match &self.reaction() {
            Some((name, true)) => reactions.insert(Reaction { name, user, stamp }),
            Some((name, false)) => reactions.remove(name, user),
            None => {}
        }
    }

    /// Returns whether this change can trigger a notice about an earlier message, which is true of
    /// settings changes and of edits with mentions.
    pub fn may_trigger_notice(&self) -> bool {
        match self.kind() {
            Some(ChangeKind::Edit) => self.mentions().is_some(),
            kind => kind == Some(ChangeKind::Prefs),
        }
    }
}

/// The fields of a [`Message`] as decoded from a peer or from disk, before validation.
#[derive(Debug, Clone, Copy, Serialize, Deserialize)]
pub struct MessageFields<'a> {
    pub sender: &'a str,
    pub id: &'a str,
    #[serde(borrow, default, skip_serializing_if = "is_default")]
    pub meta: Meta<'a>,
    pub body: &'a str,
    #[serde(deserialize_with = "safe_integer")]
    pub ts_ms: u64,
    #[serde(default, skip_serializing_if = "is_default")]
    pub notify: bool,
    #[serde(default, skip_serializing_if = "is_default")]
    pub is_from_backend: bool,
}

impl MessageFields<'_> {
    /// Validates the fields and builds the message.
    ///
    /// # Errors
    ///
    /// Returns the name of the first invalid field.
    pub fn validate(self) -> Result<Message, &'static str> {
        ensure(UserId::check(self.sender).is_ok(), "sender")?;
        ensure(is_message_id(self.id), "message id")?;
        validate_meta(&self.meta)?;
        let mut message = Message::joined(
            self.sender,
            self.id,
            self.meta,
            self.body,
            self.ts_ms,
            self.notify,
        );
        if self.is_from_backend {
            message.set_from_backend();
        }
        Ok(message)
    }
}

/// Checks that untrusted metadata is within the bounds that its packed form relies on.
///
/// # Errors
///
/// Returns the name of the first invalid field.
pub fn validate_meta(meta: &Meta<'_>) -> Result<(), &'static str> {
    let is_short = |text: &&str| text.len() <= Meta::TEXT_BYTES_MAX;
    ensure(
        meta.texts().iter().chain([&meta.reactions]).all(is_short),
        "info, tags or reactions length",
    )?;
    ensure(meta.mentions.is_none_or(Mentions::is_valid), "mentions")?;
    let Some(change) = meta.change else {
        return Ok(());
    };
    ensure(
        change.author.is_empty() || UserId::check(change.author).is_ok(),
        "author",
    )?;
    ensure(
        is_message_id(change.target) || change.kind.is_patch() && change.target.is_empty(),
        "target",
    )?;
    ensure(change.count < 1 << 21, "reaction count")
}

pub(crate) fn is_message_id(id: &str) -> bool {
    (1..=MESSAGE_ID_BYTES_MAX).contains(&id.len())
}

fn ensure(is_valid: bool, field: &'static str) -> Result<(), &'static str> {
    is_valid.then_some(()).ok_or(field)
}

impl Serialize for Message {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let (meta, body) = self.meta_and_body();
        let fields = MessageFields {
            sender: self.from(),
            id: self.id(),
            meta,
            body,
            ts_ms: self.ts_ms,
            notify: self.notify,
            is_from_backend: self.is_from_backend(),
        };
        fields.serialize(serializer)
    }
}

/// Requires a format that can borrow strings from its input, as RPC payloads do.
impl<'de> Deserialize<'de> for Message {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        MessageFields::deserialize(deserializer)?
            .validate()
            .map_err(invalid)
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = (self.from(), self.id(), self.meta_and_body());
        (text, self.ts_ms, self.notify, self.is_from_backend()).fmt(f)
    }
}

/// Identifies a message across nodes: the first 128 bits of the SHA-256 hash of its stream, sender
/// and ID. A message with a known key is dropped as a duplicate, so users must not be able to forge
/// collisions. A fast hash would need a secret for that, which would make keys differ between
/// nodes.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct MessageKey(pub [u8; 16]);

impl MessageKey {
    /// The key of a restored message that is too old to be retried. It is not recorded, because the
    /// IDs of a large restore would fill the memory for a whole deduplication window.
    pub const NONE: Self = Self([0; 16]);

    pub fn new(stream: &StreamKey, from: &str, id: &str) -> Self {
        Self(digest(stream, &[from, id]))
    }

    /// Computes the deduplication key for one `part` of a removal in `stream`. It hashes three
    /// strings instead of two, so it cannot collide with a message's key.
    pub fn for_removal(stream: &StreamKey, part: &str, idempotency_key: &str) -> Self {
        Self(digest(stream, &["removal", part, idempotency_key]))
    }
}

/// Identifies a stream across nodes when its name is not needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamHash(pub u64);

pub(crate) fn stream_hash(stream: &StreamKey) -> StreamHash {
    StreamHash(u64::from_le_bytes(digest(stream, &[])))
}

/// Returns the first `N` bytes of the SHA-256 hash of `stream` and `texts`.
pub(crate) fn digest<const N: usize>(stream: &StreamKey, texts: &[&str]) -> [u8; N] {
    let mut hash = Context::new(&SHA256);
    hash.update(&[u8::from(stream.is_room())]);
    for text in std::iter::once(&stream.as_str()).chain(texts) {
        // The length prefix distinguishes ("a", "bc") from ("ab", "c"). Only the last string may
        // have a length that overflows two bytes.
        hash.update(&text.len().to_le_bytes()[..2]);
        hash.update(text.as_bytes());
    }
    let hash = hash.finish();
    let first = hash.as_ref().first_chunk();
    *first.expect("N is at most 32")
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::{RoomName, SessionId};

    use super::*;

    #[test]
    fn accessors_return_the_constructor_arguments() {
        let from = UserId::new("Zoë").unwrap();
        let message = Message::new(&from, "m1", "\"é\"", 7, true);
        let parts = (message.from(), message.id(), message.body());
        assert_eq!(parts, ("Zoë", "m1", "\"é\""));
        assert_eq!(message.sender(), from);
        assert_eq!([parts.0, parts.1, parts.2].concat().len(), message.size());
    }

    #[test]
    fn a_deleted_message_shows_no_reactions() {
        let json = r#"{"+1":{"count":1,"users":["bob"]}}"#;
        let reactions = Reactions::from_json(json, |_| Some(Version(1))).unwrap();
        let message = Message::new(&UserId::new("ann").unwrap(), "m1", "1", 7, false);
        assert_ne!(message.clone().with_reactions(&reactions, None), message);
        let deleted = message.deleted();
        assert_eq!(deleted.clone().with_reactions(&reactions, None), deleted);
    }

    #[test]
    fn meta_counts_toward_size_but_not_the_key() {
        let from = UserId::new(&"u".repeat(256)).unwrap();
        let meta = Meta {
            session: Some(SessionId(7)),
            session_info: "\"a name\"",
            ..Meta::default()
        };
        let plain = Message::new(&from, "m1", "1", 7, false);
        let message = Message::joined(from.as_str(), "m1", meta, "1", 7, false);
        assert_eq!((message.id(), message.meta_and_body()), ("m1", (meta, "1")));
        assert!(message.size() > plain.size() + meta.text_bytes());
        let inbox = StreamKey::from(&from);
        assert_eq!(message.key(&inbox), plain.key(&inbox));
        assert_eq!(message.without_body(), plain.without_body());
        assert_eq!(size_of::<Message>(), size_of::<Arc<str>>() + 16);
    }

    #[test]
    fn key_depends_on_stream_sender_and_id() {
        let inbox = StreamKey::Inbox(UserId::new("a").unwrap());
        let room = StreamKey::Room(RoomName::new("a").unwrap());
        let keys = [
            MessageKey::new(&inbox, "b", "cd"),
            MessageKey::new(&inbox, "bc", "d"),
            MessageKey::new(&room, "b", "cd"),
        ];
        assert!(keys[0] != keys[1] && keys[0] != keys[2]);
    }
}
