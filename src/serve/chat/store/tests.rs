mod archive;
mod changes;
mod feed;
mod last_messages;
mod members;
mod quotas;
mod tables;

use std::time::Duration;

use ringpost_base::config::millis;
use ringpost_base::id::{Generation, NodeId};
use ringpost_cluster::ring::view::MemberState::Alive;
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_common::config::{DiskSync, MinReplicas, Quotas};
use ringpost_common::id::{RoomName, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_map::advertised::Storage;
use ringpost_map::{PartitionMap, fixture};
use ringpost_replication::{
    Durability, Effect, FencingToken, Follow, IfBehind, LocalDisk, Owners, Placement,
    StateMachine as _,
};

use super::*;
use crate::features::erasure::TombstoneScope;
use crate::features::members::UpdateMembers;
use crate::features::read_positions::{self, MarkRead};
use crate::features::summary::{Summarize, Summary};
use crate::features::{backup, history, inbox_positions};
use crate::testing::duplicate;
use crate::{
    Bookmark, Budget, Command, Count, FeedConfig, Grant, History, Key, LimitRules, Operation,
    PartitionConfig, Position, Process, ReplicaMessage, Resume, SavedStream, SendCondition,
    SenderTombstone, SenderTombstones, Sequence, StreamLimits, Version, Versioned, WhenFull,
};

const LIMITS: StreamLimits = StreamLimits {
    unread_max: 100,
    unread_bytes_max: 1 << 20,
    read_max: 100,
    read_bytes_max: 1 << 20,
    age_max_ms: 20_000,
    ids_max: 100,
    when_full: WhenFull::Reject,
};

fn view(me: &str, members: &[(&str, MemberState)], partitions: Partitions) -> View {
    let members = members.iter().map(|(name, state)| Member {
        id: NodeId::new(name).unwrap(),
        generation: Generation(1),
        revision: 0,
        peer: Arc::from("127.0.0.1:1"),
        url: Arc::from("ws://127.0.0.1:2"),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: *state,
    });
    View::new(
        NodeId::new(me).unwrap(),
        Seed(7),
        partitions,
        members.collect(),
    )
}

/// Returns the placement of a view whose members have all joined the map.
fn placement(view: &View) -> Placement {
    let map = Arc::new(fixture::elected(view));
    Placement::new(view, &fixture::map_state(&map, &view.me))
}

/// An operator's rules that override nothing.
struct NoRules;

impl LimitRules for NoRules {
    fn limits(&self, _: &StreamKey, defaults: StreamLimits) -> StreamLimits {
        defaults
    }

    fn longest_age_ms(&self) -> Millis {
        0
    }
}

/// Everything that a [`Context`] refers to.
struct World {
    now: Duration,
    view: View,
    map: PartitionMap,
    has_quorum: bool,
    is_cut_off: bool,
    placement: Placement,
    owners: Arc<Owners>,
    budget: Arc<Budget>,
    config: PartitionConfig,
    counters: Counters,
    sent: SenderTombstones,
}

impl World {
    /// Returns the world of `n1`.
    fn new(members: &[&str]) -> Self {
        let members: Vec<_> = members.iter().map(|name| (*name, Alive)).collect();
        Self::of(view("n1", &members, Partitions(10)))
    }

    fn of(view: View) -> Self {
        Self {
            now: Duration::from_secs(1000),
            map: fixture::initialized(&view),
            has_quorum: true,
            is_cut_off: false,
            placement: placement(&view),
            owners: Arc::new(Owners::new(view.partitions)),
            view,
            budget: Arc::new(Budget::new(1 << 20, 100)),
            config: PartitionConfig {
                feed: FeedConfig::default(),
                passivate_after_ms: 900_000,
                archive_age_ms: None,
                replication: ringpost_replication::Config {
                    min_replicas: MinReplicas::Fixed(1),
                    repair_after_ms: Some(0),
                },
                inboxes: LIMITS,
                rooms: LIMITS,
                conversations: LIMITS,
                room_members_max: 100,
                user_rooms_max: 100,
                request_timeout: Duration::from_secs(5),
                ids_ms: 40_000,
                absence_ms: 30 * 24 * 3_600_000,
                node_bytes_max: 1 << 20,
                message_bytes_max: 64 * 1024,
                open_bytes_max: 512 * 1024,
                quotas: Quotas {
                    node_percent: 100,
                    inbox_percent: 100,
                },
            },
            counters: Counters::default(),
            sent: SenderTombstones::default(),
        }
    }

    /// Returns a store that has not seen the map yet.
    fn empty_store(&self) -> TestStore {
        let me = Process::from(self.view.me().unwrap());
        Store::new(PartitionSet::new(
            me,
            0,
            1,
            &self.budget,
            self.view.partitions,
        ))
    }

    fn store(&self) -> TestStore {
        let mut store = self.empty_store();
        store.update(&self.context(), true);
        store
    }

    fn context(&self) -> Context<'_> {
        Context {
            cluster: ringpost_replication::Context {
                now: self.now,
                view: &self.view,
                map: &self.map,
                has_quorum: self.has_quorum,
                is_cut_off: self.is_cut_off,
                placement: &self.placement,
                owners: &self.owners,
                replication: &self.config.replication,
                disk: LocalDisk::Normal,
            },
            unix_us: 1000 * millis(self.now),
            sent: &self.sent,
            config: &self.config,
            rules: &NoRules,
            counters: &self.counters,
        }
    }

    /// Sets whether the node has been without a majority for a long time.
    fn set_cut_off(&mut self, is_cut_off: bool) {
        self.is_cut_off = is_cut_off;
        self.has_quorum = !is_cut_off;
    }
}

/// A store whose waiters carry the tentative reply to their command, if they sent one.
type TestStore = Store<Option<Reply>>;

/// Shorthands that stand in for the router. Those that return an outcome need a partition without
/// followers, which commits immediately.
impl TestStore {
    fn update(&mut self, ctx: &Context<'_>, is_membership_change: bool) {
        self.replicate(ctx, |partitions| {
            partitions.update(ctx, is_membership_change);
        });
        self.take_opened();
    }

    fn effects(&mut self) -> Vec<Effect<State, Option<Reply>>> {
        std::iter::from_fn(|| self.next_effect()).collect()
    }

    fn events(&mut self) -> Vec<Event> {
        std::iter::from_fn(|| self.next_event()).collect()
    }

    /// Drains the effects, and returns the only waiter among them with its outcomes.
    fn settled(&mut self) -> (Option<Reply>, Vec<Outcome>) {
        let mut settled = self
            .effects()
            .into_iter()
            .filter_map(|effect| match effect {
                Effect::Settled { to, outcomes, .. } => Some((to, outcomes)),
                _ => None,
            });
        let first = settled.next().expect("the request has an outcome");
        assert!(settled.next().is_none());
        first
    }

    fn append(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        messages: Vec<Message>,
    ) -> Vec<Outcome> {
        let batch = Batch {
            stream,
            messages,
            previous: None,
            condition: SendCondition::Always,
        };
        self.send(ctx, batch, None);
        self.settled().1
    }

    /// Starts a command that writes, without waiting for its outcome.
    fn submit<C: Command>(&mut self, ctx: &Context<'_>, command: C) {
        let partition = ctx.partition(&command.stream().unwrap());
        self.execute(
            ctx,
            partition,
            &Handler::of::<C>(),
            &Call::new(command),
            Result::ok,
        );
    }

    fn call<C: Command>(&mut self, ctx: &Context<'_>, command: C) -> Result<C::Reply, Outcome> {
        self.submit(ctx, command);
        let (reply, outcomes) = self.settled();
        result_of::<C>(reply, outcomes[0])
    }

    /// Runs a query without confirming the owner first.
    fn ask<C: Command>(&mut self, ctx: &Context<'_>, query: C) -> Result<C::Reply, Outcome> {
        let partition = ctx.partition(&query.stream().unwrap());
        let reply = self.query(ctx, partition, &Handler::of::<C>(), &Call::new(query))?;
        result_of::<C>(Some(reply), Outcome::Done)
    }

    fn write_to<R>(
        &mut self,
        ctx: &Context<'_>,
        stream: &StreamKey,
        write: impl FnOnce(&mut Transaction<'_>) -> R,
    ) -> R {
        self.write(ctx, ctx.partition(stream), write).unwrap()
    }

    /// Acknowledges an inbox that has been delivered up to `position`.
    fn ack(&mut self, ctx: &Context<'_>, inbox: &StreamKey, position: Position) {
        let user = UserId::new(inbox.as_str()).unwrap();
        self.write_to(ctx, inbox, |tx| {
            inbox_positions::note_sent(tx.replica().stream(inbox), position.offset);
            read_positions::acknowledge(tx, &user, position);
        });
    }

    fn mark_read(
        &mut self,
        ctx: &Context<'_>,
        room: &RoomName,
        user: &UserId,
        position: Position,
    ) -> Result<(), Outcome> {
        let command = MarkRead {
            room: room.clone(),
            user: user.clone(),
            position: Some(position),
        };
        self.call(ctx, command).map(drop)
    }

    fn summary(&self, ctx: &Context<'_>, room: &RoomName, user: &str) -> Option<Summary> {
        let view = self.view_of(ctx, &StreamKey::Room(room.clone())).unwrap();
        summarize(room, user).summary(view)
    }

    /// Writes a tombstone that removes committed messages.
    fn remove(&mut self, ctx: &Context<'_>, stream: &StreamKey, key: Key) {
        let remove = |tx: &mut Transaction<'_>| {
            erasure::remove_messages(tx, stream, key, TombstoneScope::ALL)
        };
        self.transact(ctx, ctx.partition(stream), Mode::Write, remove, |_| None);
        assert_eq!(self.settled().1, [Outcome::Done]);
    }

    fn restore(&mut self, ctx: &Context<'_>, partition: PartitionId, streams: Vec<SavedStream>) {
        let part = backup::RestorePart { partition, streams };
        let replica = self.partitions.of(partition).replica();
        let recollection = Recollection {
            sequence: replica.map_or_default(|replica| replica.sync_state().sequence),
            ..Recollection::default()
        };
        self.restore_part(ctx, part, &recollection, |_| None);
        assert_eq!(self.settled().1, [Outcome::Done]);
    }

    /// Syncs all partitions with an empty archive.
    fn sync_all(&mut self, ctx: &Context<'_>) {
        let fence = archive_sync::Fence {
            sequence: Sequence {
                generation: 1,
                writes: 0,
            },
            ..archive_sync::Fence::default()
        };
        for partition in self.served_partitions().collect::<Vec<_>>() {
            let sync = |tx: &mut Transaction<'_>| {
                if let Some(ticket) = archive_sync::begin(tx.view()) {
                    archive_sync::finish(tx, ticket, &fence);
                }
                assert!(tx.replica().sync_state().is_archived());
            };
            self.write(ctx, partition, sync).unwrap();
        }
    }

    /// Repeats the work with which a new owner starts serving a stream's partition.
    fn take_over(&mut self, ctx: &Context<'_>, stream: &StreamKey) {
        self.maintain(ctx, ctx.partition(stream), take_over);
        self.react(ctx);
    }
}

fn result_of<C: Command>(reply: Option<Reply>, outcome: Outcome) -> Result<C::Reply, Outcome> {
    match outcome {
        Outcome::Done => Ok(reply.unwrap().finish(1).0.into_value().unwrap()),
        outcome => Err(outcome),
    }
}

/// Returns an update that changes nothing.
fn empty_update(room: RoomName) -> UpdateMembers {
    UpdateMembers {
        room,
        add: Vec::new(),
        grant: Grant::default(),
        remove: Vec::new(),
        above: Version::default(),
    }
}

fn summarize(room: &RoomName, user: &str) -> Summarize {
    Summarize {
        room: room.clone(),
        user: UserId::new(user).unwrap(),
        wants_last: true,
        wants_data: true,
    }
}

#[test]
fn messages_ids_and_low_watermarks_expire_on_time() {
    let mut world = World::new(&["n1"]);
    let mut store = world.store();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let message = Message::new(&user, "m", "1", 0, false);
    let key = message.key(&inbox);
    store.append(&world.context(), &inbox, vec![message]);
    let partition = world.context().partition(&inbox);
    // For each second: whether the message is still stored, and whether its id is still known.
    let mut seconds = Vec::new();

    for _ in 0..150 {
        world.now += Duration::from_secs(1);
        store.tick(&world.context());

        let replica = store.partitions().of(partition).replica().unwrap();
        seconds.push((
            replica.stream(&inbox).is_some(),
            replica.ids().get(&key).is_some(),
        ));
    }
    let last = |is_there: fn(&(bool, bool)) -> bool| seconds.iter().rposition(is_there).unwrap();
    assert_eq!(world.counters.expired.get(), 1);
    assert!((19..23).contains(&last(|(message, _)| *message)));
    assert!((39..55).contains(&last(|(_, id)| *id)));
    assert!(
        store
            .partitions()
            .of(partition)
            .replica()
            .unwrap()
            .is_empty()
    );
    assert_eq!(world.budget.usage().total(), 0);
}

#[test]
fn a_rejected_message_blocks_later_new_messages() {
    let world = World::new(&["n1"]);
    let mut store = world.store();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let mut append = |ids: &[&str]| {
        let body = |id: &str| "1".repeat(if id == "large" { 2 << 20 } else { 1 });
        let new = |id: &&str| Message::new(&user, id, &body(id), 0, false);
        let messages = ids.iter().map(new).collect();
        store.append(&world.context(), &inbox, messages)
    };
    assert_eq!(append(&["old"]), [Outcome::Done]);
    assert_eq!(
        append(&["first", "large", "second", "old", "third"]),
        [
            Outcome::Done,
            Outcome::OverNodeQuota,
            Outcome::OutOfOrder,
            Outcome::Repeated,
            Outcome::OutOfOrder,
        ]
    );
    assert_eq!(append(&["second", "third"]), [Outcome::Done; 2]);
}

#[test]
fn sender_tombstone_removes_only_earlier_messages_despite_clock_skew() {
    let world = World::new(&["n1"]);
    let mut store = world.store();
    let ctx = world.context();
    let sender = UserId::new("ann").unwrap();
    let inbox = StreamKey::Inbox(UserId::new("bob").unwrap());
    let message = |id| vec![Message::new(&sender, id, "1", 0, false)];
    store.append(&ctx, &inbox, message("earlier"));
    let tombstone = SenderTombstone {
        sender: sender.clone(),
        version: Version::at_ms(ctx.unix_ms() + 60_000),
        remaining_ms: 1000,
    };
    assert!(world.sent.add(0, &tombstone));
    store.append(&ctx, &inbox, message("later"));
    store.remove_sent(&ctx, &ctx.sent.all(0));
    let replica = store
        .partitions()
        .of(ctx.partition(&inbox))
        .replica()
        .unwrap();
    let ids: Vec<&str> = replica
        .streams()
        .messages(&inbox)
        .map(|entry| entry.message.id())
        .collect();
    assert_eq!(ids, ["later"]);
}

/// Returns whether the first part of a backup may lack something.
fn save(store: &mut TestStore, world: &World) -> Result<bool, Outcome> {
    let cursor = Cursor {
        backup: 1,
        content: crate::Content::Memory,
        partition: PartitionId(0),
        place: Bookmark::Start,
    };
    let part = store.save(&world.context(), &cursor);
    part.map(|part| part.may_lack)
}

#[test]
fn backups_are_complete_only_with_a_quorum() {
    let mut world = World::new(&["n1"]);
    let mut store = world.store();
    assert_eq!(save(&mut store, &world), Ok(false));
    world.has_quorum = false;
    assert_eq!(save(&mut store, &world), Err(Outcome::Busy));
    // A node that stays cut off may hold the last replica, so it returns what it has.
    world.set_cut_off(true);
    assert_eq!(save(&mut store, &world), Ok(true));
}

#[test]
fn a_restored_sender_tombstone_is_propagated_once() {
    let world = World::new(&["n1"]);
    let mut store = world.store();
    let ctx = world.context();
    let inbox = StreamKey::Inbox(UserId::new("ann").unwrap());
    let partition = ctx.partition(&inbox);
    let tombstone = SavedStream::from_entry(inbox, Key::Sent, Versioned::removed(Version(5)));
    for expected in [1, 0] {
        store.restore(&ctx, partition, vec![tombstone.clone()]);
        let events = store.events().into_iter();
        let passed = events.filter(|event| matches!(event, Event::SenderTombstones(_)));
        assert_eq!(
            (passed.count(), world.sent.newest()),
            (expected, Version(5))
        );
    }
}

/// Returns the store of a node whose disk writes nothing by itself.
fn with_journal(world: &World) -> (TestStore, Arc<Journal<State>>) {
    let mut store = world.empty_store();
    let journal = Arc::new(Journal::new(DiskSync::Auto));
    store.attach_journal(&journal, &mut BTreeMap::new());
    (store, journal)
}

#[test]
fn an_owner_with_a_slow_disk_throttles_only_the_flooding_sender() {
    let mut world = World::new(&["n1"]);
    world.budget = Arc::default();
    let (mut store, journal) = with_journal(&world);
    store.update(&world.context(), true);
    let mut send = |from: &str, number: usize| {
        let from = UserId::new(from).unwrap();
        let inbox = StreamKey::Inbox(UserId::new(&format!("user{number}")).unwrap());
        let message = Message::new(&from, "m", &"1".repeat(100_000), 0, false);
        let batch = Batch {
            stream: &inbox,
            messages: vec![message],
            previous: None,
            condition: SendCondition::Always,
        };
        store.send(&world.context(), batch, None);
        let replica = store
            .partitions()
            .of(world.context().partition(&inbox))
            .replica();
        replica.unwrap().stream(&inbox).is_some()
    };
    let accepted = (0..200).take_while(|number| send("loud", *number)).count();
    assert!((60..90).contains(&accepted), "{accepted}");
    assert!(send("quiet", 200) && !send("loud", 201));
    journal.take(usize::MAX, 0);
    assert!(send("loud", 201));
}

#[test]
fn a_follower_acknowledges_only_what_is_written_and_ignores_appends_once_far_behind() {
    let mut world = World::new(&["n1", "n2"]);
    world.budget = Arc::default();
    let (mut store, journal) = with_journal(&world);
    let ctx = world.context();
    let owner = Process::from(&world.view.members[1]);
    let is_theirs =
        |partition: &PartitionId| world.view.preference_indexes(*partition).next() == Some(1);
    let partition = world.view.partitions.all().find(is_theirs).unwrap();
    let token = FencingToken {
        map: world.map.stamp.map.name,
        epoch: world.map.entries.of(partition).epoch,
        attempt: 1,
    };
    let mut history = History::default();
    history.open(token.epoch, false);
    let follow = ReplicaMessage::Follow(Box::new(Follow {
        token,
        history,
        start: 0,
        earlier: Vec::new(),
        horizon: 0,
        if_behind: IfBehind::Backfill,
    }));
    store.replicate(&ctx, |partitions| {
        partitions.receive(&ctx, owner, partition, vec![follow]);
    });
    let user = UserId::new("alice").unwrap();
    let message = Message::new(&user, "m", &"1".repeat(1 << 20), 0, false);
    let stream = StreamKey::from(&user);
    let operation = Operation::Append {
        reactions: crate::Reactions::default(),
        key: message.key(&stream),
        stream,
        message,
        version: Version::default(),
        age_ms: 0,
        count: Count::default(),
        is_restored: false,
    };
    for before in 0..60 {
        let append = ReplicaMessage::Append {
            attempt: token.attempt,
            before,
            committed: 0,
            operations: vec![operation.clone()],
        };
        store.replicate(&ctx, |partitions| {
            partitions.receive(&ctx, owner, partition, vec![append]);
        });
    }
    let acked = |store: &mut TestStore| -> Vec<Offset> {
        let offsets = store
            .effects()
            .into_iter()
            .filter_map(|effect| match effect {
                Effect::Send(_, _, ReplicaMessage::Acked { offset, .. }) => Some(offset),
                _ => None,
            });
        offsets.collect()
    };
    assert_eq!(acked(&mut store), Vec::<Offset>::new());
    assert_eq!(
        store.partitions().of(partition).replica().unwrap().end(),
        48
    );
    journal.set_reached(Durability::Written, journal.take(usize::MAX, 0).count);
    store.replicate(&ctx, |partitions| partitions.changes_written(&ctx));
    assert_eq!(acked(&mut store), (0..=48).collect::<Vec<_>>());
}

#[test]
fn a_node_without_a_quorum_rejects_readers_and_messages() {
    let mut world = World::new(&["n1"]);
    let mut store = world.store();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let from = Resume::After(Position::START);
    for (is_cut_off, expected) in [(true, Outcome::Unreachable), (false, Outcome::Done)] {
        world.set_cut_off(is_cut_off);
        let ctx = world.context();
        let view = store.view_of(&ctx, &inbox).unwrap();
        let resumed = history::subscribe(&ctx, view, &inbox, from, false);
        assert_eq!(resumed.err().unwrap_or(Outcome::Done), expected);
        let messages = vec![Message::new(&user, "m", "1", 0, false)];
        assert_eq!(store.append(&ctx, &inbox, messages), [expected]);
    }
}

#[test]
fn an_acknowledgment_covers_only_what_has_been_delivered() {
    let world = World::new(&["n1"]);
    let (ctx, mut store) = (world.context(), world.store());
    let bob = UserId::new("bob").unwrap();
    let inbox = StreamKey::from(&bob);
    let messages = ["1", "2", "3"].map(|id| Message::new(&bob, id, "1", 0, false));
    assert_eq!(
        store.append(&ctx, &inbox, messages.into()),
        [Outcome::Done; 3]
    );
    store.write_to(&ctx, &inbox, |tx| {
        let stream = tx.replica().stream(&inbox);
        let first = stream.unwrap().after(0).next().unwrap().offset;
        inbox_positions::note_sent(stream, first);
        let last = tx.view().position(tx.committed());
        read_positions::acknowledge(tx, &bob, last);
        assert_eq!(tx.replica().stream(&inbox).unwrap().unread().messages, 2);
    });
}
