//! Stored messages, and the hashes that identify messages and streams across nodes.

use std::cell::RefCell;
use std::fmt;
use std::sync::Arc;

use ring::digest::{Context, SHA256};
use ringpost_base::id::{StreamKey, UserId};

use super::limits::{Author, ENTRY_BYTES, MENTION_BYTES, STREAM_BYTES};
use super::meta::{ChangeKind, Mentions, MessageChange, MessageState, Meta, MetaFlags};

/// A stored message, without its offset and version. A clone copies no text.
#[derive(Clone, PartialEq, Eq)]
pub struct Message {
    /// Sender, message ID, the packed [`Meta`] and the body, one after the other.
    text: Arc<str>,
    /// Milliseconds since the Unix epoch, set by the node that took the message from its sender.
    pub ts_ms: u64,
    /// The account in which the message counts.
    pub(super) author: Author,
    /// The length of the sender less one, because it has 1 to 256 bytes.
    from_last: u8,
    id_bytes: u8,
    parts: MetaFlags,
    /// True if the sender wants to know when the message is acked.
    pub notify: bool,
}

impl Message {
    /// Creates a message. `id` has 1 to 64 bytes. `body` is JSON text, which is passed on byte for
    /// byte.
    pub fn new(from: &UserId, id: &str, body: &str, ts_ms: u64, notify: bool) -> Self {
        Self::joined(from.as_str(), id, Meta::default(), body, ts_ms, notify)
    }

    /// Like [`Self::new`], with a [`Meta`], for a sender whose name has passed [`UserId::check`].
    pub fn joined(
        from: &str,
        id: &str,
        meta: Meta<'_>,
        body: &str,
        ts_ms: u64,
        notify: bool,
    ) -> Self {
        thread_local! {
            /// An `Arc` cannot be written in parts, and a second allocation for each message would
            /// be slower.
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

    /// Returns a message of the same sender, account and time with another ID and content.
    pub(super) fn rebuilt(&self, id: &str, meta: Meta<'_>, body: &str) -> Self {
        Self {
            author: self.author,
            ..Self::joined(self.from(), id, meta, body, self.ts_ms, self.notify)
        }
    }

    /// Returns true if this is not a message of its own, but a change of another one. A change
    /// travels like a message, from its sender to the owner and from there to readers. It is never
    /// an entry of a stream.
    pub fn is_change(&self) -> bool {
        self.parts.has_change()
    }

    /// Returns what a change does, or `None` for a message.
    pub fn change(&self) -> Option<MessageChange<'_>> {
        self.is_change().then(|| self.meta_and_body().0.change)?
    }

    /// Returns the kind of a change.
    pub fn kind(&self) -> Option<ChangeKind> {
        self.change().map(|change| change.kind)
    }

    /// Returns true for a change of a room's data or of a member's settings.
    pub fn is_patch(&self) -> bool {
        self.kind().is_some_and(ChangeKind::is_patch)
    }

    /// Returns true for a change that turns a reaction on or off.
    pub fn is_reaction(&self) -> bool {
        self.kind().is_some_and(ChangeKind::is_reaction)
    }

    /// Returns true if the message is never unread.
    pub fn is_silent(&self) -> bool {
        self.parts.is_silent(&self.text[self.meta_at()..])
    }

    /// Returns the users that a message mentions, or that an edit gives its target.
    pub fn mentions(&self) -> Option<Mentions<'_>> {
        let has_some = self.parts.has_mentions(&self.text[self.meta_at()..]);
        has_some.then(|| self.meta_and_body().0.mentions)?
    }

    /// Returns the memory that the mentions take in the index of their stream, in bytes.
    pub(super) fn mention_bytes(&self) -> usize {
        MENTION_BYTES * self.mentions().map_or(0, |all| all.users().count())
    }

    /// Returns the kind of a change, and the sender and the ID of its target.
    pub(super) fn target(&self) -> Option<(ChangeKind, &str, &str)> {
        let change = self.change()?;
        let author = Some(change.author).filter(|author| !author.is_empty());
        Some((change.kind, author.unwrap_or(self.from()), change.target))
    }

    /// Returns the state of the message, if it has one.
    pub fn state(&self) -> Option<MessageState> {
        self.parts
            .has_state()
            .then(|| self.meta_and_body().0.state)?
    }

    /// Records that a backend has sent the message in the sender's name. Such messages count in no
    /// user's account, until the user edits them or appends to them.
    pub fn set_from_backend(&mut self) {
        self.author = Author::BACKEND;
    }

    /// Returns true if a backend has sent the message in the sender's name.
    pub fn is_from_backend(&self) -> bool {
        self.author == Author::BACKEND
    }

    fn id_at(&self) -> usize {
        usize::from(self.from_last) + 1
    }

    fn meta_at(&self) -> usize {
        self.id_at() + usize::from(self.id_bytes)
    }

    /// Returns the sender's user ID as text.
    pub fn from(&self) -> &str {
        &self.text[..self.id_at()]
    }

    /// Returns the sender.
    pub fn sender(&self) -> UserId {
        UserId::new(self.from()).expect("the sender was already validated")
    }

    /// Returns the ID that the sender gave the message.
    pub fn id(&self) -> &str {
        &self.text[self.id_at()..self.meta_at()]
    }

    /// Returns what the message carries beside its body, and the body.
    pub fn meta_and_body(&self) -> (Meta<'_>, &str) {
        self.parts.unpack(&self.text[self.meta_at()..])
    }

    /// Returns the body, which is JSON text.
    pub fn body(&self) -> &str {
        self.meta_and_body().1
    }

    /// Returns the text that the sender, the ID, the texts of the [`Meta`] and the body are parts
    /// of.
    pub fn text(&self) -> &Arc<str> {
        &self.text
    }

    /// Returns the size of the body in bytes.
    pub fn body_len(&self) -> usize {
        self.body().len()
    }

    /// Returns the size of the body and the [`Meta`] together, in bytes.
    pub fn content_len(&self) -> usize {
        self.text.len() - self.meta_at()
    }

    /// Returns the message without its body and its [`Meta`], in memory of its own.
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

    /// Returns the key of this message in a stream. Each call computes a SHA-256.
    pub fn key(&self, stream: &StreamKey) -> MessageKey {
        if self.is_patch() {
            // The ID of a patch names no message. A client may well use it for another patch after
            // a reconnect.
            return MessageKey(digest(
                stream,
                &["patch", self.from(), self.id(), self.body()],
            ));
        }
        MessageKey::new(stream, self.from(), self.id())
    }

    /// Returns the size of sender, ID, [`Meta`] and body in bytes. It counts against the limits of
    /// a stream.
    pub fn size(&self) -> usize {
        self.text.len()
    }

    /// Returns the author, and the bytes that the message adds to the author's account. They
    /// include the overhead of a stream, because a user can create a new inbox with each message.
    pub fn charge(&self) -> (Author, usize) {
        (
            self.author,
            STREAM_BYTES + ENTRY_BYTES + self.size() + self.mention_bytes(),
        )
    }
}

impl fmt::Debug for Message {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let text = (self.from(), self.id(), self.meta_and_body());
        (text, self.ts_ms, self.notify, self.is_from_backend()).fmt(f)
    }
}

/// Identifies a message on all nodes: the first 128 bits of SHA-256 over its stream, its sender and
/// the sender's ID. A message with a known key is dropped as a duplicate, so no user may be able to
/// make one with the key of another message. A fast hash without a secret does not prevent that,
/// and with a secret the keys of two nodes would differ.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct MessageKey(pub [u8; 16]);

impl MessageKey {
    /// Computes the key of the message that `from` sends to `stream` with this ID.
    pub fn new(stream: &StreamKey, from: &str, id: &str) -> Self {
        Self(digest(stream, &[from, id]))
    }

    /// Computes the ID of the `part` of a removal that concerns `stream`. It has three texts, so no
    /// message has the same one.
    pub fn for_removal(stream: &StreamKey, part: &str, idempotency_key: &str) -> Self {
        Self(digest(stream, &["removal", part, idempotency_key]))
    }
}

/// Identifies a stream on all nodes, where its name is not needed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct StreamHash(pub u64);

/// Computes the hash of a stream's name.
pub(super) fn stream_hash(stream: &StreamKey) -> StreamHash {
    StreamHash(u64::from_le_bytes(digest(stream, &[])))
}

/// Returns the first bytes of the SHA-256 of a stream and some texts.
fn digest<const N: usize>(stream: &StreamKey, texts: &[&str]) -> [u8; N] {
    let mut hash = Context::new(&SHA256);
    hash.update(&[u8::from(stream.is_room())]);
    for text in std::iter::once(&stream.as_str()).chain(texts) {
        // The length keeps ("a", "bc") and ("ab", "c") apart. Only a last text may be too long for
        // two bytes.
        hash.update(&text.len().to_le_bytes()[..2]);
        hash.update(text.as_bytes());
    }
    let hash = hash.finish();
    let first = hash.as_ref().first_chunk();
    *first.expect("N is at most 32")
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{RoomName, SessionId};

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
