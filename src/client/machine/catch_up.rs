//! Fetches the conversation entries that the client missed while it was disconnected.
//!
//! A member receives a room's entries (messages and changes) without a `join`, but nodes replay
//! nothing when a member connects. A `join` would replay them, but other users would see us join,
//! so we use history requests instead:
//!
//! 1. On every connection, we request the user's room list. The first list only establishes our
//!    position in each room. Later ones download only the rooms whose [tags](super::tags) differ.
//! 2. After a reconnect, each room waits for the list (`AwaitingList`). If our position covers the
//!    room's `top`, we missed nothing and the room is `Live` again. Otherwise, it is `Behind`.
//! 3. For each room that is behind, we request the history after our position (`Fetching`).
//! 4. Meanwhile, we skip the room's live entries. Delivering them would put them ahead of the
//!    missed ones, and the history includes them anyway.
//! 5. The room becomes `Live` once a page reaches the end of the history and covers every skipped
//!    entry.
//!
//! The most recent skipped entries are buffered, so that they can still be delivered if the history
//! request is rejected.
//!
//! # Terms
//!
//! - A *live entry* is one that the node pushes to us, as opposed to one in a history page.
//! - A position *covers* another if it is at or after it in the same epoch.
//! - `top` is the end of the room's stream at the time of the room list.
//! - `start` comes from the room list or a `member` event. The node sends this session every entry
//!   after it.
//!
//! Until a room's first entry arrives, we use `start` as our position there. Neither `top` nor the
//! user's read position shows what this client has received: the room list can overtake live
//! entries, and the user may read messages on another device.

use std::collections::{BTreeMap, BTreeSet, HashMap, VecDeque};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;
use ringpost_base::util::backoff::Backoff;

use super::progress::Stream;
use super::tags::{Listed, Tags};
use crate::conversations::Conversations;
use crate::messages::{Entry, Position, room_name};
use crate::requests::{Request, RoomSelection, format_id};

/// The maximum number of history requests in flight. The application's requests wait behind them.
const REQUESTS_MAX: usize = 32;
/// The maximum number of rooms that one request can fetch by name.
const NAMED_MAX: usize = 100;
const RETRY_DELAY_MIN: Duration = Duration::from_millis(100);
/// The maximum delay before retrying a rejected request.
const RETRY_DELAY_MAX: Duration = Duration::from_secs(5);
/// The page size for the room list, which is the largest that nodes allow.
const ROOM_PAGE_SIZE: u32 = 1000;
/// The page size for history. The event queue can exceed its limit by one page.
const HISTORY_PAGE_SIZE: u32 = 256;
/// Caps the deduplication window of each room. It is small because a user can have thousands of
/// rooms, and positions already catch most duplicates.
const SEEN_MAX: usize = 256;
/// The maximum number of buffered entries across all rooms. When the buffer is full, the oldest
/// entry is dropped, and becomes part of the gap if the history request is later rejected.
const BUFFERED_MAX: usize = 1024;

/// Tracks the rooms that the client receives without a `join`, and issues the requests that fill in
/// missed entries.
#[derive(Debug)]
pub(super) struct CatchUp {
    /// The rooms that the user is a member of, joined or not, and whether the current connection
    /// has confirmed each membership. Bounded by the nodes' membership limit.
    memberships: HashMap<String, bool>,
    /// The rooms tracked without a join. A room is removed once it is missing from two consecutive
    /// complete lists.
    rooms: BTreeMap<String, TrackedRoom>,
    /// The rooms that wait for a history request, after whether they have no live entries waiting.
    /// A room may have moved on since it was added.
    queue: BTreeSet<(bool, String)>,
    /// The rooms that had a request in flight after the last call to [`Self::requests`].
    fetching: Vec<String>,
    tags: Tags,
    /// Live entries that were skipped because their room is behind, oldest first.
    buffered: VecDeque<Entry>,
    /// `None` once the current connection has received a complete room list.
    listing: Option<Listing>,
    /// Whether there was a connection before the current one.
    is_reconnect: bool,
    seen_max: usize,
    retry: Backoff,
    /// The earliest time at which more requests may be sent.
    not_before: Instant,
    /// When to call [`Self::requests`] next.
    pub due: Option<Instant>,
}

/// Pagination state for the room list.
#[derive(Debug, Default)]
struct Listing {
    after: Option<String>,
    /// The changed rooms that have yet to be fetched, starting with those in the current request.
    named: Vec<String>,
    /// The number of sums in the current request, if it is a comparison.
    buckets: Option<usize>,
    /// The ID of the in-flight request, if any.
    pending_id: Option<String>,
    /// Whether an earlier page was partial, or reported unavailable rooms or a room without a
    /// `start`. If so, the list must be fetched again.
    is_partial: bool,
}

/// A room whose entries the client receives without a join.
#[derive(Debug)]
struct TrackedRoom {
    stream: Stream,
    /// Used as the position until the first entry arrives.
    start: Option<Position>,
    state: State,
    /// Whether any live entries have been skipped since the room was last live. Such rooms are
    /// fetched first, because new messages are waiting on their history.
    has_skipped: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Live entries are delivered to the application, except those at or before `delivered`, which
    /// it already has.
    Live { delivered: Option<Position> },
    /// Waiting for the room list to show whether any entries were missed.
    AwaitingList,
    /// A live entry or event referred to an unknown room. Waiting for the room list to provide the
    /// user's read position.
    Discovered,
    /// A history page needs to be requested.
    Behind,
    /// A history request is in flight. `skipped` is the position of the last live entry that
    /// arrived after it was sent.
    Fetching {
        id: String,
        skipped: Option<Position>,
    },
}

const LIVE: State = State::Live { delivered: None };

impl TrackedRoom {
    /// Returns the ID of the in-flight history request, if any.
    fn pending_id(&self) -> Option<&str> {
        match &self.state {
            State::Fetching { id, .. } => Some(id),
            State::Live { .. } | State::AwaitingList | State::Discovered | State::Behind => None,
        }
    }

    fn position(&self) -> Option<&Position> {
        self.stream.received.as_ref().or(self.start.as_ref())
    }

    fn is_behind(&self) -> bool {
        !matches!(self.state, State::Live { .. })
    }

    /// Sets `start` to `latest`, unless it is already earlier.
    ///
    /// The earlier position wins because the user may have read entries on another device that this
    /// client has not received. Offsets keep increasing across epochs, so comparing offsets is
    /// enough.
    fn start_no_later_than(&mut self, latest: Position) {
        if self
            .start
            .as_ref()
            .is_none_or(|start| latest.offset < start.offset)
        {
            self.start = Some(latest);
        }
    }

    /// Updates the room from its item in the room list. The session receives all live entries after
    /// `start`.
    fn update_from_list(&mut self, Listed { top, read }: Listed, start: Position) {
        match (&self.state, self.position().cloned()) {
            // The room has nothing to catch up on, and only needs a position for next time.
            (State::Live { .. }, None) => self.start = Some(start),
            (State::AwaitingList, delivered) => {
                // With no position in this room, fetch whatever the user has not read.
                if delivered.is_none() {
                    self.start_no_later_than(start);
                    self.start_no_later_than(read);
                }
                // If we already have everything up to the end of the room, we missed nothing.
                self.state = if self
                    .position()
                    .is_some_and(|position| position.covers(&top))
                {
                    State::Live { delivered }
                } else {
                    State::Behind
                };
            }
            // We were waiting only for the read position, so the fetch can start.
            (State::Discovered, _) => {
                self.start_no_later_than(read);
                self.state = State::Behind;
            }
            (State::Live { .. } | State::Behind | State::Fetching { .. }, _) => {}
        }
    }
}

/// Returns `true` if `entry` belongs to `room`.
fn belongs_to(entry: &Entry, room: &str) -> bool {
    room_name(entry.stream_and_position().0) == Some(room)
}

impl CatchUp {
    /// Creates an empty tracker, which issues no requests until [`Self::on_welcome`] is called.
    pub fn new(now: Instant, seen_max: usize) -> Self {
        Self {
            memberships: HashMap::new(),
            rooms: BTreeMap::new(),
            queue: BTreeSet::new(),
            fetching: Vec::new(),
            tags: Tags::default(),
            buffered: VecDeque::new(),
            listing: None,
            is_reconnect: false,
            seen_max: seen_max.min(SEEN_MAX),
            retry: Backoff::spread(RETRY_DELAY_MIN, RETRY_DELAY_MIN, RETRY_DELAY_MAX),
            not_before: now,
            due: None,
        }
    }

    /// Restarts catch-up on a new connection.
    pub fn on_welcome(&mut self, now: Instant, is_reconnect: bool) {
        for room in self.rooms.values_mut() {
            // Skipped entries prove that a room is behind. Otherwise, the list has to tell us.
            room.state = match room.state {
                State::Discovered => State::Discovered,
                _ if room.has_skipped => State::Behind,
                _ => State::AwaitingList,
            };
        }
        for is_confirmed in self.memberships.values_mut() {
            *is_confirmed = false;
        }
        self.enqueue_all();
        self.is_reconnect = is_reconnect;
        self.listing = Some(Listing::default());
        self.retry.reset();
        self.not_before = now;
        self.due = Some(now);
    }

    /// Returns `true` if the user is known to be a member of `room`.
    pub fn is_member(&self, room: &str) -> bool {
        self.memberships.contains_key(room)
    }

    /// Returns `true` if the client may still be missing entries in `room`.
    pub fn is_behind(&self, room: &str) -> bool {
        self.rooms.get(room).is_some_and(TrackedRoom::is_behind)
    }

    /// Returns the position from which a `join` should resume `room`. If there is none, the node
    /// simply continues with live entries.
    pub fn position(&self, room: &str) -> Option<&Position> {
        let room = self.rooms.get(room)?;
        match room.state {
            State::Live { .. } => room.stream.received.as_ref(),
            State::AwaitingList | State::Behind | State::Fetching { .. } => room.position(),
            // `start` is not final yet: the room list may reveal earlier unread messages.
            State::Discovered => None,
        }
    }

    /// Returns the stream state of a tracked room.
    pub fn stream(&mut self, room: &str) -> Option<&mut Stream> {
        self.rooms.get_mut(room).map(|room| &mut room.stream)
    }

    fn track(&mut self, room: &str, state: State) -> &mut TrackedRoom {
        let new = || TrackedRoom {
            stream: Stream::new(self.seen_max, None),
            start: None,
            state,
            has_skipped: false,
        };
        self.rooms.entry(room.to_owned()).or_insert_with(new)
    }

    /// Returns the initial state for a room discovered through the room list or a live entry.
    fn initial_state(&self) -> State {
        // We can only have missed entries if there was an earlier connection. Once the list is
        // complete, any room that we learn about is new.
        let may_be_behind = self.is_reconnect && self.listing.is_some();
        if may_be_behind {
            State::AwaitingList
        } else {
            LIVE
        }
    }

    /// Returns `true` if a live entry at position `at` in an unjoined room should be delivered now.
    /// If not, this may schedule a history request.
    pub fn should_deliver(&mut self, name: &str, at: &Position) -> bool {
        let is_listing = self.listing.is_some();
        let room = match self.rooms.get_mut(name) {
            Some(room) => room,
            None => self.track(name, self.initial_state()),
        };
        let has_position = room.position().is_some();
        match &mut room.state {
            State::Live { delivered } => match delivered {
                // We already have this entry, typically because a history page overtook it.
                Some(delivered) if delivered.covers(at) => return false,
                // Positions in different epochs are not comparable, so only the history can show
                // whether this entry was already delivered.
                Some(delivered) if delivered.epoch != at.epoch => room.state = State::Behind,
                _ => {
                    *delivered = None;
                    return true;
                }
            },
            // There may be missed entries before this one. We know where to fetch from, so there is
            // no need to wait for the list.
            State::AwaitingList if has_position => room.state = State::Behind,
            // We have no position. Start just before this entry, and let the list move the start
            // further back if the user has older unread messages.
            State::AwaitingList => {
                room.start_no_later_than(Position::new(&at.epoch, at.offset.saturating_sub(1)));
                room.state = if is_listing {
                    State::Discovered
                } else {
                    State::Behind
                };
            }
            // The page in flight may end before this entry, so remember how far we must fetch.
            State::Fetching { skipped, .. } => *skipped = Some(at.clone()),
            State::Discovered | State::Behind => {}
        }
        self.enqueue(name);
        false
    }

    /// Buffers a skipped live entry if its room is behind, and discards it otherwise.
    pub fn buffer(&mut self, entry: Entry) {
        let (stream, position) = entry.stream_and_position();
        if let Some(name) = room_name(stream)
            && let Some(room) = self.rooms.get_mut(name)
            && room.is_behind()
            && position.is_some()
        {
            room.has_skipped = true;
            self.enqueue(name);
            if self.buffered.len() == BUFFERED_MAX {
                self.buffered.pop_front();
            }
            self.buffered.push_back(entry);
        }
    }

    /// Marks a room as live without fetching its history, and returns its buffered entries.
    pub fn release(&mut self, name: &str) -> VecDeque<Entry> {
        self.schedule_requests();
        if let Some(room) = self.rooms.get_mut(name) {
            room.state = LIVE;
            room.has_skipped = false;
        }
        let released;
        (released, self.buffered) = self
            .buffered
            .drain(..)
            .partition(|entry| belongs_to(entry, name));
        released
    }

    /// Handles the user being added to a room, or a change to the user's permissions there.
    ///
    /// The session receives all live entries after `start`, which is `None` if the room is joined.
    pub fn on_member_added(&mut self, name: &str, start: Option<Position>) {
        if let Some(start) = start {
            let state = self.initial_state();
            if state == LIVE {
                self.on_subscribed(name);
            }
            let room = self.track(name, state);
            if room.position().is_none() {
                room.start = Some(start);
                if room.state == State::AwaitingList {
                    // This event may be only a permission change for a membership that started
                    // while the client was disconnected. In that case, there are older entries to
                    // fetch.
                    room.state = State::Discovered;
                }
            }
        }
        self.memberships.insert(name.to_owned(), true);
    }

    /// Handles the user being removed from a room.
    pub fn on_member_removed(&mut self, room: &str) {
        self.memberships.remove(room);
        self.tags.remove(room);
        self.untrack(room);
    }

    /// Starts tracking a room from the present. A room that is already tracked keeps its position.
    pub fn on_subscribed(&mut self, room: &str) {
        // If the user is not a member, an old position is left over from an earlier subscription,
        // and nothing should be fetched from it.
        let is_stale = |tracked: &TrackedRoom| tracked.is_behind() && !tracked.has_skipped;
        if !self.is_member(room) && self.rooms.get(room).is_some_and(is_stale) {
            self.untrack(room);
        }
        self.track(room, LIVE);
    }

    /// Stops tracking a room and returns its stream state.
    pub fn untrack(&mut self, name: &str) -> Option<Stream> {
        let room = self.rooms.remove(name)?;
        self.buffered.retain(|entry| !belongs_to(entry, name));
        if room.pending_id().is_some() {
            // The room's request no longer counts toward `REQUESTS_MAX`, which frees a slot for
            // another room.
            self.schedule_requests();
        }
        Some(room.stream)
    }

    /// Takes over a conversation that the client is no longer joined to. The room starts out
    /// behind, because entries may have been skipped during a rejoin.
    pub fn resume(&mut self, room: &str, mut stream: Stream) {
        stream.set_seen_max(self.seen_max);
        self.track(room, State::Behind).stream = stream;
        self.enqueue(room);
    }

    /// Schedules a history request for a room, if it needs one.
    fn enqueue(&mut self, name: &str) {
        if let Some(room) = self.rooms.get(name)
            && room.state == State::Behind
        {
            self.queue.insert((!room.has_skipped, name.to_owned()));
            self.schedule_requests();
        }
    }

    fn enqueue_all(&mut self) {
        let behind = self
            .rooms
            .iter()
            .filter(|(_, it)| it.state == State::Behind);
        self.queue = behind
            .map(|(name, room)| (!room.has_skipped, name.clone()))
            .collect();
    }

    fn pending_id(&self, room: &str) -> Option<&str> {
        self.rooms.get(room)?.pending_id()
    }

    fn schedule_requests(&mut self) {
        self.due = Some(self.not_before);
    }

    fn back_off(&mut self, now: Instant, random: &mut StdRng) {
        self.not_before = now + self.retry.next(random.random());
        self.schedule_requests();
    }

    /// Returns the encoded requests that are due, and marks them as in flight.
    pub fn requests(&mut self, random: &mut StdRng) -> Vec<Vec<u8>> {
        self.due = None;
        let mut texts = Vec::new();
        // Request the next page of the room list, unless one is already in flight.
        if let Some(listing) = &mut self.listing
            && listing.pending_id.is_none()
        {
            let is_first = listing.after.is_none() && listing.named.is_empty();
            let sums = is_first.then(|| self.tags.sums()).flatten();
            listing.buckets = sums.as_ref().map(Vec::len);
            let (after, limit) = (listing.after.as_deref(), ROOM_PAGE_SIZE);
            let only = listing.named.chunks(NAMED_MAX).next();
            let request = Request::TaggedRooms {
                id: listing.pending_id.insert(format_id(random.random())),
                tags: true,
                selection: match (&sums, only) {
                    (Some(sums), _) => RoomSelection::Changed { sums, limit },
                    (None, Some(only)) => RoomSelection::Named { only },
                    (None, None) => RoomSelection::Page { after, limit },
                },
            };
            texts.push(request.encode());
        }
        // Use the free slots for history requests, starting with the rooms that have live entries
        // waiting.
        let mut fetching = std::mem::take(&mut self.fetching);
        fetching.retain(|room| self.pending_id(room).is_some());
        while fetching.len() < REQUESTS_MAX
            && let Some((_, name)) = self.queue.pop_first()
        {
            let room = self.rooms.get_mut(&name);
            let Some(room) = room.filter(|room| room.state == State::Behind) else {
                continue;
            };
            let id = format_id(random.random());
            let request = Request::History {
                id: &id,
                stream: &format!("room:{name}"),
                before: None,
                since: room.position(),
                changes: Some(true),
                limit: HISTORY_PAGE_SIZE,
            };
            texts.push(request.encode());
            room.state = State::Fetching { id, skipped: None };
            fetching.push(name);
        }
        self.fetching = fetching;
        texts
    }

    /// Returns `true` if `id` belongs to the in-flight room list request.
    pub fn is_list_request(&self, id: &str) -> bool {
        self.listing
            .as_ref()
            .is_some_and(|listing| listing.pending_id.as_deref() == Some(id))
    }

    /// Returns the room whose in-flight history request has the given ID.
    pub fn room_for_request(&self, id: &str) -> Option<String> {
        let mut rooms = self.fetching.iter();
        rooms
            .find(|room| self.pending_id(room) == Some(id))
            .cloned()
    }

    /// Schedules a retry after a temporary rejection of a room's history request or, if `room` is
    /// `None`, of the room list request.
    pub fn schedule_retry(&mut self, now: Instant, room: Option<&str>, random: &mut StdRng) {
        if let Some(name) = room
            && let Some(room) = self.rooms.get_mut(name)
        {
            room.state = State::Behind;
            self.enqueue(name);
        } else if let Some(listing) = &mut self.listing {
            listing.pending_id = None;
        }
        self.back_off(now, random);
    }

    /// Handles a page of the room list. `page` is `None` if the node rejected the request
    /// permanently.
    pub fn on_list_page(
        &mut self,
        now: Instant,
        page: Option<Conversations>,
        is_joined: impl Fn(&str) -> bool,
        random: &mut StdRng,
    ) {
        // Record the page's memberships, and update each room that we have not joined.
        let listing = self.listing.as_mut().map_or_default(std::mem::take);
        let mut next = Listing {
            is_partial: listing.is_partial,
            named: listing.named.into_iter().skip(NAMED_MAX).collect(),
            ..Listing::default()
        };
        let mut listed = Vec::new();
        if let Some(page) = page {
            next.after = page.next;
            if let Some((buckets, difference)) = listing.buckets.zip(page.changed) {
                let mut changed = self.tags.keep_unchanged(buckets, difference);
                changed.extend(page.unavailable);
                next.named = changed.into_iter().collect();
                // The session receives whatever follows a room that has not changed.
                let unchanged = self.tags.rooms();
                listed
                    .extend(unchanged.map(|(room, it)| (room.clone(), it.clone(), it.top.clone())));
            } else {
                next.is_partial |= page.partial || !page.unavailable.is_empty();
            }
            for room in page.rooms {
                // A missing `start` means that the session is not subscribed to the room yet.
                let Some(start) = room.start.clone() else {
                    next.is_partial = true;
                    self.memberships.insert(room.room, true);
                    continue;
                };
                self.tags.insert(&room);
                listed.push((room.room.clone(), Listed::from(&room), start));
            }
        }
        for (room, listed, start) in listed {
            if !is_joined(&room) {
                let state = self.initial_state();
                self.track(&room, state).update_from_list(listed, start);
                self.enqueue(&room);
            }
            self.memberships.insert(room, true);
        }
        self.schedule_requests();
        if next.after.is_some() || !next.named.is_empty() {
            self.listing = Some(next);
            return;
        }
        // That was the last page. Rooms that were not on the list will not get a read position from
        // it, so fetch them from the `start` that they have.
        for room in self.rooms.values_mut() {
            if room.state == State::Discovered {
                room.state = State::Behind;
            }
        }
        self.enqueue_all();
        if next.is_partial {
            self.listing = Some(Listing::default());
            return self.back_off(now, random);
        }
        self.listing = None;
        // Pagination can miss a room that moves to an earlier page between requests. A missing room
        // therefore loses its membership now, but keeps its position until the next list.
        let memberships = &mut self.memberships;
        self.rooms.retain(|name, room| {
            room.state != State::AwaitingList || memberships.contains_key(name)
        });
        memberships.retain(|_, is_confirmed| *is_confirmed);
    }

    /// Records a history page that covers a room up to `end`. `more` indicates that further pages
    /// remain.
    pub fn on_history_page(&mut self, name: &str, end: Position, more: bool) {
        self.retry.reset();
        self.schedule_requests();
        let Some(room) = self.rooms.get_mut(name) else {
            return;
        };
        room.stream.advance_to(end.clone());
        // The history covers every entry that was skipped before the request was sent, so only
        // later ones can be missing.
        let is_missing_entries =
            matches!(&room.state, State::Fetching { skipped: Some(at), .. } if !end.covers(at));
        let is_behind = more || is_missing_entries;
        // Keep only those of the room's buffered entries that a later page has yet to cover.
        let is_later = |at: &Position| is_behind && at.epoch == end.epoch && at.offset > end.offset;
        self.buffered.retain(|entry| {
            !belongs_to(entry, name) || entry.stream_and_position().1.is_some_and(is_later)
        });
        room.has_skipped &= is_behind;
        room.state = if is_behind {
            State::Behind
        } else {
            State::Live {
                delivered: Some(end),
            }
        };
        self.enqueue(name);
    }
}
