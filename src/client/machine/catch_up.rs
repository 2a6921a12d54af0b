//! Catches up on the user's conversations after a reconnect.
//!
//! A member gets the entries of its rooms without a `join`, but a node replays nothing when the member
//! connects. So each connection asks for the list of the user's rooms. The first list gives the client
//! a position in each room. After a later list, the client reads the history of each room that has new
//! entries, from that position. It does not `join` for this, because the other users would see a join.
//!
//! While a room is behind, its live entries are skipped, because the history contains them too. The
//! room is live again after a page that has reached the end and covers all skipped entries. The
//! newest skipped entries are kept, so that the program still gets them if the history is refused.
//!
//! The list can overtake live entries, and the user may read on another device. So neither a room's `top` nor its
//! read position tells what this client has received. Until the first entry arrives, the client's position is the
//! `start` that the node names in the list or in the event `member`: the session gets everything after it.

use std::collections::{BTreeMap, HashMap, VecDeque};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;
use ringpost_base::util::backoff::Backoff;

use super::progress::Stream;
use crate::conversations::{Conversation, Conversations};
use crate::messages::{Entry, Position, room_of};
use crate::requests::{Request, id_from};

/// At most this many requests for history in [`PACE`]. A node allows 200 requests a second, and most are left to the program.
const REQUESTS_MAX: usize = 8;
const PACE: Duration = Duration::from_millis(100);
/// Maximum delay before a refused request is repeated.
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest page of rooms that nodes allow.
const PAGE_ROOMS: u32 = 1000;
/// Entries in a page of history. The queue of events may exceed its limit by one page.
const PAGE_ENTRIES: u32 = 256;
/// A room remembers at least this many messages, to drop repeats. The number is small because
/// a user may have thousands of rooms, and positions already catch the usual repeats.
const SEEN_MAX: usize = 256;
/// Maximum number of skipped entries that are kept, for all rooms. Beyond it the
/// oldest is dropped; if the history is then refused, that entry is part of the gap.
const HELD_MAX: usize = 1024;

/// The rooms whose entries come without a `join`, and the requests that keep them complete.
#[derive(Debug)]
pub(super) struct CatchUp {
    /// The user's rooms, joined or not, and whether the current connection has confirmed them. Nodes limit their number.
    memberships: HashMap<String, bool>,
    /// The rooms that are followed without a join. A room that is missing from two complete lists in a row is forgotten.
    rooms: BTreeMap<String, Followed>,
    /// Skipped entries of the rooms that are behind, the oldest first.
    held: VecDeque<Entry>,
    /// `None` when the current connection has a complete list.
    listing: Option<Listing>,
    /// There was a connection before the current one.
    resumes: bool,
    seen_max: usize,
    retry: Backoff,
    /// The earliest time for the next requests.
    not_before: Instant,
    /// Time at which to call [`Self::requests`].
    pub due: Option<Instant>,
}

/// Progress in the list of rooms.
#[derive(Debug, Default)]
struct Listing {
    after: Option<String>,
    /// The id of the request that has no reply yet.
    asked: Option<String>,
    /// An earlier page was incomplete: it named unavailable rooms, or a room without a `start`. The list must be fetched again.
    is_partial: bool,
}

/// A room whose entries arrive without a join.
#[derive(Debug)]
struct Followed {
    stream: Stream,
    /// Serves as the position until the first entry has arrived.
    start: Option<Position>,
    state: State,
    /// Live entries were skipped since the room was last live. Such a room is fetched
    /// first, because new messages wait behind its history.
    has_skipped: bool,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Live entries go to the program. Those up to `shown` are dropped, because the program already has them.
    Live { shown: Option<Position> },
    /// The list will tell whether the client has missed something.
    Unlisted,
    /// A live entry or an event has named a room that the client did not know. The list will tell the user's read position.
    Discovered,
    /// A page of history is needed.
    Behind,
    /// A page was requested. `skipped` is the last live entry since then.
    Asked {
        id: String,
        skipped: Option<Position>,
    },
}

const LIVE: State = State::Live { shown: None };

impl Followed {
    /// Returns the id of the request for history that has no reply yet.
    fn asked(&self) -> Option<&str> {
        match &self.state {
            State::Asked { id, .. } => Some(id),
            State::Live { .. } | State::Unlisted | State::Discovered | State::Behind => None,
        }
    }

    fn position(&self) -> Option<&Position> {
        self.stream.arrived.as_ref().or(self.start.as_ref())
    }

    fn is_behind(&self) -> bool {
        !matches!(self.state, State::Live { .. })
    }

    /// Sets `start` to `latest`, unless it is already earlier. The earlier position wins, because the user may have
    /// read on another device what this client lacks. Offsets keep rising across epochs, so they can be compared alone.
    fn start_by(&mut self, latest: Position) {
        let known = self.start.take().into_iter();
        self.start = known.chain([latest]).min_by_key(|position| position.offset);
    }

    /// Handles the room's entry in the list. The session gets the entries after `start`.
    fn listed(&mut self, listed: Conversation, start: Position) {
        let top = listed.top;
        // The read position in a room without messages may be too old to resume from.
        let is_empty = listed.last.is_none() && listed.unread == 0;
        let read = if is_empty { top.clone() } else { listed.read };
        match (&self.state, self.position().cloned()) {
            (State::Live { .. }, None) => self.start = Some(start),
            (State::Unlisted, shown) => {
                // The client has no position in this room. So it fetches what the user has not read.
                if shown.is_none() {
                    self.start_by(start);
                    self.start_by(read);
                }
                self.state = if self
                    .position()
                    .is_some_and(|position| position.covers(&top))
                {
                    State::Live { shown }
                } else {
                    State::Behind
                };
            }
            (State::Discovered, _) => {
                self.start_by(read);
                self.state = State::Behind;
            }
            (State::Live { .. } | State::Behind | State::Asked { .. }, _) => {}
        }
    }
}

/// Returns whether an entry belongs to a room.
fn is_of(entry: &Entry, room: &str) -> bool {
    room_of(entry.stream_and_position().0) == Some(room)
}

impl CatchUp {
    /// Creates the state without any rooms. It makes no request before [`Self::welcomed`].
    pub fn new(now: Instant, seen_max: usize) -> Self {
        Self {
            memberships: HashMap::new(),
            rooms: BTreeMap::new(),
            held: VecDeque::new(),
            listing: None,
            resumes: false,
            seen_max: seen_max.min(SEEN_MAX),
            retry: Backoff::spread(PACE, PACE, RETRY_MAX),
            not_before: now,
            due: None,
        }
    }

    /// Starts over on a new connection.
    pub fn welcomed(&mut self, now: Instant, resumes: bool) {
        for room in self.rooms.values_mut() {
            room.state = match room.state {
                State::Discovered => State::Discovered,
                _ if room.has_skipped => State::Behind,
                _ => State::Unlisted,
            };
        }
        for is_confirmed in self.memberships.values_mut() {
            *is_confirmed = false;
        }
        self.resumes = resumes;
        self.listing = Some(Listing::default());
        self.retry.reset();
        (self.not_before, self.due) = (now, Some(now));
    }

    /// Returns whether the user is known to be a member of a room.
    pub fn is_member(&self, room: &str) -> bool {
        self.memberships.contains_key(room)
    }

    /// Returns whether entries of a room may be missing so far.
    pub fn is_behind(&self, room: &str) -> bool {
        self.rooms.get(room).is_some_and(Followed::is_behind)
    }

    /// Returns the position from which a `join` has to continue a room. Without one, the node continues the live entries.
    pub fn position(&self, room: &str) -> Option<&Position> {
        let room = self.rooms.get(room)?;
        match room.state {
            State::Live { .. } => room.stream.arrived.as_ref(),
            State::Unlisted | State::Behind | State::Asked { .. } => room.position(),
            // The start is not final yet: the list may show unread messages before it.
            State::Discovered => None,
        }
    }

    /// Returns the progress in a room that is not joined.
    pub fn stream(&mut self, room: &str) -> Option<&mut Stream> {
        self.rooms.get_mut(room).map(|room| &mut room.stream)
    }

    fn follow(&mut self, room: &str, state: State) -> &mut Followed {
        let new = || Followed {
            stream: Stream::new(self.seen_max, None),
            start: None,
            state,
            has_skipped: false,
        };
        self.rooms.entry(room.to_owned()).or_insert_with(new)
    }

    /// Returns the initial state for a room that the client learns of from the list or from a live entry.
    fn state_of_unknown(&self) -> State {
        let may_be_behind = self.resumes && self.listing.is_some();
        if may_be_behind { State::Unlisted } else { LIVE }
    }

    /// Returns whether a live entry of a room that is not joined goes to the program.
    pub fn admits(&mut self, name: &str, at: &Position) -> bool {
        let is_listing = self.listing.is_some();
        let room = match self.rooms.get_mut(name) {
            Some(room) => room,
            None => self.follow(name, self.state_of_unknown()),
        };
        let has_position = room.position().is_some();
        match &mut room.state {
            State::Live { shown } => match shown {
                Some(shown) if shown.covers(at) => return false,
                // Positions of different epochs cannot be compared, so only the history can tell
                // whether the program has this entry.
                Some(shown) if shown.epoch != at.epoch => room.state = State::Behind,
                _ => {
                    *shown = None;
                    return true;
                }
            },
            State::Unlisted if has_position => room.state = State::Behind,
            State::Unlisted => {
                room.start_by(Position::new(&at.epoch, at.offset.saturating_sub(1)));
                room.state = if is_listing {
                    State::Discovered
                } else {
                    State::Behind
                };
            }
            State::Asked { skipped, .. } => *skipped = Some(at.clone()),
            State::Discovered | State::Behind => {}
        }
        if room.state == State::Behind {
            self.ask_soon();
        }
        false
    }

    /// Takes a live entry that was not admitted, and holds it if its room is behind.
    pub fn hold(&mut self, entry: Entry) {
        let (stream, position) = entry.stream_and_position();
        let room = room_of(stream).and_then(|room| self.rooms.get_mut(room));
        if let Some(room) = room.filter(|room| room.is_behind() && position.is_some()) {
            room.has_skipped = true;
            if self.held.len() == HELD_MAX {
                self.held.pop_front();
            }
            self.held.push_back(entry);
        }
    }

    /// Makes a room live without its history, and returns the entries that were held.
    pub fn release(&mut self, name: &str) -> VecDeque<Entry> {
        self.ask_soon();
        if let Some(room) = self.rooms.get_mut(name) {
            (room.state, room.has_skipped) = (LIVE, false);
        }
        let released;
        (released, self.held) = self.held.drain(..).partition(|entry| is_of(entry, name));
        released
    }

    /// Handles the start of the user's own membership, or a change of its rights. The session gets the entries after
    /// `start`, which is `None` for a room that is joined.
    pub fn added(&mut self, name: &str, start: Option<Position>) {
        if let Some(start) = start {
            let state = self.state_of_unknown();
            if state == LIVE {
                self.subscribed(name);
            }
            let room = self.follow(name, state);
            if room.position().is_none() {
                room.start = Some(start);
                if room.state == State::Unlisted {
                    // The user may have become a member while the client was disconnected, and this
                    // event may only change its rights. Then there are older entries to fetch.
                    room.state = State::Discovered;
                }
            }
        }
        self.memberships.insert(name.to_owned(), true);
    }

    /// Handles the end of the user's own membership.
    pub fn removed(&mut self, room: &str) {
        self.memberships.remove(room);
        self.take(room);
    }

    /// Starts to follow a room from now on. If the client already follows the room, it keeps its position.
    pub fn subscribed(&mut self, room: &str) {
        // An old position in a room that is not the user's is left over from an earlier
        // subscription. There is nothing to fetch from it.
        let is_stale = |followed: &Followed| followed.is_behind() && !followed.has_skipped;
        if !self.is_member(room) && self.rooms.get(room).is_some_and(is_stale) {
            self.take(room);
        }
        self.follow(room, LIVE);
    }

    /// Stops following a room, and returns its progress.
    pub fn take(&mut self, name: &str) -> Option<Stream> {
        let room = self.rooms.remove(name)?;
        self.held.retain(|entry| !is_of(entry, name));
        if room.asked().is_some() {
            // The room's request no longer counts against `REQUESTS_MAX`, so another room can be fetched.
            self.ask_soon();
        }
        Some(room.stream)
    }

    /// Follows a room of the user that is no longer joined. Its entries may have been skipped while it was rejoined.
    pub fn resume(&mut self, room: &str, mut stream: Stream) {
        stream.remember(self.seen_max);
        self.follow(room, State::Behind).stream = stream;
        self.ask_soon();
    }

    fn ask_soon(&mut self) {
        self.due = Some(self.not_before);
    }

    fn ask_later(&mut self, now: Instant, random: &mut StdRng) {
        self.not_before = now + self.retry.next(random.random());
        self.ask_soon();
    }

    /// Returns the requests that are due.
    pub fn requests(&mut self, now: Instant, random: &mut StdRng) -> Vec<Vec<u8>> {
        self.due = None;
        let mut texts = Vec::new();
        if let Some(listing) = self
            .listing
            .as_mut()
            .filter(|listing| listing.asked.is_none())
        {
            let request = Request::Rooms {
                id: listing.asked.insert(id_from(random.random())),
                after: listing.after.as_deref(),
                limit: PAGE_ROOMS,
            };
            texts.push(request.encode());
        }
        let free = REQUESTS_MAX - self.rooms.values().filter_map(Followed::asked).count();
        let (active, quiet): (Vec<_>, Vec<_>) = self
            .rooms
            .iter_mut()
            .filter(|(_, room)| room.state == State::Behind)
            .partition(|(_, room)| room.has_skipped);
        for (name, room) in active.into_iter().chain(quiet).take(free) {
            let id = id_from(random.random());
            let request = Request::History {
                id: &id,
                stream: &format!("room:{name}"),
                before: None,
                since: room.position(),
                changes: Some(true),
                limit: PAGE_ENTRIES,
            };
            texts.push(request.encode());
            room.state = State::Asked { id, skipped: None };
            self.not_before = now + PACE;
        }
        texts
    }

    /// Returns whether this is the id of the request for the list.
    pub fn awaits_list(&self, id: &str) -> bool {
        let listing = self.listing.as_ref();
        listing.is_some_and(|listing| listing.asked.as_deref() == Some(id))
    }

    /// Returns the room whose history was requested under this id.
    pub fn awaits_page(&self, reply: &str) -> Option<String> {
        let found = self
            .rooms
            .iter()
            .find(|(_, room)| room.asked() == Some(reply));
        found.map(|(name, _)| name.clone())
    }

    /// Handles a temporary refusal of the request for a room's history, or for the list.
    pub fn repeat(&mut self, now: Instant, room: Option<&str>, random: &mut StdRng) {
        if let Some(room) = room.and_then(|room| self.rooms.get_mut(room)) {
            room.state = State::Behind;
        } else if let Some(listing) = &mut self.listing {
            listing.asked = None;
        }
        self.ask_later(now, random);
    }

    /// Handles a page of the list. `None` means that the node has refused the list for good.
    pub fn listed(
        &mut self,
        now: Instant,
        page: Option<Conversations>,
        is_joined: impl Fn(&str) -> bool,
        random: &mut StdRng,
    ) {
        let mut next = Listing {
            is_partial: self
                .listing
                .as_ref()
                .is_some_and(|listing| listing.is_partial),
            ..Listing::default()
        };
        if let Some(page) = page {
            next.after = page.next;
            next.is_partial |= !page.unavailable.is_empty();
            for room in page.rooms {
                self.memberships.insert(room.room.clone(), true);
                // Without a `start` the session does not listen in the room yet.
                next.is_partial |= room.start.is_none();
                if let Some(start) = room.start.clone().filter(|_| !is_joined(&room.room)) {
                    let state = self.state_of_unknown();
                    self.follow(&room.room, state).listed(room, start);
                }
            }
        }
        self.ask_soon();
        if next.after.is_some() {
            self.listing = Some(next);
            return;
        }
        for room in self.rooms.values_mut() {
            if room.state == State::Discovered {
                room.state = State::Behind;
            }
        }
        if next.is_partial {
            self.listing = Some(Listing::default());
            return self.ask_later(now, random);
        }
        self.listing = None;
        // Paging misses a room that moves to an earlier page meanwhile. So a missing room
        // loses its membership now, but keeps its position until the next list.
        let memberships = &mut self.memberships;
        self.rooms
            .retain(|name, room| room.state != State::Unlisted || memberships.contains_key(name));
        memberships.retain(|_, is_confirmed| *is_confirmed);
    }

    /// Records that a page of history has shown a room up to `end`, and whether there is `more`.
    pub fn paged(&mut self, name: &str, end: Position, more: bool) {
        self.retry.reset();
        self.ask_soon();
        let Some(room) = self.rooms.get_mut(name) else {
            return;
        };
        room.stream.reach(end.clone());
        // Entries that were skipped before the request was sent are covered by the history. Only a later one can be missing.
        let lacks_some =
            matches!(&room.state, State::Asked { skipped: Some(at), .. } if !end.covers(at));
        let is_behind = more || lacks_some;
        let is_later = |at: &Position| is_behind && at.epoch == end.epoch && at.offset > end.offset;
        self.held.retain(|entry| {
            !is_of(entry, name) || entry.stream_and_position().1.is_some_and(is_later)
        });
        room.has_skipped &= is_behind;
        room.state = if is_behind {
            State::Behind
        } else {
            State::Live { shown: Some(end) }
        };
    }
}
