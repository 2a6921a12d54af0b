//! [`Command`], the way to ask a stream's owner to read or write something.
//!
//! A command contains only its feature's logic. Everything else is implemented once:
//!
//! - A workflow routes it to the owner, and retries it until it has a definite outcome.
//! - The owner decodes it, checks that it may still act as the owner, recognizes retries, and holds
//!   back the reply until the command's writes are committed.
//! - Both nodes charge their CPU time to the calling user.

use std::fmt;

use ringpost_common::error::Outcome;
use ringpost_common::id::UserId;
use ringpost_common::rpc::{Call, Payload, Rpc, RpcType};

use crate::model::MessageKey;
use crate::transaction::event::{Event, FollowUp};
use crate::transaction::{Mode, Transaction};

/// A request that runs on the owner of its [stream](Rpc::stream). List it in
/// [`COMMANDS`](crate::COMMANDS).
///
/// A command is retried whenever its outcome is unknown, so it must either be idempotent ("set to
/// 5", but not "add 1") or have an [ID](Self::id).
pub trait Command: Rpc {
    const MODE: Mode;

    /// Returns a key by which the owner recognizes retries for `--dedupe-window`. See
    /// [`Transaction::is_retry`].
    fn id(&self) -> Option<MessageKey> {
        None
    }

    /// Returns the user who must be a member of the room. If that user is not, the command fails
    /// with [`Outcome::NoMember`] rather than activate a passive room.
    fn member(self) -> Option<UserId> {
        None
    }

    /// Runs the command.
    ///
    /// # Errors
    ///
    /// Writes cannot be rolled back, so check everything before the first one. The calling node
    /// retries after `Busy`, `NotOwner`, `Unreachable` and `Unknown`.
    fn execute(self, tx: &mut Transaction<'_>) -> Result<Self::Reply, Outcome>;

    /// Finalizes the reply after the commit. `replicas` is the number of replicas that store the
    /// command's writes, or 1 if it wrote nothing.
    fn committed(reply: Self::Reply, _copies: u8) -> Self::Reply {
        reply
    }
}

/// A [`Command`] type, in a form that can be looked up by name.
#[derive(Debug, Clone, Copy)]
pub struct Handler {
    pub rpc: RpcType,
    pub mode: Mode,
    /// See [`Command::member`].
    pub member: fn(&Call) -> Option<UserId>,
    execute: fn(&Call, &mut Transaction<'_>) -> Result<Reply, Outcome>,
}

impl Handler {
    pub const fn of<C: Command>() -> Self {
        Self {
            rpc: RpcType::of::<C>(),
            mode: C::MODE,
            member: |call| call.decode::<C>().ok()?.member(),
            execute: execute::<C>,
        }
    }

    pub(crate) fn execute(&self, call: &Call, tx: &mut Transaction<'_>) -> Result<Reply, Outcome> {
        (self.execute)(call, tx)
    }
}

fn execute<C: Command>(call: &Call, tx: &mut Transaction<'_>) -> Result<Reply, Outcome> {
    let command = call.decode::<C>().map_err(|_| {
        tx.emit(Event::InvalidCall(call.clone()));
        Outcome::WrongForm
    })?;
    if let Some(stream) = &call.stream {
        tx.require_active(stream)?;
    }
    let before = tx.replica().end();
    let reply = tx.deduplicate(command.id(), |tx| command.execute(tx))?;
    let has_written = tx.replica().end() > before;
    assert!(
        !(has_written && C::MODE == Mode::Query),
        "the query {} has written",
        C::NAME
    );
    Ok(Reply::of::<C>(reply, has_written, tx.follow_up.take()))
}

/// The tentative result of a command, which stands once its writes have committed.
pub struct Reply {
    finish: Box<dyn FnOnce(u8) -> Payload + Send + Sync>,
    follow_up: Option<FollowUp>,
}

impl Reply {
    /// Creates the reply of a command.
    pub(crate) fn of<C: Command>(
        reply: C::Reply,
        has_written: bool,
        follow_up: Option<FollowUp>,
    ) -> Self {
        let finish = move |replicas| {
            Payload::new(C::committed(reply, if has_written { replicas } else { 1 }))
        };
        let finish = Box::new(finish);
        Self { finish, follow_up }
    }

    /// Creates the reply of a write that has no result, and is not a command.
    pub(crate) fn unit(follow_up: FollowUp) -> Self {
        Self {
            finish: Box::new(|_| Payload::new(())),
            follow_up: Some(follow_up),
        }
    }

    /// Returns the command's [`Rpc::Reply`], and the work that must precede sending it. `replicas` is
    /// the number of replicas that took part in the commit.
    pub fn finish(self, replicas: u8) -> (Payload, Option<FollowUp>) {
        ((self.finish)(replicas), self.follow_up)
    }
}

impl fmt::Debug for Reply {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Reply").finish_non_exhaustive()
    }
}
