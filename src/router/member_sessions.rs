//! The sessions of members find their rooms: in the user's index when they register, and by announcements of the user's
//! owner afterwards. Both are only hints, which make the node ask the room's owner; see
//! [`crate::subscriptions::rooms::members`].

use std::sync::Arc;
use std::time::{Duration, Instant};

use super::memberships::{Gate, MemberStatus};
use super::readers::owner_of;
use super::session::Session;
use super::state::Router;
use super::state::member_listeners::MemberLimit;
use super::state::member_work::{IndexRead, MemberStep};
use super::state::origin::Origin;
use super::state::replies::ReplyTo;
use super::state::shard::Shard;
use crate::auth::access::Subject;
use crate::error::{CloseCode, ErrorCode, Outcome};
use crate::id::{RoomName, StreamKey, UserId};
use crate::limits::rate::PAUSE_MAX;
use crate::limits::work;
use crate::link::{Announcement, Answer, Question, Request};
use crate::partition::Context;
use crate::protocol::Outgoing;
use crate::store::{Rights, Version};
use crate::subscriptions::rooms::Found;
use crate::subscriptions::rooms::members::Terms;

/// Longest time for which a `welcome` or an announcement waits for the owners of rooms.
const GATE_TIME: Duration = Duration::from_secs(1);
/// Time in which a removal is expected with the messages of its room, so that the member still gets those before it.
const REMOVAL_TIME: Duration = Duration::from_millis(500);
/// Time after which an owner that has not answered is asked for the index again.
const INDEX_RETRY: Duration = Duration::from_millis(100);
/// Tolerated difference between the clocks of a session's node and of a room's owner, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// A session enters up to so many rooms on the thread that serves clients, which takes some milliseconds. It leaves more to the tick.
const ROOMS_AT_ONCE: usize = 1000;

/// Returns the version up to which a session that began at `since_ms` wants no message of a room that it finds after its
/// `welcome`. A room of its first reading of the index needs no margin, because the `welcome` has waited for it.
fn long_before(since_ms: u64) -> Version {
    Version::at_ms(since_ms.saturating_sub(CLOCKS_DIFFER_MS))
}

impl Router {
    /// Tells the open sessions of a user on all nodes that an entry of the user's index is committed: the membership in
    /// `room` has these `rights` since `version`, or has ended. This node owns the user. The caller holds no shard's lock.
    ///
    /// `done` runs without a lock, once the sessions have the change. A node or a room's owner that does not answer holds it
    /// up for about a second. Its sessions miss nothing and get nothing more for that, because they go by versions and by
    /// the room's own order.
    pub fn announce_membership(
        &self,
        user: &UserId,
        room: &RoomName,
        rights: Option<Rights>,
        version: Version,
        done: impl FnOnce() + Send + 'static,
    ) {
        let inbox = StreamKey::from(user);
        let nodes = {
            let shard = self.shard(&inbox);
            (shard.directory.is_read(&inbox)).then(|| shard.directory.guest_nodes(&inbox))
        };
        let Some(nodes) = nodes else {
            return done();
        };
        let gate = self.gate(done);
        let announcement = Announcement {
            user: user.clone(),
            room: room.clone(),
            rights,
            version,
        };
        for node in nodes {
            let request = Request::Announce(Box::new(announcement.clone()));
            let origin = Origin::Announcement(inbox.clone(), Arc::clone(&gate));
            if self.push_to(&node, request, Some(origin)).is_err() {
                self.announcement_failed(&inbox);
            }
        }
        self.announce_here(&announcement, &gate);
    }

    /// Handles the announcement of another node. The caller holds no shard's lock.
    pub(super) fn take_announcement(&self, announcement: &Announcement, reply_to: ReplyTo) {
        let gate = self.gate(|| reply_to.answer(Outcome::Done, Answer::None));
        self.announce_here(announcement, &gate);
    }

    /// Makes the sessions of a user on other nodes register again, and so read the index.
    pub(super) fn announcement_failed(&self, inbox: &StreamKey) {
        let shard = &mut **self.shard(inbox);
        let subscribers = shard.directory.subscribers_mut(inbox).iter_mut();
        let guests = subscribers.filter(|it| it.node != self.me);
        for progress in guests.filter_map(|it| it.progress.as_mut()) {
            progress.is_outdated = true;
        }
        shard.to_deliver.insert(inbox.clone());
    }

    fn announce_here(&self, announcement: &Announcement, gate: &Arc<Gate>) {
        let inbox = StreamKey::from(&announcement.user);
        let sessions: Vec<_> = {
            let shard = self.shard(&inbox);
            // Raw sessions have no position in the inbox, and no memberships.
            let readers = shard.directory.readers(&inbox).iter();
            let readers = readers.filter(|it| it.resume.is_some());
            (readers.filter_map(|it| Some((it.session.clone()?, it.since_ms)))).collect()
        };
        for (session, since_ms) in sessions {
            self.announce_to(&session, long_before(since_ms), announcement, gate);
        }
    }

    fn announce_to(
        &self,
        session: &Arc<Session>,
        not_before: Version,
        announcement: &Announcement,
        gate: &Arc<Gate>,
    ) {
        let (room, id) = (&announcement.room, session.id());
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            let known = shard.rooms.by_name.get(room);
            let is_listed = known.is_some_and(|it| it.not_before(id).is_some());
            let certain = known.and_then(|it| it.grant(id).filter(|_| !it.needs_check(id)));
            match (certain, announcement.rights) {
                (Some(grant), Some(rights)) if grant.rights == rights => {}
                (Some(grant), None) if announcement.version < grant.since => {}
                (Some(_), None) => {
                    hold(session, room, Some(gate));
                    let step = MemberStep::Recheck(Arc::downgrade(session), room.clone());
                    self.member_timers.add(self.now() + REMOVAL_TIME, step);
                }
                (None, None) if !is_listed => {}
                (_, rights) => {
                    if self.attach(shard, ctx, (session, room), not_before, Some(gate)) {
                        let meanwhile = match (session.member_status(room), rights) {
                            (MemberStatus::Member(_), Some(_)) | (MemberStatus::Unknown, _) => None,
                            (_, Some(Rights::Read)) => Some(MemberStatus::Unknown),
                            _ => Some(MemberStatus::Changing),
                        };
                        self.doubt(shard, room, id, meanwhile);
                        self.settle_room(shard, ctx, room, Some(id));
                    }
                }
            }
        });
    }

    /// Returns a gate that opens after [`GATE_TIME`] at the latest.
    fn gate(&self, pass: impl FnOnce() + Send + 'static) -> Arc<Gate> {
        self.expiring(Gate::new(pass), GATE_TIME)
    }

    /// Lets a gate open after `time` at the latest.
    fn expiring(&self, gate: Gate, time: Duration) -> Arc<Gate> {
        let gate = Arc::new(gate);
        let step = MemberStep::Expire(Arc::downgrade(&gate));
        self.member_timers.add(self.now() + time, step);
        gate
    }

    /// Lets a session that has registered read its user's index, once the lock of the user's shard is released. The
    /// `welcome`, if it has had none, waits until it listens in all these rooms.
    pub(super) fn find_rooms(
        &self,
        shard: &mut Shard,
        session: &Arc<Session>,
        welcome: Option<Outgoing>,
    ) {
        let gate = welcome.map(|welcome| {
            let session = Arc::downgrade(session);
            self.gate(move || _ = session.upgrade().map(|it| it.outbox().open(Some(welcome))))
        });
        let Some(reader) = shard.directory.reader_mut(&session.inbox, session.id()) else {
            return;
        };
        let not_before = match gate {
            Some(_) => Version::at_ms(reader.since_ms),
            None => long_before(reader.since_ms),
        };
        shard.member_steps.push(MemberStep::ReadIndex(IndexRead {
            session: Arc::clone(session),
            nonce: reader.nonce,
            not_before,
            after: None,
            rooms: Vec::new(),
            gate,
        }));
    }

    fn read_index(&self, read: IndexRead) {
        let (inbox, id) = (&read.session.inbox, read.session.id());
        let owner = self.with_shard(inbox, |shard, ctx, _| {
            let reader = shard.directory.reader_mut(inbox, id);
            (reader.is_some_and(|it| it.nonce == read.nonce)).then(|| owner_of(ctx, inbox).clone())
        });
        let Some(owner) = owner else {
            // The next registration reads the index. The `welcome` waits for that as long as it may.
            let gates = MemberStep::Release(read.gate.into_iter().collect());
            return self.member_timers.add(self.now() + GATE_TIME, gates);
        };
        let question = Question::IndexNames {
            user: read.session.user().clone(),
            after: read.after.clone(),
        };
        let origin = Origin::Index(Box::new(read));
        self.ask(&owner, question, origin, self.deadline());
    }

    /// Handles a page of a user's index. The caller holds no shard's lock.
    pub(super) fn index_answered(&self, mut read: IndexRead, answer: Answer) {
        let Answer::IndexNames(mut page) = answer else {
            let at = self.now() + INDEX_RETRY;
            return self.member_timers.add(at, MemberStep::ReadIndex(read));
        };
        read.after = page.rooms.last().cloned();
        // The room itself tells a member of each change.
        (page.rooms).retain(|room| read.session.member_status(room).grant().is_none());
        read.rooms.append(&mut page.rooms);
        if page.more {
            self.read_index(read);
        } else if read.rooms.is_empty() {
            self.enter_rooms(&read);
        } else {
            self.await_turn(read);
        }
    }

    /// Lets a session enter the rooms of the index as soon as its user's rate of work allows that. It enters all in one turn:
    /// many sessions that each entered some at a time would all be too late for their `welcome`.
    fn await_turn(&self, mut read: IndexRead) {
        let session = &read.session;
        // Such a session joins each room, too.
        let times = if session.needs_subscriptions { 2 } else { 1 };
        let Some(wait) = self.book_entering(session, work::of_rooms(times * read.rooms.len()))
        else {
            return;
        };
        if wait >= work::PAUSE_MIN {
            self.counters.reads_put_off.add();
        } else if read.rooms.len() <= ROOMS_AT_ONCE {
            return self.enter_rooms(&read);
        }
        // The time of the `welcome` is for the owners of the rooms, which are not asked before the turn.
        read.gate = (read.gate).map(|gate| self.expiring(gate.renewed(), wait + GATE_TIME));
        self.member_timers
            .add(self.now() + wait, MemberStep::Enter(read));
    }

    /// Books the work of entering rooms, and returns the time until its turn. Closes the session instead if that would come
    /// too late for a handshake.
    fn book_entering(&self, session: &Session, cost: u32) -> Option<Duration> {
        let timeout = self.config.node.limits.handshake_timeout;
        let wait_max = timeout.saturating_sub(GATE_TIME).max(PAUSE_MAX);
        let wait = self.user_work.book(session, cost, wait_max);
        if wait.is_none() {
            self.turn_away(session, MemberLimit::Work);
        }
        wait
    }

    /// Makes a session a listener in the rooms that it has found in the index, and has their owners asked.
    fn enter_rooms(&self, read: &IndexRead) {
        let (session, gate) = (&read.session, read.gate.as_ref());
        let is_new = |room: &&RoomName| session.member_status(room) == MemberStatus::NoMember;
        let new = read.rooms.iter().filter(is_new).count();
        if session.outbox().is_closing() || new > 0 && !self.admit_listeners(session, new) {
            return;
        }
        self.user_work
            .charge(session, work::of_rooms(read.rooms.len()));
        for room in &read.rooms {
            self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
                // An announcement may have brought the room meanwhile.
                let is_member = session.member_status(room).grant().is_some();
                if !is_member && self.attach(shard, ctx, (session, room), read.not_before, gate) {
                    self.doubt(shard, room, session.id(), Some(MemberStatus::Unknown));
                    self.settle_room(shard, ctx, room, Some(session.id()));
                }
            });
        }
        session.note_index_read();
    }

    /// Makes a session a listener whose user may be a member, and lets a gate wait for its next check. The caller then
    /// doubts it. Returns false if the session has ended, or is closed because the node has too many listeners.
    fn attach(
        &self,
        shard: &mut Shard,
        ctx: &Context<'_>,
        (session, room): (&Arc<Session>, &RoomName),
        not_before: Version,
        gate: Option<&Arc<Gate>>,
    ) -> bool {
        let known = shard.rooms.by_name.get(room);
        let is_first = known.is_none();
        let is_new = known.is_none_or(|it| it.not_before(session.id()).is_none());
        if is_new && !self.admit_listeners(session, 1) || !hold(session, room, gate) {
            return false;
        }
        if is_new {
            self.member_listeners.add(session);
        }
        // Not before `hold`: from then on `review_memberships` finds the room, and waits for this lock.
        let terms = Terms {
            not_before,
            is_muted: self.is_muted(session, room),
            found: if session.outbox().is_held() {
                Found::AtStart
            } else {
                Found::Later
            },
        };
        let listener = (session.id(), Arc::clone(session), session.user());
        shard.rooms.add_member(room, listener, terms);
        if is_first {
            self.open_room(shard, ctx, room);
        }
        true
    }

    /// Returns whether a new session of a member may read its user's index. If not, it is closed.
    pub(super) fn admit_member(&self, session: &Session) -> bool {
        self.admit_listeners(session, 1) && self.book_entering(session, 0).is_some()
    }

    /// Returns whether a session may listen in `more` rooms. If not, it is closed, because it would miss their messages.
    fn admit_listeners(&self, session: &Session, more: usize) -> bool {
        if session.outbox().is_closing() {
            return false;
        }
        let checked = self.member_listeners.check(session, more, &self.config);
        checked
            .map_err(|limit| self.turn_away(session, limit))
            .is_ok()
    }

    fn turn_away(&self, session: &Session, limit: MemberLimit) {
        self.counters.sessions_over_limit.add();
        (self.counters.handshakes_refused).add_many(session.outbox().is_held().into());
        session.refuse(
            ErrorCode::RateLimited,
            &limit.to_string(),
            CloseCode::TryLater,
        );
    }

    /// Returns whether a membership brings a session no messages: a rule lets nobody into the room, or the session's
    /// protocol knows only subscriptions, and it [gets one](Self::subscribe_member).
    /// The caller holds the lock of the room's shard, so the last answer is the newest.
    fn is_muted(&self, session: &Session, room: &RoomName) -> bool {
        let claims = session.claims();
        let subject = Subject::new(session.user(), claims.as_deref());
        session.needs_subscriptions || self.config.access.load().is_closed(&subject, room)
    }

    /// Applies new rules or claims to the memberships of a session. Returns their number.
    pub(crate) fn review_memberships(&self, session: &Session) -> usize {
        let rooms = session.attached();
        for room in &rooms {
            let mut shard = self.shard(&StreamKey::Room(room.clone()));
            if let Some(known) = shard.rooms.by_name.get_mut(room) {
                known.mute(session.id(), self.is_muted(session, room));
            }
        }
        rooms.len()
    }

    /// Takes the steps that are due.
    pub(super) fn tick_members(&self, now: Instant) {
        while let Some(steps) = self.member_timers.take_due(now) {
            for step in steps {
                self.take_member_step(step);
            }
        }
    }

    /// Takes a step. The caller holds no shard's lock.
    pub(super) fn take_member_step(&self, step: MemberStep) {
        match step {
            MemberStep::ReadIndex(read) => self.read_index(read),
            MemberStep::Enter(read) => self.enter_rooms(&read),
            MemberStep::Release(gates) => drop(gates),
            MemberStep::Expire(gate) => {
                if let Some(gate) = gate.upgrade().filter(|gate| !gate.is_open()) {
                    self.counters.member_waits_expired.add();
                    gate.open();
                }
            }
            MemberStep::Recheck(session, room) => {
                if let Some(session) = session.upgrade() {
                    self.recheck(&session, &room);
                }
            }
            MemberStep::Subscribe(it) => self.subscribe_member(&it),
            MemberStep::Revoke(session, room) => {
                if let Some(rights) = self.rights() {
                    rights.unsubscribed(&session, &room);
                }
            }
        }
    }

    /// Doubts a membership if an announcement still waits for its check.
    fn recheck(&self, session: &Session, room: &RoomName) {
        let id = session.id();
        self.with_shard(&StreamKey::Room(room.clone()), |shard, ctx, _| {
            let is_member = matches!(session.member_status(room), MemberStatus::Member(_));
            if is_member && session.with_attachment(room, |it| !it.gates.is_empty()) == Some(true) {
                self.doubt(shard, room, id, Some(MemberStatus::Changing));
                self.settle_room(shard, ctx, room, Some(id));
            }
        });
    }
}

/// Lets a gate wait for the next check of a membership. Returns false if the session has ended. The caller holds the lock
/// of the room's shard.
fn hold(session: &Session, room: &RoomName, gate: Option<&Arc<Gate>>) -> bool {
    let held = session.with_attachment(room, |it| {
        // An owner may be silent for long. An open gate does nothing when it is dropped.
        it.gates.retain(|gate| !gate.is_open());
        it.gates.extend(gate.cloned());
    });
    held.is_some()
}
