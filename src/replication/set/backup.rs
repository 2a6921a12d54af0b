//! Backs up and restores the streams of a partition.

use ringpost_base::config::millis;
use ringpost_base::error::Outcome;
use ringpost_base::id::StreamKey;
use ringpost_chat::{Cursor, Key, Part, PartitionLog, SavedStream, SenderTombstone, Skipped};
use ringpost_cluster::ring::PartitionId;

use super::{Effect, PartitionSet, rejection, writable};
use crate::context::Context;

impl<T> PartitionSet<T> {
    /// Returns the part of a backup at a cursor.
    ///
    /// # Errors
    /// [`Outcome::NotOwner`] and [`Outcome::Busy`] if this node does not serve the partition now,
    /// or has to wait for a commit. [`Outcome::Unreachable`] if the partition waits for absent
    /// nodes.
    pub fn save(&mut self, ctx: &Context<'_>, cursor: &Cursor) -> Result<Part, Outcome> {
        let partition = cursor.partition;
        let machine = &self.all[self.index_of(partition)];
        let served = machine.served().filter(|_| ctx.has_majority);
        let (replica, committed) = served.ok_or_else(|| rejection(ctx, partition))?;
        self.listings.read(ctx, replica, committed, cursor)
    }

    /// Like [`Self::save`], for a partition without an owner: returns a part of this node's best
    /// replica, which may lack data.
    pub fn save_unserved(&mut self, ctx: &Context<'_>, cursor: &Cursor) -> Result<Part, Outcome> {
        match self.all[self.index_of(cursor.partition)].replica() {
            Some(replica) => Ok(Part {
                may_lack: true,
                ..self.listings.read(ctx, replica, replica.end(), cursor)?
            }),
            None => Ok(Part {
                streams: Vec::new(),
                next: None,
                may_lack: true,
            }),
        }
    }

    /// Restores parts of streams, which belong to this partition. `waiter` gets the numbers of
    /// messages that are left out. The sender that it returns is answered once enough disks have
    /// the rest. After any other outcome than [`Outcome::Done`] some streams may be restored, and a
    /// repeat does no harm.
    pub fn restore(
        &mut self,
        ctx: &Context<'_>,
        partition: PartitionId,
        streams: Vec<SavedStream>,
        waiter: impl FnOnce(Skipped) -> T,
    ) {
        let has_sent =
            |saved: &&SavedStream| saved.keyed.iter().any(|entry| entry.key == Key::Sent);
        let senders = streams.iter().filter(has_sent);
        let senders: Vec<StreamKey> = senders.map(|saved| saved.stream.clone()).collect();
        self.change(ctx, partition, |machine, step| {
            step.feed = step.feed.for_restore();
            let mut skipped = Skipped::default();
            let restored = streams.into_iter().try_fold(0, |_, saved| {
                let (replica, _) = writable(ctx, partition, machine)?;
                if ctx.partition(&saved.stream) != partition {
                    return Err(Outcome::Unreachable);
                }
                let is_conversation = saved.has_tally() || replica.is_conversation(&saved.stream);
                let age_max_ms = ctx.limits_as(&saved.stream, is_conversation).age_max_ms;
                let (operations, more) =
                    replica.restore_operations(saved, ctx.unix_ms(), age_max_ms, ctx.sent)?;
                skipped += more;
                machine.append_all(step, &operations);
                // A repeat adds nothing, but has to wait for the replicas of the first attempt.
                Ok(machine.replica().map_or(0, PartitionLog::end))
            });
            match restored {
                Ok(0) => machine.wait(step, waiter(skipped), vec![(0, Outcome::Done)]),
                Ok(end) => machine.wait_for_disks(step, waiter(skipped), end),
                Err(outcome) => machine.wait(step, waiter(skipped), vec![(0, outcome)]),
            }
        });
        // Add the restored sender tombstones to the node's index. Only the inboxes of this part are
        // read, because a search of all keyed entries for each part would take quadratic time.
        let replica = self.of(partition).replica();
        let remaining_ms = ctx.config.sender_tombstones_ms(ctx.rules);
        let tombstones = senders.into_iter().filter_map(|inbox| {
            let version = replica?.keyed(&inbox, &Key::Sent)?.version;
            match inbox {
                StreamKey::Inbox(sender) => Some(SenderTombstone {
                    sender,
                    version,
                    remaining_ms,
                }),
                StreamKey::Room(_) => None,
            }
        });
        let new: Vec<_> = tombstones
            .filter(|tombstone| ctx.sent.add(millis(ctx.now), tombstone))
            .collect();
        if !new.is_empty() {
            self.effects.push_back(Effect::SenderTombstones(new));
        }
    }
}
