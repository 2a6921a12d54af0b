use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use proptest::collection::vec;
use proptest::prelude::*;
use ringpost_chat::{EpochId, Message};

use super::*;

/// Stands for a `join` of this room and maybe others.
#[derive(Debug, Clone, Default)]
struct Ticket {
    outcome: Rc<Cell<Option<Start>>>,
    /// Other rooms have no outcome yet.
    others_wait: Rc<Cell<bool>>,
}

impl Ticket {
    fn let_in(&self, outcome: Option<Start>) -> bool {
        if outcome.is_some() {
            self.outcome.set(outcome);
        }
        self.outcome.get().is_some() && !self.others_wait.get()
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

/// Adds a listener to a room that this node owns. Returns the ticket for the answer.
fn join(room: &mut TestRoom, number: u64, name: &str, since: Option<Resume>) -> Ticket {
    let handle = char::from_digit(u32::try_from(number).unwrap(), 10).unwrap();
    let listener = (SessionId(number), handle, &user(name));
    let ticket = Ticket::default();
    room.join(listener, since, |_| ticket.clone());
    room.mark_reported(None);
    ticket
}

/// Advances all listeners that are not live, and returns their fetches.
fn advance<H: Clone>(room: &mut Room<H, Ticket>, live: Position) -> Vec<Fetch> {
    let waiting: Vec<_> = room.waiting().collect();
    let advance = |id| room.advance(id, live, |_, _| true, Ticket::let_in);
    waiting.into_iter().filter_map(advance).collect()
}

/// Returns the only fetch of [`advance`].
fn fetch(room: &mut TestRoom, live: Position) -> Fetch {
    let fetches = advance(room, live);
    assert_eq!(fetches.len(), 1);
    fetches[0]
}

/// Returns a page that ends at a position, with one message or empty.
fn page(upto: Position, is_empty: bool) -> StreamHistory {
    let messages = [(upto.offset, message())];
    StreamHistory {
        position: at(0),
        recovered: true,
        messages: messages.into_iter().filter(|_| !is_empty).collect(),
        upto,
        top: upto.offset,
    }
}

/// Returns a page so large that another one follows.
fn full_page(upto: u64) -> StreamHistory {
    let body = "1".repeat(PAGE_BYTES);
    let message = Message::new(&user("a"), "m", &body, 0, false);
    StreamHistory {
        messages: vec![(upto, message)],
        ..page(at(upto), true)
    }
}

/// Handles the page for a fetch, while the node is at `live`.
fn fetched(
    room: &mut TestRoom,
    fetch: &Fetch,
    page: &StreamHistory,
    live: Position,
) -> Option<(char, bool)> {
    room.fetched(fetch, Some(page), Some(live), Ticket::let_in)
}

/// Posts a message at this offset. Returns the listeners that get it.
fn wanting(room: &mut TestRoom, offset: u64) -> String {
    room.post(Content::Stored(message(), None), Some(at(offset)), None);
    let mut got = Vec::new();
    assert!(!room.fan_out(1000, |_| false, |handle, _| got.push(*handle), drop));
    got.sort_unstable();
    got.into_iter().collect()
}

fn message() -> Message {
    Message::new(&user("a"), "m", "1", 0, false)
}

#[test]
fn a_listener_without_a_position_starts_at_the_position_of_the_node() {
    let mut room = TestRoom::default();
    let tickets = [(1, "a"), (2, "b")].map(|(number, name)| join(&mut room, number, name, None));
    assert_eq!(wanting(&mut room, 7), "");
    assert_eq!(advance(&mut room, at(7)), []);
    for ticket in tickets {
        assert_eq!(ticket.outcome.get(), Some((at(7), None)));
    }
    assert_eq!(wanting(&mut room, 8), "12");
}

#[test]
fn a_listener_catches_up_in_pages_without_gaps_or_repeats() {
    let mut room = TestRoom::default();
    let ticket = join(&mut room, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut room, at(9));
    assert_eq!(first.from, Resume::After(at(2)));
    assert_eq!(advance(&mut room, at(9)), [], "one page at a time");
    room.fetched(&first, None, Some(at(9)), Ticket::let_in);
    let again = fetch(&mut room, at(9));
    assert_eq!(again.from, first.from);
    let next = full_page(5);
    assert_eq!(
        fetched(&mut room, &first, &next, at(9)),
        None,
        "the answer to an old fetch"
    );
    assert_eq!(fetched(&mut room, &again, &next, at(9)), Some(('1', false)));
    assert_eq!(ticket.outcome.get(), Some((at(0), Some(true))));
    assert_eq!(
        fetched(&mut room, &again, &next, at(9)),
        None,
        "the page counts once"
    );
    assert_eq!(wanting(&mut room, 10), "", "the listener is catching up");
    let next = fetch(&mut room, at(9));
    assert_eq!(next.from, Resume::After(at(5)));
    let last = page(at(11), false);
    assert_eq!(fetched(&mut room, &next, &last, at(10)), Some(('1', false)));
    assert_eq!(wanting(&mut room, 11), "", "the listener has this message");
    assert_eq!(wanting(&mut room, 12), "1");
}

#[test]
fn a_room_in_a_list_stays_silent_until_all_rooms_are_joined() {
    for since in [None, Some(Resume::After(at(2)))] {
        let mut room = TestRoom::default();
        let ticket = join(&mut room, 1, "a", since);
        ticket.others_wait.set(true);
        if let [one] = advance(&mut room, at(7))[..] {
            let page = page(at(9), false);
            assert_eq!(fetched(&mut room, &one, &page, at(7)), None);
        }
        assert!(ticket.outcome.get().is_some());
        assert_eq!(wanting(&mut room, 10), "");
        assert_eq!(advance(&mut room, at(9)), []);
        assert!(!room.is_settled());
        ticket.others_wait.set(false);
        let from = ticket.outcome.get().unwrap().0;
        let again = fetch(&mut room, at(9));
        assert_eq!(
            again.from,
            Resume::After(from),
            "from the position in the receipt"
        );
        assert!(fetched(&mut room, &again, &page(at(9), false), at(9)).is_some());
        assert_eq!(wanting(&mut room, 10), "1");
    }
}

#[test]
fn a_listener_is_live_only_after_the_last_page() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(0));
    // The owner may omit later messages that the listeners before this one have seen.
    fetched(&mut room, &first, &full_page(5), at(0));
    let second = fetch(&mut room, at(0));
    fetched(&mut room, &second, &page(at(7), true), at(0));
    assert_eq!(advance(&mut room, at(0)), []);
    assert!(room.is_settled());
}

#[test]
fn a_member_that_is_ahead_of_its_node_is_live_only_after_the_last_page() {
    let mut room = TestRoom::default();
    let terms = members::Terms {
        not_before: Version::default(),
        is_muted: false,
        found: Found::AtStart,
    };
    room.add_member((SessionId(1), '1', &user("a")), terms);
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(0));
    fetched(&mut room, &first, &full_page(5), at(0));
    assert_eq!(fetch(&mut room, at(0)).from, Resume::After(at(5)));
}

#[test]
fn a_listener_that_joins_again_while_it_catches_up_misses_nothing() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(100));
    fetched(&mut room, &first, &full_page(50), at(100));
    join(&mut room, 1, "a", None);
    let second = fetch(&mut room, at(100));
    assert_eq!(second.from, Resume::After(at(50)));
}

#[test]
fn a_join_that_is_repeated_does_not_fetch_again() {
    let mut room = TestRoom::default();
    let since = Some(Resume::After(at(0)));
    join(&mut room, 1, "a", since);
    let first = fetch(&mut room, at(100));
    let repeated = join(&mut room, 1, "a", since);
    assert_eq!(advance(&mut room, at(100)), []);
    fetched(&mut room, &first, &page(at(100), false), at(100));
    assert!(repeated.outcome.get().is_some());
}

#[test]
fn a_gap_between_two_pages_is_reported() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    for (upto, gap) in [(5, false), (7, true)] {
        let fetch = fetch(&mut room, at(9));
        let page = StreamHistory {
            recovered: false,
            ..full_page(upto)
        };
        let given = fetched(&mut room, &fetch, &page, at(9));
        assert_eq!(given, Some(('1', gap)), "the receipt reports the first gap");
    }
}

/// Returns a position in another epoch.
fn elsewhere(offset: u64) -> Position {
    let epoch = EpochId::numbered(2);
    Position { epoch, offset }
}

#[test]
fn a_listener_continues_to_catch_up_after_a_page_of_another_epoch() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::Unknown));
    let first = fetch(&mut room, at(1));
    fetched(&mut room, &first, &page(elsewhere(5), false), at(1));
    let next = fetch(&mut room, at(1));
    assert_eq!(next.from, Resume::After(elsewhere(5)));
}

#[test]
fn an_empty_page_ends_catching_up_unless_the_node_has_moved() {
    for (live, there) in [(at(1), true), (at(2), false)] {
        let mut room = TestRoom::default();
        join(&mut room, 1, "a", Some(Resume::After(at(0))));
        let first = fetch(&mut room, at(1));
        let given = fetched(&mut room, &first, &page(elsewhere(0), true), live);
        assert_eq!(given, Some(('1', false)));
        assert_eq!(wanting(&mut room, 3), if there { "1" } else { "" });
        assert_eq!(advance(&mut room, live).is_empty(), there);
    }
}

#[test]
fn a_slow_reader_gets_no_more_history_until_it_has_read() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut room, at(9));
    fetched(&mut room, &first, &full_page(5), at(9));
    let while_full = room.advance(SessionId(1), at(9), |_, _| false, Ticket::let_in);
    assert_eq!(while_full, None);
    fetch(&mut room, at(9));
}

#[test]
fn a_join_with_a_position_waits_while_many_pages_are_under_way() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(0))));
    let waiting = room.advance(SessionId(1), at(9), |_, _| false, Ticket::let_in);
    assert_eq!(waiting, None);
    fetch(&mut room, at(9));
}

#[test]
fn after_a_change_of_epoch_a_listener_ahead_of_the_node_fetches_again() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    join(&mut room, 2, "b", None);
    let first = fetch(&mut room, at(7));
    fetched(&mut room, &first, &page(at(9), false), at(7));
    assert_eq!(wanting(&mut room, 8), "2", "listener 1 already has it");
    room.node_moved(at(7));
    assert_eq!(wanting(&mut room, 8), "2");
    let next = fetch(&mut room, at(7));
    assert_eq!(next.from, Resume::After(at(9)));
    // A listener that is not ahead stays live.
    fetched(&mut room, &next, &page(at(9), true), at(7));
    room.node_moved(at(9));
    assert_eq!(wanting(&mut room, 8), "12");
}

#[test]
fn a_single_listener_can_be_advanced() {
    let mut room = TestRoom::default();
    let tickets = [1, 2].map(|number| join(&mut room, number, "a", None));
    for _ in 0..2 {
        room.advance(SessionId(2), at(1), |_, _| true, Ticket::let_in);
        let outcomes = tickets.each_ref().map(|ticket| ticket.outcome.get());
        assert_eq!(outcomes, [None, Some((at(1), None))]);
    }
    advance(&mut room, at(1));
    assert_eq!(tickets[0].outcome.get(), Some((at(1), None)));
}

#[test]
fn a_join_waits_until_the_owner_knows_its_session() {
    let mut room = TestRoom::default();
    let tickets = [Ticket::default(), Ticket::default()];
    for (number, ticket) in (1..).zip(&tickets) {
        room.join((SessionId(number), 'a', &user("a")), None, |_| {
            ticket.clone()
        });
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
fn a_join_that_waits_too_long_is_returned_as_late() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", None);
    assert!(room.late(|_, _| false).is_empty());
    assert_eq!(room.late(|_, _| true), ['1']);
}

#[test]
fn a_listener_that_has_queued_messages_already_fetches_after_a_change_of_epoch() {
    let mut room = TestRoom::default();
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    join(&mut room, 2, "b", None);
    let first = fetch(&mut room, at(7));
    fetched(&mut room, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    room.node_moved(at(10));
    let mut got = Vec::new();
    room.fan_out(
        1000,
        |_| false,
        |handle, posted| got.push((*handle, posted.at)),
        drop,
    );
    assert_eq!(got, [8, 9, 10].map(|offset| ('2', Some(at(offset)))));
    assert_eq!(fetch(&mut room, at(10)).from, Resume::After(at(9)));
}

#[test]
fn a_partly_distributed_message_is_not_repeated_after_a_change_of_epoch() {
    let mut room = TestRoom::default();
    join(&mut room, 2, "b", None);
    join(&mut room, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut room, at(7));
    fetched(&mut room, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    let mut got = Vec::new();
    // The first turn serves only the last listener.
    assert!(room.fan_out(
        2,
        |_| false,
        |handle, posted| got.push((*handle, posted.at)),
        drop
    ));
    assert_eq!(got, [('1', Some(at(10)))]);
    room.node_moved(at(10));
    assert_eq!(advance(&mut room, at(10)), []);
}

#[test]
fn without_listeners_the_queue_is_emptied_at_once() {
    let mut room = Room::<char, Ticket, u8>::default();
    let listener = (SessionId(1), '1', &user("a"));
    room.join(listener, None, |_| Ticket::default());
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
fn the_work_of_one_turn_does_not_grow_with_the_number_of_listeners() {
    let mut room = Room::<u64, Ticket>::default();
    for number in 0..2000 {
        let listener = (SessionId(number), number, &user(&format!("u{number}")));
        room.join(listener, None, |_| Ticket::default());
    }
    room.mark_reported(None);
    advance(&mut room, at(0));
    for offset in 1..=100 {
        room.post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    let mut got = vec![Vec::new(); 2000];
    loop {
        let mut given = 0;
        let give = |handle: &u64, posted: &mut Posted<()>| {
            given += 1;
            got[usize::try_from(*handle).unwrap()].push(posted.at.unwrap().offset);
        };
        let unfinished = room.fan_out(FAN_OUT_WORK, |_| false, give, drop);
        assert!(given < 2 * FAN_OUT_WORK, "{given} messages in one turn");
        if !unfinished {
            break;
        }
    }
    assert!(got.iter().all(|got| got.iter().copied().eq(1..=100)));
}

/// An event during the fan-out.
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
    fn a_listener_gets_all_messages_since_its_join_once_and_in_order(events in vec(event(), 0..200)) {
        let mut room = Room::<u64, Ticket>::default();
        // For each listener, the offset of the last message that it has or had before it joined.
        let mut listeners = BTreeMap::new();
        let mut posted = 0;
        let turn = |room: &mut Room<u64, Ticket>, listeners: &mut BTreeMap<u64, u64>| {
            let give = |listener: &u64, posted: &mut Posted<()>| {
                let last = listeners.get_mut(listener).expect("a listener");
                assert_eq!(posted.at, Some(at(*last + 1)), "listener {listener}");
                *last += 1;
            };
            room.fan_out(1, |_| false, give, drop)
        };
        for event in events {
            match event {
                Event::Joins(number) => {
                    let listener = (SessionId(number), number, &user(&format!("u{number}")));
                    room.join(listener, None, |_| Ticket::default());
                    room.mark_reported(None);
                    for fetch in advance(&mut room, at(posted)) {
                        // The session was a listener and has queued messages.
                        let had = at(listeners[&number]);
                        assert_eq!(fetch.from, Resume::After(had));
                        let page = page(at(posted), false);
                        room.fetched(&fetch, Some(&page), Some(at(posted)), Ticket::let_in);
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
