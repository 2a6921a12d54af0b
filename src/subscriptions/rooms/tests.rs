use std::cell::Cell;
use std::collections::BTreeMap;
use std::rc::Rc;

use proptest::collection::vec;
use proptest::prelude::*;

use super::*;
use crate::protocol::presence::ProfileFields;
use crate::store::{EpochId, Message};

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

type TestRooms = Rooms<char, Ticket>;

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

fn at(offset: u64) -> Position {
    Position {
        epoch: EpochId::ZERO,
        offset,
    }
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn nodes(names: &[&str]) -> Vec<NodeId> {
    names.iter().map(|name| node(name)).collect()
}

/// Adds a listener to a room that this node owns. Returns the ticket for the answer.
fn join(rooms: &mut TestRooms, number: u64, name: &str, since: Option<Resume>) -> Ticket {
    let handle = char::from_digit(u32::try_from(number).unwrap(), 10).unwrap();
    let listener = (SessionId(number), handle, &user(name));
    let ticket = Ticket::default();
    rooms.join(&lobby(), listener, since, |_| ticket.clone());
    report_all(rooms);
    ticket
}

/// Marks all users as reported to the owner of the room, which is this node.
fn report_all<H: Clone>(rooms: &mut Rooms<H, Ticket>) {
    rooms.set_holders(&lobby(), nodes(&["me", "n2"]));
    let room = rooms.by_name.get_mut(&lobby()).unwrap();
    room.mark_reported(None);
}

fn room(rooms: &mut TestRooms) -> &mut Room<char, Ticket> {
    rooms.by_name.get_mut(&lobby()).unwrap()
}

fn advance(rooms: &mut TestRooms, live: Position) -> Vec<Fetch> {
    room(rooms).advance((live, None), |_, _| true, Ticket::let_in)
}

/// Returns the only fetch of [`advance`].
fn fetch(rooms: &mut TestRooms, live: Position) -> Fetch {
    let fetches = advance(rooms, live);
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
    rooms: &mut TestRooms,
    fetch: &Fetch,
    page: &StreamHistory,
    live: Position,
) -> Option<(char, bool)> {
    room(rooms).fetched(fetch, Some(page), Some(live), Ticket::let_in)
}

/// Posts a message at this offset. Returns the listeners that get it.
fn wanting(rooms: &mut TestRooms, offset: u64) -> String {
    room(rooms).post(Content::Stored(message(), None), Some(at(offset)), None);
    let mut got = Vec::new();
    assert!(!room(rooms).fan_out(1000, |_| false, |handle, _| got.push(*handle), drop));
    got.sort_unstable();
    got.into_iter().collect()
}

fn message() -> Message {
    Message::new(&user("a"), "m", "1", 0, false)
}

#[test]
fn a_listener_without_a_position_starts_at_the_position_of_the_node() {
    let mut rooms = TestRooms::default();
    let tickets = [(1, "a"), (2, "b")].map(|(number, name)| join(&mut rooms, number, name, None));
    assert_eq!(wanting(&mut rooms, 7), "");
    assert_eq!(advance(&mut rooms, at(7)), []);
    for ticket in tickets {
        assert_eq!(ticket.outcome.get(), Some((at(7), None)));
    }
    assert_eq!(wanting(&mut rooms, 8), "12");
}

#[test]
fn a_listener_catches_up_in_pages_without_gaps_or_repeats() {
    let mut rooms = TestRooms::default();
    let ticket = join(&mut rooms, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut rooms, at(9));
    assert_eq!(first.from, Resume::After(at(2)));
    assert_eq!(advance(&mut rooms, at(9)), [], "one page at a time");
    room(&mut rooms).fetched(&first, None, Some(at(9)), Ticket::let_in);
    let again = fetch(&mut rooms, at(9));
    assert_eq!(again.from, first.from);
    let next = full_page(5);
    assert_eq!(
        fetched(&mut rooms, &first, &next, at(9)),
        None,
        "the answer to an old fetch"
    );
    assert_eq!(
        fetched(&mut rooms, &again, &next, at(9)),
        Some(('1', false))
    );
    assert_eq!(ticket.outcome.get(), Some((at(0), Some(true))));
    assert_eq!(
        fetched(&mut rooms, &again, &next, at(9)),
        None,
        "the page counts once"
    );
    assert_eq!(wanting(&mut rooms, 10), "", "the listener is catching up");
    let next = fetch(&mut rooms, at(9));
    assert_eq!(next.from, Resume::After(at(5)));
    let last = page(at(11), false);
    assert_eq!(
        fetched(&mut rooms, &next, &last, at(10)),
        Some(('1', false))
    );
    assert_eq!(wanting(&mut rooms, 11), "", "the listener has this message");
    assert_eq!(wanting(&mut rooms, 12), "1");
}

#[test]
fn a_room_in_a_list_stays_silent_until_all_rooms_are_joined() {
    for since in [None, Some(Resume::After(at(2)))] {
        let mut rooms = TestRooms::default();
        let ticket = join(&mut rooms, 1, "a", since);
        ticket.others_wait.set(true);
        if let [one] = advance(&mut rooms, at(7))[..] {
            let page = page(at(9), false);
            assert_eq!(fetched(&mut rooms, &one, &page, at(7)), None);
        }
        assert!(ticket.outcome.get().is_some());
        assert_eq!(wanting(&mut rooms, 10), "");
        assert_eq!(advance(&mut rooms, at(9)), []);
        assert!(!room(&mut rooms).is_settled());
        ticket.others_wait.set(false);
        let from = ticket.outcome.get().unwrap().0;
        let again = fetch(&mut rooms, at(9));
        assert_eq!(
            again.from,
            Resume::After(from),
            "from the position in the receipt"
        );
        assert!(fetched(&mut rooms, &again, &page(at(9), false), at(9)).is_some());
        assert_eq!(wanting(&mut rooms, 10), "1");
    }
}

#[test]
fn a_listener_is_live_only_after_the_last_page() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut rooms, at(0));
    // The owner may omit later messages that the listeners before this one have seen.
    fetched(&mut rooms, &first, &full_page(5), at(0));
    let second = fetch(&mut rooms, at(0));
    fetched(&mut rooms, &second, &page(at(7), true), at(0));
    assert_eq!(advance(&mut rooms, at(0)), []);
    assert!(room(&mut rooms).is_settled());
}

#[test]
fn a_listener_that_joins_again_while_it_catches_up_misses_nothing() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut rooms, at(100));
    fetched(&mut rooms, &first, &full_page(50), at(100));
    join(&mut rooms, 1, "a", None);
    let second = fetch(&mut rooms, at(100));
    assert_eq!(second.from, Resume::After(at(50)));
}

#[test]
fn a_join_that_is_repeated_does_not_fetch_again() {
    let mut rooms = TestRooms::default();
    let since = Some(Resume::After(at(0)));
    join(&mut rooms, 1, "a", since);
    let first = fetch(&mut rooms, at(100));
    let repeated = join(&mut rooms, 1, "a", since);
    assert_eq!(advance(&mut rooms, at(100)), []);
    fetched(&mut rooms, &first, &page(at(100), false), at(100));
    assert!(repeated.outcome.get().is_some());
}

#[test]
fn a_gap_between_two_pages_is_reported() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
    for (upto, gap) in [(5, false), (7, true)] {
        let fetch = fetch(&mut rooms, at(9));
        let page = StreamHistory {
            recovered: false,
            ..full_page(upto)
        };
        let given = fetched(&mut rooms, &fetch, &page, at(9));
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
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::Unknown));
    let first = fetch(&mut rooms, at(1));
    fetched(&mut rooms, &first, &page(elsewhere(5), false), at(1));
    let next = fetch(&mut rooms, at(1));
    assert_eq!(next.from, Resume::After(elsewhere(5)));
}

#[test]
fn an_empty_page_ends_catching_up_unless_the_node_has_moved() {
    for (live, there) in [(at(1), true), (at(2), false)] {
        let mut rooms = TestRooms::default();
        join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
        let first = fetch(&mut rooms, at(1));
        let given = fetched(&mut rooms, &first, &page(elsewhere(0), true), live);
        assert_eq!(given, Some(('1', false)));
        assert_eq!(wanting(&mut rooms, 3), if there { "1" } else { "" });
        assert_eq!(advance(&mut rooms, live).is_empty(), there);
    }
}

#[test]
fn a_slow_reader_gets_no_more_history_until_it_has_read() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
    let first = fetch(&mut rooms, at(9));
    fetched(&mut rooms, &first, &full_page(5), at(9));
    let while_full = room(&mut rooms).advance((at(9), None), |_, _| false, Ticket::let_in);
    assert_eq!(while_full, []);
    fetch(&mut rooms, at(9));
}

#[test]
fn a_join_with_a_position_waits_while_many_pages_are_under_way() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(0))));
    let waiting = room(&mut rooms).advance((at(9), None), |_, _| false, Ticket::let_in);
    assert_eq!(waiting, []);
    fetch(&mut rooms, at(9));
}

#[test]
fn after_a_change_of_epoch_a_listener_ahead_of_the_node_fetches_again() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(2))));
    join(&mut rooms, 2, "b", None);
    let first = fetch(&mut rooms, at(7));
    fetched(&mut rooms, &first, &page(at(9), false), at(7));
    assert_eq!(wanting(&mut rooms, 8), "2", "listener 1 already has it");
    rooms.node_moved(&lobby(), at(7));
    assert_eq!(wanting(&mut rooms, 8), "2");
    let next = fetch(&mut rooms, at(7));
    assert_eq!(next.from, Resume::After(at(9)));
    // A listener that is not ahead stays live.
    fetched(&mut rooms, &next, &page(at(9), true), at(7));
    rooms.node_moved(&lobby(), at(9));
    assert_eq!(wanting(&mut rooms, 8), "12");
}

#[test]
fn a_single_listener_can_be_advanced() {
    let mut rooms = TestRooms::default();
    let tickets = [1, 2].map(|number| join(&mut rooms, number, "a", None));
    for _ in 0..2 {
        room(&mut rooms).advance((at(1), Some(SessionId(2))), |_, _| true, Ticket::let_in);
        let outcomes = tickets.each_ref().map(|ticket| ticket.outcome.get());
        assert_eq!(outcomes, [None, Some((at(1), None))]);
    }
    advance(&mut rooms, at(1));
    assert_eq!(tickets[0].outcome.get(), Some((at(1), None)));
}

/// Returns the reports that are due, with their receivers and users. They get no answer.
fn reports(rooms: &mut TestRooms) -> Vec<(String, Vec<(String, Standing)>)> {
    let reports = rooms.take_reports().into_iter().map(|report| {
        assert!(rooms.abandon(&(lobby(), report.to.clone()), &report.sequel));
        let users = report.listeners.iter();
        let users = users.map(|it| (it.user.as_str().to_owned(), it.standing));
        (report.to.as_str().to_owned(), users.collect())
    });
    reports.collect()
}

fn report(to: &str, users: &[(&str, Standing)]) -> (String, Vec<(String, Standing)>) {
    let users = users.iter().map(|(user, how)| ((*user).to_owned(), *how));
    (to.to_owned(), users.collect())
}

#[test]
fn a_join_waits_until_the_owner_knows_the_user() {
    let mut rooms = TestRooms::default();
    let ticket = Ticket::default();
    let listener = (SessionId(1), '1', &user("a"));
    rooms.join(&lobby(), listener, None, |_| ticket.clone());
    rooms.set_holders(&lobby(), nodes(&["n1", "n2"]));
    let new = [("a", Standing::Came)];
    assert_eq!(
        reports(&mut rooms),
        [report("n1", &new), report("n2", &new)]
    );
    advance(&mut rooms, at(1));
    assert_eq!(ticket.outcome.get(), None);
    room(&mut rooms).mark_reported(None);
    advance(&mut rooms, at(1));
    assert_eq!(ticket.outcome.get(), Some((at(1), None)));
    // A later user is reported separately.
    rooms.join(&lobby(), (SessionId(2), '2', &user("b")), None, |_| ticket);
    room(&mut rooms).mark_reported(Some(SessionId(1)));
    rooms.outdate(&lobby(), &node("n1"));
    let both = [("a", Standing::There), ("b", Standing::Came)];
    assert_eq!(reports(&mut rooms), [report("n1", &both)]);
    room(&mut rooms).mark_reported(Some(SessionId(2)));
    rooms.forgotten_by(&node("n1"));
    let both = ["a", "b"].map(|name| (name, Standing::There));
    assert_eq!(reports(&mut rooms), [report("n1", &both)]);
}

#[test]
fn after_a_change_of_holders_new_ones_get_reports_and_old_ones_empty_reports() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", None);
    reports(&mut rooms);
    rooms.set_holders(&lobby(), nodes(&["me", "n2"]));
    assert_eq!(reports(&mut rooms), []);
    rooms.set_holders(&lobby(), nodes(&["n2", "n3"]));
    let there = [("a", Standing::There)];
    let expected = [
        report("me", &[]),
        report("n2", &there),
        report("n3", &there),
    ];
    assert_eq!(reports(&mut rooms), expected);
    rooms.forgotten_by(&node("me"));
    assert_eq!(reports(&mut rooms), []);
    // The report about the last user may get lost.
    assert_eq!(rooms.leave(&lobby(), SessionId(1)), Some(true));
    assert_eq!(rooms.leave(&lobby(), SessionId(1)), None);
    rooms.by_name.swap_remove(&lobby());
    rooms.outdate(&lobby(), &node("n2"));
    assert_eq!(reports(&mut rooms), [report("n2", &[])]);
}

#[test]
fn a_second_session_of_a_user_waits_until_the_owner_knows_it_too() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", None);
    let ticket = Ticket::default();
    let listener = (SessionId(2), '2', &user("a"));
    rooms.join(&lobby(), listener, None, |_| ticket.clone());
    let report = room(&mut rooms).report_of(SessionId(2)).unwrap();
    let standings = (report.standing, report.client.standing);
    assert_eq!(standings, (Standing::There, Standing::Came));
    advance(&mut rooms, at(1));
    assert_eq!(ticket.outcome.get(), None);
    room(&mut rooms).mark_reported(Some(SessionId(2)));
    advance(&mut rooms, at(1));
    assert_eq!(ticket.outcome.get(), Some((at(1), None)));
}

/// Returns a room at the owner `n1` with 200 followers, whose infos need four reports. Only the listener 1 has just come.
fn with_large_infos() -> Rooms<u64, Ticket> {
    let mut rooms = Rooms::<u64, Ticket>::default();
    let profile = Profile::from(ProfileFields {
        session_info: Some("1".repeat(2048).into()),
        follows: true,
        ..ProfileFields::default()
    });
    for number in 0..200 {
        let id = SessionId(number);
        rooms.join(&lobby(), (id, number, &user("a")), None, |_| {
            Ticket::default()
        });
        let room = rooms.by_name.get_mut(&lobby()).unwrap();
        assert!(room.set_profile(id, profile.clone()));
        if number != 1 {
            room.mark_reported(Some(id));
        }
    }
    rooms.set_holders(&lobby(), nodes(&["n1"]));
    rooms
}

fn answer(rooms: &mut Rooms<u64, Ticket>, report: Report, outcome: Outcome) -> Option<Report> {
    rooms.answered((report.room, report.to), report.sequel, outcome)
}

/// Returns the listeners whose infos a report has.
fn described(report: &Report) -> Vec<u64> {
    let clients = report.listeners.iter().map(|report| &report.client);
    let with_infos = clients.filter(|client| {
        let profile = client.profile.as_ref().unwrap();
        assert!(profile.follows && client.infos_follow == (profile.info_bytes() == 0));
        !client.infos_follow
    });
    with_infos.map(|it| it.session.0).collect()
}

#[test]
fn a_full_report_has_all_listeners_and_large_infos_follow_it_in_bounded_parts() {
    let mut rooms = with_large_infos();
    let first = rooms.take_reports().remove(0);
    assert_eq!((first.extent, first.listeners.len()), (Extent::Whole, 200));
    let mut all = described(&first);
    assert!(all.contains(&1) && all.len() * 2048 <= REPORT_INFO_BYTES);
    // This listener leaves before its info is sent.
    rooms.leave(&lobby(), SessionId(0));
    let mut next = answer(&mut rooms, first, Outcome::Done);
    let listener = &rooms.by_name[&lobby()].listeners[&SessionId(1)];
    assert_eq!(
        listener.standing,
        Standing::There,
        "a join waits for no infos"
    );
    while let Some(part) = next {
        assert_eq!(part.extent, Extent::Changes);
        assert!(part.listeners.len() * 2048 <= REPORT_INFO_BYTES);
        all.extend(described(&part));
        next = answer(&mut rooms, part, Outcome::Done);
    }
    all.sort_unstable();
    assert_eq!(all, (1..200).collect::<Vec<_>>());
    assert!(rooms.chains.is_empty() && rooms.outdated.is_empty());
    rooms.set_holders(&lobby(), nodes(&["n2"]));
    assert_eq!(rooms.take_reports()[0].extent, Extent::Released);
}

#[test]
fn a_holder_gets_one_chain_of_reports_at_a_time() {
    let mut rooms = with_large_infos();
    let only_report = |rooms: &mut Rooms<u64, Ticket>| {
        let [report] = rooms.take_reports().try_into().unwrap();
        report
    };
    let report = only_report(&mut rooms);
    assert_eq!(answer(&mut rooms, report, Outcome::NotOwner), None);
    let report = only_report(&mut rooms);
    let part = answer(&mut rooms, report, Outcome::Done).unwrap();
    rooms.outdate(&lobby(), &node("n1"));
    assert_eq!(rooms.take_reports(), []);
    assert_eq!(answer(&mut rooms, part, Outcome::Done), None);
    let old = only_report(&mut rooms);
    // A new connection waits for no answer, and a late one does not continue its chain.
    rooms.forgotten_by(&node("n1"));
    let new = only_report(&mut rooms);
    assert_eq!(answer(&mut rooms, old, Outcome::Done), None);
    assert!(answer(&mut rooms, new, Outcome::Done).is_some());
}

#[test]
fn a_join_that_waits_too_long_is_returned_as_late() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", None);
    assert!(room(&mut rooms).late(|_, _| false).is_empty());
    assert_eq!(room(&mut rooms).late(|_, _| true), ['1']);
}

#[test]
fn a_listener_that_has_queued_messages_already_fetches_after_a_change_of_epoch() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 1, "a", Some(Resume::After(at(2))));
    join(&mut rooms, 2, "b", None);
    let first = fetch(&mut rooms, at(7));
    fetched(&mut rooms, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room(&mut rooms).post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    rooms.node_moved(&lobby(), at(10));
    let mut got = Vec::new();
    room(&mut rooms).fan_out(
        1000,
        |_| false,
        |handle, posted| got.push((*handle, posted.at)),
        drop,
    );
    assert_eq!(got, [8, 9, 10].map(|offset| ('2', Some(at(offset)))));
    assert_eq!(fetch(&mut rooms, at(10)).from, Resume::After(at(9)));
}

#[test]
fn a_partly_distributed_message_is_not_repeated_after_a_change_of_epoch() {
    let mut rooms = TestRooms::default();
    join(&mut rooms, 2, "b", None);
    join(&mut rooms, 1, "a", Some(Resume::After(at(2))));
    let first = fetch(&mut rooms, at(7));
    fetched(&mut rooms, &first, &page(at(9), false), at(7));
    for offset in 8..=10 {
        room(&mut rooms).post(Content::Stored(message(), None), Some(at(offset)), None);
    }
    let mut got = Vec::new();
    // The first turn serves only the last listener.
    assert!(room(&mut rooms).fan_out(
        2,
        |_| false,
        |handle, posted| got.push((*handle, posted.at)),
        drop
    ));
    assert_eq!(got, [('1', Some(at(10)))]);
    rooms.node_moved(&lobby(), at(10));
    assert_eq!(advance(&mut rooms, at(10)), []);
}

#[test]
fn without_listeners_the_queue_is_emptied_at_once() {
    let mut rooms = Rooms::<char, Ticket, u8>::default();
    let listener = (SessionId(1), '1', &user("a"));
    rooms.join(&lobby(), listener, None, |_| Ticket::default());
    rooms.leave(&lobby(), SessionId(1));
    let room = rooms.by_name.get_mut(&lobby()).unwrap();
    (0..200).for_each(|number| room.post(Content::Stored(message(), None), None, Some(number)));
    let mut receipts = Vec::new();
    assert!(!room.fan_out(
        1,
        |_| false,
        |_, _| panic!("no listeners"),
        |it| receipts.push(it)
    ));
    assert!(receipts.into_iter().eq(0..200));
}

#[test]
fn the_work_of_one_turn_does_not_grow_with_the_number_of_listeners() {
    let mut rooms = Rooms::<u64, Ticket>::default();
    for number in 0..2000 {
        let listener = (SessionId(number), number, &user(&format!("u{number}")));
        rooms.join(&lobby(), listener, None, |_| Ticket::default());
    }
    report_all(&mut rooms);
    let room = rooms.by_name.get_mut(&lobby()).unwrap();
    room.advance((at(0), None), |_, _| true, Ticket::let_in);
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
        let mut rooms = Rooms::<u64, Ticket>::default();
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
                    rooms.join(&lobby(), listener, None, |_| Ticket::default());
                    report_all(&mut rooms);
                    let room = rooms.by_name.get_mut(&lobby()).unwrap();
                    for fetch in room.advance((at(posted), None), |_, _| true, Ticket::let_in) {
                        // The session was a listener and has queued messages.
                        let had = at(listeners[&number]);
                        assert_eq!(fetch.from, Resume::After(had));
                        let page = page(at(posted), false);
                        room.fetched(&fetch, Some(&page), Some(at(posted)), Ticket::let_in);
                    }
                    listeners.insert(number, posted);
                }
                Event::Leaves(number) => {
                    rooms.leave(&lobby(), SessionId(number));
                    listeners.remove(&number);
                }
                Event::Message => if let Some(room) = rooms.by_name.get_mut(&lobby()) {
                    posted += 1;
                    room.post(Content::Stored(message(), None), Some(at(posted)), None);
                }
                Event::Turn => if let Some(room) = rooms.by_name.get_mut(&lobby()) {
                    turn(room, &mut listeners);
                }
            }
        }
        if let Some(room) = rooms.by_name.get_mut(&lobby()) {
            while turn(room, &mut listeners) {}
        }
        prop_assert!(listeners.values().all(|last| *last == posted), "{listeners:?} of {posted}");
    }
}
