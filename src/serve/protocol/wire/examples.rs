//! Test fixtures that cover every kind of request, reply and journal change.

mod archive;
mod commands;
mod feed;
pub mod map;

use ringpost_base::id::NodeId;
use ringpost_chat::features::import::{CheckRooms, ImportRooms, Imported, Portion};
use ringpost_chat::features::room_data::RoomData;
use ringpost_chat::{
    AgePoint, Alerts, Bookmark, ChangeKind, Chunk, Compacted, Content, Count, Cursor, Data, Entry,
    Epoch, EpochId, Eviction, ExpiryState, FeedOffsets, History, JournalRecord, Key, MemberChange,
    MemberChangeKind, MemberDetails, MembershipRecord, Mentions, Message, MessageChange,
    MessageKey, MessageName, MessageState, Meta, Milestone, NumberSet, Offset, Operation, Part,
    Permissions, Position, Prefs, Process, Reaction, Reactions, Recount, ReplicaChange,
    ReplicaMessage, RestorePart, Resume, Row, Run, SavedMessage, SavedStream, SendCondition,
    SenderTombstone, Skipped, SnapshotMeta, Stamp, StreamHash, StreamHistory, StreamState,
    TableKey, Tally, Timeline, Value, Version, Versioned, table,
};
use ringpost_cluster::ring::{Digest, PartitionId};
use ringpost_common::error::Outcome;
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::rpc::{Payload, SafeInteger};
use ringpost_common::util::trace::TraceContext;
use ringpost_map::MapId;
use ringpost_replication::{
    FencingToken, Follow, IfBehind, OwnerTable, RecordLocation, ReplicaExtent, Report, ResumePoint,
    RetainedOperation, SnapshotChunk, TransferStart,
};

use crate::api::sessions::{
    CustomClose, GetNodeReport, ListRooms, ListedRoom, NamePattern, NodeReport, RoomList,
    Selection, SessionAction, SessionCommand, Subscription,
};
use crate::api::user::{GetUser, InboxReport, UserReport, UserSession};
use crate::client::presence::{
    ClientChanges, ClientEntry, Clients, JoinPresence, Profile, ProfileFields,
};
use crate::client::room::RosterPage;
use crate::client::{Recipient, Shared, StoredMessage, TransientMessages};
use crate::inspect::{Inspection, RoomRange, TailRequest};
use crate::link::{
    Announcement, Append, CheckOnline, ClientReport, Compact, Compaction, Contents, Delivery,
    Encoded, Envelope, Evict, GetOwners, ListAnnouncedUsers, ListClients, ListUsers, MemberDelta,
    MemberReport, Online, PresenceState, ReadClock, Registration, Reindex, RelayCommand, Remove,
    RemoveMessages, Removed, ReplaceSession, Reply, ReplyBody, ReportScope, Request, Routing,
    SaveStreams, Traced, TrimFeed, UnderReplicated, Watch,
};

const SESSION: SessionId = SessionId(0x0123_4567_89ab_cdef);

pub fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

pub fn inbox(name: &str) -> StreamKey {
    StreamKey::Inbox(user(name))
}

pub fn room(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).unwrap())
}

fn epoch_id(number: u32) -> EpochId {
    EpochId {
        generation: 2,
        number,
        started_us: 1_732_350_000_123_456,
    }
}

pub fn position(offset: Offset) -> Position {
    let epoch = epoch_id(3);
    Position { epoch, offset }
}

pub fn message() -> Message {
    let body = "{ \"a\" : 1e400 }";
    Message::new(&user("alice"), "m1", body, 1_732_350_000_123, true)
}

pub fn delivery() -> Delivery {
    Delivery {
        may_defer_reply: true,
        key: inbox("bob"),
        session: SESSION,
        nonce: 300,
        after: position(17),
        position: position(20),
        messages: vec![(18, message()), (20, message())],
        members: None,
    }
}

pub fn user_session() -> UserSession {
    UserSession {
        node: NodeId::new("n1").unwrap(),
        session: SESSION,
        since_ms: 1_732_350_000_123,
    }
}

pub fn inbox_report() -> InboxReport {
    InboxReport {
        position: position(20),
        acked: 17,
        waiting: 2,
    }
}

fn transient(to: Recipient) -> Shared<TransientMessages> {
    let mut messages = TransientMessages::new(user("alice"), to, message().ts_ms);
    messages.push("m1", "{ }");
    messages.push("m2", "2");
    Shared::new(messages)
}

pub fn envelope() -> Envelope {
    Envelope {
        to: inbox("bob"),
        payload: Contents::Messages(transient(Recipient::Stream(inbox("bob")))),
        except: None,
        hops: 2,
        to_guests: true,
        skips_members: false,
        condition: SendCondition::Always,
        trace: None,
    }
}

fn trace() -> Option<Box<TraceContext>> {
    TraceContext::parse("00-0af7651916cd43dd8448eb211c80319c-b7ad6b7169203331-01").map(Box::new)
}

/// Returns named requests, with every kind but replication at least once.
pub fn requests() -> Vec<(&'static str, Request)> {
    let mut all = user_requests();
    all.extend(session_commands());
    all.extend(room_requests());
    all.extend(listener_requests());
    all.extend(requests_with_conditions());
    all.extend(client_requests());
    all.extend(removals());
    all.extend([None, Some(3)].map(|number| ("compact", Request::call(Compact(number)))));
    all.extend(commands::requests());
    all.extend(commands::archive_requests());
    all.push(("clock", Request::call(ReadClock)));
    all.push(("reindex", Request::call(Reindex(vec![PartitionId(300)]))));
    all.extend(backups());
    all.extend(messages_with_meta());
    all.extend(feed::requests());
    all.extend(archive::requests());
    all.extend(inspections().map(|inspection| ("inspect", Request::call(inspection))));
    all
}

fn session_meta() -> Meta<'static> {
    Meta {
        session: Some(SESSION),
        session_info: "\"Alice\"",
        room_info: "[1]",
        tags: r#"{"a":"b"}"#,
        is_unsigned: true,
        ..Meta::default()
    }
}

fn messages_with_meta() -> [(&'static str, Request); 2] {
    let meta = session_meta();
    let append = Append {
        to: room("lobby"),
        messages: vec![Message::joined("alice", "m1", meta, "1", 300, false)],
        previous: None,
        failed: Vec::new(),
        condition: SendCondition::Always,
        trace: None,
    };
    let mut transient = TransientMessages::new(user("alice"), Recipient::Everyone, 300);
    transient.push_with("m1", meta, "1");
    transient.push("m2", "2");
    [
        ("append with meta", Request::Append(append)),
        (
            "broadcast with meta",
            Request::Broadcast(Shared::new(transient)),
        ),
    ]
}

pub fn cursor(place: Bookmark) -> Cursor {
    Cursor {
        backup: u64::MAX,
        content: Content::Memory,
        partition: PartitionId(300),
        place,
    }
}

pub fn saved_stream() -> SavedStream {
    let message = SavedMessage {
        reactions: reactions(),
        number: 0,
        message: Message::new(&user("ann"), "m1", "1", 300, false),
        version: Version(301),
        accepted_ms: 302,
        is_acked: true,
    };
    SavedStream {
        messages: vec![message],
        ..SavedStream::from_entry(inbox("bob"), Key::Sent, Versioned::removed(Version(303)))
    }
}

fn backups() -> Vec<(&'static str, Request)> {
    let save = |place| Request::Save(cursor(place));
    let restore = |saved| {
        Request::Restore(RestorePart {
            partition: PartitionId(300),
            streams: vec![saved],
        })
    };
    let entry = Some((inbox("bob"), Key::Messages));
    let portion = Portion {
        room: RoomName::new("lobby").unwrap(),
        lines: "{}\n".to_owned(),
        digest: u64::MAX,
        is_last: true,
        replaces: false,
        pending: None,
    };
    let archived = Bookmark::Archived(inbox("bob"), ringpost_chat::Section::Rows(None));
    let checked = Portion {
        pending: Some(300),
        ..portion.clone()
    };
    vec![
        ("save", save(Bookmark::Start)),
        (
            "save messages",
            save(Bookmark::Message(inbox("bob"), Position::START)),
        ),
        ("save entries", save(Bookmark::Rows(entry))),
        ("restore", restore(saved_stream())),
        ("import", Request::call(ImportRooms(vec![portion]))),
        (
            "save streams",
            Request::call(SaveStreams(vec![Encoded(cursor(archived))])),
        ),
        ("check import", Request::call(CheckRooms(vec![checked]))),
    ]
}

fn backup_replies() -> [(&'static str, ReplyBody); 4] {
    let part = Part {
        streams: vec![saved_stream()],
        next: Some(cursor(Bookmark::Rows(None))),
        may_lack: true,
    };
    let skipped = Skipped {
        expired: 1,
        removed: 2,
        overtaken: 300,
    };
    let imported = Imported {
        ignored: vec![(300, "why".to_owned())],
        expired: 2,
        digest: u64::MAX,
        ..Imported::default()
    };
    [
        (
            "saved streams",
            ReplyBody::of::<SaveStreams>(vec![Some(Encoded(part.clone())), None]),
        ),
        ("saved", ReplyBody::Saved(Box::new(part))),
        ("restored", ReplyBody::Restored(skipped)),
        (
            "imported",
            ReplyBody::of::<ImportRooms>(vec![Ok(imported), Err(Outcome::Busy)]),
        ),
    ]
}

fn inspections() -> [Inspection; 8] {
    [
        Inspection::Subject(inbox("bob")),
        Inspection::Rooms {
            prefix: "lob".to_owned(),
            limit: 300,
            part: 1,
        },
        Inspection::Tail(TailRequest {
            id: 7,
            subject: inbox("bob"),
            has_bodies: true,
        }),
        Inspection::Stats(300),
        Inspection::Settings,
        Inspection::SetLogFilter("debug".to_owned()),
        Inspection::Leave,
        Inspection::RoomsByName {
            range: RoomRange {
                prefix: "lob".to_owned(),
                after: RoomName::new("lobby").ok(),
                before: None,
                limit: 300,
            },
            part: 1,
        },
    ]
}

fn removals() -> Vec<(&'static str, Request)> {
    let mark = SenderTombstone {
        sender: user("bob"),
        version: VERSION,
        remaining_ms: 2_592_000_000,
    };
    let stream = inbox("bob");
    let key = Key::Messages;
    let request = |remove| {
        Request::call(RemoveMessages {
            remove,
            not_after_ms: 1_732_350_002_123,
        })
    };
    vec![
        (
            "remove all",
            request(Remove::Tombstone {
                stream,
                key,
                above: VERSION,
                id: Some(MessageKey([3; 16])),
            }),
        ),
        ("sent marks", Request::SenderTombstones(vec![mark.clone()])),
        (
            "remove sent",
            request(Remove::Search {
                mark,
                from: 300,
                spares_newer: true,
            }),
        ),
    ]
}

fn session_commands() -> Vec<(&'static str, Request)> {
    let disconnect = |started_by_ms| {
        let mut command = SessionCommand::disconnect(user("bob"));
        command.sessions.started_by_ms = started_by_ms;
        Request::call(command)
    };
    let command = |action| {
        let sessions = Selection {
            only: Some(SessionId(7)),
            spared: vec![SessionId(8)],
            ..Selection::of(Some(user("bob")))
        };
        Request::call(SessionCommand { sessions, action })
    };
    let room = RoomName::new("lobby").unwrap();
    let expires_at = Some(300);
    let close = CustomClose {
        code: 4510,
        other_code: 3503,
        reason: "banned".into(),
    };
    let terms = Subscription {
        room: room.clone(),
        since: Some(Resume::After(position(17))),
        expires_at,
        data: Some("1".into()),
        presence: JoinPresence {
            wants_join_leave: false,
            push: Some(true),
            room_info: Some("2".into()),
            is_hidden: true,
            announce: Some(false),
        },
        is_recoverable: true,
        is_positioned: true,
    };
    let room = Some(room);
    let pattern = NamePattern::new("lob*").ok();
    vec![
        ("disconnect", disconnect(None)),
        ("disconnect-again", disconnect(Some(300))),
        ("close sessions", command(SessionAction::Close(Some(close)))),
        (
            "subscribe sessions",
            command(SessionAction::Subscribe(Box::new(terms))),
        ),
        (
            "unsubscribe sessions",
            command(SessionAction::Unsubscribe { room, nonce: 9 }),
        ),
        ("expire sessions", command(SessionAction::Expire)),
        (
            "renew sessions",
            command(SessionAction::Renew {
                expires_at,
                info: Some("2".into()),
            }),
        ),
        ("ask for the owners", Request::call(GetOwners)),
        ("ask about the node", Request::call(GetNodeReport)),
        (
            "ask for rooms",
            Request::call(ListRooms { pattern, part: 3 }),
        ),
    ]
}

fn client_entries() -> Vec<ClientEntry> {
    let profile = ProfileFields {
        session_info: Some("1".into()),
        room_info: Some("[2]".into()),
        is_hidden: true,
        announce: Some(false),
        follows: true,
    };
    let entries = [
        (SESSION, profile.into()),
        (SessionId(0), Profile::default()),
    ];
    let entry = |(session, profile)| ClientEntry {
        user: user("bob"),
        session,
        profile,
    };
    entries.map(entry).into()
}

fn client_requests() -> Vec<(&'static str, Request)> {
    let member = |profile| MemberReport {
        user: user("bob"),
        state: PresenceState::Present,
        client: ClientReport {
            session: SESSION,
            state: PresenceState::Joined,
            profile,
            infos_follow: false,
        },
    };
    let profiles = client_entries()
        .into_iter()
        .map(|entry| Some(entry.profile));
    let report = |extent, members| Request::Members {
        room: RoomName::new("lobby").unwrap(),
        extent,
        members,
    };
    let changes = |stream| {
        Shared::new(ClientChanges {
            stream,
            joined: true,
            clients: client_entries(),
        })
    };
    let notice = Envelope::new(inbox("bob"), Contents::Clients(changes(inbox("bob"))));
    let key = room("lobby");
    let bytes_max = 300;
    let members = profiles.chain([None]).map(member).collect();
    vec![
        ("sessions", report(ReportScope::Changes, members)),
        ("released", report(ReportScope::Released, Vec::new())),
        ("client changes", Request::Clients(changes(room("lobby")))),
        ("session notice", Request::Envelope(notice)),
        ("clients", Request::call(ListClients { key, bytes_max })),
    ]
}

fn owner_table() -> OwnerTable {
    let map = MapId {
        generation: 2,
        name: u64::MAX,
    };
    OwnerTable {
        version: ringpost_map::Stamp { map, index: 300 },
        processes: vec![Process {
            started_ms: 300,
            id: 7,
        }],
        indexes: vec![0, u32::MAX],
    }
}

fn node_report() -> ReplyBody {
    ReplyBody::of::<GetNodeReport>(NodeReport {
        version: "0.2.0".into(),
        uptime_ms: 300,
        sessions: 4,
        users: 3,
        rooms: 2,
        subscriptions: 5,
    })
}

fn room_list() -> ReplyBody {
    let room = RoomName::new("lobby").unwrap();
    let sessions = 2;
    ReplyBody::of::<ListRooms>(RoomList {
        rooms: vec![ListedRoom { room, sessions }],
        is_truncated: true,
        more: true,
    })
}

fn requests_with_conditions() -> [(&'static str, Request); 3] {
    let append = Append {
        to: room("lobby"),
        messages: vec![message()],
        previous: None,
        failed: Vec::new(),
        condition: SendCondition::Writer,
        trace: None,
    };
    let behind_gap = Append {
        failed: vec![MessageKey([1; 16]), MessageKey([2; 16])],
        ..append.clone()
    };
    let envelope = Envelope {
        condition: SendCondition::NotReader,
        ..envelope()
    };
    [
        ("append with a condition", Request::Append(append)),
        ("append behind failed ones", Request::Append(behind_gap)),
        ("envelope with a condition", Request::Envelope(envelope)),
    ]
}

fn listener_requests() -> Vec<(&'static str, Request)> {
    let lobby = || RoomName::new("lobby").unwrap();
    let kinds = [
        MemberChangeKind::Added,
        MemberChangeKind::Permissions,
        MemberChangeKind::Read(18),
        MemberChangeKind::Removed,
        MemberChangeKind::RemovedLater,
        MemberChangeKind::Data,
        MemberChangeKind::Prefs(Prefs::default()),
        MemberChangeKind::Row(Box::new(Row {
            stream: room("lobby"),
            key: table::key_of::<RoomData>(&()),
            state: Versioned {
                version: VERSION,
                value: table::encode::<RoomData>(data()),
            },
            offset: 19,
        })),
    ];
    let delta = MemberDelta {
        changes: kinds
            .map(|kind| MemberChange {
                offset: 19,
                user: user("bob"),
                kind,
            })
            .into(),
        is_for_all: true,
        versions: vec![VERSION, VERSION.next()],
    };
    let delivery = Delivery {
        key: room("lobby"),
        members: Some(Box::new(delta)),
        ..delivery()
    };
    let announce = |permissions| {
        Request::call(Announcement {
            user: user("bob"),
            room: lobby(),
            permissions,
            version: VERSION,
            activated: None,
        })
    };
    vec![
        ("delivery with members", Request::Deliver(delivery)),
        ("announce a member", announce(Some(Permissions::Read))),
        ("announce a removal", announce(None)),
    ]
}

fn room_requests() -> Vec<(&'static str, Request)> {
    let bob = || user("bob");
    let lobby = || RoomName::new("lobby").unwrap();
    let watch = |key, ends| Request::call(Watch { key, ends });
    vec![
        (
            "members",
            Request::Members {
                room: lobby(),
                extent: ReportScope::Full,
                members: [
                    (bob(), PresenceState::Joined),
                    (user("carol"), PresenceState::Present),
                    (user("dave"), PresenceState::Disconnected),
                    (user("eve"), PresenceState::Left),
                ]
                .map(|(user, state)| MemberReport {
                    user,
                    state,
                    client: ClientReport {
                        session: SESSION,
                        state,
                        profile: None,
                        infos_follow: false,
                    },
                })
                .into(),
            },
        ),
        (
            "roster",
            Request::call(ListUsers {
                room: lobby(),
                after: Some(bob()),
                max: 1000,
            }),
        ),
        (
            "announced users",
            Request::call(ListAnnouncedUsers(lobby())),
        ),
        ("watch", watch(inbox("bob"), false)),
        ("unwatch", watch(room("lobby"), true)),
        (
            "presence change",
            Request::Presence {
                key: room("lobby"),
                count: 300,
                who: Some((bob(), true)),
            },
        ),
        (
            "broadcast",
            Request::Broadcast(transient(Recipient::Everyone)),
        ),
        (
            "command",
            Request::call(RelayCommand {
                key: [7; 16],
                command: b"{}"[..].into(),
            }),
        ),
    ]
}

fn register(resume: Option<Resume>, new: bool, is_admitted: bool, leaving_ms: u64) -> Request {
    Request::Register(Registration {
        key: inbox("bob"),
        session: SESSION,
        nonce: 300,
        since_ms: 1_732_350_000_123,
        resume,
        new,
        is_admitted,
        leaving_ms,
    })
}

fn user_requests() -> Vec<(&'static str, Request)> {
    let bob = || user("bob");
    let inbox = || inbox("bob");
    let append = |previous| {
        Request::Append(Append {
            to: inbox(),
            messages: vec![message()],
            previous,
            failed: Vec::new(),
            condition: SendCondition::Always,
            trace: None,
        })
    };
    let traced_envelope = Envelope {
        trace: trace().map(|context| {
            let id = "m1".into();
            Box::new(Traced {
                context: *context,
                id,
            })
        }),
        except: Some(SESSION),
        ..envelope()
    };
    let notice = Envelope {
        payload: Contents::Delivered {
            id: "m1".into(),
            user: user("alice"),
        },
        ..envelope()
    };
    let traced_append = Append {
        to: inbox(),
        messages: vec![message(), message()],
        previous: None,
        failed: Vec::new(),
        condition: SendCondition::Always,
        trace: trace(),
    };
    let register = |resume| register(resume, false, false, 0);
    vec![
        ("envelope", Request::Envelope(envelope())),
        ("notice", Request::Envelope(notice)),
        ("traced envelope", Request::Envelope(traced_envelope)),
        ("traced append", Request::Append(traced_append)),
        ("append", append(None)),
        ("append behind", append(Some(message().key(&inbox())))),
        ("register from now", register(Some(Resume::Now))),
        ("register new", self::register(None, true, false, 0)),
        (
            "register after waiting",
            self::register(None, true, true, 0),
        ),
        (
            "register leaving",
            self::register(None, false, false, 10_350),
        ),
        (
            "replace",
            Request::call(ReplaceSession {
                user: bob(),
                session: SESSION,
            }),
        ),
        ("register fresh", register(Some(Resume::Unread))),
        ("register at", register(Some(Resume::After(position(17))))),
        ("register unknown", register(Some(Resume::Unknown))),
        ("unregister", Request::Unregister(inbox(), SESSION)),
        ("deliver", Request::Deliver(delivery())),
        ("ack", Request::Ack(bob(), position(20))),
        (
            "under-replicated",
            Request::call(UnderReplicated {
                streams: 300,
                ring: Digest(u64::MAX),
            }),
        ),
        (
            "registered",
            Request::call(Routing {
                owners: owner_table().version,
                ring: Digest(u64::MAX),
            }),
        ),
        (
            "presence",
            Request::call(CheckOnline(vec![user("alice"), bob()])),
        ),
        ("sessions", Request::call(GetUser(bob()))),
        (
            "evict",
            Request::call(Evict(Eviction {
                for_conversations: false,
                partition: PartitionId(300),
                through: position(20),
                user: Some(bob()),
            })),
        ),
    ]
}

/// Returns named replies, with every outcome and every kind of body at least once.
pub fn replies() -> Vec<(&'static str, Reply)> {
    let reply = |outcome, body| Reply {
        cpu_us: 0,
        seq: 300,
        outcome,
        body,
    };
    let done = |body| reply(Outcome::Done, body);
    let bare = OUTCOMES.map(|(name, outcome)| (name, reply(outcome, ReplyBody::None)));
    let registered = |recovered, checks_members| {
        done(ReplyBody::Registered {
            position: position(17),
            recovered,
            checks_members,
        })
    };
    let known = |sessions, inbox| done(ReplyBody::of::<GetUser>(UserReport { sessions, inbox }));
    let appended = ReplyBody::Appended {
        replicas: 2,
        positions: Vec::new(),
        outcomes: vec![Outcome::Done, Outcome::Repeated],
    };
    let mut all = Vec::from(bare);
    all.push(("page", done(feed::page())));
    all.push((
        "inspected",
        done(ReplyBody::of::<Inspection>("null".into())),
    ));
    all.extend([
        ("count", done(ReplyBody::of::<Watch>(SafeInteger(300)))),
        ("notice", done(ReplyBody::of::<Routing>(()))),
        (
            "compaction",
            done(ReplyBody::of::<Compact>(Compaction {
                number: 3,
                outcome: Outcome::Busy,
            })),
        ),
        (
            "removed",
            done(ReplyBody::of::<RemoveMessages>(Removed {
                outcome: Outcome::Done,
                version: VERSION,
                messages: 300,
                next: 1,
            })),
        ),
        (
            "online",
            done(ReplyBody::of::<CheckOnline>(Online(vec![true, false]))),
        ),
        ("appended", done(appended)),
        (
            "appended for a backend",
            done(ReplyBody::Appended {
                replicas: 2,
                outcomes: vec![Outcome::Done],
                positions: vec![position(17)],
            }),
        ),
        ("registered fresh", registered(None, false)),
        ("registered with a gap", registered(Some(false), false)),
        ("sessions", known(vec![user_session()], None)),
        ("no sessions", known(Vec::new(), None)),
        (
            "sessions and an inbox",
            known(Vec::new(), Some(inbox_report())),
        ),
    ]);
    all.extend(backup_replies().map(|(name, body)| (name, done(body))));
    all.extend([
        ("node", done(node_report())),
        ("owners", done(ReplyBody::of::<GetOwners>(owner_table()))),
        ("rooms", done(room_list())),
        (
            "closed",
            done(ReplyBody::of::<SessionCommand>(SafeInteger(300))),
        ),
        (
            "clients",
            done(ReplyBody::of::<ListClients>(Clients {
                clients: 300,
                users: 2,
                entries: client_entries(),
            })),
        ),
        (
            "roster",
            done(ReplyBody::of::<ListUsers>(RosterPage {
                count: 300,
                users: vec![user("alice"), user("bob")],
                more: true,
            })),
        ),
    ]);
    all.push(("registered with members", registered(None, true)));
    // The content of a reply to `ReadHistory`, which the messaging crate declares.
    all.push(("history", done(ReplyBody::Call(Payload::new(history())))));
    let commands = commands::replies().into_iter();
    all.extend(commands.map(|(name, body)| (name, done(body))));
    all
}

pub fn history() -> StreamHistory {
    let mut from_backend = message();
    from_backend.set_from_backend();
    let with_meta = Message::joined("alice", "m1", session_meta(), "1", 300, false);
    StreamHistory {
        position: position(15),
        recovered: true,
        messages: (16..)
            .zip([
                message(),
                from_backend,
                with_meta,
                message_change(),
                reaction(),
            ])
            .collect(),
        upto: position(20),
        top: 20,
        is_truncated: false,
    }
}

const OUTCOMES: [(&str, Outcome); 25] = [
    ("done", Outcome::Done),
    ("offline", Outcome::Offline),
    ("unreachable", Outcome::Unreachable),
    ("unknown", Outcome::Unknown),
    ("not owner", Outcome::NotOwner),
    ("busy", Outcome::Busy),
    ("out of order", Outcome::OutOfOrder),
    ("inbox full", Outcome::InboxFull),
    ("over inbox share", Outcome::OverInboxQuota),
    ("node full", Outcome::NodeFull),
    ("over node share", Outcome::OverNodeQuota),
    ("not found", Outcome::NotFound),
    ("closed", Outcome::Closed(None)),
    ("cancelled", Outcome::Closed(Some(MessageState::Cancelled))),
    ("timed out", Outcome::Closed(Some(MessageState::TimedOut))),
    ("edited", Outcome::Closed(Some(MessageState::Edited))),
    ("deleted", Outcome::Closed(Some(MessageState::Deleted))),
    ("wrong form", Outcome::WrongForm),
    ("too large", Outcome::TooLarge),
    ("not allowed", Outcome::NotAllowed),
    ("no member", Outcome::NoMember),
    ("data too large", Outcome::DataTooLarge),
    ("too many reactions", Outcome::TooManyReactions),
    ("too many", Outcome::TooMany),
    ("rate limited", Outcome::RateLimited),
];

pub const VERSION: Version = Version(1_732_350_000_123_004);

/// Returns tombstones and encoded rows. The rows of conversations are in other examples.
fn rows() -> Vec<Row> {
    let encoded = |number: u64| Value::Encoded(Payload::new(number).to_bytes().into());
    let all = [
        (Key::Messages, Value::Removed),
        (Key::MessagesFrom(user("alice")), Value::Removed),
        (Key::Sent, Value::Removed),
        (Key::Restore(u64::MAX), encoded(u64::MAX)),
        (Key::Table(TableKey::new("drafts", "lobby")), encoded(300)),
    ];
    let entry = |(key, value)| Row {
        stream: inbox("bob"),
        key,
        state: Versioned {
            version: VERSION,
            value,
        },
        offset: 19,
    };
    all.map(entry).into()
}

fn chunk() -> Chunk {
    let key = message().key(&inbox("bob"));
    Chunk {
        ids: vec![(key, 18), (key, 20)],
        streams: vec![stream()],
        rows: rows(),
        feed: Vec::new(),
        meta: Some(meta()),
    }
}

pub fn extent() -> ReplicaExtent {
    let epoch = |number, first, last| Epoch {
        id: epoch_id(number),
        first,
        last,
        lossy: number == 4,
    };
    ReplicaExtent {
        // The second epoch has no operations, and the third starts after a gap.
        history: History(vec![epoch(1, 1, 9), epoch(4, 10, 9), epoch(7, 300, 301)]),
        complete_through: 8,
        tail: 300,
    }
}

pub fn token() -> FencingToken {
    FencingToken {
        map: u64::MAX,
        epoch: epoch_id(7),
        attempt: 2,
    }
}

fn retained() -> Vec<RetainedOperation<Operation>> {
    let before = 8;
    let operation = Operation::ExpireIds(4);
    vec![RetainedOperation { before, operation }]
}

pub fn follow() -> Follow<Operation> {
    Follow {
        token: token(),
        history: extent().history,
        start: 8,
        earlier: retained(),
        horizon: 5,
        if_behind: IfBehind::Reject,
    }
}

pub fn stream() -> StreamState {
    let entry = |offset, is_restored| Entry::new(offset, 1500, message(), VERSION, is_restored);
    let mut rewritten = entry(20, false);
    rewritten.set_rewritten_at(21);
    StreamState {
        key: room("lobby"),
        now_ms: 2000,
        read: 18,
        low_watermark: 17,
        complete_after: 15,
        last: 21,
        has_dropped: true,
        notice: 0,
        entries: vec![entry(18, true), rewritten],
        unchanged: vec![19, 21],
        after: 17,
        through: 22,
    }
}

pub fn meta() -> SnapshotMeta {
    SnapshotMeta {
        streams: vec![StreamHash(1), StreamHash(u64::MAX)],
        low_watermarks: vec![(StreamHash(7), 16)],
        default_low_watermark: 15,
        feed: FeedOffsets::default(),
        clock: VERSION,
        expired: ExpiryState {
            through: 3,
            offset: 5,
            ids: 7,
            rooms: 4,
        },
        timeline: Timeline(vec![
            AgePoint {
                age_ms: 600_000,
                offset: 9,
            },
            AgePoint {
                age_ms: 0,
                offset: 19,
            },
        ]),
        ..SnapshotMeta::default()
    }
}

/// Returns an entry of the journal with every kind of change.
pub fn changes() -> JournalRecord {
    let head = ReplicaChange::Head(extent());
    let retained = ReplicaChange::Retained(retained());
    let add = ReplicaChange::Add {
        now: 2000,
        chunk: chunk(),
    };
    let apply = ReplicaChange::Apply {
        now: 2001,
        operation: Operation::Barrier,
        committed: 300,
    };
    let part = ReplicaChange::Part {
        now: 2002,
        chunk: Chunk {
            streams: vec![stream()],
            rows: Vec::new(),
            ..chunk()
        },
    };
    let all = [
        ReplicaChange::Begin,
        part,
        head,
        retained,
        add,
        apply,
        ReplicaChange::End,
    ];
    JournalRecord {
        clock: 1_732_350_000_123,
        partition: PartitionId(300),
        location: RecordLocation::Checkpoint {
            after: 70,
            part: 2,
            is_last: true,
        },
        all: all.map(|change| (5, change)).into(),
    }
}

/// Returns all replication messages.
pub fn replicas() -> Vec<Request> {
    let append = |operation| ReplicaMessage::Append {
        attempt: 2,
        before: 300,
        committed: 298,
        operations: vec![operation],
    };
    let acked = ReplicaMessage::Acked {
        attempt: 2,
        offset: 300,
        tail: 290,
    };
    let stream = inbox("bob");
    let key = message().key(&inbox("bob"));
    let new = |is_restored| Operation::Append {
        reactions: Reactions::default(),
        stream: stream.clone(),
        key,
        message: message(),
        version: VERSION,
        age_ms: 0,
        count: Count::default(),
        is_restored,
    };
    let mut messages = vec![append(new(false)), acked];
    let operations = [
        new(true),
        Operation::Read {
            stream: stream.clone(),
            through: 20,
        },
        Operation::Drop {
            stream: stream.clone(),
            through: 20,
        },
        Operation::Evict {
            stream: stream.clone(),
            offsets: vec![4, 20],
        },
        Operation::Put {
            stream: stream.clone(),
            key: Key::Messages,
            state: Versioned::removed(VERSION),
            through: 20,
        },
        Operation::RememberId(key, Some(user("bob"))),
        Operation::ExpireIds(20),
        Operation::ExpireLowWatermarks(20),
        Operation::Barrier,
        Operation::ExpireTombstones(20),
        Operation::ExpireRoomTombstones(20),
        Operation::ExpireEpochs(20),
        Operation::Age {
            by_ms: 600_000,
            longest_ms: 2_592_000_000,
        },
    ];
    messages.extend(operations.map(append));
    messages.extend(control());
    messages.extend(member_operations().into_iter().map(append));
    messages.extend(change_operations().map(append));
    messages.push(snapshot_with_changes());
    let request = |message| Request::Replica(PartitionId(300), Box::new(message));
    messages.into_iter().map(request).collect()
}

/// Returns the operations of a room with members, and of a user's index.
fn member_operations() -> Vec<Operation> {
    let room = RoomName::new("ticket:42").unwrap();
    let stream = StreamKey::Room(room.clone());
    let uncounted = vec![Run { first: 2, last: 3 }];
    let trail = vec![Milestone {
        number: 4,
        offset: 9,
        newest: VERSION,
    }];
    let tally = Tally {
        number: 7,
        offset: 19,
        uncounted: uncounted.clone(),
        trail: trail.clone(),
        members_changed: 4,
        newest_dropped: VERSION,
    };
    let member = MembershipRecord {
        permissions: Permissions::Read,
        hides_history: true,
        since: VERSION,
        read: 12,
        count: 6,
        has_read: true,
        is_reader: true,
        is_pending: true,
        notice: 15,
        details: MemberDetails {
            marked: 0,
            own: NumberSet::new(vec![Run { first: 7, last: 7 }]),
            mentioned: NumberSet::new(vec![Run { first: 8, last: 9 }]),
            data: data(),
            prefs: prefs(),
            prefs_version: VERSION,
        }
        .into(),
    };
    let put = |(key, value)| Operation::Put {
        stream: stream.clone(),
        key,
        state: Versioned {
            version: VERSION,
            value,
        },
        through: 0,
    };
    let entries = [
        (Key::Tally, Value::Tally(tally.into())),
        (Key::Members, Value::Removed),
        (
            table::key_of::<RoomData>(&()),
            table::encode::<RoomData>(data()),
        ),
        (Key::Member(user("alice")), Value::Member(member.clone())),
        (Key::Member(user("alice")), Value::Leaving),
        (Key::Rooms, Value::Removed),
        (Key::Room(room), Value::Indexed(300)),
    ];
    let mut operations = Vec::from(entries.map(put));
    operations.push(Operation::MarkRead {
        stream: stream.clone(),
        members: vec![(user("alice"), Versioned::member(member, VERSION))],
    });
    operations.push(Operation::Append {
        reactions: reactions(),
        stream: stream.clone(),
        key: message().key(&stream),
        message: message(),
        version: VERSION,
        age_ms: 0,
        is_restored: false,
        count: Count {
            number: 7,
            sender: ringpost_chat::Sender::CaughtUp,
        },
    });
    let recount = Recount {
        dropped: trail,
        uncounted,
        stored_from: 5,
        newest_dropped: Some(VERSION),
    };
    operations.push(Operation::Recount { stream, recount });
    operations
}

pub fn data() -> Data {
    Data::parse(r#"{"title":"a"}"#).expect("an object")
}

fn prefs() -> Prefs {
    Prefs {
        alerts: Alerts::Mentions,
        data: data(),
    }
}

fn reactions() -> Reactions {
    let users = [user("ann"), user("bob")];
    let stamp = Stamp {
        version: VERSION,
        is_from_backend: true,
    };
    let of = |name| users.iter().map(move |user| Reaction { name, user, stamp });
    of("👍").chain(of("+1")).collect()
}

fn reaction() -> Message {
    let change = Some(MessageChange {
        author: "bob",
        count: 2,
        ..MessageChange::new(ChangeKind::React, "m1")
    });
    Message::joined(
        "ann",
        "r1",
        Meta {
            change,
            ..Meta::default()
        },
        "\"+1\"",
        300,
        false,
    )
}

/// Returns a change with every field.
pub fn message_change() -> Message {
    let meta = Meta {
        state: Some(MessageState::TimedOut),
        timeout: ringpost_chat::OpenTimeout::from_seconds(600).expect("a timeout"),
        is_truncated: true,
        is_silent: true,
        mentions: Some(Mentions("ann\ncy")),
        reactions: r#"{"+1":{"count":1,"users":["ann"]}}"#,
        change: Some(MessageChange {
            author: "bob",
            offset: 18,
            version: VERSION,
            ..MessageChange::new(ChangeKind::Replace, "m1")
        }),
        ..Meta::default()
    };
    Message::joined("alice", "c1", meta, "\"a\"", 300, false)
}

fn change_operations() -> [Operation; 3] {
    [
        Operation::Change {
            stream: room("lobby"),
            key: Some(message_change().key(&room("lobby"))),
            target: 18,
            after: 19,
            change: message_change(),
            version: VERSION,
        },
        Operation::Compact {
            stream: room("lobby"),
            target: 18,
            through: 21,
        },
        Operation::Put {
            stream: room("lobby"),
            key: Key::Message(MessageName::new("alice", "m\n1")),
            state: Versioned {
                version: VERSION,
                value: Value::Removed,
            },
            through: 20,
        },
    ]
}

fn snapshot_with_changes() -> ReplicaMessage {
    let compacted = Compacted {
        offset: 19,
        version: VERSION,
        except: Some(SESSION),
    };
    let step = ringpost_chat::ChangeStep {
        offset: 21,
        version: VERSION,
        change: message_change(),
    };
    let mut state = stream();
    let mut chunk = SnapshotChunk::<Chunk>::default();
    state.entries[0].set_changes(
        compacted,
        Some(ringpost_chat::Ending {
            offset: 19,
            version: VERSION,
        }),
        [step],
    );
    chunk.content.streams.push(state);
    chunk.end = 301;
    ReplicaMessage::Snapshot(Some(chunk.into()))
}

fn control() -> Vec<ReplicaMessage> {
    let attempt = 2;
    let offset = 300;
    let round = 301;
    let follow = |if_behind| {
        ReplicaMessage::Follow(Box::new(Follow {
            if_behind,
            ..follow()
        }))
    };
    let fetch = |start| ReplicaMessage::Fetch {
        attempt,
        id: 3,
        start,
    };
    let start = |complete_through, resume| {
        Some(Box::new(TransferStart {
            complete_through,
            resume,
        }))
    };
    let resume = ResumePoint {
        cursor: (room("lobby"), 18),
        end: 300,
    };
    let report = Report {
        attempt,
        current: Some(extent()),
        retained_from: 8,
        operations: retained(),
        former: Some(ReplicaExtent::default()),
    };
    let chunk = SnapshotChunk {
        id: 3,
        end: 301,
        content: chunk(),
        is_last: true,
    };
    vec![
        follow(IfBehind::Reject),
        follow(IfBehind::Backfill),
        follow(IfBehind::KeepFormer),
        ReplicaMessage::Confirm { attempt, round },
        ReplicaMessage::Confirmed { attempt, round },
        ReplicaMessage::Flush { attempt, offset },
        ReplicaMessage::Flushed { attempt, offset },
        ReplicaMessage::Rejected { attempt },
        fetch(None),
        fetch(start(0, None)),
        fetch(start(8, Some(resume))),
        ReplicaMessage::Snapshot(Some(Box::new(chunk))),
        ReplicaMessage::Snapshot(None),
        ReplicaMessage::Query {
            token: token(),
            after: 8,
        },
        ReplicaMessage::Report(Box::new(report)),
        ReplicaMessage::Report(Box::new(Report::empty(0))),
        ReplicaMessage::Leftover,
        ReplicaMessage::Drop(token()),
        ReplicaMessage::BackfillNow { attempt },
        ReplicaMessage::Recall {
            id: 4,
            after: 8,
            is_first: true,
        },
        ReplicaMessage::Recalled(Box::new(Report::empty(0))),
    ]
}
