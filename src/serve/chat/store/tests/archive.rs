//! Tests for passivation, activation and syncs, and the fixtures that they share.

mod backlog;
mod counts;
mod database;
mod indexes;
mod pages;
mod passivation;
mod replicas;
mod sync;

use ringpost_replication::Log;

use self::database::Database;
use super::*;
use crate::features::activation::Load;
use crate::features::{feed, room_index};
use crate::{
    ChangeKind, EpochId, FeedFilter, MessageChange, MessageState, Meta, Residency, Viewer,
};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn name() -> RoomName {
    RoomName::new("r").unwrap()
}

fn room() -> StreamKey {
    StreamKey::Room(name())
}

fn message(from: &str, id: &str) -> Message {
    Message::new(&user(from), id, "\"text\"", 0, false)
}

/// Returns a message of ann that takes appends.
fn open_message(id: &str) -> Message {
    let meta = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    Message::joined("ann", id, meta, "\"a\"", 0, false)
}

/// Returns a change that `from` makes to a message of ann.
fn change(from: &str, kind: ChangeKind, target: &str, body: &str) -> Message {
    let meta = Meta {
        change: Some(MessageChange {
            author: if from == "ann" { "" } else { "ann" },
            ..MessageChange::new(kind, target)
        }),
        ..Meta::default()
    };
    Message::joined(from, &format!("{kind:?}-{target}"), meta, body, 0, false)
}

/// A log that commits every operation immediately, unless it is stalled.
struct TestLog {
    replica: Replica,
    committed: Offset,
    is_stalled: bool,
    now_ms: Millis,
    appended: Vec<Operation>,
}

impl Log<State> for TestLog {
    fn replica(&self) -> &Replica {
        &self.replica
    }

    fn committed(&self) -> Offset {
        self.committed
    }

    fn append(&mut self, operation: &Operation) -> Offset {
        self.appended.push(operation.clone());
        self.replica.apply(self.now_ms, operation)
    }

    fn commit(&mut self) {
        if !self.is_stalled {
            self.committed = self.replica.end();
            self.replica.commit(self.committed);
        }
    }
}

/// The owner of one partition, which holds every stream, and its database.
struct Owner {
    world: World,
    log: TestLog,
    state: OwnerState,
    status: Status,
    schedule: Schedule,
    shared: Shared,
    events: VecDeque<Event>,
    epochs: u32,
    database: Database,
}

impl Owner {
    fn without_archive() -> Self {
        let mut world = World::new(&["n1"]);
        world.budget = Arc::default();
        let config = &mut world.config;
        config.node_bytes_max = 1 << 30;
        config.feed.bytes_max = 1 << 20;
        config.rooms = StreamLimits {
            unread_max: 10_000,
            read_max: 10_000,
            ids_max: 10_000,
            age_max_ms: 10_000_000,
            ..LIMITS
        };
        config.conversations = config.rooms;
        let mut owner = Self {
            log: TestLog {
                replica: Replica::new(&world.budget),
                committed: 0,
                is_stalled: false,
                now_ms: 0,
                appended: Vec::new(),
            },
            world,
            state: OwnerState::new(0),
            status: Status {
                accepting: Ok(1),
                is_fresh: true,
                may_advance_horizon: true,
            },
            schedule: Schedule::default(),
            shared: Shared::default(),
            events: VecDeque::new(),
            epochs: 0,
            database: Database::default(),
        };
        owner.open(false);
        owner
    }

    /// Returns a synced partition, in which ann and bob are members of the room.
    fn new() -> Self {
        let mut owner = Self::without_archive();
        owner.set_archive(true);
        owner.sync();
        owner.update_members(&["ann", "bob"], &[]);
        owner
    }

    /// Restarts the owner with or without an archive.
    fn set_archive(&mut self, has_archive: bool) {
        self.world.config.feed.filter = FeedFilter::new(&[], has_archive);
        self.open(false);
    }

    /// Starts a new epoch, like a new owner.
    fn open(&mut self, is_after_loss: bool) {
        self.epochs += 1;
        let replica = &mut self.log.replica;
        replica.open(EpochId::numbered(self.epochs), is_after_loss);
        (self.log.committed, self.log.is_stalled) = (replica.end(), false);
        self.state = OwnerState::new(replica.end());
        self.state.is_new = false;
        (self.schedule, self.shared) = Default::default();
        self.run(take_over);
    }

    /// Continues from an earlier replica, after a loss.
    fn fall_back_to(&mut self, replica: Replica) {
        self.log.replica = replica;
        self.open(true);
    }

    fn run<R>(
        &mut self,
        work: impl FnOnce(&mut Transaction<'_>, &mut Schedule, &mut Shared) -> R,
    ) -> R {
        self.world.now += Duration::from_millis(1);
        let ctx = self.world.context();
        self.log.now_ms = ctx.now_ms();
        let mut tx = Transaction::new(
            &ctx,
            &mut self.log,
            &mut self.state,
            self.status,
            TRIGGERS,
            &mut self.events,
        );
        work(&mut tx, &mut self.schedule, &mut self.shared)
    }

    fn write<R>(&mut self, write: impl FnOnce(&mut Transaction<'_>) -> R) -> R {
        self.run(|tx, _, _| write(tx))
    }

    fn replica(&self) -> &Replica {
        &self.log.replica
    }

    fn view(&self) -> crate::View<'_> {
        crate::View {
            replica: self.replica(),
            committed: self.log.committed,
            owner: &self.state,
            status: self.status,
        }
    }

    fn residency(&self) -> Residency {
        self.view().residency(&self.world.context(), &room())
    }

    fn is_passive(&self) -> bool {
        matches!(self.residency(), Residency::Passive(_))
    }

    fn call<C: Command>(&mut self, command: C) -> Result<C::Reply, Outcome> {
        let call = Call::new(command);
        let reply = self.write(|tx| Handler::of::<C>().execute(&call, tx))?;
        result_of::<C>(Some(reply), Outcome::Done)
    }

    fn try_send(&mut self, to: &StreamKey, message: Message) -> (Offset, Outcome) {
        let batch = Batch {
            stream: to,
            messages: vec![message],
            previous: None,
            condition: SendCondition::Always,
        };
        self.run(|tx, _, shared| send::append(tx, &mut shared.targets, None, batch))[0]
    }

    fn send(&mut self, message: Message) -> Position {
        let (offset, outcome) = self.try_send(&room(), message);
        assert_eq!(outcome, Outcome::Done);
        self.view().position(offset)
    }

    fn update_members(&mut self, add: &[&str], remove: &[&str]) {
        let update = UpdateMembers {
            add: add.iter().copied().map(user).collect(),
            remove: remove.iter().copied().map(user).collect(),
            ..empty_update(name())
        };
        self.call(update).unwrap();
        self.confirm_indexes();
    }

    fn confirm_indexes(&mut self) {
        self.write(|tx| {
            let pending: Vec<_> = room_index::pending(tx.replica(), tx.committed()).collect();
            room_index::clear_pending(tx, &pending);
        });
    }

    /// Compacts all changes to messages.
    fn compact(&mut self) {
        for _ in 0..7 {
            self.run(|tx, schedule, _| schedule.upkeep.visit(tx));
        }
    }

    /// Writes the room's events to the database.
    fn archive(&mut self) {
        let ctx = self.world.context();
        let waiting = feed::waiting_events(self.view(), Consumer::Archive, &room());
        let read = |(at, _): (Position, _)| {
            let event = feed::event(&ctx, self.view(), Consumer::Archive, &room(), at);
            (at.offset, event.unwrap())
        };
        let events: Vec<_> = waiting.into_iter().flatten().map(read).collect();
        if !events.is_empty() {
            let sequence = self.database.write(&events);
            let offsets = events.iter().map(|(offset, _)| *offset).collect();
            self.write(|tx| archive_sync::acknowledge(tx, &room(), offsets, sequence));
        }
    }

    /// Syncs the partition, and returns the rooms that were unloaded.
    fn sync(&mut self) -> Vec<RoomName> {
        let ticket = archive_sync::begin(self.view()).expect("the partition needs a sync");
        let fence = self.database.fence();
        self.write(|tx| archive_sync::finish(tx, ticket, &fence))
    }

    /// Starts passivating every room that allows it, regardless of its idle time.
    fn sweep(&mut self) {
        self.run(|tx, schedule, _| schedule.passivation.sweep(tx, 0, &|_, _| true, &mut 0));
    }

    fn advance_passivations(&mut self) {
        self.run(|tx, schedule, _| schedule.passivation.advance(tx, &|_, _| true));
    }

    /// Takes all steps of a passivation, and returns whether it has succeeded.
    fn try_passivate(&mut self) -> bool {
        self.archive();
        self.sweep();
        self.archive();
        self.advance_passivations();
        self.is_passive()
    }

    fn passivate(&mut self) {
        self.compact();
        assert!(self.try_passivate());
    }

    fn begin_load(&self) -> Load {
        activation::begin(&self.world.context(), self.view(), &room())
    }

    fn load(&self) -> (LoadTicket, ArchivedRoom) {
        match self.begin_load() {
            Load::Read(ticket) => (ticket, self.database.load()),
            other => panic!("{other:?}"),
        }
    }

    fn finish_load(&mut self, load: (LoadTicket, ArchivedRoom)) -> Result<(), Outcome> {
        let (ticket, archived) = load;
        self.write(|tx| activation::finish(tx, &name(), ticket, archived).map(drop))
    }

    fn activate(&mut self) {
        self.archive();
        self.finish_load(self.load()).unwrap();
        self.confirm_indexes();
        assert_eq!(self.residency(), Residency::Active);
    }

    fn summary(&self, user: &str) -> Option<Summary> {
        summarize(&name(), user).summary(self.view())
    }

    fn unread(&self, user: &str) -> Option<u64> {
        self.summary(user).map(|summary| summary.unread)
    }

    /// Returns whether a client that resumes after a position is recovered, and what it receives.
    fn resume(&self, after: Position) -> (bool, Vec<(Offset, Message)>) {
        let ctx = self.world.context();
        let from = Resume::After(after);
        let viewer = Viewer::default();
        let page = history::after(&ctx, self.view(), &room(), from, usize::MAX, viewer).unwrap();
        (page.recovered, page.messages)
    }

    /// Returns the ID and body of each of the room's messages in memory.
    fn texts(&self) -> Vec<String> {
        let entries = self.replica().streams().messages(&room());
        let messages = entries.map(|entry| entry.as_of(Offset::MAX));
        messages
            .map(|message| format!("{} {}", message.id(), message.body()))
            .collect()
    }

    /// Indexes a tombstone for everything that a user has sent so far, and returns its version.
    fn add_sender_tombstone(&mut self, sender: &str) -> Version {
        let tombstone = SenderTombstone {
            sender: user(sender),
            version: self.write(|tx| tx.next_version()),
            remaining_ms: 1_000_000,
        };
        self.world.sent.add(0, &tombstone);
        tombstone.version
    }
}
