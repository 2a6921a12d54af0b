//! Listeners of a room catch up: they fetch the messages that they have missed, page by page.
//!
//! A page that a client has asked for with `since` is a *replay*, and counts for its user. Other pages are needed because
//! of what others send. They count against one budget of the node, which each tick refills. The rooms of a session take
//! turns, and so do the sessions that wait for the node's budget.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::vec;

use super::config::PACED_BYTES;
use super::memberships::MemberStatus;
use super::pages::{Span, check_member, read_page};
use super::room_turns::RoomTurns;
use super::session::{Recovery, Session};
use super::state::Router;
use super::state::catch_ups::TICK_WORK;
use super::state::join::JoinTicket;
use super::state::origin::{Origin, SentFetch};
use super::state::shard::{LocalRooms, Shard};
use crate::error::ErrorCode;
use crate::error::Refusal;
use crate::id::{RoomName, SessionId, Shown, StreamKey};
use crate::limits::work;
use crate::link::{Answer, MemberCheck, PageReader, Question, Request};
use crate::partition::Context;
use crate::protocol::room::{PAGE_BYTES, Start};
use crate::protocol::{Event, Outgoing, Shared, StoredMessages};
use crate::store::{Position, StreamHistory};
use crate::subscriptions::rooms::{Fetch, JOINING_PAGES_MAX, PAGES_MAX, Purpose, Room};
use crate::util::lock::locked;
use crate::util::span;

/// The work that is charged for a fetch until its page has arrived. Most pages are nearly empty.
const FETCH_WORK: u32 = 4 * work::PAGE;
/// A user's debt of work up to which a `join` fetches its first pages at once, because it has a deadline.
const JOINING_DEBT_MAX: Duration = Duration::from_secs(1);

impl Router {
    /// Lets listeners in and fetches missed messages, as far as possible: for all listeners, or only for `one`. Returns
    /// whether a listener has to wait for a page.
    pub(super) fn settle_room(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        room: &RoomName,
        one: Option<SessionId>,
    ) -> bool {
        let key = StreamKey::Room(room.clone());
        let (mut progress, waits) = (true, Cell::new(false));
        // Listeners can join only after this node has subscribed to the room.
        while let (true, Some(live)) = (progress, shard.directory.live_position(&key)) {
            progress = false;
            let Some(known) = shard.rooms.by_name.get(room) else {
                return false;
            };
            // One listener after the other, so that each page is charged before the next one is allowed.
            for id in one.map_or_else(|| known.waiting().collect(), |id| vec![id]) {
                let is_claimed = is_claimed(shard, room, id);
                let has_room = |session: &Arc<Session>, purpose| {
                    let may = if purpose == Purpose::Check {
                        true
                    } else if is_claimed && purpose == Purpose::Join {
                        self.may_fetch_first_page(session)
                    } else {
                        self.may_fetch(session, room, purpose)
                    };
                    waits.set(waits.get() || !may);
                    may
                };
                let known = shard.rooms.by_name.get_mut(room);
                let fetches =
                    known.map(|it| it.advance((live, Some(id)), has_room, JoinTicket::let_in));
                for fetch in fetches.into_iter().flatten() {
                    progress |= self.fetch(shard, ctx, room, fetch);
                }
            }
        }
        shard.rooms.settled(room);
        waits.get()
    }

    /// Fetches messages that a listener has missed. Returns whether they have arrived already.
    fn fetch(&self, shard: &mut Shard, ctx: &Context<'_>, room: &RoomName, fetch: Fetch) -> bool {
        let key = StreamKey::Room(room.clone());
        let known = shard.rooms.by_name.get(room);
        let Some(session) = known.and_then(|it| it.listener(fetch.session)).cloned() else {
            return false;
        };
        let user = session.user().clone();
        let not_before = known
            .and_then(|it| it.not_before(fetch.session))
            .unwrap_or_default();
        let reader = PageReader {
            user: user.clone(),
            grant: known.and_then(|it| it.grant(fetch.session)),
        };
        let Some(owner) = ctx.owner_elsewhere(ctx.partition(&key)) else {
            let answer = if fetch.purpose == Purpose::Check {
                check_member(shard, ctx, room, &user, not_before)
            } else {
                read_page(shard, ctx, &key, Span::After(fetch.from), Some(&reader))
            };
            return self.take_answer(
                shard,
                ctx,
                (&session, room),
                &fetch,
                answer.unwrap_or_default(),
            );
        };
        let question = if fetch.purpose == Purpose::Check {
            let room = room.clone();
            Question::Membership {
                room,
                user,
                not_before,
            }
        } else {
            Question::History {
                key: key.clone(),
                at: fetch.from.position(),
                latest: 0,
                reads_archive: false,
                reader: Some(Box::new(reader)),
            }
        };
        let estimate = self.begin_fetch(&session, &fetch);
        let origin = Origin::Fetch(Box::new(SentFetch {
            room: room.clone(),
            session: Arc::clone(&session),
            fetch,
            estimate,
        }));
        if (self.push_to(&owner.id, Request::Ask(question), Some(origin))).is_err() {
            self.end_fetch(&session, &fetch, estimate);
            self.take_answer(shard, ctx, (&session, room), &fetch, Answer::None);
        }
        false
    }

    /// Handles the answer of another node to a fetch. The caller holds no shard's lock.
    pub(super) fn fetch_answered(&self, sent: SentFetch, mut answer: Answer) {
        let SentFetch {
            room,
            session,
            fetch,
            estimate,
        } = sent;
        self.end_fetch(&session, &fetch, estimate);
        // Many pages may be under way. Those that find the outbox full are fetched again.
        let key = StreamKey::Room(room.clone());
        let can_wait = || !is_claimed(&self.shard(&key), &room, fetch.session);
        if let Answer::History(unused) = &answer
            && session.is_lagging()
            && can_wait()
        {
            self.charge_page(&session, &fetch, work::of_history(unused), false);
            answer = Answer::None;
        }
        let has_page = matches!(answer, Answer::History(_));
        self.with_shard(&key, |shard, ctx, _| {
            // A failed fetch is repeated on the next tick.
            if self.take_answer(shard, ctx, (&session, &room), &fetch, answer) {
                self.settle_room(shard, ctx, &room, Some(fetch.session));
            }
        });
        if has_page {
            // The estimate is free again: for this session's other rooms, and for other sessions.
            self.resume_catch_ups(&session);
            self.resume_waiting_sessions(2);
        }
    }

    /// Handles the owner's answer to a fetch, which is [`Answer::None`] after a failure. Returns whether the listener can go on.
    fn take_answer(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (session, room): (&Arc<Session>, &RoomName),
        fetch: &Fetch,
        answer: Answer,
    ) -> bool {
        match (fetch.purpose, answer) {
            (Purpose::Check, Answer::Membership(check)) => {
                self.take_check(shard, ctx, (session, room), fetch, Some(*check))
            }
            (Purpose::Check, _) => self.take_check(shard, ctx, (session, room), fetch, None),
            // The membership has changed, and the delivery that says so has not arrived yet.
            (_, Answer::Membership(check)) => {
                if shard
                    .rooms
                    .by_name
                    .get(room)
                    .is_some_and(|it| it.awaits(fetch))
                {
                    let meanwhile =
                        (*check == MemberCheck::Removed).then_some(MemberStatus::Changing);
                    self.doubt(shard, room, fetch.session, meanwhile);
                }
                true
            }
            (_, Answer::History(page)) => {
                self.take_page(shard, room, (session, fetch), Some(*page))
            }
            _ => self.take_page(shard, room, (session, fetch), None),
        }
    }

    /// Handles the answer to a fetch; `page` is `None` if the fetch has failed. Returns whether there is a page.
    fn take_page(
        &self,
        shard: &mut Shard,
        room: &RoomName,
        (waiting, fetch): (&Session, &Fetch),
        page: Option<StreamHistory>,
    ) -> bool {
        let key = StreamKey::Room(room.clone());
        let is_there = page.is_some();
        let live = shard.directory.live_position(&key);
        let known = shard.rooms.by_name.get_mut(room);
        let cost = page.as_ref().map_or(0, work::of_history);
        let is_recovery =
            fetch.purpose == Purpose::Join && waiting.recovery == Recovery::AllOrNothing;
        let page = page.map(|page| {
            if is_recovery && !page.recovered {
                page.skipped(fetch.live)
            } else {
                page
            }
        });
        // Such a client expects what it has missed in the answer.
        let is_in_answer = Cell::new(false);
        let let_in = |ticket: &JoinTicket, outcome: Option<Start>| {
            if let (true, Some(page), Some(_)) = (is_recovery, &page, outcome) {
                is_in_answer.set(ticket.add_missed(page));
            }
            ticket.let_in(outcome)
        };
        let taken = known.and_then(|it| it.fetched(fetch, page.as_ref(), live, let_in));
        self.charge_page(waiting, fetch, cost, taken.is_some());
        let (Some((session, gap)), Some(page)) = (taken, page) else {
            return is_there;
        };
        if gap {
            self.send_gap(room, [&session]);
        }
        if is_in_answer.get() {
            let bytes = page.messages.iter().map(|(_, it)| it.body_len()).sum();
            (self.counters).handed(1, page.messages.len() as u64, bytes);
            return true;
        }
        let epoch = page.upto.epoch;
        for (offset, message) in page.messages {
            if !session.is_muted(&key, message.from(), message.id()) {
                let bytes = message.body_len();
                let stored = StoredMessages::one(&key, Position { epoch, offset }, message);
                let taken = session.push_paced(Outgoing::Stored(Shared::new(stored)));
                (self.counters).handed(u64::from(taken), 1, bytes);
            }
        }
        true
    }

    /// Tells all live listeners of a room that messages may be missing.
    pub(super) fn room_has_gap(&self, rooms: &LocalRooms, key: &StreamKey) {
        let StreamKey::Room(name) = key else { return };
        let listeners = rooms.by_name.get(name).into_iter().flat_map(Room::live);
        self.send_gap(name, listeners.map(|(session, _)| session));
    }

    pub(super) fn send_gap<'a>(
        &self,
        room: &RoomName,
        listeners: impl IntoIterator<Item = &'a Arc<Session>>,
    ) {
        let message = format!("messages of the room {room} may be missing");
        let error = Outgoing::from(Event::RoomError {
            room: room.clone(),
            refusal: Refusal::new(ErrorCode::Unknown, message),
        });
        for session in listeners {
            session.push(error.clone());
        }
        self.counters.room_gaps.add();
        if let Some(count) = locked(&self.gap_warnings).allow() {
            let partition = self.topology().view.partition(room.as_str());
            let _span = span::partition(&self.me, partition.0).entered();
            tracing::warn!(room = %Shown::new(room.as_str()), count,
                "listeners of a room may have missed messages");
        }
    }

    /// Returns whether a session may fetch the first page of a `join` now, apart from the space in its outbox.
    fn may_fetch_first_page(&self, session: &Session) -> bool {
        session.pending().1 / PAGE_BYTES < JOINING_PAGES_MAX
            && self.user_work.charge(session, 0) <= JOINING_DEBT_MAX
    }

    /// Returns whether a session may fetch a page of a room now. If not, the room waits for its turn.
    pub(super) fn may_fetch(&self, session: &Arc<Session>, room: &RoomName, why: Purpose) -> bool {
        let pages = session.pending().1 / PAGE_BYTES;
        let is_full = session.outbox().bytes() >= PACED_BYTES;
        if why == Purpose::Join {
            return !is_full && self.may_fetch_first_page(session);
        }
        let (debt, now) = (self.user_work.charge(session, 0), self.clock.since_start());
        let has_space = pages < PAGES_MAX && !is_full;
        let has_budget = locked(&self.catch_ups).spent < TICK_WORK;
        let take_turn = |turns: &mut RoomTurns| {
            let is_next = turns.rooms.insert_full(room.clone()).0 == 0 && has_space;
            let may = match why {
                Purpose::Replay => is_next && turns.may_replay(debt, now),
                _ => is_next && has_budget,
            };
            if may {
                turns.remove(room);
            }
            may
        };
        let may = session.with_turns(room, take_turn) == Some(true);
        if may {
            session.is_inbox_next.store(true, Ordering::Relaxed);
        } else if is_full {
            // If the outbox has drained meanwhile, the next tick goes on.
            session.delivery_paused.store(true, Ordering::Relaxed);
        } else if has_space {
            let mut all = locked(&self.catch_ups);
            if all.queued.insert(session.id()) {
                all.sessions.push_back(Arc::clone(session));
            }
        }
        may
    }

    /// Charges an estimate for a page of another node. Returns it for [`Self::end_fetch`].
    pub(super) fn begin_fetch(&self, session: &Session, fetch: &Fetch) -> u32 {
        if fetch.purpose == Purpose::Check {
            return 0;
        }
        if fetch.purpose != Purpose::Lag {
            return self.user_work.begin_page(session, FETCH_WORK);
        }
        session.await_page();
        locked(&self.catch_ups).spent += i64::from(FETCH_WORK);
        FETCH_WORK
    }

    /// Takes back the estimate of [`Self::begin_fetch`].
    pub(super) fn end_fetch(&self, session: &Session, fetch: &Fetch, estimate: u32) {
        if fetch.purpose == Purpose::Check {
            return;
        }
        if fetch.purpose != Purpose::Lag {
            return self.user_work.end_page(session, estimate, 0);
        }
        let mut all = locked(&self.catch_ups);
        all.spent = (all.spent - i64::from(estimate)).max(0);
        drop(all);
        session.end_page();
    }

    /// Charges a page to the user or the node. A page that the client does not get costs its user at most as much as a
    /// request for one. That leaves time for a `join` of many rooms, and still limits a user who repeats it.
    pub(super) fn charge_page(&self, session: &Session, fetch: &Fetch, cost: u32, is_taken: bool) {
        if fetch.purpose == Purpose::Lag {
            locked(&self.catch_ups).spent += i64::from(cost);
        } else {
            self.user_work
                .charge(session, if is_taken { cost } else { cost.min(work::PAGE) });
        }
    }

    /// Fetches pages for the waiting rooms of a session in turn, until one has to wait. The caller holds no shard's lock.
    pub(super) fn resume_catch_ups(&self, session: &Session) {
        let next = || session.read_turns(|turns| turns.rooms.first().cloned());
        while let Some(room) = next() {
            let waits = self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
                self.settle_room(shard, ctx, &room, Some(session.id()))
            });
            if next().as_ref() != Some(&room) {
                continue;
            }
            // A room that needs no page now gives up its turn.
            if waits || session.with_turns(&room, |it| it.remove(&room)).is_none() {
                return;
            }
        }
    }

    /// Gives at most `count` waiting sessions a turn, while the node's budget lasts. The caller holds no shard's lock.
    pub(super) fn resume_waiting_sessions(&self, count: usize) {
        let count = count.min(locked(&self.catch_ups).sessions.len());
        for _ in 0..count {
            let mut all = locked(&self.catch_ups);
            if all.spent >= TICK_WORK {
                return;
            }
            let Some(session) = all.sessions.pop_front() else {
                return;
            };
            all.queued.swap_remove(&session.id());
            drop(all);
            self.resume_catch_ups(&session);
        }
    }

    /// Refills the node's budget. The sessions that have waited longest use it first.
    pub(super) fn tick_catch_ups(&self) {
        let mut all = locked(&self.catch_ups);
        all.spent = (all.spent - TICK_WORK).max(0);
        drop(all);
        self.resume_waiting_sessions(usize::MAX);
    }
}

/// Returns whether a listener waits for the join of its token's rooms. That must not wait for space in the outbox, which drains
/// only after the answer. It adds at most one page there: that of the last room.
fn is_claimed(shard: &Shard, room: &RoomName, id: SessionId) -> bool {
    let join = shard.rooms.by_name.get(room).and_then(|it| it.join_of(id));
    join.is_some_and(JoinTicket::is_claimed)
}
