//! Passes encoded replies and pushes to a client's connection, or holds them back, depending on the [`Phase`] of the
//! connection.

use std::collections::VecDeque;

use bytes::Bytes;
use ringpost_base::error::CloseCode;
use ringpost_base::id::StreamKey;
use ringpost_chat::Position;
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::{Abort, Close, Shared, StoredMessages, TransientMessages};
use ringpost_protocol::websocket::frame;

use super::format::Format;
use super::library::Library;
use super::messages::{
    CONNECTION_EXPIRED, NEW_POSITION, RECONNECT, delivered, disconnected, joins_or_leaves, moved,
    rejected, token_expired,
};
use super::proto;

/// Ends the session of a client that has been told to connect again.
pub(super) const MUST_RECONNECT: Abort = Abort {
    code: CloseCode::Restart,
    reason: "reconnect with your positions",
};
/// Centrifugo's own reason for [`RECONNECT`].
pub(super) const INSUFFICIENT_STATE_REASON: &str = "insufficient state";

/// How far a connection has come.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// The node has not accepted the session yet.
    #[default]
    Connecting,
    /// The reply to `connect` waits until the client's first rooms are joined. It must be the first thing that the client
    /// reads, so all else is held. These bytes still count against the bounds of the session's outbox.
    Joining {
        held: Vec<Bytes>,
    },
    Connected,
    /// The client has been told to connect again. It gets nothing more but the end of the connection.
    Failed,
    /// A fresh token names other channels. The client gets nothing more but the end of the connection, which tells it to
    /// connect again.
    ChannelsChanged,
}

/// The way to a client while one thing is encoded for it.
pub(super) struct Output<'a> {
    format: Format,
    library: Library,
    phase: Phase,
    buffers: &'a mut VecDeque<Bytes>,
}

impl<'a> Output<'a> {
    /// Creates an output that appends to `buffers`. [`Self::into_phase`] gives the phase back.
    pub fn new(
        format: Format,
        library: Library,
        phase: Phase,
        buffers: &'a mut VecDeque<Bytes>,
    ) -> Self {
        Self {
            format,
            library,
            phase,
            buffers,
        }
    }

    /// Returns the phase that the connection is in now.
    pub fn into_phase(self) -> Phase {
        self.phase
    }

    /// Returns what the client can do.
    pub fn library(&self) -> Library {
        self.library
    }

    /// Sends a reply or a push.
    pub fn send(&mut self, reply: proto::Reply) {
        self.send_all([reply]);
    }

    /// Sends replies or pushes in one buffer.
    pub fn send_all(&mut self, replies: impl IntoIterator<Item = proto::Reply>) {
        let bytes = self.format.encode(replies);
        if !bytes.is_empty() {
            self.write(bytes);
        }
    }

    /// Sends the pushes for a value that many clients get. It is encoded only once for each format, so `encode` must not
    /// depend on the client.
    pub fn send_shared<T>(&mut self, value: &Shared<T>, encode: impl Fn(Format, &T) -> Bytes) {
        let format = self.format;
        self.write(value.encoded(format.name(), |value| encode(format, value)));
    }

    /// Delivers stored messages.
    pub fn send_stored(&mut self, stored: &Shared<StoredMessages>) {
        self.send_shared(stored, |format, stored| {
            format.encode(stored.messages().map(delivered))
        });
    }

    /// Delivers messages that are not stored.
    pub fn send_transient(&mut self, transient: &Shared<TransientMessages>) {
        self.send_shared(transient, |format, transient| {
            format.encode(transient.messages().map(delivered))
        });
    }

    /// Tells who has joined or left a channel.
    pub fn send_joins_or_leaves(&mut self, changes: &Shared<ClientChanges>) {
        self.send_shared(changes, |format, changes| {
            format.encode(joins_or_leaves(changes))
        });
    }

    /// Gives the client another position in a server-side subscription.
    pub fn send_position(&mut self, stream: &StreamKey, position: Position, is_recoverable: bool) {
        if self.library.handles_subscribe_push {
            self.send_all(moved(stream, position, is_recoverable));
        } else {
            // The reply to its next `connect` has the position. Until then it must get no message, and confirm none.
            self.reconnect(NEW_POSITION);
        }
    }

    /// Answers a WebSocket ping. That is no part of Centrifugo's protocol, so it is sent in every phase.
    pub fn send_pong(&mut self, payload: &Bytes) {
        self.buffers.push_back(frame::pong(payload));
    }

    fn write(&mut self, bytes: Bytes) {
        match &mut self.phase {
            Phase::Connecting | Phase::Connected => self.buffers.push_back(bytes),
            Phase::Joining { held } => held.push(bytes),
            Phase::Failed | Phase::ChannelsChanged => {}
        }
    }

    /// Holds all that follows until [`Self::answer_connect`].
    pub fn begin_joining(&mut self) {
        self.phase = Phase::Joining { held: Vec::new() };
    }

    /// Returns whether the client still waits for the reply to `connect`, and its rooms are being joined.
    pub fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    /// Sends the successful reply to `connect`, and then all that was held for it.
    pub fn answer_connect(&mut self, reply: proto::Reply) {
        let before = std::mem::replace(&mut self.phase, Phase::Connected);
        self.send(reply);
        if let Phase::Joining { held } = before {
            self.buffers.extend(held);
        }
    }

    /// Sends an error as the reply to `connect`, and drops all that was held for it.
    pub fn reject_connect(&mut self, reply: proto::Reply) {
        self.buffers.push_back(self.format.encode([reply]));
        self.phase = Phase::Failed;
    }

    /// Tells the client to connect again, and sends it nothing more.
    pub fn reconnect(&mut self, reason: &str) {
        self.send(disconnected(RECONNECT.into(), reason));
        self.phase = Phase::Failed;
    }

    /// Enters [`Phase::ChannelsChanged`].
    pub fn channels_changed(&mut self) {
        self.phase = Phase::ChannelsChanged;
    }

    /// Returns the error that ends the session, if the client has been told to connect again.
    pub fn check_failed(&self) -> Result<(), Abort> {
        match self.phase {
            Phase::Failed => Err(MUST_RECONNECT),
            _ => Ok(()),
        }
    }

    /// Ends the connection with the code that makes Centrifugo's libraries do the right thing. If the node has refused the
    /// session, the command `connect_id` gets the error first.
    pub fn close(&mut self, close: &Close, connect_id: u32) {
        let has_code = |code: CloseCode| close.code == Some(code.number());
        let has_token_expired = has_code(CloseCode::Unauthorized);
        let expired = (Some(CONNECTION_EXPIRED), "connection expired");
        let (code, reason) = match (&self.phase, close.error) {
            (Phase::ChannelsChanged, _) if has_code(CloseCode::TryLater) => {
                (Some(RECONNECT), INSUFFICIENT_STATE_REASON)
            }
            _ if close.other_code.is_some() => (close.other_code, &*close.reason),
            _ if has_code(CloseCode::LoginExpired) => expired,
            (Phase::Joining { .. } | Phase::Connected, _) if has_token_expired => expired,
            (Phase::Connecting, Some(_)) if has_token_expired => {
                self.send(token_expired(connect_id, &close.reason));
                expired
            }
            (Phase::Connecting, Some(error)) => {
                self.send(rejected(connect_id, error, &close.reason));
                (close.code, &*close.reason)
            }
            _ => (close.code, &*close.reason),
        };
        self.buffers.push_back(self.format.close(code, reason));
    }
}
