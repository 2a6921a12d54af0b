//! Message types, independent of any encoding.

use bytes::Bytes;
use ringpost_chat::{Meta, MetaFlags, Position};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

/// Approximate JSON size of a message, excluding its sender, recipient, ID and body.
const MESSAGE_BYTES: usize = 100;
/// Approximate JSON size of a position.
const POSITION_BYTES: usize = 48;

/// A complete WebSocket message, reassembled from its frames and validated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RawMessage {
    /// A text message. The payload is valid UTF-8.
    Text(Bytes),
    /// A binary message.
    Binary(Bytes),
}

impl RawMessage {
    /// Returns the payload.
    pub fn payload(&self) -> &Bytes {
        let (Self::Text(payload) | Self::Binary(payload)) = self;
        payload
    }
}

/// The recipient of a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipient {
    /// A user's inbox or a room.
    Stream(StreamKey),
    /// Every session in the cluster. Not allowed with
    /// [`Qos::AtLeastOnce`](super::Qos::AtLeastOnce).
    Everyone,
}

impl Recipient {
    /// Returns the recipient's stream, or `None` for everyone.
    pub fn key(&self) -> Option<&StreamKey> {
        match self {
            Self::Stream(key) => Some(key),
            Self::Everyone => None,
        }
    }
}

impl From<&UserId> for Recipient {
    fn from(user: &UserId) -> Self {
        Self::Stream(StreamKey::from(user))
    }
}

impl From<&RoomName> for Recipient {
    fn from(room: &RoomName) -> Self {
        Self::Stream(StreamKey::Room(room.clone()))
    }
}

/// A borrowed view of a stored or transient message, for a protocol to encode.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The position in the stream, or `None` for a transient message.
    pub position: Option<Position>,
    /// The ID chosen by the sender. It is unique per sender and stream.
    pub id: &'a str,
    /// The sender.
    pub from: &'a str,
    /// The recipient, or `None` for everyone.
    pub to: Option<&'a StreamKey>,
    /// A JSON value.
    pub body: &'a str,
    /// The message's metadata, such as its state, tags and mentions.
    pub meta: Meta<'a>,
    /// When a node accepted the message, in milliseconds since the Unix epoch.
    pub ts_ms: u64,
}

/// A stored message and its position in the stream.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct StoredMessage {
    /// The position immediately after the message.
    pub position: Position,
    /// The message itself.
    pub message: ringpost_chat::Message,
}

impl StoredMessage {
    /// Returns a borrowed view for encoding.
    pub fn view<'a>(&'a self, stream: &'a StreamKey) -> Message<'a> {
        let (meta, body) = self.message.meta_and_body();
        Message {
            position: Some(self.position),
            id: self.message.id(),
            from: self.message.from(),
            to: Some(stream),
            body,
            meta,
            ts_ms: self.message.ts_ms,
        }
    }

    /// Returns the approximate JSON size of the message, in bytes.
    pub(super) fn size(&self, stream: &StreamKey) -> usize {
        overhead(Some(stream))
            + POSITION_BYTES
            + self.message.size()
            + escape_overhead(self.message.id())
    }
}

/// A batch of consecutive stored messages from one stream and epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessages {
    /// The inbox or room.
    pub stream: StreamKey,
    /// The messages, oldest first.
    pub messages: Vec<StoredMessage>,
}

impl StoredMessages {
    /// Creates a batch containing a single message.
    pub fn one(stream: &StreamKey, position: Position, message: ringpost_chat::Message) -> Self {
        Self {
            stream: stream.clone(),
            messages: vec![StoredMessage { position, message }],
        }
    }

    /// Iterates over the messages in order.
    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        self.messages.iter().map(|stored| stored.view(&self.stream))
    }

    /// Returns the approximate JSON size of the batch, in bytes.
    pub fn size(&self) -> usize {
        self.messages
            .iter()
            .map(|stored| stored.size(&self.stream))
            .sum()
    }
}

/// A batch of transient (`qos` 0) messages with the same sender, recipient and timestamp.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransientMessages {
    /// The sender.
    pub from: UserId,
    /// The recipient.
    pub to: Recipient,
    /// When a node accepted the messages, in milliseconds since the Unix epoch.
    pub ts_ms: u64,
    /// The ID, packed [`Meta`] and body of every message, concatenated to avoid an allocation per
    /// message.
    text: String,
    lengths: SmallVec<Lengths, 1>,
    body_bytes: usize,
    /// The number of bytes that JSON escaping adds to the IDs.
    escape_bytes: usize,
}

/// The byte lengths of one message's ID and body within [`TransientMessages::text`]. `meta_flags`
/// describes the packed [`Meta`] between them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Lengths {
    id: u8,
    meta_flags: MetaFlags,
    body: usize,
}

impl TransientMessages {
    /// Creates an empty batch.
    pub fn new(from: UserId, to: Recipient, ts_ms: u64) -> Self {
        Self {
            from,
            to,
            ts_ms,
            text: String::new(),
            lengths: SmallVec::new(),
            body_bytes: 0,
            escape_bytes: 0,
        }
    }

    /// Reserves capacity for `messages` more messages whose IDs and bodies total `bytes` bytes.
    pub fn reserve(&mut self, messages: usize, bytes: usize) {
        self.lengths.reserve(messages);
        self.text.reserve(bytes);
    }

    /// Appends a message. `id` must be 1-64 bytes long, and `body` must be a JSON value.
    pub fn push(&mut self, id: &str, body: &str) {
        self.push_with(id, Meta::default(), body);
    }

    /// Like [`Self::push`], but with metadata.
    pub fn push_with(&mut self, id: &str, meta: Meta<'_>, body: &str) {
        self.reserve(1, id.len() + meta.text_bytes() + body.len());
        self.body_bytes += body.len();
        self.escape_bytes += escape_overhead(id);
        self.text.push_str(id);
        let meta_flags = meta.pack(&mut self.text);
        self.text.push_str(body);
        self.lengths.push(Lengths {
            id: u8::try_from(id.len()).expect("message IDs are at most 64 bytes"),
            meta_flags,
            body: body.len(),
        });
    }

    /// Releases spare capacity, which [`Self::size`] does not account for.
    pub fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.lengths.shrink_to_fit();
    }

    /// Iterates over the messages in order.
    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        let mut rest = self.text.as_str();
        self.lengths.iter().map(move |lengths| {
            let (id, meta, body);
            (id, rest) = rest.split_at(lengths.id.into());
            (meta, rest) = lengths.meta_flags.unpack(rest);
            (body, rest) = rest.split_at(lengths.body);
            Message {
                position: None,
                id,
                from: self.from.as_str(),
                to: self.to.key(),
                body,
                meta,
                ts_ms: self.ts_ms,
            }
        })
    }

    /// Returns the buffer that the items of [`Self::messages`] borrow their IDs, metadata and
    /// bodies from.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the number of messages.
    pub fn count(&self) -> u64 {
        self.lengths.len() as u64
    }

    /// Returns the total size of the bodies, in bytes.
    pub fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// Returns the approximate JSON size of the batch, in bytes.
    pub fn size(&self) -> usize {
        let per_message = overhead(self.to.key()) + self.from.as_str().len();
        self.lengths.len() * per_message + self.text.len() + self.escape_bytes
    }
}

/// Returns the approximate JSON size of a message, excluding its sender, ID and body.
fn overhead(to: Option<&StreamKey>) -> usize {
    let names = match to {
        // A room's name appears in both `stream` and `to`.
        Some(key) if key.is_room() => 2 * key.as_str().len(),
        Some(key) => key.as_str().len(),
        None => 0,
    };
    MESSAGE_BYTES + names
}

/// Estimates how many bytes JSON escaping adds to `text`. A control character expands to as many as
/// six.
fn escape_overhead(text: &str) -> usize {
    let added = |byte: u8| match byte {
        ..b' ' => 5,
        b'"' | b'\\' => 1,
        _ => 0,
    };
    text.bytes().map(added).sum()
}
