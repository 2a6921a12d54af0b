//! Sends encoded replies and pushes to the client, or holds or discards them, depending on the
//! connection's [`Phase`].

use std::collections::VecDeque;

use bytes::Bytes;
use ringpost_chat::Position;
use ringpost_common::error::CloseCode;
use ringpost_common::id::StreamKey;
use ringpost_protocol::client::centrifugo::proto;
use ringpost_protocol::client::presence::ClientChanges;
use ringpost_protocol::client::{Abort, Close, Shared, StoredMessages, TransientMessages};
use ringpost_protocol::websocket::frame;

use super::format::Format;
use super::messages::{
    CONNECTION_EXPIRED, NEW_POSITION, RECONNECT, delivered, disconnected, joins_or_leaves,
    rejected, repositioned, token_expired,
};
use super::sdk::Sdk;

/// The error that ends a session after its client has been told to reconnect.
pub(super) const MUST_RECONNECT: Abort = Abort {
    code: CloseCode::Restart,
    reason: "reconnect with your positions",
};
/// The reason that Centrifugo itself sends with [`RECONNECT`].
pub(super) const INSUFFICIENT_STATE_REASON: &str = "insufficient state";

/// A connection's lifecycle phase.
#[derive(Debug, Default)]
pub(super) enum Phase {
    /// The node has not accepted the session yet.
    #[default]
    Connecting,
    /// The `connect` reply is waiting for the initial rooms to be joined. It must be the first
    /// thing that the client reads, so all other output is held. Held bytes still count against the
    /// outbox's limits.
    Joining {
        held: Vec<Bytes>,
    },
    Connected,
    /// The client has been told to reconnect. Everything but the close message is discarded.
    Failed,
    /// A refreshed token lists different channels. Everything is discarded but the close message,
    /// which tells the client to reconnect.
    ChannelsChanged,
}

/// A short-lived writer for the client's output, created for each outgoing item.
pub(super) struct Output<'a> {
    format: Format,
    sdk: Sdk,
    phase: Phase,
    buffers: &'a mut VecDeque<Bytes>,
}

impl<'a> Output<'a> {
    /// Creates an output that appends to `buffers`. Recover the phase with [`Self::into_phase`].
    pub fn new(format: Format, sdk: Sdk, phase: Phase, buffers: &'a mut VecDeque<Bytes>) -> Self {
        Self {
            format,
            sdk,
            phase,
            buffers,
        }
    }

    /// Consumes the output, and returns the connection's possibly updated phase.
    pub fn into_phase(self) -> Phase {
        self.phase
    }

    /// Returns the client's capabilities.
    pub fn sdk(&self) -> Sdk {
        self.sdk
    }

    /// Sends a reply or a push.
    pub fn send(&mut self, reply: proto::Reply) {
        self.send_all([reply]);
    }

    /// Sends several replies or pushes in a single buffer.
    pub fn send_all(&mut self, replies: impl IntoIterator<Item = proto::Reply>) {
        let bytes = self.format.encode(replies);
        if !bytes.is_empty() {
            self.write(bytes);
        }
    }

    /// Sends the pushes for a value shared by many clients. The encoding is cached per format, so
    /// `encode` must not depend on the client.
    pub fn send_shared<T>(&mut self, value: &Shared<T>, encode: impl Fn(Format, &T) -> Bytes) {
        let format = self.format;
        self.write(value.encoded(format.name(), |value| encode(format, value)));
    }

    /// Delivers stored messages.
    pub fn send_stored(&mut self, stored: &Shared<StoredMessages>) {
        self.send_shared(stored, |format, stored| {
            format.encode(stored.messages().map(|message| delivered(&message)))
        });
    }

    /// Delivers transient messages.
    pub fn send_transient(&mut self, transient: &Shared<TransientMessages>) {
        self.send_shared(transient, |format, transient| {
            format.encode(transient.messages().map(|message| delivered(&message)))
        });
    }

    /// Sends `join` or `leave` pushes for a channel.
    pub fn send_joins_or_leaves(&mut self, changes: &Shared<ClientChanges>) {
        self.send_shared(changes, |format, changes| {
            format.encode(joins_or_leaves(changes))
        });
    }

    /// Moves a server-side subscription to a new position.
    pub fn send_position(&mut self, stream: &StreamKey, position: Position, is_recoverable: bool) {
        if self.sdk.handles_subscribe_push {
            self.send_all(repositioned(stream, position, is_recoverable));
        } else {
            // The next `connect` reply will carry the position. Until then, the client must neither
            // receive nor acknowledge any messages.
            self.reconnect(NEW_POSITION);
        }
    }

    /// Responds to a WebSocket ping. This is below Centrifugo's protocol, so it ignores the phase.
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

    /// Holds all further output until [`Self::accept_connect`] is called.
    pub fn begin_joining(&mut self) {
        self.phase = Phase::Joining { held: Vec::new() };
    }

    /// Returns whether the `connect` reply is still waiting for rooms to be joined.
    pub fn is_joining(&self) -> bool {
        matches!(self.phase, Phase::Joining { .. })
    }

    /// Sends a successful `connect` reply, followed by all held output.
    pub fn accept_connect(&mut self, reply: proto::Reply) {
        let previous = std::mem::replace(&mut self.phase, Phase::Connected);
        self.send(reply);
        if let Phase::Joining { held } = previous {
            self.buffers.extend(held);
        }
    }

    /// Sends a failed `connect` reply, and discards all held output.
    pub fn reject_connect(&mut self, reply: proto::Reply) {
        self.buffers.push_back(self.format.encode([reply]));
        self.phase = Phase::Failed;
    }

    /// Tells the client to reconnect, and discards all further output.
    pub fn reconnect(&mut self, reason: &str) {
        self.send(disconnected(RECONNECT.into(), reason));
        self.phase = Phase::Failed;
    }

    /// Enters [`Phase::ChannelsChanged`].
    pub fn channels_changed(&mut self) {
        self.phase = Phase::ChannelsChanged;
    }

    /// Returns the error that ends the session if the client has been told to reconnect.
    pub fn check_failed(&self) -> Result<(), Abort> {
        match self.phase {
            Phase::Failed => Err(MUST_RECONNECT),
            _ => Ok(()),
        }
    }

    /// Closes the connection, translating the close code into one that Centrifugo SDKs react to
    /// correctly. If the node rejected the session, this first sends an error reply to the command
    /// `connect_id`.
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
