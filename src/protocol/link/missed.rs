//! Orders of backends, kept for members that were lost.
//!
//! A process that hangs or is cut off counts as dead and misses these orders. If the same process comes back, it gets
//! them. A new process has no sessions to which such an order could apply.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use super::PeerId;
use crate::api::sessions::{SessionAction, SessionOrder};

/// Bytes of the orders that are kept. Above it the oldest unsubscribes are dropped, and only without any the oldest others.
const BYTES_MAX: usize = 4 * 1024 * 1024;
/// Approximate memory of an order without its texts and lists, in bytes.
const ORDER_BYTES: usize = 256;
/// Number of unsubscribes that are recognised; the oldest are forgotten. Several times as many as another member can keep.
const NONCES_MAX: usize = 4 * BYTES_MAX / ORDER_BYTES;
/// Longest time that a member may miss orders before it counts as down.
const UNNOTICED: Duration = Duration::from_secs(60);
const LOST_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The orders that lost members have missed. All times have the same, arbitrary start.
#[derive(Debug, Default)]
pub struct Missed {
    /// The orders that close sessions, the oldest first.
    closes: VecDeque<Kept>,
    /// The orders that remove sessions from rooms, the oldest first. Many backends give them as a matter of routine.
    unsubscribes: VecDeque<Kept>,
    /// The size of both queues.
    bytes: usize,
    /// The nonces of the unsubscribes that this node has carried out. They outlast the orders, because this node may be the
    /// one that is lost, and get them again after hours.
    nonces: BTreeSet<u64>,
    /// The same, the oldest first.
    nonces_by_age: VecDeque<u64>,
    /// The lost members, and since when each may have missed orders.
    lost: BTreeMap<PeerId, Duration>,
}

#[derive(Debug)]
struct Kept {
    at: Duration,
    order: SessionOrder,
}

impl Kept {
    fn size(&self) -> usize {
        let SessionOrder { sessions, action } = &self.order;
        let text = match action {
            SessionAction::Close(Some(custom)) => &custom.reason,
            SessionAction::Unsubscribe {
                room: Some(room), ..
            } => room.as_str(),
            _ => "",
        };
        let user = sessions.user.as_ref().map_or(0, |user| user.as_str().len());
        ORDER_BYTES + user + text.len() + size_of_val(&sessions.spared[..])
    }
}

impl Missed {
    /// Keeps an order, which must mean the same if it is repeated hours later. Returns the number of orders that were
    /// dropped to make space.
    pub fn keep(&mut self, now: Duration, order: SessionOrder) -> u64 {
        let kept = Kept { at: now, order };
        self.bytes += kept.size();
        match kept.order.action {
            SessionAction::Unsubscribe { .. } => self.unsubscribes.push_back(kept),
            _ => self.closes.push_back(kept),
        }
        self.lost
            .retain(|_, since| now.saturating_sub(*since) < LOST_MAX);
        let recent = now.saturating_sub(UNNOTICED);
        let wanted = self.lost.values().copied().fold(recent, Duration::min);
        for queue in [&mut self.closes, &mut self.unsubscribes] {
            let old = queue.partition_point(|kept| kept.at < wanted);
            self.bytes -= queue.drain(..old).map(|kept| kept.size()).sum::<usize>();
        }
        let mut evicted = 0;
        while self.bytes > BYTES_MAX
            && let Some(oldest) = self
                .unsubscribes
                .pop_front()
                .or_else(|| self.closes.pop_front())
        {
            self.bytes -= oldest.size();
            evicted += 1;
        }
        evicted
    }

    /// Remembers the nonce of an unsubscribe. Returns whether it is new.
    pub fn note_nonce(&mut self, nonce: u64) -> bool {
        if !self.nonces.insert(nonce) {
            return false;
        }
        if self.nonces_by_age.len() == NONCES_MAX
            && let Some(oldest) = self.nonces_by_age.pop_front()
        {
            self.nonces.remove(&oldest);
        }
        self.nonces_by_age.push_back(nonce);
        true
    }

    /// Notes that a member counts as down. It may have missed the orders of the last [`UNNOTICED`], too.
    pub fn lose(&mut self, now: Duration, member: PeerId) {
        let since = now.saturating_sub(UNNOTICED);
        // An earlier process of the same node does not come back.
        self.lost
            .retain(|known, _| known.node != member.node || *known == member);
        self.lost.entry(member).or_insert(since);
    }

    /// Returns the orders that a member has missed: those that close sessions, and then the others, each the oldest first.
    /// None if it was not lost.
    pub fn by(&self, member: &PeerId) -> Vec<SessionOrder> {
        let since = self.lost.get(member);
        let all = self.closes.iter().chain(&self.unsubscribes);
        let missed = all.filter(|kept| since.is_some_and(|since| kept.at >= *since));
        missed.map(|kept| kept.order.clone()).collect()
    }

    /// Forgets that a member was lost, because it has got its orders.
    pub fn caught_up(&mut self, member: &PeerId) {
        self.lost.remove(member);
    }
}

#[cfg(test)]
mod tests {
    use ringpost_base::id::{Generation, NodeId, SessionId, UserId};

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn member(generation: u64) -> PeerId {
        PeerId {
            node: NodeId::new("n2").unwrap(),
            generation: Generation(generation),
        }
    }

    fn request(number: usize) -> SessionOrder {
        SessionOrder::disconnect(UserId::new(&format!("u{number:07}")).unwrap())
    }

    fn unsubscribe(nonce: u64) -> SessionOrder {
        let action = SessionAction::Unsubscribe { room: None, nonce };
        SessionOrder {
            action,
            ..request(0)
        }
    }

    #[test]
    fn a_lost_member_gets_missed_requests_until_it_confirms_them() {
        let mut missed = Missed::default();
        missed.keep(SECOND, request(0));
        missed.keep(100 * SECOND, request(1));
        missed.lose(102 * SECOND, member(1));
        missed.keep(500 * SECOND, request(2));
        let both = [request(1), request(2)];
        assert_eq!(
            missed.by(&member(1)),
            both,
            "the member was lost before the others noticed"
        );
        assert_eq!(
            missed.by(&member(1)),
            both,
            "the requests may not have arrived"
        );
        assert_eq!(missed.by(&member(2)), [], "another process of the node");
        missed.caught_up(&member(1));
        assert_eq!(missed.by(&member(1)), []);
    }

    #[test]
    fn only_the_last_process_of_a_node_is_recorded() {
        let mut missed = Missed::default();
        for generation in 1..=100 {
            missed.lose(SECOND, member(generation));
        }
        assert_eq!(missed.lost.len(), 1);
    }

    #[test]
    fn requests_are_bounded_and_dropped_when_no_member_is_lost() {
        const REQUESTS_MAX: usize = BYTES_MAX / (ORDER_BYTES + 8);
        let mut missed = Missed::default();
        for second in 0..1000 {
            missed.keep(second * SECOND, request(0));
        }
        assert!(missed.closes.len() < 70, "{}", missed.closes.len());
        missed.lose(1000 * SECOND, member(1));
        for number in 0..=REQUESTS_MAX {
            missed.keep(1000 * SECOND, request(number));
        }
        let kept = missed.by(&member(1));
        assert_eq!(kept.len(), REQUESTS_MAX);
        assert_eq!(kept[0], request(1), "the oldest are dropped");
        missed.keep(1000 * SECOND + LOST_MAX, request(0));
        assert_eq!(missed.closes.len(), 1);
    }

    #[test]
    fn large_orders_count_by_their_size_and_unsubscribes_are_dropped_first() {
        let mut missed = Missed::default();
        missed.lose(SECOND, member(1));
        missed.keep(SECOND, request(0));
        let mut evicted = 0;
        for nonce in 0..1000 {
            let mut order = unsubscribe(nonce);
            order.sessions.spared = vec![SessionId(1); 1024];
            evicted += missed.keep(SECOND, order);
        }
        let kept = missed.by(&member(1));
        assert_eq!(kept[0], request(0));
        assert_eq!(kept.last().unwrap().action, unsubscribe(999).action);
        assert!(kept.len() < BYTES_MAX / 8192);
        assert_eq!(kept.len() as u64 + evicted, 1001);
    }

    #[test]
    fn a_nonce_outlasts_its_order_until_too_many_have_followed() {
        let mut missed = Missed::default();
        assert!(missed.note_nonce(0));
        missed.keep(SECOND, unsubscribe(0));
        missed.keep(1000 * SECOND, request(0));
        assert!(missed.unsubscribes.is_empty() && !missed.note_nonce(0));
        assert!((1..=NONCES_MAX as u64).all(|nonce| missed.note_nonce(nonce)));
        assert_eq!(missed.nonces.len(), NONCES_MAX);
        assert!(!missed.note_nonce(1) && missed.note_nonce(0));
    }
}
