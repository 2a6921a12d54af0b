//! Tests how a room's local listeners join, catch up and receive messages.
//!
//! Most tests script one scenario, playing the owner by supplying history pages by hand.
//!
//! The property test at the end is model-based. The model is the number of messages posted and the
//! last offset that each listener has received. The actions are joins, leaves, new messages and
//! minimal fan-out turns, in random order. Each listener must receive every message posted since it
//! joined, exactly once and in order.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use proptest::collection::vec;
use proptest::prelude::*;
use ringpost_chat::{EpochId, Message};

use super::*;

/// A fake `join` for this room and possibly others.
#[derive(Debug, Clone, Default)]
struct Ticket {
    outcome: Rc<Cell<Option<Start>>>,
    /// Whether other rooms in the same `join` are still pending.
    others_pending: Rc<Cell<bool>>,
}

impl Ticket {
    fn try_complete(&self, outcome: Option<Start>) -> bool {
        if outcome.is_some() {
            self.outcome.set(outcome);
        }
        self.outcome.get().is_some() && !self.others_pending.get()
    }
}

type TestRoom = Room<char, Ticket>;

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn at(offset: u64) -> Position {
    Position {
        epoch: EpochId::ZERO,
        offset,
    }
}

/// Subscribes a listener as if this node owned the room. Returns its ticket.
fn join(room: &mut TestRoom, number: u64, name: &str, since: Option<Resume>) -> Ticket {
    let handle = char::from_digit(u32::try_from(number).unwrap(), 10).unwrap();
    let ticket = Ticket::default();
    room.join(SessionId(number), handle, &user(name), since, |_| {
        ticket.clone()
    });
    room.mark_reported(None);
    ticket
}

/// Advances all listeners that are not live, and returns their fetches.
fn advance<H: Clone>(room: &mut Room<H, Ticket>, live: Position) -> Vec<Fetch> {
    let waiting: Vec<_> = room.waiting().collect();
    let advance = |id| room.advance(id, live, |_, _| true, Ticket::try_complete);
    waiting.into_iter().filter_map(advance).collect()
}

/// Calls [`advance`], and returns the single fetch that it must produce.
fn fetch(room: &mut TestRoom, live: Position) -> Fetch {
    let fetches = advance(room, live);
    assert_eq!(fetches.len(), 1);
    fetches[0]
}

/// Returns a page ending at `upto` that is either empty or contains one message.
fn page(upto: Position, is_empty: bool) -> StreamHistory {
    let messages = [(upto.offset, message())];
    StreamHistory {
        position: at(0),
        recovered: true,
        messages: messages.into_iter().filter(|_| !is_empty).collect(),
        upto,
        top: upto.offset,
        is_truncated: false,
    }
}

/// Returns a page large enough to imply that more follow.
fn full_page(upto: u64) -> StreamHistory {
    let body = "1".repeat(PAGE_BYTES);
    let message = Message::new(&user("a"), "m", &body, 0, false);
    StreamHistory {
        messages: vec![(upto, message)],
        ..page(at(upto), true)
    }
}

/// Completes `fetch` with `page` while the node is at `live`.
fn apply_page(
    room: &mut TestRoom,
    fetch: &Fetch,
    page: &StreamHistory,
    live: Position,
) -> Option<(char, bool)> {
    room.apply_page(fetch, Some(page), Some(live), Ticket::try_complete)
}

/// Posts a message at `offset`, and returns the listeners that receive it.
fn recipients(room: &mut TestRoom, offset: u64) -> String {
    room.post(Content::Stored(message(), None), Some(at(offset)), None);
    let mut received = Vec::new();
    assert!(!room.fan_out(1000, |_| false, |handle, _| received.push(*handle), drop));
    received.sort_unstable();
    received.into_iter().collect()
}

fn message() -> Message {
    Message::new(&user("a"), "m", "1", 0, false)
}

#[test]
fn listener_without_position_starts_at_node_position() {
    let mut room = TestRoom::default();
    let tickets = [(1, "a"), (2, "b")].map(|(number, name)| join(&mut room, number, name, None));
    assert_eq!(recipients(&mut room, 7), "");
    assert_eq!(advance(&mut room, at(7)), []);
    for ticket in tickets {
        assert_eq!(ticket.outcome.get(), Some((at(7), None)));
    }
    assert_eq!(recipients(&mut room, 8), "12");
}

#[test]
fn catches_up_without_gaps_or_duplicates() {
    let mut room = TestRoom::default();
    let ticket = join(&mut room, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut room, at(9));
    assert_eq!(first.from, Resume::After(at(2)));
    assert_eq!(advance(&mut room, at(9)), [], "one page at a time");
    room.apply_page(&first, None, Some(at(9)), Ticket::try_complete);
    let again = fetch(&mut room, at(9));
    assert_eq!(again.from, first.from);
    let next = full_page(5);
    assert_eq!(
        apply_page(&mut room, &first, &next, at(9)),
        None,
        "the response to a stale fetch"
    );
    assert_eq!(
        apply_page(&mut room, &again, &next, at(9)),
        Some(('1', false))
    );
    assert_eq!(ticket.outcome.get(), Some((at(0), Some(true))));
    assert_eq!(
        apply_page(&mut room, &again, &next, at(9)),
        None,
        "a page is applied only once"
    );
    assert_eq!(recipients(&mut room, 10), "", "the listener is catching up");
    let next = fetch(&mut room, at(9));
    assert_eq!(next.from, Resume::After(at(5)));
    let last = page(at(11), false);
    assert_eq!(
        apply_page(&mut room, &next, &last, at(10)),
        Some(('1', false))
    );
    assert_eq!(
        recipients(&mut room, 11),
        "",
        "the listener has this message"
    );
    assert_eq!(recipients(&mut room, 12), "1");
}

#[test]
fn multi_room_join_delivers_nothing_until_complete() {
    for since in [None, Some(Resume::After(at(2)))] {
        let mut room = TestRoom::default();
        let ticket = join(&mut room, 1, "a", since);
        ticket.others_pending.set(true);
        if let [one] = advance(&mut room, at(7))[..] {
            let page = page(at(9), false);
            assert_eq!(apply_page(&mut room, &one, &page, at(7)), None);
        }
        assert!(ticket.outcome.get().is_some());
        assert_eq!(recipients(&mut room, 10), "");
        assert_eq!(advance(&mut room, at(9)), []);
        assert!(!room.is_settled());
        ticket.others_pending.set(false);
        let from = ticket.outcome.get().unwrap().0;
        let again = fetch(&mut room, at(9));
        assert_eq!(
            again.from,
            Resume::After(from),
            "from the position in the receipt"
        );
        assert!(apply_page(&mut room, &again, &page(at(9), false), at(9)).is_some());
        assert_eq!(recipients(&mut room, 10), "1");
    }
}

#[test]
fn listener_goes_live_only_after_final_page() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(0));
    // The owner may omit later messages that earlier listeners have already seen.
    apply_page(&mut room, &first, &full_page(5), at(0));
    let second = fetch(&mut room, at(0));
    apply_page(&mut room, &second, &page(at(7), true), at(0));
    assert_eq!(advance(&mut room, at(0)), []);
    assert!(room.is_settled());
}

#[test]
fn member_ahead_of_node_goes_live_only_after_final_page() {
    let mut room = TestRoom::default();
    let terms = members::Terms {
        not_before: Version::default(),
        is_muted: false,
        found: Found::AtStart,
    };
    room.add_member(SessionId(1), '1', &user("a"), terms);
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(0));
    apply_page(&mut room, &first, &full_page(5), at(0));
    assert_eq!(fetch(&mut room, at(0)).from, Resume::After(at(5)));
}

#[test]
fn rejoining_during_catch_up_misses_nothing() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(100));
    apply_page(&mut room, &first, &full_page(50), at(100));
    join(&mut room, 1, "a", None);
    let second = fetch(&mut room, at(100));
    assert_eq!(second.from, Resume::After(at(50)));
}

#[test]
fn retried_join_does_not_fetch_again() {
    let mut room = TestRoom::default();
    let since = Some(Resume::After(at(0)));
    join(&mut room, 1, "a", since);
    let first = fetch(&mut room, at(100));
    let repeated = join(&mut room, 1, "a", since);
    assert_eq!(advance(&mut room, at(100)), []);
    apply_page(&mut room, &first, &page(at(100), false), at(100));
    assert!(repeated.outcome.get().is_some());
}

#[test]
fn reports_gap_between_pages() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    for (upto, gap) in [(5, false), (7, true)] {
        let fetch = fetch(&mut room, at(9));
        let page = StreamHistory {
            recovered: false,
            ..full_page(upto)
        };
        let delivered = apply_page(&mut room, &fetch, &page, at(9));
        assert_eq!(
            delivered,
            Some(('1', gap)),
            "the receipt reports the first gap"
        );
    }
}

/// Returns a position in a different epoch.
fn other_epoch(offset: u64) -> Position {
    let epoch = EpochId::numbered(2);
    Position { epoch, offset }
}

#[test]
fn catch_up_continues_after_page_from_another_epoch() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::Unknown));
    let first = fetch(&mut room, at(1));
    apply_page(&mut room, &first, &page(other_epoch(5), false), at(1));
    let next = fetch(&mut room, at(1));
    assert_eq!(next.from, Resume::After(other_epoch(5)));
}

#[test]
fn empty_page_ends_catch_up_unless_node_has_moved() {
    for (live, is_live) in [(at(1), true), (at(2), false)] {
        let mut room = TestRoom::default();
        join(&mut room, 1, "a", Some(Resume::After(at(0))));
        let first = fetch(&mut room, at(1));
        let delivered = apply_page(&mut room, &first, &page(other_epoch(0), true), live);
        assert_eq!(delivered, Some(('1', false)));
        assert_eq!(recipients(&mut room, 3), if is_live { "1" } else { "" });
        assert_eq!(advance(&mut room, live).is_empty(), is_live);
    }
}

#[test]
fn catch_up_pauses_for_slow_reader() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(9));
    apply_page(&mut room, &first, &full_page(5), at(9));
    let while_full = room.advance(SessionId(1), at(9), |_, _| false, Ticket::try_complete);
    assert_eq!(while_full, None);
    fetch(&mut room, at(9));
}

#[test]
fn join_with_position_waits_while_too_many_pages_are_in_flight() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let waiting = room.advance(SessionId(1), at(9), |_, _| false, Ticket::try_complete);
    assert_eq!(waiting, None);
    fetch(&mut room, at(9));
}

#[test]
fn listener_ahead_of_node_refetches_after_epoch_change() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    join(&mut room, 2, "b", None);
    let first = fetch(&mut room, at(7));
    apply_page(&mut room, &first, &page(at(9), false), at(7));
    assert_eq!(recipients(&mut room, 8), "2", "listener 1 already has it");
    room.handle_epoch_change(at(7));
    assert_eq!(recipients(&mut room, 8), "2");
    let next = fetch(&mut room, at(7));
    assert_eq!(next.from, Resume::After(at(9)));
    // A listener that is not ahead stays live.
    apply_page(&mut room, &next, &page(at(9), true), at(7));
    room.handle_epoch_change(at(9));
    assert_eq!(recipients(&mut room, 8), "12");
}

#[test]
fn advances_a_single_listener() {
    let mut room = TestRoom::default();
    let tickets = [1, 2].map(|number| join(&mut room, number, "a", None));
    for _ in 0..2 {
        room.advance(SessionId(2), at(1), |_, _| true, Ticket::try_complete);
        let outcomes = tickets.each_ref().map(|ticket| ticket.outcome.get());
        assert_eq!(outcomes, [None, Some((at(1), None))]);
    }
    advance(&mut room, at(1));
    assert_eq!(tickets[0].outcome.get(), Some((at(1), None)));
}

#[test]
fn join_waits_until_session_is_reported_to_owner() {
    let mut room = TestRoom::default();
    let tickets = [Ticket::default(), Ticket::default()];
    for (number, ticket) in (1..).zip(&tickets) {
        room.join(SessionId(number), 'a', &user("a"), None, |_| ticket.clone());
    }
    let mut after_report = |one| {
        room.mark_reported(one);
        advance(&mut room, at(1));
        tickets
            .each_ref()
            .map(|ticket| ticket.outcome.get().is_some())
    };
    assert_eq!(after_report(Some(SessionId(3))), [false, false]);
    assert_eq!(after_report(Some(SessionId(2))), [false, true]);
    assert_eq!(after_report(None), [true, true]);
}

#[test]
fn returns_expired_joins() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", None);
    assert!(room.expire_joins(|_, _| false).is_empty());
    assert_eq!(room.expire_joins(|_, _| true), ['1']);
}

#[test]
fn listener_ahead_of_queue_refetches_after_epoch_change() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    join(&mut room, 2, "b", None);
    let first = fetch(&mut room, at(7));
    apply_page(&mut room, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    room.handle_epoch_change(at(10));
    let mut received = Vec::new();
    room.fan_out(
        1000,
        |_| false,
        |handle, posted| received.push((*handle, posted.at)),
        drop,
    );
    assert_eq!(received, [8, 9, 10].map(|offset| ('2', Some(at(offset)))));
    assert_eq!(fetch(&mut room, at(10)).from, Resume::After(at(9)));
}

#[test]
fn epoch_change_does_not_duplicate_partly_delivered_message() {
    let mut room = TestRoom::default();
    join(&mut room, 2, "b", None);
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut room, at(7));
    apply_page(&mut room, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    let mut received = Vec::new();
    // The first turn serves only the last listener.
    assert!(room.fan_out(
        2,
        |_| false,
        |handle, posted| received.push((*handle, posted.at)),
        drop
    ));
    assert_eq!(received, [('1', Some(at(10)))]);
    room.handle_epoch_change(at(10));
    assert_eq!(advance(&mut room, at(10)), []);
}

#[test]
fn queue_drains_immediately_without_listeners() {
    let mut room = Room::<char, Ticket, u8>::default();
    room.join(SessionId(1), '1', &user("a"), None, |_| Ticket::default());
    room.leave(SessionId(1));
    (0..200).for_each(|number| room.post(Content::Stored(message(), None), None, Some(number)));
    let mut receipts = Vec::new();
    assert!(!room.fan_out(
        1,
        |_| false,
        |_, _| panic!("no listeners"),
        |receipt| receipts.push(receipt)
    ));
    assert!(receipts.into_iter().eq(0..200));
}

#[test]
fn work_per_turn_is_independent_of_listener_count() {
    let mut room = Room::<u64, Ticket>::default();
    for number in 0..2000 {
        let name = user(&format!("u{number}"));
        room.join(SessionId(number), number, &name, None, |_| {
            Ticket::default()
        });
    }
    room.mark_reported(None);
    advance(&mut room, at(0));
    for offset in 1..=100 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    let mut received = vec![Vec::new(); 2000];
    loop {
        let mut delivered = 0;
        let deliver = |handle: &u64, posted: &mut Posted<()>| {
            delivered += 1;
            received[usize::try_from(*handle).unwrap()].push(posted.at.unwrap().offset);
        };
        let unfinished = room.fan_out(FAN_OUT_WORK, |_| false, deliver, drop);
        assert!(
            delivered < 2 * FAN_OUT_WORK,
            "{delivered} messages in one turn"
        );
        if !unfinished {
            break;
        }
    }
    assert!(
        received
            .iter()
            .all(|received| received.iter().copied().eq(1..=100))
    );
}

/// An operation to interleave with fan-out.
#[derive(Debug, Clone)]
enum Event {
    Joins(u64),
    Leaves(u64),
    Message,
    Turn,
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        (0..8u64).prop_map(Event::Joins),
        (0..8u64).prop_map(Event::Leaves),
        Just(Event::Message),
        Just(Event::Turn),
    ]
}

proptest! {
    #[test]
    fn delivers_every_message_since_join_once_and_in_order(events in vec(event(), 0..200)) {
        let mut room = Room::<u64, Ticket>::default();
        // Each listener's last received offset, or the offset at which it joined.
        let mut listeners = BTreeMap::new();
        let mut posted = 0;
        let turn = |room: &mut Room<u64, Ticket>, listeners: &mut BTreeMap<u64, u64>| {
            let deliver = |listener: &u64, posted: &mut Posted<()>| {
                let last = listeners.get_mut(listener).expect("a listener");
                assert_eq!(posted.at, Some(at(*last + 1)), "listener {listener}");
                *last += 1;
            };
            room.fan_out(1, |_| false, deliver, drop)
        };
        for event in events {
            match event {
                Event::Joins(number) => {
                    let name = user(&format!("u{number}"));
                    room.join(SessionId(number), number, &name, None, |_| Ticket::default());
                    room.mark_reported(None);
                    for fetch in advance(&mut room, at(posted)) {
                        // The session was already a listener, and has messages queued.
                        let had = at(listeners[&number]);
                        assert_eq!(fetch.from, Resume::After(had));
                        let page = page(at(posted), false);
                        room.apply_page(&fetch, Some(&page), Some(at(posted)), Ticket::try_complete);
                    }
                    listeners.insert(number, posted);
                }
                Event::Leaves(number) => {
                    room.leave(SessionId(number));
                    listeners.remove(&number);
                }
                Event::Message => {
                    posted += 1;
                    room.post(Content::Stored(message(), None), Some(at(posted)), None);
                }
                Event::Turn => _ = turn(&mut room, &mut listeners),
            }
        }
        while turn(&mut room, &mut listeners) {}
        prop_assert!(listeners.values().all(|last| *last == posted), "{listeners:?} of {posted}");
    }
}
