//! Tests for the encoding of consensus messages and for recovery of the Raft log from its file.
//!
//! The fixtures describe one log: a snapshot at index 4 in term 1, followed by entries 5-7 in term
//! 2. `position(term, index)` and `id(term, index)` refer to its entries. Most other numbers are
//! arbitrary, but `golden.txt` depends on them.

use std::collections::BTreeSet;
use std::fmt::Write as _;
use std::sync::Arc;

use openraft::EntryPayload;
use openraft::raft::{AppendEntriesRequest, TransferLeaderRequest, VoteRequest, VoteResponse};
use ringpost_base::id::Generation;
use ringpost_common::rpc::{self, DecodeError, Portable};
use ringpost_map::bootstrap::{
    AcceptorState, Ballot, BootstrapRequest, BootstrapResponse, Head, KnownMap, Lineage,
    LogPosition, MapSnapshot, Plan, Promise, Proposal, Report,
};
use ringpost_map::fixture::node;
use ringpost_map::voters::{Electorate, Voter};
use ringpost_map::{Incarnation, MapId, PartitionMap, Record, Token, tokens_with};
use ringpost_storage::map_files::{Condition, SavedLog};

use super::log::{RaftLog, RecoveredLog, Saved, to_file};
use super::messages::{LeaseRequest, RaftCall, Reply, Request};
use super::raft_types::{Entry, LogId, Payload, Types, Vote, log_id, membership};

const MAP: MapId = MapId {
    generation: 1,
    name: 7,
};
const BALLOT: Ballot = Ballot { round: 2, name: 8 };

fn voter(name: &str) -> Voter {
    Voter {
        node: node(name),
        since: Generation(300),
        tag: 9,
    }
}

fn position(term: u64, index: u64) -> LogPosition {
    let leader = voter("a");
    LogPosition {
        term,
        leader,
        index,
    }
}

fn id(term: u64, index: u64) -> LogId {
    log_id(position(term, index))
}

fn vote() -> Vote {
    Vote::new_committed(3, voter("a"))
}

fn electorate(learner: &str) -> Electorate {
    Electorate {
        sets: vec![[voter("a")].into(), [voter("a"), voter("b")].into()],
        learners: [voter(learner)].into(),
    }
}

fn snapshot() -> MapSnapshot {
    let head = Head {
        position: position(1, 4),
        electorate: electorate("c").into(),
    };
    let map = PartitionMap::initial(MAP.name).into();
    MapSnapshot { head, map }
}

fn lineage() -> Lineage {
    Lineage {
        id: MAP,
        ancestors: vec![MapId::default()],
        is_exact: true,
        cluster: 6,
        created_by: node("a"),
        created_ms: 301,
    }
}

fn proposed() -> Proposal {
    let lineage = lineage();
    let first = snapshot();
    Proposal {
        ballot: BALLOT,
        plan: Plan { lineage, first }.into(),
    }
}

fn acceptor() -> AcceptorState {
    AcceptorState {
        voter: voter("b"),
        lineage: Some(lineage()),
        promised: Some(BALLOT),
        accepted: Some(proposed()),
    }
}

fn report() -> Report {
    let lineage = lineage();
    let head = snapshot().head;
    Report {
        voter: voter("b"),
        process: Generation(302),
        map: Some(KnownMap { lineage, head }),
        promised: Some(BALLOT),
        is_coordinator: true,
        has_coordinator: true,
        is_stalled: true,
        awaits_nodes: true,
        tokens: tokens_with(&[], Token(10)),
    }
}

/// Returns one entry of each kind, following on from [`snapshot`].
fn entries() -> Vec<Entry> {
    let payloads = [
        EntryPayload::Blank,
        EntryPayload::Membership(membership(&electorate("d"))),
        EntryPayload::Normal(Payload(Arc::new(Record::LeasesOver { index: 1 }))),
    ];
    let entry = |(index, payload)| Entry {
        log_id: id(2, index),
        payload,
    };
    (5..).zip(payloads).map(entry).collect()
}

fn append() -> AppendEntriesRequest<Types> {
    AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(id(1, 4)),
        entries: entries(),
        leader_commit: Some(id(2, 5)),
    }
}

fn requests() -> Vec<Request> {
    let bootstrap_requests = [
        BootstrapRequest::Hello(report()),
        BootstrapRequest::Fetch,
        BootstrapRequest::Prepare {
            parent: Some(MAP),
            ballot: BALLOT,
        },
        BootstrapRequest::Accept(proposed()),
        BootstrapRequest::Start(BALLOT),
    ];
    let campaign = VoteRequest {
        vote: Vote::new(4, voter("b")),
        last_log_id: Some(id(2, 7)),
        leadership_transfer_from: Some(vote()),
    };
    let calls = [
        RaftCall::Append(append()),
        RaftCall::Campaign(campaign.clone()),
        RaftCall::PreVote(campaign),
        RaftCall::Install(vote(), snapshot()),
        RaftCall::Transfer(TransferLeaderRequest::new(
            vote(),
            voter("b"),
            Some(id(2, 7)),
        )),
    ];
    let calls = calls.map(|call| Request::Raft {
        map: MAP,
        voter: voter("b"),
        call,
    });
    let lease_request = LeaseRequest {
        voter: voter("b"),
        process: Generation(302),
        token: Token(10),
        incarnation: Some(Incarnation(11)),
        resigns: true,
        is_temporary: true,
    };
    let others = [
        Request::RenewLease(MAP, lease_request),
        Request::Submit(MAP, vec![Record::LeasesOver { index: 1 }]),
    ];
    [
        &bootstrap_requests.map(Request::Bootstrap)[..],
        &calls,
        &others,
    ]
    .concat()
}

fn replies() -> Vec<Reply> {
    let report = report();
    let committed = snapshot();
    let bootstrap_responses = [
        BootstrapResponse::Report(report.clone()),
        BootstrapResponse::Map { report, committed },
        BootstrapResponse::Promise(Promise {
            ballot: BALLOT,
            voter: voter("b"),
            process: Generation(302),
            tokens: tokens_with(&[], Token(10)),
            log: Some(snapshot()),
            accepted: Some(proposed()),
        }),
        BootstrapResponse::Accepted(BALLOT),
        BootstrapResponse::Started(BALLOT),
    ];
    let others = [
        Reply::Lease { has_lease: true },
        Reply::Ack,
        Reply::Appended(Some(id(2, 7))),
        Reply::Conflict(id(1, 4)),
        Reply::HigherVote(vote()),
        Reply::Voted(VoteResponse::new(vote(), Some(id(2, 7)), true)),
        Reply::Installed(vote()),
    ];
    [&bootstrap_responses.map(Reply::Bootstrap)[..], &others].concat()
}

/// Returns a file in which the last entry was appended and then truncated.
fn file() -> Vec<rpc::Payload> {
    let mut log = RaftLog::from_snapshot(snapshot());
    log.entries = entries().into();
    let changes = [Saved::Vote(vote()), Saved::Truncate(7)];
    [
        to_file(&acceptor(), Some(&log)),
        changes.map(rpc::Payload::from).into(),
    ]
    .concat()
}

fn recovered(mut records: Vec<rpc::Payload>) -> RecoveredLog {
    for record in &mut records {
        record.encode();
    }
    let condition = Condition::Intact;
    RecoveredLog::from_file(SavedLog { records, condition })
}

/// Detects encoding changes, which require a new `PROTOCOL_VERSION` or a new on-disk format.
#[test]
fn messages_round_trip_and_match_the_golden_encoding() {
    fn encoded<T: Portable>(value: &T, decode: fn(&[u8]) -> Result<T, DecodeError>) -> Vec<u8> {
        let bytes = rpc::encode(value);
        assert_eq!(
            format!("{:?}", decode(&bytes).unwrap()),
            format!("{value:?}")
        );
        bytes
    }
    let requests = requests()
        .into_iter()
        .map(|message| ("request", encoded(&message, Request::decode)));
    let replies = replies()
        .into_iter()
        .map(|message| ("reply", encoded(&message, Reply::decode)));
    let file = file()
        .into_iter()
        .map(|message| ("file", message.to_bytes().into_owned()));
    let mut found = String::new();
    for (name, bytes) in requests.chain(replies).chain(file) {
        write!(found, "{name}: ").unwrap();
        for byte in bytes {
            write!(found, "{byte:02x}").unwrap();
        }
        found.push('\n');
    }
    assert!(found == include_str!("golden.txt"), "found:\n{found}");
}

fn is_accepted(call: RaftCall) -> bool {
    let request = Request::Raft {
        map: MAP,
        voter: voter("b"),
        call,
    };
    Request::decode(&rpc::encode(&request)).is_ok()
}

#[test]
fn invalid_append_requests_are_rejected() {
    fn set_voters(append: &mut AppendEntriesRequest<Types>, sets: Vec<BTreeSet<Voter>>) {
        let electorate = Electorate {
            sets,
            ..electorate("d")
        };
        append.entries[1].payload = EntryPayload::Membership(membership(&electorate));
    }
    // Each mutation makes a valid request break one rule.
    let invalid_mutations: [fn(&mut AppendEntriesRequest<Types>); 8] = [
        // The entries have a gap.
        |append| drop(append.entries.remove(1)),
        // The previous entry is from a later term.
        |append| append.prev_log_id = Some(id(3, 4)),
        // The next index would overflow.
        |append| append.prev_log_id = Some(id(1, u64::MAX)),
        // The vote is older than the entries.
        |append| append.vote = Vote::new_committed(1, voter("a")),
        // The vote is not committed.
        |append| append.vote = Vote::new(3, voter("a")),
        // There are no voter sets.
        |append| set_voters(append, Vec::new()),
        // A voter set is empty.
        |append| set_voters(append, vec![BTreeSet::new(), [voter("a")].into()]),
        // A record is out of bounds.
        |append| {
            let record = Record::LeasesOver { index: 1 << 53 };
            append.entries[2].payload = EntryPayload::Normal(Payload(record.into()));
        },
    ];
    assert!(is_accepted(RaftCall::Append(append())));
    for mutate in invalid_mutations {
        let mut append = append();
        mutate(&mut append);
        assert!(!is_accepted(RaftCall::Append(append)));
    }
}

/// Only a snapshot can express this, because an entry lists its voters and learners together.
#[test]
fn a_learner_that_is_also_a_voter_is_rejected() {
    let mut snapshot = snapshot();
    assert!(is_accepted(RaftCall::Install(vote(), snapshot.clone())));
    snapshot.head.electorate = electorate("a").into();
    assert!(!is_accepted(RaftCall::Install(vote(), snapshot)));
}

#[test]
fn recovery_restores_the_acceptor_state_vote_and_untruncated_entries() {
    let found = recovered(file());
    assert_eq!(
        (found.acceptor, found.condition),
        (Some(acceptor()), Condition::Intact)
    );
    let log = found.log.unwrap();
    assert_eq!((&log.vote, &log.applied), (&vote(), &snapshot()));
    // Entry 7 was truncated, so the log ends at entry 6, which changed the learner to "d".
    let head = Head {
        position: position(2, 6),
        electorate: electorate("d").into(),
    };
    assert_eq!((log.head(), log.latest().head), (head.clone(), head));
}

#[test]
fn a_file_with_a_gap_is_damaged_and_keeps_its_prefix() {
    let mut records = file();
    records.remove(2);
    let found = recovered(records);
    assert_eq!(found.condition, Condition::Damaged);
    assert_eq!(found.log.unwrap().head().position, position(2, 5));
}

#[test]
fn entries_superseded_by_a_snapshot_are_discarded() {
    let mut log = recovered(file()).log.unwrap();
    // A snapshot from term 3 supersedes the entries from term 2, even those with a higher index.
    log.applied.head.position = position(3, 5);
    assert_eq!(log.head().position, position(3, 5));
    assert!(log.compacted().entries.is_empty());
}

#[test]
fn a_paused_voter_keeps_its_vote_and_its_later_entries_when_it_catches_up() {
    let log = recovered(file()).log.unwrap();
    let mut committed = snapshot();
    committed.head.position = position(2, 5);
    // Catch up to index 5. The second, older snapshot (index 4) must have no effect.
    let resumed = log.caught_up(committed.clone()).caught_up(snapshot());
    assert_eq!(resumed.head().position, position(2, 6));
    assert_eq!((resumed.vote, resumed.applied), (vote(), committed));
}
