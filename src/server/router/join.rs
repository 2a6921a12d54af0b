//! A `join` in progress, which collects the outcomes of its rooms for one answer.

use std::sync::{Arc, Mutex};
use std::time::Duration;
use std::vec;

use ringpost_base::error::{CloseCode, ErrorCode, Outcome, Rejection};
use ringpost_base::id::RoomName;
use ringpost_base::util::lock::locked;
use ringpost_chat::{Position, StreamHistory};
use ringpost_messaging::delivery;
use ringpost_messaging::subsystem::SessionHandle as _;
use ringpost_protocol::api::sessions::Subscription;
use ringpost_protocol::client::JoinedRoom;
use ringpost_protocol::client::presence::{ClientChanges, JoinPresence};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Join, JoinRoom, Reply, Shared, StoredMessage, Subscribed};
use tokio::sync::oneshot;

use super::order_answer::OrderAnswer;
use super::session::Session;

/// The rooms of a `join` that are still to be joined. See [`Router::join_next`](super::Router::join_next).
#[derive(Debug)]
pub struct Joining {
    request: Arc<JoinRequest>,
    rooms: vec::IntoIter<(usize, JoinRoom)>,
}

impl Joining {
    /// Begins the `join` of rooms that the session has entered, or that are refused.
    pub(super) fn new(
        session: Arc<Session>,
        joins: Vec<JoinRoom>,
        answer: JoinAnswer,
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
                left: joins.len(),
                answer: Some(answer),
                missed: Vec::new(),
                own_joins: Vec::new(),
            }),
        };
        // All rooms may be refused.
        request.answer_if_done(&mut locked(&request.outcomes));
        Self {
            request: Arc::new(request),
            rooms: joins.into_iter(),
        }
    }

    /// Takes the next room, with the ticket for its outcome.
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

/// A `join`, shared by the tickets of its rooms.
#[derive(Debug)]
struct JoinRequest {
    session: Arc<Session>,
    rooms: Vec<RoomName>,
    deadline: Duration,
    outcomes: Mutex<Outcomes>,
}

impl JoinRequest {
    /// Sends the answer once all rooms have an outcome.
    fn answer_if_done(&self, outcomes: &mut Outcomes) {
        let Some(answer) = outcomes.answer.take_if(|_| outcomes.left == 0) else {
            return;
        };
        if answer.is_claimed() {
            self.fail_lost_rooms(outcomes);
        }
        self.answer(answer, outcomes);
        for (index, own_join) in std::mem::take(&mut outcomes.own_joins) {
            if matches!(outcomes.by_room[index], Some(Ok(_))) {
                self.session
                    .push_paced(Event::Clients(Shared::new(own_join)).into());
            }
        }
    }

    /// Gives a temporary error to the rooms that the session has lost while others had no outcome. The client has no
    /// subscription yet that the news of the loss could end.
    fn fail_lost_rooms(&self, outcomes: &mut Outcomes) {
        for (room, outcome) in self.rooms.iter().zip(&mut outcomes.by_room) {
            if matches!(outcome, Some(Ok(_))) && !self.session.is_in(room) {
                let message = "the session was removed from the room meanwhile";
                *outcome = Some(Err(Rejection::new(ErrorCode::Unreachable, message)));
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
                let _ = answer.send(failed.map_or(Ok(()), |rejection| Err(rejection.code)));
                return;
            }
            JoinAnswer::Backend { terms, answer } => {
                let outcome = done.next();
                let Some(&Ok(start)) = outcome else {
                    // This join may have stood in for that of a conversation.
                    let status = self.session.member_status(&terms.room);
                    if self.session.needs().needs_subscriptions && status.grant().is_some() {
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
            Some(Err(rejection)) if rejection.code == ErrorCode::Unreachable => {
                let reason = "a conversation cannot be joined now";
                self.session.outbox().finish(CloseCode::TryLater, reason);
            }
            _ => {}
        }
    }
}

/// The outcomes of a request's rooms so far.
#[derive(Debug)]
struct Outcomes {
    by_room: Vec<Option<Joined>>,
    /// Number of rooms without an outcome. Stored, because counting 1,000 rooms 1,000 times would be slow.
    left: usize,
    /// `None` once the answer is sent.
    answer: Option<JoinAnswer>,
    /// See [`Reply::JoinedAll`].
    missed: Vec<StoredMessage>,
    /// What a follower is told of itself after the answer, each with the index of its room.
    own_joins: Vec<(usize, ClientChanges)>,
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
    /// Splits a client's `join` into its rooms and its answer.
    pub(super) fn for_client(join: Join<'_>, is_claimed: bool) -> (Vec<JoinRoom>, Self) {
        let answer = Self::Client {
            id: Box::from(&*join.id),
            single: join.single,
            is_claimed,
            expires_at: join.expires_at,
            token_data: join.token_data,
        };
        (join.rooms, answer)
    }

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

type Joined = Result<Start, Rejection>;

/// A single room of a `join`. If a ticket is dropped before it is settled, the outcome is `unknown`.
#[derive(Debug)]
pub struct JoinTicket {
    request: Arc<JoinRequest>,
    index: usize,
    /// Earlier joins of the session and room, the oldest first. All get one outcome, at the latest when the time of the
    /// first one is over.
    earlier: Vec<Self>,
}

impl delivery::JoinTicket for JoinTicket {
    fn take_over(&mut self, mut earlier: Self) {
        self.earlier = std::mem::take(&mut earlier.earlier);
        self.earlier.push(earlier);
    }

    fn give_up(&self, now: Duration, is_hopeless: bool) -> bool {
        // A room that has its outcome only waits for the others of its request, and stays.
        let is_over = is_hopeless || self.earlier.first().unwrap_or(self).request.deadline <= now;
        let late = is_over && locked(&self.request.outcomes).by_room[self.index].is_none();
        if late {
            // Before the client is told, because it may join again at once.
            self.request.session.leave(&self.request.rooms[self.index]);
            self.settle(Err(ErrorCode::Unreachable.into()));
        }
        late
    }

    fn reject(self, rejection: Rejection) {
        self.settle(Err(rejection));
    }

    fn is_claimed(&self) -> bool {
        self.earlier.iter().any(Self::is_claimed)
            || locked(&self.request.outcomes)
                .answer
                .as_ref()
                .is_some_and(JoinAnswer::is_claimed)
    }

    fn add_missed(&self, page: &StreamHistory) -> bool {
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

    fn let_in(&self, outcome: Option<Start>) -> bool {
        if let Some(joined) = outcome {
            self.settle(Ok(joined));
        }
        locked(&self.request.outcomes).left == 0
            && self.earlier.iter().all(|earlier| earlier.let_in(None))
    }
}

impl JoinTicket {
    pub(super) fn session(&self) -> &Arc<Session> {
        &self.request.session
    }

    /// Lets a follower hear of its own join after the answer, if it gets into the room.
    pub(super) fn tell_after_answer(&self, own_join: ClientChanges) {
        locked(&self.request.outcomes)
            .own_joins
            .push((self.index, own_join));
    }

    fn settle(&self, outcome: Joined) {
        self.earlier
            .iter()
            .for_each(|earlier| earlier.settle(outcome.clone()));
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
