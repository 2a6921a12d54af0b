//! The requests of clients about conversations. Each counts as a page that the session waits for, which bounds their
//! number. Its answer goes to the client's outbox, now or later.

use std::sync::Arc;
use std::time::Duration;

use crate::auth::access::{Action, Decision, Subject};
use crate::error::{ErrorCode, Outcome, Refusal};
use crate::id::{RoomName, StreamKey};
use crate::limits::work;
use crate::link::conversations::{Step, StepAnswer};
use crate::protocol::conversation::{MembersQuery, RoomsQuery};
use crate::protocol::room::PAGE_BYTES;
use crate::protocol::{Receipt, Reply, RequestId};
use crate::router::{Router, Session};
use crate::store::Position;

impl Router {
    /// Books the work of [`Self::rooms`], which asks the owners of all the user's rooms. Returns the time until its turn.
    /// A session books nothing else meanwhile, so the number of the user's sessions bounds that time.
    pub(crate) fn book_rooms(&self, session: &Session) -> Duration {
        let cost = work::of_conversations(session.count_attached());
        let wait = self.user_work.book(session, cost, Duration::MAX);
        wait.unwrap_or_default()
    }

    /// Answers a client's question for the rooms of its user.
    pub fn rooms(&self, session: &Arc<Session>, id: &str, query: RoomsQuery) {
        let (session, id) = (Arc::clone(session), RequestId::new(id));
        let estimate = work::of_conversations(session.count_attached())
            .saturating_add(work::of_stored(query.limit as usize, PAGE_BYTES));
        let estimate = self.user_work.begin_page(&session, estimate);
        let (user, asker) = (session.user().clone(), Arc::clone(&session));
        let shows_last = move |router: &Self, room: &RoomName| {
            let history = Action::History {
                room,
                is_subscriber: true,
            };
            router
                .closed(&asker, &[Action::Join(room), history])
                .is_none()
        };
        self.find_conversations(user, query, shows_last, move |router, listed| {
            let mut cost = 0;
            match listed {
                Ok(listed) => {
                    let (mut page, rooms) = (listed.page, listed.asked);
                    for it in &mut page.rooms {
                        it.start = session.member_start(&it.room);
                    }
                    cost = work::of_conversations(rooms + page.rooms.len())
                        .saturating_add(work::of_stored(page.rooms.len(), page.size()));
                    session.push_paced(Reply::Rooms { id, page }.into());
                }
                Err(refusal) => session.fail(&id, refusal),
            }
            router.user_work.end_page(&session, estimate, cost);
        });
        self.run_jobs();
    }

    /// Answers a client's question for the members of a room, if its user is one of them.
    pub fn members(&self, session: &Arc<Session>, id: &str, room: RoomName, query: MembersQuery) {
        let presence = Action::RoomPresence {
            room: &room,
            is_subscriber: true,
        };
        if let Some(refusal) = self.closed(session, &[Action::Join(&room), presence]) {
            self.counters.not_allowed.add();
            return session.fail(id, refusal);
        }
        let (session, id) = (Arc::clone(session), RequestId::new(id));
        let estimate = work::of_stored(query.limit as usize, 0);
        let estimate = self.user_work.begin_page(&session, estimate);
        let asker = Some(session.user().clone());
        self.find_members(room.clone(), asker, query, move |router, page| {
            let mut cost = 0;
            match page {
                Ok(page) => {
                    cost = work::of_stored(page.members.len(), page.size());
                    session.push_paced(Reply::Members { id, room, page }.into());
                }
                Err(refusal) => session.fail(&id, refusal),
            }
            router.user_work.end_page(&session, estimate, cost);
        });
        self.run_jobs();
    }

    /// Moves the read position of a session's user in a room, and sends the receipt when that is committed.
    pub fn mark_read(
        &self,
        session: &Arc<Session>,
        id: &str,
        room: RoomName,
        position: Option<Position>,
    ) {
        if let Some(refusal) = self.closed(session, &[Action::Join(&room)]) {
            self.counters.not_allowed.add();
            return session.fail(id, refusal);
        }
        let (session, id) = (Arc::clone(session), RequestId::new(id));
        let user = session.user().clone();
        session.await_page();
        let stream = StreamKey::Room(room.clone());
        let step = Step::Read {
            room,
            user,
            position,
        };
        self.begin_step(step, self.round_deadline(), move |router, result| {
            match result {
                Ok(StepAnswer::Count(copies)) => {
                    router.show_acknowledged(&session, &stream, position);
                    let (copies, duplicate) = (u8::try_from(copies).unwrap_or(u8::MAX), false);
                    session.send_receipt(&id, Receipt::Accepted { copies, duplicate });
                }
                Ok(StepAnswer::NotMember) => session.fail(&id, router.not_a_member()),
                Ok(StepAnswer::UnknownPosition) => {
                    let message = "the room has no such position";
                    session.fail(&id, Refusal::new(ErrorCode::BadRequest, message));
                }
                Err(Outcome::Unknown) => session.fail(&id, ErrorCode::Unknown),
                _ => session.unanswered(
                    &id,
                    "the room's node, or enough nodes for its copies, did not answer",
                ),
            }
            session.end_page();
        });
        self.run_jobs();
    }

    /// Returns the refusal of the first of these actions that a rule gives to `nobody`.
    fn closed(&self, session: &Session, actions: &[Action<'_>]) -> Option<Refusal> {
        let (access, claims) = (self.config.access.load(), session.claims());
        let subject = Subject::new(session.user(), claims.as_deref());
        let mut decisions = actions.iter().map(|it| access.decide(&subject, *it));
        let decision = decisions.find(Decision::is_for_nobody)?;
        Some(Refusal::new(ErrorCode::NotAllowed, decision.to_string()))
    }
}
