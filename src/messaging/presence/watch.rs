//! Presence subscriptions: sessions that are told when a user comes or goes, or when the members of a room change.
//!
//! A node asks the owner of a key once for all its sessions. From then on the owner reports changes to the node. When
//! the owner changes, the first count of the new owner is compared with the last known count.
//!
//! A user counts as offline only after the owner has said so twice, [`GONE_AFTER`] apart. Most clients reconnect at
//! once, and a new owner does not know all sessions yet.
//!
//! `H` is the handle by which the shell reaches a session.

use std::time::Duration;

use ringpost_base::id::{NodeId, SessionId, StreamKey};
use ringpost_base::util::map::{Map, Set};

/// Pause before the owner is asked again whether a user is offline. A guess: a reconnect without back-off.
pub const GONE_AFTER: Duration = Duration::from_secs(1);

/// The subscriptions of this node's sessions, for one shard of the keys.
#[derive(Debug)]
pub struct Watches<H> {
    by_key: Map<StreamKey, Watch<H>>,
    /// Keys to ask the owner about, each with the time when that is due.
    unasked: Vec<(Duration, StreamKey)>,
}

#[derive(Debug)]
struct Watch<H> {
    /// The subscribed sessions, and since when.
    watchers: Map<SessionId, (H, Duration)>,
    /// The number of users in a room, or 1 for a user who is online; `None` until the owner has answered.
    count: Option<u64>,
    owner: Option<NodeId>,
    has_failed: bool,
    /// Believe "offline" only if it is repeated after this time.
    doubted_until: Option<Duration>,
}

impl<H> Default for Watches<H> {
    fn default() -> Self {
        Self {
            by_key: Map::default(),
            unasked: Vec::new(),
        }
    }
}

impl<H: Clone> Watches<H> {
    /// Subscribes a session. The reply to its request has the current count. Returns whether to ask the owner.
    pub fn add(&mut self, now: Duration, key: &StreamKey, id: SessionId, handle: H) -> bool {
        let watch = self.by_key.entry(key.clone()).or_insert_with(|| Watch {
            watchers: Map::default(),
            count: None,
            owner: None,
            has_failed: false,
            doubted_until: None,
        });
        watch.watchers.insert(id, (handle, now));
        watch.owner.is_none()
    }

    /// Unsubscribes a session. Returns whether it was the last one of the key.
    pub fn remove(&mut self, key: &StreamKey, id: SessionId) -> bool {
        let watch = self.by_key.get_mut(key);
        let is_last = watch.is_some_and(|watch| {
            watch.watchers.swap_remove(&id);
            watch.watchers.is_empty()
        });
        is_last && self.by_key.swap_remove(key).is_some()
    }

    /// Returns the sessions that subscribe to a key.
    pub fn watchers(&self, key: &StreamKey) -> impl Iterator<Item = &H> {
        let watch = self.by_key.get(key).into_iter();
        watch.flat_map(|watch| watch.watchers.values().map(|(handle, _)| handle))
    }

    /// Returns the count that the subscribers of a key know.
    pub fn count(&self, key: &StreamKey) -> Option<u64> {
        self.by_key.get(key)?.count
    }

    /// Returns the keys whose owners must be asked now.
    pub fn due(&mut self, now: Duration) -> Vec<StreamKey> {
        let due = self.unasked.extract_if(.., |(at, _)| *at <= now);
        let due = due.filter(|(_, key)| self.by_key.contains_key(key));
        let due: Set<StreamKey> = due.map(|(_, key)| key).collect();
        due.into_iter().collect()
    }

    /// Records the owner that is asked about a key; see [`Self::ask_again`].
    pub fn asking(&mut self, key: &StreamKey, owner: NodeId) {
        if let Some(watch) = self.by_key.get_mut(key) {
            watch.owner = Some(owner);
        }
    }

    /// Handles the owner's answer, or `None` if the question has failed. Returns the sessions to tell.
    pub fn answered(&mut self, now: Duration, key: &StreamKey, count: Option<u64>) -> Vec<H> {
        if let Some(watch) = self.by_key.get_mut(key) {
            if count.is_none() {
                watch.has_failed = true;
                self.unasked.push((now, key.clone()));
            } else if watch.count.is_none() && !watch.has_failed {
                // The reply to the request has told the sessions this count.
                watch.count = count;
            }
        }
        count.map_or_else(Vec::new, |count| self.heard(now, key, count))
    }

    /// The owner reports a count. Returns the sessions to tell.
    pub fn heard(&mut self, now: Duration, key: &StreamKey, count: u64) -> Vec<H> {
        let Some(watch) = self.by_key.get_mut(key) else {
            return Vec::new();
        };
        if !key.is_room() && count == 0 && watch.count != Some(0) {
            let until = *watch.doubted_until.get_or_insert_with(|| {
                self.unasked.push((now + GONE_AFTER, key.clone()));
                now + GONE_AFTER
            });
            if now < until {
                return Vec::new();
            }
        }
        let doubted = watch.doubted_until.take();
        let changed = watch.count.replace(count) != Some(count);
        // A session that subscribed shortly before or during the doubt may have read "offline" in the reply to its
        // request, so it must hear that the user is online.
        let misled = |since: Duration| doubted.is_some_and(|until| since + 2 * GONE_AFTER >= until);
        let watchers = watch.watchers.values();
        let told = watchers.filter(|(_, since)| changed || misled(*since));
        told.map(|(handle, _)| handle.clone()).collect()
    }

    /// Asks again about the keys for which `is_stale` is true, given the key and the owner that was asked.
    pub fn ask_again(&mut self, is_stale: impl Fn(&StreamKey, Option<&NodeId>) -> bool) {
        let stale = self.by_key.iter();
        let stale = stale.filter(|(key, watch)| is_stale(key, watch.owner.as_ref()));
        self.unasked
            .extend(stale.map(|(key, _)| (Duration::ZERO, key.clone())));
    }

    /// Returns true if no session subscribes to anything.
    pub fn is_empty(&self) -> bool {
        self.by_key.is_empty()
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{RoomName, UserId};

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

    /// Returns watches with one subscribed session, whose first answer has arrived.
    fn watching(key: &StreamKey, count: u64) -> Watches<char> {
        let mut watches = Watches::default();
        assert!(watches.add(EARLIER, key, ID, 'a'));
        watches.asking(key, node("n1"));
        assert_eq!(watches.answered(NOW, key, Some(count)), []);
        assert_eq!(watches.due(NOW), []);
        watches
    }

    #[test]
    fn a_change_is_reported_once() {
        let mut watches = watching(&bob(), 0);
        assert_eq!(watches.heard(NOW, &bob(), 1), ['a']);
        assert_eq!(watches.heard(NOW, &bob(), 1), []);
        let mut watches = watching(&lobby(), 2);
        assert_eq!(watches.heard(NOW, &lobby(), 0), ['a']);
        assert_eq!(watches.heard(NOW, &lobby(), 3), ['a']);
    }

    #[test]
    fn the_owner_is_asked_once_for_all_sessions() {
        let mut watches = watching(&bob(), 1);
        assert!(!watches.add(NOW, &bob(), SessionId(2), 'b'));
        assert_eq!(watches.due(NOW), []);
    }

    #[test]
    fn a_user_is_reported_offline_only_after_a_second_report() {
        let mut watches = watching(&bob(), 1);
        assert_eq!(watches.heard(NOW, &bob(), 0), []);
        assert_eq!(watches.due(NOW), []);
        let later = NOW + GONE_AFTER;
        assert_eq!(watches.due(later), [bob()]);
        assert_eq!(watches.answered(later, &bob(), Some(0)), ['a']);
    }

    #[test]
    fn a_user_who_returns_soon_is_never_reported_offline() {
        let mut watches = watching(&bob(), 1);
        assert_eq!(watches.heard(NOW, &bob(), 0), []);
        assert_eq!(watches.heard(NOW, &bob(), 1), []);
        // The user is offline again, which restarts the wait.
        let later = NOW + GONE_AFTER / 2;
        assert_eq!(watches.heard(later, &bob(), 0), []);
        assert_eq!(watches.due(NOW + GONE_AFTER), [bob()]);
        assert_eq!(watches.answered(NOW + GONE_AFTER, &bob(), Some(0)), []);
        assert_eq!(watches.heard(later + GONE_AFTER, &bob(), 0), ['a']);
    }

    #[test]
    fn a_session_that_subscribes_during_a_reconnect_learns_of_the_return() {
        let (before, soon) = (NOW.saturating_sub(GONE_AFTER / 2), NOW + GONE_AFTER / 2);
        for since in [before, soon] {
            let mut watches = watching(&bob(), 1);
            if since < NOW {
                watches.add(since, &bob(), SessionId(2), 'b');
            }
            assert_eq!(watches.heard(NOW, &bob(), 0), []);
            if since > NOW {
                watches.add(since, &bob(), SessionId(2), 'b');
            }
            // The owner may have told the second session that the user is offline.
            assert_eq!(watches.heard(soon, &bob(), 1), ['b']);
            assert_eq!(watches.heard(soon, &bob(), 1), []);
        }
    }

    #[test]
    fn the_first_count_of_a_new_owner_is_compared_with_the_last_known_count() {
        let mut watches = watching(&bob(), 0);
        watches.ask_again(|_, owner| owner != Some(&node("n1")));
        assert_eq!(watches.due(NOW), []);
        watches.ask_again(|_, owner| owner != Some(&node("n2")));
        assert_eq!(watches.due(NOW), [bob()]);
        watches.asking(&bob(), node("n2"));
        assert_eq!(watches.answered(NOW, &bob(), Some(1)), ['a']);
        watches.ask_again(|_, owner| owner == Some(&node("n1")));
        assert_eq!(watches.due(NOW), []);
        watches.ask_again(|_, owner| owner == Some(&node("n2")));
        assert_eq!(watches.due(NOW), [bob()]);
    }

    #[test]
    fn a_late_first_answer_is_reported() {
        let mut watches = Watches::default();
        watches.add(EARLIER, &bob(), ID, 'a');
        assert_eq!(watches.answered(NOW, &bob(), None), []);
        assert_eq!(watches.due(NOW), [bob()]);
        assert_eq!(watches.answered(NOW, &bob(), Some(1)), ['a']);
    }

    #[test]
    fn unsubscribed_sessions_get_no_changes() {
        let mut watches = watching(&bob(), 0);
        watches.add(NOW, &bob(), SessionId(2), 'b');
        assert!(!watches.remove(&bob(), SessionId(2)));
        assert_eq!(watches.heard(NOW, &bob(), 1), ['a']);
        assert!(watches.remove(&bob(), ID) && watches.is_empty());
        assert_eq!(watches.heard(NOW, &bob(), 0), []);
    }
}
