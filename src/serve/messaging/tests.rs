//! The names of all commands, and the encoding of the one that this crate declares. The protocol
//! crate pins the encoding of the others, and of the messages in a page.

use std::collections::BTreeSet;
use std::fmt::Write as _;

use ringpost_chat::features::member_check::{MemberCheck, MemberGrant};
use ringpost_chat::{
    COMMANDS, EpochId, MessageName, Permissions, Position, StreamHistory, Version,
};
use ringpost_common::id::{RoomName, StreamKey, UserId};
use ringpost_common::rpc::{Payload, Portable, Rpc as _};
use ringpost_protocol::client::{Messages, Page};
use ringpost_protocol::link::catalog::RPCS;

use crate::commands;
use crate::delivery::pages::{HistoryReply, PageReader, ReadHistory};

#[test]
fn rpc_and_command_names_are_distinct() {
    let all = RPCS
        .iter()
        .copied()
        .chain(commands().map(|command| command.rpc));
    let mut names = BTreeSet::new();
    for rpc in all {
        assert!(names.insert(rpc.name), "{} is used twice", rpc.name);
    }
}

#[test]
fn every_command_of_this_crate_has_examples() {
    let names = commands().map(|command| command.rpc.name);
    let own = names.filter(|name| COMMANDS.iter().all(|other| other.rpc.name != *name));
    assert_eq!(own.collect::<Vec<_>>(), [ReadHistory::NAME]);
}

fn position(offset: u64) -> Position {
    let epoch = EpochId {
        generation: 2,
        number: 3,
        started_us: 1_732_350_000_123_456,
    };
    Position { epoch, offset }
}

fn requests() -> [(&'static str, ReadHistory); 3] {
    let room = StreamKey::Room(RoomName::new("lobby").unwrap());
    let forward = ReadHistory {
        key: room.clone(),
        at: Some(position(17)),
        latest: 0,
        archived: 0,
        around: None,
        reader: None,
    };
    let reader = PageReader {
        user: UserId::new("bob").unwrap(),
        grant: Some(MemberGrant {
            permissions: Permissions::ReadWrite,
            since: Version(1_732_350_000_123_004),
            hides_history: true,
        }),
    };
    let around = ReadHistory {
        at: None,
        latest: 5,
        around: Some(MessageName::new("alice", "m1")),
        reader: Some(reader),
        ..forward.clone()
    };
    [
        ("history", forward),
        ("history of a member", around),
        ("page", ReadHistory::page(room, &Page::default(), None)),
    ]
}

fn replies() -> [(&'static str, HistoryReply); 4] {
    let stream = StreamHistory {
        position: position(15),
        recovered: true,
        messages: Vec::new(),
        upto: position(20),
        top: 20,
        is_truncated: false,
    };
    let archive = Messages {
        messages: Vec::new(),
        position: position(17),
        top: position(20),
        recovered: Some(false),
        more: true,
        newer: true,
        truncated: false,
    };
    [
        ("stream", HistoryReply::Stream(stream)),
        ("archive", HistoryReply::Archive(archive)),
        ("archive unavailable", HistoryReply::ArchiveUnavailable),
        (
            "stale grant",
            HistoryReply::StaleGrant(MemberCheck::Removed),
        ),
    ]
}

/// Returns an example's line in the golden file, and asserts that the example round-trips.
fn line<T: Portable + PartialEq>((name, example): (&str, T)) -> String {
    let bytes = Payload::new(example.clone()).to_bytes().into_owned();
    assert_eq!(Payload::from_bytes(&bytes).decode(), Ok(example));
    let mut line = format!("{name}: ");
    for byte in bytes {
        write!(line, "{byte:02x}").unwrap();
    }
    line + "\n"
}

#[test]
fn read_history_round_trips_and_matches_the_golden_file() {
    assert_eq!(ReadHistory::NAME, "read_history");
    let found = requests().map(line).concat() + &replies().map(line).concat();
    assert!(found == include_str!("golden.txt"), "found:\n{found}");
}
