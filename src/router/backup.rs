//! An owner's part in a backup and in a restore.

use std::time::Instant;

use tokio::sync::oneshot;

use super::state::Router;
use super::state::origin::Waiter;
use super::state::replies::ReplyTo;
use crate::error::Outcome;
use crate::link::{Answer, Request};
use crate::ring::PartitionId;
use crate::store::{Cursor, SavedStream};

impl Router {
    /// Asks the owner of a partition, which may be this node, for the part of a backup at this cursor.
    pub(crate) fn save_and_wait(
        &self,
        cursor: Cursor,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        if let Some(link) = self.topology.load().link_to_owner(cursor.partition) {
            return self.request_and_wait(link.node(), Request::Save(cursor), deadline);
        }
        let (reply_to, answer) = oneshot::channel();
        self.save_here(&cursor, ReplyTo::Task(reply_to));
        answer
    }

    /// Asks the owner of a partition, which may be this node, to restore parts of its streams.
    pub(crate) fn restore_and_wait(
        &self,
        partition: PartitionId,
        streams: Vec<SavedStream>,
        deadline: Instant,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        if let Some(link) = self.topology.load().link_to_owner(partition) {
            let request = Request::Restore(partition, streams);
            return self.request_and_wait(link.node(), request, deadline);
        }
        let (reply_to, answer) = oneshot::channel();
        self.restore_here(partition, streams, ReplyTo::Task(reply_to));
        answer
    }

    /// Answers with the next part of a partition that this node serves. If the partition waits for absent nodes or for a
    /// majority, answers with the copy that this node has, which may be the last one.
    pub(super) fn save_here(&self, cursor: &Cursor, reply_to: ReplyTo) {
        let shard = self.mutex_of(cursor.partition);
        let saved = self.with_locked(shard, |shard, ctx, _| {
            if ctx.is_waiting(cursor.partition) {
                shard.streams.save_unserved(ctx, cursor)
            } else {
                shard.streams.save(ctx, cursor)
            }
        });
        match saved {
            Ok(part) => reply_to.answer(Outcome::Done, Answer::Saved(Box::new(part))),
            Err(outcome) => reply_to.answer(outcome, Answer::None),
        }
    }

    /// Restores parts of streams in a partition that this node serves. The answer waits for the disks of the copies.
    pub(super) fn restore_here(
        &self,
        partition: PartitionId,
        streams: Vec<SavedStream>,
        reply_to: ReplyTo,
    ) {
        self.with_locked(self.mutex_of(partition), |shard, ctx, _| {
            let waiter = |skipped| Waiter::Restore(Box::new((reply_to, skipped)));
            if let Some(first) = streams
                .first()
                .filter(|it| ctx.partition(&it.stream) == partition)
            {
                (shard.streams).skip_archived_offsets(ctx, &first.stream);
            }
            shard.streams.restore(ctx, partition, streams, waiter);
        });
    }
}
