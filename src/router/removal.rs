//! Removes stored messages from the streams that this node owns.

use std::sync::atomic::Ordering;
use std::time::Duration;

use tokio::sync::oneshot;

use super::state::Router;
use super::state::origin::Waiter;
use super::state::removal::RemovalPart;
use super::state::replies::ReplyTo;
use crate::error::Outcome;
use crate::id::{StreamKey, UserId};
use crate::link::Answer;
use crate::partition::Partition;
use crate::protocol::api::user::Removal;
use crate::store;

/// Maximum time of one search for the messages of one sender. Sessions on the same thread wait for so long.
const SEARCH_TIME: Duration = Duration::from_millis(1);

impl Router {
    /// Like [`Self::remove_here`], for a task of this node, which awaits the outcome and the answer.
    pub(crate) fn remove_and_wait(
        &self,
        removal: &Removal,
        from: u32,
    ) -> oneshot::Receiver<(Outcome, Answer)> {
        let (reply_to, answer) = oneshot::channel();
        self.remove_here(removal, from, ReplyTo::Task(reply_to));
        answer
    }

    /// Removes messages from the streams that this node owns. A search for a user's messages may cover millions of
    /// streams. It starts at the partition `from`, and the answer says where to go on.
    pub(super) fn remove_here(&self, removal: &Removal, from: u32, reply_to: ReplyTo) {
        let part = RemovalPart::first(reply_to);
        let user = match removal {
            Removal::AllIn(key) => {
                let outcome = self.remove_from(key, None, &part);
                return part.settle(outcome);
            }
            Removal::SentBy(user) => user,
        };
        let until = self.clock.now() + SEARCH_TIME;
        for (next, partition) in (1u32..).zip(self.partitions()).skip(from as usize) {
            let keys = |it: &Partition<Waiter>| -> Vec<StreamKey> {
                let streams = it.copy().into_iter().flat_map(store::PartitionLog::streams);
                streams.map(|(key, _)| key.clone()).collect()
            };
            for key in self.look_at(partition, keys) {
                // Ignore streams of other owners, because these nodes are asked as well.
                if self.remove_from(&key, Some(user), &part) == Outcome::Busy {
                    // A part that is not settled has failed.
                    drop(part.another(0));
                }
            }
            if self.clock.now() >= until && next < u32::from(self.owners.partitions.count()) {
                part.removing.next.store(next, Ordering::Relaxed);
                break;
            }
        }
        part.settle(Outcome::Done);
    }

    fn remove_from(&self, key: &StreamKey, from: Option<&UserId>, part: &RemovalPart) -> Outcome {
        let waiter = |messages| Waiter::Removal(part.another(messages));
        let removed = self.with_shard(key, |shard, ctx, _| {
            shard.streams.remove_messages(ctx, key, from, waiter)
        });
        removed.err().unwrap_or(Outcome::Done)
    }
}
