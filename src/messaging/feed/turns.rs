//! The order in which the streams of the feed give events to their consumer.
//!
//! A *payer* is the user who has caused an event. The payers take turns, and so do the streams of each payer.
//! So a user who floods thousands of streams delays the events of another user no more than by flooding one.

use std::collections::{HashSet, VecDeque};
use std::time::{Duration, Instant};

use ringpost_base::id::StreamKey;
use ringpost_base::util::map::Map;
use ringpost_chat::FeedAccount;

/// Time after which the feed is searched for new payers although streams still wait for their turn.
const SEARCH_PAUSE: Duration = Duration::from_millis(100);
/// Each stream that the last search found extends that time by this much. It is about 30 times the cost of searching one stream.
const STREAM_PAUSE: Duration = Duration::from_micros(5);

/// The streams that wait for their turn. A stream is among them at most once for each payer.
#[derive(Debug, Default)]
pub struct RoundRobin {
    /// Each payer has at least one stream.
    waiting: VecDeque<(FeedAccount, VecDeque<StreamKey>)>,
    search_at: Option<Instant>,
}

impl RoundRobin {
    /// Returns true if all streams have had their turn.
    pub fn is_empty(&self) -> bool {
        self.waiting.is_empty()
    }

    /// Returns true if it is time for [`Self::add`].
    pub fn wants_streams(&self, now: Instant) -> bool {
        self.is_empty() || Some(now) >= self.search_at
    }

    /// Adds the streams that have events, each with the payer of its first event. Skips the payers who still have streams waiting.
    pub fn add(&mut self, now: Instant, streams: Vec<(FeedAccount, StreamKey)>) {
        let count = u32::try_from(streams.len()).unwrap_or(u32::MAX);
        self.search_at = Some(now + SEARCH_PAUSE + count * STREAM_PAUSE);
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

    /// Returns the stream whose turn it is.
    pub fn take(&mut self) -> Option<StreamKey> {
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
    use ringpost_base::id::UserId;
    use ringpost_chat::Message;

    use super::*;

    fn stream(account: &str, number: usize) -> (FeedAccount, StreamKey) {
        let user = |name: &str| UserId::new(name).unwrap();
        let (author, _) = Message::new(&user(account), "m", "1", 0, false).charge();
        let inbox = StreamKey::Inbox(user(&format!("{account}{number}")));
        (FeedAccount::Client(author), inbox)
    }

    #[test]
    fn a_new_account_does_not_wait_for_the_many_streams_of_another() {
        let (mut turns, start) = (RoundRobin::default(), Instant::now());
        let flood = || (0..1000).map(|number| stream("eve", number));
        turns.add(start, flood().collect());
        assert_eq!(turns.take().unwrap().as_str(), "eve0");
        assert!(!turns.wants_streams(start));
        let later = start + 2 * SEARCH_PAUSE;
        assert!(turns.wants_streams(later));
        turns.add(later, flood().chain([stream("ann", 0)]).collect());
        let rest: Vec<_> = std::iter::from_fn(|| turns.take()).collect();
        assert_eq!((rest[1].as_str(), rest.len()), ("ann0", 1000));
        assert!(turns.wants_streams(later));
    }
}
