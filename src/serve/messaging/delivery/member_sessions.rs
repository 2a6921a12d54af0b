//! Discovers the rooms that a session's user is a member of.
//!
//! When a session connects:
//!
//! 1. Its registration response says whether the user has any rooms. If not, we welcome it
//!    immediately.
//! 2. We read the user's *room index*, the list of the user's rooms, page by page from the user's
//!    owner.
//! 3. Once the user's CPU budget allows, the session *enters* those rooms, which starts a
//!    membership check for each.
//! 4. We send `welcome` when the checks have completed.
//!
//! A session reads its user's room index whenever it registers, and learns of later changes from
//! announcements by the user's owner. Both sources are only *hints*. They prompt the node to
//! *check* the membership with the room's owner, which has the final say. See
//! [`super::room::members`].
//!
//! The `welcome` and the response to an announcement both wait for these checks, for up to
//! [`CHECK_TIME`]. A client therefore receives every message sent after its `welcome`, or after the
//! request that added its user has returned. If a room's owner responds later than that, the
//! listener starts at the first message that is newer than both the session and the membership.
//!
//! A passive room is not in the index. Its activation is announced like a new membership, but the
//! client is not notified. A listener outlasts its room's passivation, so this happens at most once
//! per session and room.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use ringpost_base::limits::rate::PAUSE_MAX;
use ringpost_chat::features::room_index::ListIndex;
use ringpost_chat::{Permissions, Version};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey};
use ringpost_protocol::client::Outgoing;
use ringpost_protocol::link::{Announcement, Request};

use super::inboxes::{Inboxes, Registered};
use super::member_listeners::{MemberLimit, MemberListeners};
use crate::limits::user_work::PAUSE_MIN;
use crate::limits::work;
use crate::subsystem::{
    Context, Effects, GatherId, Gathers, MemberStatus, PeerRequest, Response, SessionHandle,
};

/// Maximum number of rooms per page of a user's index.
const INDEX_PAGE_ROOMS: usize = 500;
/// Maximum time that a welcome or an announcement waits for membership checks.
pub(super) const CHECK_TIME: Duration = Duration::from_secs(1);
/// Delay before retrying a failed index read.
const INDEX_RETRY: Duration = Duration::from_millis(100);
/// Tolerated clock skew between a session's node and a room's owner, in milliseconds.
const CLOCK_SKEW_MS: u64 = 1000;
/// Maximum number of rooms that a session enters inline on the thread serving clients, which takes
/// a few milliseconds. Sessions with more rooms are deferred to the tick.
const INLINE_ROOMS_MAX: usize = 1000;

/// Room discovery in progress for the sessions of one shard's users.
#[derive(Debug)]
pub struct MemberSessions<S, C> {
    /// Bounded because each wait belongs to a handshake or a peer's request.
    waits: Gathers<Wait<S, C>>,
    /// Suspended index reads, keyed by when they resume. None waits longer than
    /// `--handshake-timeout`.
    paused: BTreeMap<Duration, Vec<Paused<S>>>,
    listeners: Arc<MemberListeners>,
    effects: Effects<Effect<S, C>>,
}

/// An operation that is waiting for membership checks.
#[derive(Debug)]
enum Wait<S, C> {
    Welcome(Arc<S>, Outgoing),
    Announcement(C),
}

#[derive(Debug)]
enum Paused<S> {
    /// The request to the user's owner failed.
    Retry(IndexRead<S>),
    /// The index has been read, but the user's CPU budget must first cover earlier work.
    Enter(IndexRead<S>),
}

/// The state of one session's read of its user's room index.
#[derive(Debug)]
pub struct IndexRead<S> {
    session: Arc<S>,
    /// The registration that triggered the read. A later registration starts its own.
    nonce: u64,
    not_before: Version,
    /// The pagination cursor, which is the last room read so far.
    after: Option<RoomName>,
    /// The rooms read so far for which the session has no confirmed membership.
    rooms: Vec<RoomName>,
    /// The welcome that is waiting for this read, if any.
    welcome: Option<GatherId>,
}

/// Actions for the router to perform on behalf of [`MemberSessions`].
#[derive(Debug)]
pub enum Effect<S, C> {
    Request(PeerRequest<Pending<S>>),
    Respond(C, Response),
    /// The session has been admitted, and may now be announced to others.
    SessionStarted(Arc<S>),
    Hints(Hints<S>),
    /// The session was out of touch with its user's owner. Look for the passive rooms that it has
    /// [missed](crate::conversations::missed).
    FindMissed {
        session: Arc<S>,
        /// When the session started, in milliseconds since the Unix epoch.
        since_ms: u64,
    },
}

/// An operation that is awaiting its response.
#[derive(Debug)]
pub enum Pending<S> {
    Index(Box<IndexRead<S>>),
    /// One part of the wait for a welcome or an announcement.
    Part(GatherId),
}

/// Rooms in which a session's user may have gained or lost a membership.
///
/// The router passes each room to [`Rooms::handle_hint`](super::Rooms::handle_hint) and then calls
/// [`Self::finish`]. Each of these calls completes one part of the wait.
#[derive(Debug)]
pub struct Hints<S> {
    pub session: Arc<S>,
    pub rooms: Vec<RoomName>,
    pub hint: Hint,
    wait: Option<GatherId>,
    /// The user has no other rooms. With an archive, that is never certain.
    completes_rooms: bool,
}

/// A reason to check a session's membership with the room's owner.
#[derive(Debug, Clone, Copy)]
pub struct Hint {
    /// When the session started. Older messages are not replayed, but the client can request them
    /// with `history`.
    pub not_before: Version,
    pub source: HintSource,
    /// The room has been activated. The membership is not new, and room lists have included it.
    pub is_activation: bool,
}

#[derive(Debug, Clone, Copy)]
pub enum HintSource {
    /// The room appears in the user's index.
    Index,
    /// As of this version, the membership has these permissions, or has ended if they are `None`.
    Change(Option<Permissions>, Version),
}

impl<S: SessionHandle> Hints<S> {
    /// Returns the continuation to resume once one room's owner has responded.
    pub fn part(&self) -> Option<Pending<S>> {
        self.wait.map(Pending::Part)
    }

    /// Records that every room has received the hint. Returns the continuation to resume now.
    pub fn finish(self) -> Option<Pending<S>> {
        if self.completes_rooms {
            self.session.mark_index_read();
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

    /// Starts reading the room index for a session that has just registered. A new session is
    /// welcomed once it is listening to all those rooms.
    pub fn registered(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &mut Inboxes<S>,
        registered: Registered<S>,
    ) {
        let Registered {
            session,
            nonce,
            since_ms,
            welcome,
            has_rooms,
        } = registered;
        if has_rooms == Some(false) {
            self.find_missed(ctx, inboxes, &session, nonce);
        }
        // The user has no rooms, or the owner cannot tell yet. Either way, there is no index to
        // read.
        if has_rooms != Some(true) {
            if has_rooms.is_some() && !ctx.has_archive() {
                session.mark_index_read();
            }
            if welcome.is_some_and(|welcome| session.welcome(welcome)) {
                self.effects.push(Effect::SessionStarted(session));
            }
            return;
        }
        let mut read = IndexRead {
            session: Arc::clone(&session),
            nonce,
            not_before: not_before_with_skew(since_ms),
            after: None,
            rooms: Vec::new(),
            welcome: None,
        };
        // A new session's welcome waits for the index read and the checks that follow it.
        if let Some(welcome) = welcome {
            // A full node rejects most sessions here, before they have been announced.
            if !self.listeners.admit(ctx, &*session, 1) || book(ctx, &*session, 0).is_none() {
                return;
            }
            let wait = Wait::Welcome(Arc::clone(&session), welcome);
            read.welcome = Some(self.waits.begin(1, ctx.now + CHECK_TIME, wait));
            // No allowance for clock skew is needed, because the welcome waits for these rooms.
            read.not_before = Version::at_ms(since_ms);
            self.effects.push(Effect::SessionStarted(session));
        }
        self.request_index(ctx, inboxes, read);
    }

    /// Notifies a user's local sessions of a membership change. `reply_to` receives `Done` once
    /// they have applied it.
    pub fn handle_announcement(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &Inboxes<S>,
        announcement: &Announcement,
        reply_to: C,
    ) {
        // The wait starts with one part of our own, which we complete at the end. It therefore
        // finishes even if the user has no sessions here.
        let wait = self
            .waits
            .begin(1, ctx.now + CHECK_TIME, Wait::Announcement(reply_to));
        for (session, since_ms) in
            inboxes.with_stored_messages(&StreamKey::from(&announcement.user))
        {
            // The allowance for clock skew must not replay what an activation has loaded.
            let loaded = announcement.activated.unwrap_or_default();
            let hint = Hint {
                not_before: loaded.clamp(not_before_with_skew(since_ms), Version::at_ms(since_ms)),
                source: HintSource::Change(announcement.permissions, announcement.version),
                is_activation: announcement.activated.is_some(),
            };
            let rooms = vec![announcement.room.clone()];
            self.emit_hints(ctx, Arc::clone(session), rooms, hint, Some(wait));
        }
        self.end_part(Some(wait));
    }

    pub fn resume(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &mut Inboxes<S>,
        pending: Pending<S>,
        response: Response,
    ) {
        let mut read = match pending {
            Pending::Part(wait) => return self.end_part(Some(wait)),
            Pending::Index(read) => *read,
        };
        let Ok(mut page) = response.into_reply::<ListIndex>() else {
            return self.pause(ctx.now + INDEX_RETRY, Paused::Retry(read));
        };
        read.after = page.rooms.last().cloned();
        // Skip confirmed memberships, since the room itself reports any change to them.
        page.rooms
            .retain(|room| read.session.member_status(room).grant().is_none());
        read.rooms.append(&mut page.rooms);
        if page.more {
            return self.request_index(ctx, inboxes, read);
        }
        self.find_missed(ctx, inboxes, &read.session, read.nonce);
        if read.rooms.is_empty() {
            self.enter(ctx, read);
        } else {
            self.await_turn(ctx, read);
        }
    }

    /// Resumes the index reads that are due, and times out overdue waits.
    pub fn tick(&mut self, ctx: &Context<'_>, inboxes: &Inboxes<S>) {
        while let Some(due) = self
            .paused
            .first_entry()
            .filter(|first| *first.key() <= ctx.now)
        {
            for paused in due.remove() {
                match paused {
                    Paused::Retry(read) => self.request_index(ctx, inboxes, read),
                    Paused::Enter(read) => self.enter(ctx, read),
                }
            }
        }
        for wait in self.waits.expire(ctx.now) {
            ctx.counters.member_waits_expired.inc();
            self.end_wait(wait);
        }
    }

    /// Returns `true` if upcoming ticks have nothing to do.
    pub fn is_idle(&self) -> bool {
        self.waits.is_empty() && self.paused.is_empty()
    }

    fn request_index(&mut self, ctx: &Context<'_>, inboxes: &Inboxes<S>, read: IndexRead<S>) {
        // A newer registration reads the index again. The welcome waits for that until its
        // deadline.
        if inboxes.registration(&read.session) != Some(read.nonce) {
            return;
        }
        let owner = ctx.owner_of(read.session.inbox());
        let request = Request::call(ListIndex {
            user: read.session.user().clone(),
            after: read.after.clone(),
            limit: INDEX_PAGE_ROOMS,
        });
        let pending = Some(Pending::Index(Box::new(read)));
        self.effects.push(Effect::Request(PeerRequest::new(
            ctx, owner, request, pending,
        )));
    }

    /// Looks for missed passive rooms if the session needs that. Call this after reading the index:
    /// in the other order, a room that is passivated in between would appear in neither.
    fn find_missed(
        &mut self,
        ctx: &Context<'_>,
        inboxes: &mut Inboxes<S>,
        session: &Arc<S>,
        nonce: u64,
    ) {
        if ctx.has_archive()
            && let Some(since_ms) = inboxes.take_lapse(session, nonce)
        {
            let session = Arc::clone(session);
            self.effects.push(Effect::FindMissed { session, since_ms });
        }
    }

    /// Enters the rooms from the index as soon as the user's CPU budget allows.
    ///
    /// All rooms are entered in one turn. If many sessions each entered a few at a time, they would
    /// all miss their welcome deadline.
    fn await_turn(&mut self, ctx: &Context<'_>, read: IndexRead<S>) {
        // A session that needs subscriptions also joins each room, which doubles the work.
        let factor = if read.session.needs().needs_subscriptions {
            2
        } else {
            1
        };
        let Some(pause) = book(
            ctx,
            &*read.session,
            work::subscribe_cost(factor * read.rooms.len()),
        ) else {
            return self.end_part(read.welcome);
        };
        if pause >= PAUSE_MIN {
            ctx.counters.reads_paused.inc();
        } else if read.rooms.len() <= INLINE_ROOMS_MAX {
            return self.enter(ctx, read);
        }
        // The welcome's timeout is meant for the checks, which do not start until the session's
        // turn.
        if let Some(welcome) = read.welcome {
            self.waits
                .set_deadline(welcome, ctx.now + pause + CHECK_TIME);
        }
        self.pause(ctx.now + pause, Paused::Enter(read));
    }

    /// Adds a session as a listener to the rooms found in its index.
    fn enter(&mut self, ctx: &Context<'_>, read: IndexRead<S>) {
        let session = read.session;
        let is_new = |room: &&RoomName| session.member_status(room) == MemberStatus::NoMember;
        let new = read.rooms.iter().filter(is_new).count();
        if !session.is_closing() && (new == 0 || self.listeners.admit(ctx, &*session, new)) {
            session.charge(work::subscribe_cost(read.rooms.len()));
            let hint = Hint {
                not_before: read.not_before,
                source: HintSource::Index,
                is_activation: false,
            };
            self.emit_hints(ctx, session, read.rooms, hint, read.welcome);
        }
        self.end_part(read.welcome);
    }

    fn emit_hints(
        &mut self,
        ctx: &Context<'_>,
        session: Arc<S>,
        rooms: Vec<RoomName>,
        hint: Hint,
        wait: Option<GatherId>,
    ) {
        if let Some(wait) = wait {
            // One part per room, and one for `Hints::finish`.
            self.waits.add_parts(wait, rooms.len() + 1);
        }
        self.effects.push(Effect::Hints(Hints {
            session,
            rooms,
            hint,
            wait,
            completes_rooms: matches!(hint.source, HintSource::Index) && !ctx.has_archive(),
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
            Wait::Announcement(to) => self.effects.push(Effect::Respond(to, Outcome::Done.into())),
        }
    }
}

/// Returns [`Hint::not_before`] for a room discovered after the welcome, allowing for clock skew.
fn not_before_with_skew(since_ms: u64) -> Version {
    Version::at_ms(since_ms.saturating_sub(CLOCK_SKEW_MS))
}

/// Reserves CPU budget for entering rooms, and returns the delay until the session's turn. If that
/// would exceed the handshake timeout, closes the session and returns `None`.
fn book(ctx: &Context<'_>, session: &impl SessionHandle, cost: u32) -> Option<Duration> {
    let timeout = ctx.settings.connections.handshake_timeout;
    let pause = session.book(cost, timeout.saturating_sub(CHECK_TIME).max(PAUSE_MAX));
    if pause.is_none() {
        MemberLimit::Work.close_session(ctx, session);
    }
    pause
}
