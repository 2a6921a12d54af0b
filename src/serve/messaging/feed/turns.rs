//! Fair scheduling of the streams in the event feed.
//!
//! Each event is charged to the *account* of the user who caused it. Accounts are served
//! round-robin, as are the streams within each account. A user who floods thousands of streams
//! therefore delays other users no more than by flooding one.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use ringpost_base::util::map::Map;
use ringpost_chat::FeedAccount;
use ringpost_common::id::StreamKey;

/// Interval at which the feed is scanned for new accounts, even while streams are still waiting.
const SCAN_INTERVAL: Duration = Duration::from_millis(100);
/// Added to that interval for each stream found by the last scan. It is about 30 times the cost of
/// scanning one stream.
const SCAN_INTERVAL_PER_STREAM: Duration = Duration::from_micros(5);

/// The streams waiting for their turn. A stream appears at most once per account.
#[derive(Debug, Default)]
pub struct RoundRobin {
    /// Every account here has at least one stream.
    waiting: VecDeque<(FeedAccount, VecDeque<StreamKey>)>,
    next_scan_at: Option<Instant>,
}

impl RoundRobin {
    /// Returns `true` if no stream is waiting.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns `true` if it is time to scan the feed and call [`Self::add`].
    pub fn wants_streams(&self, now: Instant) -> bool {
        self.is_empty() || Some(now) >= self.next_scan_at
    }

    /// Adds streams that have events, each with the account of its first event. Accounts that still
    /// have streams waiting are skipped.
    pub fn add(&mut self, now: Instant, streams: Vec<(FeedAccount, StreamKey)>) {
        let count = u32::try_from(streams.len()).unwrap_or(u32::MAX);
        self.next_scan_at = Some(now + SCAN_INTERVAL + count * SCAN_INTERVAL_PER_STREAM);
        let known: HashSet<FeedAccount> =
            self.waiting.iter().map(|(account, _)| *account).collect();
        let mut new = Map::<_, VecDeque<_>>::default();
        for (account, stream) in streams {
            if !known.contains(&account) {
                new.entry(account).or_default().push_back(stream);
            }
        }
        self.waiting.extend(new);
    }

    /// Removes and returns the next stream to serve.
    pub fn pop(&mut self) -> Option<StreamKey> {
        let (account, mut streams) = self.waiting.pop_front()?;
        let stream = streams.pop_front();
        if !streams.is_empty() {
            self.waiting.push_back((account, streams));
        }
        stream
    }
}

#[cfg(test)]
mod tests {
    use ringpost_chat::Message;
    use ringpost_common::id::UserId;

    use super::*;

    fn stream(account: &str, number: usize) -> (FeedAccount, StreamKey) {
        let user = |name: &str| UserId::new(name).unwrap();
        let (author, _) = Message::new(&user(account), "m", "1", 0, false).charge();
        let inbox = StreamKey::Inbox(user(&format!("{account}{number}")));
        (FeedAccount::Client(author), inbox)
    }

    #[test]
    fn new_account_does_not_wait_behind_flooding_account() {
        let mut turns = RoundRobin::default();
        let start = Instant::now();
        let flood = || (0..1000).map(|number| stream("eve", number));
        turns.add(start, flood().collect());
        assert_eq!(turns.pop().unwrap().as_str(), "eve0");
        assert!(!turns.wants_streams(start));
        let later = start + 2 * SCAN_INTERVAL;
        assert!(turns.wants_streams(later));
        turns.add(later, flood().chain([stream("ann", 0)]).collect());
        let rest: Vec<_> = std::iter::from_fn(|| turns.pop()).collect();
        assert_eq!((rest[1].as_str(), rest.len()), ("ann0", 1000));
        assert!(turns.wants_streams(later));
    }
}
