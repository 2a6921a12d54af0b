//! Reads the event feed for one consumer, from the partitions that this node owns.
//!
//! A consumer (the webhook or the archive) only performs I/O. Batching, retries and fairness are
//! handled here. In the normal case, a batch goes through these steps:
//!
//! 1. The consumer calls `Reader::next_batch`. We scan the shards for streams that have events,
//!    pick streams in round-robin order, and queue a *reference* to each of their oldest events.
//! 2. The queue chooses a batch of references. We read the events that they refer to from the
//!    partitions, and return them.
//! 3. The consumer sends the batch, and passes the response to `Reader::settle`.
//! 4. If the batch was accepted, we remove its events from the replicated feed.
//!
//! If the batch fails, its references stay queued, and step 2 is repeated after a backoff. Because
//! every attempt reads the events afresh, we never send text that has since been deleted, or events
//! from a partition that has changed owners. If the queue gives up on an event that keeps failing,
//! we record a gap in the feed in its place. The `queue` module explains when it does so.
//!
//! # Terms
//!
//! - *Lane:* the events of one stream, which must be sent in order.
//! - *Account:* whoever caused an event. The round-robin (see `turns`) serves accounts in turn, so
//!   that a busy one cannot starve the others.
//! - *Part:* an event for many users is sent as one [part](FeedEvent::part) per user, and leaves
//!   the feed with its last part. Most events have a single part. Progress through the parts is not
//!   replicated, so a new owner resends them all.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Instant;

use ringpost_base::util::map::Map;
use ringpost_chat::Offset;
use ringpost_chat::features::feed;
use ringpost_chat::{Consumer, Context, EventKind, FeedEvent, Position, Store, Transaction};
use ringpost_common::id::{StreamKey, UserId};

use super::queue::{EventQueue, Health, Next, QueueConfig, Queueable, Response, Settled};
use super::turns::RoundRobin;

/// Maximum number of queued events. This is only reached while events are failing, and further
/// streams then have to wait.
const QUEUED_MAX: usize = 10_000;

/// A queued reference to one part of a feed event.
#[derive(Debug)]
struct EventRef {
    stream: StreamKey,
    at: Position,
    part: usize,
    /// Total number of parts in the event.
    parts: usize,
    sender: UserId,
    size: usize,
    is_essential: bool,
}

impl EventRef {
    fn new(consumer: Consumer, at: Position, event: &Arc<FeedEvent>, part: usize) -> Self {
        let sender = match (event.record(), &event.kind) {
            (Some(record), _) => record.message.sender(),
            (_, EventKind::Member { user, .. } | EventKind::Read { user, .. }) => user.clone(),
            // No user controls the content, so the stream takes the sender's place.
            _ => UserId::new(event.stream.as_str()).expect("every room name is a valid user ID"),
        };
        Self {
            stream: event.stream.clone(),
            at,
            part,
            parts: event.parts(),
            sender,
            size: event.part(part).size(),
            // A consumer that rejects a gap has seen it, and would otherwise block its stream.
            is_essential: !event.is_expendable(consumer)
                && !matches!(event.kind, EventKind::Gap(_)),
        }
    }
}

impl Queueable for EventRef {
    type Lane = StreamKey;

    fn lane(&self) -> &StreamKey {
        &self.stream
    }

    fn sender(&self) -> UserId {
        self.sender.clone()
    }

    fn size(&self) -> usize {
        self.size
    }

    fn is_essential(&self) -> bool {
        self.is_essential
    }
}

/// Why a queued event could not be read from its partition.
#[derive(Debug)]
enum Unreadable {
    /// This node cannot send the stream's events right now, for example because it has lost its
    /// quorum or no longer owns the stream. The event may still be in the feed.
    StreamUnavailable,
    /// The event at this position has left the feed for good, because it was replaced or dropped.
    EventGone(Position),
}

/// Tracks events that are partly sent, using one byte per part.
#[derive(Debug, Default)]
struct PartsDone(Map<(StreamKey, Position), Vec<bool>>);

impl PartsDone {
    /// Returns the parts of an event that have yet to be sent.
    fn remaining(&self, at: Position, event: &FeedEvent) -> impl Iterator<Item = usize> + use<'_> {
        let done = if event.parts() > 1 {
            self.0.get(&(event.stream.clone(), at))
        } else {
            None
        };
        // With no entry in the map, no part has been sent yet.
        (0..event.parts()).filter(move |part| done.is_none_or(|done| !done[*part]))
    }

    /// Records that a part was accepted or dropped. Returns `true` if it was the event's last
    /// outstanding part.
    fn finish(&mut self, part: &EventRef) -> bool {
        if part.parts == 1 {
            return true;
        }
        let key = (part.stream.clone(), part.at);
        let done = self
            .0
            .entry(key.clone())
            .or_insert_with(|| vec![false; part.parts]);
        done[part.part] = true;
        // Once every part is done, stop tracking the event.
        !done.contains(&false) && self.0.swap_remove(&key).is_some()
    }
}

/// Access to the shards that a [`Reader`] reads from.
pub trait Shards {
    /// The waiter type of the shards' [`Store`]s.
    type Waiter;

    /// Calls `work` with the partitions of the shard that contains `stream`.
    fn with_stream<R>(
        &self,
        stream: &StreamKey,
        work: impl FnOnce(&mut Store<Self::Waiter>, &Context<'_>) -> R,
    ) -> R;

    /// Calls `visit` with each shard's partitions.
    fn for_each_shard(&self, visit: impl FnMut(&Store<Self::Waiter>));
}

/// Reads the feed of some of a node's shards for one consumer, one batch at a time.
#[derive(Debug)]
pub struct Reader {
    consumer: Consumer,
    config: QueueConfig,
    queue: EventQueue<EventRef>,
    turns: RoundRobin,
    done: PartsDone,
    in_flight: Vec<Arc<EventRef>>,
}

impl Reader {
    /// Creates a reader. `config` must not have any limit that drops events.
    pub fn new(consumer: Consumer, config: QueueConfig) -> Self {
        Self {
            consumer,
            config,
            queue: EventQueue::new(config),
            turns: RoundRobin::default(),
            done: PartsDone::default(),
            in_flight: Vec::new(),
        }
    }

    /// Returns `true` if the reader has finished with every event that it knows about.
    pub fn is_idle(&self) -> bool {
        self.queue.is_empty() && self.turns.is_empty()
    }

    /// Returns the next batch, if one is due. The caller must then call [`Self::settle`].
    pub fn next_batch(
        &mut self,
        now: Instant,
        shards: &impl Shards,
    ) -> Option<Vec<Arc<FeedEvent>>> {
        self.refill(now, shards);
        while let Next::Send(batch) = self.queue.next(now) {
            // Resolve the references. A `run` is a series of adjacent references to one stream,
            // which we read in a single visit to its shard.
            let mut events = Vec::with_capacity(batch.len());
            let mut unreadable = HashMap::new();
            for run in batch.chunk_by(|a, b| a.stream == b.stream) {
                let stream = &run[0].stream;
                let before = events.len();
                shards.with_stream(stream, |partitions, ctx| {
                    let view = partitions.view_of(ctx, stream).ok();
                    let read = |queued: &Arc<EventRef>| {
                        let event = feed::event(ctx, view?, self.consumer, stream, queued.at)?;
                        Some(event.part(queued.part))
                    };
                    // Read up to the first event that is unreadable.
                    events.extend(run.iter().map_while(read));
                    // If we stopped early, `at` is that event's position. Work out why.
                    if let Some(&EventRef { at, .. }) =
                        run.get(events.len() - before).map(Arc::as_ref)
                    {
                        let is_gone = view.is_some_and(|view| {
                            view.epoch() == at.epoch
                                && feed::stored_event(view, self.consumer, stream, at).is_none()
                        });
                        let reason = if is_gone {
                            Unreadable::EventGone(at)
                        } else {
                            Unreadable::StreamUnavailable
                        };
                        unreadable.insert(stream.clone(), reason);
                    }
                });
            }
            if unreadable.is_empty() {
                self.in_flight = batch;
                return Some(events);
            }
            // The batch is out of date. Cancel it, remove the stale references, and try the next
            // batch. Events that are still in the feed are queued again by a later `refill`.
            self.queue.withdraw(|event| {
                match unreadable.get(&event.stream) {
                    // Remove the whole stream, or later events would overtake the unreadable one.
                    Some(Unreadable::StreamUnavailable) => true,
                    // Remove only this event, so that the others keep their failure history.
                    Some(Unreadable::EventGone(at)) => *at == event.at,
                    None => false,
                }
            });
        }
        None
    }

    /// Adds roughly one batch of events to the queue.
    fn refill(&mut self, now: Instant, shards: &impl Shards) {
        let batch = self.config.batch_events_max;
        let batch_bytes = self.config.batch_bytes_max;
        // Note which parts are already queued for each stream, so that we do not queue them twice,
        // and which streams are blocked by an event that has failed.
        let mut lanes = HashMap::<_, HashSet<_>>::new();
        let mut blocked = HashSet::new();
        let (mut ready, mut ready_bytes) = (0, 0);
        for (event, has_failed) in self.queue.events() {
            if has_failed {
                blocked.insert(event.stream.clone());
            } else if !blocked.contains(&event.stream) {
                (ready, ready_bytes) = (ready + 1, ready_bytes + event.size);
                let known = lanes.entry(event.stream.clone()).or_default();
                known.insert((event.at, event.part));
            }
        }
        // The queue is FIFO, so stop at one batch and let the round-robin decide who goes next.
        let queued = self.queue.len();
        let queued_bytes = self.queue.bytes();
        if queued >= QUEUED_MAX || ready >= batch || ready_bytes > batch_bytes {
            return;
        }
        if self.turns.wants_streams(now) {
            self.find_streams(now, shards);
        }
        // Take streams in turn until we have added a batch's worth of events or bytes.
        let has_capacity = |queue: &EventQueue<_>| queue.bytes() <= queued_bytes + batch_bytes;
        let mut served = HashSet::new();
        while self.queue.len() < queued + batch
            && has_capacity(&self.queue)
            && let Some(stream) = self.turns.pop()
        {
            // A stream can be scheduled twice if its first event's account has changed since the
            // last scan.
            if blocked.contains(&stream) || !served.insert(stream.clone()) {
                continue;
            }
            let known = lanes.remove(&stream).unwrap_or_default();
            shards.with_stream(&stream, |partitions, ctx| {
                // List the stream's unsent parts in order. `waiting` is `None` if it has no events,
                // or if this node may not send them right now.
                let waiting = partitions
                    .view_of(ctx, &stream)
                    .ok()
                    .and_then(|view| feed::waiting_events(view, self.consumer, &stream));
                let parts = waiting.into_iter().flatten().flat_map(|(at, event)| {
                    self.done
                        .remaining(at, event)
                        .map(move |part| (at, event, part))
                });
                for (at, event, part) in parts.take(batch) {
                    if !has_capacity(&self.queue) {
                        break;
                    }
                    if !known.contains(&(at, part)) {
                        let queued = EventRef::new(self.consumer, at, event, part);
                        self.queue.push(now, queued);
                    }
                }
            });
        }
    }

    /// Schedules the streams that have events, and discards part tracking for events that are gone.
    fn find_streams(&mut self, now: Instant, shards: &impl Shards) {
        let mut streams = Vec::new();
        shards.for_each_shard(|partitions| {
            // A stream is scheduled under the account of its oldest event.
            let lanes = partitions.lanes(self.consumer);
            streams.extend(lanes.filter_map(|(stream, lane)| {
                Some((lane.values().next()?.account(), stream.clone()))
            }));
        });
        self.turns.add(now, streams);
        self.done.0.retain(|(stream, at), _| {
            shards.with_stream(stream, |partitions, ctx| {
                partitions.view_of(ctx, stream).is_ok_and(|view| {
                    feed::stored_event(view, self.consumer, stream, *at).is_some()
                })
            })
        });
    }

    /// Returns the offset of each event in the last batch.
    pub fn offsets(&self) -> impl Iterator<Item = Offset> {
        self.in_flight.iter().map(|event| event.at.offset)
    }

    /// Handles the consumer's response to the last batch, and removes the events that need no
    /// further attempt from the feed.
    ///
    /// All readers of a consumer share `health`. `random` must be uniformly distributed over `u32`.
    pub fn settle(
        &mut self,
        now: Instant,
        shards: &impl Shards,
        response: Response,
        health: &mut Health,
        random: u32,
    ) -> Settled {
        let consumer = self.consumer;
        self.settle_with(
            now,
            shards,
            response,
            health,
            random,
            |tx, stream, offsets| feed::settle(tx, consumer, stream, offsets),
        )
    }

    /// Like [`Self::settle`], but calls `acknowledge` to remove each stream's accepted events.
    pub fn settle_with(
        &mut self,
        now: Instant,
        shards: &impl Shards,
        response: Response,
        health: &mut Health,
        random: u32,
        acknowledge: impl Fn(&mut Transaction<'_>, &StreamKey, Vec<Offset>),
    ) -> Settled {
        let settled = self.queue.settle(now, response, health, random);
        let batch = std::mem::take(&mut self.in_flight);
        if settled.will_retry {
            // An event that fails alone may block its stream for long. The later ones are still in
            // the feed, so they need not take up the queue.
            if let [failed] = &batch[..] {
                let is_later = |event: &EventRef| {
                    event.stream == failed.stream
                        && (event.at, event.part) != (failed.at, failed.part)
                };
                self.queue.withdraw(is_later);
            }
            return settled;
        }
        // The queue is finished with the batch: it was either accepted or dropped. Update the feed.
        for run in batch.chunk_by(|a, b| a.stream == b.stream) {
            let stream = &run[0].stream;
            let done = &mut self.done;
            let update = |tx: &mut Transaction<'_>| {
                if tx.view().epoch() != run[0].at.epoch {
                    // This node no longer owns the stream, and the next owner will resend the
                    // events.
                } else if response == Response::Accepted {
                    // Remove each event whose last outstanding part was in this batch.
                    let finished = run.iter().filter(|part| done.finish(part));
                    let offsets = finished.map(|part| part.at.offset).collect();
                    acknowledge(tx, stream, offsets);
                } else {
                    // The queue has given up on these parts. Record a gap for each.
                    for rejected in run {
                        let offset = rejected.at.offset;
                        let part = rejected.part;
                        let is_last = done.finish(rejected);
                        feed::drop_part(tx, self.consumer, stream, offset, part, is_last);
                    }
                }
            };
            shards.with_stream(stream, |partitions, ctx| {
                _ = partitions.write(ctx, ctx.partition(stream), update);
            });
        }
        settled
    }
}
