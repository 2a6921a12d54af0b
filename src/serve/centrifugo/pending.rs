//! Tracks a client's commands until they have been replied to.
//!
//! The session's reply carries only the request ID, which is not enough to build the client's
//! reply. For example, `presence` and `presence_stats` produce the same kind of reply from the
//! session. Each command is therefore stored here under its request ID. IDs are only compared,
//! never parsed.

use std::borrow::Cow;
use std::collections::HashMap;
use std::collections::hash_map::Entry;

use ringpost_common::id::RoomName;
use ringpost_protocol::client::RequestId;

use super::errors::ProtocolError;
use super::history::HistoryRead;

/// Uniquely identifies a command within a connection. The client-assigned ID is not enough, because
/// a client may reuse IDs, and uses 0 for every command that needs no reply.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct CommandKey {
    command_id: u32,
    serial: u32,
}

impl CommandKey {
    /// Returns the client-assigned ID, which the reply must echo.
    pub fn command_id(self) -> u32 {
        self.command_id
    }

    /// Returns the ID for the command's request. It includes the client-assigned ID, to help
    /// operators who inspect a session.
    pub fn request_id(self) -> Cow<'static, str> {
        format!("{}/{}", self.command_id, self.serial).into()
    }
}

/// A command's method, with any context that cannot be derived from the session's reply.
#[derive(Debug)]
pub(super) enum Method {
    /// `connect`, whose request joins the token's rooms and the user's conversations.
    Connect,
    Subscribe(RoomName),
    Publish,
    /// The `ringpost.read`, `ringpost.react` and `ringpost.prefs` RPCs. Like `publish`, they
    /// produce a receipt.
    Change,
    PresenceStats,
    /// `history`, with the pages read so far.
    History(Box<HistoryRead>),
    Refresh,
    SubRefresh,
    /// A command that failed with this error. The session rejects it as a bad request, in order
    /// with the commands before it.
    Invalid(ProtocolError),
    /// Any command whose reply needs no extra context.
    Other,
}

/// A command that is awaiting its reply.
#[derive(Debug)]
pub(super) struct PendingCommand {
    pub key: CommandKey,
    pub method: Method,
}

/// The commands that are awaiting replies, keyed by request ID.
///
/// The session bounds this table. It replies to every request, at the latest when the request times
/// out. It also stops reading commands while `--max-pending-sends` messages or 16 pages are
/// outstanding, or while [`BACKPRESSURE_BYTES`](ringpost_engine::session::BACKPRESSURE_BYTES) of replies are
/// queued for the client. Joins count against the message rate, and replies held by a
/// [`Pause`](super::pause::Pause) have their own bound.
#[derive(Debug, Default)]
pub(super) struct PendingCommands {
    by_request_id: HashMap<RequestId, Slot>,
    last_serial: u32,
}

#[derive(Debug)]
struct Slot {
    command: PendingCommand,
    /// Number of additional pending requests with this ID. A `publish` request uses its message's
    /// ID, so a retried command produces the same ID. Each of them gets a reply.
    duplicates: u32,
}

impl PendingCommands {
    /// Returns a key for a new command with the given client-assigned ID.
    pub fn next_key(&mut self, command_id: u32) -> CommandKey {
        // Wrapping is harmless, since no command stays pending across four billion others.
        self.last_serial = self.last_serial.wrapping_add(1);
        CommandKey {
            command_id,
            serial: self.last_serial,
        }
    }

    /// Stores a command until the reply to `request_id` arrives.
    pub fn insert(&mut self, request_id: &str, key: CommandKey, method: Method) {
        match self.by_request_id.entry(RequestId::new(request_id)) {
            Entry::Occupied(mut first) => first.get_mut().duplicates += 1,
            Entry::Vacant(entry) => {
                entry.insert(Slot {
                    command: PendingCommand { key, method },
                    duplicates: 0,
                });
            }
        }
    }

    /// Removes and returns the command for `request_id`. Returns `None` if the request did not
    /// originate from a client command.
    pub fn take(&mut self, request_id: &str) -> Option<PendingCommand> {
        let (request_id, mut slot) = self.by_request_id.remove_entry(request_id)?;
        if slot.duplicates > 0 {
            slot.duplicates -= 1;
            let key = slot.command.key;
            let method = Method::Publish;
            self.by_request_id.insert(request_id, slot);
            return Some(PendingCommand { key, method });
        }
        if self.by_request_id.is_empty() {
            // Free the table, since idle connections must not hold one.
            self.by_request_id.shrink_to_fit();
        }
        Some(slot.command)
    }

    /// Iterates over the pending commands in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = &PendingCommand> {
        self.by_request_id.values().map(|slot| &slot.command)
    }

    /// Returns the total size of the messages buffered by pending `history` commands, in bytes.
    pub fn history_bytes(&self) -> usize {
        let bytes = self.iter().map(|command| match &command.method {
            Method::History(read) => read.bytes(),
            _ => 0,
        });
        bytes.sum()
    }
}
