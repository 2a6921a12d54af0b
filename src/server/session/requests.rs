//! Carries out a client's requests. Each kind of request has one function here, which checks its rights first.

use std::borrow::Cow;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt as _;
use futures_util::future::BoxFuture;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{RoomName, StreamKey, UserId};
use ringpost_base::util::hidden::Hidden;
use ringpost_chat::{Position, SendCondition};
use ringpost_messaging::auth::access::{Access, Action, Basis, Lease, Leased, Question, Subject};
use ringpost_messaging::conversations::requests as conversations;
use ringpost_messaging::limits::user_work::PAUSE_MIN;
use ringpost_messaging::limits::work;
use ringpost_messaging::presence::Query;
use ringpost_messaging::subsystem::{SessionHandle as _, Subscriptions, WATCHED_MEMBERS_MAX};
use ringpost_protocol::client::check_qos;
use ringpost_protocol::client::conversation::RoomSelection;
use ringpost_protocol::client::{
    Call, Input, Join, JoinRoom, Page, RawMessage, Receipt, Recipient, Reply, Request, SendKind,
    SendRequest,
};
use tokio::sync::oneshot;

use super::authorization::{Denial, Permission, WantedAction, membership_unknown};
use super::context::QUESTIONS_OF_USER_MAX;
use super::hooks::Decision;
use super::state::{ClientSession, PendingJoin};
use super::tokens::apply_options;
use crate::router::{MemberStatus, TICK};

/// The rest of a request that may have to wait, for the backend, the handler or its next turn. It is boxed, so that an
/// idle session reserves no memory for it.
type Waiting<'s> = BoxFuture<'s, ()>;

/// Maximum number of times that a `join` is authorized; see [`ClientSession::join`]. After that it fails temporarily.
const JOIN_TRIES_MAX: usize = 3;
/// For this long after its `welcome`, a session's messages wait for the owners of their rooms to confirm the membership. A client that
/// has moved repeats its messages at once, and some owners may be failing over just then. Later such a message fails at once, so
/// that a room which is unavailable for long does not hold up the session's other requests.
const MEMBERSHIP_WAIT: Duration = Duration::from_secs(5);

/// A backend has unsubscribed the session from a room of a `join` while that was authorized. Nothing was joined or answered.
struct UnsubscribedMeanwhile;

impl ClientSession<'_> {
    /// Begins to handle what was read from the client. This may pause the session.
    pub fn begin_read(&mut self) {
        self.read_clock();
        self.usage.turn_resumed_at = self.usage.now;
        self.pause_if_over_budget();
    }

    /// Passes on the messages and the acknowledgement of this read.
    pub fn end_read(&mut self) {
        self.flush();
        if let Some(position) = self.ack.take() {
            self.router().ack(self.session, position);
        }
        self.pause_after_shedding();
    }

    /// Handles one input. If that may take time, returns a future that does it. The caller must
    /// finish the future before the next input, and should write to the client meanwhile.
    #[must_use]
    pub fn handle<'s>(&'s mut self, input: Input<'s>) -> Option<Waiting<'s>> {
        match input {
            Input::Request(request) if self.admit(&request) => {
                return self.carry_out(request);
            }
            Input::Raw(message) if self.admit_raw(message.payload().len()) => {
                return Some(self.pass_raw(message).boxed());
            }
            // These are over the rate, or refused because of overload, and have their answers. After a refused part of a streamed
            // text the router must refuse the next parts, too, or the text would have a hole.
            Input::Request(Request::Send(send)) if send.meta.kind.is_part_of_text() => {
                self.flush();
                self.router()
                    .note_over_rate(self.session.user(), Some(self.session), &send);
            }
            Input::Request(_) | Input::Raw(_) => {}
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

    /// Carries out a request that is within the limits. The result is like that of [`Self::handle`].
    pub(super) fn carry_out<'s>(&'s mut self, request: Request<'s>) -> Option<Waiting<'s>> {
        let is_join = matches!(request, Request::Join(_) | Request::JoinWithToken { .. });
        if !self.joins.is_empty() && !is_join {
            return Some(self.carry_out_after_joins(request));
        }
        if !matches!(request, Request::Send(_)) {
            // Requests are carried out in order.
            self.flush();
        }
        if let Some(used_for) = self.missing_slot(&request) {
            return Some(self.carry_out_in_slot(request, used_for));
        }
        let waiting = match request {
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
            Request::Clients { id, stream, lists } => {
                async move { self.clients(&id, stream, lists).await }.boxed()
            }
            Request::History { id, room, page } => {
                async move { self.history(&id, room, page).await }.boxed()
            }
            Request::Rooms { id, selection } => {
                async move { self.rooms(&id, selection).await }.boxed()
            }
            Request::Members { id, room, query } => {
                self.call_conversations(conversations::members(self.session, &id, room, query));
                return None;
            }
            Request::Read { id, room, position } => {
                self.call_conversations(conversations::mark_read(
                    self.session,
                    &id,
                    room,
                    position,
                ));
                return None;
            }
            Request::Call(call) => self.answer_call(call).boxed(),
            Request::Auth { id, token } => {
                async move { self.renew_token(&id, &token).await }.boxed()
            }
        };
        Some(waiting)
    }

    /// Sends a message with the others of this read, unless the backend or the handler has to see it first.
    fn send<'s>(&'s mut self, mut send: SendRequest<'s>) -> Option<Waiting<'s>> {
        if send.meta.kind == SendKind::Prefs {
            // Any member may have settings, which the owner checks. Nobody else sees them, so nobody has to approve them.
            self.router()
                .enqueue(self.session, &send, &mut self.batches);
            return None;
        }
        let action = match &send.to {
            Recipient::Stream(StreamKey::Inbox(user)) => Action::SendToUser(user),
            Recipient::Stream(StreamKey::Room(room)) => Action::SendToRoom {
                room,
                // A subscription that rests on a membership adds nothing to the rights of that.
                is_subscriber: self.session.has_own_right(room),
            },
            Recipient::Everyone => Action::SendToEveryone,
        };
        let mut needs_right = true;
        if let (Some(StreamKey::Inbox(user)), SendKind::Cancel { author, .. }) =
            (send.to.key(), &send.meta.kind)
        {
            // An inbox is private: others may stop only what they have written themselves.
            let me = self.session.user();
            needs_right = user != me;
            if needs_right && author.as_ref().is_some_and(|author| author != me) {
                self.router().counters().not_allowed.inc();
                let message = "in an inbox only its user and the sender may cancel a message";
                self.session
                    .fail_send(&send, Rejection::new(ErrorCode::NotAllowed, message));
                return None;
            }
        }
        let mut denial = None;
        match needs_right.then(|| self.check_send(action)) {
            Some(Ok(condition)) => send.meta.condition = condition,
            Some(Err(why)) => denial = Some(why),
            None => {}
        }
        if denial.is_some() && self.awaits_membership(&send) {
            self.flush();
            return Some(self.send_when_known(send));
        }
        let moderation = self.moderation_question(&send);
        if denial.is_none() && moderation.is_none() && self.hooks.is_none() {
            self.router()
                .enqueue(self.session, &send, &mut self.batches);
            return None;
        }
        self.flush();
        Some(self.send_if_approved(send, denial, moderation).boxed())
    }

    /// Returns whether a new session has yet to hear if its user is a member of the room of a message.
    fn awaits_membership(&self, send: &SendRequest<'_>) -> bool {
        let is_new = self
            .usage
            .opened_at
            .is_some_and(|at| self.usage.now < at + MEMBERSHIP_WAIT);
        is_new
            && matches!(send.to.key(), Some(StreamKey::Room(room))
                if self.session.member_status(room) == MemberStatus::Unknown)
    }

    /// Sends a message once the membership is known, or [`MEMBERSHIP_WAIT`] is over.
    fn send_when_known<'s>(&'s mut self, send: SendRequest<'s>) -> Waiting<'s> {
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
            if let Some(waiting) = self.send(send) {
                waiting.await;
            }
        })
    }

    /// Sends a message that the backend or the handler has to see first, or answers with its `denial`.
    async fn send_if_approved(
        &mut self,
        mut send: SendRequest<'_>,
        denial: Option<Denial>,
        moderation: Option<Question>,
    ) {
        let (router, session) = (self.router(), self.session);
        match self.decide(&mut send, denial, moderation).await {
            None => {}
            Some(Decision::Pass) => router.enqueue(session, &send, &mut self.batches),
            Some(Decision::Rewrite { body, .. }) if self.is_too_large(&body) => {
                session.fail_send(&send, ErrorCode::TooLarge);
            }
            Some(Decision::Rewrite { to, body }) => {
                if to != send.to {
                    // The handler needs no right.
                    send.meta.condition = SendCondition::Always;
                }
                let body = String::from(body).into();
                self.send_rewritten(SendRequest { to, body, ..send });
            }
            Some(Decision::Reject(rejection)) => session.fail_send(&send, rejection),
            Some(Decision::Taken) => session.send_receipt(&send.id, Receipt::Sent),
        }
    }

    /// Asks the backend about the right and the text, and then the handler. Returns `None` if the session has been closed
    /// meanwhile.
    async fn decide(
        &mut self,
        send: &mut SendRequest<'_>,
        denial: Option<Denial>,
        moderation: Option<Question>,
    ) -> Option<Decision> {
        if let Some(denial) = denial
            && let Err(rejection) = self.resolve_denial(denial).await?
        {
            return Some(Decision::Reject(rejection));
        }
        if let Some(question) = moderation
            && let Err(rejection) = self.moderate(send, &question).await?
        {
            return Some(Decision::Reject(rejection));
        }
        match self.hooks.clone() {
            Some(hooks) => self.call_handler(hooks.on_send(send)).await,
            None => Some(Decision::Pass),
        }
    }

    fn call_conversations(&self, call: ringpost_messaging::conversations::Call) {
        self.router()
            .call_conversations(call, Some(self.session.cpu()));
    }

    fn query_presence(&self, query: Query) {
        self.router()
            .query_presence(query, Some(self.session.cpu()));
    }

    /// Remembers an acknowledgement until the end of this read.
    fn acknowledge(&mut self, position: Option<Position>) {
        let Some(at) = position else { return };
        match self.ack.replace(at) {
            // Acks may arrive out of order; the highest position counts.
            Some(before) if before.epoch == at.epoch => self.ack = Some(before.max(at)),
            Some(before) => self.router().ack(self.session, before),
            None => {}
        }
    }

    /// Adds a `join` to those of this read. Some clients send one for each room, all at once. If these are collected, the backend
    /// can be asked about them in parallel.
    fn add_join(&mut self, join: PendingJoin) -> Option<Waiting<'_>> {
        self.joins.push(join);
        let rooms: usize = self
            .joins
            .iter()
            .map(|pending| pending.join.rooms.len())
            .sum();
        let may_wait = self.context.backend.is_some() && rooms < QUESTIONS_OF_USER_MAX;
        if may_wait { None } else { self.finish_joins() }
    }

    /// Returns a future that carries out the joins of this read, if any still wait; see [`Self::handle`].
    #[must_use]
    pub fn finish_joins(&mut self) -> Option<Waiting<'_>> {
        let joins = std::mem::take(&mut self.joins);
        (!joins.is_empty()).then(|| self.join(joins).boxed())
    }

    /// Carries out the collected joins and then another request, which must not overtake them.
    fn carry_out_after_joins<'s>(&'s mut self, request: Request<'s>) -> Waiting<'s> {
        Box::pin(async move {
            if let Some(joins) = self.finish_joins() {
                joins.await;
            }
            if !self.session.outbox().is_closing()
                && let Some(waiting) = self.carry_out(request)
            {
                waiting.await;
            }
        })
    }

    async fn join_with_token(&mut self, id: Cow<'_, str>, mut room: JoinRoom, token: Hidden) {
        let Some(token) = self.accept_room_token(&id, &room.room, &token).await else {
            return;
        };
        apply_options(&token.options, &mut room.presence);
        let asks_for_presence = room.presence.asks;
        let join = Join {
            expires_at: token.expires_at,
            token_data: token.options.data,
            ..Join::list(id, vec![room])
        };
        let join = PendingJoin::new(join, Some(token.lease));
        // The token allows the join, so the backend can only be asked about the room's presence. If the client does not want
        // that, there is no question that could be asked together with those of other joins.
        if !asks_for_presence {
            self.join(vec![join]).await;
        } else if let Some(joins) = self.add_join(join) {
            joins.await;
        }
    }

    /// Joins the rooms that are allowed.
    ///
    /// This guards against a race: the backend allows a join, then revokes the right and calls `unsubscribe`, and that call
    /// arrives before the backend's answer does. It would find the session in no room, and the old answer would let it in. So the
    /// session registers the rooms that it waits for, and a join that an `unsubscribe` has hit is authorized again. That call also
    /// makes the node forget the backend's cached answers.
    async fn join(&mut self, mut joins: Vec<PendingJoin>) {
        for _ in 0..JOIN_TRIES_MAX {
            let rooms = joins.iter().flat_map(|pending| &pending.join.rooms);
            self.session
                .set_awaited(rooms.map(|entry| entry.room.clone()));
            let outdated = self.try_joins(joins.clone()).await;
            self.session.set_awaited([]);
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

    /// Authorizes joins and carries them out. Returns the indexes of those that have to be authorized again.
    async fn try_joins(&mut self, mut joins: Vec<PendingJoin>) -> Vec<usize> {
        let rules = self.rules();
        let mut wanted = Vec::new();
        for pending in &joins {
            for entry @ JoinRoom { room, data, .. } in &pending.join.rooms {
                if data.is_some() {
                    self.session.set_room_data(room, data.clone());
                }
                let (basis, action) = (pending.basis_of(entry), Action::Join(room));
                wanted.push(WantedAction { basis, action });
            }
        }
        let Some(mut permissions) = self.authorize(&wanted).await else {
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

    /// Carries out a `join` whose rooms have got these permissions under the `rules`.
    async fn join_authorized(
        &mut self,
        pending: PendingJoin,
        permissions: Vec<Permission>,
        rules: &Arc<Access>,
    ) -> Result<(), UnsubscribedMeanwhile> {
        let (router, session, basis) = (self.router(), self.session, pending.basis());
        let PendingJoin { mut join, granted } = pending;
        let has_rejection = permissions.iter().any(Result::is_err);
        // The data of a join is kept only to ask the backend again when its lease is renewed.
        let mut kept = Vec::new();
        for (entry, permission) in join.rooms.iter_mut().zip(&permissions) {
            if let Some(data) = entry.data.take() {
                session.set_room_data(&entry.room, None);
                kept.extend(matches!(permission, Ok(Some(_))).then(|| (entry.room.clone(), data)));
            }
        }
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
            match permission.map(|given| given.map(on_basis).or(granted)) {
                // The router gives these their lease.
                Ok(_) if entry.is_conversation => {}
                Ok(Some(lease)) => leases.push((Leased::Room(entry.room.clone()), lease)),
                Ok(None) => {}
                Err(rejection) => entry.rejected = Some(rejection),
            }
        }
        let rooms: Vec<_> = join.rooms.iter().map(|entry| entry.room.clone()).collect();
        let begin = || router.begin_join(session, join, basis == Basis::ChannelClaim);
        let joining = session
            .unless_unsubscribed(&rooms, begin)
            .ok_or(UnsubscribedMeanwhile)?;
        router.counters().not_allowed.inc_by(has_rejection.into());
        let Some(mut joining) = joining else {
            return Ok(());
        };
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

    /// Answers like [`Self::presence`] for the members of a room. The membership is the right, which the room's owner checks.
    async fn members_presence(&mut self, id: &str, room: RoomName, subscribe: Option<bool>) {
        let (router, session, rules) = (self.router(), self.session, self.rules());
        if subscribe == Some(false) {
            // With no members this cannot fail.
            _ = self.watch_members(&room, &[]);
        }
        let (done, members) = oneshot::channel();
        let done = move |members| _ = done.send(members);
        self.call_conversations(conversations::members_for_presence(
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
            // The owner may know of a new membership before this node does, which would then miss its end.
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
            // A membership that has ended meanwhile has found no subscription to end.
            self.context
                .permissions
                .review_watched_members(session, &room);
        }
        self.query_presence(Query::online(session, id, users));
        self.recheck_if_changed(&rules).await;
    }

    /// Replaces the users whose presence the session watches as members of a room. After a refusal there are none.
    fn watch_members(&self, room: &RoomName, users: &[UserId]) -> Result<(), Rejection> {
        let (router, session) = (self.router(), self.session);
        let (fits, former) = session.change_subscriptions(|all| {
            (all.set_watched_members(room, users), all.former_members())
        });
        router.watch(session, &former, false)?;
        if !fits {
            let message = format!("at most {WATCHED_MEMBERS_MAX} members in all watched rooms");
            return Err(Rejection::new(ErrorCode::NotAllowed, message));
        }
        // A subscription that the client has made by name keeps its lease, so it outlasts the membership.
        let mut new: Vec<_> = users.iter().map(StreamKey::from).collect();
        session.subscriptions(|all| new.retain(|key| !all.is_watching(key)));
        if new.is_empty() {
            return Ok(());
        }
        session.charge(work::of_rooms(new.len()));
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
        let (is_subscriber, status) =
            (self.session.is_in(&room), self.session.member_status(&room));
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
        // The right to watch may rest on being in the room. If the session has lost the room or the membership during the
        // check, that loss found no presence subscription to end. So it is checked now.
        if is_subscriber && !self.session.is_in(&room)
            || status != self.session.member_status(&room)
        {
            self.context.permissions.after_leaving(self.session, &room);
        }
        self.recheck_if_changed(&rules).await;
    }

    async fn clients(&mut self, id: &str, stream: StreamKey, lists: bool) {
        let action = match &stream {
            StreamKey::Inbox(user) => Action::UserPresence(user),
            StreamKey::Room(room) => Action::RoomPresence {
                room,
                is_subscriber: self.session.is_in(room),
            },
        };
        if self.authorize_all(id, &[action]).await.is_some() {
            self.query_presence(Query::clients(self.session, id, stream, lists));
        }
    }

    /// Subscribes to changes of presence, or unsubscribes, if the request says so. Each key that the session follows gets
    /// its lease. Returns false if the request was refused.
    fn watch(
        &self,
        id: &str,
        keys: Vec<StreamKey>,
        leases: Vec<Option<Lease>>,
        subscribe: Option<bool>,
    ) -> bool {
        let (router, session) = (self.router(), self.session);
        // A user who is watched as a member of a room stays so, whatever becomes of the subscription by name.
        let (members, others): (Vec<_>, Vec<_>) = session.subscriptions(|all| {
            keys.iter()
                .cloned()
                .partition(|key| all.is_watched_member(key))
        });
        if subscribe.is_some() {
            session.charge(work::of_rooms(others.len()));
        }
        let watched = subscribe.map_or(Ok(()), |wanted| router.watch(session, &others, wanted));
        for (key, lease) in keys.into_iter().zip(leases) {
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
            // The last room of such a user may have gone before the new lease was there.
            let former = session.subscriptions(Subscriptions::former_members);
            _ = router.watch(session, &former, false);
        }
        watched
            .map_err(|rejection| session.fail(id, rejection))
            .is_ok()
    }

    /// Sends a message that the program's handler has changed. The program may send to everyone, even if its clients may not.
    fn send_rewritten(&self, mut send: SendRequest<'_>) {
        if let Err(reason) = send.prepare() {
            return self
                .session
                .fail_send(&send, Rejection::new(ErrorCode::BadRequest, reason));
        }
        send.notify &= check_qos(&send.to, send.qos, true).is_ok();
        self.router().send(self.session, &send);
    }

    /// Lists the user's conversations, once the user's CPU budget allows that.
    async fn rooms(&mut self, id: &str, selection: RoomSelection) {
        let wait = conversations::book_rooms(&**self.session, &selection);
        if wait >= PAUSE_MIN {
            self.router().counters().reads_put_off.inc();
            let turn = tokio::time::sleep(wait);
            if self.wait_unless_revoked(turn).await.is_none() {
                return;
            }
        }
        self.call_conversations(conversations::rooms(self.session, id, selection));
    }

    /// Reads a page of a room's history, or of the user's inbox. The user's own inbox needs no right.
    async fn history(&mut self, id: &str, room: Option<RoomName>, page: Page) {
        let action = room.as_ref().map(|room| Action::History {
            room,
            is_subscriber: self.session.is_in(room),
        });
        // The room's owner hides from a member what was sent before the membership began, and needs the grant for that. The
        // membership may change during the check, so the grant is also read before it.
        let before = room
            .as_ref()
            .and_then(|room| self.session.member_status(room).grant());
        let Some(leases) = self.authorize_all(id, action.as_slice()).await else {
            return;
        };
        let is_of_member = |room: &&RoomName| {
            leases
                .iter()
                .flatten()
                .any(|lease| lease.basis == Basis::Membership)
                || self.session.has_joined_as_member(room)
        };
        let as_member = room.as_ref().filter(is_of_member);
        let grant = as_member.and_then(|room| self.session.member_status(room).grant().or(before));
        if as_member.is_some() && grant.is_none() {
            // Without the grant, the owner would show the whole history.
            let message = "the user's membership is changing";
            return self
                .session
                .fail(id, Rejection::new(ErrorCode::Unreachable, message));
        }
        self.router().history(self.session, id, room, page, grant);
    }

    async fn answer_call(&mut self, call: Call<'_>) {
        let Some(result) = self.result_of(&call).await else {
            return;
        };
        let id = call.id.into();
        self.session.send_reply(match result {
            Ok(body) if self.is_too_large(&body) => {
                let message = "the result is larger than a message may be";
                let rejection = Rejection::new(ErrorCode::TooLarge, message);
                Reply::CallFailed { id, rejection }
            }
            Ok(body) => Reply::Result { id, body },
            Err(rejection) => Reply::CallFailed { id, rejection },
        });
    }

    /// Returns the handler's result for a call, or else the backend's. `None` if the session has been closed meanwhile.
    async fn result_of(&mut self, call: &Call<'_>) -> Option<Result<Box<str>, Rejection>> {
        // No rule can give a method to `public`, and the methods were written for users.
        if self.session.user().is_anonymous()
            && (self.hooks.is_some() || self.context.backend.is_some())
        {
            self.router().counters().not_allowed.inc();
            let message = "an anonymous client may not call methods";
            return Some(Err(Rejection::new(ErrorCode::NotAllowed, message)));
        }
        if let Some(hooks) = self.hooks.clone()
            && let Some(result) = self
                .call_handler(hooks.on_call(&call.method, &call.body))
                .await?
        {
            return Some(result);
        }
        let Some(backend) = &self.context.backend else {
            let message = "this server has no such method";
            return Some(Err(Rejection::new(ErrorCode::Unsupported, message)));
        };
        let question = {
            let claims = self.session.claims();
            let subject = Subject::new(self.session.user(), claims.as_deref());
            Question::call(&subject, &call.method, &call.body)
        };
        self.wait_unless_revoked(backend.call(&question)).await
    }

    async fn pass_raw(&mut self, message: RawMessage) {
        if let Some(hooks) = self.hooks.clone() {
            self.call_handler(hooks.on_raw(message)).await;
        }
    }
}
