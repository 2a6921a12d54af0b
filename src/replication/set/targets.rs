//! Looks up the archived messages that edits, deletes and reactions refer to.
//!
//! An owner cannot block on a database query, so it rejects such a change with `Busy` and starts a
//! lookup. The send queue retries the change until the result is available, which also preserves
//! the order of that sender's messages.

use std::collections::BTreeMap;

use ringpost_base::error::Outcome;
use ringpost_base::id::{StreamKey, UserId};
use ringpost_chat::{MessageKey, MessageName, MessageRecord, Millis, Offset};

/// Maximum number of lookups of one shard, under way or answered. Further changes wait.
const LOOKUPS_MAX: usize = 256;
/// Maximum number of those that one [account](UserId::account) has, or all backends together.
const SENDER_LOOKUPS_MAX: usize = 64;
/// Time after which a lookup is forgotten, because its change was not repeated.
const RETENTION_MS: Millis = 5000;

/// Asks for the last archived message with a name.
#[derive(Debug, Clone)]
pub struct Lookup {
    pub stream: StreamKey,
    pub target: MessageName,
    /// The user who has sent the change. `None` for a backend, which must not wait behind the user
    /// whose message it changes.
    pub user: Option<UserId>,
    /// The change that waits for the answer.
    pub change: MessageKey,
}

/// A lookup that was started.
#[derive(Debug)]
struct PendingLookup {
    at_ms: Millis,
    /// The end of the replica at that time. The answer has the changes up to there.
    since: Offset,
    target: MessageName,
    /// The account of [`Lookup::user`]. The anonymous clients of one address share one.
    account: Option<UserId>,
    result: Option<Result<MessageRecord, Outcome>>,
}

/// The lookups of a shard.
#[derive(Debug, Default)]
pub struct ArchivedTargets {
    by_change: BTreeMap<MessageKey, PendingLookup>,
    /// Those that the archive has not been asked for yet.
    pub(super) new: Vec<Lookup>,
}

impl ArchivedTargets {
    /// Starts a lookup, unless its change has one. A change that is not next in its sender's queue
    /// may use only half of the sender's limit, so that later changes cannot block the one that
    /// they wait for.
    pub(super) fn look_up(&mut self, now: Millis, since: Offset, lookup: Lookup, is_next: bool) {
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
                at_ms: now,
                since,
                target: lookup.target.clone(),
                account,
                result: None,
            };
            self.by_change.insert(lookup.change, started);
            self.new.push(lookup);
        }
    }

    /// Keeps the answer to a lookup. After [`Outcome::Busy`] the next
    /// repeat starts another one.
    pub fn complete(&mut self, change: MessageKey, result: Result<MessageRecord, Outcome>) {
        if result == Err(Outcome::Busy) {
            self.by_change.remove(&change);
        } else if let Some(started) = self.by_change.get_mut(&change) {
            started.result = Some(result);
        }
    }

    /// Takes the answer for a change, and the offset at which its lookup began. It is
    /// [`Outcome::Busy`] while there is none.
    pub(super) fn take(
        &mut self,
        change: MessageKey,
        target: &MessageName,
    ) -> Result<(MessageRecord, Offset), Outcome> {
        let started = self.by_change.get_mut(&change).ok_or(Outcome::Busy)?;
        let result = started.result.take().ok_or(Outcome::Busy)?;
        let result = result.map(|record| (record, started.since));
        // A sender may have given one id to two changes.
        let is_same_target = started.target == *target;
        self.by_change.remove(&change);
        if is_same_target {
            result
        } else {
            Err(Outcome::Busy)
        }
    }

    /// Forgets old lookups.
    pub(super) fn expire(&mut self, now: Millis) {
        self.by_change
            .retain(|_, started| now < started.at_ms + RETENTION_MS);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn anonymous_clients_from_one_address_share_a_lookup_limit() {
        let lookup = |address: u64, number: u8| {
            let user = UserId::anonymous(address, number.into());
            Lookup {
                stream: StreamKey::Inbox(user.clone()),
                target: MessageName::new(user.as_str(), "m"),
                user: Some(user),
                change: MessageKey([number; 16]),
            }
        };
        let mut targets = ArchivedTargets::default();
        for number in 1..=u8::MAX {
            targets.look_up(0, 0, lookup(1, number), true);
        }
        assert_eq!(targets.new.len(), SENDER_LOOKUPS_MAX);
        targets.look_up(0, 0, lookup(2, 0), true);
        assert_eq!(targets.new.len(), SENDER_LOOKUPS_MAX + 1);
    }
}
