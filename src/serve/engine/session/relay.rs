//! Relays commands from clients that have no WebSocket. Any node accepts a command and forwards it
//! to the node hosting the session.
//!
//! A client receives its session's *name* when it authenticates. The name is signed with a key that
//! the node generates at startup and shares with its peers, so they can reject a forged name
//! without contacting that node.
//!
//! A command then travels as follows:
//!
//! 1. The client sends it to any node, along with the session's name and node.
//! 2. `CommandRelay::pass` verifies the name, and forwards the command if the session is remote.
//! 3. The session's node queues the command, and the session's task receives it from `Commands`.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use aws_lc_rs::hmac;
use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_common::error::Outcome;
use ringpost_messaging::subsystem::{Caller, Response};
use ringpost_protocol::link::{RelayCommand, Request};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::router::{CommandSink, Router};

/// Maximum total size of the commands queued for one session. A single command may exceed it.
const QUEUED_BYTES_MAX: u32 = 128 * 1024;
/// Per-command memory overhead.
const COMMAND_OVERHEAD_BYTES: usize = 64;
/// Upper bound on what a forwarded command takes in a peer's queue, in addition to its own bytes.
const FORWARD_OVERHEAD_BYTES: usize = 128;

/// Maximum number of ended remote sessions to remember, at about 32 bytes each. The set is cleared
/// when it is full.
const ENDED_MAX: usize = 100_000;
/// Commands may occupy at most `1 / QUEUE_DIVISOR` of a peer's queue. Further commands are
/// rejected.
const QUEUE_DIVISOR: usize = 4;

/// Length of a session name: a 16-byte ID and a 32-byte signature, in Base64.
const NAME_CHARS: usize = 64;

/// The secret ID that identifies a session in commands sent outside its connection.
type CommandKey = [u8; 16];

/// The key with which a node signs its session names.
#[derive(Clone, Copy)]
struct SessionSigner([u8; 32]);

impl SessionSigner {
    fn hmac(self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }

    /// Returns a session's name: its ID and signature, in Base64.
    fn sign(self, key: &CommandKey) -> String {
        URL_SAFE_NO_PAD.encode([key, hmac::sign(&self.hmac(), key).as_ref()].concat())
    }

    /// Returns the ID in `name`, if it was signed with this key.
    fn verify(self, name: &str) -> Option<CommandKey> {
        let mut bytes = [0; NAME_CHARS / 4 * 3];
        let length = URL_SAFE_NO_PAD.decode_slice(name, &mut bytes).ok()?;
        let (key, signature) = bytes[..length].split_first_chunk()?;
        hmac::verify(&self.hmac(), key, signature).ok()?;
        Some(*key)
    }
}

impl fmt::Debug for SessionSigner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("SessionSigner")
    }
}

/// Accounting for the commands in flight to other nodes.
#[derive(Debug, Default)]
struct Forwarded {
    /// Total size of the commands in flight. `by_session` breaks it down.
    bytes: usize,
    by_session: HashMap<CommandKey, usize>,
    /// Sessions that no longer exist on their nodes, although their names still have valid
    /// signatures.
    ended: HashSet<CommandKey>,
}

impl Forwarded {
    /// Counts a command as in flight. Fails with `Offline` if its session has ended, or `Busy` if
    /// too many are in flight. A single command may exceed the limits.
    fn begin(&mut self, key: CommandKey, bytes: usize, bytes_max: usize) -> Result<(), Outcome> {
        let exceeds = |before: usize, max: usize| before > 0 && before + bytes > max;
        let session_bytes = self.by_session.get(&key).copied().unwrap_or_default();
        if self.ended.contains(&key) {
            return Err(Outcome::Offline);
        }
        if exceeds(self.bytes, bytes_max) || exceeds(session_bytes, QUEUED_BYTES_MAX as usize) {
            return Err(Outcome::Busy);
        }
        self.bytes += bytes;
        self.by_session.insert(key, session_bytes + bytes);
        Ok(())
    }

    /// Records a command's outcome and stops counting it.
    fn end(&mut self, key: CommandKey, bytes: usize, outcome: Outcome) {
        self.bytes -= bytes;
        if let Some(remaining @ 1..) = self.by_session.remove(&key).map(|all| all - bytes) {
            self.by_session.insert(key, remaining);
        }
        if outcome == Outcome::Offline {
            if self.ended.len() >= ENDED_MAX {
                self.ended.clear();
            }
            self.ended.insert(key);
        }
    }
}

/// The reason a command did not reach its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub enum RelayError {
    /// The name is invalid, or the session has ended. The client must reconnect.
    #[error("there is no such session")]
    NoSession,
    /// The command was dropped and can be retried.
    #[error("too many commands are queued for the session")]
    Busy,
    /// The command may or may not have arrived.
    #[error("the session's node did not respond")]
    Unanswered,
}

/// Tracks the local sessions that have no WebSocket, and the commands in flight to other nodes.
#[derive(Debug)]
pub struct CommandRelay {
    signer: SessionSigner,
    queues: Mutex<HashMap<CommandKey, CommandQueue>>,
    forwarded: Mutex<Forwarded>,
    /// Maximum total size of the commands in flight to other nodes.
    forwarded_bytes_max: usize,
}

/// The sending half of a session's command queue.
#[derive(Debug, Clone)]
struct CommandQueue {
    commands: mpsc::UnboundedSender<Command>,
    /// Remaining capacity in bytes. Commands that do not fit are rejected.
    space: Arc<Semaphore>,
}

/// A command and its capacity reservation, which is released on drop.
type Command = (Bytes, OwnedSemaphorePermit);

impl CommandRelay {
    /// Creates a relay with a fresh signing key. `peer_queue_bytes_max` is the capacity of each
    /// peer's queue.
    pub fn new(peer_queue_bytes_max: usize) -> Self {
        Self {
            signer: SessionSigner(rand::random()),
            queues: Mutex::default(),
            forwarded: Mutex::default(),
            forwarded_bytes_max: peer_queue_bytes_max / QUEUE_DIVISOR,
        }
    }

    /// Returns the key that peers use to verify this node's session names.
    pub fn key(&self) -> [u8; 32] {
        self.signer.0
    }

    /// Registers a session under a new name, and returns the receiver for its commands.
    pub fn register(self: &Arc<Self>) -> Commands {
        let (commands, receiver) = mpsc::unbounded_channel();
        let key = rand::random();
        let space = Arc::new(Semaphore::new(QUEUED_BYTES_MAX as usize));
        locked(&self.queues).insert(key, CommandQueue { commands, space });
        Commands {
            relay: Arc::clone(self),
            key,
            receiver,
        }
    }

    /// Delivers a command to session `name` on `node`, which may be this node.
    pub async fn pass(
        self: &Arc<Self>,
        router: &Router,
        node: &NodeId,
        name: &str,
        command: Bytes,
    ) -> Result<(), RelayError> {
        let key = self.verify(router, node, name)?;
        let outcome = if node == router.me() {
            self.deliver(&key, command)
        } else {
            self.forward(router, node, key, &command).await
        };
        match outcome {
            Outcome::Done => Ok(()),
            Outcome::Offline => Err(RelayError::NoSession),
            Outcome::Busy => Err(RelayError::Busy),
            _ => Err(RelayError::Unanswered),
        }
    }

    /// Returns the ID in a session name, if `node` signed it.
    fn verify(&self, router: &Router, node: &NodeId, name: &str) -> Result<CommandKey, RelayError> {
        let signer = match router.topology().link(node) {
            Some(link) => link.session_key.get().copied().map(SessionSigner),
            None if node == router.me() => Some(self.signer),
            None => return Err(RelayError::NoSession),
        };
        match signer {
            Some(signer) => signer.verify(name).ok_or(RelayError::NoSession),
            // The key arrives with the first connection to the node.
            None if name.len() == NAME_CHARS => Err(RelayError::Unanswered),
            None => Err(RelayError::NoSession),
        }
    }

    async fn forward(
        self: &Arc<Self>,
        router: &Router,
        node: &NodeId,
        key: CommandKey,
        command: &[u8],
    ) -> Outcome {
        let bytes = command.len() + FORWARD_OVERHEAD_BYTES;
        if let Err(outcome) = locked(&self.forwarded).begin(key, bytes, self.forwarded_bytes_max) {
            return outcome;
        }
        // The command counts until it has an outcome, even if the client stops waiting.
        let relay = Arc::clone(self);
        let (reply, answer) = oneshot::channel();
        let caller = Caller::new(move |Response { outcome, .. }| {
            locked(&relay.forwarded).end(key, bytes, outcome);
            let _ = reply.send(outcome);
        });
        router.request(
            node,
            Request::call(RelayCommand {
                key,
                command: command.into(),
            }),
            router.deadline(),
            caller,
        );
        answer.await.unwrap_or(Outcome::Unknown)
    }
}

impl CommandSink for CommandRelay {
    fn deliver(&self, key: &CommandKey, command: Bytes) -> Outcome {
        let Some(queue) = locked(&self.queues).get(key).cloned() else {
            return Outcome::Offline;
        };
        let bytes = u32::try_from(command.len() + COMMAND_OVERHEAD_BYTES).unwrap_or(u32::MAX);
        let space = queue
            .space
            .try_acquire_many_owned(bytes.min(QUEUED_BYTES_MAX));
        let Ok(space) = space else {
            return Outcome::Busy;
        };
        match queue.commands.send((command, space)) {
            Ok(()) => Outcome::Done,
            Err(_) => Outcome::Offline,
        }
    }
}

/// The receiving half of a session's command queue. Once it is dropped, further commands are
/// rejected.
#[derive(Debug)]
pub struct Commands {
    relay: Arc<CommandRelay>,
    key: CommandKey,
    receiver: mpsc::UnboundedReceiver<Command>,
}

impl Commands {
    /// Returns the name that the client uses to address its commands.
    pub fn name(&self) -> String {
        self.relay.signer.sign(&self.key)
    }

    /// Rejects further commands. Those already queued can still be received.
    pub fn close(&mut self) {
        self.receiver.close();
    }

    /// Polls for the next command. Returns `None` once the queue is closed and empty.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.receiver
            .poll_recv(cx)
            .map(|next| next.map(|(command, _)| command))
    }
}

impl Drop for Commands {
    fn drop(&mut self) {
        locked(&self.relay.queues).remove(&self.key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_the_signing_key_verifies_a_name() {
        let signer = SessionSigner([1; 32]);
        let other = SessionSigner([2; 32]);
        let name = signer.sign(&[7; 16]);
        assert_eq!(signer.verify(&name), Some([7; 16]));
        assert_eq!(other.verify(&name), None);
        for forged in ["", "1", &name[..24], &name.repeat(2)] {
            assert_eq!(signer.verify(forged), None, "{forged}");
        }
    }

    #[test]
    fn forwarding_is_bounded_and_stops_when_the_session_ends() {
        let mut all = Forwarded::default();
        let large = 100_000;
        let max = 250_000;
        // The arrays are session IDs. Session 1 is rejected at its second large request, and
        // session 3 because it would take the total over `max`.
        assert_eq!(all.begin([1; 16], large, max), Ok(()));
        assert_eq!(all.begin([1; 16], large, max), Err(Outcome::Busy));
        assert_eq!(all.begin([2; 16], large, max), Ok(()));
        assert_eq!(all.begin([3; 16], large, max), Err(Outcome::Busy));
        all.end([1; 16], large, Outcome::Offline);
        all.end([2; 16], large, Outcome::Done);
        assert_eq!((all.bytes, all.by_session.len()), (0, 0));
        // Session 1 is remembered as offline. With nothing in flight, even an oversized request is
        // accepted.
        assert_eq!(all.begin([1; 16], 1, max), Err(Outcome::Offline));
        assert_eq!(all.begin([2; 16], 2 * max, max), Ok(()));
    }
}
