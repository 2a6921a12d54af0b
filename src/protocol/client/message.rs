//! Messages on their way to clients, in no particular encoding.

use bytes::Bytes;
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_chat::{Meta, MetaFlags, Position};
use smallvec::SmallVec;

/// About the size of a message in JSON without its names, its id and its body, in bytes.
const MESSAGE_BYTES: usize = 100;
/// About the size of a position in JSON, in bytes.
const POSITION_BYTES: usize = 48;

/// A client's message, reassembled from its frames and checked.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RawMessage {
    /// A text, valid UTF-8.
    Text(Bytes),
    /// Bytes.
    Binary(Bytes),
}

impl RawMessage {
    /// Returns the payload, of either kind.
    pub fn payload(&self) -> &Bytes {
        let (Self::Text(payload) | Self::Binary(payload)) = self;
        payload
    }

    /// Returns a copy with a buffer of its own.
    pub fn copied(&self) -> Self {
        match self {
            Self::Text(text) => Self::Text(Bytes::copy_from_slice(text)),
            Self::Binary(bytes) => Self::Binary(Bytes::copy_from_slice(bytes)),
        }
    }
}

/// Who gets a message.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Recipient {
    /// The sessions of a user, or the members of a room.
    Stream(StreamKey),
    /// Every session of the cluster; never with [`Qos::AtLeastOnce`](super::Qos::AtLeastOnce).
    Everyone,
}

impl Recipient {
    /// The stream of the recipient; `None` for everyone.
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

/// One message, stored or transient, as a protocol encodes it.
#[derive(Debug, Clone, Copy)]
pub struct Message<'a> {
    /// The position in the stream; `None` for a transient message.
    pub position: Option<Position>,
    /// The sender's id for the message, unique together with `from` and the stream.
    pub id: &'a str,
    /// The sender.
    pub from: &'a str,
    /// The recipient; `None` stands for everyone.
    pub to: Option<&'a StreamKey>,
    /// A JSON value.
    pub body: &'a str,
    /// What the message carries beside its body.
    pub meta: Meta<'a>,
    /// When a node accepted the message, in milliseconds since the Unix epoch.
    pub ts_ms: u64,
}

/// A stored message with its position in its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessage {
    /// The position after the message.
    pub position: Position,
    /// The sender, the id and the body.
    pub message: ringpost_chat::Message,
}

impl StoredMessage {
    /// Returns the message as a protocol encodes it.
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

    /// Returns about the size of the message in JSON, in bytes.
    pub(super) fn size(&self, stream: &StreamKey) -> usize {
        overhead(Some(stream)) + POSITION_BYTES + self.message.size() + escapes(self.message.id())
    }
}

/// Stored messages that follow each other in one stream and one epoch.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoredMessages {
    /// The inbox or the room.
    pub stream: StreamKey,
    /// The messages, the oldest first.
    pub messages: Vec<StoredMessage>,
}

impl StoredMessages {
    /// Creates a list with one message.
    pub fn one(stream: &StreamKey, position: Position, message: ringpost_chat::Message) -> Self {
        Self {
            stream: stream.clone(),
            messages: vec![StoredMessage { position, message }],
        }
    }

    /// Returns the messages in their order.
    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        self.messages.iter().map(|stored| stored.view(&self.stream))
    }

    /// Returns about the size of the messages in JSON, in bytes.
    pub fn size(&self) -> usize {
        self.messages
            .iter()
            .map(|stored| stored.size(&self.stream))
            .sum()
    }
}

/// Transient messages (`qos` 0) that one sender has sent to one recipient at once.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct TransientMessages {
    /// The sender.
    pub from: UserId,
    /// The recipient.
    pub to: Recipient,
    /// When a node accepted the messages, in milliseconds since the Unix epoch.
    pub ts_ms: u64,
    /// The id, the packed [`Meta`] and the body of each message, one after the other. So a message needs no allocation of its own.
    text: String,
    lengths: SmallVec<[Lengths; 1]>,
    body_bytes: usize,
    /// Number of bytes that escaping the ids adds in JSON.
    escape_bytes: usize,
}

/// The lengths of one message's id and body in [`TransientMessages::text`], in
/// bytes. `parts` describes the packed [`Meta`] between them.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Lengths {
    id: u8,
    parts: MetaFlags,
    body: usize,
}

impl TransientMessages {
    /// Creates a list without messages.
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

    /// Makes space for this number of further messages, whose ids and bodies have `bytes` bytes together.
    pub fn reserve(&mut self, messages: usize, bytes: usize) {
        self.lengths.reserve(messages);
        self.text.reserve(bytes);
    }

    /// Adds a message. `id` has 1 to 64 bytes, and `body` is a JSON value.
    pub fn push(&mut self, id: &str, body: &str) {
        self.push_with(id, Meta::default(), body);
    }

    /// Like [`Self::push`], for a message that carries more than its body.
    pub fn push_with(&mut self, id: &str, meta: Meta<'_>, body: &str) {
        self.reserve(1, id.len() + meta.text_bytes() + body.len());
        self.body_bytes += body.len();
        self.escape_bytes += escapes(id);
        self.text.push_str(id);
        let parts = meta.pack(&mut self.text);
        self.text.push_str(body);
        self.lengths.push(Lengths {
            id: u8::try_from(id.len()).expect("message ids are short"),
            parts,
            body: body.len(),
        });
    }

    /// Frees the spare memory, which [`Self::size`] does not count.
    pub fn shrink_to_fit(&mut self) {
        self.text.shrink_to_fit();
        self.lengths.shrink_to_fit();
    }

    /// Returns the messages in their order.
    pub fn messages(&self) -> impl Iterator<Item = Message<'_>> {
        let mut rest = self.text.as_str();
        self.lengths.iter().map(move |lengths| {
            let (id, meta, body);
            (id, rest) = rest.split_at(lengths.id.into());
            (meta, rest) = lengths.parts.unpack(rest);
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

    /// Returns the text that the ids, metas and bodies of [`Self::messages`] are parts of.
    pub fn text(&self) -> &str {
        &self.text
    }

    /// Returns the number of messages.
    pub fn count(&self) -> u64 {
        self.lengths.len() as u64
    }

    /// Returns the size of all bodies, in bytes.
    pub fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// Returns about the size of the messages in JSON, in bytes.
    pub fn size(&self) -> usize {
        let each = overhead(self.to.key()) + self.from.as_str().len();
        self.lengths.len() * each + self.text.len() + self.escape_bytes
    }
}

/// Returns about the size of a message in JSON without its sender, its id and its
/// body. A room's name occurs twice: in `stream` and in `to`.
fn overhead(to: Option<&StreamKey>) -> usize {
    let names = to.map_or(0, |key| {
        key.as_str().len() * (1 + usize::from(key.is_room()))
    });
    MESSAGE_BYTES + names
}

/// Returns about how many bytes escaping adds to a text in JSON. A control character takes up to six.
fn escapes(text: &str) -> usize {
    let added = |byte: u8| match byte {
        ..b' ' => 5,
        b'"' | b'\\' => 1,
        _ => 0,
    };
    text.bytes().map(added).sum()
}
