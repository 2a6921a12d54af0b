//! This node's readers and their registrations with stream owners.
//!
//! A *reader* is a session reading its inbox, or this node reading a room for all its sessions. In
//! the normal case:
//!
//! 1. `open` adds the reader, and `register` builds the request to the stream's owner.
//! 2. `handle_response` records the position at which the owner starts the reader.
//! 3. `handle_delivery` verifies that each delivery continues from the reader's position, and
//!    advances that position.
//! 4. After a gap, a reconnect or an ownership change, the reader registers again from its
//!    position.
//!
//! Each registration has a new *nonce*. Deliveries and responses carry it, so we can ignore those
//! that belong to an earlier registration.
//!
//! *Invariant:* every reader is either subscribed at its owner, has a registration in flight, or is
//! scheduled to register again. If its stream is unavailable, the reader is subscribed without a
//! position, and is said to be *waiting*.

use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::{Position, Resume};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::error::Outcome;
use ringpost_common::id::{SessionId, StreamKey};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Outgoing};
use ringpost_protocol::link::{Delivery, Registration, ReplyBody, Request};

use crate::subsystem::{Context, PeerRequest, Recovery, Response, SessionHandle};

/// Time allowed for a client to move to another node, including a slow handshake and one retry.
const MOVE_TIME_MS: u64 = 11_000;
/// How often waiting readers are reconsidered when ownership has not changed.
const WAITING_RETRY: Duration = Duration::from_secs(1);
/// How many times a quiet reader re-registers during a position's lifetime. A client that joins a
/// room inherits the node's position, which can be up to two such periods old.
const QUIET_PERIODS: u32 = 16;
/// Minimum interval between a quiet reader's registrations.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(1);

/// Identifies a reader.
pub type ReaderId = (StreamKey, SessionId);

/// The readers of one shard's streams. `T` is a handle that the caller attaches to each.
#[derive(Debug)]
pub struct Readers<T> {
    by_key: Map<StreamKey, Vec<Reader<T>>>,
    /// Readers that need to register again.
    due: Set<ReaderId>,
    /// Readers whose partitions are unavailable. An outage can last for hours, so they are grouped
    /// to cost only one check per partition.
    waiting: Map<PartitionId, Set<ReaderId>>,
    /// When to check those partitions next.
    waiting_due: Duration,
    /// The most recent nonce. Nonces start at the node's generation, a millisecond timestamp, so a
    /// delivery meant for a previous process never matches a current registration. The session ID
    /// is not enough, because every process subscribes to rooms under the same one.
    last_nonce: u64,
    /// When the current round of [`Self::next_quiet`] started.
    round_started_at: Duration,
    /// Number of streams visited in the current round.
    visited: usize,
}

/// A reader on this node.
#[derive(Debug)]
#[expect(clippy::struct_excessive_bools, reason = "the flags are independent")]
pub struct Reader<T> {
    pub id: SessionId,
    pub handle: T,
    /// When the reader was opened, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Where the reader resumes, or `None` if it only wants transient messages.
    pub resume: Option<Resume>,
    /// Whether the session is moving to another node.
    pub departure: Departure,
    /// Whether the reader may have been unknown to the owner for a while. A registration sets this
    /// unless it only renews a confirmed one with the same owner. The caller clears it.
    pub has_lapsed: bool,
    /// The owner that the reader last registered with, possibly this node.
    owner: Option<NodeId>,
    /// Identifies the latest registration. Deliveries and responses with any other nonce are stale.
    nonce: u64,
    /// Whether the owner has confirmed the latest registration, including a position if the reader
    /// wants one.
    is_registered: bool,
    /// Whether the owner last responded that the stream is unavailable.
    is_waiting: bool,
    admission: Admission,
    /// Whether the reader has had no delivery since [`Readers::next_quiet`] last visited it.
    is_quiet: bool,
    /// Whether the reader had no capacity for its last delivery.
    is_full: bool,
}

/// The fullest admission that any owner has granted a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    None,
    /// Admitted while the stream was unavailable. The user counts as online, but the session limit
    /// can still reject the reader.
    WithoutPosition,
    Full,
}

/// The progress of a session's move to another node.
///
/// The owner must learn of the move before the client does. The replacement session connects before
/// this one closes, so the owner temporarily exempts this one from the session limit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    Staying,
    /// The client will be redirected once the owner confirms the next registration.
    Planned,
    Redirected,
}

/// A registration that is awaiting its response.
#[derive(Debug)]
pub struct SentRegistration {
    pub key: StreamKey,
    pub id: SessionId,
    nonce: u64,
}

/// The requests that make up a registration, in the order they must be sent.
#[derive(Debug)]
pub struct RegistrationRequests {
    /// Addressed to the previous owner, if ownership has changed.
    pub unregister: Option<PeerRequest<SentRegistration>>,
    pub register: PeerRequest<SentRegistration>,
}

/// The result of a successful registration.
#[derive(Debug, Clone, Copy)]
pub struct Accepted {
    /// Whether this is the first time any owner has accepted the reader.
    pub is_first: bool,
    /// Where the reader asked to resume.
    pub requested: Option<Resume>,
    /// `None` if the reader wants no position, or if the stream is unavailable.
    pub start: Option<Start>,
    /// See [`ReplyBody::Registered`].
    pub checks_members: bool,
}

impl<T> Reader<T> {
    /// Returns whether any owner has accepted the reader.
    pub fn is_admitted(&self) -> bool {
        self.admission != Admission::None
    }

    pub fn is_registered(&self) -> bool {
        self.is_registered
    }

    pub fn is_waiting(&self) -> bool {
        self.is_waiting
    }

    /// Returns the nonce of the latest registration.
    pub fn nonce(&self) -> u64 {
        self.nonce
    }
}

impl<T> Readers<T> {
    /// Creates an empty set of readers for a node running as `generation`.
    pub fn new(generation: Generation) -> Self {
        Self {
            by_key: Map::default(),
            due: Set::default(),
            waiting: Map::default(),
            waiting_due: Duration::ZERO,
            // Leave headroom below the largest number that a link can carry.
            last_nonce: generation.0 % (1 << 48),
            round_started_at: Duration::ZERO,
            visited: 0,
        }
    }

    /// Adds a reader. The caller must [register](Self::register) it next.
    pub fn open(
        &mut self,
        ctx: &Context<'_>,
        (key, id): ReaderId,
        handle: T,
        resume: Option<Resume>,
    ) {
        let readers = self.by_key.entry(key).or_default();
        // Almost every user has a single session, but `Vec` would allocate room for four.
        readers.reserve_exact(1);
        readers.push(Reader {
            id,
            handle,
            since_ms: ctx.unix_ms(),
            resume,
            departure: Departure::Staying,
            has_lapsed: false,
            owner: None,
            nonce: 0,
            is_registered: false,
            is_waiting: false,
            admission: Admission::None,
            is_quiet: false,
            is_full: false,
        });
    }

    /// Removes a reader. Returns the request that unregisters it from its owner.
    pub fn close<A>(
        &mut self,
        ctx: &Context<'_>,
        key: &StreamKey,
        id: SessionId,
    ) -> Option<PeerRequest<A>> {
        let readers = self.by_key.get_mut(key)?;
        let index = readers.iter().position(|reader| reader.id == id)?;
        let reader = readers.swap_remove(index);
        if readers.is_empty() {
            self.by_key.swap_remove(key);
        }
        for waiting in self.waiting.values_mut() {
            waiting.swap_remove(&(key.clone(), id));
        }
        Some(unregister(ctx, &reader.owner?, key, id))
    }

    pub fn get(&self, key: &StreamKey, id: SessionId) -> Option<&Reader<T>> {
        self.of(key).iter().find(|reader| reader.id == id)
    }

    pub fn get_mut(&mut self, key: &StreamKey, id: SessionId) -> Option<&mut Reader<T>> {
        let readers = self.by_key.get_mut(key)?;
        readers.iter_mut().find(|reader| reader.id == id)
    }

    /// Returns the readers of a stream.
    pub fn of(&self, key: &StreamKey) -> &[Reader<T>] {
        self.by_key.get(key).map_or(&[], Vec::as_slice)
    }

    /// Returns all readers, grouped by stream.
    pub fn all(&self) -> impl Iterator<Item = &Reader<T>> {
        self.by_key.values().flatten()
    }

    /// Starts a new registration with the stream's current owner.
    pub fn register(
        &mut self,
        ctx: &Context<'_>,
        key: &StreamKey,
        id: SessionId,
    ) -> Option<RegistrationRequests> {
        self.last_nonce += 1;
        let nonce = self.last_nonce;
        let owner = ctx.owner_of(key);
        let reader = self.get_mut(key, id)?;
        let former = reader.owner.replace(owner.clone());
        reader.has_lapsed |= !reader.is_registered || former.as_ref() != Some(owner);
        reader.is_registered = false;
        reader.nonce = nonce;
        let request = Request::Register(Registration {
            key: key.clone(),
            session: id,
            nonce,
            since_ms: reader.since_ms,
            resume: reader.resume,
            new: reader.admission != Admission::Full,
            is_admitted: reader.is_admitted(),
            leaving_ms: match reader.departure {
                Departure::Staying => 0,
                Departure::Planned | Departure::Redirected => MOVE_TIME_MS,
            },
        });
        let former = former.filter(|former| former != owner);
        let sent = SentRegistration {
            key: key.clone(),
            id,
            nonce,
        };
        Some(RegistrationRequests {
            unregister: former.map(|former| unregister(ctx, &former, key, id)),
            register: PeerRequest::new(ctx, owner, request, Some(sent)),
        })
    }

    /// Returns the reader that sent this registration, unless it has since closed or registered
    /// again.
    pub fn awaiting(&mut self, sent: &SentRegistration) -> Option<&mut Reader<T>> {
        let reader = self.get_mut(&sent.key, sent.id);
        reader.filter(|reader| !reader.is_registered && reader.nonce == sent.nonce)
    }

    /// Handles the response to a registration. A failed registration is retried on the next tick.
    pub fn handle_response(
        &mut self,
        ctx: &Context<'_>,
        sent: &SentRegistration,
        response: &Response,
    ) -> Option<Accepted> {
        let reader = self.awaiting(sent)?;
        let id = || (sent.key.clone(), sent.id);
        if response.outcome != Outcome::Done {
            reader.is_waiting = false;
            self.due.insert(id());
            return None;
        }
        let mut accepted = Accepted {
            is_first: !reader.is_admitted(),
            requested: reader.resume,
            start: None,
            checks_members: false,
        };
        if let ReplyBody::Registered {
            position,
            recovered,
            checks_members,
        } = response.body
        {
            accepted.start = Some((position, recovered));
            accepted.checks_members = checks_members;
            reader.resume = Some(Resume::After(position));
        }
        // If we asked for a position and received none, the stream is unavailable and we must wait.
        reader.is_waiting = accepted.requested.is_some() && accepted.start.is_none();
        reader.is_registered = !reader.is_waiting;
        if reader.is_registered {
            reader.admission = Admission::Full;
            return Some(accepted);
        }
        if accepted.is_first {
            reader.admission = Admission::WithoutPosition;
        }
        let waiting = self.waiting.entry(ctx.partition(&sent.key)).or_default();
        waiting.insert(id());
        Some(accepted)
    }

    /// Advances a reader to the end of a delivery. Returns the reader and its previous position.
    /// Messages up to that position are duplicates.
    ///
    /// # Errors
    /// Returns the outcome to report to the owner, which is `Done` if the reader is already past
    /// the delivery. The reader's position is unchanged.
    pub fn handle_delivery(
        &mut self,
        delivery: &Delivery,
        has_capacity: impl FnOnce(&T) -> bool,
    ) -> Result<(&Reader<T>, Position), Outcome> {
        let readers = self.by_key.get_mut(&delivery.key).into_iter().flatten();
        let mut readers = readers.filter(|reader| reader.id == delivery.session);
        let reader = readers.find(|reader| reader.nonce == delivery.nonce);
        let reader = reader.ok_or(Outcome::NotOwner)?;
        if !reader.is_registered {
            // The delivery overtook the response to the registration.
            return Err(Outcome::Busy);
        }
        // Offsets within one registration belong to the same history, so they are comparable.
        let previous = reader.resume.and_then(Resume::position);
        let Some(previous) = previous.filter(|previous| delivery.after.offset <= previous.offset)
        else {
            // The owner sent this before it learned that we rejected the previous one.
            if reader.is_full && delivery.after.offset <= delivery.position.offset {
                return Err(Outcome::Busy);
            }
            // There is a gap before this delivery, so register again from the reader's position.
            reader.is_registered = false;
            self.due.insert((delivery.key.clone(), reader.id));
            return Err(Outcome::OutOfOrder);
        };
        reader.is_full = !has_capacity(&reader.handle);
        if reader.is_full {
            return Err(Outcome::Busy);
        }
        // If the replies to several deliveries were lost, the retry can end before the last did.
        if delivery.position.offset < previous.offset {
            return Err(Outcome::Done);
        }
        reader.resume = Some(Resume::After(delivery.position));
        reader.is_quiet = false;
        Ok((reader, previous))
    }

    /// Returns the readers that last registered with `node`.
    pub fn registered_at(&self, node: &NodeId) -> Vec<ReaderId> {
        self.find(|_, owner| owner == Some(node))
    }

    /// Returns the readers whose stream has changed owners since they last registered.
    pub fn with_new_owner(&self, ctx: &Context<'_>) -> Vec<ReaderId> {
        self.find(|key, owner| owner != Some(ctx.owner_of(key)))
    }

    fn find(&self, predicate: impl Fn(&StreamKey, Option<&NodeId>) -> bool) -> Vec<ReaderId> {
        let mut found = Vec::new();
        for (key, readers) in &self.by_key {
            let matching = readers
                .iter()
                .filter(|reader| predicate(key, reader.owner.as_ref()));
            found.extend(matching.map(|reader| (key.clone(), reader.id)));
        }
        found
    }

    /// Takes the readers that should register again: those whose registration failed, and waiting
    /// readers whose partition may have become available. The latter are checked about once per
    /// second, or immediately if `owners_changed`.
    pub fn take_due(&mut self, ctx: &Context<'_>, owners_changed: bool) -> Vec<ReaderId> {
        if owners_changed || ctx.now >= self.waiting_due {
            self.waiting_due = ctx.now + WAITING_RETRY;
            self.waiting.retain(|&partition, readers| {
                // Without a quorum this node's partition map may be stale, so only the owner can
                // tell.
                let may_be_served = !ctx.is_waiting(partition)
                    || ctx.is_cut_off && ctx.remote_owner(partition).is_some();
                if may_be_served {
                    self.due.extend(std::mem::take(readers));
                }
                !readers.is_empty()
            });
        }
        std::mem::take(&mut self.due)
            .into_iter()
            .filter(|(key, id)| {
                self.get(key, *id)
                    .is_some_and(|reader| !reader.is_registered)
            })
            .collect()
    }

    /// Returns the next few idle readers that must re-register to keep their positions valid.
    ///
    /// Some time after a stream becomes empty, its partition stops tracking what it dropped. It can
    /// then no longer assure a client with an older position that nothing was missed. Registering
    /// moves the position to the end of the partition, which avoids this.
    ///
    /// Each reader is visited once per period. It is returned if it has had no delivery since the
    /// previous visit and satisfies `predicate`.
    pub fn next_quiet(
        &mut self,
        ctx: &Context<'_>,
        predicate: impl Fn(&T) -> bool,
    ) -> Vec<ReaderId> {
        let period =
            (Duration::from_millis(ctx.position_ms()) / QUIET_PERIODS).max(QUIET_PERIOD_MIN);
        // Spread the visits evenly: when half of the period has elapsed, we should have visited
        // half of the streams. This call covers `first..end`.
        let first = self.visited;
        let total = self.by_key.len();
        let elapsed = ctx.now.saturating_sub(self.round_started_at).min(period);
        let end = total as u128 * elapsed.as_millis() / period.as_millis();
        let end = usize::try_from(end).unwrap_or(total);
        if elapsed < period {
            self.visited = first.max(end);
        } else {
            (self.round_started_at, self.visited) = (ctx.now, 0);
        }
        let mut quiet = Vec::new();
        for index in first..end {
            let Some((key, readers)) = self.by_key.get_index_mut(index) else {
                break;
            };
            for reader in readers {
                // Every visit sets the flag, and every delivery clears it.
                if std::mem::replace(&mut reader.is_quiet, true)
                    && reader.is_registered
                    && reader.resume.is_some()
                    && predicate(&reader.handle)
                {
                    quiet.push((key.clone(), reader.id));
                }
            }
        }
        quiet
    }
}

/// Returns a request that removes a subscriber. If the request is lost, the owner keeps the
/// subscriber until the link reconnects.
fn unregister<A>(
    ctx: &Context<'_>,
    owner: &NodeId,
    key: &StreamKey,
    id: SessionId,
) -> PeerRequest<A> {
    PeerRequest::new(ctx, owner, Request::Unregister(key.clone(), id), None)
}

/// Sends a position update to the `sessions` whose protocol uses them. They must already have all
/// of the stream's messages up to `position`.
pub fn send_position<'a, S: SessionHandle>(
    ctx: &Context<'_>,
    stream: &StreamKey,
    position: Position,
    sessions: impl IntoIterator<Item = &'a S>,
) {
    let event = Outgoing::from(Event::Position {
        stream: stream.clone(),
        position,
        valid_ms: ctx.position_ms(),
    });
    for session in sessions {
        if session.needs().recovery == Recovery::AllOrNothing {
            session.push_paced(event.clone());
        }
    }
}
