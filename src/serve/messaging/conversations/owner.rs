//! Executes [commands](ringpost_chat::Command) on the node that owns their stream.
//!
//! A query first waits for the followers to confirm that this node is still the owner, and then
//! runs. Any other command runs first, and then waits for its commit. Either kind may have a
//! [`FollowUp`] that must finish before its reply is sent.

use std::time::Duration;

use ringpost_chat::features::activation::LoadTicket;
use ringpost_chat::features::members::{ENTRIES_MAX, Expel};
use ringpost_chat::features::room_index;
use ringpost_chat::features::room_index::{UserIndex, WriteIndex};
use ringpost_chat::{
    ArchivePage, Conversation, Coverage, FollowUp, Handler, IndexChange, Mode, Permissions,
    ReadMark, Reply, Store, Version,
};
use ringpost_chat::{ArchivedRoom, ListQuery};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_common::rpc::{Call, Payload};
use ringpost_protocol::link::{Announcement, ReplyBody};

use super::calls::{SHORT_TIMEOUT, deadline_within};
use super::reads::Reads;
use super::repair::Task;
use super::workflow::Commands;
use crate::subsystem::{Context, Response};

/// A command that is waiting for its partition's replicas, and the caller to reply to.
#[derive(Debug)]
pub struct Pending<C> {
    state: State,
    reply_to: C,
}

#[derive(Debug)]
enum State {
    Confirming(Handler, PartitionId, Call),
    Committing(Result<Reply, Outcome>),
}

/// The next action for a command that has finished on its shard.
#[derive(Debug)]
pub enum Next<C> {
    Respond(C, Response),
    /// Pass this to [`Conversations::propagate`](super::Conversations::propagate).
    Propagate(Propagation<C>),
    /// Notify a user's sessions of a committed index change, then respond with `Done`.
    Announce(Announcement, C),
    /// Complete this page from the archive if necessary, then respond with it.
    ReadArchive(Box<ArchivePage>, Coverage, C),
    /// Run this query in the archive, then respond with the result.
    ListArchive(Box<ListQuery>, C),
    /// Look up this position in the archive, then send the response.
    CountRead(ReadMark, Response, C),
}

/// Committed changes to send to other owners, and the command that is waiting for them to arrive.
#[derive(Debug)]
pub struct Propagation<C> {
    pub(super) changes: Changes,
    pub(super) reply_to: C,
    pub(super) reply: Payload,
    /// If set, the result is `Unknown` unless every owner responds. Otherwise the command waits only
    /// briefly, and succeeds regardless.
    pub(super) needs_all: bool,
}

/// Membership changes, and the commands that carry them to other owners.
#[derive(Debug)]
pub(super) struct Changes {
    pub task: Task,
    pub all: Vec<IndexChange>,
    pub commands: Commands,
}

impl Changes {
    /// Builds the commands that write committed changes to their users' indexes.
    pub fn for_indexes<W>(
        ctx: &Context<'_>,
        store: &Store<W>,
        all: Vec<IndexChange>,
        deadline: Duration,
    ) -> Self {
        let write = |change: &IndexChange| {
            let view = store
                .view(ctx, ctx.view.partition(change.room.as_str()))
                .ok();
            let member =
                view.and_then(|view| Conversation::new(view, &change.room).member(&change.user));
            // If the membership has changed again since, announce only the lowest permissions.
            let member = member.filter(|member| member.version == change.version);
            let permissions = member.map_or(Permissions::Read, |member| member.permissions);
            let view = view.filter(|_| ctx.has_archive());
            let active_at = view.map_or(0, |view| room_index::active_at(view.replica, change));
            WriteIndex {
                user: change.user.clone(),
                room: change.room.clone(),
                permissions: change.is_member.then_some(permissions),
                version: change.version,
                active_at,
                activated: view.and_then(|view| view.activation_version(active_at)),
            }
        };
        Self {
            task: Task::Index,
            commands: Commands::new(all.iter().map(write), deadline),
            all,
        }
    }

    /// Builds the commands that remove erased users from their rooms.
    pub fn for_rooms(all: Vec<IndexChange>, deadline: Duration) -> Self {
        let expel = |covered: &IndexChange| Expel {
            room: covered.room.clone(),
            user: covered.user.clone(),
            through: covered.version,
        };
        Self {
            task: Task::Expel,
            commands: Commands::new(all.iter().map(expel), deadline),
            all,
        }
    }
}

/// Returns the committed changes in a shard's rooms that their users' indexes may lack.
pub(super) fn pending_changes<W>(store: &Store<W>) -> impl Iterator<Item = IndexChange> {
    store
        .needing_repair()
        .flat_map(|(replica, committed)| room_index::pending(replica, committed))
}

/// Starts a command. A [`Mode::Write`] command is rejected if the wall clock has passed
/// `not_after_ms`, because its sender may already have moved on.
///
/// `waiter` converts the command's state into the waiter type of `store`. Pass that state to
/// [`resume`] when the waiter receives its response.
///
/// # Errors
///
/// Returns `reply_to` if the command was rejected without waiting.
pub fn start<W, C>(
    ctx: &Context<'_>,
    store: &mut Store<W>,
    handler: Handler,
    call: Call,
    not_after_ms: u64,
    reply_to: C,
    waiter: impl FnOnce(Pending<C>) -> W,
) -> Result<(), C> {
    let Some(partition) = call.stream.as_ref().map(|stream| ctx.partition(stream)) else {
        return Err(reply_to);
    };
    match handler.mode {
        Mode::Query => {
            let state = State::Confirming(handler, partition, call);
            store.confirm(ctx, partition, waiter(Pending { state, reply_to }));
        }
        // The command's version would come from this same clock reading.
        Mode::Write if ctx.unix_ms() > not_after_ms => {
            ctx.counters.member_steps_late.inc();
            return Err(reply_to);
        }
        Mode::Write | Mode::Merge => store.execute(ctx, partition, &handler, &call, |result| {
            let state = State::Committing(result);
            waiter(Pending { state, reply_to })
        }),
    }
    Ok(())
}

/// Like [`start`], for reads of one room that are applied together.
pub fn mark_read<W, C>(
    ctx: &Context<'_>,
    store: &mut Store<W>,
    room: &StreamKey,
    reads: Reads<C>,
    waiter: impl Fn(Pending<C>) -> W,
) {
    let (reads, callers): (Vec<_>, Vec<_>) = reads.into_iter().unzip();
    let mut callers = callers.into_iter();
    store.execute_reads(ctx, room, reads, |result| {
        let state = State::Committing(result);
        let reply_to = callers.next().expect("every read has one result");
        waiter(Pending { state, reply_to })
    });
}

/// Activates a room that has been loaded from the archive. `reply_to` receives a response once the
/// room is in its members' indexes. See [`start`] for `waiter`.
pub fn activate<W, C>(
    ctx: &Context<'_>,
    store: &mut Store<W>,
    room: &RoomName,
    ticket: LoadTicket,
    archived: ArchivedRoom,
    reply_to: C,
    waiter: impl FnOnce(Pending<C>) -> W,
) {
    store.activate(ctx, room, ticket, archived, |result| {
        let state = State::Committing(result);
        waiter(Pending { state, reply_to })
    });
}

/// Continues a command after the replicas have responded or failed to.
pub fn resume<W, C>(
    ctx: &Context<'_>,
    store: &mut Store<W>,
    Pending { state, reply_to }: Pending<C>,
    replication: &Response,
) -> Next<C> {
    let result = match (state, replication.outcome) {
        (State::Confirming(handler, partition, call), Outcome::Done) => {
            store.query(ctx, partition, &handler, &call)
        }
        (State::Committing(Ok(reply)), Outcome::Done) => Ok(reply),
        // The command's writes may still commit under another owner.
        (State::Committing(Ok(_)), _) => Err(Outcome::Unknown),
        (_, failure) => Err(failure),
    };
    let replicas = match replication.body {
        ReplyBody::Appended { replicas, .. } => replicas,
        _ => 1,
    };
    finish(ctx, store, result, replicas, reply_to)
}

/// Runs a query immediately, for a local caller that can tolerate a stale result.
pub fn query_unconfirmed<W, C>(
    ctx: &Context<'_>,
    store: &mut Store<W>,
    handler: &Handler,
    call: &Call,
    reply_to: C,
) -> Next<C> {
    let partition = call
        .stream
        .as_ref()
        .map(|stream| ctx.partition(stream))
        .ok_or(Outcome::NotOwner);
    let result = partition.and_then(|partition| store.query(ctx, partition, handler, call));
    finish(ctx, store, result, 1, reply_to)
}

fn finish<W, C>(
    ctx: &Context<'_>,
    store: &Store<W>,
    result: Result<Reply, Outcome>,
    replicas: u8,
    reply_to: C,
) -> Next<C> {
    let (reply, follow_up) = match result {
        Ok(reply) => reply.finish(replicas),
        Err(outcome) => return Next::Respond(reply_to, outcome.into()),
    };

    let (changes, needs_all) = match follow_up {
        None => return Next::Respond(reply_to, Response::done(ReplyBody::Call(reply))),
        Some(FollowUp::ReadArchive(query)) => {
            return match store.served(ctx, &query.stream) {
                Ok(served) => {
                    let mut page = Box::new(ArchivePage::new(*query, &served));
                    let coverage = page.read_stream(&served);
                    Next::ReadArchive(page, coverage, reply_to)
                }
                Err(outcome) => Next::Respond(reply_to, outcome.into()),
            };
        }
        Some(FollowUp::CountRead(read)) => {
            return Next::CountRead(read, Response::done(ReplyBody::Call(reply)), reply_to);
        }
        Some(FollowUp::ListArchive(query)) => return Next::ListArchive(query, reply_to),
        Some(FollowUp::Announce(change, permissions, activated)) => {
            return match announcement(ctx, store, change, permissions, activated) {
                Ok(announcement) => Next::Announce(announcement, reply_to),
                Err(outcome) => Next::Respond(reply_to, outcome.into()),
            };
        }
        Some(FollowUp::Index(changes)) => (
            Changes::for_indexes(ctx, store, changes, ctx.deadline()),
            true,
        ),
        Some(FollowUp::Expel(covered)) => (Changes::for_rooms(covered, ctx.deadline()), true),
        // The tombstone has already ended the memberships, so the result does not depend on the
        // indexes. A brief wait is enough for a small room.
        Some(FollowUp::Unindex(room)) => {
            let first = pending_changes(store).take(ENTRIES_MAX as usize);
            let changes = first.filter(|change| change.room == room).collect();
            let deadline = deadline_within(ctx, SHORT_TIMEOUT);
            (Changes::for_indexes(ctx, store, changes, deadline), false)
        }
    };
    Next::Propagate(Propagation {
        changes,
        reply_to,
        reply,
        needs_all,
    })
}

/// Returns the current state of an index entry, which may be newer than the committed `change`.
fn announcement<W>(
    ctx: &Context<'_>,
    store: &Store<W>,
    change: IndexChange,
    permissions: Option<Permissions>,
    activated: Option<Version>,
) -> Result<Announcement, Outcome> {
    let view = store.view_of(ctx, &(&change.user).into())?;
    let index = UserIndex::new(view.replica, &change.user);
    let version = index.version(&change.room);
    // The index does not store permissions. Those of a newer change arrive with its own write.
    let permissions = permissions
        .filter(|_| change.version == version)
        .unwrap_or(Permissions::Read);
    let permissions = index.has(&change.room).then_some(permissions);
    Ok(Announcement {
        activated: activated.filter(|_| change.version == version),
        user: change.user,
        room: change.room,
        permissions,
        version,
    })
}
