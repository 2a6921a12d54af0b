//! The sessions of members find their rooms: in the user's index when they register, and by announcements of the user's
//! owner afterwards. Both are only *hints*, which make the node ask the room's owner; see [`super::room::members`].
//!
//! A welcome, and the answer to an announcement, wait until the owners have been asked. So a client gets each message that is
//! sent after its welcome, or after the call that has added its user.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{RoomName, StreamKey};
use ringpost_chat::{Permissions, Version};
use ringpost_protocol::client::Outgoing;
use ringpost_protocol::link::{Announcement, Answer, Question, Request};

use super::inboxes::{Inboxes, Registered};
use super::member_listeners::{MemberLimit, MemberListeners};
use crate::limits::rate::PAUSE_MAX;
use crate::limits::user_work::PAUSE_MIN;
use crate::limits::work;
use crate::subsystem::{
    Context, Effects, GatherId, Gathers, MemberStatus, PeerRequest, Response, SessionHandle,
};

/// Longest time for which a welcome or an announcement waits for the owners of rooms.
pub(super) const CHECK_TIME: Duration = Duration::from_secs(1);
/// Time after which an owner that has not answered is asked for the index again.
const INDEX_RETRY: Duration = Duration::from_millis(100);
/// Tolerated difference between the clocks of a session's node and of a room's owner, in milliseconds.
const CLOCKS_DIFFER_MS: u64 = 1000;
/// A session enters up to so many rooms on the thread that serves clients, which takes some milliseconds. It leaves more to the tick.
const ROOMS_AT_ONCE: usize = 1000;

/// The sessions of the users of one shard that are looking for their rooms.
#[derive(Debug)]
pub struct MemberSessions<S, C> {
    /// Each belongs to a handshake or to a request of a node, which bounds their number.
    waits: Gathers<Wait<S, C>>,
    /// Reads of indexes that go on at some time. Each waits for at most `--handshake-timeout`.
    paused: BTreeMap<Duration, Vec<Paused<S>>>,
    listeners: Arc<MemberListeners>,
    effects: Effects<Effect<S, C>>,
}

/// What waits for the owners of rooms.
#[derive(Debug)]
enum Wait<S, C> {
    Welcome(Arc<S>, Outgoing),
    Announcement(C),
}

#[derive(Debug)]
enum Paused<S> {
    /// The owner has not answered.
    Retry(IndexRead<S>),
    /// The index is read, but the user has to pay for earlier work first.
    Enter(IndexRead<S>),
}

/// The reading of a user's index for one session.
#[derive(Debug)]
pub struct IndexRead<S> {
    session: Arc<S>,
    /// The session's registration that has asked for it. A later one reads the index anew.
    nonce: u64,
    not_before: Version,
    /// The last room so far.
    after: Option<RoomName>,
    /// The rooms so far in which the session is not known to be a member.
    rooms: Vec<RoomName>,
    /// The read is one part of the wait for this welcome.
    welcome: Option<GatherId>,
}

/// What the sessions of members want from others.
#[derive(Debug)]
pub enum Effect<S, C> {
    Request(PeerRequest<Awaited<S>>),
    Answer(C, Response),
    /// The session is admitted, so others may hear of it.
    Began(Arc<S>),
    Hints(Hints<S>),
}

/// Something without a response yet.
#[derive(Debug)]
pub enum Awaited<S> {
    Index(Box<IndexRead<S>>),
    /// One part of a wait.
    Part(GatherId),
}

/// Rooms of which the user of a session may be a member, or may have ceased to be one.
///
/// The router gives each room to [`Rooms::take_hint`](super::Rooms::take_hint), and then calls [`Self::finish`]. Each of these
/// calls is a part of the wait.
#[derive(Debug)]
pub struct Hints<S> {
    pub session: Arc<S>,
    pub rooms: Vec<RoomName>,
    pub hint: Hint,
    wait: Option<GatherId>,
}

/// Why a session should ask the owner of a room for its user's membership.
#[derive(Debug, Clone, Copy)]
pub struct Hint {
    /// When the session began. Older messages are not replayed; the client asks for them with `history`.
    pub not_before: Version,
    pub source: HintSource,
}

#[derive(Debug, Clone, Copy)]
pub enum HintSource {
    /// The room is in the user's index.
    Index,
    /// The membership has these rights since this version, or has ended with it.
    Change(Option<Permissions>, Version),
}

impl<S: SessionHandle> Hints<S> {
    /// Returns what has to be resumed when the owner of one of the rooms has answered.
    pub fn part(&self) -> Option<Awaited<S>> {
        self.wait.map(Awaited::Part)
    }

    /// Records that each room has got the hint. Returns what has to be resumed now.
    pub fn finish(self) -> Option<Awaited<S>> {
        if matches!(self.hint.source, HintSource::Index) {
            self.session.note_index_read();
        }
        self.part()
    }
}

impl<S: SessionHandle, C> MemberSessions<S, C> {
    pub fn new(listeners: Arc<MemberListeners>) -> Self {
        Self {
            waits: Gathers::default(),
            paused: BTreeMap::new(),
            listeners,
            effects: Effects::default(),
        }
    }

    pub fn next_effect(&mut self) -> Option<Effect<S, C>> {
        self.effects.pop()
    }

    /// Lets a session that has registered read its user's index. A new session gets its welcome when it listens in all these rooms.
    pub fn registered(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &Inboxes<S>,
        registered: Registered<S>,
    ) {
        let Registered {
            session,
            nonce,
            since_ms,
            welcome,
            has_rooms,
        } = registered;
        if has_rooms != Some(true) {
            if has_rooms.is_some() {
                session.note_index_read();
            }
            if welcome.is_some_and(|welcome| session.welcome(welcome)) {
                self.effects.push(Effect::Began(session));
            }
            return;
        }
        let mut read = IndexRead {
            session: Arc::clone(&session),
            nonce,
            not_before: long_before(since_ms),
            after: None,
            rooms: Vec::new(),
            welcome: None,
        };
        if let Some(welcome) = welcome {
            // A full node refuses most sessions here, before anybody has heard of them.
            if !self.listeners.admit(ctx, &*session, 1) || book(ctx, &*session, 0).is_none() {
                return;
            }
            let wait = Wait::Welcome(Arc::clone(&session), welcome);
            read.welcome = Some(self.waits.begin(1, ctx.now + CHECK_TIME, wait));
            // These rooms need no margin for the clocks, because the welcome waits for them.
            read.not_before = Version::at_ms(since_ms);
            self.effects.push(Effect::Began(session));
        }
        self.ask_for_index(ctx, inboxes, read);
    }

    /// Tells the sessions of a user on this node of a changed membership. `reply_to` gets `Done` when they have the change.
    pub fn take_announcement(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &Inboxes<S>,
        announcement: &Announcement,
        reply_to: C,
    ) {
        let wait = self
            .waits
            .begin(1, ctx.now + CHECK_TIME, Wait::Announcement(reply_to));
        for (session, since_ms) in inboxes.reading(&StreamKey::from(&announcement.user)) {
            let hint = Hint {
                not_before: long_before(since_ms),
                source: HintSource::Change(announcement.permissions, announcement.version),
            };
            let rooms = vec![announcement.room.clone()];
            self.give_hints(Arc::clone(session), rooms, hint, Some(wait));
        }
        self.end_part(Some(wait));
    }

    pub fn resume(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &Inboxes<S>,
        awaited: Awaited<S>,
        answer: Answer,
    ) {
        let (mut read, mut page) = match (awaited, answer) {
            (Awaited::Part(wait), _) => return self.end_part(Some(wait)),
            (Awaited::Index(read), Answer::IndexNames(page)) => (*read, page),
            (Awaited::Index(read), _) => {
                return self.pause(ctx.now + INDEX_RETRY, Paused::Retry(*read));
            }
        };
        read.after = page.rooms.last().cloned();
        // The room itself tells a member of each change.
        page.rooms
            .retain(|room| read.session.member_status(room).grant().is_none());
        read.rooms.append(&mut page.rooms);
        if page.more {
            self.ask_for_index(ctx, inboxes, read);
        } else if read.rooms.is_empty() {
            self.enter(ctx, read);
        } else {
            self.await_turn(ctx, read);
        }
    }

    /// Goes on with the reads that are due, and ends the waits that are late.
    pub fn tick(&mut self, ctx: &Context<'_>, inboxes: &Inboxes<S>) {
        while let Some(due) = self
            .paused
            .first_entry()
            .filter(|first| *first.key() <= ctx.now)
        {
            for paused in due.remove() {
                match paused {
                    Paused::Retry(read) => self.ask_for_index(ctx, inboxes, read),
                    Paused::Enter(read) => self.enter(ctx, read),
                }
            }
        }
        for wait in self.waits.expire(ctx.now) {
            ctx.counters.member_waits_expired.inc();
            self.end_wait(wait);
        }
    }

    /// Returns true if the next ticks have nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waits.is_empty() && self.paused.is_empty()
    }

    fn ask_for_index(&mut self, ctx: &Context<'_>, inboxes: &Inboxes<S>, read: IndexRead<S>) {
        // The next registration reads the index anew. The welcome waits for that as long as it may.
        if inboxes.registration(&read.session) != Some(read.nonce) {
            return;
        }
        let owner = ctx.owner_of(read.session.inbox());
        let request = Request::Ask(Question::IndexNames {
            user: read.session.user().clone(),
            after: read.after.clone(),
        });
        let awaited = Some(Awaited::Index(Box::new(read)));
        self.effects.push(Effect::Request(PeerRequest::new(
            ctx, owner, request, awaited,
        )));
    }

    /// Lets a session enter the rooms of the index as soon as its user's CPU budget allows that. It enters all in one turn:
    /// many sessions that each entered some at a time would all be too late for their welcome.
    fn await_turn(&mut self, ctx: &Context<'_>, read: IndexRead<S>) {
        // A session that needs subscriptions joins each room, too.
        let times = if read.session.needs().needs_subscriptions {
            2
        } else {
            1
        };
        let Some(pause) = book(
            ctx,
            &*read.session,
            work::of_rooms(times * read.rooms.len()),
        ) else {
            return self.end_part(read.welcome);
        };
        if pause >= PAUSE_MIN {
            ctx.counters.reads_put_off.inc();
        } else if read.rooms.len() <= ROOMS_AT_ONCE {
            return self.enter(ctx, read);
        }
        // The time of the welcome is for the owners of the rooms, which are not asked before the turn.
        if let Some(welcome) = read.welcome {
            self.waits
                .set_deadline(welcome, ctx.now + pause + CHECK_TIME);
        }
        self.pause(ctx.now + pause, Paused::Enter(read));
    }

    /// Makes a session a listener in the rooms that it has found in the index.
    fn enter(&mut self, ctx: &Context<'_>, read: IndexRead<S>) {
        let session = read.session;
        let is_new = |room: &&RoomName| session.member_status(room) == MemberStatus::NoMember;
        let new = read.rooms.iter().filter(is_new).count();
        if !session.is_closing() && (new == 0 || self.listeners.admit(ctx, &*session, new)) {
            session.charge(work::of_rooms(read.rooms.len()));
            let hint = Hint {
                not_before: read.not_before,
                source: HintSource::Index,
            };
            self.give_hints(session, read.rooms, hint, read.welcome);
        }
        self.end_part(read.welcome);
    }

    fn give_hints(
        &mut self,
        session: Arc<S>,
        rooms: Vec<RoomName>,
        hint: Hint,
        wait: Option<GatherId>,
    ) {
        if let Some(wait) = wait {
            self.waits.add_parts(wait, rooms.len() + 1);
        }
        self.effects.push(Effect::Hints(Hints {
            session,
            rooms,
            hint,
            wait,
        }));
    }

    fn pause(&mut self, until: Duration, read: Paused<S>) {
        self.paused.entry(until).or_default().push(read);
    }

    fn end_part(&mut self, wait: Option<GatherId>) {
        if let Some(wait) = wait.and_then(|wait| self.waits.end_part(wait)) {
            self.end_wait(wait);
        }
    }

    fn end_wait(&mut self, wait: Wait<S, C>) {
        match wait {
            Wait::Welcome(session, welcome) => _ = session.welcome(welcome),
            Wait::Announcement(to) => self.effects.push(Effect::Answer(to, Outcome::Done.into())),
        }
    }
}

/// Returns [`Hint::not_before`] for a room that a session finds after its welcome.
fn long_before(since_ms: u64) -> Version {
    Version::at_ms(since_ms.saturating_sub(CLOCKS_DIFFER_MS))
}

/// Books the work of entering rooms, and returns the time until its turn. Closes the session instead if that would come
/// too late for a handshake.
fn book(ctx: &Context<'_>, session: &impl SessionHandle, cost: u32) -> Option<Duration> {
    let timeout = ctx.settings.limits.handshake_timeout;
    let pause = session.book(cost, timeout.saturating_sub(CHECK_TIME).max(PAUSE_MAX));
    if pause.is_none() {
        MemberLimit::Work.turn_away(ctx, session);
    }
    pause
}
