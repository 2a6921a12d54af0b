//! Commands of clients without a WebSocket. Any node takes a command and passes it on to the node of the session.
//!
//! A client learns the name of its session when it is authenticated. The name is signed with a key that its node makes
//! at each start and sends to the other nodes. So they refuse a made-up name without asking that node.

use std::collections::{HashMap, HashSet};
use std::fmt;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll};

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;
use bytes::Bytes;
use ring::hmac;
use ringpost_base::error::Outcome;
use ringpost_base::id::NodeId;
use ringpost_base::util::lock::locked;
use ringpost_messaging::subsystem::{Caller, Response};
use ringpost_protocol::link::Request;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};

use crate::router::{CommandSink, Router};

/// Size of the commands that wait for one session, in bytes. A single one may be larger.
const WAITING_BYTES_MAX: u32 = 128 * 1024;
/// Additional size of each command in memory, in bytes.
const COMMAND_BYTES: usize = 64;

/// Maximum number of remembered sessions that have ended at other nodes, about 32 bytes each. A full set is emptied.
const ENDED_MAX: usize = 100_000;
/// Commands may fill the queue to another node up to its size divided by this. Further ones are refused.
const QUEUE_DIVISOR: usize = 4;

/// Length of the name of a session: 16 bytes of its id and 32 of the signature, in Base64.
const NAME_CHARS: usize = 64;

/// The secret id of a session for commands that come without its connection.
type CommandKey = [u8; 16];

/// The key with which a node signs the names of its sessions.
#[derive(Clone, Copy)]
struct SessionSigner([u8; 32]);

impl SessionSigner {
    fn hmac(self) -> hmac::Key {
        hmac::Key::new(hmac::HMAC_SHA256, &self.0)
    }

    /// Returns the name of a session: its id and the signature, in Base64.
    fn sign(self, key: &CommandKey) -> String {
        URL_SAFE_NO_PAD.encode([key, hmac::sign(&self.hmac(), key).as_ref()].concat())
    }

    /// Returns the id in a name, if this key has signed it.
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

/// The commands that this node passes on to other nodes.
#[derive(Debug, Default)]
struct Forwarded {
    /// Bytes of the commands without an answer, in all and for each session that has some.
    bytes: usize,
    by_session: HashMap<CommandKey, usize>,
    /// Sessions that their nodes no longer know. Their names are still validly signed.
    ended: HashSet<CommandKey>,
}

impl Forwarded {
    /// Counts a command, unless its session has ended (`Offline`) or too many are under way (`Busy`). A single one may
    /// exceed the limits.
    fn begin(&mut self, key: CommandKey, bytes: usize, bytes_max: usize) -> Result<(), Outcome> {
        let exceeds = |before: usize, max: usize| before > 0 && before + bytes > max;
        let of_session = self.by_session.get(&key).copied().unwrap_or_default();
        if self.ended.contains(&key) {
            return Err(Outcome::Offline);
        }
        if exceeds(self.bytes, bytes_max) || exceeds(of_session, WAITING_BYTES_MAX as usize) {
            return Err(Outcome::Busy);
        }
        self.bytes += bytes;
        self.by_session.insert(key, of_session + bytes);
        Ok(())
    }

    /// Stops counting a command that has got its outcome.
    fn end(&mut self, key: CommandKey, bytes: usize, outcome: Outcome) {
        self.bytes -= bytes;
        if let Some(left @ 1..) = self.by_session.remove(&key).map(|all| all - bytes) {
            self.by_session.insert(key, left);
        }
        if outcome == Outcome::Offline {
            if self.ended.len() >= ENDED_MAX {
                self.ended.clear();
            }
            self.ended.insert(key);
        }
    }
}

/// Why a command has not reached its session.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RelayError {
    /// The name is made up, or the session has ended. The client has to connect again.
    #[error("there is no such session")]
    NoSession,
    /// The command was dropped, and may be repeated.
    #[error("too many commands wait for the session")]
    Busy,
    /// The command may or may not have arrived.
    #[error("the node of the session did not answer")]
    Unanswered,
}

/// The sessions of this node whose clients have no WebSocket, and the commands on their way to other nodes.
#[derive(Debug)]
pub(crate) struct CommandRelay {
    signer: SessionSigner,
    queues: Mutex<HashMap<CommandKey, CommandQueue>>,
    forwarded: Mutex<Forwarded>,
    /// The bound of the commands on their way to other nodes, in bytes.
    forwarded_bytes_max: usize,
}

/// The sending side of the queue of commands for one session.
#[derive(Debug, Clone)]
struct CommandQueue {
    commands: mpsc::UnboundedSender<Command>,
    /// Free bytes for waiting commands. A command that finds too few is refused.
    space: Arc<Semaphore>,
}

/// A command with its part of the space, which is released on drop.
type Command = (Bytes, OwnedSemaphorePermit);

impl CommandRelay {
    /// Creates a relay with a new key. `peer_queue_bytes_max` is the bound of the queue to another node.
    pub fn new(peer_queue_bytes_max: usize) -> Self {
        Self {
            signer: SessionSigner(rand::random()),
            queues: Mutex::default(),
            forwarded: Mutex::default(),
            forwarded_bytes_max: peer_queue_bytes_max / QUEUE_DIVISOR,
        }
    }

    /// Returns the key with which other nodes verify the names of this node's sessions.
    pub fn key(&self) -> [u8; 32] {
        self.signer.0
    }

    /// Takes commands under a new name from now on.
    pub fn register(self: &Arc<Self>) -> Commands {
        let (commands, waiting) = mpsc::unbounded_channel();
        let key = rand::random();
        let space = Arc::new(Semaphore::new(WAITING_BYTES_MAX as usize));
        locked(&self.queues).insert(key, CommandQueue { commands, space });
        Commands {
            relay: Arc::clone(self),
            key,
            waiting,
        }
    }

    /// Gives a command to the session with this name at any node.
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

    /// Returns the id in the name of a session, if `node` has signed it.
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
        let bytes = command.len() + COMMAND_BYTES;
        if let Err(outcome) = locked(&self.forwarded).begin(key, bytes, self.forwarded_bytes_max) {
            return outcome;
        }
        // The command counts until its outcome, even if the client has stopped waiting.
        let (relay, (reply, answer)) = (Arc::clone(self), oneshot::channel());
        let caller = Caller::new(move |Response { outcome, .. }| {
            locked(&relay.forwarded).end(key, bytes, outcome);
            let _ = reply.send(outcome);
        });
        router.request(
            node,
            Request::Command(key, command.into()),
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
        let bytes = u32::try_from(command.len() + COMMAND_BYTES).unwrap_or(u32::MAX);
        let space = queue
            .space
            .try_acquire_many_owned(bytes.min(WAITING_BYTES_MAX));
        let Ok(space) = space else {
            return Outcome::Busy;
        };
        match queue.commands.send((command, space)) {
            Ok(()) => Outcome::Done,
            Err(_) => Outcome::Offline,
        }
    }
}

/// The commands for one session. They are refused once this value is dropped.
#[derive(Debug)]
pub(crate) struct Commands {
    relay: Arc<CommandRelay>,
    key: CommandKey,
    waiting: mpsc::UnboundedReceiver<Command>,
}

impl Commands {
    /// Returns the name under which the client sends its commands.
    pub fn name(&self) -> String {
        self.relay.signer.sign(&self.key)
    }

    /// Refuses further commands. Those that wait can still be taken.
    pub fn close(&mut self) {
        self.waiting.close();
    }

    /// Takes the next command. Returns `None` after the last one.
    pub fn poll_next(&mut self, cx: &mut Context<'_>) -> Poll<Option<Bytes>> {
        self.waiting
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
    fn only_the_signer_of_a_name_accepts_it() {
        let (signer, other) = (SessionSigner([1; 32]), SessionSigner([2; 32]));
        let name = signer.sign(&[7; 16]);
        assert_eq!(signer.verify(&name), Some([7; 16]));
        assert_eq!(other.verify(&name), None);
        for made_up in ["", "1", &name[..24], &name.repeat(2)] {
            assert_eq!(signer.verify(made_up), None, "{made_up}");
        }
    }

    #[test]
    fn forwarded_commands_are_bounded_and_stop_when_their_session_has_ended() {
        let (mut all, large, max) = (Forwarded::default(), 100_000, 250_000);
        assert_eq!(all.begin([1; 16], large, max), Ok(()));
        assert_eq!(all.begin([1; 16], large, max), Err(Outcome::Busy));
        assert_eq!(all.begin([2; 16], large, max), Ok(()));
        assert_eq!(all.begin([3; 16], large, max), Err(Outcome::Busy));
        all.end([1; 16], large, Outcome::Offline);
        all.end([2; 16], large, Outcome::Done);
        assert_eq!((all.bytes, all.by_session.len()), (0, 0));
        assert_eq!(all.begin([1; 16], 1, max), Err(Outcome::Offline));
        assert_eq!(all.begin([2; 16], 2 * max, max), Ok(()));
    }
}
