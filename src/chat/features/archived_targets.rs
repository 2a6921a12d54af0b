//! Looks up the archived messages that edits, deletes and reactions refer to.
//!
//! An owner cannot block on a database query, so it rejects such a change with `Busy` and starts a
//! lookup. The send queue retries the change until the result is available, which also preserves
//! the order of that sender's messages.

use std::collections::BTreeMap;

use ringpost_base::error::Outcome;
use ringpost_base::id::UserId;
use ringpost_replication::{Millis, Offset};

use crate::model::{MessageKey, MessageName, MessageRecord};
use crate::transaction::{Event, Lookup, Transaction};

/// Maximum number of pending or completed lookups per shard. Further changes must wait.
const LOOKUPS_MAX: usize = 256;
/// Maximum number of lookups per [account](UserId::account). All backends share one such limit.
const SENDER_LOOKUPS_MAX: usize = 64;
/// Time after which a lookup is discarded if no retry has claimed its result.
const RETENTION_MS: Millis = 5000;

/// A lookup that is in flight, or whose result has not been claimed yet.
#[derive(Debug)]
struct PendingLookup {
    at_ms: Millis,
    /// The end of the log when the lookup started. The result may lack later changes.
    since: Offset,
    target: MessageName,
    /// The account of [`Lookup::user`]. Anonymous clients from one address share an account.
    account: Option<UserId>,
    result: Option<Result<MessageRecord, Outcome>>,
}

/// A shard's lookups, keyed by the change that is waiting for each.
#[derive(Debug, Default)]
pub(crate) struct ArchivedTargets {
    by_change: BTreeMap<MessageKey, PendingLookup>,
}

impl ArchivedTargets {
    /// Starts a lookup, unless the change already has one or a limit is reached. Changes that are
    /// not next in their sender's queue may use only half of the sender's limit, so that they
    /// cannot starve the change that they are waiting for.
    pub(crate) fn look_up(&mut self, tx: &mut Transaction<'_>, lookup: Lookup, is_next: bool) {
        if self.by_change.len() >= LOOKUPS_MAX || self.by_change.contains_key(&lookup.change) {
            return;
        }
        let account = lookup.user.as_ref().map(UserId::account);
        let own = self
            .by_change
            .values()
            .filter(|started| started.account == account);
        if own.count() < SENDER_LOOKUPS_MAX / if is_next { 1 } else { 2 } {
            let started = PendingLookup {
                at_ms: tx.ctx.now_ms(),
                since: tx.replica().end(),
                target: lookup.target.clone(),
                account,
                result: None,
            };
            self.by_change.insert(lookup.change, started);
            tx.emit(Event::LookUp(Box::new(lookup)));
        }
    }

    /// Stores the result of a lookup. After [`Outcome::Busy`], the next retry starts a new lookup.
    pub fn complete(&mut self, change: MessageKey, result: Result<MessageRecord, Outcome>) {
        if result == Err(Outcome::Busy) {
            self.by_change.remove(&change);
        } else if let Some(started) = self.by_change.get_mut(&change) {
            started.result = Some(result);
        }
    }

    /// Takes the result of a change's lookup, along with the offset at which the lookup started.
    /// Returns [`Outcome::Busy`] if there is no result yet.
    pub(crate) fn take(
        &mut self,
        change: MessageKey,
        target: &MessageName,
    ) -> Result<(MessageRecord, Offset), Outcome> {
        let started = self.by_change.get_mut(&change).ok_or(Outcome::Busy)?;
        let result = started.result.take().ok_or(Outcome::Busy)?;
        let result = result.map(|record| (record, started.since));
        // The sender may have reused the ID for a different change.
        let is_same_target = started.target == *target;
        self.by_change.remove(&change);
        if is_same_target {
            result
        } else {
            Err(Outcome::Busy)
        }
    }

    pub(crate) fn expire(&mut self, now: Millis) {
        self.by_change
            .retain(|_, started| now < started.at_ms + RETENTION_MS);
    }
}
