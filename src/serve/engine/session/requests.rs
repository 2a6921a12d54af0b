//! Executes a client's requests. Each kind of request has one function here, which starts by
//! checking permissions.
//!
//! Most requests complete synchronously. A request that has to wait, for example for a callback,
//! returns a future instead. The connection drives that future to completion before it handles the
//! next input, which keeps the client's requests in order.
//!
//! Messages, joins and acknowledgements are buffered, so that those from one read can be processed
//! together. We flush the messages and joins before any request that must not overtake them.
//!
//! # Terms
//!
//! - A *read* is the input from one read of the connection, which may contain many requests.
//! - The *handler* is the embedding application's code, called through `hooks`.
//! - A *lease* records why a session may be in a room or watch presence, and until when. Its
//!   *basis* is the reason, such as a token or a membership.
//! - A *grant* describes a membership: its permissions, and when it began.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{Position, SendCondition};
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_messaging::auth::access::{Access, Action, Basis, Callback, Lease, Leased, Subject};
use ringpost_messaging::conversations::requests as conversations;
use ringpost_messaging::conversations::workflow::Workflow;
use ringpost_messaging::limits::user_work::PAUSE_MIN;
use ringpost_messaging::limits::work;
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions, WATCHED_MEMBERS_MAX};
use ringpost_protocol::client::conversation::RoomSelection;
use ringpost_protocol::client::{
    Input, Join, JoinRoom, Page, Receipt, Reply, Request, SendKind, SendRequest, check_qos,
};
use tokio::sync::oneshot;

use super::authorization::{
    Denial, Permission, RequestedAction, membership_unknown, required_action,
};
use super::context::CALLBACKS_PER_USER_MAX;
use super::hooks::Decision;
use super::moderation;
use super::state::{ClientSession, PendingJoin};
use super::tokens::apply_options;
use crate::router::{MemberStatus, TICK};

/// The remainder of a request that has to wait for the backend, the handler or its next turn. It is
/// boxed so that idle sessions reserve no memory for it.
pub(super) type PendingRequest<'s> = BoxFuture<'s, ()>;

/// Maximum number of attempts to authorize a `join` before it fails with a retryable error. See
/// [`ClientSession::join`].
const JOIN_ATTEMPTS_MAX: usize = 3;
/// How long after its `welcome` a session's messages wait for room owners to confirm a membership.
///
/// A redirected client retries its messages immediately, when some owners may be failing over.
/// After this period, such messages fail fast, so that a room with a long outage does not block the
/// session's other requests.
const MEMBERSHIP_WAIT: Duration = Duration::from_secs(5);

/// A backend unsubscribed the session from one of a `join`'s rooms during authorization. No room
/// was joined and no reply was sent.
struct UnsubscribedDuringJoin;

impl ClientSession<'_> {
    /// Starts processing one read from the client. This may pause the session.
    pub fn begin_read(&mut self) {
        self.read_clock();
        self.usage.turn_resumed_at = self.usage.now;
        self.pause_if_over_budget();
    }

    /// Finishes a read by flushing its messages and acknowledgement.
    pub fn end_read(&mut self) {
        self.flush();
        if let Some(position) = self.ack.take() {
            self.router().ack(self.session, position);
        }
        self.pause_after_shedding();
    }

    /// Handles one input, returning a future if it cannot complete immediately.
    ///
    /// The caller must drive the future to completion before the next input, and should keep
    /// writing to the client in the meantime.
    #[must_use]
    pub fn handle<'s>(&'s mut self, input: Input<'s>) -> Option<PendingRequest<'s>> {
        match input {
            Input::Request(request) if self.admit(&request) => {
                return self.execute_or_hold(request);
            }
            // The remaining requests were rate limited or shed, and already have their replies. If
            // one was part of an open message, the router must also reject the later parts, or the
            // text would have a gap.
            Input::Request(Request::Send(send)) if send.meta.kind.is_streaming() => {
                self.flush();
                self.router()
                    .record_rate_limited(self.session.user(), Some(self.session), &send);
            }
            Input::Request(_) => {}
            Input::Fatal(close) => {
                self.flush();
                self.router().counters().protocol_errors.inc();
                self.session.outbox().close(close);
            }
            Input::Invalid(invalid) => self.reject_invalid(invalid),
            Input::Alive { ack } => self.acknowledge(ack),
        }
        None
    }

    /// Executes a request that passed the limits. Returns a future like [`Self::handle`] does.
    pub(super) fn execute<'s>(&'s mut self, request: Request<'s>) -> Option<PendingRequest<'s>> {
        let is_join = matches!(request, Request::Join(_) | Request::JoinWithToken { .. });
        if !self.joins.is_empty() && !is_join {
            return Some(self.execute_after_joins(request));
        }
        if !matches!(request, Request::Send(_)) {
            // Flush buffered messages first, to keep requests in order.
            self.flush();
        }
        if let Some(used_for) = self.missing_slot(&request) {
            return Some(self.execute_in_slot(request, used_for));
        }
        let pending_request = match request {
            Request::Send(send) => return self.send(send),
            Request::Ack { position } => {
                self.acknowledge(position);
                return None;
            }
            Request::Ping { id } => {
                let id = id.map(Into::into);
                self.session.send_reply(Reply::Pong { id });
                return None;
            }
            Request::Leave { id, room } => {
                self.router().leave(self.session, &room);
                self.session.send_reply(Reply::Left { id: (&*id).into() });
                self.context.permissions.after_leaving(self.session, &room);
                return None;
            }
            Request::RenewRoomToken { id, room, token } => {
                async move { self.renew_room_token(&id, room, &token).await }.boxed()
            }
            Request::Join(join) => return self.add_join(PendingJoin::new(join, None)),
            Request::JoinClaimed(mut join) => {
                self.apply_subs(&mut join.rooms);
                let lease = Lease::new(Basis::ChannelClaim, None);
                self.join(vec![PendingJoin::new(join, Some(lease))]).boxed()
            }
            Request::JoinWithToken { id, room, token } => {
                self.join_with_token(id, room, token).boxed()
            }
            Request::Presence {
                id,
                users,
                subscribe,
            } => async move { self.presence(&id, users, subscribe).await }.boxed(),
            Request::RoomPresence {
                id,
                room,
                after,
                subscribe,
            } => async move { self.room_presence(&id, room, after, subscribe).await }.boxed(),
            Request::MembersPresence {
                id,
                room,
                subscribe,
            } => async move { self.members_presence(&id, room, subscribe).await }.boxed(),
            Request::Clients {
                id,
                stream,
                with_entries,
            } => async move { self.clients(&id, stream, with_entries).await }.boxed(),
            Request::History { id, room, page } => {
                async move { self.history(&id, room, page).await }.boxed()
            }
            Request::Rooms {
                id,
                selection,
                has_tags,
            } => async move { self.rooms(&id, selection, has_tags).await }.boxed(),
            Request::Members { id, room, query } => {
                self.run_workflow(conversations::members(self.session, &id, room, query));
                return None;
            }
            Request::Read { id, room, position } => {
                self.run_workflow(conversations::mark_read(self.session, &id, room, position));
                return None;
            }
            Request::Call(call) => self.call(call).boxed(),
            Request::Auth { id, token } => {
                async move { self.renew_token(&id, &token).await }.boxed()
            }
        };
        Some(pending_request)
    }

    /// Batches a message with the others from this read, unless the backend or the handler must see
    /// it first.
    fn send<'s>(&'s mut self, mut send: SendRequest<'s>) -> Option<PendingRequest<'s>> {
        if send.meta.kind == SendKind::Prefs {
            // Every member may have settings, and the owner checks the membership. They are
            // private, so they need no approval.
            self.router()
                .enqueue(self.session, &send, &mut self.batches);
            return None;
        }
        // A subscription that derives from a membership grants nothing beyond the membership
        // itself.
        let is_subscriber = |room: &RoomName| self.session.has_independent_access(room);
        let action = match required_action(self.session.user(), &send, is_subscriber) {
            Ok(action) => action,
            Err(rejection) => {
                self.router().counters().not_allowed.inc();
                self.session.fail_send(&send, rejection);
                return None;
            }
        };
        // Check it locally. A denial is not final yet: the backend may allow the message, or the
        // user may turn out to be a member.
        let mut denial = None;
        if let Some(action) = action {
            match self.check_send(action) {
                Ok(condition) => send.meta.condition = condition,
                Err(denied) => denial = Some(denied),
            }
        }
        if denial.is_some() && self.awaits_membership(&send) {
            self.flush();
            return Some(self.send_when_known(send));
        }
        // In the common case, nobody else has to see the message and we batch it right away.
        let moderation = self.moderation_callback(&send);
        if denial.is_none() && moderation.is_none() && self.hooks.is_none() {
            self.router()
                .enqueue(self.session, &send, &mut self.batches);
            return None;
        }
        self.flush();
        Some(self.send_if_approved(send, denial, moderation).boxed())
    }

    fn moderation_callback(&self, send: &SendRequest<'_>) -> Option<Callback> {
        // This runs for every message, and reading the claims takes a lock.
        if !self.router().config.access.load().rules.has_checks() {
            return None;
        }
        let claims = self.session.claims();
        let subject = Subject::new(self.session.user(), claims.as_deref());
        moderation::callback(self.router(), &subject, send)
    }

    /// Returns whether the session is new and does not yet know if its user is a member of the
    /// target room.
    fn awaits_membership(&self, send: &SendRequest<'_>) -> bool {
        let is_new = self
            .usage
            .opened_at
            .is_some_and(|at| self.usage.now < at + MEMBERSHIP_WAIT);
        is_new
            && matches!(send.to.key(), Some(StreamKey::Room(room))
                if self.session.member_status(room) == MemberStatus::Unknown)
    }

    /// Sends a message once the membership is known or [`MEMBERSHIP_WAIT`] has elapsed.
    fn send_when_known<'s>(&'s mut self, send: SendRequest<'s>) -> PendingRequest<'s> {
        Box::pin(async move {
            while self.awaits_membership(&send) {
                if self
                    .wait_unless_revoked(tokio::time::sleep(TICK))
                    .await
                    .is_none()
                {
                    return;
                }
            }
            if let Some(pending_request) = self.send(send) {
                pending_request.await;
            }
        })
    }

    /// Sends a message if the backend and the handler approve it, and otherwise replies with the
    /// rejection.
    async fn send_if_approved(
        &mut self,
        mut send: SendRequest<'_>,
        denial: Option<Denial>,
        moderation: Option<Callback>,
    ) {
        let router = self.router();
        let session = self.session;
        match self.decide(&mut send, denial, moderation).await {
            None => {}
            Some(Decision::Pass) => router.enqueue(session, &send, &mut self.batches),
            Some(Decision::Rewrite { body, .. }) if self.is_too_large(&body) => {
                session.fail_send(&send, ErrorCode::TooLarge);
            }
            Some(Decision::Rewrite { to, body }) => {
                if to != send.to {
                    // The handler needs no permission.
                    send.meta.condition = SendCondition::Always;
                }
                let body = String::from(body).into();
                self.send_rewritten(SendRequest { to, body, ..send });
            }
            Some(Decision::Reject(rejection)) => session.fail_send(&send, rejection),
            Some(Decision::Taken) => session.send_receipt(&send.id, Receipt::Sent),
        }
    }

    /// Runs the authorization callback, the moderation callback and the handler, in that order.
    /// Returns `None` if the session is closed in the meantime.
    async fn decide(
        &mut self,
        send: &mut SendRequest<'_>,
        mut denial: Option<Denial>,
        moderation: Option<Callback>,
    ) -> Option<Decision> {
        if let (Some(first), Some(StreamKey::Room(room))) = (&denial, send.to.key())
            && self.activate_rooms(&[first]).await?
        {
            let is_subscriber = self.session.has_independent_access(room);
            let checked = self.check_send(Action::SendToRoom {
                room,
                is_subscriber,
            });
            denial = checked
                .map(|condition| send.meta.condition = condition)
                .err();
        }
        if let Some(denial) = denial
            && let Err(rejection) = self.resolve_denial(denial).await?
        {
            return Some(Decision::Reject(rejection));
        }
        if let Some(question) = moderation {
            let backend = self.context.backend.as_deref();
            let moderated = moderation::run(self.router(), backend, send, &question);
            if let Err(rejection) = self.wait_unless_revoked(moderated).await? {
                return Some(Decision::Reject(rejection));
            }
        }
        match self.hooks.clone() {
            Some(hooks) => self.call_handler(hooks.on_send(send)).await,
            None => Some(Decision::Pass),
        }
    }

    fn run_workflow(&self, workflow: Workflow) {
        self.router()
            .run_workflow(workflow, Some(self.session.cpu()));
    }

    fn query_presence(&self, query: Query) {
        self.router()
            .query_presence(query, Some(self.session.cpu()));
    }

    /// Buffers an acknowledgement until the end of this read.
    fn acknowledge(&mut self, position: Option<Position>) {
        let Some(at) = position else { return };
        match self.ack.replace(at) {
            // Acks may arrive out of order, so keep the highest position.
            Some(before) if before.epoch == at.epoch => self.ack = Some(before.max(at)),
            Some(before) => self.router().ack(self.session, before),
            None => {}
        }
    }

    /// Buffers a `join` with the others from this read. Some clients send a burst of single-room
    /// joins, and collecting them lets their callbacks run in parallel.
    fn add_join(&mut self, join: PendingJoin) -> Option<PendingRequest<'_>> {
        self.joins.push(join);
        let rooms: usize = self
            .joins
            .iter()
            .map(|pending| pending.join.rooms.len())
            .sum();
        let may_wait = self.context.backend.is_some() && rooms < CALLBACKS_PER_USER_MAX;
        if may_wait { None } else { self.finish_joins() }
    }

    /// Returns a future that executes any buffered joins. See [`Self::handle`].
    #[must_use]
    pub fn finish_joins(&mut self) -> Option<PendingRequest<'_>> {
        let joins = std::mem::take(&mut self.joins);
        (!joins.is_empty()).then(|| self.join(joins).boxed())
    }

    /// Executes the buffered joins, followed by a request that must not overtake them.
    fn execute_after_joins<'s>(&'s mut self, request: Request<'s>) -> PendingRequest<'s> {
        Box::pin(async move {
            if let Some(joins) = self.finish_joins() {
                joins.await;
            }
            if !self.session.outbox().is_closing()
                && let Some(pending_request) = self.execute(request)
            {
                pending_request.await;
            }
        })
    }

    async fn join_with_token(&mut self, id: Cow<'_, str>, mut room: JoinRoom, token: Hidden) {
        let Some(token) = self.accept_room_token(&id, &room.room, &token).await else {
            return;
        };
        apply_options(&token.options, &mut room.presence);
        let asks_for_presence = room.presence.wants_join_leave;
        let join = Join {
            expires_at: token.expires_at,
            token_data: token.options.data,
            ..Join::list(id, vec![room])
        };
        let join = PendingJoin::new(join, Some(token.lease));
        // The token authorizes the join, so only presence can require a callback. If the client did
        // not ask for presence, there is nothing to gain from batching.
        if !asks_for_presence {
            self.join(vec![join]).await;
        } else if let Some(joins) = self.add_join(join) {
            joins.await;
        }
    }

    /// Authorizes `joins` and joins the allowed rooms.
    ///
    /// This guards against a race. The backend allows a join, then revokes the permission and calls
    /// `unsubscribe`, and that call overtakes the callback's response. It finds the session in no
    /// room, and the stale response then lets the session in.
    ///
    /// To prevent this, the session registers the rooms that are awaiting authorization, and any
    /// join hit by an `unsubscribe` is authorized again. The `unsubscribe` also evicts the
    /// backend's cached responses.
    async fn join(&mut self, mut joins: Vec<PendingJoin>) {
        for _ in 0..JOIN_ATTEMPTS_MAX {
            let rooms = joins.iter().flat_map(|pending| &pending.join.rooms);
            self.session
                .set_pending_joins(rooms.map(|entry| entry.room.clone()));
            let outdated = self.try_joins(joins.clone()).await;
            self.session.set_pending_joins([]);
            joins = outdated
                .into_iter()
                .map(|index| joins[index].clone())
                .collect();
            if joins.is_empty() {
                return;
            }
        }
        for PendingJoin { join, .. } in joins {
            let message = "a backend is changing the rooms of this session";
            self.session
                .fail(&join.id, Rejection::new(ErrorCode::Unreachable, message));
        }
    }

    /// Authorizes and executes `joins`. Returns the indexes of those that must be authorized again.
    async fn try_joins(&mut self, mut joins: Vec<PendingJoin>) -> Vec<usize> {
        let rules = self.rules();
        // Authorize the rooms of all the joins together, so that their callbacks run in parallel. A
        // join's data is stored on the session first, because the callback includes it.
        let mut requested = Vec::new();
        for pending in &joins {
            for entry @ JoinRoom { room, data, .. } in &pending.join.rooms {
                if data.is_some() {
                    self.session.set_room_data(room, data.clone());
                }
                let basis = pending.basis_of(entry);
                let action = Action::Join(room);
                requested.push(RequestedAction { basis, action });
            }
        }
        let Some(mut permissions) = self.authorize(&requested).await else {
            return Vec::new();
        };
        let rooms = joins
            .iter_mut()
            .flat_map(|pending| &mut pending.join.rooms)
            .collect();
        if self
            .authorize_following(rooms, &mut permissions)
            .await
            .is_none()
        {
            return Vec::new();
        }
        // `permissions` has one entry per room, in order, so each join takes its share from the
        // front.
        let mut outdated = Vec::new();
        for (index, pending) in joins.into_iter().enumerate() {
            let permissions = permissions.drain(..pending.join.rooms.len()).collect();
            if self
                .join_authorized(pending, permissions, &rules)
                .await
                .is_err()
            {
                outdated.push(index);
            }
        }
        outdated
    }

    /// Executes a `join` whose rooms were given `permissions` under `rules`.
    async fn join_authorized(
        &mut self,
        pending: PendingJoin,
        permissions: Vec<Permission>,
        rules: &Arc<Access>,
    ) -> Result<(), UnsubscribedDuringJoin> {
        let router = self.router();
        let session = self.session;
        let basis = pending.basis();
        let PendingJoin { mut join, granted } = pending;
        let has_rejection = permissions.iter().any(Result::is_err);
        // A join's data is only retained for the callbacks that renew its lease.
        let mut kept = Vec::new();
        for (entry, permission) in join.rooms.iter_mut().zip(&permissions) {
            if let Some(data) = entry.data.take() {
                session.set_room_data(&entry.room, None);
                if matches!(permission, Ok(Some(_))) {
                    kept.push((entry.room.clone(), data));
                }
            }
        }
        // Let the handler veto each allowed room, unless a token granted it. Then record the room's
        // lease or rejection.
        let hooks = self.hooks.clone().filter(|_| granted.is_none());
        let mut leases = Vec::new();
        for (entry, mut permission) in join.rooms.iter_mut().zip(permissions) {
            if let (Some(hooks), Ok(_)) = (&hooks, &permission) {
                let Some(answer) = self.call_handler(hooks.on_join(&entry.room)).await else {
                    return Ok(());
                };
                permission = answer.and(permission);
                self.yield_if_due().await;
            }
            let on_basis = |lease: Lease| {
                if lease.basis == Basis::Membership {
                    lease
                } else {
                    lease.on(basis)
                }
            };
            // Prefer the lease from authorization, and fall back to the token's.
            match permission.map(|given| given.map(on_basis).or(granted)) {
                // The router sets the lease for conversations.
                Ok(_) if entry.is_conversation => {}
                Ok(Some(lease)) => leases.push((Leased::Room(entry.room.clone()), lease)),
                Ok(None) => {}
                Err(rejection) => entry.rejected = Some(rejection),
            }
        }
        // Add the rooms to the session, unless an `unsubscribe` arrived while we were waiting.
        let rooms: Vec<_> = join.rooms.iter().map(|entry| entry.room.clone()).collect();
        let begin = || router.begin_join(session, join, basis == Basis::ChannelClaim);
        let joining = session
            .unless_unsubscribed(&rooms, begin)
            .ok_or(UnsubscribedDuringJoin)?;
        if has_rejection {
            router.counters().not_allowed.inc();
        }
        let Some(mut joining) = joining else {
            return Ok(());
        };
        // Attach the data and leases to the new subscriptions, then join the rooms one at a time.
        for (room, data) in kept.into_iter().filter(|(room, _)| session.is_in(room)) {
            session.set_room_data(&room, Some(data));
        }
        for (room, lease) in leases {
            self.context.permissions.set_lease(session, &room, lease);
        }
        self.recheck_if_changed(rules).await;
        while router.join_next(&mut joining) {
            self.add_estimate(work::ROOM_US);
            self.yield_if_due().await;
        }
        Ok(())
    }

    async fn presence(&mut self, id: &str, users: Vec<UserId>, subscribe: Option<bool>) {
        let rules = self.rules();
        let actions: Vec<_> = users.iter().map(Action::UserPresence).collect();
        let Some(leases) = self.authorize_all(id, &actions).await else {
            return;
        };
        let keys = users.iter().map(StreamKey::from).collect();
        if self.watch(id, keys, leases, subscribe) {
            self.query_presence(Query::online(self.session, id, users));
        }
        self.recheck_if_changed(&rules).await;
    }

    /// Like [`Self::presence`], for a room's members. It requires a membership, which the room's
    /// owner checks.
    async fn members_presence(&mut self, id: &str, room: RoomName, subscribe: Option<bool>) {
        let router = self.router();
        let session = self.session;
        let rules = self.rules();
        if subscribe == Some(false) {
            // This cannot fail for an empty list.
            _ = self.watch_members(&room, &[]);
        }
        // Fetch the members from the room's owner, and leave out those that the rules hide.
        let (done, members) = oneshot::channel();
        let done = move |members| _ = done.send(members);
        self.run_workflow(conversations::members_for_presence(
            &**session,
            room.clone(),
            done,
        ));
        let Some(members) = self.wait_unless_revoked(members).await else {
            return;
        };
        let mut users = match members.unwrap_or_else(|_| Err(membership_unknown())) {
            Ok(users) => users,
            Err(rejection) => return session.fail(id, rejection),
        };
        {
            let claims = session.claims();
            let subject = Subject::new(session.user(), claims.as_deref());
            users.retain(|user| !rules.hides_user(&subject, user));
        }
        if subscribe == Some(true) {
            // The subscription must end with the membership, but the owner may learn of a new
            // membership before this node does. Wait until we know of it too, or we would not
            // notice when it ends.
            let deadline = router.now() + MEMBERSHIP_WAIT;
            while session.member_status(&room).grant().is_none() {
                if router.now() >= deadline {
                    return session.fail(id, membership_unknown());
                }
                if self
                    .wait_unless_revoked(tokio::time::sleep(TICK))
                    .await
                    .is_none()
                {
                    return;
                }
            }
            if let Err(rejection) = self.watch_members(&room, &users) {
                return session.fail(id, rejection);
            }
            // If a membership ended in the meantime, there was no subscription to revoke yet.
            self.context
                .permissions
                .review_watched_members(session, &room);
        }
        self.query_presence(Query::online(session, id, users));
        self.recheck_if_changed(&rules).await;
    }

    /// Replaces the set of users whose presence the session watches through `room`. On failure, the
    /// set is left empty.
    fn watch_members(&self, room: &RoomName, users: &[UserId]) -> Result<(), Rejection> {
        let router = self.router();
        let session = self.session;
        let (fits, former) = session.change_subscriptions(|all| {
            (all.set_watched_members(room, users), all.former_members())
        });
        router.watch(session, &former, false)?;
        if !fits {
            let message = format!("at most {WATCHED_MEMBERS_MAX} members in all watched rooms");
            return Err(Rejection::new(ErrorCode::NotAllowed, message));
        }
        // An explicit subscription keeps its own lease, so it outlives the membership.
        let mut new: Vec<_> = users.iter().map(StreamKey::from).collect();
        session.subscriptions(|all| new.retain(|key| !all.is_watching(key)));
        if new.is_empty() {
            return Ok(());
        }
        session.charge(work::subscribe_cost(new.len()));
        router
            .watch(session, &new, true)
            .inspect_err(|_| _ = self.watch_members(room, &[]))?;
        for key in new {
            let lease = Lease::new(Basis::Membership, None);
            self.context
                .permissions
                .set_lease(session, &Leased::Presence(key), lease);
        }
        Ok(())
    }

    async fn room_presence(
        &mut self,
        id: &str,
        room: RoomName,
        after: Option<UserId>,
        subscribe: Option<bool>,
    ) {
        let rules = self.rules();
        let is_subscriber = self.session.is_in(&room);
        let status = self.session.member_status(&room);
        let action = Action::RoomPresence {
            room: &room,
            is_subscriber,
        };
        let Some(leases) = self.authorize_all(id, &[action]).await else {
            return;
        };
        if self.watch(id, vec![StreamKey::Room(room.clone())], leases, subscribe) {
            self.query_presence(Query::users(self.session, id, room.clone(), after));
        }
        // The permission may depend on being in the room. If the session lost the room or the
        // membership during the check, there was no subscription to revoke yet, so recheck now.
        if is_subscriber && !self.session.is_in(&room)
            || status != self.session.member_status(&room)
        {
            self.context.permissions.after_leaving(self.session, &room);
        }
        self.recheck_if_changed(&rules).await;
    }

    async fn clients(&mut self, id: &str, stream: StreamKey, with_entries: bool) {
        let action = match &stream {
            StreamKey::Inbox(user) => Action::UserPresence(user),
            StreamKey::Room(room) => Action::RoomPresence {
                room,
                is_subscriber: self.session.is_in(room),
            },
        };
        if self.authorize_all(id, &[action]).await.is_some() {
            self.query_presence(Query::clients(self.session, id, stream, with_entries));
        }
    }

    /// Subscribes to or unsubscribes from presence changes as `subscribe` specifies, and sets the
    /// lease for each watched key. Returns `false` if the request was rejected.
    fn watch(
        &self,
        id: &str,
        keys: Vec<StreamKey>,
        leases: Vec<Option<Lease>>,
        subscribe: Option<bool>,
    ) -> bool {
        let router = self.router();
        let session = self.session;
        // A user who is watched through a room stays watched, regardless of the explicit
        // subscription.
        let (members, others): (Vec<_>, Vec<_>) = session.subscriptions(|all| {
            keys.iter()
                .cloned()
                .partition(|key| all.is_watched_member(key))
        });
        if subscribe.is_some() {
            session.charge(work::subscribe_cost(others.len()));
        }
        let watched = subscribe.map_or(Ok(()), |requested| {
            router.watch(session, &others, requested)
        });
        for (key, lease) in keys.into_iter().zip(leases) {
            // A key that is not watched through a room simply takes its new lease. For one that is,
            // subscribing makes the subscription explicit, and unsubscribing makes it depend on the
            // membership again.
            let lease = match subscribe.filter(|_| watched.is_ok()) {
                _ if !members.contains(&key) => lease,
                Some(true) => Some(lease.unwrap_or_default()),
                Some(false) => Some(Lease::new(Basis::Membership, None)),
                None => None,
            };
            if let Some(lease) = lease {
                self.context
                    .permissions
                    .set_lease(session, &Leased::Presence(key), lease);
            }
        }
        if !members.is_empty() {
            // Such a user's last shared room may have gone away before the new lease was set.
            let former = session.subscriptions(Subscriptions::former_members);
            _ = router.watch(session, &former, false);
        }
        watched
            .map_err(|rejection| session.fail(id, rejection))
            .is_ok()
    }

    /// Sends a message that the handler rewrote. The application may broadcast even if its clients
    /// may not.
    fn send_rewritten(&self, mut send: SendRequest<'_>) {
        if let Err(reason) = send.prepare() {
            return self
                .session
                .fail_send(&send, Rejection::new(ErrorCode::BadRequest, reason));
        }
        send.notify &= check_qos(&send.to, send.qos, true).is_ok();
        self.router().send(self.session, &send);
    }

    /// Lists the user's conversations, once the user's CPU budget allows it.
    async fn rooms(&mut self, id: &str, selection: RoomSelection, has_tags: bool) {
        // With an archive, the limit only starts passivations, and holds at twice its value.
        let active_max = if self.router().config.has_archive() {
            self.context.config.room.per_user_max.saturating_mul(2)
        } else {
            usize::MAX
        };
        let orders = self.router().room_orders();
        let wait = conversations::book_rooms(&**self.session, &selection, active_max, orders);
        if wait >= PAUSE_MIN {
            self.router().counters().reads_paused.inc();
            let turn = tokio::time::sleep(wait);
            if self.wait_unless_revoked(turn).await.is_none() {
                return;
            }
        }
        self.run_workflow(conversations::rooms(
            self.session,
            id,
            selection,
            has_tags,
            active_max,
            orders,
        ));
    }

    /// Reads a page of history from a room or from the user's own inbox, which needs no permission.
    async fn history(&mut self, id: &str, room: Option<RoomName>, page: Page) {
        let action = room.as_ref().map(|room| Action::History {
            room,
            is_subscriber: self.session.is_in(room),
        });
        // The room's owner needs the grant to hide messages sent before the membership began. The
        // membership may change during the check, so read the grant beforehand too.
        let before = room
            .as_ref()
            .and_then(|room| self.session.member_status(room).grant());
        let Some(leases) = self.authorize_all(id, action.as_slice()).await else {
            return;
        };
        let is_via_membership = |room: &&RoomName| {
            leases
                .iter()
                .flatten()
                .any(|lease| lease.basis == Basis::Membership)
                || self.session.has_joined_as_member(room)
        };
        let as_member = room.as_ref().filter(is_via_membership);
        let grant = as_member.and_then(|room| self.session.member_status(room).grant().or(before));
        if as_member.is_some() && grant.is_none() {
            // Without the grant, the owner would return the entire history.
            let message = "the user's membership is changing";
            return self
                .session
                .fail(id, Rejection::new(ErrorCode::Unreachable, message));
        }
        self.router().history(self.session, id, room, page, grant);
    }
}
