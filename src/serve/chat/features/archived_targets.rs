//! Loads the archived messages that edits, deletes and reactions refer to.
//!
//! An owner cannot block on a database query, so it rejects such a change with `Busy` and starts a
//! lookup. The send queue retries the change until the result is available, which also preserves
//! the order of that sender's messages. The retry [loads](Operation::Load) the message into its
//! stream, and then takes the [ordinary path](super::edits).

use std::collections::BTreeMap;

use ringpost_common::error::{MessageState, Outcome};
use ringpost_common::id::{StreamKey, UserId};
use ringpost_replication::{EpochId, Millis, Offset};

use crate::model::{
    ChangeKind, Consumer, Entry, Message, MessageKey, MessageName, MessageRecord, Operation,
};
use crate::state::Replica;
use crate::transaction::{Event, Lookup, Transaction};

/// Maximum number of loaded messages per stream. It bounds the cost of finding one by name.
const LOADED_MAX: usize = 256;
/// How long a message stays loaded after its last change, so that resuming readers receive that.
const LOADED_MS: Millis = 3_600_000;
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
    /// The owner's epoch when the lookup started. Another owner may have changed the target since.
    epoch: EpochId,
    stream: StreamKey,
    target: MessageName,
    /// Whether another change has loaded the target, which the result may then predate.
    is_overtaken: bool,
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
    /// Loads the target of a change if only the archive can have it. `key` identifies the change.
    ///
    /// # Errors
    ///
    /// Returns [`Outcome::Busy`] until the lookup has finished, [`Outcome::OutOfOrder`] unless the
    /// change `is_next` in its sender's queue, and [`Outcome::NotFound`] if the target is gone.
    pub(super) fn load(
        &mut self,
        tx: &mut Transaction<'_>,
        stream: &StreamKey,
        key: MessageKey,
        change: &Message,
        is_next: bool,
    ) -> Result<(), Outcome> {
        let Some(target) = absent_target(tx, stream, change) else {
            return Ok(());
        };
        let lookup = Lookup {
            stream: stream.clone(),
            target,
            user: (!change.is_from_backend()).then(|| change.sender()),
            change: key,
        };
        // Start the lookup even if the change is out of order, so that a burst runs them in parallel.
        self.look_up(tx, lookup.clone(), is_next);
        if !is_next {
            return Err(Outcome::OutOfOrder);
        }
        let record = self.take(&lookup, tx.view().epoch())?;
        let record = Box::new(loadable(tx, stream, record).ok_or(Outcome::NotFound)?);
        // A delete must succeed even on a full node.
        if !change.deletes() {
            let bytes = record.message.size() + record.reactions.size();
            tx.replica().budget().check_fits((change.author, bytes))?;
        }

        // The message can be changed and unloaded before the other lookups for it are claimed.
        self.by_change.retain(|_, other| {
            other.is_overtaken |= other.stream == *stream && other.target == lookup.target;
            !other.is_overtaken || other.result.is_none()
        });
        let loaded = tx.replica().streams().loaded(stream);
        if loaded.len() >= LOADED_MAX {
            let oldest = loaded.iter().map(Entry::last_change).min();
            let is_oldest = |entry: &Entry| Some(entry.last_change()) == oldest;
            tx.append_all(unload_operation(tx.replica(), stream, is_oldest));
        }
        let stream = lookup.stream;
        tx.append(&Operation::Load { stream, record });
        Ok(())
    }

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
                epoch: tx.view().epoch(),
                stream: lookup.stream.clone(),
                target: lookup.target.clone(),
                is_overtaken: false,
                account,
                result: None,
            };
            self.by_change.insert(lookup.change, started);
            tx.emit(Event::LookUp(Box::new(lookup)));
        }
    }

    /// Stores the result of a lookup. After [`Outcome::Busy`], the next retry starts a new lookup.
    pub fn complete(&mut self, change: MessageKey, result: Result<MessageRecord, Outcome>) {
        match self.by_change.get_mut(&change) {
            Some(started) if !started.is_overtaken && result != Err(Outcome::Busy) => {
                started.result = Some(result);
            }
            _ => _ = self.by_change.remove(&change),
        }
    }

    /// Takes the result of a change's lookup. Returns [`Outcome::Busy`] if there is none yet.
    fn take(&mut self, lookup: &Lookup, epoch: EpochId) -> Result<MessageRecord, Outcome> {
        let started = self.by_change.get_mut(&lookup.change);
        let started = started.ok_or(Outcome::Busy)?;
        let result = started.result.take().ok_or(Outcome::Busy)?;
        // The sender may have reused the ID for a different change.
        let is_valid = started.target == lookup.target && started.epoch == epoch;
        self.by_change.remove(&lookup.change);
        if is_valid { result } else { Err(Outcome::Busy) }
    }

    pub(crate) fn expire(&mut self, now: Millis) {
        self.by_change
            .retain(|_, started| now < started.at_ms + RETENTION_MS);
    }
}

/// Returns the name of an edit's, delete's or reaction's target if only the archive can have it.
fn absent_target(tx: &Transaction<'_>, key: &StreamKey, change: &Message) -> Option<MessageName> {
    let (kind, from, id) = change.target()?;
    let may_be_archived = tx.filter.serves(Consumer::Archive)
        && (matches!(kind, ChangeKind::Edit | ChangeKind::Delete) || kind.is_reaction());
    let stream = tx.replica().stream(key);
    let is_absent = || stream.is_none_or(|stream| stream.targets_named(from, id).next().is_none());
    (may_be_archived && is_absent()).then(|| MessageName::new(from, id))
}

/// Applies the removals that the archive may not have yet. Returns `None` if the message is gone.
fn loadable(
    tx: &Transaction<'_>,
    stream: &StreamKey,
    mut record: MessageRecord,
) -> Option<MessageRecord> {
    let (rows, sent) = (tx.replica().rows(), tx.ctx.sent);
    let is_gone = record.message.is_deleted()
        || Some(record.version) < tx.ctx.config.oldest_version(tx.ctx.unix_ms())
        || rows.erased_at(stream, &record).is_some()
        || sent.covers(&record.message, record.version);
    let is_erased = |user: &str, version| sent.covers_from(user, version);
    record.reactions = rows.visible_reactions(stream, &record.reactions, is_erased);
    // The archive has only the beginning of an open message, so appending would leave a hole.
    if record.message.state() == Some(MessageState::Open) {
        let cancelled = Some(MessageState::Cancelled);
        record.message = record.message.in_state(cancelled, record.message.body());
    }
    (!is_gone).then_some(record)
}

/// Returns the operation that unloads the selected messages, if there are any.
pub(super) fn unload_operation(
    replica: &Replica,
    stream: &StreamKey,
    is_selected: impl Fn(&Entry) -> bool,
) -> Option<Operation> {
    let loaded = replica.streams().loaded(stream).iter();
    let selected = loaded.filter(|entry| is_selected(entry));
    let offsets: Vec<_> = selected.map(|entry| entry.offset).collect();
    let stream = stream.clone();
    (!offsets.is_empty()).then_some(Operation::Evict { stream, offsets })
}

/// Unloads the messages that have expired, or have not changed for [`LOADED_MS`].
pub(crate) fn unload_idle(tx: &mut Transaction<'_>) {
    let (replica, now) = (tx.replica(), tx.ctx.unix_ms());
    let oldest = tx.ctx.config.oldest_version(now);
    let is_idle = |entry: &Entry| {
        Some(entry.version) < oldest
            || entry.version_as_of(Offset::MAX).unix_ms() + LOADED_MS <= now
    };
    let streams = replica.streams().iter();
    let mut operations: Vec<_> = streams
        .filter(|(_, stream)| !stream.loaded.is_empty())
        .filter_map(|(key, _)| unload_operation(replica, key, is_idle))
        .collect();
    // Hash map order would make simulations nondeterministic.
    operations.sort_unstable_by(|one, next| one.stream().cmp(&next.stream()));
    tx.append_all(operations);
}
