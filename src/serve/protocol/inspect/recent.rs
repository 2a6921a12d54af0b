//! A bounded log of a node's recent rejections and session closes, which lets operators investigate
//! them after the fact.
//!
//! Each entry counts against the quota of an *account*, which the caller identifies with a stream
//! key. Queries select entries by *subject*, meaning the user or room that they involve.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use ringpost_common::error::ErrorCode;
use ringpost_common::id::StreamKey;

use super::activity::{Activity, ActivityKind};

/// Maximum number of entries, beyond which the oldest is dropped. A full log takes about 6 MB, or
/// 20 MB with maximum-length names.
const ENTRIES_MAX: usize = 10_000;
/// Maximum number of entries per account, beyond which that account's oldest is dropped. This
/// prevents one client from evicting everyone else's entries.
const ACCOUNT_ENTRIES_MAX: usize = 16;
/// How long an entry is retained.
const AGE_MAX: Duration = Duration::from_hours(24);
/// Maximum number of entries in a response. [`keep_latest`] applies this separately to closes,
/// `offline` rejections and other rejections.
const REPORTED_MAX: usize = 25;

#[derive(Debug)]
struct Entry {
    account: StreamKey,
    activity: Activity,
    /// When the entry expires, measured from node startup.
    expires_at: Duration,
}

/// A log of activity in arrival order. A duplicate replaces the earlier entry and increments its
/// count.
#[derive(Debug, Default)]
pub struct RecentActivity {
    /// The entries, keyed by sequence number.
    entries: BTreeMap<u64, Box<Entry>>,
    /// The sequence numbers of each account's entries, in ascending order. Never contains an empty
    /// list.
    accounts: HashMap<StreamKey, Vec<u64>>,
    last_seq: u64,
}

impl RecentActivity {
    /// Records an activity, charging it to the quota of `account`.
    pub fn push(&mut self, account: StreamKey, mut activity: Activity, now: Duration) {
        let account_seqs = self.accounts.get(&account).map_or(&[][..], Vec::as_slice);
        let earlier = |seq: &u64| &self.entries[seq].activity;
        // Choose the entry to remove, if any: a duplicate of the new one, the account's oldest if
        // it is at its quota, or the oldest overall if the log is full.
        let replaced = if let Some(duplicate) = account_seqs
            .iter()
            .rfind(|seq| activity.is_duplicate_of(earlier(seq)))
        {
            activity.count =
                Some(earlier(duplicate).count.unwrap_or(1) + activity.count.unwrap_or(1));
            Some(duplicate)
        } else if account_seqs.len() >= ACCOUNT_ENTRIES_MAX {
            account_seqs.first()
        } else if self.entries.len() >= ENTRIES_MAX {
            self.entries.keys().next()
        } else {
            None
        };
        if let Some(&seq) = replaced {
            self.remove(seq);
        }
        self.last_seq += 1;
        self.accounts
            .entry(account.clone())
            .or_default()
            .push(self.last_seq);
        self.entries.insert(
            self.last_seq,
            Box::new(Entry {
                account,
                activity,
                expires_at: now + AGE_MAX,
            }),
        );
    }

    /// Returns the latest entries for a user or room, oldest first. This is a linear scan.
    pub fn about(&self, subject: &StreamKey) -> Vec<Activity> {
        let mut found: Vec<_> = self
            .entries
            .values()
            .rev()
            .map(|entry| &entry.activity)
            .filter(|activity| activity.concerns(subject))
            .take(REPORTED_MAX)
            .cloned()
            .collect();
        found.reverse();
        found
    }

    /// Removes all entries for a user or room.
    pub fn forget(&mut self, subject: &StreamKey) {
        let matching: Vec<_> = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.activity.concerns(subject))
            .map(|(seq, _)| *seq)
            .collect();
        for seq in matching {
            self.remove(seq);
        }
    }

    /// Removes expired entries.
    pub fn expire(&mut self, now: Duration) {
        while let Some((&seq, oldest)) = self.entries.first_key_value()
            && oldest.expires_at <= now
        {
            self.remove(seq);
        }
    }

    fn remove(&mut self, seq: u64) {
        if let Some(entry) = self.entries.remove(&seq)
            && let Some(account_seqs) = self.accounts.get_mut(&entry.account)
        {
            account_seqs.retain(|other| *other != seq);
            if account_seqs.is_empty() {
                self.accounts.remove(&entry.account);
            }
        }
    }
}

/// Sorts entries merged from several sources by time, and keeps the latest [`REPORTED_MAX`] in each
/// of three categories.
///
/// With a single limit, rejections (which other users can cause) could crowd out closes, and
/// routine `offline` rejections could crowd out all the others.
pub fn keep_latest(entries: &mut Vec<Activity>) {
    entries.sort_by_key(|activity| activity.at);
    let mut closes = 0;
    let mut offline = 0;
    let mut failures = 0;
    entries.reverse();
    entries.retain(|activity| {
        let count = if activity.event == ActivityKind::Closed {
            &mut closes
        } else if activity.code.as_deref() == Some(ErrorCode::Offline.as_str()) {
            &mut offline
        } else {
            &mut failures
        };
        *count += 1;
        *count <= REPORTED_MAX
    });
    entries.reverse();
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::NodeId;
    use ringpost_common::id::UserId;

    use super::*;
    use crate::inspect::activity::Observation;

    fn user(name: &str) -> StreamKey {
        StreamKey::Inbox(UserId::new(name).unwrap())
    }

    fn reject(recent: &mut RecentActivity, from: &str, to: &str, at: u64) {
        let to = user(to);
        let node = NodeId::new("n1").unwrap();
        let observation = Observation {
            from: Some(from),
            to: Some(&to),
            ..Observation::default()
        };
        recent.push(
            user(from),
            observation.to_activity(ActivityKind::Rejected, &node, at),
            Duration::from_millis(at),
        );
    }

    #[test]
    fn merges_duplicates_and_isolates_noisy_accounts() {
        let mut recent = RecentActivity::default();
        (1..=3).for_each(|at| reject(&mut recent, "alice", "bob", at));
        (0..2 * ENTRIES_MAX).for_each(|to| reject(&mut recent, "eve", &to.to_string(), 4));
        let found = recent.about(&user("bob"));
        assert_eq!((found.len(), found[0].at, found[0].count), (1, 3, Some(3)));
        assert_eq!(recent.about(&user("eve")).len(), ACCOUNT_ENTRIES_MAX);
    }

    #[test]
    fn offline_rejections_do_not_crowd_out_other_entries() {
        let node = NodeId::new("n1").unwrap();
        let observation = Observation::default();
        let rejection = |code, at| {
            let observation = observation.with_rejection(code, "why");
            observation.to_activity(ActivityKind::Rejected, &node, at)
        };
        let mut entries: Vec<_> = (2..100)
            .map(|at| rejection(ErrorCode::Offline, at))
            .collect();
        entries.push(rejection(ErrorCode::InboxFull, 1));
        entries.push(observation.to_activity(ActivityKind::Closed, &node, 0));
        keep_latest(&mut entries);
        let times: Vec<_> = entries.iter().map(|activity| activity.at).collect();
        assert_eq!(times, (0..2).chain(75..100).collect::<Vec<_>>());
    }

    #[test]
    fn removes_excess_expired_and_erased_entries() {
        let mut recent = RecentActivity::default();
        let sizes = |recent: &RecentActivity| [recent.entries.len(), recent.accounts.len()];
        (0..ENTRIES_MAX).for_each(|from| reject(&mut recent, &from.to_string(), "bob", 0));
        reject(&mut recent, "alice", "carol", 1);
        assert_eq!(sizes(&recent), [ENTRIES_MAX; 2]);
        assert_eq!(recent.about(&user("0")), []);
        assert_eq!(recent.about(&user("bob")).len(), REPORTED_MAX);
        recent.expire(AGE_MAX);
        assert_eq!(sizes(&recent), [1; 2]);
        recent.forget(&user("carol"));
        assert_eq!(sizes(&recent), [0; 2]);
    }
}
