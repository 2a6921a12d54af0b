mod changes;

use super::*;

const SINCE: u64 = 1_732_350_000_123;

fn user(name: &str) -> StreamKey {
    StreamKey::Inbox(crate::id::UserId::new(name).unwrap())
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

/// Returns the directory of node `n1`.
fn directory() -> Directory<char> {
    Directory::new(node("n1"), Generation(SINCE))
}

fn open(directory: &mut Directory<char>, (name, id): (&str, u64), owner: &str) -> Registration {
    directory.open(&user(name), (SessionId(id), SINCE), Some('a'), None);
    register(directory, (name, id), owner).0
}

/// Returns a new registration, and the former owner if there was another one.
fn register(
    directory: &mut Directory<char>,
    (name, id): (&str, u64),
    owner: &str,
) -> (Registration, Option<NodeId>) {
    let registered = directory.registration(&user(name), SessionId(id), &node(owner));
    registered.unwrap()
}

fn subscriber(at: &str, session: u64, nonce: u64) -> Subscriber {
    Subscriber {
        node: node(at),
        session: SessionId(session),
        nonce,
        since_ms: SINCE,
        leaving_until: Duration::ZERO,
        progress: None,
    }
}

#[test]
fn a_user_is_online_from_the_first_subscriber_to_the_last() {
    let mut directory = directory();
    let bob = user("bob");
    open(&mut directory, ("bob", 1), "n1");
    assert!(!directory.is_online(&bob), "not registered yet");
    for (at, session) in [("n1", 1), ("n2", 1), ("n2", 1), ("n2", 9)] {
        directory.register(&bob, subscriber(at, session, 1));
    }
    assert_eq!(directory.guest_nodes(&bob), [node("n2")]);
    assert_eq!(directory.guests, 2);
    assert_eq!(directory.close(&bob, SessionId(1)), Some(node("n1")));
    for (at, session) in [("n1", 1), ("n2", 1), ("n2", 9)] {
        assert!(directory.is_online(&bob));
        directory.unregister(&bob, &node(at), SessionId(session));
    }
    assert!(!directory.is_online(&bob));
    assert_eq!((directory.guests, directory.by_key.len()), (0, 0));
}

#[test]
fn a_moving_session_is_registered_again_with_its_remaining_time() {
    let mut directory = directory();
    let (bob, id) = (user("bob"), SessionId(1));
    let first = open(&mut directory, ("bob", 1), "n2");
    assert!(first.new && first.leaving_ms == 0);
    let reader = directory.reader_mut(&bob, id).unwrap();
    reader.new = false;
    reader.leaving = Some(false);
    let (again, _) = register(&mut directory, ("bob", 1), "n2");
    assert!(!again.new && again.leaving_ms > 1000 && again.nonce > first.nonce);
    // A new owner needs the remaining time, too.
    let (other, _) = register(&mut directory, ("bob", 1), "n3");
    assert_eq!(other.leaving_ms, again.leaving_ms);
}

#[test]
fn an_outdated_registration_changes_nothing() {
    let mut directory = directory();
    let bob = user("bob");
    for nonce in [1, 3, 2] {
        directory.register(&bob, subscriber("n2", 1, nonce));
    }
    let nonces = directory.subscribers(&bob).iter().map(|it| it.nonce);
    assert_eq!(nonces.collect::<Vec<_>>(), [3]);
    assert_eq!(directory.guests, 1);
}

#[test]
fn users_who_come_online_or_go_offline_are_recorded() {
    let mut directory = directory();
    let (alice, bob) = (user("alice"), user("bob"));
    directory.register(&alice, subscriber("n2", 1, 1));
    directory.turned.clear();
    directory.register(&bob, subscriber("n1", 2, 1));
    directory.unregister(&alice, &node("n2"), SessionId(1));
    let turned: Vec<_> = directory.turned.into_iter().collect();
    assert_eq!(turned, [bob, alice]);
}

#[test]
fn a_reader_is_registered_again_when_its_owner_changes() {
    let mut directory = directory();
    let mut nonce = open(&mut directory, ("bob", 1), "n1").nonce;
    for (before, owner) in [("n1", "n2"), ("n2", "n3"), ("n3", "n1")] {
        let moved = directory.readers_of(|_, known| known != Some(&node(owner)));
        assert_eq!(moved, [(user("bob"), SessionId(1))]);
        let (asked, former) = register(&mut directory, ("bob", 1), owner);
        assert_eq!(former, Some(node(before)));
        assert!(asked.nonce > nonce);
        nonce = asked.nonce;
        let moved = directory.readers_of(|_, known| known != Some(&node(owner)));
        assert_eq!(moved, []);
    }
    assert_eq!(register(&mut directory, ("bob", 1), "n1").1, None);
}

#[test]
fn only_the_subscribers_of_a_dead_node_are_removed() {
    let mut directory = directory();
    let room = |name| StreamKey::Room(crate::id::RoomName::new(name).unwrap());
    for (name, at) in [("a", "n2"), ("a", "n3"), ("b", "n2"), ("c", "n1")] {
        directory.register(&user(name), subscriber(at, 1, 1));
        directory.register(&room(name), subscriber(at, 1, 1));
    }
    let rooms = directory.retain_nodes(|at| *at == node("n3"));
    let mut rooms: Vec<_> = rooms.into_iter().collect();
    rooms.sort();
    assert_eq!(rooms, [room("a"), room("b")]);
    assert!(directory.is_online(&user("a")));
    assert!(!directory.is_online(&user("b")));
    assert!(
        directory.is_online(&user("c")),
        "the subscriber is on this node"
    );
    assert_eq!(directory.guests, 1);
    assert!(directory.retain_nodes(|at| *at == node("n3")).is_empty());
}

#[test]
fn deliveries_to_a_slow_client_wait_longer_each_time() {
    let mut progress = Progress {
        resumed: Resumed::default(),
        confirmed: Position::START,
        floor: 0,
        members_checked: 0,
        members_searched: 0,
        last_removal: 0,
        exact_after: 0,
        is_outdated: false,
        in_flight: false,
        delay: BUSY_MIN,
        wait_until: Duration::ZERO,
    };
    let mut now = Duration::from_secs(1);
    let mut wait = |outcome| {
        progress.answered(now, Position::START, outcome);
        let wait = progress.wait_until.saturating_sub(now).as_millis();
        now = progress.wait_until;
        wait
    };
    let waits = [(); 7].map(|()| wait(Outcome::Busy));
    assert_eq!(waits, [50, 100, 200, 400, 800, 1000, 1000]);
    wait(Outcome::Done);
    assert_eq!(wait(Outcome::Busy), 50, "the wait starts over");
}

#[test]
fn a_restarted_node_does_not_repeat_the_nonces_of_its_earlier_process() {
    let first_nonce = |generation| {
        let mut directory = Directory::new(node("n1"), Generation(generation));
        open(&mut directory, ("bob", 1), "n2").nonce
    };
    assert!(first_nonce(SINCE + 1000) > first_nonce(SINCE));
}

#[test]
fn quiet_readers_are_returned_once_in_each_period_and_a_few_at_a_time() {
    let (mut directory, period) = (directory(), Duration::from_secs(10));
    let names: Vec<_> = (0..10).map(|n| format!("u{n}")).collect();
    for (name, session) in names.iter().zip("aaaaaaaaab".chars()) {
        let (key, id) = (user(name), SessionId(1));
        directory.open(&key, (id, SINCE), Some(session), Some(Resume::Unread));
        directory.reader_mut(&key, id).unwrap().registered = true;
    }
    let round = |directory: &mut Directory<char>, number: u64| {
        let seconds = (1..=10).map(|second| Duration::from_secs(10 * number + second));
        let quiet = seconds.map(|now| directory.next_quiet(now, period, |it| *it == 'a').len());
        quiet.collect::<Vec<_>>()
    };
    assert_eq!(round(&mut directory, 0), [0; 10]);
    let busy = directory.reader_mut(&user("u2"), SessionId(1));
    busy.unwrap().is_quiet = false;
    assert_eq!(round(&mut directory, 1), [1, 1, 0, 1, 1, 1, 1, 1, 1, 0]);
    assert_eq!(round(&mut directory, 2), [1, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
}
