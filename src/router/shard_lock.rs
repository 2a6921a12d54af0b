//! Runs work under the lock of a shard, and carries out its effects before the lock is released.

use std::sync::MutexGuard;
use std::time::{Duration, Instant};

use super::state::Router;
use super::state::hooks::ArchiveRequest;
use super::state::pace::Paced;
use super::state::shard::{Locked, Shard, TimedAppend};
use super::state::topology::Topology;
use crate::error::Outcome;
use crate::id::StreamKey;
use crate::link::{Answer, Contents, Envelope, Request};
use crate::partition::{Context, Effect, ReplicaMessage};
use crate::store::Consumer;
use crate::util::lock::locked;
use crate::util::span;

/// Maximum time of a replication message in a link's queue. The replication protocol has timeouts of its own.
const REPLICA_TIMEOUT: Duration = Duration::from_secs(60);

impl Router {
    /// Calls `f` with the shard of a key and its context, and then carries out the effects.
    pub(super) fn with_shard<R>(
        &self,
        key: &StreamKey,
        f: impl FnOnce(&mut Shard, &Context<'_>, &Topology) -> R,
    ) -> R {
        self.with_locked(self.mutex_of_key(key), f)
    }

    /// Calls `f` with each shard in turn, like [`Self::with_shard`].
    pub(super) fn with_each_shard(&self, f: impl FnMut(&mut Shard, &Context<'_>, &Topology)) {
        self.with_shards_that(|_| true, f);
    }

    /// Like [`Self::with_each_shard`], for the shards that `is_wanted` chooses. The others go on resting.
    pub(super) fn with_shards_that(
        &self,
        is_wanted: impl Fn(&Shard) -> bool,
        mut f: impl FnMut(&mut Shard, &Context<'_>, &Topology),
    ) {
        for mut shard in self.shards.iter().map(locked) {
            if is_wanted(&shard) {
                shard.wake();
                self.with_guard(shard, &mut f);
            }
        }
    }

    /// Like [`Self::with_each_shard`], for the shards that get this tick; see [`Paced`].
    pub(super) fn tick_shards(&self, mut f: impl FnMut(&mut Shard, &Context<'_>, &Topology)) {
        let now = self.clock.since_start();
        for mut shard in self.shards.iter().map(locked) {
            if shard.takes_tick(now) || shard.is_busy(now) {
                self.with_guard(shard, &mut f);
            }
        }
    }

    /// Like [`Self::with_shard`], for a given shard. The caller holds no shard's lock.
    pub(super) fn with_locked<R>(
        &self,
        shard: &Locked,
        f: impl FnOnce(&mut Shard, &Context<'_>, &Topology) -> R,
    ) -> R {
        let mut shard = locked(shard);
        shard.wake();
        self.with_guard(shard, f)
    }

    fn with_guard<R>(
        &self,
        mut guard: MutexGuard<'_, Paced<Shard>>,
        f: impl FnOnce(&mut Shard, &Context<'_>, &Topology) -> R,
    ) -> R {
        let shard = guard.without_waking();
        // Load the topology under the shard's lock: a newer one is applied to this shard after the lock is released.
        let topology = self.topology.load();
        let access = self.config.access.load();
        let now = self.clock.since_start();
        let has_majority = self.has_majority_in(&topology, now);
        let ctx = Context {
            now,
            map: &topology.standing.map,
            has_majority,
            is_cut_off: !has_majority && self.is_cut_off(),
            unix_us: self.clock.unix_us(),
            sent: &self.sent,
            view: &topology.view,
            placement: &topology.placement,
            owners: &self.owners,
            config: &self.config.streams,
            rules: &access.rules,
            disk: self.local_disk(),
        };
        let result = f(shard, &ctx, &topology);
        self.carry_out(shard, &ctx, &topology);
        let notices = std::mem::take(&mut shard.notices);
        let member_steps = std::mem::take(&mut shard.member_steps);
        drop(guard);
        if let Some(journal) = &self.journal {
            journal.wake_writer();
        }
        for notice in notices {
            self.route(notice, None);
        }
        for step in member_steps {
            self.take_member_step(step);
        }
        result
    }

    /// Returns the time until which a message about copies may wait in a link's queue.
    pub(super) fn replica_deadline(&self) -> Instant {
        self.clock.now() + REPLICA_TIMEOUT
    }

    fn report_given_up(&self, consumer: Consumer, stream: &StreamKey, count: usize) {
        self.counters.feed_dropped.add_many(count as u64);
        if locked(&self.feed_warnings).allow().is_some() {
            tracing::warn!(node = %self.me, ?consumer, ?stream, count, dropped = self.counters.feed_dropped.get(),
                "events of the feed are given up: they exceed --max-feed-share, or their consumer does not take them");
        }
    }

    /// Carries out the effects of the streams, and sends the messages of the send queues, until nothing is left.
    fn carry_out(&self, shard: &mut Shard, ctx: &Context<'_>, topology: &Topology) {
        loop {
            let Some(effect) = shard.streams.next_effect() else {
                let Some((append, ticket)) = shard.send_queues.next_attempt() else {
                    return;
                };
                self.attempt(shard, ctx, append, ticket);
                continue;
            };
            match effect {
                Effect::Send(to, partition, message) => {
                    let member = ctx.placement.member(ctx.view, to);
                    let link = member.and_then(|member| topology.link(&member.id));
                    // Without a connection drop the message: each new connection begins by comparing both copies.
                    if let Some(link) = link.filter(|link| link.is_connected()) {
                        let now = self.clock.now();
                        if let ReplicaMessage::Append {
                            before, operations, ..
                        } = &message
                            && !operations.is_empty()
                        {
                            shard.timed_append.get_or_insert(TimedAppend {
                                replica: to,
                                partition,
                                offset: before + 1,
                                sent: now,
                            });
                        }
                        let request = Request::Replica(partition, Box::new(message));
                        let _ = link.push(request, None, now + REPLICA_TIMEOUT);
                    }
                }
                Effect::Settled {
                    to,
                    copies,
                    outcomes,
                    positions,
                } => {
                    let outcome = outcomes.first().copied().unwrap_or(Outcome::Done);
                    let answer = Answer::Appended {
                        copies,
                        outcomes,
                        positions,
                    };
                    self.answer_waiter(shard, ctx, to, outcome, answer);
                }
                Effect::WantsChunk(from, partition, wish) => {
                    locked(&self.transfers).want(from, partition, wish);
                }
                Effect::Committed(key) => self.deliver_stored(shard, ctx, &key),
                Effect::Read(sender, id, by) => {
                    if let StreamKey::Inbox(user) = by {
                        let notice = Contents::Delivered {
                            id: id.into(),
                            user,
                        };
                        shard
                            .notices
                            .push(Envelope::new(StreamKey::Inbox(sender), notice));
                    }
                }
                Effect::Expired(count) => self.counters.expired.add_many(count as u64),
                Effect::Evicted(count) => self.counters.history_evicted.add_many(count as u64),
                Effect::Displaced(count) => self.counters.unread_dropped.add_many(count as u64),
                Effect::Cancelled(count) => {
                    self.counters.open_messages_cancelled.add_many(count as u64);
                }
                Effect::Propose(change) => self.proposals.push(change),
                Effect::GivenUp(to, stream, count) => self.report_given_up(to, &stream, count),
                Effect::LookUp(lookup) => {
                    let (change, archive) = (lookup.change, self.archive.as_ref());
                    match archive.and_then(|it| it.try_reserve().ok()) {
                        Some(place) => place.send(ArchiveRequest::Lookup(lookup)),
                        None => shard.streams.targets.answer(change, Err(Outcome::Busy)),
                    }
                }
                Effect::SentMarks(mut marks) => shard.new_sent_marks.append(&mut marks),
                Effect::Silent(partition, process) => {
                    self.counters.holders_passed_over.add();
                    let replica = ctx.placement.member(ctx.view, process);
                    let _span = span::partition(&self.me, partition.0).entered();
                    tracing::debug!(replica = ?replica.map(|member| &member.id),
                        "a replica does not acknowledge; another node takes its place");
                }
            }
        }
    }
}
