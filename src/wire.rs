//! How nodes encode what they send to each other: the types of the core in protobuf, without other types in between.
//!
//! `message!` lists the fields of a type. The first field has the number 1, the next one 2, and so on. Nodes of a newer
//! version may add fields at the end, which older nodes ignore. A missing field is read as 0, `None` or an empty list; any
//! other missing field is an error.
//!
//! The calls of nodes are in `proto/peer.proto`. A link carries [`Batch`]es: requests one way, replies the other.

#[cfg(test)]
mod examples;
mod gossip;
#[cfg(test)]
mod tests;

#[allow(clippy::pedantic, reason = "generated")]
pub mod proto {
    tonic::include_proto!("ringpost.peer.v1");
}

use bytes::Bytes;
use prost::encoding::{WireType, decode_varint, encode_varint, encoded_len_varint};

pub use self::gossip::GossipCodec;
pub(crate) use self::gossip::sender;
use crate::core::frame::are_texts;
use crate::core::link::{
    Answer, Append, Delivery, Envelope, InboxReport, Outcome, Question, Registration, Removal,
    Reply, Request, Traced, UserReport, UserSession,
};
use crate::core::partition::{
    Branch, Change, Changes, Config, Entry, Epoch, Eviction, History, Message, MessageKey, Number,
    OFFSET_END, Offset, Operation, Part, Position, Process, Replica, ReplicaMessage, Report, Rest,
    Resume, StreamHash, StreamHistory, StreamState,
};
use crate::core::protocol::is_request_id;
use crate::core::ring::{Digest, PartitionId, Partitions};
use crate::core::roster::{RosterPage, Standing};
use crate::core::trace::TraceContext;
use crate::id::{NodeId, RoomName, SessionId, StreamKey, UserId};

/// The protocol version of this node. It is raised by every change that an older node could misunderstand.
///
/// The even versions from 4 to 22 were skipped, because nodes of the version before would have accepted them and
/// misunderstood their requests.
pub const PROTOCOL_VERSION: u32 = 23;

/// The versions that this node accepts: its own and the next one, so that a cluster can be upgraded node by node.
pub const PROTOCOL_VERSIONS: std::ops::RangeInclusive<u32> = 23..=24;

/// A value from a peer is invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct WireError(pub &'static str);

// Requests.
message! { enum Request {
    1 => Envelope(envelope),
    2 => Append(append),
    3 => Replica(partition, message),
    4 => Register(registration),
    5 => Unregister(key, session),
    6 => Deliver(delivery),
    7 => Ack(user, position),
    8 => UnderReplicated(streams, ring),
    9 => Ask(question),
    10 => Members { room, whole, users },
    11 => Watch { key, ends },
    12 => Presence { key, count, who },
    13 => Broadcast { frame, body_bytes },
    14 => Replace(user, session),
    15 => Remove { removal, from },
    16 => Disconnect { user, begun_by_ms },
    17 => Command(key, command),
    18 => Evict(eviction),
} }
message! { Eviction { partition, through, user } }
message! { Envelope { to, frames, body_bytes, except, hops, to_guests, trace } }
message! { Traced { context, id } }
message! { Append { to, messages, previous, trace } if |it| !it.messages.is_empty() }
message! { Registration { key, session, nonce, since_ms, resume, new, leaving_ms } }
message! { enum Resume { 1 => Unread, 2 => After(position), 3 => Now, 4 => Unknown } }
message! {
    Delivery { key, session, nonce, after, position, messages }
    if |it| is_in_order(&it.messages, it.position)
}
message! { enum Question {
    1 => Online(users),
    2 => Sessions(user),
    3 => History { key, at, latest },
    4 => Roster { room, after, max },
} }
message! { enum Standing { 1 => Came, 2 => There, 3 => Gone, 4 => Left } }
message! { enum Removal { 1 => AllIn(stream), 2 => SentBy(user) } }

// Replies.
message! { Reply { seq, outcome, answer } }
message! { enum Outcome {
    1 => Done,
    2 => Offline,
    3 => Unreachable,
    4 => Unknown,
    5 => NotOwner,
    6 => Busy,
    7 => OutOfOrder,
    8 => InboxFull,
    9 => OverInboxShare,
    10 => NodeFull,
    11 => OverNodeShare,
    12 => RateLimited,
    13 => TooMany,
    14 => Repeated,
} }
message! { enum Answer {
    1 => None,
    2 => Online(online),
    3 => Appended { copies, outcomes },
    4 => Registered { position, recovered },
    5 => Sessions(user),
    6 => Closed(sessions),
    7 => Count(count),
    8 => History(history),
    9 => Roster(page),
    10 => Removed { messages, next },
} }
message! { UserReport { sessions, inbox } }
message! { UserSession { node, session, since_ms } }
message! { InboxReport { position, acked, waiting } }
message! {
    StreamHistory { position, recovered, messages, upto }
    if |it| is_in_order(&it.messages, it.upto)
}
message! { RosterPage { count, users, more } }

// Replication.
message! { enum ReplicaMessage {
    1 => Owner { config, known },
    2 => Ask { number, newest, known },
    3 => Report(report),
    4 => Fetch { id, known },
    5 => Part(part),
    6 => Follow { number, known, whole, at_once },
    7 => Append { attempt, offset, operations },
    8 => Acked { attempt, offset, is_complete },
    9 => Remove { number, known },
} }
message! { Report { promised, newest, branch, has_more, is_refusal } }
message! { Part { id, branch, end, streams, rest, is_last } }
message! { Rest { streams, floors, horizon, ids, forks } }
message! { enum Operation {
    1 => Append { stream, key, message, earlier },
    2 => Earlier { stream, offset, earlier },
    3 => Read { stream, through },
    4 => Drop { stream, from, through },
    5 => Merged { branches, missing, ids },
    6 => ForgetIds(through),
    7 => ForgetFloors(through),
    8 => Barrier,
    9 => Evict { stream, offsets },
} }
// Only on disk, with the replication messages above. Entries of an older version must stay readable, so those may only
// get new fields and variants.
message! { Changes { clock, all } }
message! { enum Change {
    1 => Begin(partition),
    2 => Head { owner, branch, forks },
    3 => Apply(now, operation),
    4 => Add { now, streams, rest, has_all },
    5 => End,
} }
message! { Config { number, root, replicas } if |it| it.number.round > 0 && it.root.round > 0 }
message! { Replica { node, is_complete } }
message! { Branch { history, whole, tail } }
// The lowest root wins, so a number that is missing must not count as one.
message! { Epoch { id, first, last, lossy } if |it| it.id.round > 0 }
message! { Number { round, owner } }
message! { Position { epoch, offset } }
message! {
    StreamState { key, now_ms, read, floor, last, has_dropped, entries }
    if |it| !it.entries.is_empty() && is_rising(it.entries.iter().map(|entry| entry.offset), it.last)
}
message! { enum StreamKey { 1 => Inbox(user), 2 => Room(room) } }

/// Returns true if these offsets rise, and are between 1 and `end`.
fn is_rising(offsets: impl Iterator<Item = Offset>, end: Offset) -> bool {
    let all = std::iter::once(0).chain(offsets).chain([end + 1]);
    all.is_sorted_by(|one, next| one < next)
}

fn is_in_order(messages: &[(Offset, Message)], end: Position) -> bool {
    is_rising(messages.iter().map(|(offset, _)| *offset), end.offset)
}

impl Value for History {
    fn write(&self, to: &mut Writer<'_>) {
        self.0.write(to);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let epochs = Vec::<Epoch>::read(from)?;
        let is_in_order = epochs.is_sorted_by(|one, next| one.last < next.first)
            && (epochs.iter()).all(|epoch| (1..=epoch.last + 1).contains(&epoch.first));
        let history = is_in_order.then_some(Self(epochs));
        history.ok_or(WireError("epochs out of order"))
    }
}

impl Fields for Entry {
    fn write_fields(&self, to: &mut Writer<'_>) {
        self.offset.write(to);
        self.at_ms.write(to);
        self.message.write(to);
        self.earlier().to_vec().write(to);
    }

    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let (offset, at_ms, message) = (Value::read(from)?, Value::read(from)?, Value::read(from)?);
        let earlier = Vec::<Position>::read(from)?;
        Ok(Self::new(offset, at_ms, message, &earlier))
    }
}

/// Reading copies all texts and frames, because a slice would keep the whole received buffer in memory.
impl Fields for Message {
    fn write_fields(&self, to: &mut Writer<'_>) {
        for part in [self.from(), self.id(), self.body()] {
            to.bytes(part.as_bytes());
        }
        self.ts_ms.write(to);
        self.notify.write(to);
        self.is_of_backend().write(to);
    }

    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let (sender, id, body) = (from.text()?, from.text()?, from.text()?);
        if !is_request_id(id) {
            return Err(WireError("an invalid message id"));
        }
        let (ts_ms, notify) = (Value::read(from)?, Value::read(from)?);
        UserId::check(sender).map_err(|_| WireError("an invalid sender"))?;
        let mut message = Self::joined(sender, id, body, ts_ms, notify);
        if Value::read(from)? {
            message.mark_of_backend();
        }
        Ok(message)
    }
}

text!(NodeId, |name| Self::new(name).ok());
text!(RoomName, |name| Self::new(name).ok());
text!(UserId, |name| Self::new(name).ok());
// The id of a message.
text!(Box<str>, |id| is_request_id(id).then(|| id.into()));
value!(MessageKey as [u8; 16], |it| it.0, |key| Some(Self(key)));
value!(Digest as Word, |it| Word(it.0), |it| Some(Self(it.0)));
value!(PartitionId as u16, |it| it.0, |id| {
    Some(Self(id)).filter(|_| id < Partitions::DEFAULT.count())
});
// Clients may give any number as the start of an epoch's owner.
value!(
    Process as (Word, u32),
    |it| (Word(it.started_ms), it.id),
    |(Word(started_ms), id)| Some(Self { started_ms, id })
);
value!(SessionId as Word, |it| Word(it.0), |it| Some(Self(it.0)));
value!(StreamHash as Word, |it| Word(it.0), |it| Some(Self(it.0)));

/// A number that may have any 64 bits, in 8 bytes. All other numbers are below [`OFFSET_END`].
struct Word(u64);
value!(Word as [u8; 8], |it| it.0.to_le_bytes(), |bytes| {
    Some(Self(u64::from_le_bytes(bytes)))
});

impl Fields for TraceContext {
    fn write_fields(&self, to: &mut Writer<'_>) {
        to.bytes(self.to_string().as_bytes());
    }

    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
        Self::parse(from.text()?).ok_or(WireError("an invalid trace"))
    }
}

/// Frames for clients, each a whole text message.
impl Value for Bytes {
    fn write(&self, to: &mut Writer<'_>) {
        to.bytes(self);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let frames = Some(from.bytes()?).filter(|frames| are_texts(frames));
        let frames = frames.ok_or(WireError("frames that are no text messages"))?;
        Ok(Self::copy_from_slice(frames))
    }
}

/// A type that is encoded as a message, field by field.
pub trait Fields: Sized {
    fn write_fields(&self, to: &mut Writer<'_>);
    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError>;
}

/// A type that is encoded as one field.
trait Value: Sized {
    fn write(&self, to: &mut Writer<'_>);
    fn read(from: &mut Reader<'_>) -> Result<Self, WireError>;
}

/// Implements [`Fields`], like a `derive` that can check the value. The first field of an enum is the number of its kind.
macro_rules! message {
    (enum $type:ty {$(
        $kind:literal => $variant:ident $(($($item:ident),+))? $({ $($field:ident),+ })?
    ),+ $(,)?}) => {
        impl Fields for $type {
            fn write_fields(&self, to: &mut Writer<'_>) {
                match self {$(
                    Self::$variant $(($($item),+))? $({ $($field),+ })? => {
                        to.number($kind);
                        $($($item.write(to);)+)?
                        $($($field.write(to);)+)?
                    }
                )+}
            }

            fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
                match from.number()? {
                    $($kind => {
                        $($(let $item = Value::read(from)?;)+)?
                        $($(let $field = Value::read(from)?;)+)?
                        Ok(Self::$variant $(($($item),+))? $({ $($field),+ })?)
                    })+
                    _ => Err(WireError(concat!("an unknown kind of ", stringify!($type)))),
                }
            }
        }
    };
    ($type:ty { $($field:ident),+ } $(if $is_valid:expr)?) => {
        impl Fields for $type {
            fn write_fields(&self, to: &mut Writer<'_>) {
                $(self.$field.write(to);)+
            }

            fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
                $(let $field = Value::read(from)?;)+
                let value = Self { $($field),+ };
                $(
                    let is_valid: fn(&Self) -> bool = $is_valid;
                    if !is_valid(&value) {
                        return Err(WireError(concat!("an invalid ", stringify!($type))));
                    }
                )?
                Ok(value)
            }
        }
    };
}
// Imported, so that the messages can be listed before the macros.
use message;

/// Implements [`Value`] for a type that is encoded as another one.
macro_rules! value {
    ($type:ty as $other:ty, $encode:expr, $decode:expr) => {
        impl Value for $type {
            fn write(&self, to: &mut Writer<'_>) {
                let encode: fn(&Self) -> $other = $encode;
                encode(self).write(to);
            }

            fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
                let decode: fn($other) -> Option<Self> = $decode;
                let value = decode(Value::read(from)?);
                value.ok_or(WireError(concat!("an invalid ", stringify!($type))))
            }
        }
    };
}
use value;

macro_rules! text {
    ($type:ty, $decode:expr) => {
        impl Value for $type {
            fn write(&self, to: &mut Writer<'_>) {
                let text: &str = std::borrow::Borrow::borrow(self);
                to.bytes(text.as_bytes());
            }

            fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
                let decode: fn(&str) -> Option<Self> = $decode;
                let value = decode(from.text()?);
                value.ok_or(WireError(concat!("an invalid ", stringify!($type))))
            }
        }
    };
}
use text;

pub struct Writer<'a> {
    /// Number of the next field, at most 15. So the number and the type of a field fit into one byte.
    field: u8,
    to: &'a mut Vec<u8>,
}

impl Writer<'_> {
    /// Writes a number below [`OFFSET_END`].
    fn number(&mut self, value: u64) {
        self.head(WireType::Varint, value);
    }

    fn bytes(&mut self, value: &[u8]) {
        self.head(WireType::LengthDelimited, value.len() as u64);
        self.to.extend_from_slice(value);
    }

    fn message(&mut self, value: &impl Fields) {
        // Leaves two bytes for the length. So messages of 128 bytes to 16 KB, which take longer to move, stay where they are.
        self.head(WireType::LengthDelimited, 0x80);
        let start = self.to.len();
        let (field, to) = (1, &mut *self.to);
        value.write_fields(&mut Writer { field, to });
        let fields = start..self.to.len();
        let head = start - 2..start - 2 + encoded_len_varint(fields.len() as u64);
        if head.end != start {
            let end = head.end + fields.len();
            self.to.resize(end.max(fields.end), 0);
            self.to.copy_within(fields.clone(), head.end);
            self.to.truncate(end);
        }
        encode_varint(fields.len() as u64, &mut &mut self.to[head]);
    }

    /// Writes what every field begins with: its key, and its number or length.
    fn head(&mut self, wire_type: WireType, value: u64) {
        let key = key(self.field, wire_type);
        if let Ok(short @ ..0x80) = u8::try_from(value) {
            self.to.extend_from_slice(&[key, short]);
        } else {
            self.to.push(key);
            encode_varint(value, self.to);
        }
        self.field += 1;
    }
}

pub(crate) fn encode(message: &impl Fields) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(256);
    let (field, to) = (1, &mut bytes);
    message.write_fields(&mut Writer { field, to });
    bytes
}

pub(crate) fn decode<T: Fields>(message: &[u8]) -> Result<T, WireError> {
    T::read_fields(&mut Reader::new(message))
}

const fn key(field: u8, wire_type: WireType) -> u8 {
    (field << 3) | wire_type as u8
}

pub struct Reader<'a> {
    rest: &'a [u8],
    field: u8,
}

impl<'a> Reader<'a> {
    fn new(rest: &'a [u8]) -> Self {
        Self { rest, field: 1 }
    }

    fn is_present(&self) -> bool {
        self.rest.first().is_some_and(|key| key >> 3 == self.field)
    }

    /// Goes to the value of the next field. Returns false if the field is missing.
    fn enter(&mut self, wire_type: WireType) -> Result<bool, WireError> {
        let is_present = self.is_present();
        if is_present {
            let rest = self.rest.strip_prefix(&[key(self.field, wire_type)]);
            self.rest = rest.ok_or(WireError("a field of another type"))?;
        }
        self.field += 1;
        Ok(is_present)
    }

    fn varint(&mut self) -> Result<u64, WireError> {
        decode_varint(&mut self.rest).map_err(|_| WireError("a malformed number"))
    }

    /// Reads a number. All numbers are below 2^53, so that sums do not overflow, and JSON readers keep them exactly.
    fn number(&mut self) -> Result<u64, WireError> {
        let is_present = self.enter(WireType::Varint)?;
        let value = if is_present { self.varint()? } else { 0 };
        match value {
            0..OFFSET_END => Ok(value),
            _ => Err(WireError("a number out of bounds")),
        }
    }

    fn bytes(&mut self) -> Result<&'a [u8], WireError> {
        if !self.enter(WireType::LengthDelimited)? {
            return Err(WireError("a field is missing"));
        }
        let length = usize::try_from(self.varint()?).unwrap_or(usize::MAX);
        let parts = self.rest.split_at_checked(length);
        let (value, rest) = parts.ok_or(WireError("a message that is cut off"))?;
        self.rest = rest;
        Ok(value)
    }

    fn text(&mut self) -> Result<&'a str, WireError> {
        std::str::from_utf8(self.bytes()?).map_err(|_| WireError("text that is not UTF-8"))
    }
}

impl<T: Fields> Value for T {
    fn write(&self, to: &mut Writer<'_>) {
        to.message(self);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        decode(from.bytes()?)
    }
}

impl<T: Value> Value for Option<T> {
    fn write(&self, to: &mut Writer<'_>) {
        match self {
            Some(value) => value.write(to),
            None => to.field += 1,
        }
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        if from.is_present() {
            return T::read(from).map(Some);
        }
        from.field += 1;
        Ok(None)
    }
}

/// Maximum length of a received list. Empty items take more memory than they cost their sender.
const LIST_MAX: usize = 1 << 24;

/// Items are fields with the same number.
impl<T: Value> Value for Vec<T> {
    fn write(&self, to: &mut Writer<'_>) {
        let field = to.field;
        for item in self {
            to.field = field;
            item.write(to);
        }
        to.field = field + 1;
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let (field, mut items) = (from.field, Vec::new());
        while from.is_present() {
            if items.len() >= LIST_MAX {
                return Err(WireError("a list that is too long"));
            }
            items.push(T::read(from)?);
            from.field = field;
        }
        from.field = field + 1;
        Ok(items)
    }
}

impl<T: Fields> Fields for Box<T> {
    fn write_fields(&self, to: &mut Writer<'_>) {
        (**self).write_fields(to);
    }

    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
        T::read_fields(from).map(Self::new)
    }
}

impl<A: Value, B: Value> Fields for (A, B) {
    fn write_fields(&self, to: &mut Writer<'_>) {
        self.0.write(to);
        self.1.write(to);
    }

    fn read_fields(from: &mut Reader<'_>) -> Result<Self, WireError> {
        Ok((A::read(from)?, B::read(from)?))
    }
}

macro_rules! numbers {
    ($($type:ty),+) => {$(
        impl Value for $type {
            fn write(&self, to: &mut Writer<'_>) {
                to.number(u64::try_from(*self).unwrap_or(u64::MAX));
            }

            fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
                Self::try_from(from.number()?).map_err(|_| WireError("a number out of bounds"))
            }
        }
    )+};
}
numbers!(u8, u16, u32, u64, usize);

impl<const N: usize> Value for [u8; N] {
    fn write(&self, to: &mut Writer<'_>) {
        to.bytes(self);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        let bytes = from.bytes()?.try_into();
        bytes.map_err(|_| WireError("bytes of another length"))
    }
}

impl Value for Box<[u8]> {
    fn write(&self, to: &mut Writer<'_>) {
        to.bytes(self);
    }

    fn read(from: &mut Reader<'_>) -> Result<Self, WireError> {
        Ok(from.bytes()?.into())
    }
}

value!(bool as u64, |it| u64::from(*it), |it| Some(it != 0));

/// Requests with their numbers, which count up from 1 within a stream. A request with the number 0 gets no reply.
pub type Requests = Batch<(u64, Request)>;
pub type Replies = Batch<Reply>;

/// Requests or replies that are sent together.
#[derive(Debug)]
pub struct Batch<T> {
    pub items: Vec<T>,
    /// Numbers of those that were received and are not valid.
    pub refused: Vec<(u64, WireError)>,
}

/// Number of the field with the items.
const ITEMS: u8 = 2;
/// Maximum number of items in a received batch. Nodes send at most 256.
const ITEMS_MAX: usize = 1024;

impl<T: Fields> Batch<T> {
    pub fn new(items: Vec<T>) -> Self {
        let refused = Vec::new();
        Self { items, refused }
    }

    /// Appends the encoded items.
    pub fn encode(&self, to: &mut Vec<u8>) {
        self.items.write(&mut Writer { field: ITEMS, to });
    }

    pub fn encode_to_vec(&self) -> Vec<u8> {
        let mut bytes = Vec::new();
        self.encode(&mut bytes);
        bytes
    }

    /// Decodes a batch. An invalid item is listed in `refused`.
    ///
    /// # Errors
    /// If the items cannot be told apart, or if there are too many.
    pub fn decode(rest: &[u8]) -> Result<Self, WireError> {
        let (mut from, mut batch) = (Reader { rest, field: ITEMS }, Self::new(Vec::new()));
        while from.is_present() {
            // Empty items take more memory than they cost their sender.
            if batch.items.len() + batch.refused.len() >= ITEMS_MAX {
                return Err(WireError("a batch that is too long"));
            }
            let item = from.bytes()?;
            from.field = ITEMS;
            match decode(item) {
                Ok(item) => batch.items.push(item),
                Err(error) => {
                    // The number comes first.
                    let number = Reader::new(item).number().unwrap_or_default();
                    batch.refused.push((number, error));
                }
            }
        }
        // Newer nodes add fields only at the end.
        match from.rest.first() {
            Some(key) if key >> 3 < ITEMS => Err(WireError("a field before the items")),
            _ => Ok(batch),
        }
    }
}
