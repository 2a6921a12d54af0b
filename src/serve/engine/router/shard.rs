//! A shard: the streams and subsystems that share one lock, and the wiring between them.
//!
//! A shard passes each subsystem's effects to the subsystem they are meant for. This includes
//! requests addressed to this node, which follow the same path as requests from peers. The router
//! executes the remaining effects, listed in [`Output`].
//!
//! Subsystems do not call each other. Instead, work moves through a shard like this:
//!
//! 1. The router locks the shard and passes it an input, such as a request (`handle`), a response
//!    (`resume`) or a tick.
//! 2. The subsystem that handles the input queues effects.
//! 3. The router calls `next_output` until it returns `None`. Each call dispatches effects, which
//!    may queue further effects, until one needs the router.
//!
//! For example, when replication commits a message, its `Committed` effect makes `subscribers`
//! build a delivery for each reader. A delivery to this node goes straight to `inboxes` or `rooms`,
//! while a delivery to another node becomes an `Output::Request`.
//!
//! # Terms
//!
//! - A *reader* is a session reading its inbox, or a node reading a room for all its sessions.
//!   `inboxes` and `rooms` are the *reader side*. They register with the stream's owner, where
//!   `subscribers` is the *owner side*.
//! - A *waiter* identifies the work to resume when a response arrives. `then` is the continuation
//!   that holds the caller's waiter.
//! - A partition is *opened* when this node starts serving it as its owner.

use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_chat::features::activation::LoadTicket;
use ringpost_chat::features::backup::recall::Recollection;
use ringpost_chat::features::passive_list::{ListUserRooms, UserRooms};
use ringpost_chat::features::read_positions::{self, MarkRead};
use ringpost_chat::{ArchivedRoom, Bookmark, Budget, Cursor, RestorePart};
use ringpost_chat::{
    Consumer, Coverage, Event, Eviction, Offset, Operation, Process, ReplicaMessage,
    SenderTombstone, State, Store,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::config::WebhookEvent;
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{Call, DecodeError, Rpc};
use ringpost_common::util::span;
use ringpost_map::EntryChange;
use ringpost_messaging::conversations::calls;
use ringpost_messaging::conversations::missed::Lookup;
use ringpost_messaging::conversations::owner::{self, Propagation};
use ringpost_messaging::conversations::reads::ReadWindows;
use ringpost_messaging::conversations::workflow::Workflow;
use ringpost_messaging::delivery::member_sessions::{self, Hints};
use ringpost_messaging::delivery::pages::{ReadHistory, archive_answer};
use ringpost_messaging::delivery::rooms::{self, NewConversation};
use ringpost_messaging::delivery::transients::{self, Recipients};
use ringpost_messaging::delivery::{
    CatchUpBudget, Inboxes, MemberListeners, MemberSessions, Rooms, Subscribers, Transients,
    inboxes, subscribers,
};
use ringpost_messaging::feed::{InboxWatch, Payload};
use ringpost_messaging::limits::cpu::CpuCounter;
use ringpost_messaging::limits::user_work::UserBudgets;
use ringpost_messaging::limits::work;
use ringpost_messaging::presence::{self, Confirmed, Presence};
use ringpost_messaging::sending::{self, Receipts, Sending};
use ringpost_messaging::subsystem::{
    Context, Effects, PeerRequest, Response, SessionHandle, SubscriptionCount, Subscriptions,
};
use ringpost_protocol::api::user::GetUser;
use ringpost_protocol::client::presence::{ClientEntry, Profile};
use ringpost_protocol::client::{JoinRoom, Shared, TransientMessages};
use ringpost_protocol::link::{
    Announcement, Append, Contents, Envelope, ListAnnouncedUsers, ListClients, ListUsers, PeerId,
    ReplaceSession, ReplyBody, Request, Watch,
};
use ringpost_replication::{ChunkPriority, Registered};

use super::archive::ArchiveRequest;
use super::continuation::{Continuation, ShardWaiter, Waiter};
use super::join::JoinTicket;
use super::parking::{Admission, Input, Parking};
use super::replies::respond_to;
use super::senders::{Path, Sender};
use super::session::Session;
use crate::clock::NodeClock;

/// The state of all users and rooms in a group of partitions.
#[derive(Debug)]
pub(crate) struct Shard {
    index: usize,
    me: PeerId,
    clock: NodeClock,
    pub streams: Store<Continuation>,
    pub(super) sending: Sending<Sender>,
    pub(super) subscribers: Subscribers<Continuation>,
    pub(super) inboxes: Inboxes<Session>,
    pub(super) rooms: Rooms<Session, JoinTicket, Continuation>,
    member_sessions: MemberSessions<Session, Continuation>,
    transients: Transients<Continuation>,
    pub(super) presence: Presence<Session>,
    pub(super) user_budgets: UserBudgets,
    parking: Parking,
    reads: ReadWindows<Continuation>,
    /// The node's memory budget.
    budget: Arc<Budget>,
    /// Sender tombstones that this shard's partitions added to the node's index. The next tick
    /// broadcasts them.
    pub(super) new_sender_tombstones: Vec<SenderTombstone>,
    /// The operation currently being sampled for replication latency, if any.
    timed_append: Option<TimedAppend>,
    outputs: Effects<Output>,
    /// Number of ticks that this shard has run.
    #[cfg(test)]
    pub(super) ticks: u128,
}

/// The limits that all of a node's shards share.
#[derive(Debug)]
pub(super) struct NodeLimits {
    pub memory: Arc<Budget>,
    pub fan_out_work: usize,
    pub catch_up: Arc<CatchUpBudget>,
    pub member_listeners: Arc<MemberListeners>,
}

/// An operation in flight to a replica.
#[derive(Debug, Clone, Copy)]
struct TimedAppend {
    replica: Process,
    partition: PartitionId,
    offset: Offset,
    sent_at: Duration,
}

/// An effect for the router to execute. It does so before releasing the shard lock, which keeps
/// requests and receipts in order.
#[derive(Debug)]
pub(super) enum Output {
    /// A request for another node.
    Request(PeerRequest<Continuation>),
    /// See [`presence::Effect::Announce`].
    Announce(NodeId, Request),
    /// A response for a waiter outside this shard.
    Respond(Continuation, Response),
    Receipts(Receipts<Sender>),
    /// See [`transients::Effect::Failed`].
    Failed(Shared<TransientMessages>, Outcome),
    /// See [`rooms::Effect::Dropped`].
    Dropped(Shared<TransientMessages>),
    /// A session was admitted. Handling this under the lock ensures that its `connected` event
    /// precedes `disconnected`.
    Connected(Arc<Session>),
    /// A webhook event about a user.
    Event(UserId, Payload),
    /// See [`inboxes::Effect::Guest`].
    Guest(Arc<Session>),
    /// See [`inboxes::Effect::Redirect`].
    Redirect(Arc<Session>),
    /// See [`member_sessions::Effect::FindMissed`].
    FindMissed(Lookup<Session>),
    /// See [`rooms::Effect::NextTurn`].
    NextTurn(RoomName),
    /// See [`rooms::Effect::AwaitsBudget`].
    AwaitsBudget(Arc<Session>),
    /// A room's listeners may have missed messages.
    Gap(RoomName),
    /// The number of feed events dropped from a stream.
    EventsDropped(Consumer, StreamKey, usize),
    Archive(ArchiveRequest),
    /// A partition needs a chunk of another node's replica.
    WantsChunk(Process, PartitionId, ChunkPriority),
    /// A proposed change to the partition map.
    Propose(EntryChange),
    /// A peer sent a call that is unknown or invalid.
    InvalidCall(Call),
    /// Work that needs a different lock.
    Later(Job),
}

/// Work that the router runs after releasing the shard lock.
#[derive(Debug)]
pub(super) enum Job {
    Resume(Continuation, Response),
    /// An envelope for another shard or node, with its sender.
    Route(Envelope, Option<Continuation>),
    /// Membership hints for a session's rooms, with the index of the session's shard.
    Hints(usize, Hints<Session>),
    /// See [`rooms::Effect::Subscribe`].
    Subscribe(NewConversation<Session>),
    /// See [`rooms::Effect::MembershipEnded`].
    MembershipEnded(Arc<Session>, RoomName),
    /// See [`rooms::Effect::MemberRemoved`].
    MemberRemoved(UserId, RoomName),
    /// See [`rooms::Effect::PageArrived`].
    PageArrived(Arc<Session>),
    Propagate(Box<Propagation<Continuation>>),
    /// Partitions that this node has started serving, each with a flag for whether it lost data.
    Opened(Vec<(PartitionId, bool)>),
    Workflow(Workflow),
}

/// How long a replication message may stay in a link's queue. The replication protocol has its own
/// timeouts.
pub(super) const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);

impl Shard {
    /// Creates a shard with no sessions.
    pub(super) fn new(
        index: usize,
        me: PeerId,
        clock: NodeClock,
        streams: Store<Continuation>,
        limits: &NodeLimits,
    ) -> Self {
        let budget = Arc::clone(&limits.catch_up);
        let listeners = Arc::clone(&limits.member_listeners);
        Self {
            index,
            clock,
            streams,
            sending: Sending::default(),
            subscribers: Subscribers::new(me.node.clone()),
            inboxes: Inboxes::new(me.generation),
            rooms: Rooms::new(me.generation, limits.fan_out_work, budget, listeners),
            member_sessions: MemberSessions::new(Arc::clone(&limits.member_listeners)),
            transients: Transients::default(),
            presence: Presence::default(),
            user_budgets: UserBudgets::default(),
            parking: Parking::default(),
            reads: ReadWindows::default(),
            budget: Arc::clone(&limits.memory),
            new_sender_tombstones: Vec::new(),
            timed_append: None,
            outputs: Effects::default(),
            #[cfg(test)]
            ticks: 0,
            me,
        }
    }

    // ---- Requests and responses -----------------------------------------------------------------

    /// Handles a local or remote request for one of this shard's partitions.
    pub(super) fn handle(
        &mut self,
        ctx: &Context<'_>,
        from: &PeerId,
        request: Request,
        then: Continuation,
    ) {
        if ctx.has_archive() {
            return self.admit(ctx, Input::Request(from.clone(), request), then);
        }
        self.charge(then.account.clone(), |shard| {
            shard.dispatch(ctx, from, request, then);
        });
    }

    /// Handles an input, unless it has to wait for its room to be activated.
    fn admit(&mut self, ctx: &Context<'_>, input: Input, then: Continuation) {
        if let Some(earlier) = self.parking.take_superseded(&input) {
            self.respond(ctx, earlier, Outcome::Busy.into());
        }
        let admission = if ctx.has_archive() {
            self.parking.admit(ctx, &mut self.streams, &input)
        } else {
            Admission::Proceed
        };
        match admission {
            Admission::Proceed => self.proceed(ctx, input, then),
            Admission::Park(room) if self.parking.has_space(&room) => {
                if let Some(account) = then.account()
                    && !self.parking.is_activating(&room)
                {
                    account.add(Duration::from_micros(work::ACTIVATION_US.into()));
                }
                self.request_activation(&room, input.member(), then.account.clone());
                self.parking.park(room, input, then);
            }
            Admission::Park(_) => self.reject(ctx, input, then, Outcome::Busy),
        }
    }

    fn proceed(&mut self, ctx: &Context<'_>, input: Input, then: Continuation) {
        self.charge(then.account.clone(), |shard| match input {
            Input::Request(from, request) => shard.dispatch(ctx, &from, request, then),
            Input::Command(call, not_after_ms) => {
                shard.start_command(ctx, call, not_after_ms, then);
            }
            Input::LocalQuery(call) => {
                let handler =
                    ringpost_messaging::command(&call.name).expect("the call is a command");
                let next = owner::query_unconfirmed(ctx, &mut shard.streams, &handler, &call, then);
                shard.finish_command(ctx, next);
            }
        });
    }

    /// Fails an input whose room is not active.
    fn reject(&mut self, ctx: &Context<'_>, input: Input, then: Continuation, outcome: Outcome) {
        match input {
            // The reader still receives transient messages, and registers again for the rest.
            Input::Request(_, Request::Register(_)) => self.proceed(ctx, input, then),
            Input::Request(_, Request::Envelope(envelope)) => {
                self.transients
                    .finish(&envelope, then.if_awaited(), outcome);
            }
            // An active room rejects a stranger's preferences in this way.
            Input::Request(_, Request::Append(_)) if outcome == Outcome::NoMember => {
                self.respond(ctx, then, Outcome::NotAllowed.into());
            }
            _ => self.respond(ctx, then, outcome.into()),
        }
    }

    /// Asks the archive to activate a room, unless it is already doing so.
    pub(super) fn request_activation(
        &mut self,
        room: &RoomName,
        member: Option<UserId>,
        account: Option<CpuCounter>,
    ) {
        if self.parking.begin(room) {
            let room = room.clone();
            self.outputs.push(Output::Archive(ArchiveRequest::Activate {
                room,
                member,
                account,
            }));
        }
    }

    /// Activates a room that the archive has loaded. See [`owner::activate`].
    pub(super) fn activate(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        ticket: LoadTicket,
        archived: ArchivedRoom,
        then: Continuation,
    ) {
        let waiter = |pending| in_shard(self.index, ShardWaiter::Command(Box::new(pending)));
        owner::activate(ctx, &mut self.streams, room, ticket, archived, then, waiter);
    }

    /// Ends an [`ArchiveRequest::Activate`], and handles or fails the inputs that waited for it.
    pub(super) fn end_activation(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        result: Result<(), Outcome>,
    ) {
        let inputs = self.parking.end(room);
        let requester = inputs.first().and_then(|(input, _)| input.member());
        for (input, then) in inputs {
            match result {
                Ok(()) => self.admit(ctx, input, then),
                // That says nothing about other users.
                Err(Outcome::NoMember) if requester.is_none() || input.member() != requester => {
                    self.admit(ctx, input, then);
                }
                Err(outcome) => self.reject(ctx, input, then, outcome),
            }
        }
    }

    /// Completes a request for which the archive's queue has no space. Pages and lists are served
    /// from memory, and everything else fails with `Busy`.
    pub(super) fn handle_without_archive(&mut self, ctx: &Context<'_>, request: ArchiveRequest) {
        match request {
            ArchiveRequest::Activate { room, .. } => {
                self.end_activation(ctx, &room, Err(Outcome::Busy));
            }
            ArchiveRequest::Lookup(lookup) => self
                .streams
                .complete_lookup(lookup.change, Err(Outcome::Busy)),
            ArchiveRequest::GiveUp(reply_to)
            | ArchiveRequest::Save { reply_to, .. }
            | ArchiveRequest::SaveStreams { reply_to, .. }
            | ArchiveRequest::Restore { reply_to, .. }
            | ArchiveRequest::Import { reply_to, .. } => {
                self.respond(ctx, reply_to, Outcome::Busy.into());
            }
            ArchiveRequest::CountRead {
                response, reply_to, ..
            } => self.respond(ctx, reply_to, response),
            ArchiveRequest::List { query, reply_to } => {
                let rooms = UserRooms::without_archive(*query);
                self.respond(ctx, reply_to, Response::of::<ListUserRooms>(Ok(rooms)));
            }
            ArchiveRequest::Page {
                page,
                coverage,
                reply_to,
                ..
            } => {
                let result = archive_answer(&page, coverage);
                self.respond(ctx, reply_to, Response::of::<ReadHistory>(result));
            }
        }
    }

    /// Runs `work` and charges its CPU time to `account`.
    fn charge(&mut self, account: Option<CpuCounter>, work: impl FnOnce(&mut Self)) {
        let stopwatch = account.map(|account| (account, self.clock.start_stopwatch()));
        work(self);
        if let Some((account, stopwatch)) = stopwatch {
            account.add(self.clock.stop(stopwatch));
        }
    }

    fn dispatch(&mut self, ctx: &Context<'_>, from: &PeerId, request: Request, then: Continuation) {
        let node = &from.node;
        let streams = &mut self.streams;
        let mut response = Response::from(Outcome::Done);
        match request {
            Request::Append(append) => return self.append(ctx, append, then),
            Request::Envelope(envelope) => {
                let (transients, recipients) = self.transients();
                return transients.deliver(ctx, recipients, envelope, then.if_awaited());
            }
            Request::Register(registration) => {
                let is_open = |inbox: &StreamKey, id| self.inboxes.is_open(inbox, id);
                return self
                    .subscribers
                    .register(ctx, streams, node, registration, is_open, then);
            }
            Request::Unregister(key, session) => self.subscribers.unregister(node, key, session),
            Request::Deliver(delivery) => {
                response.outcome = match &delivery.key {
                    StreamKey::Inbox(_) => self.inboxes.handle_delivery(ctx, &delivery),
                    StreamKey::Room(room) => self.rooms.handle_delivery(ctx, room, &delivery),
                };
            }
            Request::Ack(user, position) => {
                let partition = ctx.view.partition(user.as_str());
                _ = streams.write(ctx, partition, |tx| {
                    read_positions::acknowledge(tx, &user, position);
                });
            }
            Request::Members {
                room,
                extent,
                members,
            } => {
                response.outcome = self.presence.handle_report(
                    ctx,
                    &self.subscribers,
                    from,
                    &room,
                    extent,
                    &members,
                );
            }
            Request::Clients(changes) => self.presence.handle_client_changes(ctx, node, changes),
            Request::Presence { key, count, who } => {
                self.presence
                    .handle_presence(ctx, &key, count, who.as_ref());
            }
            Request::Call(call) => return self.serve_call(ctx, node, call, then),
            Request::Save(cursor) => return self.save(ctx, cursor, then),
            Request::Restore(part) if ctx.has_archive() => {
                if let Err(outcome) = streams.admit_restore(ctx, &part) {
                    return self.respond(ctx, then, outcome.into());
                }
                let reply_to = then;
                let request = ArchiveRequest::Restore { part, reply_to };
                return self.outputs.push(Output::Archive(request));
            }
            Request::Restore(part) => {
                return self.restore(ctx, part, &Recollection::default(), then);
            }
            other => unreachable!("the router handles this request: {other:?}"),
        }
        self.respond(ctx, then, response);
    }

    /// Responds with the part of a backup at a cursor.
    fn save(&mut self, ctx: &Context<'_>, cursor: Cursor, reply_to: Continuation) {
        if matches!(cursor.place, Bookmark::Archived(..)) && !ctx.is_waiting(cursor.partition) {
            let cursor = Box::new(cursor);
            let request = ArchiveRequest::Save { cursor, reply_to };
            return self.outputs.push(Output::Archive(request));
        }
        let part = self.streams.save(ctx, &cursor);
        let response = part.map(|part| ReplyBody::Saved(Box::new(part)));
        self.respond(ctx, reply_to, response.into());
    }

    /// Restores a part, and responds once it is on the replicas' disks.
    pub(super) fn restore(
        &mut self,
        ctx: &Context<'_>,
        part: RestorePart,
        recollection: &Recollection,
        then: Continuation,
    ) {
        let waiter = |skipped: Result<_, _>| {
            let waiter = ShardWaiter::Restore(Box::new((skipped.unwrap_or_default(), then)));
            in_shard(self.index, waiter)
        };
        self.streams.restore_part(ctx, part, recollection, waiter);
    }

    /// Handles a peer's replication messages for a partition, acknowledging many operations at a
    /// time.
    pub(super) fn replicate(
        &mut self,
        ctx: &Context<'_>,
        from: Process,
        partition: PartitionId,
        messages: Vec<ReplicaMessage>,
    ) {
        // We measure replication latency on one operation at a time. Finish the measurement if
        // these messages acknowledge that operation.
        let is_acknowledged = |timed: &mut TimedAppend| {
            let reaches = |message: &ReplicaMessage| match message {
                ReplicaMessage::Acked { offset, .. } => *offset >= timed.offset,
                _ => false,
            };
            (timed.replica, timed.partition) == (from, partition) && messages.iter().any(reaches)
        };
        if let Some(timed) = self.timed_append.take_if(is_acknowledged) {
            ctx.timings
                .replication
                .record(ctx.now.saturating_sub(timed.sent_at));
        }
        self.streams.replicate(ctx, |partitions| {
            partitions.receive(ctx, from, partition, messages);
        });
    }

    /// Passes a response to the subsystem that is waiting for it.
    pub(super) fn resume(&mut self, ctx: &Context<'_>, awaited: ShardWaiter, response: Response) {
        match awaited {
            ShardWaiter::Sending(attempt) => self.sending.resume(ctx, &attempt, &response),
            ShardWaiter::Subscribers(awaited) => {
                self.subscribers
                    .resume(ctx, &mut self.streams, awaited, response.outcome);
            }
            ShardWaiter::Inboxes(registration) => {
                self.inboxes.resume(ctx, &registration, &response);
            }
            ShardWaiter::Rooms(awaited) => self.rooms.resume(ctx, awaited, response),
            ShardWaiter::MemberSessions(awaited) => {
                self.member_sessions
                    .resume(ctx, &mut self.inboxes, awaited, response);
            }
            ShardWaiter::Transients(copy) => self.transients.resume(ctx, &copy, response.outcome),
            ShardWaiter::Unconfirmed(room) => {
                let (transients, recipients) = self.transients();
                transients.release(ctx, recipients, room, response.outcome);
            }
            ShardWaiter::Presence(awaited) => self.presence.resume(ctx, awaited, &response),
            ShardWaiter::Command(pending) => {
                let next = owner::resume(ctx, &mut self.streams, *pending, &response);
                self.finish_command(ctx, next);
            }
            ShardWaiter::Append(append) => {
                let (watch, then) = *append;
                let events = watch.events(&response.body);
                self.outputs
                    .extend(events.map(|event| Output::Event(watch.user.clone(), event)));
                self.respond(ctx, then, response);
            }
            ShardWaiter::Restore(restore) => {
                let (skipped, then) = *restore;
                let body = ReplyBody::Restored(skipped);
                self.respond(ctx, then, Response { body, ..response });
            }
        }
    }

    /// Delivers a response, directly if the waiter is in this shard and otherwise via the router.
    pub(super) fn respond(&mut self, ctx: &Context<'_>, to: Continuation, response: Response) {
        match to.waiter {
            Waiter::Shard(index, awaited) if index == self.index => {
                self.charge(to.account, |shard| shard.resume(ctx, awaited, response));
            }
            _ => self
                .outputs
                .extend(to.if_awaited().map(|to| Output::Respond(to, response))),
        }
    }

    /// Sends a subsystem's request. A request addressed to this node is handled immediately.
    fn request(&mut self, ctx: &Context<'_>, request: PeerRequest<ShardWaiter>) {
        let request = request.map(|mut awaited| {
            let account = match &mut awaited {
                ShardWaiter::Sending(attempt) => attempt.account.take(),
                _ => None,
            };
            in_shard(self.index, awaited).charged_to(account)
        });
        if request.to == self.me.node {
            let then = request.then.unwrap_or(Continuation::DISCARD);
            // Prefer the generation in the view, which gossip raises if the clock was set back
            // since the last start.
            let me = ctx.view.me().map_or_else(|| self.me.clone(), PeerId::from);
            self.handle(ctx, &me, request.request, then);
        } else {
            self.outputs.push(Output::Request(request));
        }
    }

    fn transients(
        &mut self,
    ) -> (
        &mut Transients<Continuation>,
        Recipients<'_, Session, JoinTicket, Continuation>,
    ) {
        let recipients = Recipients {
            streams: &self.streams,
            subscribers: &self.subscribers,
            inboxes: &self.inboxes,
            rooms: &mut self.rooms,
        };
        (&mut self.transients, recipients)
    }

    fn append(&mut self, ctx: &Context<'_>, append: Append, mut then: Continuation) {
        // A message moves its sender's read position only if nothing is unread.
        let is_sender = |read: &MarkRead| {
            let mut messages = append.messages.iter();
            messages.any(|message| message.from() == read.user.as_str())
        };
        if self.reads.held(&append.to).any(is_sender) {
            self.apply_reads(ctx, &append.to);
        }
        // If the backend wants `inbox_full` events, intercept the response on its way to `then`, so
        // that we can see whether the inbox rejected the messages.
        let webhook = &ctx.settings.webhook;
        if webhook.url.is_some()
            && webhook.events.contains(&WebhookEvent::InboxFull)
            && let Some(watch) = InboxWatch::of(&append)
        {
            then = in_shard(self.index, ShardWaiter::Append(Box::new((watch, then))));
        }
        sending::append(ctx, &mut self.streams, append, then);
    }

    // ---- RPCs -----------------------------------------------------------------------------------

    /// Dispatches a call about one of this shard's streams. The router serves all other calls.
    fn serve_call(&mut self, ctx: &Context<'_>, from: &NodeId, call: Call, then: Continuation) {
        let Some(stream) = &call.stream else {
            return self.finish_call(ctx, call, then, Err(DecodeError));
        };
        // A new owner must not report a user as offline until all nodes have registered their
        // sessions.
        let check_owner = || ctx.may_serve(stream).then_some(()).ok_or(Outcome::NotOwner);
        let result = match &*call.name {
            GetUser::NAME => respond_to(&call, |_: GetUser| {
                let is_open = |inbox: &StreamKey, id| self.inboxes.is_open(inbox, id);
                check_owner().map(|()| {
                    self.subscribers
                        .user_report(ctx, &self.streams, stream, is_open)
                })
            }),
            ListUsers::NAME => respond_to(&call, |ListUsers { room, after, max }| {
                check_owner().map(|()| self.presence.users(&room, after.as_ref(), max))
            }),
            ListAnnouncedUsers::NAME => respond_to(&call, |ListAnnouncedUsers(room)| {
                check_owner().map(|()| self.presence.announced_users(&room))
            }),
            ListClients::NAME => respond_to(&call, |ListClients { key, bytes_max }| {
                let list = match &key {
                    StreamKey::Room(room) => {
                        check_owner().map(|()| self.presence.clients(room, bytes_max))?
                    }
                    StreamKey::Inbox(_) => self.inboxes.clients(&key, bytes_max),
                };
                if bytes_max > 0 && list.clients > list.entries.len() as u64 {
                    ctx.counters.client_lists_cut.inc();
                }
                Ok(list)
            }),
            Watch::NAME => respond_to(&call, |watch: Watch| {
                self.presence
                    .handle_watch(ctx, &self.subscribers, from, &watch)
            }),
            ReplaceSession::NAME => respond_to(&call, |ReplaceSession { session, .. }| {
                self.inboxes.replace(stream, session);
                Ok(())
            }),
            Announcement::NAME => match call.decode() {
                Ok(announcement) => {
                    return self.member_sessions.handle_announcement(
                        ctx,
                        &self.inboxes,
                        &announcement,
                        then,
                    );
                }
                Err(error) => Err(error),
            },
            // Only a batch has a deadline, so a `Mode::Write` command is rejected here as late.
            _ => return self.start_command(ctx, call, 0, then),
        };
        self.finish_call(ctx, call, then, result);
    }

    fn finish_call(
        &mut self,
        ctx: &Context<'_>,
        call: Call,
        then: Continuation,
        result: Result<Response, DecodeError>,
    ) {
        let response = result.unwrap_or_else(|DecodeError| {
            self.outputs.push(Output::InvalidCall(call));
            Outcome::Unreachable.into()
        });
        self.respond(ctx, then, response);
    }

    // ---- Operations that span subsystems --------------------------------------------------------

    /// Evicts history on behalf of a replica that is low on memory.
    pub(super) fn evict(&mut self, ctx: &Context<'_>, eviction: &Eviction) {
        let knows_readers = ctx.owners.is_ready(eviction.partition);
        let is_deserted = |room: &StreamKey| knows_readers && self.subscribers.is_deserted(room);
        _ = self.streams.write(ctx, eviction.partition, |tx| {
            eviction.apply(tx, is_deserted);
        });
    }

    /// Joins a session to a room.
    pub(super) fn join(&mut self, ctx: &Context<'_>, join: JoinRoom, ticket: JoinTicket) {
        let session = Arc::clone(ticket.session());
        let room = &join.room;
        let Some(ticket) = self.rooms.check_join(ctx, &session, room, ticket) else {
            return;
        };
        session
            .change_subscriptions(|all| all.set_room_info(room, join.presence.room_info.clone()));
        if let Some(own_join) = self.presence.join(ctx, &session, room, join.presence) {
            ticket.send_after_reply(own_join);
        }
        self.rooms.join(ctx, &session, room, join.since, ticket);
    }

    /// Removes an ended session from its user's shard.
    pub(super) fn close(&mut self, ctx: &Context<'_>, session: &Session) {
        if self.inboxes.close(ctx, session) {
            self.presence.announce_session(ctx, session.entry(), false);
        }
    }

    /// Counts the rooms and presence subscriptions of the user's other sessions. The user must
    /// belong to this shard.
    pub(super) fn subscriptions_of_others(&self, session: &Session) -> SubscriptionCount {
        let mut sum = SubscriptionCount::default();
        for other in self
            .inboxes
            .sessions_of(session.inbox())
            .filter(|other| other.id() != session.id())
        {
            let SubscriptionCount { rooms, watched } = other.subscriptions(Subscriptions::count);
            sum.rooms += rooms;
            sum.watched += watched;
        }
        sum
    }

    /// Runs a room's next fan-out turn.
    pub(super) fn fan_out(&mut self, ctx: &Context<'_>, room: RoomName) {
        self.rooms.fan_out(ctx, &room);
        // The room may now have space for more messages.
        self.subscribers
            .resume_local(ctx, &mut self.streams, &StreamKey::Room(room));
    }

    /// Executes a command from a batch. See [`owner::start`].
    pub(super) fn execute_command(
        &mut self,
        ctx: &Context<'_>,
        call: Call,
        not_after_ms: u64,
        then: Continuation,
    ) {
        self.admit(ctx, Input::Command(call, not_after_ms), then);
    }

    fn start_command(
        &mut self,
        ctx: &Context<'_>,
        call: Call,
        not_after_ms: u64,
        then: Continuation,
    ) {
        let Some(handler) = ringpost_messaging::command(&call.name) else {
            return self.finish_call(ctx, call, then, Err(DecodeError));
        };
        if let Some(room) = &call.stream {
            if call.name == MarkRead::NAME
                && let Ok(read) = call.decode()
            {
                if self.reads.add(ctx.now, room, read, then) {
                    self.apply_reads(ctx, room);
                }
                return;
            }
            // Other commands must not overtake the reads.
            self.apply_reads(ctx, room);
        }
        let account = then.account.clone();
        let waiter = |pending| {
            in_shard(self.index, ShardWaiter::Command(Box::new(pending))).charged_to(account)
        };
        if let Err(then) = owner::start(
            ctx,
            &mut self.streams,
            handler,
            call,
            not_after_ms,
            then,
            waiter,
        ) {
            self.respond(ctx, then, Outcome::Busy.into());
        }
    }

    /// Applies the reads in a room's window, and divides the CPU time among their users.
    fn apply_reads(&mut self, ctx: &Context<'_>, room: &StreamKey) {
        let reads = self.reads.take(ctx.now, room);
        if reads.is_empty() {
            return;
        }
        let accounts = reads.iter().filter_map(|(_, then)| then.account.clone());
        let accounts: Vec<_> = accounts.collect();
        let waiter = |pending| in_shard(self.index, ShardWaiter::Command(Box::new(pending)));
        let apply = || owner::mark_read(ctx, &mut self.streams, room, reads, waiter);
        let ((), time) = self.clock.measure(apply);
        for account in &accounts {
            account.add(time / u32::try_from(accounts.len()).unwrap_or(u32::MAX));
        }
    }

    /// Handles a new connection from a peer, which will resend all its registrations.
    pub(super) fn handle_peer_reconnect(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.subscribers.handle_peer_reconnect(ctx, peer);
        self.presence.handle_peer_reconnect(ctx, peer);
    }

    /// Resends all registrations to a peer after a reconnect in either direction, because earlier
    /// requests may have been lost.
    pub(super) fn resync_with(&mut self, ctx: &Context<'_>, peer: &NodeId) {
        self.inboxes.resync_with(ctx, peer);
        self.rooms.resync_with(ctx, peer);
        self.presence.resync_with(ctx, peer);
    }

    /// Resends replication messages to a peer after a reconnect.
    pub(super) fn resume_replication(&mut self, ctx: &Context<'_>, peer: Process) {
        // The sampled operation may never be acknowledged.
        self.timed_append = None;
        self.streams
            .replicate(ctx, |partitions| partitions.connected(ctx, peer));
    }

    /// Runs periodic work.
    ///
    /// `has_new_view` is set if the membership or the ring changed, or if this node gained or lost
    /// its quorum. `registered` is the other nodes' progress in registering their readers.
    pub(super) fn tick(&mut self, ctx: &Context<'_>, has_new_view: bool, registered: Registered) {
        #[cfg(test)]
        {
            self.ticks += 1;
        }
        // Apply reads before the scan for unread messages, which would otherwise notify their users.
        let is_scan_due = |room: &StreamKey| self.streams.is_scan_due(room, ctx.now_ms());
        for room in self.reads.due(ctx.now, is_scan_due) {
            self.apply_reads(ctx, &room);
        }
        // Update the partitions. After a view change, first end the sessions of dead nodes.
        if has_new_view {
            for (user, session) in self.subscribers.remove_dead_nodes(ctx) {
                let profile = Profile::default();
                self.presence.announce_session(
                    ctx,
                    ClientEntry {
                        user,
                        session,
                        profile,
                    },
                    false,
                );
            }
            self.streams
                .replicate(ctx, |partitions| partitions.update(ctx, true));
        } else {
            self.streams.tick(ctx);
        }
        // If partitions may have moved, register our readers with their new owners.
        let owners_changed = self.streams.take_moved() || has_new_view;
        if owners_changed {
            self.inboxes.follow_owners(ctx);
            self.rooms.follow_owners(ctx);
            // Local readers must be registered before this node declares that it knows all readers.
            self.drain_effects(ctx);
        }
        // Tick the reader side, after restarting the readers of newly opened partitions.
        self.streams
            .replicate(ctx, |partitions| partitions.note_readers(ctx, registered));
        let has_changes = self.serve_opened(ctx) || owners_changed;
        self.inboxes.tick(ctx, has_changes);
        self.rooms.tick(ctx, has_changes);
        self.member_sessions.tick(ctx, &self.inboxes);
        // The subsystems below depend on completed registrations and expired waits.
        self.drain_effects(ctx);
        self.subscribers.tick(ctx, &mut self.streams);
        self.sending.tick(ctx, owners_changed);
        if owners_changed {
            self.presence.follow_cluster(ctx);
        }
        let changed_users = self.subscribers.take_changed_users();
        self.presence.tick(ctx, &self.subscribers, changed_users);
        self.drain_effects(ctx);
        self.rooms.retry_listeners(ctx);
        let pressure = self.budget.cluster_pressure(ctx.now_ms());
        self.streams.passivate(ctx, pressure, |room, offset| {
            ctx.may_serve(room)
                && self.subscribers.is_delivered(room, offset)
                && self.reads.held(room).next().is_none()
        });
        self.user_budgets.expire(ctx.now);
    }

    /// Makes readers register again with the partitions that this node has started serving. Returns
    /// whether there were any such partitions.
    fn serve_opened(&mut self, ctx: &Context<'_>) -> bool {
        let opened = self.streams.take_opened();
        if opened.is_empty() {
            return false;
        }
        let with_loss = opened.iter().map(|&partition| {
            let copy = self.streams.partitions().of(partition).replica();
            (
                partition,
                copy.is_some_and(|copy| copy.history().follows_loss()),
            )
        });
        self.outputs
            .push(Output::Later(Job::Opened(with_loss.collect())));
        self.subscribers
            .restart_subscribers(ctx, &mut self.streams, |key| {
                opened.contains(&ctx.partition(key))
            });
        // Local readers find out immediately, and register within this tick.
        self.drain_effects(ctx);
        true
    }

    /// Returns `true` if any pending work depends on ticks for retries. A busy shard never goes
    /// idle, however long the work takes.
    pub(super) fn is_busy(&self, now: Duration) -> bool {
        !(self.streams.is_idle(ringpost_base::config::millis(now))
            && self.sending.is_idle()
            && self.subscribers.is_idle()
            && self.rooms.is_idle()
            && self.presence.is_idle()
            && self.member_sessions.is_idle())
    }

    // ---- Effects --------------------------------------------------------------------------------

    /// Dispatches effects until one is meant for the router. Each replication effect is fully
    /// processed, including its consequences, before the next one.
    pub(super) fn next_output(&mut self, ctx: &Context<'_>) -> Option<Output> {
        loop {
            if let Some(output) = self.outputs.pop() {
                return Some(output);
            }
            if self.dispatch_effect(ctx) {
                continue;
            }
            if let Some(effect) = self.streams.next_effect() {
                self.on_stream_effect(ctx, effect);
            } else {
                // Send last, so that all the messages that became ready travel in one batch.
                let request = self.sending.next_request(ctx)?;
                self.request(
                    ctx,
                    request.map(|attempt| ShardWaiter::Sending(Box::new(attempt))),
                );
            }
        }
    }

    fn drain_effects(&mut self, ctx: &Context<'_>) {
        while self.dispatch_effect(ctx) {}
    }

    /// Dispatches one subsystem effect. Returns `false` if there was none.
    ///
    /// The reader side goes before the owner side, so that readers finish handling one of the
    /// owner's effects before they receive the next.
    fn dispatch_effect(&mut self, ctx: &Context<'_>) -> bool {
        if let Some(receipts) = self.sending.next_receipts() {
            self.outputs.push(Output::Receipts(receipts));
        } else if let Some(effect) = self.inboxes.next_effect() {
            self.on_inbox_effect(ctx, effect);
        } else if let Some(effect) = self.member_sessions.next_effect() {
            self.on_member_session_effect(ctx, effect);
        } else if let Some(effect) = self.rooms.next_effect(ctx) {
            self.on_room_effect(ctx, effect);
        } else if let Some(effect) = self.subscribers.next_effect() {
            match effect {
                subscribers::Effect::Request(request) => {
                    self.request(ctx, request.map(ShardWaiter::Subscribers));
                }
                subscribers::Effect::Respond(to, response) => self.respond(ctx, to, response),
                subscribers::Effect::Confirm(key, pending) => {
                    let waiter = in_shard(self.index, ShardWaiter::Subscribers(pending));
                    self.streams.confirm(ctx, ctx.partition(&key), waiter);
                }
            }
        } else if let Some(effect) = self.presence.next_effect() {
            self.on_presence_effect(ctx, effect);
        } else if let Some(effect) = self.transients.next_effect() {
            self.on_transient_effect(ctx, effect);
        } else if let Some(event) = self.streams.next_event() {
            self.on_chat_event(event);
        } else {
            return false;
        }
        true
    }

    fn on_inbox_effect(&mut self, ctx: &Context<'_>, effect: inboxes::Effect<Session>) {
        use inboxes::Effect;
        match effect {
            Effect::Request(request) => self.request(ctx, request.map(ShardWaiter::Inboxes)),
            Effect::Registered(session) => {
                self.member_sessions
                    .registered(ctx, &mut self.inboxes, session);
            }
            Effect::Guest(session) => self.outputs.push(Output::Guest(session)),
            Effect::Redirect(session) => self.outputs.push(Output::Redirect(session)),
        }
    }

    fn on_member_session_effect(
        &mut self,
        ctx: &Context<'_>,
        effect: member_sessions::Effect<Session, Continuation>,
    ) {
        use member_sessions::Effect;
        match effect {
            Effect::Request(request) => self.request(ctx, request.map(ShardWaiter::MemberSessions)),
            Effect::Respond(to, response) => self.respond(ctx, to, response),
            Effect::SessionStarted(session) => {
                self.presence.announce_session(ctx, session.entry(), true);
                self.outputs.push(Output::Connected(session));
            }
            Effect::Hints(hints) => self.defer(Job::Hints(self.index, hints)),
            Effect::FindMissed { session, since_ms } => {
                let lookup = Lookup::new(&session, since_ms);
                self.outputs.push(Output::FindMissed(lookup));
            }
        }
    }

    fn on_room_effect(&mut self, ctx: &Context<'_>, effect: rooms::Effect<Session, Continuation>) {
        use rooms::Effect;
        match effect {
            Effect::Request(request) => self.request(ctx, request.map(ShardWaiter::Rooms)),
            Effect::Read(call, awaited) => {
                let then = in_shard(self.index, ShardWaiter::Rooms(awaited));
                self.admit(ctx, Input::LocalQuery(call), then);
            }
            Effect::Respond(to, response) => self.respond(ctx, to, response),
            Effect::MembershipApplied(to) => self.defer(Job::Resume(to, Outcome::Done.into())),
            Effect::Left(room, session, state) => {
                self.presence.leave(ctx, &room, session, state);
            }
            Effect::NewOwner(room) => self.presence.notify_client_watchers_of_gap(&room),
            Effect::NextTurn(room) => self.outputs.push(Output::NextTurn(room)),
            Effect::AwaitsBudget(session) => self.outputs.push(Output::AwaitsBudget(session)),
            Effect::Gap(room) => self.outputs.push(Output::Gap(room)),
            Effect::Dropped(messages) => self.outputs.push(Output::Dropped(messages)),
            Effect::PageArrived(session) => self.defer(Job::PageArrived(session)),
            Effect::Subscribe(conversation) => self.defer(Job::Subscribe(conversation)),
            Effect::MembershipEnded(session, room) => {
                self.defer(Job::MembershipEnded(session, room));
            }
            Effect::MemberRemoved(user, room) => self.defer(Job::MemberRemoved(user, room)),
        }
    }

    fn on_presence_effect(&mut self, ctx: &Context<'_>, effect: presence::Effect) {
        use presence::Effect;
        match effect {
            Effect::Request(request) => self.request(ctx, request.map(ShardWaiter::Presence)),
            Effect::Announce(node, request) => self.outputs.push(Output::Announce(node, request)),
            Effect::Confirmed(room, Confirmed::One(session)) => {
                self.rooms.mark_reported(&room, Some(session));
            }
            Effect::Confirmed(room, Confirmed::All) => self.rooms.mark_reported(&room, None),
            Effect::UserChanged { room, user, joined } => {
                self.rooms.announce_user(ctx, room, &user, joined);
            }
            Effect::Notice(notice) => self.defer(Job::Route(notice, None)),
        }
    }

    fn on_transient_effect(&mut self, ctx: &Context<'_>, effect: transients::Effect<Continuation>) {
        use transients::Effect;
        match effect {
            Effect::Request(request) => self.request(ctx, request.map(ShardWaiter::Transients)),
            Effect::Confirm(room) => {
                let waiter = in_shard(self.index, ShardWaiter::Unconfirmed(room.clone()));
                self.streams.confirm(ctx, ctx.partition(&room), waiter);
            }
            Effect::Reroute(envelope, sender) => self.defer(Job::Route(envelope, sender)),
            Effect::Respond(to, outcome) => self.respond(ctx, to, outcome.into()),
            Effect::GuestOutcome(to, outcome) => {
                self.respond(ctx, to.via(Path::Guests), outcome.into());
            }
            Effect::Failed(messages, outcome) => {
                self.outputs.push(Output::Failed(messages, outcome));
            }
        }
    }

    fn finish_command(&mut self, ctx: &Context<'_>, next: owner::Next<Continuation>) {
        use owner::Next;
        match next {
            Next::Respond(to, response) => self.respond(ctx, to, response),
            Next::Propagate(changes) => self.defer(Job::Propagate(Box::new(changes))),
            Next::Announce(announcement, then) => {
                self.subscribers.announce(ctx, &announcement, then);
            }
            Next::ListArchive(query, reply_to) => self
                .outputs
                .push(Output::Archive(ArchiveRequest::List { query, reply_to })),
            Next::CountRead(read, response, reply_to) => {
                self.outputs
                    .push(Output::Archive(ArchiveRequest::CountRead {
                        read,
                        response,
                        reply_to,
                    }));
            }
            Next::ReadArchive(page, Coverage::Complete, to) => {
                let reply = archive_answer(&page, Coverage::Complete);
                self.respond(ctx, to, Response::of::<ReadHistory>(reply));
            }
            Next::ReadArchive(page, coverage, reply_to) => {
                self.outputs.push(Output::Archive(ArchiveRequest::Page {
                    user: page.query.user.clone(),
                    page,
                    coverage,
                    reply_to,
                }));
            }
        }
    }

    fn on_chat_event(&mut self, event: Event) {
        match event {
            Event::Delivered { sender, id, reader } => {
                let notice = Contents::Delivered {
                    id: id.into(),
                    user: reader,
                };
                self.defer(Job::Route(
                    Envelope::new(StreamKey::Inbox(sender), notice),
                    None,
                ));
            }
            Event::SenderTombstones(mut tombstones) => {
                self.new_sender_tombstones.append(&mut tombstones);
            }
            Event::EventsDropped(consumer, stream, count) => self
                .outputs
                .push(Output::EventsDropped(consumer, stream, count)),
            Event::LookUp(lookup) => self
                .outputs
                .push(Output::Archive(ArchiveRequest::Lookup(lookup))),
            Event::Activate(room) => self.request_activation(&room, None, None),
            Event::Passivated(room, members, offset, sequence) => {
                let unindex = calls::unindex(room, members, offset, sequence);
                self.defer(Job::Workflow(unindex));
            }
            Event::Shed(rooms) => self.defer(Job::Workflow(calls::request_passivation(rooms))),
            Event::Congested(room) => self.subscribers.inherit(room),
            Event::InvalidCall(call) => self.outputs.push(Output::InvalidCall(call)),
        }
    }

    fn on_stream_effect(
        &mut self,
        ctx: &Context<'_>,
        effect: ringpost_replication::Effect<State, Continuation>,
    ) {
        use ringpost_replication::Effect;
        match effect {
            Effect::Send(to, partition, message) => {
                self.send_to_replica(ctx, to, partition, message);
            }
            Effect::Settled {
                to,
                replicas,
                outcomes,
                positions,
            } => {
                let outcome = outcomes.first().copied().unwrap_or(Outcome::Done);
                let body = ReplyBody::Appended {
                    replicas,
                    outcomes,
                    positions,
                };
                self.respond(ctx, to, Response { outcome, body });
            }
            Effect::Committed(key) => {
                self.subscribers.deliver(ctx, &mut self.streams, &key);
                // This may have been an activation. Inputs that must wait longer are parked again.
                if let StreamKey::Room(room) = &key {
                    for (input, then) in self.parking.take(room) {
                        self.admit(ctx, input, then);
                    }
                }
            }
            Effect::WantsChunk(from, partition, priority) => self
                .outputs
                .push(Output::WantsChunk(from, partition, priority)),
            Effect::Propose(change) => self.outputs.push(Output::Propose(change)),
            Effect::Unresponsive(partition, process) => {
                ctx.counters.replicas_passed_over.inc();
                let replica = ctx.placement.member(ctx.view, process);
                let _span = span::partition(ctx.me(), partition.0).entered();
                tracing::debug!(replica = ?replica.map(|member| &member.id),
                    "replacing a replica that stopped acknowledging");
            }
        }
    }

    /// Sends a replication message. It is dropped if the link is down, because every new connection
    /// starts by comparing the two replicas.
    fn send_to_replica(
        &mut self,
        ctx: &Context<'_>,
        replica: Process,
        partition: PartitionId,
        message: ReplicaMessage,
    ) {
        let Some(member) = ctx.placement.member(ctx.view, replica) else {
            return;
        };
        let (before, operations) = match &message {
            ReplicaMessage::Append {
                before, operations, ..
            } => (*before, &operations[..]),
            _ => (0, &[][..]),
        };
        // Only a redundant command can be waiting for these to commit.
        let is_archived = |operation: &Operation| matches!(operation, Operation::Archived { .. });
        let may_defer = !operations.is_empty() && operations.iter().all(is_archived);
        // Start timing this operation, unless another one is already being timed.
        if self.timed_append.is_none()
            && !operations.is_empty()
            && !may_defer
            && ctx.links.is_connected(&member.id)
        {
            self.timed_append = Some(TimedAppend {
                replica,
                partition,
                offset: before + 1,
                sent_at: ctx.now,
            });
        }
        let request = Request::Replica(partition, Box::new(message));
        let request = PeerRequest {
            may_defer,
            ..PeerRequest::new(ctx, &member.id, request, None)
        };
        self.outputs
            .push(Output::Request(request.until(ctx.now + REPLICA_TIMEOUT)));
    }

    fn defer(&mut self, job: Job) {
        self.outputs.push(Output::Later(job));
    }
}

/// Creates a continuation for a waiter in shard `index`.
pub(super) fn in_shard(index: usize, awaited: ShardWaiter) -> Continuation {
    Continuation::new(Waiter::Shard(index, awaited))
}
