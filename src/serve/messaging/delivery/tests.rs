use std::sync::Arc;
use std::time::Duration;

use ringpost_base::id::{Generation, NodeId};
use ringpost_chat::features::member_check::{ChangedData, CheckMember, MemberCheck, MemberGrant};
use ringpost_chat::features::room_index::{IndexPage, ListIndex};
use ringpost_chat::{
    MemberChange, MemberChangeKind, Message, Permissions, Position, Resume, StreamHistory, Version,
};
use ringpost_common::config::AtSessionLimit;
use ringpost_common::error::{CloseCode, Outcome, Rejection};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_protocol::client::room::Start;
use ringpost_protocol::link::{
    Announcement, Delivery, MemberDelta, Registration, ReplaceSession, ReplyBody, Request,
};

use super::member_sessions::{CHECK_TIME, Hint, HintSource};
use super::readers::{Departure, Readers};
use super::rooms::LISTENERS;
use super::*;
use crate::subsystem::testing::{TestNode, TestSession};
use crate::subsystem::{PeerRequest, Response, SessionHandle as _};

const GENERATION: Generation = Generation(1_732_350_000_123);

fn node_id(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn at(offset: u64) -> Position {
    Position {
        offset,
        ..Position::START
    }
}

/// Returns the owner's response to a successful registration at `offset`.
fn registered_at(offset: u64, checks_members: bool) -> Response {
    Response::done(ReplyBody::Registered {
        position: at(offset),
        recovered: None,
        checks_members,
    })
}

fn registration_in<A>(request: &PeerRequest<A>) -> &Registration {
    let Request::Register(registration) = &request.request else {
        panic!("expected a registration, got {:?}", request.request);
    };
    registration
}

/// Builds a delivery of the messages after `after`, up to `last`. Each message's ID is its offset.
fn build_delivery(registration: &Registration, after: u64, last: u64) -> Delivery {
    let from = UserId::new("sender").unwrap();
    let message = |offset: u64| {
        (
            offset,
            Message::new(&from, &offset.to_string(), "1", 0, false),
        )
    };
    Delivery {
        may_defer_reply: false,
        key: registration.key.clone(),
        session: registration.session,
        nonce: registration.nonce,
        after: at(after),
        position: at(last),
        messages: (after + 1..=last).map(message).collect(),
        members: None,
    }
}

// ---- Readers ------------------------------------------------------------------------------------

/// Opens one reader for a user owned by `n2`.
fn open_one_reader(node: &TestNode, generation: Generation) -> (Readers<()>, StreamKey) {
    let mut readers = Readers::new(generation);
    let key = StreamKey::from(&node.user_at("n2"));
    readers.open(
        &node.ctx(),
        (key.clone(), SessionId(1)),
        (),
        Some(Resume::Unread),
    );
    (readers, key)
}

#[test]
fn reader_moves_its_registration_to_new_owner() {
    let pair = TestNode::among(&["n1", "n2"]);
    let alone = TestNode::among(&["n1"]);
    let (mut readers, key) = open_one_reader(&pair, GENERATION);
    let mut nonce = 0;
    let mut former = None;
    // Ownership moves from n2 to n1 and back. Each move unregisters from the former owner and
    // registers with a higher nonce.
    for (node, owner) in [(&pair, "n2"), (&alone, "n1"), (&pair, "n2")] {
        assert_eq!(
            readers.with_new_owner(&node.ctx()),
            [(key.clone(), SessionId(1))]
        );
        let requests = readers.register(&node.ctx(), &key, SessionId(1)).unwrap();
        assert_eq!(
            requests.unregister.map(|request| request.to),
            former.replace(node_id(owner))
        );
        assert!(std::mem::replace(&mut nonce, registration_in(&requests.register).nonce) < nonce);
        assert_eq!(readers.with_new_owner(&node.ctx()), []);
    }
    assert!(
        readers
            .register(&pair.ctx(), &key, SessionId(1))
            .unwrap()
            .unregister
            .is_none()
    );
}

#[test]
fn pipelined_deliveries_that_fail_neither_rewind_nor_reregister_a_reader() {
    let node = TestNode::among(&["n1", "n2"]);
    let (mut readers, key) = open_one_reader(&node, GENERATION);
    let request = readers.register(&node.ctx(), &key, SessionId(1));
    let request = request.unwrap().register;
    let registration = registration_in(&request).clone();
    readers.handle_response(
        &node.ctx(),
        &request.then.unwrap(),
        &registered_at(0, false),
    );
    let mut deliver = |after, last, has_capacity| {
        let delivery = build_delivery(&registration, after, last);
        let result = readers.handle_delivery(&delivery, |()| has_capacity);
        result.map(|(_, previous)| previous.offset)
    };
    assert_eq!(deliver(0, 2, false), Err(Outcome::Busy));
    assert_eq!(deliver(2, 4, true), Err(Outcome::Busy));
    assert_eq!(deliver(0, 4, true), Ok(0));
    assert_eq!(deliver(0, 3, true), Err(Outcome::Done));
    assert_eq!(deliver(3, 5, true), Ok(4));
    assert_eq!(deliver(6, 7, true), Err(Outcome::OutOfOrder));
}

#[test]
fn moving_session_reregisters_with_grace_period() {
    let node = TestNode::among(&["n1", "n2"]);
    let (mut readers, key) = open_one_reader(&node, GENERATION);
    let first = readers
        .register(&node.ctx(), &key, SessionId(1))
        .unwrap()
        .register;
    assert!(registration_in(&first).new && registration_in(&first).leaving_ms == 0);
    readers.handle_response(&node.ctx(), &first.then.unwrap(), &registered_at(0, false));
    readers.get_mut(&key, SessionId(1)).unwrap().departure = Departure::Planned;
    let reregistration = readers
        .register(&node.ctx(), &key, SessionId(1))
        .unwrap()
        .register;
    assert!(
        !registration_in(&reregistration).new && registration_in(&reregistration).leaving_ms > 1000
    );
}

#[test]
fn restarted_node_does_not_reuse_nonces() {
    let node = TestNode::among(&["n1", "n2"]);
    let first_nonce = |generation| {
        let (mut readers, key) = open_one_reader(&node, generation);
        registration_in(
            &readers
                .register(&node.ctx(), &key, SessionId(1))
                .unwrap()
                .register,
        )
        .nonce
    };
    assert!(first_nonce(Generation(GENERATION.0 + 1000)) > first_nonce(GENERATION));
}

#[test]
fn quiet_readers_are_spread_over_each_period() {
    let mut node = TestNode::among(&["n1"]);
    let mut readers = Readers::new(GENERATION);
    readers.next_quiet(&node.ctx(), |_| true);
    let mut registrations = Vec::new();
    // Open ten readers. The filter below excludes the last one, whose handle is `b`.
    for (number, handle) in "aaaaaaaaab".chars().enumerate() {
        let key = StreamKey::from(&UserId::new(&format!("u{number}")).unwrap());
        readers.open(
            &node.ctx(),
            (key.clone(), SessionId(1)),
            handle,
            Some(Resume::Unread),
        );
        let request = readers
            .register(&node.ctx(), &key, SessionId(1))
            .unwrap()
            .register;
        registrations.push(registration_in(&request).clone());
        readers.handle_response(
            &node.ctx(),
            &request.then.unwrap(),
            &registered_at(0, false),
        );
    }
    // Positions are valid for an hour here, so a period lasts 225 s.
    let mut period = |readers: &mut Readers<char>| {
        [(); 10].map(|()| {
            node.now += Duration::from_millis(22_500);
            readers
                .next_quiet(&node.ctx(), |handle| *handle == 'a')
                .len()
        })
    };
    assert_eq!(period(&mut readers), [0; 10]);
    assert!(
        readers
            .handle_delivery(&build_delivery(&registrations[2], 0, 1), |_| true)
            .is_ok()
    );
    // One reader is due per tenth of a period. Reader 2 just received a delivery, so it is skipped
    // in this period but not in the next.
    assert_eq!(period(&mut readers), [1, 1, 0, 1, 1, 1, 1, 1, 1, 0]);
    assert_eq!(period(&mut readers), [1, 1, 1, 1, 1, 1, 1, 1, 1, 0]);
}

// ---- Subscribers --------------------------------------------------------------------------------

/// A node that owns every stream but has not opened any of them.
struct Owner {
    node: TestNode,
    subscribers: Subscribers<()>,
}

impl Owner {
    fn new() -> Self {
        let subscribers = Subscribers::new(node_id("n1"));
        Self {
            node: TestNode::among(&["n1"]),
            subscribers,
        }
    }

    /// Registers an open session that only wants transient messages. Returns the resulting effects.
    fn register(
        &mut self,
        key: &StreamKey,
        (node, session): (&str, u64),
        nonce: u64,
    ) -> Vec<subscribers::Effect<()>> {
        let registration = Registration {
            key: key.clone(),
            session: SessionId(session),
            nonce,
            since_ms: nonce,
            resume: None,
            new: true,
            is_admitted: true,
            leaving_ms: 0,
        };
        let ctx = self.node.ctx();
        let streams = &mut self.node.streams();
        self.subscribers
            .register(&ctx, streams, &node_id(node), registration, |_, _| true, ());
        std::iter::from_fn(|| self.subscribers.next_effect()).collect()
    }
}

fn inbox(name: &str) -> StreamKey {
    StreamKey::from(&UserId::new(name).unwrap())
}

#[test]
fn user_is_online_while_any_subscriber_remains() {
    let mut owner = Owner::new();
    let bob = inbox("bob");
    // One registration is a duplicate, so there are three subscribers. The two on n2 are guests.
    for reader in [("n1", 1), ("n2", 1), ("n2", 1), ("n2", 9)] {
        owner.register(&bob, reader, 1);
    }
    let subscribers = &mut owner.subscribers;
    assert_eq!(
        (subscribers.other_nodes(&bob), subscribers.guest_count()),
        (vec![node_id("n2")], 2)
    );
    for (node, session) in [("n1", 1), ("n2", 1), ("n2", 9)] {
        assert!(subscribers.has_subscribers(&bob));
        assert!(subscribers.take_changed_users().contains(&bob));
        subscribers.unregister(&node_id(node), bob.clone(), SessionId(session));
    }
    assert!(!subscribers.has_subscribers(&bob) && subscribers.guest_count() == 0);
}

#[test]
fn ignores_stale_registration() {
    let mut owner = Owner::new();
    let bob = inbox("bob");
    // Nonce 2 arrives after nonce 3 and must be ignored. The helper copies the nonce to `since_ms`,
    // which shows which registration won.
    for nonce in [1, 3, 2] {
        owner.register(&bob, ("n2", 1), nonce);
    }
    let report =
        owner
            .subscribers
            .user_report(&owner.node.ctx(), &owner.node.streams(), &bob, |_, _| true);
    assert_eq!(
        report
            .sessions
            .iter()
            .map(|session| session.since_ms)
            .collect::<Vec<_>>(),
        [3]
    );
}

#[test]
fn removes_only_subscribers_on_dead_nodes() {
    let mut owner = Owner::new();
    let room = StreamKey::Room(RoomName::new("r").unwrap());
    for (key, node) in [
        (inbox("a"), "n2"),
        (inbox("a"), "n3"),
        (inbox("b"), "n2"),
        (inbox("c"), "n1"),
        (room.clone(), "n2"),
    ] {
        owner.register(&key, (node, 1), 1);
    }
    // n2 dies. Only the subscribers on n1 and n3 remain, and the one on n3 is a guest.
    let lost = owner
        .subscribers
        .remove_dead_nodes(&TestNode::among(&["n1", "n3"]).ctx());
    assert_eq!(
        lost.iter()
            .map(|(user, _)| user.as_str())
            .collect::<Vec<_>>(),
        ["a", "b"]
    );
    let has_subscribers = [inbox("a"), inbox("b"), inbox("c"), room]
        .map(|key| owner.subscribers.has_subscribers(&key));
    assert_eq!(
        (has_subscribers, owner.subscribers.guest_count()),
        ([true, false, true, false], 1)
    );
}

#[test]
fn replaced_session_stays_subscribed_if_its_node_is_unreachable() {
    for is_connected in [true, false] {
        let mut owner = Owner::new();
        let bob = inbox("bob");
        owner.node.is_connected = is_connected;
        owner.node.settings.limits.sessions_per_user_max = 1;
        owner.node.settings.limits.at_session_limit = AtSessionLimit::ReplaceOldest;
        owner.register(&bob, ("n2", 1), 1);
        let effects = owner.register(&bob, ("n1", 2), 2);
        let subscribers::Effect::Request(first) = &effects[0] else {
            panic!("expected a request to the session's node in both cases");
        };
        assert!(first.request.is::<ReplaceSession>());
        assert_eq!(owner.subscribers.guest_count(), usize::from(!is_connected));
    }
}

// ---- Inboxes and member sessions ----------------------------------------------------------------

/// Opens a session for a user owned by `n2`, and returns its registration request.
fn open_session(
    node: &TestNode,
) -> (
    Inboxes<TestSession>,
    Arc<TestSession>,
    PeerRequest<inboxes::Pending>,
) {
    let mut inboxes = Inboxes::new(GENERATION);
    let session = TestSession::new(1, &node.user_at("n2"));
    inboxes.open(&node.ctx(), &session, Some(Resume::Unread));
    let Some(inboxes::Effect::Request(request)) = inboxes.next_effect() else {
        panic!("expected the session to register");
    };
    assert!(matches!(
        inboxes.next_effect(),
        Some(inboxes::Effect::Guest(_))
    ));
    (inboxes, session, request)
}

#[test]
fn session_skips_duplicates_and_reregisters_after_gap() {
    let node = TestNode::among(&["n1", "n2"]);
    let (mut inboxes, session, request) = open_session(&node);
    let ctx = node.ctx();
    let registration = registration_in(&request).clone();
    assert_eq!(
        inboxes.handle_delivery(&ctx, &build_delivery(&registration, 0, 2)),
        Outcome::Busy
    );
    inboxes.resume(&ctx, &request.then.unwrap(), &registered_at(0, false));
    assert!(matches!(
        inboxes.next_effect(),
        Some(inboxes::Effect::Registered(_))
    ));

    // The second delivery repeats messages 1 and 2. The third skips 4 and 5, so the session must
    // register again after offset 3.
    let outcomes = [(0, 2), (0, 3), (5, 6)].map(|(after, last)| {
        inboxes.handle_delivery(&ctx, &build_delivery(&registration, after, last))
    });
    assert_eq!(
        outcomes,
        [Outcome::Done, Outcome::Done, Outcome::OutOfOrder]
    );
    assert_eq!(session.read("id"), ["1", "2", "3"]);
    inboxes.tick(&ctx, false);
    let Some(inboxes::Effect::Request(reregistration)) = inboxes.next_effect() else {
        panic!("expected the session to register again");
    };
    assert_eq!(
        registration_in(&reregistration).resume,
        Some(Resume::After(at(3)))
    );
}

#[test]
fn session_over_user_limit_is_closed_and_removed() {
    let node = TestNode::among(&["n1", "n2"]);
    let (mut inboxes, session, request) = open_session(&node);
    inboxes.resume(
        &node.ctx(),
        &request.then.unwrap(),
        &Outcome::TooMany.into(),
    );
    assert_eq!(
        session.close_code(),
        Some(CloseCode::TooManySessions.number())
    );
    assert!(inboxes.all().next().is_none() && inboxes.next_effect().is_none());
}

#[test]
fn welcome_waits_for_membership_checks_until_timeout() {
    use member_sessions::Effect;
    for owner_responds in [true, false] {
        let mut node = TestNode::among(&["n1", "n2"]);
        let (mut inboxes, session, request) = open_session(&node);
        inboxes.resume(&node.ctx(), &request.then.unwrap(), &registered_at(0, true));
        let Some(inboxes::Effect::Registered(registered)) = inboxes.next_effect() else {
            panic!("expected the session to be registered");
        };
        let mut members = MemberSessions::<_, ()>::new(Arc::default());
        members.registered(&node.ctx(), &mut inboxes, registered);
        let (Some(Effect::SessionStarted(_)), Some(Effect::Request(read))) =
            (members.next_effect(), members.next_effect())
        else {
            panic!("expected an index read");
        };
        let index = IndexPage {
            rooms: vec![node.room_at("n2")],
            more: false,
        };
        members.resume(
            &node.ctx(),
            &mut inboxes,
            read.then.unwrap(),
            Response::of::<ListIndex>(Ok(index)),
        );
        let Some(Effect::Hints(hints)) = members.next_effect() else {
            panic!("expected a hint for the room");
        };
        let room_part = hints.part().unwrap();
        members.resume(
            &node.ctx(),
            &mut inboxes,
            hints.finish().unwrap(),
            Outcome::Done.into(),
        );
        assert!(!session.is_welcomed());
        if owner_responds {
            members.resume(&node.ctx(), &mut inboxes, room_part, Outcome::Done.into());
        } else {
            node.now += CHECK_TIME;
            members.tick(&node.ctx(), &inboxes);
        }
        assert!(session.is_welcomed() && members.is_idle());
        assert_eq!(
            node.counters.member_waits_expired.get(),
            u64::from(!owner_responds)
        );
    }
}

type MemberEffect = member_sessions::Effect<TestSession, ()>;

fn next_registration(inboxes: &mut Inboxes<TestSession>) -> PeerRequest<inboxes::Pending> {
    let Some(inboxes::Effect::Request(request)) = inboxes.next_effect() else {
        panic!("expected the session to register again");
    };
    request
}

/// Accepts a session's registration, and returns the effects on its rooms.
fn complete_registration(
    node: &TestNode,
    inboxes: &mut Inboxes<TestSession>,
    members: &mut MemberSessions<TestSession, ()>,
    request: PeerRequest<inboxes::Pending>,
    has_rooms: bool,
) -> Vec<MemberEffect> {
    let response = registered_at(0, has_rooms);
    inboxes.resume(&node.ctx(), &request.then.unwrap(), &response);
    let last = std::iter::from_fn(|| inboxes.next_effect()).last();
    let Some(inboxes::Effect::Registered(registered)) = last else {
        panic!("expected the session to be registered");
    };
    members.registered(&node.ctx(), inboxes, registered);
    std::iter::from_fn(|| members.next_effect()).collect()
}

/// Accepts a session's registration, for a user without active rooms. Returns whether the session
/// must look for missed rooms.
fn accept_registration(
    node: &TestNode,
    inboxes: &mut Inboxes<TestSession>,
    members: &mut MemberSessions<TestSession, ()>,
    request: PeerRequest<inboxes::Pending>,
) -> bool {
    has_lookup(&complete_registration(
        node, inboxes, members, request, false,
    ))
}

fn has_lookup(effects: &[MemberEffect]) -> bool {
    let mut effects = effects.iter();
    effects.any(|effect| matches!(effect, MemberEffect::FindMissed { .. }))
}

#[test]
fn activation_replays_only_what_was_sent_after_the_session_started() {
    let node = TestNode::among(&["n1", "n2"]).with_archive();
    let (mut inboxes, session, request) = open_session(&node);
    let mut members = MemberSessions::new(Arc::default());
    accept_registration(&node, &mut inboxes, &mut members, request);
    let after_start = |ms| Version::at_ms(node.ctx().unix_ms().saturating_add_signed(ms));
    // The owner's clock may be behind, so a version from before the session can still be new.
    for (activated, not_before) in [(5000, 0), (-300, -300), (-5000, -1000)] {
        let announcement = Announcement {
            user: session.user().clone(),
            room: node.room_at("n2"),
            permissions: Some(Permissions::ReadWrite),
            version: Version(1),
            activated: Some(after_start(activated)),
        };
        members.handle_announcement(&node.ctx(), &inboxes, &announcement, ());
        let Some(member_sessions::Effect::Hints(hints)) = members.next_effect() else {
            panic!("expected a hint for the room");
        };
        assert!(hints.hint.is_activation);
        assert_eq!(hints.hint.not_before, after_start(not_before));
    }
}

#[test]
fn only_a_session_that_was_out_of_touch_looks_for_missed_rooms() {
    let node = TestNode::among(&["n1", "n2"]).with_archive();
    let (mut inboxes, session, request) = open_session(&node);
    let mut members = MemberSessions::new(Arc::default());
    assert!(!accept_registration(
        &node,
        &mut inboxes,
        &mut members,
        request
    ));

    inboxes.resync_with(&node.ctx(), &node_id("n2"));
    let request = next_registration(&mut inboxes);
    assert!(accept_registration(
        &node,
        &mut inboxes,
        &mut members,
        request
    ));

    inboxes.plan_move(&node.ctx(), &session);
    let request = next_registration(&mut inboxes);
    assert!(!accept_registration(
        &node,
        &mut inboxes,
        &mut members,
        request
    ));
}

#[test]
fn the_lookup_of_missed_rooms_follows_the_latest_index_read() {
    let node = TestNode::among(&["n1", "n2"]).with_archive();
    let (mut inboxes, session, request) = open_session(&node);
    let mut members = MemberSessions::new(Arc::default());
    accept_registration(&node, &mut inboxes, &mut members, request);

    // A renewal supersedes the registration that followed the lapse.
    let mut start_read = |inboxes: &mut Inboxes<TestSession>| {
        let request = next_registration(inboxes);
        let effects = complete_registration(&node, inboxes, &mut members, request, true);
        let Ok([member_sessions::Effect::Request(read)]) = <[_; 1]>::try_from(effects) else {
            panic!("expected only an index read");
        };
        read.then.unwrap()
    };
    inboxes.resync_with(&node.ctx(), &node_id("n2"));
    let superseded = start_read(&mut inboxes);
    inboxes.plan_move(&node.ctx(), &session);
    let latest = start_read(&mut inboxes);
    for (read, expected) in [(superseded, false), (latest, true)] {
        let page = IndexPage {
            rooms: Vec::new(),
            more: false,
        };
        let response = Response::of::<ListIndex>(Ok(page));
        members.resume(&node.ctx(), &mut inboxes, read, response);
        let effects: Vec<_> = std::iter::from_fn(|| members.next_effect()).collect();
        assert_eq!(has_lookup(&effects), expected);
    }
}

// ---- Rooms --------------------------------------------------------------------------------------

/// An uninhabited ticket type, since these tests only use member listeners.
#[derive(Debug)]
enum NoJoin {}

impl JoinTicket for NoJoin {
    fn take_over(&mut self, _: Self) {}
    fn reject(self, _: Rejection) {}
    fn try_complete(&self, _: Option<Start>) -> bool {
        match *self {}
    }
    fn fail_if_late(&self, _: Duration, _: bool) -> bool {
        match *self {}
    }
    fn is_token_join(&self) -> bool {
        match *self {}
    }
    fn add_missed(&self, _: &StreamHistory) -> bool {
        match *self {}
    }
}

/// A session that has received a hint about a room owned by `n2`, where its node has registered.
struct Member {
    node: TestNode,
    rooms: Rooms<TestSession, NoJoin, char>,
    session: Arc<TestSession>,
    room: RoomName,
    registration: Registration,
}

impl Member {
    fn new() -> Self {
        let node = TestNode::among(&["n1", "n2"]);
        let session = TestSession::new(1, &node.user_at("n1"));
        let room = node.room_at("n2");
        let mut rooms = Rooms::new(GENERATION, FAN_OUT_WORK, Arc::default(), Arc::default());
        let hint = Hint {
            not_before: Version::default(),
            source: HintSource::Index,
            is_activation: false,
        };
        rooms.handle_hint(&node.ctx(), &session, &room, hint, Some('w'));
        let Some(rooms::Effect::Request(request)) = rooms.next_effect(&node.ctx()) else {
            panic!("expected the node to register");
        };
        let registration = registration_in(&request).clone();
        assert_eq!(registration.session, LISTENERS);
        rooms.resume(&node.ctx(), request.then.unwrap(), registered_at(0, false));
        Self {
            node,
            rooms,
            session,
            room,
            registration,
        }
    }

    /// Responds to the session's pending check. Returns whether the hint's waiter was notified.
    fn check(&mut self, member_check: MemberCheck) -> bool {
        let ctx = self.node.ctx();
        let effect = std::iter::from_fn(|| self.rooms.next_effect(&ctx))
            .find(|effect| !matches!(effect, rooms::Effect::MemberRemoved(..)));
        let Some(rooms::Effect::Request(request)) = effect else {
            panic!("expected a request to the owner");
        };
        let response = Response::of::<CheckMember>(Ok(member_check));
        self.rooms.resume(&ctx, request.then.unwrap(), response);
        let effects: Vec<_> = std::iter::from_fn(|| self.rooms.next_effect(&ctx)).collect();
        effects
            .iter()
            .any(|effect| matches!(effect, rooms::Effect::MembershipApplied('w')))
    }

    /// Delivers the messages after `after`, up to `last`, with a membership change at offset
    /// `changed_at`.
    fn deliver(&mut self, after: u64, last: u64, changed_at: u64, kind: MemberChangeKind) {
        let mut delivery = build_delivery(&self.registration, after, last);
        delivery.members = Some(Box::new(MemberDelta {
            changes: vec![MemberChange {
                offset: changed_at,
                user: self.session.user().clone(),
                kind,
            }],
            is_for_all: false,
            versions: vec![Version(9); delivery.messages.len()],
        }));
        assert_eq!(
            self.rooms
                .handle_delivery(&self.node.ctx(), &self.room, &delivery),
            Outcome::Done
        );
    }

    fn member_since(&self) -> Option<u64> {
        Some(self.session.member_status(&self.room).grant()?.since.0)
    }
}

/// Returns a check result that grants read-write membership since `version`.
fn member_since(version: u64) -> MemberCheck {
    let grant = MemberGrant {
        permissions: Permissions::ReadWrite,
        since: Version(version),
        hides_history: false,
    };
    MemberCheck::Member {
        changed: ChangedData::default(),
        grant,
        start: at(0),
        has_gap: false,
        now: at(0),
    }
}

#[test]
fn member_receives_messages_only_up_to_removal() {
    let mut member = Member::new();
    assert!(member.check(member_since(1)));
    // Deliver messages 1-4, with the user removed at offset 2.
    member.deliver(0, 4, 2, MemberChangeKind::Removed);
    member.check(MemberCheck::Removed);
    assert_eq!(member.session.read("id"), ["1", "2"]);
    assert!(member.member_since().is_none() && member.rooms.all().next().is_none());
}

#[test]
fn session_accepts_new_membership_after_room_lost_old_one() {
    let mut member = Member::new();
    member.check(member_since(1));
    // The owner no longer knows the member, but the session keeps its membership for now.
    member.deliver(0, 1, 1, MemberChangeKind::Permissions);
    member.check(MemberCheck::Unknown);
    assert_eq!(member.member_since(), Some(1));
    // The user is added again, and the new membership replaces the old one.
    member.deliver(1, 2, 2, MemberChangeKind::Added);
    member.check(member_since(5));
    assert_eq!(member.member_since(), Some(5));
}
