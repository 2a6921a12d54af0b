//! Moves idle conversations out of memory. See `docs/internals/passivation.md`.
//!
//! 1. A sweep finds a room that has been idle for long enough. It appends a [`RoomImage`] to the
//!    room's feed, behind all of the room's other events.
//! 2. The archive stores the image, and acknowledges it.
//! 3. If the room has not changed in the meantime, the owner replaces it with a stub.
//! 4. Once that has committed, the room is deleted from its members' indexes.
//!
//! Only step 3 changes replicated state, so a new owner simply starts over.

use std::collections::VecDeque;
use std::sync::Arc;

use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{self, Rpc};
use ringpost_replication::{Millis, Offset};
use serde::{Deserialize, Serialize};

use crate::context::Context;
use crate::features::conversation::Conversation;
use crate::features::summary::Summarize;
use crate::features::{archived_rows, archived_targets, events, read_positions, retention, tally};
use crate::model::{
    Checkpoint, Consumer, Data, Entry, EventKind, ListRow, Operation, Outline, RoomImage, Stream,
};
use crate::state::Replica;
use crate::transaction::command::Command;
use crate::transaction::room_use::Idle;
use crate::transaction::{Event, Mode, Transaction, View};

/// Rooms with more members stay active. Each member costs a list row and two index updates.
pub const MEMBERS_MAX: usize = 1000;
/// Maximum number of messages that a room has in memory again after its activation.
pub const WINDOW_MESSAGES: usize = 256;
/// Maximum total size of those messages, in bytes. The last message may exceed it.
pub const WINDOW_BYTES: usize = 1024 * 1024;
/// The idle time after which a room is passivated under full memory pressure.
const IDLE_MIN_MS: Millis = 250;
/// How long a partition is swept on every tick for a room that is [wanted](request) but not ready.
const WANTED_MS: Millis = 5000;
/// Bounds on the interval between sweeps, which is otherwise a quarter of the idle time.
const SWEEP_MS: [Millis; 2] = [100, 10_000];
/// Images that a shard may have in the backlog however full that is. It is small, because the
/// images of all idle rooms would otherwise fill the backlog during a database outage.
const RESERVED_IMAGES: usize = 4;

/// Returns how long a room must be idle before it is passivated. Each 7 points of
/// [pressure](crate::Budget::pressure) halve `--passivate-after`, so the coldest rooms leave first.
pub(crate) fn idle_ms(ctx: &Context<'_>, pressure: u8) -> Millis {
    let configured = ctx.config.passivate_after_ms;
    let shortened = if pressure >= 100 {
        0
    } else {
        configured >> (pressure / 7)
    };
    shortened.max(IDLE_MIN_MS).min(configured)
}

/// Returns the interval between the sweeps of a shard that has `rooms` active conversations. A
/// sweep takes about a microsecond per room, so 64 shards use at most 3% of a core.
pub(crate) fn sweep_interval_ms(idle_ms: Millis, rooms: usize) -> Millis {
    (idle_ms / 4)
        .max(2 * rooms as Millis)
        .clamp(SWEEP_MS[0], SWEEP_MS[1])
}

/// Tells whether nothing outside the replica needs a room in memory: its readers have received
/// everything up to the given offset, and no push notification is scheduled.
pub(crate) type IsQuiet<'a> = &'a dyn Fn(&StreamKey, Offset) -> bool;

/// A room whose image is on its way to the archive.
#[derive(Debug)]
struct Saving {
    room: StreamKey,
    /// The room's use as of the image. If that changes, the image is abandoned.
    idle: Idle,
    generation: u64,
}

/// The passivations in progress in one partition.
#[derive(Debug, Default)]
pub(crate) struct Passivation {
    saving: Vec<Saving>,
    /// The uncommitted passivations with their offsets and members, oldest first.
    committing: VecDeque<(Offset, RoomName, Vec<UserId>)>,
}

impl Passivation {
    /// Returns the number of rooms that are being passivated.
    pub fn in_progress(&self) -> usize {
        self.saving.len() + self.committing.len()
    }

    /// Updates the rooms' idle times, and starts passivating those that have been idle for
    /// `idle_ms`. `in_progress` counts the shard's passivations.
    pub fn sweep(
        &mut self,
        tx: &mut Transaction<'_>,
        idle_ms: Millis,
        is_quiet: IsQuiet<'_>,
        in_progress: &mut usize,
    ) {
        let now = tx.ctx.now_ms();
        let known = std::mem::take(&mut tx.owner.room_use);
        let replica = tx.replica();
        let small = replica
            .rows()
            .with_tallies()
            .filter(|room| replica.rows().live(room) <= MEMBERS_MAX);
        let observe = |room: &StreamKey| {
            let last_change = replica.last_change(room);
            let idle = known.get(room).copied();
            // The index updates that a request has to wait for change the rows too.
            let is_wanted = idle.is_some_and(|idle| {
                idle.is_wanted && tally::last_offset(replica, room) <= idle.last_change
            });
            let idle = idle.filter(|idle| idle.last_change == last_change);
            (
                room.clone(),
                idle.unwrap_or(Idle {
                    since_ms: now,
                    last_change,
                    is_wanted,
                }),
            )
        };
        tx.owner.room_use = small.map(observe).collect();

        let is_due = |(room, idle): &(&StreamKey, &Idle)| {
            let elapsed_ms = now - idle.since_ms;
            // A conversation's last message counts toward its sender's quota while it is active.
            let fills_quota = || {
                let last = tx.replica().stream(room).and_then(Stream::pinned_message);
                last.is_some_and(|(author, _)| tx.replica().budget().is_quota_half_full(author))
            };
            idle.is_wanted || elapsed_ms >= idle_ms || elapsed_ms >= IDLE_MIN_MS && fills_quota()
        };
        let due: Vec<_> = tx
            .owner
            .room_use
            .iter()
            .filter(is_due)
            .map(|(room, _)| room.clone())
            .collect();
        for room in due {
            let backlog_bytes = tx.replica().budget().feed_usage().backlog_bytes;
            let has_space =
                *in_progress < RESERVED_IMAGES || backlog_bytes < tx.ctx.config.feed.bytes_max / 4;
            let is_saving = self.saving.iter().any(|saving| saving.room == room);
            let idle = tx.owner.room_use[&room];
            tx.owner.wants_sweep |= idle.is_wanted && now < idle.since_ms + WANTED_MS;
            if has_space && !is_saving && may_passivate(tx.view(), &room, is_quiet) {
                self.save(tx, room);
                *in_progress += 1;
            }
        }
        read_positions::report_if_due(tx, |replica, room| {
            let mut images = self.saving.iter().filter(|saving| saving.room == *room);
            images.any(|saving| saving.idle.last_change == replica.last_change(room))
        });
    }

    fn save(&mut self, tx: &mut Transaction<'_>, room: StreamKey) {
        // Current readers have the changes to loaded messages. Later ones are told of a gap.
        tx.append_all(archived_targets::unload_operation(
            tx.replica(),
            &room,
            |_| true,
        ));
        // Dropping messages the ordinary way preserves their effect on the unread counts.
        tx.append_all(trim_operation(tx.replica(), &room, tx.committed()));
        let last_change = tx.replica().last_change(&room);
        let image = Arc::new(image_of(tx.view(), &room));
        events::append(tx, &room, EventKind::Saved(image));

        let generation = tx.replica().sync_state().sequence.generation;
        let idle = tx
            .owner
            .room_use
            .get_mut(&room)
            .expect("the sweep has just seen the room");
        idle.last_change = last_change;
        self.saving.push(Saving {
            idle: *idle,
            room,
            generation,
        });
    }

    /// Passivates the rooms whose images have been archived, and announces the passivations that
    /// have committed.
    pub fn advance(&mut self, tx: &mut Transaction<'_>, is_quiet: IsQuiet<'_>) {
        let is_archived = |saving: &mut Saving| {
            tx.replica()
                .feed()
                .lane(Consumer::Archive, &saving.room)
                .is_none()
        };
        let archived: Vec<_> = self.saving.extract_if(.., is_archived).collect();
        for Saving {
            room,
            idle,
            generation,
        } in archived
        {
            let replica = tx.replica();
            // After a sync, the database may be one that never received the image.
            let is_stored = replica.sync_state().sequence.generation == generation;
            let is_unchanged = replica.last_change(&room) == idle.last_change
                && tx
                    .owner
                    .room_use
                    .get(&room)
                    .is_some_and(|now| now.since_ms == idle.since_ms);
            if let StreamKey::Room(name) = &room
                && is_stored
                && is_unchanged
                && may_passivate(tx.view(), &room, is_quiet)
            {
                let conversation = Conversation::new(tx.view(), name);
                let members = conversation
                    .members(None)
                    .map(|(user, _)| user.clone())
                    .collect();
                let top = top(replica, &room);
                tx.owner.room_use.remove(&room);
                let offset = tx.append(&Operation::Passivate {
                    room: room.clone(),
                    top,
                });
                self.committing.push_back((offset, name.clone(), members));
                tx.ctx.counters.passivations.inc();
            }
        }

        // If a failover undid the passivation, nothing would restore the deleted index entries.
        let count = self
            .committing
            .partition_point(|(offset, ..)| *offset <= tx.committed());
        for (offset, room, members) in self.committing.drain(..count) {
            let sequence = tx.replica().sync_state().sequence;
            tx.emit(Event::Passivated(room, members, offset, sequence));
        }
    }
}

/// Returns the offset of the last operation that a room's readers need to see.
fn top(replica: &Replica, room: &StreamKey) -> Offset {
    let in_stream = replica.stream(room).map_or(0, |stream| {
        let last = stream.after(0).next_back().map_or(0, |entry| entry.offset);
        last.max(stream.last_change(Offset::MAX))
    });
    in_stream
        .max(replica.streams().last_dropped(room))
        .max(replica.rows().members_changed(room))
}

/// Returns whether a room has no unfinished work, so that the archive alone could reproduce it.
fn may_passivate(view: View<'_>, room: &StreamKey, is_quiet: IsQuiet<'_>) -> bool {
    let replica = view.replica;
    view.is_accepting()
        && view.is_synced()
        && !view.owner.is_archive_behind
        && view.status.may_advance_horizon
        && replica.last_change(room) <= view.committed
        && replica.rows().tally(room).is_some()
        && !replica.rows().is_repairing(room)
        && !replica.stream(room).is_some_and(Stream::is_changing)
        && Consumer::ALL
            .iter()
            .all(|consumer| replica.feed().lane(*consumer, room).is_none())
        && is_quiet(room, top(replica, room))
}

/// Returns the operation that drops the messages that an activation would not load.
pub(super) fn trim_operation(
    replica: &Replica,
    room: &StreamKey,
    committed: Offset,
) -> Option<Operation> {
    let mut bytes = 0;
    let mut newest_first = replica.stream(room)?.after(0).rev().enumerate();
    let (_, last_dropped) = newest_first.find(|(index, entry)| {
        bytes += entry.size();
        *index >= WINDOW_MESSAGES || bytes > WINDOW_BYTES
    })?;
    retention::drop_operation(replica, room, last_dropped.offset, committed)
}

pub(super) fn image_of(view: View<'_>, room: &StreamKey) -> RoomImage {
    let replica = view.replica;
    let stream = replica.stream(room);
    let low_watermark = replica.streams().low_watermark(room);
    let list_rows: Vec<_> = match room {
        StreamKey::Room(name) => Conversation::new(view, name)
            .members(None)
            .filter_map(|(user, _)| list_row(view, name, user))
            .collect(),
        StreamKey::Inbox(_) => unreachable!("only rooms have tallies"),
    };
    let checkpoint = Checkpoint {
        low_watermark,
        complete_after: stream.map_or(low_watermark, |stream| stream.complete_after),
        has_dropped: replica.streams().last_dropped(room) > 0,
        members_changed: replica.rows().members_changed(room),
        members: list_rows.len() as u64,
        messages: replica.streams().messages(room).map(outline_of).collect(),
    };
    RoomImage {
        rows: archived_rows::all(replica, room),
        window_start: checkpoint
            .messages
            .first()
            .map_or(replica.end() + 1, |first| first.offset),
        checkpoint: rpc::encode(&checkpoint),
        list_rows,
    }
}

fn outline_of(entry: &Entry) -> Outline {
    let compacted = entry.revision().map(|revision| &revision.compacted);
    let edited = compacted.filter(|compacted| compacted.version.0 > 0);
    let reactions = entry.reactions().iter();
    Outline {
        offset: entry.offset,
        number: entry.number,
        is_restored: entry.is_restored(),
        edited: edited.map(|last| (last.offset, last.version)),
        ended: entry.ending().map(|ending| (ending.offset, ending.version)),
        reacted: entry.reaction_log().map(|log| (log.offset, log.version)),
        reactions: reactions
            .map(|reaction| (reaction.name.to_owned(), reaction.user.clone()))
            .collect(),
    }
}

fn list_row(view: View<'_>, room: &RoomName, user: &UserId) -> Option<ListRow> {
    let command = Summarize {
        room: room.clone(),
        user: user.clone(),
        wants_last: true,
        wants_data: true,
    };
    let mut summary = command.summary(view)?;
    let last = summary.last.take();
    summary.data = Data::default();
    // An empty room's `top` follows its partition. Clients would fetch the room after every
    // reconnect, and each of those activations would move `top` again.
    let key = StreamKey::Room(room.clone());
    if view.replica.streams().messages(&key).next().is_none() {
        let low_watermark = view.replica.streams().low_watermark(&key);
        summary.top = view.position(low_watermark.max(summary.read.offset));
    }
    let recency = summary.recency.unwrap_or(summary.since.into());
    Some(ListRow {
        user: user.clone(),
        recency_ms: recency.ts_ms,
        recency_version: recency.version,
        alerting: summary.alerting(),
        last_offset: last.map_or(0, |(position, _)| position.offset),
        summary: rpc::encode(&summary),
    })
}

/// Asks a room's owner to passivate it as soon as it can, regardless of its idle time.
#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct RequestPassivation {
    pub room: RoomName,
}

impl Rpc for RequestPassivation {
    const NAME: &'static str = "request_passivation";
    type Reply = ();

    fn stream(&self) -> Option<StreamKey> {
        Some(StreamKey::Room(self.room.clone()))
    }
}

impl Command for RequestPassivation {
    const MODE: Mode = Mode::Merge;

    fn execute(self, tx: &mut Transaction<'_>) -> Result<(), Outcome> {
        // This command activates a passive room, because passivating it again is what deletes an
        // index entry that an earlier owner has left behind.
        request(tx, StreamKey::Room(self.room));
        Ok(())
    }
}

/// Passivates a room as soon as possible, unless it is used first.
pub(super) fn request(tx: &mut Transaction<'_>, room: StreamKey) {
    let fresh = Idle {
        since_ms: tx.ctx.now_ms(),
        last_change: tx.replica().last_change(&room),
        is_wanted: true,
    };
    let idle = tx.owner.room_use.entry(room).or_insert(fresh);
    if idle.last_change != fresh.last_change {
        *idle = fresh;
    }
    idle.is_wanted = true;
    tx.owner.wants_sweep = true;
}
