//! Catches up on the user's conversations after a reconnect.
//!
//! A member gets the entries of its rooms without a `join`, but a node replays nothing when it connects. So each
//! connection lists the rooms. The first list gives the positions. After a later one the client reads the history of each
//! room that has gone on, from its position. It does not `join` for this, because others would see that.
//!
//! While a room is behind, its live entries are skipped, not buffered: the history has them, too. The room is live again
//! after a page that has reached the end and covers all that was skipped.

use std::collections::{BTreeMap, HashMap};
use std::time::{Duration, Instant};

use rand::RngExt as _;
use rand::rngs::StdRng;

use super::progress::Stream;
use crate::client::conversations::{Conversation, Conversations};
use crate::client::messages::Position;
use crate::client::requests::{Request, id_from};
use crate::util::backoff::Backoff;

/// At most this many requests for history in [`PACE`], so that most of the node's 200 a second are left to the program.
const REQUESTS_MAX: usize = 8;
const PACE: Duration = Duration::from_millis(100);
/// Maximum delay before a refused request is repeated.
const RETRY_MAX: Duration = Duration::from_secs(5);
/// The longest page of rooms that nodes allow.
const PAGE_ROOMS: u32 = 1000;
/// Entries in a page of history. The queue of events may exceed its limit by one page.
const PAGE_ENTRIES: u32 = 256;
/// Messages that a room remembers at least, to drop repeats. Few, because a user may have thousands of rooms, and
/// positions find the usual repeats.
const SEEN_MAX: usize = 256;

/// The rooms whose entries come without a `join`, and the requests that keep them complete.
#[derive(Debug)]
pub(super) struct CatchUp {
    /// The user's rooms, joined or not, and whether the current connection has confirmed them. Nodes limit their number.
    memberships: HashMap<String, bool>,
    /// Rooms that are not joined. One that two complete lists have lacked is forgotten.
    rooms: BTreeMap<String, Followed>,
    /// `None` when the current connection has a complete list.
    listing: Option<Listing>,
    /// There was a connection before the current one.
    resumes: bool,
    seen_max: usize,
    retry: Backoff,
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
    /// An earlier page has named unavailable rooms.
    is_partial: bool,
}

#[derive(Debug)]
struct Followed {
    stream: Stream,
    /// Stands for the position until an entry has arrived.
    start: Option<Position>,
    state: State,
}

#[derive(Debug, PartialEq, Eq)]
enum State {
    /// Live entries go to the program, except those up to `shown`, which it has.
    Live { shown: Option<Position> },
    /// Live, but the user has just become a member, and nothing has arrived. An empty page of history will give the
    /// position. `asked` is the id of its request.
    Added { asked: Option<String> },
    /// The list will tell whether the client has missed something.
    Unlisted,
    /// Live entries of an unknown room were skipped. The list will tell where the user has stopped reading.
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
            State::Added { asked } => asked.as_deref(),
            State::Live { .. } | State::Unlisted | State::Discovered | State::Behind => None,
        }
    }

    fn position(&self) -> Option<&Position> {
        self.stream.arrived.as_ref().or(self.start.as_ref())
    }

    /// Handles the room's entry in the list.
    fn listed(&mut self, Conversation { read, top, .. }: Conversation) {
        match (&self.state, self.position()) {
            (State::Live { .. }, None) => self.start = Some(top),
            (State::Unlisted, position) => {
                // In a room without a position the client has missed what the user has not read.
                let position = position.cloned().unwrap_or(read);
                self.start = Some(position.clone());
                self.state = if position.covers(&top) {
                    let shown = Some(position);
                    State::Live { shown }
                } else {
                    State::Behind
                };
            }
            (State::Discovered, start) => {
                // The user may have read the skipped entries on another device.
                if !start.is_some_and(|start| read.covers(start)) {
                    self.start = Some(read);
                }
                self.state = State::Behind;
            }
            (State::Live { .. } | State::Added { .. } | State::Behind | State::Asked { .. }, _) => {
            }
        }
    }
}

impl CatchUp {
    /// Knows no rooms, and asks nothing before [`Self::welcomed`].
    pub fn new(now: Instant, seen_max: usize) -> Self {
        Self {
            memberships: HashMap::new(),
            rooms: BTreeMap::new(),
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
            if room.state != State::Discovered {
                room.state = State::Unlisted;
            }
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
        let room = self.rooms.get(room);
        room.is_some_and(|room| !matches!(room.state, State::Live { .. } | State::Added { .. }))
    }

    /// Returns the position up to which the client has a room that it has not joined.
    pub fn position(&self, room: &str) -> Option<&Position> {
        self.rooms.get(room)?.position()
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
        };
        self.rooms.entry(room.to_owned()).or_insert_with(new)
    }

    /// The state of a room that the client first hears of by the list or by an entry.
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
                // Nothing tells whether the program has this entry.
                Some(shown) if shown.epoch != at.epoch => room.state = State::Behind,
                _ => {
                    *shown = None;
                    return true;
                }
            },
            State::Added { .. } => return true,
            State::Unlisted if has_position => room.state = State::Behind,
            State::Unlisted => {
                room.start = Some(Position::new(&at.epoch, at.offset.saturating_sub(1)));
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

    /// Handles a change of the user's own membership.
    pub fn membership_changed(&mut self, room: &str, is_member: bool, is_joined: bool) {
        if !is_member {
            self.memberships.remove(room);
            self.take(room);
            return;
        }
        if !is_joined {
            self.subscribed(room);
            let room = self.follow(room, LIVE);
            if room.state == LIVE && room.position().is_none() {
                room.state = State::Added { asked: None };
                self.ask_soon();
            }
        }
        self.memberships.insert(room.to_owned(), true);
    }

    /// Records that the entries of a room that is not joined begin here, unless the user was its member before.
    pub fn subscribed(&mut self, room: &str) {
        if !self.is_member(room) && self.is_behind(room) {
            self.take(room);
        }
        self.follow(room, LIVE);
    }

    /// Ends the following of a room, and returns its progress.
    pub fn take(&mut self, room: &str) -> Option<Stream> {
        let room = self.rooms.remove(room)?;
        if room.asked().is_some() {
            // Another room may use its place.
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
        if let Some(listing) = self.listing.as_mut().filter(|it| it.asked.is_none()) {
            let request = Request::Rooms {
                id: listing.asked.insert(id_from(random.random())),
                after: listing.after.as_deref(),
                limit: PAGE_ROOMS,
            };
            texts.push(request.encode());
        }
        let free = REQUESTS_MAX - self.rooms.values().filter_map(Followed::asked).count();
        let due = (self.rooms.iter_mut())
            .filter(|(_, room)| matches!(room.state, State::Behind | State::Added { asked: None }));
        for (name, room) in due.take(free) {
            let (id, is_behind) = (id_from(random.random()), room.state == State::Behind);
            let request = Request::History {
                id: &id,
                stream: &format!("room:{name}"),
                before: None,
                since: room.position().filter(|_| is_behind),
                changes: is_behind.then_some(true),
                limit: if is_behind { PAGE_ENTRIES } else { 0 },
            };
            texts.push(request.encode());
            room.state = if is_behind {
                State::Asked { id, skipped: None }
            } else {
                State::Added { asked: Some(id) }
            };
            self.not_before = now + PACE;
        }
        texts
    }

    /// Returns whether this is the id of the request for the list.
    pub fn awaits_list(&self, id: &str) -> bool {
        let listing = self.listing.as_ref();
        listing.is_some_and(|it| it.asked.as_deref() == Some(id))
    }

    /// Returns the room whose history was requested under this id.
    pub fn awaits_page(&self, reply: &str) -> Option<String> {
        let found = self.rooms.iter().find(|(_, it)| it.asked() == Some(reply));
        found.map(|(name, _)| name.clone())
    }

    /// Handles a temporary refusal of the request for a room's history, or for the list.
    pub fn repeat(&mut self, now: Instant, room: Option<&str>, random: &mut StdRng) {
        if let Some(room) = room.and_then(|room| self.rooms.get_mut(room)) {
            room.state = match room.state {
                State::Added { .. } => State::Added { asked: None },
                _ => State::Behind,
            };
        } else if let Some(listing) = &mut self.listing {
            listing.asked = None;
        }
        self.ask_later(now, random);
    }

    /// Handles a page of the list. `None` stands for a node that will give none.
    pub fn listed(
        &mut self,
        now: Instant,
        page: Option<Conversations>,
        is_joined: impl Fn(&str) -> bool,
        random: &mut StdRng,
    ) {
        let mut next = Listing {
            is_partial: self.listing.as_ref().is_some_and(|it| it.is_partial),
            ..Listing::default()
        };
        if let Some(page) = page {
            next.after = page.next;
            next.is_partial |= !page.unavailable.is_empty();
            for room in page.rooms {
                self.memberships.insert(room.room.clone(), true);
                if !is_joined(&room.room) {
                    let state = self.state_of_unknown();
                    self.follow(&room.room, state).listed(room);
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
        // A list lacks a room that moves to an earlier page meanwhile. So its position stays until the next list.
        let memberships = &mut self.memberships;
        (self.rooms)
            .retain(|name, room| room.state != State::Unlisted || memberships.contains_key(name));
        memberships.retain(|_, is_confirmed| *is_confirmed);
    }

    /// Records that a page of history has shown a room up to `end`, and whether there is `more`.
    pub fn paged(&mut self, room: &str, end: Position, more: bool) {
        self.retry.reset();
        self.ask_soon();
        let Some(room) = self.rooms.get_mut(room) else {
            return;
        };
        room.stream.reach(end.clone());
        // Entries that were skipped before the request are older than the page.
        let lacks_some =
            matches!(&room.state, State::Asked { skipped: Some(at), .. } if !end.covers(at));
        room.state = if more || lacks_some {
            State::Behind
        } else {
            State::Live { shown: Some(end) }
        };
    }

    /// Goes on with the live entries of a room, without its history. `top` is its position until one of them arrives.
    pub fn go_live(&mut self, room: &str, top: Option<Position>) {
        self.ask_soon();
        if let Some(room) = self.rooms.get_mut(room) {
            room.state = LIVE;
            room.start = room.start.take().or(top);
        }
    }
}
