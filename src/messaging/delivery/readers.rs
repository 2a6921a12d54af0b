//! The readers of this node, and their registrations at the owners of their streams.
//!
//! *Invariant:* each reader is a subscriber at its owner, is registering, or is due to register again. A reader whose stream is
//! not served is a subscriber without a position: it *waits*.

use std::time::Duration;

use ringpost_base::error::Outcome;
use ringpost_base::id::{Generation, NodeId, SessionId, StreamKey};
use ringpost_base::util::map::{Map, Set};
use ringpost_chat::{Position, Resume};
use ringpost_cluster::ring::PartitionId;
use ringpost_protocol::client::room::Start;
use ringpost_protocol::client::{Event, Outgoing};
use ringpost_protocol::link::{Answer, Delivery, Registration, Request};

use crate::subsystem::{Context, PeerRequest, Recovery, Response, SessionHandle};

/// Time that a client has for its move to another node, with a slow handshake and another try.
const MOVE_TIME_MS: u64 = 11_000;
/// Time after which a waiting reader may register again without any news.
const WAITING_RETRY: Duration = Duration::from_secs(1);
/// Number of times that a quiet reader registers while a position stays valid. A client that joins a room gets the position of
/// the node, which is up to two such periods old.
const QUIET_PERIODS: u32 = 16;
/// Minimum time between two such registrations.
const QUIET_PERIOD_MIN: Duration = Duration::from_secs(1);

/// Names a reader.
pub type ReaderId = (StreamKey, SessionId);

/// Readers of the streams of one shard. `T` is what the caller keeps with each.
#[derive(Debug)]
pub struct Readers<T> {
    by_key: Map<StreamKey, Vec<Reader<T>>>,
    /// Readers that have to register again.
    due: Set<ReaderId>,
    /// Readers whose partitions are not served. That can last for hours, so they cost nothing but a look at each partition.
    waiting: Map<PartitionId, Set<ReaderId>>,
    /// The time of the next such look.
    waiting_due: Duration,
    /// The last nonce. They begin at the node's generation, which counts milliseconds, so that a delivery for an earlier
    /// process fits no registration of this one. All processes subscribe to a room under the same session id.
    last_nonce: u64,
    /// When the present round of [`Self::next_quiet`] began.
    round_began: Duration,
    /// The number of streams that this round has visited.
    visited: usize,
}

/// A reader on this node.
#[derive(Debug)]
pub struct Reader<T> {
    pub id: SessionId,
    pub handle: T,
    /// When it began, in milliseconds since the Unix epoch.
    pub since_ms: u64,
    /// Place after which the reader continues. `None` if it only wants transient messages.
    pub resume: Option<Resume>,
    /// Whether the session is moving to another node.
    pub departure: Departure,
    /// The owner at which the reader has registered last, which may be this node.
    owner: Option<NodeId>,
    /// Number of that registration. Deliveries and answers with another one are outdated.
    nonce: u64,
    /// The owner has confirmed that registration, with a position if the reader wants one.
    is_registered: bool,
    /// The owner's last answer was that the stream is not served.
    is_waiting: bool,
    admission: Admission,
    /// The reader has got no delivery since [`Readers::next_quiet`] visited it.
    is_quiet: bool,
}

/// How far any owner has ever accepted a reader.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Admission {
    None,
    /// Its stream was not served. Its user is online, but the limit of sessions still applies to it.
    WithoutPosition,
    Full,
}

/// How far the move of a session to another node is. The owner has to know of the move before the client: its limit of sessions
/// ignores the session for a while, because the replacement connects before the session ends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Departure {
    Stays,
    /// The client is told when the owner has confirmed the next registration.
    Planned,
    Told,
}

/// A registration without a response yet.
#[derive(Debug)]
pub struct SentRegistration {
    pub key: StreamKey,
    pub id: SessionId,
    nonce: u64,
}

/// The requests for a new registration, in the order in which they have to be sent.
#[derive(Debug)]
pub struct Registering {
    /// For the former owner, if that is another node.
    pub unregister: Option<PeerRequest<SentRegistration>>,
    pub register: PeerRequest<SentRegistration>,
}

/// What an owner has answered to a registration that it has accepted.
#[derive(Debug, Clone, Copy)]
pub struct Accepted {
    /// No owner has accepted the reader before.
    pub is_first: bool,
    /// The place that the reader has asked for.
    pub asked: Option<Resume>,
    /// `None` if the reader wants no position, or the stream is not served.
    pub start: Option<Start>,
    /// See [`Answer::Registered`].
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

    /// Returns the number of the last registration.
    pub fn nonce(&self) -> u64 {
        self.nonce
    }
}

impl<T> Readers<T> {
    /// Creates the readers of a node in this generation.
    pub fn new(generation: Generation) -> Self {
        Self {
            by_key: Map::default(),
            due: Set::default(),
            waiting: Map::default(),
            waiting_due: Duration::ZERO,
            // The remainder leaves space below the greatest number that a link carries.
            last_nonce: generation.0 % (1 << 48),
            round_began: Duration::ZERO,
            visited: 0,
        }
    }

    /// Adds a reader, which has to [register](Self::register) next.
    pub fn open(
        &mut self,
        ctx: &Context<'_>,
        (key, id): ReaderId,
        handle: T,
        resume: Option<Resume>,
    ) {
        let readers = self.by_key.entry(key).or_default();
        // Nearly every user has one session, and `Vec` would allocate four places.
        readers.reserve_exact(1);
        readers.push(Reader {
            id,
            handle,
            since_ms: ctx.unix_ms(),
            resume,
            departure: Departure::Stays,
            owner: None,
            nonce: 0,
            is_registered: false,
            is_waiting: false,
            admission: Admission::None,
            is_quiet: false,
        });
    }

    /// Removes a reader. Returns the request that removes it at its owner.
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

    /// Returns all readers. Those of one stream follow each other.
    pub fn all(&self) -> impl Iterator<Item = &Reader<T>> {
        self.by_key.values().flatten()
    }

    /// Begins a new registration of a reader at the present owner of its stream.
    pub fn register(
        &mut self,
        ctx: &Context<'_>,
        key: &StreamKey,
        id: SessionId,
    ) -> Option<Registering> {
        self.last_nonce += 1;
        let (nonce, owner) = (self.last_nonce, ctx.owner_of(key));
        let reader = self.get_mut(key, id)?;
        let former = reader.owner.replace(owner.clone());
        (reader.is_registered, reader.nonce) = (false, nonce);
        let request = Request::Register(Registration {
            key: key.clone(),
            session: id,
            nonce,
            since_ms: reader.since_ms,
            resume: reader.resume,
            new: reader.admission != Admission::Full,
            is_admitted: reader.is_admitted(),
            leaving_ms: match reader.departure {
                Departure::Stays => 0,
                Departure::Planned | Departure::Told => MOVE_TIME_MS,
            },
        });
        let former = former.filter(|former| former != owner);
        let sent = SentRegistration {
            key: key.clone(),
            id,
            nonce,
        };
        Some(Registering {
            unregister: former.map(|former| unregister(ctx, &former, key, id)),
            register: PeerRequest::new(ctx, owner, request, Some(sent)),
        })
    }

    /// Returns the reader that waits for the response to this registration, unless it has ended or has registered again.
    pub fn awaiting(&mut self, sent: &SentRegistration) -> Option<&mut Reader<T>> {
        let reader = self.get_mut(&sent.key, sent.id);
        reader.filter(|reader| !reader.is_registered && reader.nonce == sent.nonce)
    }

    /// Takes the response to a registration. After a failure the reader registers again with the next tick.
    pub fn answered(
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
            asked: reader.resume,
            start: None,
            checks_members: false,
        };
        if let Answer::Registered {
            position,
            recovered,
            checks_members,
        } = response.answer
        {
            (accepted.start, accepted.checks_members) =
                (Some((position, recovered)), checks_members);
            reader.resume = Some(Resume::After(position));
        }
        reader.is_waiting = accepted.asked.is_some() && accepted.start.is_none();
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

    /// Moves a reader to the end of a delivery. Returns it with the position that it had, up to which the messages are repeats.
    ///
    /// # Errors
    /// The outcome for the owner. The reader stays where it is.
    pub fn take_delivery(
        &mut self,
        delivery: &Delivery,
        has_space: impl FnOnce(&T) -> bool,
    ) -> Result<(&Reader<T>, Position), Outcome> {
        let readers = self.by_key.get_mut(&delivery.key).into_iter().flatten();
        let mut readers = readers.filter(|reader| reader.id == delivery.session);
        let reader = readers.find(|reader| reader.nonce == delivery.nonce);
        let reader = reader.ok_or(Outcome::NotOwner)?;
        if !reader.is_registered {
            // The owner's answer to the registration has not arrived yet.
            return Err(Outcome::Busy);
        }
        // All offsets of one registration belong to the same history, so they can be compared.
        let had = reader.resume.and_then(Resume::position);
        let Some(had) = had.filter(|had| delivery.after.offset <= had.offset) else {
            // Messages in between are missing here, so the reader registers again from its position.
            reader.is_registered = false;
            self.due.insert((delivery.key.clone(), reader.id));
            return Err(Outcome::OutOfOrder);
        };
        if !has_space(&reader.handle) {
            return Err(Outcome::Busy);
        }
        reader.resume = Some(Resume::After(delivery.position));
        reader.is_quiet = false;
        Ok((reader, had))
    }

    /// Returns the readers that have last registered at this node.
    pub fn registered_at(&self, node: &NodeId) -> Vec<ReaderId> {
        self.find(|_, owner| owner == Some(node))
    }

    /// Returns the readers whose streams have another owner than at their last registration.
    pub fn with_new_owner(&self, ctx: &Context<'_>) -> Vec<ReaderId> {
        self.find(|key, owner| owner != Some(ctx.owner_of(key)))
    }

    fn find(&self, is_wanted: impl Fn(&StreamKey, Option<&NodeId>) -> bool) -> Vec<ReaderId> {
        let mut found = Vec::new();
        for (key, readers) in &self.by_key {
            let wanted = readers
                .iter()
                .filter(|reader| is_wanted(key, reader.owner.as_ref()));
            found.extend(wanted.map(|reader| (key.clone(), reader.id)));
        }
        found
    }

    /// Takes the readers whose registration has failed, and the waiting ones whose partitions may be served by now. Those are
    /// looked at about once a second, and at once if the caller `has_news` of the cluster.
    pub fn take_due(&mut self, ctx: &Context<'_>, has_news: bool) -> Vec<ReaderId> {
        if has_news || ctx.now >= self.waiting_due {
            self.waiting_due = ctx.now + WAITING_RETRY;
            self.waiting.retain(|&partition, readers| {
                // The map of a node without a majority may be old, so only the owner knows.
                let may_be_served = !ctx.is_waiting(partition)
                    || ctx.is_cut_off && ctx.owner_elsewhere(partition).is_some();
                if may_be_served {
                    self.due.extend(std::mem::take(readers));
                }
                !readers.is_empty()
            });
        }
        let due = std::mem::take(&mut self.due).into_iter();
        due.filter(|(key, id)| {
            self.get(key, *id)
                .is_some_and(|reader| !reader.is_registered)
        })
        .collect()
    }

    /// Returns the next few readers that have to register again only to keep their positions valid.
    ///
    /// Some time after a stream is empty, its partition forgets what it has dropped. From then on it cannot tell a client with an
    /// older position that nothing is missing. A registration moves the position to the end of the partition. So each reader is
    /// visited once in a period, and is returned if it has got no delivery since the last visit, and `is_wanted`.
    pub fn next_quiet(
        &mut self,
        ctx: &Context<'_>,
        is_wanted: impl Fn(&T) -> bool,
    ) -> Vec<ReaderId> {
        let period =
            (Duration::from_millis(ctx.position_ms()) / QUIET_PERIODS).max(QUIET_PERIOD_MIN);
        let (first, all) = (self.visited, self.by_key.len());
        let elapsed = ctx.now.saturating_sub(self.round_began).min(period);
        let end = all as u128 * elapsed.as_millis() / period.as_millis();
        let end = usize::try_from(end).unwrap_or(all);
        if elapsed < period {
            self.visited = first.max(end);
        } else {
            (self.round_began, self.visited) = (ctx.now, 0);
        }
        let mut quiet = Vec::new();
        for index in first..end {
            let Some((key, readers)) = self.by_key.get_index_mut(index) else {
                break;
            };
            for reader in readers {
                if std::mem::replace(&mut reader.is_quiet, true)
                    && reader.is_registered
                    && reader.resume.is_some()
                    && is_wanted(&reader.handle)
                {
                    quiet.push((key.clone(), reader.id));
                }
            }
        }
        quiet
    }
}

/// Returns the request that removes a subscriber. If it is lost, the owner keeps the subscriber until the next connection.
fn unregister<A>(
    ctx: &Context<'_>,
    owner: &NodeId,
    key: &StreamKey,
    id: SessionId,
) -> PeerRequest<A> {
    PeerRequest::new(ctx, owner, Request::Unregister(key.clone(), id), None)
}

/// Tells sessions that have all messages of a stream up to a position of that position, if they want to know.
pub fn tell_position<'a, S: SessionHandle>(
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
