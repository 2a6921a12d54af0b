use super::*;
use crate::id::{RoomName, UserId};
use crate::store::Count;
use crate::store::history::Position;
use crate::store::message::Message;
use crate::store::resume::Resume;

#[test]
fn the_oldest_floors_are_forgotten_if_there_are_too_many() {
    let mut copy = PartitionLog::new(Process::default(), &Arc::default());
    (1..=10).for_each(|floor| copy.set_floor(StreamHash(floor), floor));
    let surplus = [10, 8, 0].map(|max| copy.surplus_floors(max));
    assert_eq!(surplus, [None, Some(6), Some(10)]);
}

fn room(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).unwrap())
}

fn message(id: &str) -> Message {
    Message::new(&UserId::new("alice").unwrap(), id, "1", 0, false)
}

/// Returns a copy with two messages in room `a`, at offsets 1 and 2.
fn copy() -> PartitionLog {
    let mut copy = PartitionLog::new(Process::default(), &Arc::default());
    copy.open(Ballot::after(0, Process::default()), false);
    append(&mut copy, "1");
    append(&mut copy, "2");
    copy
}

fn append(copy: &mut PartitionLog, id: &str) -> Offset {
    let operation = Operation::Append {
        stream: room("a"),
        key: message(id).key(&room("a")),
        message: message(id),
        version: Version(1),
        age_ms: 0,
        count: Count::default(),
        earlier: Vec::new(),
    };
    copy.apply(0, &operation)
}

fn remove(copy: &mut PartitionLog, through: Offset) {
    let operation = Operation::Drop {
        stream: room("a"),
        through,
    };
    copy.apply(0, &operation);
}

#[test]
fn an_empty_stream_keeps_its_floor_until_a_common_one_replaces_it() {
    let mut copy = copy();
    remove(&mut copy, 2);
    assert!(copy.stream(&room("a")).is_none());
    let floors = |copy: &PartitionLog| [copy.floor(&room("a")), copy.floor(&room("b"))];
    assert_eq!(floors(&copy), [2, 0]);
    copy.apply(0, &Operation::ForgetFloors(1));
    assert_eq!(floors(&copy), [2, 1]);
    copy.apply(0, &Operation::ForgetFloors(3));
    assert_eq!(floors(&copy), [3, 3]);
    append(&mut copy, "3");
    assert_eq!(floors(&copy), [3, 3]);
}

#[test]
fn a_repeat_is_recognised_until_its_id_is_forgotten() {
    let mut copy = copy();
    remove(&mut copy, 2);
    let accepted =
        |copy: &PartitionLog| ["1", "2"].map(|id| copy.accepted(&message(id).key(&room("a"))));
    assert_eq!(accepted(&copy), [Some(1), Some(2)]);
    copy.apply(0, &Operation::ForgetIds(1));
    assert_eq!(accepted(&copy), [None, Some(2)]);
}

#[test]
fn a_reader_learns_whether_messages_after_its_position_are_missing() {
    let mut copy = copy();
    let recovered = |copy: &PartitionLog, from| {
        let resumed = copy.resume(&room("a"), from, copy.end(), false);
        resumed.and_then(|resumed| resumed.recovered)
    };
    let start = Resume::After(Position::START);
    let after = [0, 1, 2].map(|offset| Resume::After(copy.history().position(offset)));
    let all = |copy: &PartitionLog| after.map(|from| recovered(copy, from));
    assert_eq!(recovered(&copy, start), Some(true));
    assert_eq!(all(&copy), [Some(true); 3]);
    remove(&mut copy, 1);
    assert_eq!(recovered(&copy, start), Some(false));
    assert_eq!(all(&copy), [Some(false), Some(true), Some(true)]);
    remove(&mut copy, 2);
    assert_eq!(recovered(&copy, start), Some(false));
    assert_eq!(all(&copy), [Some(false), Some(false), Some(true)]);
    copy.apply(0, &Operation::ForgetFloors(2));
    assert_eq!(
        recovered(&copy, start),
        Some(true),
        "the room counts as new"
    );
    assert_eq!(recovered(&copy, Resume::Unknown), Some(false));
    copy.open(Ballot::after(1, Process::default()), true);
    assert_eq!(all(&copy), [Some(false); 3], "messages may be lost");
}

#[test]
fn copies_return_all_memory_to_the_budget() {
    let budget = Arc::new(Budget::default());
    let mut copy = PartitionLog::new(Process::default(), &budget);
    copy.open(Ballot::after(0, Process::default()), false);
    let user = UserId::new("alice").unwrap();
    let messages = ["1", "2", "3"].map(|id| Message::new(&user, id, "1", 0, false));
    let author = messages[0].author;
    let inbox = StreamKey::from(&user);
    for message in messages {
        let append = Operation::Append {
            stream: inbox.clone(),
            key: message.key(&inbox),
            message,
            version: Version(1),
            age_ms: 0,
            count: Count::default(),
            earlier: Vec::new(),
        };
        copy.apply(0, &append);
    }
    let taken = || (budget.usage().total(), budget.usage_of(author).total());
    let once = taken();
    assert!(once.0 > 0 && once.1 > 0);
    let double = copy.before_gap();
    assert_eq!(taken(), (2 * once.0, 2 * once.1));
    drop(double);
    assert_eq!(taken(), once);
    let end = copy.end();
    let drop_all = Operation::Drop {
        stream: inbox,
        through: end,
    };
    for operation in [
        drop_all,
        Operation::ForgetIds(end),
        Operation::ForgetFloors(end),
    ] {
        assert_ne!(taken().0, 0, "before {operation:?}");
        copy.apply(0, &operation);
    }
    assert_eq!(taken(), (0, 0));
}

#[test]
fn a_copy_that_follows_many_owners_keeps_few_old_branches() {
    let mut copy = PartitionLog::new(Process::default(), &Arc::default());
    let mut history = History::default();
    for round in 0..1000 {
        let ballot = Ballot::after(round, Process::default());
        history.open(ballot, false);
        history.0.last_mut().unwrap().last += 1;
        copy.follow(ballot.owner, history.clone(), history.end());
    }
    assert!(copy.forks.len() < 5, "{} branches", copy.forks.len());
}
