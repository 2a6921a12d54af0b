//! The commands of a client that wait for their replies.
//!
//! The node's reply to a request carries only the request's id. That does not say how to answer the client: `presence` and
//! `presence_stats`, for example, get the same kind of reply from the node. So each command is kept here under the id of its
//! request. The ids are only compared, never parsed.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use ringpost_base::id::RoomName;
use ringpost_protocol::client::RequestId;

use super::errors::ProtocolError;
use super::history::HistoryRead;

/// Identifies one command of a connection. The client's own id is not enough, because a client may use an id twice, and
/// uses 0 for all commands whose replies it does not need.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Token {
    command_id: u32,
    serial: u32,
}

impl Token {
    /// Returns the id that the client has given to the command, and expects in the reply.
    pub fn command_id(self) -> u32 {
        self.command_id
    }

    /// Returns an id for the command's request. It shows the client's id, for operators who inspect a session.
    pub fn request_id(self) -> Cow<'static, str> {
        format!("{}/{}", self.command_id, self.serial).into()
    }
}

/// What a command has asked for, as far as the node's reply does not show it.
#[derive(Debug)]
pub(super) enum Method {
    /// `connect`, whose request joins the rooms of the token and the user's conversations.
    Connect,
    Subscribe(RoomName),
    Publish,
    /// The RPCs `ringpost.read`, `ringpost.react` and `ringpost.prefs`. The node answers them with a receipt, as it does `publish`.
    Change,
    PresenceStats,
    /// `history`, with the pages that are read so far.
    History(Box<HistoryRead>),
    Refresh,
    SubRefresh,
    /// A command that has this error. The session answers it as a bad request, after the commands before it.
    Invalid(ProtocolError),
    /// Any command for which the node's reply says all that is needed.
    Other,
}

/// A command that waits for its reply.
#[derive(Debug)]
pub(super) struct PendingCommand {
    pub token: Token,
    pub method: Method,
}

/// The commands that wait for their replies, by the ids of their requests.
///
/// The session bounds this table. It answers every request, at the latest when the request times out, and it reads no further
/// command while `--max-pending-sends` messages or 16 pages have no answer, or while
/// [`BACKPRESSURE_BYTES`](crate::session::BACKPRESSURE_BYTES) of replies wait for the client. Joins count against the message
/// rate. The replies that a [`Pause`](super::pause::Pause) holds have a bound of their own.
#[derive(Debug, Default)]
pub(super) struct PendingCommands {
    by_request_id: HashMap<RequestId, Waiting>,
    last_serial: u32,
}

#[derive(Debug)]
struct Waiting {
    command: PendingCommand,
    /// How many further requests with this id wait. The id of a `publish` is that of its message, so it comes again if the
    /// client repeats the command. Each of these requests gets a reply.
    repeats: u32,
}

impl PendingCommands {
    /// Returns the token for a new command with the client's `command_id`.
    pub fn next_token(&mut self, command_id: u32) -> Token {
        // No command waits for as long as four billion others take.
        self.last_serial = self.last_serial.wrapping_add(1);
        Token {
            command_id,
            serial: self.last_serial,
        }
    }

    /// Keeps a command until the reply to the request `request_id`.
    pub fn insert(&mut self, request_id: &str, token: Token, method: Method) {
        match self.by_request_id.entry(RequestId::new(request_id)) {
            Entry::Occupied(mut first) => first.get_mut().repeats += 1,
            Entry::Vacant(entry) => {
                entry.insert(Waiting {
                    command: PendingCommand { token, method },
                    repeats: 0,
                });
            }
        }
    }

    /// Removes the command that a reply of the node is for. Returns `None` if no command of the client has made the request.
    pub fn take(&mut self, request_id: &str) -> Option<PendingCommand> {
        let (request_id, mut waiting) = self.by_request_id.remove_entry(request_id)?;
        if waiting.repeats > 0 {
            waiting.repeats -= 1;
            let (token, method) = (waiting.command.token, Method::Publish);
            self.by_request_id.insert(request_id, waiting);
            return Some(PendingCommand { token, method });
        }
        if self.by_request_id.is_empty() {
            // An idle connection keeps no table.
            self.by_request_id.shrink_to_fit();
        }
        Some(waiting.command)
    }

    /// Returns all waiting commands, in no particular order.
    pub fn iter(&self) -> impl Iterator<Item = &PendingCommand> {
        self.by_request_id.values().map(|waiting| &waiting.command)
    }

    /// Returns the size of the messages that the waiting `history` commands have read so far, in bytes.
    pub fn history_bytes(&self) -> usize {
        let bytes = self.iter().map(|command| match &command.method {
            Method::History(read) => read.bytes(),
            _ => 0,
        });
        bytes.sum()
    }
}
