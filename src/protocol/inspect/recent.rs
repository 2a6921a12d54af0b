//! The recent refusals and closes of a node, for an operator who asks after they have happened.

use std::collections::{BTreeMap, HashMap};
use std::time::Duration;

use ringpost_base::error::ErrorCode;
use ringpost_base::id::StreamKey;

use super::activity::{Activity, ActivityKind};

/// Maximum number of entries; beyond it the oldest is dropped. They take about 6 MB, and 20 MB with the longest names.
const ENTRIES_MAX: usize = 10_000;
/// Maximum number of entries of one account; beyond it the account's oldest is
/// dropped. So one client cannot push out the entries of all others.
const ACCOUNT_ENTRIES_MAX: usize = 16;
/// An entry is dropped at this age, the default of `--inbox-age`.
const AGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Maximum number of entries in an answer. [`keep_latest`] applies it separately to
/// closes, refusals with `offline`, and other refusals.
const REPORTED_MAX: usize = 25;

#[derive(Debug)]
struct Entry {
    account: StreamKey,
    activity: Activity,
    /// When the entry expires, as time since the start of the node.
    until: Duration,
}

/// Activity in the order of its arrival. A repeat replaces the earlier entry, and raises its count.
#[derive(Debug, Default)]
pub struct RecentActivity {
    /// By their numbers.
    entries: BTreeMap<u64, Box<Entry>>,
    /// The numbers of each account's entries, rising. No list is empty.
    accounts: HashMap<StreamKey, Vec<u64>>,
    next: u64,
}

impl RecentActivity {
    /// Adds an activity. It counts towards the share of `account`.
    pub fn push(&mut self, account: StreamKey, mut activity: Activity, now: Duration) {
        let own = self.accounts.get(&account).map_or(&[][..], Vec::as_slice);
        let earlier = |number: &u64| &self.entries[number].activity;
        let replaced = if let Some(same) =
            own.iter().rfind(|number| activity.repeats(earlier(number)))
        {
            activity.count = Some(earlier(same).count.unwrap_or(1) + activity.count.unwrap_or(1));
            Some(same)
        } else if own.len() >= ACCOUNT_ENTRIES_MAX {
            own.first()
        } else {
            let is_full = self.entries.len() >= ENTRIES_MAX;
            self.entries.keys().next().filter(|_| is_full)
        };
        if let Some(&number) = replaced {
            self.remove(number);
        }
        self.next += 1;
        self.accounts
            .entry(account.clone())
            .or_default()
            .push(self.next);
        self.entries.insert(
            self.next,
            Box::new(Entry {
                account,
                activity,
                until: now + AGE_MAX,
            }),
        );
    }

    /// Returns the latest entries about a user or room, the oldest first. It visits all entries.
    pub fn about(&self, subject: &StreamKey) -> Vec<Activity> {
        let all = self.entries.values().rev().map(|entry| &entry.activity);
        let found = all
            .filter(|activity| activity.concerns(subject))
            .take(REPORTED_MAX);
        let mut found: Vec<_> = found.cloned().collect();
        found.reverse();
        found
    }

    /// Removes all entries about a user or room.
    pub fn forget(&mut self, subject: &StreamKey) {
        let found = self
            .entries
            .iter()
            .filter(|(_, entry)| entry.activity.concerns(subject));
        for number in found.map(|(number, _)| *number).collect::<Vec<_>>() {
            self.remove(number);
        }
    }

    /// Removes old entries.
    pub fn expire(&mut self, now: Duration) {
        while let Some((&number, oldest)) = self.entries.first_key_value()
            && oldest.until <= now
        {
            self.remove(number);
        }
    }

    fn remove(&mut self, number: u64) {
        if let Some(entry) = self.entries.remove(&number)
            && let Some(own) = self.accounts.get_mut(&entry.account)
        {
            own.retain(|other| *other != number);
            if own.is_empty() {
                self.accounts.remove(&entry.account);
            }
        }
    }
}

/// Sorts the entries of several sources by time, and keeps the latest [`REPORTED_MAX`] of each of three groups. With one limit
/// for all, refusals, which other users can cause, could hide closes, and routine refusals with `offline` could hide the others.
pub fn keep_latest(entries: &mut Vec<Activity>) {
    entries.sort_by_key(|activity| activity.at);
    let (mut closes, mut offline, mut failures) = (0, 0, 0);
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
    use ringpost_base::id::{NodeId, UserId};

    use super::*;
    use crate::inspect::activity::Observation;

    fn user(name: &str) -> StreamKey {
        StreamKey::Inbox(UserId::new(name).unwrap())
    }

    fn reject(recent: &mut RecentActivity, from: &str, to: &str, at: u64) {
        let (to, node) = (user(to), NodeId::new("n1").unwrap());
        let seen = Observation {
            from: Some(from),
            to: Some(&to),
            ..Observation::default()
        };
        recent.push(
            user(from),
            seen.to_activity(ActivityKind::Rejected, &node, at),
            Duration::from_millis(at),
        );
    }

    #[test]
    fn repeats_are_counted_and_a_greedy_sender_replaces_only_its_own_entries() {
        let mut recent = RecentActivity::default();
        (1..=3).for_each(|at| reject(&mut recent, "alice", "bob", at));
        (0..2 * ENTRIES_MAX).for_each(|to| reject(&mut recent, "eve", &to.to_string(), 4));
        let found = recent.about(&user("bob"));
        assert_eq!((found.len(), found[0].at, found[0].count), (1, 3, Some(3)));
        assert_eq!(recent.about(&user("eve")).len(), ACCOUNT_ENTRIES_MAX);
    }

    #[test]
    fn many_rejections_with_offline_hide_no_other_rejection_and_no_close() {
        let (node, seen) = (NodeId::new("n1").unwrap(), Observation::default());
        let rejection = |code, at| {
            let seen = seen.with_rejection(code, "why");
            seen.to_activity(ActivityKind::Rejected, &node, at)
        };
        let mut entries: Vec<_> = (2..100)
            .map(|at| rejection(ErrorCode::Offline, at))
            .collect();
        entries.push(rejection(ErrorCode::InboxFull, 1));
        entries.push(seen.to_activity(ActivityKind::Closed, &node, 0));
        keep_latest(&mut entries);
        let times: Vec<_> = entries.iter().map(|activity| activity.at).collect();
        assert_eq!(times, (0..2).chain(75..100).collect::<Vec<_>>());
    }

    #[test]
    fn entries_go_when_they_are_too_many_too_old_or_forgotten() {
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
