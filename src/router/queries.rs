//! Questions for the owner of a user or room, which may be this node: presence, sessions and history.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Instant;

use tokio::sync::oneshot;

use super::anonymous::check_exists;
use super::member_updates::no_member;
use super::pages::{Span, check_member, index_names, read_page};
use super::session::Session;
use super::state::Router;
use super::state::origin::{Origin, Waiter};
use super::state::replies::ReplyTo;
use super::state::shard::Shard;
use crate::error::Outcome;
use crate::id::{NodeId, RoomName, StreamKey, UserId};
use crate::limits::work;
use crate::link::{Answer, MemberCheck, MemberGrant, PageReader, Question, Request};
use crate::partition::Context;
use crate::protocol::RequestId;
use crate::protocol::api::route::ROOM_USERS_MAX;
use crate::protocol::api::user::{InboxReport, UserReport, UserSession};
use crate::protocol::presence::Clients;
use crate::protocol::room::PAGE_BYTES;
use crate::protocol::{PAGE_MESSAGES_MAX, Page, Reply};
use crate::store::Resume;
use crate::util::lock::locked;

/// A client's presence request, shared by the questions to all owners. The last one drops it and so answers the client.
#[derive(Debug)]
struct Gather {
    session: Arc<Session>,
    id: Box<str>,
    /// Number of users in the request.
    users: usize,
    online: Mutex<Vec<(UserId, bool)>>,
}

impl Drop for Gather {
    fn drop(&mut self) {
        let (id, known) = (&self.id, locked(&self.online));
        if known.len() == self.users {
            let (id, online) = (RequestId::new(id), known.clone());
            self.session.send_reply(Reply::Presence { id, online });
        } else {
            (self.session).unanswered(id, "a user's node did not answer");
        }
    }
}

impl Router {
    /// Answers a client's question who of `users` is online. The answer goes to the client's outbox, now or later.
    pub fn presence(&self, session: &Arc<Session>, id: &str, users: Vec<UserId>) {
        let gather = Arc::new(Gather {
            session: Arc::clone(session),
            id: Box::from(id),
            users: users.len(),
            online: Mutex::default(),
        });
        let mut by_owner: BTreeMap<NodeId, Vec<UserId>> = BTreeMap::new();
        let topology = self.topology.load();
        for user in users {
            let part = by_owner.entry(topology.owner(user.as_str()));
            part.or_default().push(user);
        }
        for (owner, users) in by_owner {
            let (gather, question) = (Arc::clone(&gather), Question::Online(users.clone()));
            let origin = Origin::callback(move |_, answer| {
                if let Answer::Online(online) = answer {
                    locked(&gather.online).extend(users.into_iter().zip(online));
                }
            });
            self.ask(&owner, question, origin, self.deadline());
        }
    }

    /// Answers a client's question about the users in a room. The answer goes to the client's outbox, now or later.
    pub fn room_presence(
        &self,
        session: &Arc<Session>,
        id: &str,
        room: RoomName,
        after: Option<UserId>,
    ) {
        let owner = self.topology.load().owner(room.as_str());
        let question = Question::Roster {
            room: room.clone(),
            after,
            max: ROOM_USERS_MAX,
        };
        let (session, id) = (Arc::clone(session), Box::<str>::from(id));
        let estimate = work::of_roster(ROOM_USERS_MAX as usize);
        let estimate = self.user_work.begin_page(&session, estimate);
        let user_work = self.user_work.clone();
        let origin = Origin::callback(move |_, answer| {
            let mut cost = 0;
            if let Answer::Roster(page) = answer {
                let (id, users) = (RequestId::new(id), page.users.len());
                let reply = Reply::RoomPresence { id, room, page };
                cost = work::of_roster(users) + work::of_message(reply.size());
                session.push_paced(reply.into());
            } else {
                session.unanswered(&id, "the room's node did not answer");
            }
            user_work.end_page(&session, estimate, cost);
        });
        self.ask(&owner, question, origin, self.deadline());
    }

    /// Answers a client's question for stored messages of a room or of its user's inbox, now or later.
    pub fn history(&self, session: &Arc<Session>, id: &str, room: Option<RoomName>, page: Page) {
        self.history_by(session, id, room, page, None);
    }

    /// Like [`Self::history`]. If the right to ask rests on a membership, `grant` names it, and the owner checks it.
    pub fn history_by(
        &self,
        session: &Arc<Session>,
        id: &str,
        room: Option<RoomName>,
        page: Page,
        grant: Option<MemberGrant>,
    ) {
        let key = room.map_or_else(|| session.inbox.clone(), StreamKey::Room);
        if let Err(refusal) = check_exists(&key) {
            return session.fail(id, refusal);
        }
        let owner = self.topology.load().owner(key.as_str());
        let reader = Some(PageReader {
            user: session.user().clone(),
            grant,
        });
        let question = Question::page(key.clone(), page, reader);
        let (session, id) = (Arc::clone(session), Box::<str>::from(id));
        // After a position the owner sends a whole page, whatever the limit is.
        let messages = if page.is_latest {
            page.limit
        } else {
            PAGE_MESSAGES_MAX
        };
        let mut estimate = work::of_stored(messages as usize, PAGE_BYTES);
        if page.is_latest && self.archive.is_some() {
            estimate = estimate.max(work::ARCHIVE);
        }
        let estimate = self.user_work.begin_page(&session, estimate);
        let user_work = self.user_work.clone();
        let origin = Origin::callback(move |outcome, answer| {
            let mut cost = 0;
            if let Some(page) = answer.page(page) {
                let least = match &answer {
                    Answer::History(history) => work::of_history(history),
                    _ => work::ARCHIVE,
                };
                let (id, messages) = (RequestId::new(id), page.messages.len());
                let reply = Reply::History {
                    id,
                    stream: key,
                    page,
                };
                // The reply repeats the room's name for each message, and may be much larger than the messages.
                cost = least.max(work::of_stored(messages, reply.size()));
                session.push_paced(reply.into());
            } else if let (Answer::Membership(check), StreamKey::Room(room)) = (&answer, &key) {
                match **check {
                    MemberCheck::Removed => session.fail(&id, no_member(room)),
                    _ => session.unanswered(&id, "the membership has just changed"),
                }
            } else if outcome == Outcome::Done {
                cost = work::ARCHIVE;
                session.unanswered(&id, "the archive did not answer");
            } else {
                session.unanswered(&id, "the node that owns the messages did not answer");
            }
            user_work.end_page(&session, estimate, cost);
        });
        self.ask(&owner, question, origin, self.deadline());
    }

    /// Asks an owner, which may be this node. The caller must not hold a shard's lock.
    pub(super) fn ask(
        &self,
        owner: &NodeId,
        question: Question,
        origin: Origin,
        deadline: Instant,
    ) {
        let reply_to = match origin {
            _ if *owner != self.me => {
                return self.request(owner, Request::Ask(question), origin, deadline);
            }
            Origin::ReplyTo(reply_to) => reply_to,
            Origin::Callback(callback) => ReplyTo::Callback(callback),
            _ => self
                .later(|router, outcome, answer| router.settle_with(origin, outcome, answer, None)),
        };
        self.answer_to(question, reply_to);
        self.run_jobs();
    }

    /// Answers a question. One about stored data waits until the replicas have confirmed that this node is still the owner.
    /// [`Self::run_jobs`] has to follow.
    pub(super) fn answer_to(&self, question: Question, reply_to: ReplyTo) {
        let key = match &question {
            Question::History { key, .. } => key.clone(),
            Question::Membership { room, .. } => StreamKey::Room(room.clone()),
            Question::IndexNames { user, .. } => user.into(),
            _ => return self.answer_now(question, reply_to),
        };
        let confirmed = self.later(|router, outcome, _| match outcome {
            Outcome::Done => router.answer_now(question, reply_to),
            _ => reply_to.answer(outcome, Answer::None),
        });
        self.with_shard(&key, |shard, ctx, _| {
            shard.streams.confirm(ctx, &key, Waiter::ReplyTo(confirmed));
        });
    }

    /// Answers a question at once, unless it needs the archive.
    fn answer_now(&self, question: Question, reply_to: ReplyTo) {
        match question {
            Question::History {
                key,
                at,
                latest: count @ 1..,
                reads_archive: true,
                reader,
            } if self.archive.is_some() => {
                self.begin_archive_page(&key, (at, count), reader.as_deref(), reply_to);
            }
            _ => {
                let (outcome, answer) = self.answer(question);
                reply_to.answer(outcome, answer);
            }
        }
    }

    /// Asks the owner of a user or room for a task, which awaits the outcome and the answer.
    pub(crate) fn ask_and_wait(
        &self,
        name: &str,
        question: Question,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let owner = self.topology.load().owner(name);
        self.ask_node_and_wait(&owner, question, deadline)
    }

    /// Like [`Self::ask_and_wait`], for a certain node, which may be this one.
    pub(crate) fn ask_node_and_wait(
        &self,
        node: &NodeId,
        question: Question,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        self.ask(
            node,
            question,
            Origin::ReplyTo(ReplyTo::Task(reply_to)),
            deadline,
        );
        answer
    }

    /// Passes a client's command to the [`CommandSink`](super::CommandSink) of another node. `done` gets the outcome.
    pub(crate) fn send_command(
        &self,
        node: &NodeId,
        key: [u8; 16],
        command: &[u8],
        done: impl FnOnce(Outcome) + Send + 'static,
    ) {
        let origin = Origin::callback(move |outcome, _| done(outcome));
        self.request(
            node,
            Request::Command(key, command.into()),
            origin,
            self.deadline(),
        );
    }

    /// Queues a request to another node, also while there is no connection. The origin gets the outcome.
    pub(super) fn request(
        &self,
        node: &NodeId,
        request: Request,
        origin: Origin,
        deadline: Instant,
    ) {
        let refused = match self.topology.load().link(node) {
            None => Some(origin),
            Some(link) => link.push(request, Some(origin), deadline).err().flatten(),
        };
        self.settle(refused, Outcome::Unreachable, None);
    }

    /// Sends a request to another node and waits for the answer. Without an answer from the node, the outcome is `Unreachable` or `Unknown`.
    pub(crate) fn request_and_wait(
        &self,
        node: &NodeId,
        request: Request,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        let origin = Origin::ReplyTo(ReplyTo::Task(reply_to));
        self.request(node, request, origin, deadline);
        answer
    }

    /// Answers a question about users or a room, if this node may serve them.
    fn answer(&self, question: Question) -> (Outcome, Answer) {
        let answer = match question {
            Question::Online(users) => {
                let online = users.iter().map(|user| {
                    let inbox = StreamKey::from(user);
                    self.with_shard(&inbox, |shard, ctx, _| {
                        (ctx.may_serve(&inbox)).then(|| shard.directory.is_online(&inbox))
                    })
                });
                online.collect::<Option<_>>().map(Answer::Online)
            }
            Question::Node => Some(Answer::Node(Box::new(self.node_report()))),
            Question::Rooms { pattern, part } => Some(Answer::Rooms(
                self.room_list(pattern.as_ref(), part as usize),
            )),
            Question::Sessions(user) => self.known_user(&user).map(Answer::Sessions),
            Question::Clients { key, bytes_max } => {
                self.known_clients(&key, bytes_max).map(Answer::Clients)
            }
            Question::Roster { room, after, max } => {
                let key = StreamKey::Room(room.clone());
                let max = usize::try_from(max.min(ROOM_USERS_MAX)).unwrap_or(usize::MAX);
                let page = self.with_shard(&key, |shard, ctx, _| {
                    (ctx.may_serve(&key)).then(|| shard.rosters.page(&room, after.as_ref(), max))
                });
                page.map(Answer::Roster)
            }
            Question::History {
                key,
                at,
                latest,
                reader,
                ..
            } => {
                let span = match latest as usize {
                    0 => Span::After(at.map_or(Resume::Unknown, Resume::After)),
                    count => Span::Latest { before: at, count },
                };
                return self.read(&key, |shard, ctx| {
                    read_page(shard, ctx, &key, span, reader.as_deref())
                });
            }
            Question::Membership {
                room,
                user,
                not_before,
            } => {
                let key = StreamKey::Room(room.clone());
                return self.read(&key, |shard, ctx| {
                    check_member(shard, ctx, &room, &user, not_before)
                });
            }
            Question::IndexNames { user, after } => {
                let key = StreamKey::from(&user);
                return self.read(&key, |shard, ctx| {
                    index_names(shard, ctx, &user, after.as_ref())
                });
            }
        };
        answer.map_or((Outcome::NotOwner, Answer::None), |it| (Outcome::Done, it))
    }

    /// Answers a question with what `read` finds in the shard of a stream.
    fn read(
        &self,
        key: &StreamKey,
        read: impl FnOnce(&Shard, &Context<'_>) -> Result<Answer, Outcome>,
    ) -> (Outcome, Answer) {
        match self.with_shard(key, |shard, ctx, _| read(shard, ctx)) {
            Ok(answer) => (Outcome::Done, answer),
            Err(outcome) => (outcome, Answer::None),
        }
    }

    /// Returns the sessions of a user on this node, or the clients of a room. `None` if this node may not serve the room.
    fn known_clients(&self, key: &StreamKey, bytes_max: u32) -> Option<Clients> {
        let clients = self.with_shard(key, |shard, ctx, _| match key {
            StreamKey::Room(room) => {
                (ctx.may_serve(key)).then(|| shard.rosters.clients(room, bytes_max))
            }
            StreamKey::Inbox(_) => {
                let readers = shard.directory.readers(key).iter();
                let readers = readers.filter(|reader| reader.is_admitted);
                let sessions = readers.filter_map(|it| it.session.as_ref());
                let open = sessions.filter(|it| !it.outbox().is_closing());
                let entries: Vec<_> = open.map(|session| session.entry()).collect();
                let count = entries.len() as u64;
                Some(Clients::new(count, count.min(1), entries, bytes_max))
            }
        })?;
        if bytes_max > 0 && clients.clients > clients.entries.len() as u64 {
            self.counters.client_lists_cut.add();
        }
        Some(clients)
    }

    /// Returns the sessions and the state of the inbox of a user, or `None` if this node may not serve the user.
    pub(super) fn known_user(&self, user: &UserId) -> Option<UserReport> {
        let inbox = StreamKey::from(user);
        self.with_shard(&inbox, |shard, ctx, _| {
            if !ctx.may_serve(&inbox) {
                return None;
            }
            let open = self.open_sessions(shard, &inbox).into_iter();
            let open = open.map(|it| UserSession {
                node: it.node.clone(),
                session: it.session,
                since_ms: it.since_ms,
            });
            let mut sessions: Vec<_> = open.collect();
            sessions.sort();
            let served = shard.streams.served(ctx, &inbox);
            let inbox = served
                .filter(|served| served.copy.last_dropped(&inbox) > 0 || served.stream.is_some());
            let inbox = inbox.map(|served| InboxReport {
                position: served.position(served.committed),
                acked: served.stream.map_or(served.committed, |it| it.read),
                waiting: (served.stream).map_or(0, |it| it.waiting().messages as u64),
            });
            Some(UserReport { sessions, inbox })
        })
    }
}
