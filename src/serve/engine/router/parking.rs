//! Holds the requests for passive rooms while the archive loads them.
//!
//! Without this, every such request would be rejected and retried after a backoff, and a transient
//! message would be lost. A room's requests are released in two steps:
//!
//! 1. Once the activation has committed, reads and registrations proceed. Online members need them
//!    in order to start listening to the room.
//! 2. Once the room is in its members' indexes, everything else does. Their sessions and room lists
//!    therefore see the very write that activated it.

use std::collections::BTreeMap;

use ringpost_base::id::NodeId;
use ringpost_chat::features::history;
use ringpost_chat::{ChangeKind, Mode, Residency, Store};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::{Call, Rpc};
use ringpost_messaging::delivery::pages::ReadHistory;
use ringpost_messaging::subsystem::Context;
use ringpost_protocol::link::{Contents, PeerId, Request};

use super::continuation::Continuation;

/// Maximum number of parked requests per shard. Further ones are rejected as `Busy`.
const REQUESTS_MAX: usize = 1024;
/// Maximum number of parked requests per room, so that one room cannot crowd out the others.
const ROOM_REQUESTS_MAX: usize = REQUESTS_MAX / 4;

/// An input to a shard that may concern a passive room.
#[derive(Debug)]

pub(super) enum Input {
    Request(PeerId, Request),
    /// A command from a batch, with the batch's deadline.
    Command(Call, u64),
    /// A query from a local reader, which needs no confirmation.
    LocalQuery(Call),
}

impl Input {
    /// Returns the user who must be a member for the input to be worth an activation.
    pub fn member(&self) -> Option<UserId> {
        match self {
            Self::Request(_, Request::Call(call))
            | Self::Command(call, _)
            | Self::LocalQuery(call) => (ringpost_messaging::command(&call.name)?.member)(call),
            Self::Request(_, Request::Append(append)) => {
                let sender = append.messages.first()?.sender();
                let are_prefs = append.messages.iter().all(|message| {
                    message.kind() == Some(ChangeKind::Prefs)
                        && !message.is_from_backend()
                        && message.from() == sender.as_str()
                });
                are_prefs.then_some(sender)
            }
            Self::Request(..) => None,
        }
    }

    /// Returns the room's reader that the input registers or unregisters.
    fn reader(&self) -> Option<(&NodeId, &RoomName, SessionId)> {
        let (from, key, session) = match self {
            Self::Request(from, Request::Register(reader)) => (from, &reader.key, reader.session),
            Self::Request(from, Request::Unregister(key, session)) => (from, key, *session),
            _ => return None,
        };
        match key {
            StreamKey::Room(room) => Some((&from.node, room, session)),
            StreamKey::Inbox(_) => None,
        }
    }
}

/// What an input requires of its room.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Need {
    /// A query, which a login or a room list may have sent. It does not count as a use of the room.
    Peek,
    Read,
    Write,
    /// A transient message. Only a conversation has state that matters to it, and plain rooms must
    /// work without the database, so it does not wait for a sync.
    Publish,
}

/// Returns the room that an input needs in memory, and why.
fn need_of<'a>(
    ctx: &Context<'_>,
    store: &Store<Continuation>,
    input: &'a Input,
) -> Option<(&'a StreamKey, Need)> {
    let (stream, need) = match input {
        Input::Request(_, Request::Append(append)) => (&append.to, Need::Write),
        Input::Request(_, Request::Envelope(envelope))
            if !envelope.to_guests && matches!(envelope.payload, Contents::Messages(_)) =>
        {
            (&envelope.to, Need::Publish)
        }
        Input::Request(_, Request::Register(reader)) if reader.new => (&reader.key, Need::Read),
        Input::Request(_, Request::Register(reader)) => {
            let view = store.view_of(ctx, &reader.key).ok()?;
            if history::may_stay_subscribed(ctx, view, &reader.key, reader.resume?) {
                return None;
            }
            (&reader.key, Need::Peek)
        }
        Input::Request(_, Request::Call(call))
        | Input::Command(call, _)
        | Input::LocalQuery(call) => {
            let need = match ringpost_messaging::command(&call.name)?.mode {
                Mode::Query if call.name == ReadHistory::NAME => Need::Read,
                Mode::Query => Need::Peek,
                Mode::Write | Mode::Merge => Need::Write,
            };
            (call.stream.as_ref()?, need)
        }
        Input::Request(..) => return None,
    };
    stream.is_room().then_some((stream, need))
}

/// What to do with an input.
#[derive(Debug)]
pub(super) enum Admission {
    Proceed,
    Park(RoomName),
}

/// One shard's parked inputs.
#[derive(Debug, Default)]
pub(super) struct Parking {
    /// The rooms that are being activated, with their inputs in arrival order.
    rooms: BTreeMap<RoomName, Vec<(Input, Continuation)>>,
    count: usize,
}

impl Parking {
    /// Decides whether an input must wait for its room.
    pub fn admit(
        &self,
        ctx: &Context<'_>,
        store: &mut Store<Continuation>,
        input: &Input,
    ) -> Admission {
        let Some((stream @ StreamKey::Room(room), need)) = need_of(ctx, store, input) else {
            return Admission::Proceed;
        };
        // If this node does not serve the room, the input fails in the usual way.
        let Ok(residency) = store
            .view_of(ctx, stream)
            .map(|view| view.residency(ctx, stream))
        else {
            return Admission::Proceed;
        };
        let must_wait = match (residency, need) {
            (Residency::Unsynced, Need::Publish) | (Residency::Active, Need::Peek | Need::Read) => {
                false
            }
            (Residency::Active, Need::Write | Need::Publish) => self.is_activating(room),
            _ => true,
        };
        if must_wait {
            return Admission::Park(room.clone());
        }
        if matches!(need, Need::Read | Need::Publish) {
            store.note_use(ctx, stream);
        }
        Admission::Proceed
    }

    pub fn is_activating(&self, room: &RoomName) -> bool {
        self.rooms.contains_key(room)
    }

    /// Returns whether there is space for another of a room's inputs.
    pub fn has_space(&self, room: &RoomName) -> bool {
        self.count < REQUESTS_MAX && self.rooms.get(room).map_or(0, Vec::len) < ROOM_REQUESTS_MAX
    }

    /// Records that a room is being activated. Returns `false` if it already was.
    pub fn begin(&mut self, room: &RoomName) -> bool {
        let is_new = !self.is_activating(room);
        self.rooms.entry(room.clone()).or_default();
        is_new
    }

    /// Parks an input. The caller must have called [`Self::begin`].
    pub fn park(&mut self, room: RoomName, input: Input, then: Continuation) {
        self.rooms.entry(room).or_default().push((input, then));
        self.count += 1;
    }

    /// Takes the parked registration that `input` replaces or cancels, if any. Released later, it
    /// would undo the effect of `input`.
    pub fn take_superseded(&mut self, input: &Input) -> Option<Continuation> {
        let reader = input.reader()?;
        let parked = self.rooms.get_mut(reader.1)?;
        let index = parked
            .iter()
            .position(|(other, _)| other.reader() == Some(reader))?;
        self.count -= 1;
        Some(parked.remove(index).1)
    }

    /// Takes a room's inputs, while its activation continues.
    pub fn take(&mut self, room: &RoomName) -> Vec<(Input, Continuation)> {
        let inputs = self.rooms.get_mut(room).map_or_default(std::mem::take);
        self.count -= inputs.len();
        inputs
    }

    /// Ends a room's activation, and returns its inputs.
    pub fn end(&mut self, room: &RoomName) -> Vec<(Input, Continuation)> {
        let inputs = self.take(room);
        self.rooms.remove(room);
        inputs
    }
}
