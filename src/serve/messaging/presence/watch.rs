//! Presence subscriptions, which notify a session when a user comes online or goes offline, or when
//! the users in a room change.
//!
//! A *key* identifies the user or room. Its presence is a *count*: the number of users in the room,
//! or 1 if the user is online and 0 if not.
//!
//! A node subscribes with a key's owner once on behalf of all its sessions, and the owner then
//! pushes changes to it. After an ownership change, the node subscribes with the new owner, and
//! notifies its sessions if that owner's first count differs from the last known one.
//!
//! A user is reported offline only after the owner has said so twice, [`GONE_AFTER`] apart. Most
//! clients reconnect immediately, and a new owner may not know about every session yet.
//!
//! `H` is a session handle.

use std::time::Duration;

use ringpost_base::id::NodeId;
use ringpost_base::util::map::{Map, Set};
use ringpost_common::id::{SessionId, StreamKey};

/// Delay before asking the owner to confirm that a user is offline. It is an estimate of a
/// reconnect without backoff.
pub const GONE_AFTER: Duration = Duration::from_secs(1);

/// Local sessions' presence subscriptions to one shard's users and rooms.
#[derive(Debug)]
pub struct Watches<H> {
    by_key: Map<StreamKey, Watch<H>>,
    /// Keys to query the owner about, each with its due time.
    scheduled: Vec<(Duration, StreamKey)>,
}

#[derive(Debug)]
struct Watch<H> {
    /// The subscribed sessions, and when each one subscribed.
    watchers: Map<SessionId, (H, Duration)>,
    /// The number of users in a room, or 1 for an online user. `None` until the owner has
    /// responded.
    count: Option<u64>,
    owner: Option<NodeId>,
    has_failed: bool,
    /// An "offline" report is trusted only if it is confirmed after this time.
    confirm_offline_at: Option<Duration>,
}

impl<H> Default for Watches<H> {
    fn default() -> Self {
        Self {
            by_key: Map::default(),
            scheduled: Vec::new(),
        }
    }
}

impl<H: Clone> Watches<H> {
    /// Subscribes a session, which receives the current count in the reply to its request. Returns
    /// whether the node needs to subscribe with the owner.
    pub fn add(&mut self, now: Duration, key: &StreamKey, id: SessionId, handle: H) -> bool {
        let watch = self.by_key.entry(key.clone()).or_insert_with(|| Watch {
            watchers: Map::default(),
            count: None,
            owner: None,
            has_failed: false,
            confirm_offline_at: None,
        });
        watch.watchers.insert(id, (handle, now));
        watch.owner.is_none()
    }

    /// Unsubscribes a session. Returns whether it was the key's last subscriber.
    pub fn remove(&mut self, key: &StreamKey, id: SessionId) -> bool {
        let watch = self.by_key.get_mut(key);
        let is_last = watch.is_some_and(|watch| {
            watch.watchers.swap_remove(&id);
            watch.watchers.is_empty()
        });
        is_last && self.by_key.swap_remove(key).is_some()
    }

    /// Returns the sessions subscribed to a key.
    pub fn watchers(&self, key: &StreamKey) -> impl Iterator<Item = &H> {
        let watch = self.by_key.get(key).into_iter();
        watch.flat_map(|watch| watch.watchers.values().map(|(handle, _)| handle))
    }

    /// Returns the count last reported to a key's subscribers.
    pub fn count(&self, key: &StreamKey) -> Option<u64> {
        self.by_key.get(key)?.count
    }

    /// Takes the keys whose owners should be queried now.
    pub fn take_due(&mut self, now: Duration) -> Vec<StreamKey> {
        let due = self.scheduled.extract_if(.., |(at, _)| *at <= now);
        let due = due.filter(|(_, key)| self.by_key.contains_key(key));
        let due: Set<StreamKey> = due.map(|(_, key)| key).collect();
        due.into_iter().collect()
    }

    /// Records which owner a key's subscription was sent to. See [`Self::resubscribe`].
    pub fn set_owner(&mut self, key: &StreamKey, owner: NodeId) {
        if let Some(watch) = self.by_key.get_mut(key) {
            watch.owner = Some(owner);
        }
    }

    /// Handles the owner's response, or `None` if the request failed. Returns the sessions to
    /// notify.
    pub fn handle_response(
        &mut self,
        now: Duration,
        key: &StreamKey,
        count: Option<u64>,
    ) -> Vec<H> {
        if let Some(watch) = self.by_key.get_mut(key) {
            if count.is_none() {
                watch.has_failed = true;
                self.scheduled.push((now, key.clone()));
            } else if watch.count.is_none() && !watch.has_failed {
                // The sessions already have this count from the replies to their requests.
                watch.count = count;
            }
        }
        count.map_or_else(Vec::new, |count| self.handle_count(now, key, count))
    }

    /// Handles a count reported by the owner. Returns the sessions to notify.
    pub fn handle_count(&mut self, now: Duration, key: &StreamKey, count: u64) -> Vec<H> {
        let Some(watch) = self.by_key.get_mut(key) else {
            return Vec::new();
        };
        // A user appears to have gone offline. On the first such report, schedule another query,
        // and ignore "offline" until that query is due.
        if !key.is_room() && count == 0 && watch.count != Some(0) {
            let until = *watch.confirm_offline_at.get_or_insert_with(|| {
                self.scheduled.push((now + GONE_AFTER, key.clone()));
                now + GONE_AFTER
            });
            if now < until {
                return Vec::new();
            }
        }
        let confirm_at = watch.confirm_offline_at.take();
        let changed = watch.count.replace(count) != Some(count);
        // A session that subscribed during the confirmation delay, or just before it, may have seen
        // "offline" in its reply. It must be notified that the user is online.
        let misled =
            |since: Duration| confirm_at.is_some_and(|until| since + 2 * GONE_AFTER >= until);
        watch
            .watchers
            .values()
            .filter(|(_, since)| changed || misled(*since))
            .map(|(handle, _)| handle.clone())
            .collect()
    }

    /// Schedules a new request for each key where `is_stale` returns `true`. It is called with the
    /// key and the owner that was last queried.
    pub fn resubscribe(&mut self, is_stale: impl Fn(&StreamKey, Option<&NodeId>) -> bool) {
        let stale = self
            .by_key
            .iter()
            .filter(|(key, watch)| is_stale(key, watch.owner.as_ref()));
        self.scheduled
            .extend(stale.map(|(key, _)| (Duration::ZERO, key.clone())));
    }

    /// Returns `true` if there are no subscriptions.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use ringpost_common::id::{RoomName, UserId};

    use super::*;

    const NOW: Duration = Duration::from_secs(100);
    const EARLIER: Duration = Duration::from_secs(50);
    const ID: SessionId = SessionId(1);

    fn bob() -> StreamKey {
        StreamKey::Inbox(UserId::new("bob").unwrap())
    }

    fn lobby() -> StreamKey {
        StreamKey::Room(RoomName::new("lobby").unwrap())
    }

    fn node(name: &str) -> NodeId {
        NodeId::new(name).unwrap()
    }

    /// Returns watches with one subscribed session, after the owner's first response.
    fn watching(key: &StreamKey, count: u64) -> Watches<char> {
        let mut watches = Watches::default();
        assert!(watches.add(EARLIER, key, ID, 'a'));
        watches.set_owner(key, node("n1"));
        assert_eq!(watches.handle_response(NOW, key, Some(count)), []);
        assert_eq!(watches.take_due(NOW), []);
        watches
    }

    #[test]
    fn reports_each_change_once() {
        let mut watches = watching(&bob(), 0);
        assert_eq!(watches.handle_count(NOW, &bob(), 1), ['a']);
        assert_eq!(watches.handle_count(NOW, &bob(), 1), []);
        let mut watches = watching(&lobby(), 2);
        assert_eq!(watches.handle_count(NOW, &lobby(), 0), ['a']);
        assert_eq!(watches.handle_count(NOW, &lobby(), 3), ['a']);
    }

    #[test]
    fn subscribes_once_for_all_sessions() {
        let mut watches = watching(&bob(), 1);
        assert!(!watches.add(NOW, &bob(), SessionId(2), 'b'));
        assert_eq!(watches.take_due(NOW), []);
    }

    #[test]
    fn offline_requires_second_report() {
        let mut watches = watching(&bob(), 1);
        assert_eq!(watches.handle_count(NOW, &bob(), 0), []);
        assert_eq!(watches.take_due(NOW), []);
        let later = NOW + GONE_AFTER;
        assert_eq!(watches.take_due(later), [bob()]);
        assert_eq!(watches.handle_response(later, &bob(), Some(0)), ['a']);
    }

    #[test]
    fn quick_reconnect_is_never_reported_as_offline() {
        let mut watches = watching(&bob(), 1);
        assert_eq!(watches.handle_count(NOW, &bob(), 0), []);
        assert_eq!(watches.handle_count(NOW, &bob(), 1), []);
        // The user goes offline again, which restarts the delay.
        let later = NOW + GONE_AFTER / 2;
        assert_eq!(watches.handle_count(later, &bob(), 0), []);
        assert_eq!(watches.take_due(NOW + GONE_AFTER), [bob()]);
        assert_eq!(
            watches.handle_response(NOW + GONE_AFTER, &bob(), Some(0)),
            []
        );
        assert_eq!(watches.handle_count(later + GONE_AFTER, &bob(), 0), ['a']);
    }

    #[test]
    fn session_subscribing_during_reconnect_sees_user_return() {
        let before = NOW.saturating_sub(GONE_AFTER / 2);
        let soon = NOW + GONE_AFTER / 2;
        for since in [before, soon] {
            let mut watches = watching(&bob(), 1);
            if since < NOW {
                watches.add(since, &bob(), SessionId(2), 'b');
            }
            assert_eq!(watches.handle_count(NOW, &bob(), 0), []);
            if since > NOW {
                watches.add(since, &bob(), SessionId(2), 'b');
            }
            // The owner may have told the second session that the user is offline.
            assert_eq!(watches.handle_count(soon, &bob(), 1), ['b']);
            assert_eq!(watches.handle_count(soon, &bob(), 1), []);
        }
    }

    #[test]
    fn compares_first_count_from_new_owner_with_last_known() {
        let mut watches = watching(&bob(), 0);
        watches.resubscribe(|_, owner| owner != Some(&node("n1")));
        assert_eq!(watches.take_due(NOW), []);
        watches.resubscribe(|_, owner| owner != Some(&node("n2")));
        assert_eq!(watches.take_due(NOW), [bob()]);
        watches.set_owner(&bob(), node("n2"));
        assert_eq!(watches.handle_response(NOW, &bob(), Some(1)), ['a']);
        watches.resubscribe(|_, owner| owner == Some(&node("n1")));
        assert_eq!(watches.take_due(NOW), []);
        watches.resubscribe(|_, owner| owner == Some(&node("n2")));
        assert_eq!(watches.take_due(NOW), [bob()]);
    }

    #[test]
    fn reports_late_first_response() {
        let mut watches = Watches::default();
        watches.add(EARLIER, &bob(), ID, 'a');
        assert_eq!(watches.handle_response(NOW, &bob(), None), []);
        assert_eq!(watches.take_due(NOW), [bob()]);
        assert_eq!(watches.handle_response(NOW, &bob(), Some(1)), ['a']);
    }

    #[test]
    fn unsubscribed_sessions_get_no_changes() {
        let mut watches = watching(&bob(), 0);
        watches.add(NOW, &bob(), SessionId(2), 'b');
        assert!(!watches.remove(&bob(), SessionId(2)));
        assert_eq!(watches.handle_count(NOW, &bob(), 1), ['a']);
        assert!(watches.remove(&bob(), ID) && watches.is_empty());
        assert_eq!(watches.handle_count(NOW, &bob(), 0), []);
    }
}
