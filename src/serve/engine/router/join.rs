//! Tracks a `join` in progress, collecting the per-room outcomes into a single reply.
//!
//! One `join` can name many rooms, which may live in different shards and complete in any order:
//!
//! 1. `Joining::new` creates the shared state, with one empty outcome per room. Rooms that were
//!    already rejected have their outcome from the start.
//! 2. The router takes the rooms one at a time, and passes each to its shard with a `JoinTicket`.
//! 3. The shard *settles* the ticket, which records the room's outcome. Only the first outcome for
//!    a room counts.
//! 4. The ticket that records the last missing outcome sends the reply.
//!
//! # Terms
//!
//! - A *ticket* here is a `JoinTicket`. It is unrelated to the tickets in redirect URLs.
//! - A *token join* joins the rooms listed in the connection's token.
//! - A *follower* here is a session that asked to see other clients join and leave the room.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::vec;

use ringpost_base::util::lock::locked;
use ringpost_chat::{Position, StreamHistory};
use ringpost_common::error::{CloseCode, ErrorCode, Outcome, Rejection};
use ringpost_common::id::RoomName;
use ringpost_messaging::delivery;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::api::sessions::Subscription;
use ringpost_protocol::client::JoinedRoom;
use ringpost_protocol::client::presence::{ClientChanges, JoinPresence};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Join, JoinRoom, Reply, Shared, StoredMessage, Subscribed};
use tokio::sync::oneshot;

use super::command_reply::CommandReply;
use super::session::Session;

/// The remaining rooms of a `join`. See [`Router::join_next`](super::Router::join_next).
#[derive(Debug)]
pub struct Joining {
    request: Arc<JoinRequest>,
    rooms: vec::IntoIter<(usize, JoinRoom)>,
}

impl Joining {
    /// Starts a `join`. Each room must already be in the session's subscriptions or marked as
    /// rejected.
    pub(super) fn new(
        session: Arc<Session>,
        joins: Vec<JoinRoom>,
        answer: JoinReplyTo,
        deadline: Duration,
    ) -> Self {
        let rooms = joins.iter().map(|join| join.room.clone()).collect();
        let by_room = joins
            .iter()
            .map(|join| join.rejected.clone().map(Err))
            .collect();
        let joins = joins.into_iter().enumerate();
        let joins: Vec<_> = joins.filter(|(_, join)| join.rejected.is_none()).collect();
        let request = JoinRequest {
            session,
            rooms,
            deadline,
            outcomes: Mutex::new(Outcomes {
                by_room,
                remaining: joins.len(),
                answer: Some(answer),
                missed: Vec::new(),
                own_joins: Vec::new(),
            }),
        };
        // If every room was rejected, the reply is already complete.
        request.reply_if_done(&mut locked(&request.outcomes));
        Self {
            request: Arc::new(request),
            rooms: joins.into_iter(),
        }
    }

    /// Returns the next room, along with a ticket for reporting its outcome.
    pub(super) fn next_room(&mut self) -> Option<(JoinRoom, JoinTicket)> {
        let (index, join) = self.rooms.next()?;
        let ticket = JoinTicket {
            request: Arc::clone(&self.request),
            index,
            earlier: Vec::new(),
        };
        Some((join, ticket))
    }
}

/// The state of a `join`, shared by its rooms' tickets.
#[derive(Debug)]
struct JoinRequest {
    session: Arc<Session>,
    rooms: Vec<RoomName>,
    deadline: Duration,
    outcomes: Mutex<Outcomes>,
}

impl JoinRequest {
    /// Sends the reply if every room has an outcome.
    fn reply_if_done(&self, outcomes: &mut Outcomes) {
        let Some(answer) = outcomes.answer.take_if(|_| outcomes.remaining == 0) else {
            return;
        };
        if answer.is_token_join() {
            self.fail_lost_rooms(outcomes);
        }
        self.respond(answer, outcomes);
        for (index, own_join) in std::mem::take(&mut outcomes.own_joins) {
            if matches!(outcomes.by_room[index], Some(Ok(_))) {
                self.session
                    .push_paced(Event::Clients(Shared::new(own_join)).into());
            }
        }
    }

    /// Reports a retryable error for each room that the session lost while other rooms were still
    /// pending. The client has no subscription yet, so it would not act on a separate notification.
    fn fail_lost_rooms(&self, outcomes: &mut Outcomes) {
        for (room, outcome) in self.rooms.iter().zip(&mut outcomes.by_room) {
            if matches!(outcome, Some(Ok(_))) && !self.session.is_in(room) {
                let message = "the session was removed from the room during the join";
                *outcome = Some(Err(Rejection::new(ErrorCode::Unreachable, message)));
            }
        }
    }

    fn respond(&self, answer: JoinReplyTo, outcomes: &mut Outcomes) {
        let mut done = outcomes.by_room.iter().flatten();
        // Only a client's own `join` needs the reply built below. The other arms return early.
        let (id, single, expires_at, token_data) = match answer {
            JoinReplyTo::Client {
                id,
                single,
                expires_at,
                token_data,
                ..
            } => (id.into(), single, expires_at, token_data),
            JoinReplyTo::Program(answer) => {
                let failed = done.find_map(|outcome| outcome.as_ref().err());
                // The application may have stopped waiting.
                let _ = answer.send(failed.map_or(Ok(()), |rejection| Err(rejection.code)));
                return;
            }
            JoinReplyTo::Backend { terms, answer } => {
                let outcome = done.next();
                let Some(&Ok(start)) = outcome else {
                    // This join may have taken the place of a conversation's automatic join.
                    let status = self.session.member_status(&terms.room);
                    if self.session.needs().needs_subscriptions && status.grant().is_some() {
                        self.notify_member(outcome);
                    }
                    return answer.fail(Outcome::Unreachable);
                };
                let subscribed = Box::new(Subscribed {
                    terms,
                    start,
                    is_conversation: false,
                });
                self.session.push(Event::Subscribed(subscribed));
                return;
            }
            JoinReplyTo::Member => return self.notify_member(done.next()),
        };
        // Pair each room with its outcome. A request for a single room gets just that room's
        // result, while a list gets one entry per room.
        let rooms = self.rooms.iter().cloned().zip(done.cloned());
        let rooms: Vec<_> = rooms
            .map(|(room, outcome)| JoinedRoom { room, outcome })
            .collect();
        let only = rooms
            .first()
            .filter(|_| single)
            .map(|joined| joined.outcome.clone());
        let missed = std::mem::take(&mut outcomes.missed);
        let is_page = !missed.is_empty();
        let reply = match only {
            Some(Err(rejection)) => {
                return self
                    .session
                    .fail_join(&rooms[0].room, Reply::Failed { id, rejection });
            }
            Some(Ok(start)) => Reply::Joined { id, start },
            None => Reply::JoinedAll {
                id,
                rooms,
                expires_at,
                token_data,
                missed,
            },
        };
        // A reply that carries missed messages is paced like any other page, so its size does not
        // count toward the outbox's limit on replies.
        if is_page {
            self.session.push_paced(reply.into());
        } else {
            self.session.send_reply(reply);
        }
    }

    /// Notifies the client of a new conversation.
    ///
    /// On a timeout the session is closed, because only a new session would retry the join. Any
    /// other failure means that the session has left or rejoined the room.
    fn notify_member(&self, outcome: Option<&Joined>) {
        match outcome {
            Some(&Ok(start)) => {
                let terms = Arc::new(Subscription {
                    room: self.rooms[0].clone(),
                    since: None,
                    expires_at: None,
                    data: None,
                    presence: JoinPresence::default(),
                    is_recoverable: true,
                    is_positioned: true,
                });
                let subscribed = Subscribed {
                    terms,
                    start,
                    is_conversation: true,
                };
                self.session.push(Event::Subscribed(Box::new(subscribed)));
            }
            Some(Err(rejection)) if rejection.code == ErrorCode::Unreachable => {
                let reason = "a conversation cannot be joined now";
                self.session.outbox().finish(CloseCode::TryLater, reason);
            }
            _ => {}
        }
    }
}

/// The outcomes collected so far for a `join`.
#[derive(Debug)]
struct Outcomes {
    by_room: Vec<Option<Joined>>,
    /// Number of rooms without an outcome. Cached to avoid quadratic work for a join of 1,000
    /// rooms.
    remaining: usize,
    /// `None` once the reply has been sent.
    answer: Option<JoinReplyTo>,
    /// See [`Reply::JoinedAll`].
    missed: Vec<StoredMessage>,
    /// A follower's own join events, each with its room's index. They are sent after the reply.
    own_joins: Vec<(usize, ClientChanges)>,
}

/// The recipient of a `join`'s result.
#[derive(Debug)]
pub enum JoinReplyTo {
    /// The client that sent request `id`. `single` is set if it named one room rather than a list.
    Client {
        id: Box<str>,
        single: bool,
        /// Whether the rooms come from the connection's token. If so, nothing is written to the
        /// client before this reply.
        is_token_join: bool,
        expires_at: Option<u64>,
        token_data: Option<Arc<str>>,
    },
    /// The embedding application, which joins one room at a time.
    Program(oneshot::Sender<Result<(), ErrorCode>>),
    /// A backend that subscribed the session to one room. The client receives an event.
    Backend {
        terms: Arc<Subscription>,
        answer: Arc<CommandReply>,
    },
    /// The node joined a room because the user is a member. The client receives an event.
    Member,
}

impl JoinReplyTo {
    /// Splits a client's `join` into its rooms and its reply target.
    pub(super) fn for_client(join: Join<'_>, is_token_join: bool) -> (Vec<JoinRoom>, Self) {
        let answer = Self::Client {
            id: Box::from(&*join.id),
            single: join.single,
            is_token_join,
            expires_at: join.expires_at,
            token_data: join.token_data,
        };
        (join.rooms, answer)
    }

    fn is_token_join(&self) -> bool {
        matches!(
            self,
            Self::Client {
                is_token_join: true,
                ..
            }
        )
    }
}

type Joined = Result<Start, Rejection>;

/// A handle for reporting one room's outcome. Dropping it unsettled reports `unknown`.
#[derive(Debug)]
pub struct JoinTicket {
    request: Arc<JoinRequest>,
    index: usize,
    /// Earlier pending joins for the same session and room, oldest first. They all share one
    /// outcome, which is due by the oldest one's deadline.
    earlier: Vec<Self>,
}

impl delivery::JoinTicket for JoinTicket {
    fn take_over(&mut self, mut earlier: Self) {
        self.earlier = std::mem::take(&mut earlier.earlier);
        self.earlier.push(earlier);
    }

    fn fail_if_late(&self, now: Duration, is_hopeless: bool) -> bool {
        // A room that already has an outcome stays joined. It is only waiting for the request's
        // other rooms.
        let is_expired =
            is_hopeless || self.earlier.first().unwrap_or(self).request.deadline <= now;
        let late = is_expired && locked(&self.request.outcomes).by_room[self.index].is_none();
        if late {
            // Leave before notifying the client, which may rejoin immediately.
            self.request.session.leave(&self.request.rooms[self.index]);
            self.settle(Err(ErrorCode::Unreachable.into()));
        }
        late
    }

    fn reject(self, rejection: Rejection) {
        self.settle(Err(rejection));
    }

    fn is_token_join(&self) -> bool {
        self.earlier.iter().any(Self::is_token_join)
            || locked(&self.request.outcomes)
                .answer
                .as_ref()
                .is_some_and(JoinReplyTo::is_token_join)
    }

    fn add_missed(&self, page: &StreamHistory) -> bool {
        let mut outcomes = locked(&self.request.outcomes);
        // The reply has one list of missed messages, so it can only carry them for a client's list
        // of exactly one room, and only if no earlier join shares this outcome.
        let is_list = matches!(
            outcomes.answer,
            Some(JoinReplyTo::Client { single: false, .. })
        );
        let fits = is_list && self.request.rooms.len() == 1 && self.earlier.is_empty();
        if fits {
            let epoch = page.upto.epoch;
            let stored = |(offset, message)| StoredMessage {
                position: Position { epoch, offset },
                message,
            };
            outcomes.missed = page.messages.iter().cloned().map(stored).collect();
        }
        fits
    }

    fn try_complete(&self, outcome: Option<Start>) -> bool {
        if let Some(joined) = outcome {
            self.settle(Ok(joined));
        }
        locked(&self.request.outcomes).remaining == 0
            && self
                .earlier
                .iter()
                .all(|earlier| earlier.try_complete(None))
    }
}

impl JoinTicket {
    pub(super) fn session(&self) -> &Arc<Session> {
        &self.request.session
    }

    /// Queues a follower's own join event, to be sent after the reply if the join succeeds.
    pub(super) fn send_after_reply(&self, own_join: ClientChanges) {
        locked(&self.request.outcomes)
            .own_joins
            .push((self.index, own_join));
    }

    /// Records this room's outcome unless it already has one, and does the same for the earlier
    /// joins. Sends the reply if this was the last room.
    fn settle(&self, outcome: Joined) {
        self.earlier
            .iter()
            .for_each(|earlier| earlier.settle(outcome.clone()));
        let mut outcomes = locked(&self.request.outcomes);
        if outcomes.by_room[self.index].is_none() {
            outcomes.by_room[self.index] = Some(outcome);
            outcomes.remaining -= 1;
            self.request.reply_if_done(&mut outcomes);
        }
    }
}

impl Drop for JoinTicket {
    fn drop(&mut self) {
        self.settle(Err(ErrorCode::Unknown.into()));
    }
}
