//! A `join` in progress, which collects the outcomes of its rooms for one answer.

use std::sync::{Arc, Mutex};
use std::time::Instant;
use std::vec;

use tokio::sync::oneshot;

use super::orders::OrderAnswer;
use crate::error::{CloseCode, ErrorCode, Outcome, Refusal};
use crate::id::RoomName;
use crate::protocol::JoinedRoom;
use crate::protocol::api::sessions::Subscription;
use crate::protocol::presence::{ClientChanges, JoinPresence};
use crate::protocol::room::Start;
use crate::protocol::{Event, JoinRoom, Reply, Shared, StoredMessage, Subscribed};
use crate::router::session::Session;
use crate::store::{Position, StreamHistory};
use crate::util::lock::locked;

/// The rooms of a `join` that are still to be joined. See [`Router::join_next`](super::Router::join_next).
#[derive(Debug)]
pub struct Joining {
    pub(in crate::router) request: Arc<JoinRequest>,
    pub(in crate::router) rooms: vec::IntoIter<(usize, JoinRoom)>,
}

/// A `join`, shared by the tickets of its rooms.
#[derive(Debug)]
pub struct JoinRequest {
    pub session: Arc<Session>,
    pub rooms: Vec<RoomName>,
    pub deadline: Instant,
    pub outcomes: Mutex<Outcomes>,
}

impl JoinRequest {
    /// Sends the answer once all rooms have an outcome.
    pub fn answer_if_done(&self, outcomes: &mut Outcomes) {
        let Some(answer) = outcomes.answer.take_if(|_| outcomes.left == 0) else {
            return;
        };
        if answer.is_claimed() {
            self.fail_lost_rooms(outcomes);
        }
        self.answer(answer, outcomes);
        for (index, own_join) in std::mem::take(&mut outcomes.own_joins) {
            if matches!(outcomes.by_room[index], Some(Ok(_))) {
                (self.session).push_paced(Event::Clients(Shared::new(own_join)).into());
            }
        }
    }

    /// Gives a temporary error to the rooms that the session has lost while others had no outcome. The client has no
    /// subscription yet that the news of the loss could end.
    fn fail_lost_rooms(&self, outcomes: &mut Outcomes) {
        for (room, outcome) in self.rooms.iter().zip(&mut outcomes.by_room) {
            if matches!(outcome, Some(Ok(_))) && !self.session.is_in(room) {
                let message = "the session was removed from the room meanwhile";
                *outcome = Some(Err(Refusal::new(ErrorCode::Unreachable, message)));
            }
        }
    }

    fn answer(&self, answer: JoinAnswer, outcomes: &mut Outcomes) {
        let mut done = outcomes.by_room.iter().flatten();
        let (id, single, expires_at, token_data) = match answer {
            JoinAnswer::Client {
                id,
                single,
                expires_at,
                token_data,
                ..
            } => (id.into(), single, expires_at, token_data),
            JoinAnswer::Program(answer) => {
                let failed = done.find_map(|outcome| outcome.as_ref().err());
                // The program may have stopped waiting.
                let _ = answer.send(failed.map_or(Ok(()), |refusal| Err(refusal.code)));
                return;
            }
            JoinAnswer::Backend { terms, answer } => {
                let outcome = done.next();
                let Some(&Ok(start)) = outcome else {
                    // This join may have stood in for that of a conversation.
                    let status = self.session.member_status(&terms.room);
                    if self.session.needs_subscriptions && status.grant().is_some() {
                        self.answer_member(outcome);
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
            JoinAnswer::Member => return self.answer_member(done.next()),
        };
        let rooms = self.rooms.iter().cloned().zip(done.cloned());
        let rooms: Vec<_> = rooms
            .map(|(room, outcome)| JoinedRoom { room, outcome })
            .collect();
        let only = rooms
            .first()
            .filter(|_| single)
            .map(|it| it.outcome.clone());
        let missed = std::mem::take(&mut outcomes.missed);
        let is_page = !missed.is_empty();
        let reply = match only {
            Some(Err(refusal)) => {
                return self
                    .session
                    .fail_join(&rooms[0].room, Reply::Failed { id, refusal });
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
        if is_page {
            self.session.push_paced(reply.into());
        } else {
            self.session.send_reply(reply);
        }
    }

    /// Tells the client of a new conversation. Only its next session would join that again after a timeout. Any other failure
    /// means that the session has left the room, or has joined it anew.
    fn answer_member(&self, outcome: Option<&Joined>) {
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
            Some(Err(refusal)) if refusal.code == ErrorCode::Unreachable => {
                let reason = "a conversation cannot be joined now";
                self.session.outbox().finish(CloseCode::TryLater, reason);
            }
            _ => {}
        }
    }
}

/// The outcomes of a request's rooms so far.
#[derive(Debug)]
pub struct Outcomes {
    pub by_room: Vec<Option<Joined>>,
    /// Number of rooms without an outcome. Stored, because counting 1,000 rooms 1,000 times would be slow.
    pub left: usize,
    /// `None` once the answer is sent.
    pub answer: Option<JoinAnswer>,
    /// See [`Reply::JoinedAll`].
    pub missed: Vec<StoredMessage>,
    /// What a follower is told of itself after the answer, each with the index of its room.
    pub own_joins: Vec<(usize, ClientChanges)>,
}

/// Who gets the answer to a `join`.
#[derive(Debug)]
pub enum JoinAnswer {
    /// The client, with the id of its request. `single` if the request names one room, not a list.
    Client {
        id: Box<str>,
        single: bool,
        /// The rooms are those of the connection's token. Nothing is written to the client before this answer.
        is_claimed: bool,
        expires_at: Option<u64>,
        token_data: Option<Arc<str>>,
    },
    /// The program, which joins one room at a time.
    Program(oneshot::Sender<Result<(), ErrorCode>>),
    /// A backend, which has ordered this `join` of one room. The client gets an event.
    Backend {
        terms: Arc<Subscription>,
        answer: Arc<OrderAnswer>,
    },
    /// The client, by an event: the node joins one room of which its user is a member.
    Member,
}

impl JoinAnswer {
    fn is_claimed(&self) -> bool {
        matches!(
            self,
            Self::Client {
                is_claimed: true,
                ..
            }
        )
    }
}

type Joined = Result<Start, Refusal>;

/// A single room of a `join`. If a ticket is dropped before it is settled, the outcome is `unknown`.
#[derive(Debug)]
pub struct JoinTicket {
    pub request: Arc<JoinRequest>,
    pub index: usize,
    /// Earlier joins of the session and room, the oldest first. All get one outcome, at the latest when the time of the
    /// first one is over.
    pub earlier: Vec<Self>,
}

impl JoinTicket {
    /// Gives up the join if its deadline has passed or if it `is_hopeless`, and returns whether it has. The session leaves the room before
    /// the client is told, because the client may join again at once. A room that has its outcome only waits for the others of
    /// its request, and stays.
    pub fn give_up(&self, now: Instant, is_hopeless: bool) -> bool {
        let is_over = is_hopeless || self.earlier.first().unwrap_or(self).request.deadline <= now;
        let late = is_over && locked(&self.request.outcomes).by_room[self.index].is_none();
        if late {
            self.request.session.leave(&self.request.rooms[self.index]);
            self.settle(Err(ErrorCode::Unreachable.into()));
        }
        late
    }

    /// Gives the room an error as its outcome.
    pub fn refuse(self, refusal: Refusal) {
        self.settle(Err(refusal));
    }

    /// Returns whether the join of the token's rooms waits for this ticket. The outbox cannot drain until then.
    pub fn is_claimed(&self) -> bool {
        self.earlier.iter().any(Self::is_claimed)
            || (locked(&self.request.outcomes).answer.as_ref()).is_some_and(JoinAnswer::is_claimed)
    }

    /// Puts the messages of a page into the answer, if that is a client's list with only this room. Returns whether it has.
    pub fn add_missed(&self, page: &StreamHistory) -> bool {
        let mut outcomes = locked(&self.request.outcomes);
        let is_list = matches!(
            outcomes.answer,
            Some(JoinAnswer::Client { single: false, .. })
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

    /// Records the outcome of the room if there is one. Returns whether the `join` and earlier ones are answered.
    pub fn let_in(&self, outcome: Option<Start>) -> bool {
        if let Some(joined) = outcome {
            self.settle(Ok(joined));
        }
        locked(&self.request.outcomes).left == 0 && self.earlier.iter().all(|it| it.let_in(None))
    }

    fn settle(&self, outcome: Joined) {
        (self.earlier.iter()).for_each(|earlier| earlier.settle(outcome.clone()));
        let mut outcomes = locked(&self.request.outcomes);
        if outcomes.by_room[self.index].is_none() {
            outcomes.by_room[self.index] = Some(outcome);
            outcomes.left -= 1;
            self.request.answer_if_done(&mut outcomes);
        }
    }
}

impl Drop for JoinTicket {
    fn drop(&mut self) {
        self.settle(Err(ErrorCode::Unknown.into()));
    }
}
