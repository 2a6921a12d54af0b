//! Tests that quotas stop one user from exhausting resources that others need.

use super::*;
use crate::ChangeKind::{Append, Delete, Edit};
use crate::features::feed;
use crate::{ChangeKind, FeedFilter, Lookup, MessageChange, MessageName, MessageState, Meta};

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn room(name: &str) -> StreamKey {
    StreamKey::Room(RoomName::new(name).unwrap())
}

fn text(bytes: usize) -> String {
    format!("{:?}", "x".repeat(bytes))
}

/// Returns a message of eve that takes appends.
fn open(id: &str, body: &str) -> Message {
    let meta = Meta {
        state: Some(MessageState::Open),
        ..Meta::default()
    };
    Message::joined("eve", id, meta, body, 0, false)
}

/// Returns a change of a message of eve.
fn change(kind: ChangeKind, target: &str, body: &str) -> Message {
    let meta = Meta {
        change: Some(MessageChange::new(kind, target)),
        ..Meta::default()
    };
    Message::joined("eve", &format!("{kind:?} {target}"), meta, body, 0, false)
}

/// A node that is alone. Its streams keep 100 messages and 256 KiB, of which one user has half.
struct Node {
    world: World,
    store: TestStore,
}

impl Node {
    fn new(budget: Budget) -> Self {
        let mut world = World::new(&["n1"]);
        world.budget = Arc::new(budget);
        let limits = StreamLimits {
            read_bytes_max: 256 * 1024,
            age_max_ms: 10_000_000,
            ids_max: 100_000,
            ..LIMITS
        };
        let config = &mut world.config;
        (config.inboxes, config.rooms, config.conversations) = (limits, limits, limits);
        config.quotas.inbox_percent = 50;
        let store = world.store();
        Self { world, store }
    }

    /// Makes `chat` a conversation of bob, who reads nothing, and returns it.
    fn conversation(&mut self) -> StreamKey {
        let update = UpdateMembers {
            add: vec![user("bob")],
            ..empty_update(RoomName::new("chat").unwrap())
        };
        let ctx = self.world.context();

        self.store.call(&ctx, update).unwrap();
        room("chat")
    }

    fn replica(&self, key: &StreamKey) -> &Replica {
        let partition = self.world.context().partition(key);
        self.store.partitions().of(partition).replica().unwrap()
    }

    /// Sends a message, which the readers of its stream get at once.
    fn send(&mut self, to: &StreamKey, message: Message) -> Outcome {
        let ctx = self.world.context();
        let outcomes = self.store.append(&ctx, to, vec![message]);
        let end = self.replica(to).history().position(self.replica(to).end());
        if to.is_room() {
            self.store.mark_delivered(&ctx, to, end.offset);
        } else {
            self.store.ack(&ctx, to, end);
        }
        outcomes[0]
    }

    fn enable_archive(&mut self) {
        self.world.config.feed.filter = FeedFilter::new(&[], true);
        self.world.config.feed.bytes_max = 1 << 30;
        self.store.sync_all(&self.world.context());
    }

    fn accept(&mut self, to: &StreamKey, message: Message) {
        assert_eq!(self.send(to, message), Outcome::Done);
    }

    /// Sends a change of a message that only the archive has.
    fn amend(&mut self, to: &StreamKey, change: Message) -> Outcome {
        assert_eq!(self.send(to, change.clone()), Outcome::Busy);
        let message = Message::new(&user("eve"), change.change().unwrap().target, "1", 0, false);
        let target = MessageRecord::new(message, Position::START, Version(1));
        self.store.complete_lookup(change.key(to), Ok(target));
        let outcome = self.send(to, change);
        let lane = self.replica(to).feed().lane(Consumer::Archive, to);
        let written = lane.into_iter().flat_map(|lane| lane.keys().copied());
        let ctx = self.world.context();
        let written = written.collect();
        self.store.write_to(&ctx, to, |tx| {
            feed::settle(tx, Consumer::Archive, to, written);
        });
        outcome
    }

    fn advance(&mut self, seconds: u64) {
        for _ in 0..seconds {
            self.world.now += Duration::from_secs(1);
            self.store.tick(&self.world.context());
        }
    }
}

#[test]
fn a_flood_does_not_evict_another_users_history() {
    let floods: [fn(&str) -> Vec<Message>; 5] = [
        |id| vec![open(id, &text(60_000))],
        |id| vec![open(id, &text(0))],
        |id| vec![open(id, &text(60_000)), change(Delete, id, "null")],
        |id| vec![open(id, &text(0)), change(Edit, id, &text(60_000))],
        |id| vec![open(id, &text(0)), change(Append, id, &text(60_000))],
    ];
    for (number, flood) in floods.into_iter().enumerate() {
        let mut node = Node::new(Budget::default());
        let inbox = StreamKey::from(&user("bob"));
        for stream in [node.conversation(), room("lobby"), inbox] {
            for id in 0..50 {
                let message = Message::new(&user("ann"), &id.to_string(), "1", 0, false);
                node.accept(&stream, message);
            }
            for id in 0..150 {
                for message in flood(&id.to_string()) {
                    node.accept(&stream, message);
                }
                node.advance(u64::from(id % 10 == 9) * 3);
            }
            let all = || node.replica(&stream).streams().messages(&stream);
            let from_ann = all().filter(|entry| entry.message.from() == "ann").count();
            assert_eq!(from_ann, 50, "flood {number} in {stream:?}");
            let bytes: usize = all().map(|entry| entry.message.size()).sum();
            assert!(all().count() <= 102 && bytes <= 261 * 1024, "{number}");
        }
    }
}

#[test]
fn a_flood_of_deletes_keeps_the_tally_bounded() {
    let mut node = Node::new(Budget::default());
    let chat = node.conversation();
    node.accept(&chat, Message::new(&user("ann"), "old", "1", 0, false));
    for number in 0..5000 {
        let id = number.to_string();
        node.accept(&chat, open(&id, &text(0)));
        if number % 2 == 0 {
            node.accept(&chat, change(Delete, &id, "null"));
        }
    }
    assert!(
        node.replica(&chat)
            .rows()
            .tally(&chat)
            .unwrap()
            .uncounted
            .len()
            < 2200
    );
    let ctx = node.world.context();
    node.store.remove(&ctx, &chat, Key::Messages);
    let tally = node.replica(&chat).rows().tally(&chat).unwrap();
    assert_eq!(
        tally.uncounted,
        [crate::Run {
            first: 1,
            last: tally.number
        }]
    );
}

#[test]
fn changes_to_archived_messages_count_toward_the_quota_until_removed() {
    // An edited message is history, so its sender waits for an eviction.
    for (kind, body, expected) in [
        (Delete, "null".to_owned(), Outcome::OverNodeQuota),
        (Edit, text(5000), Outcome::Busy),
    ] {
        let mut node = Node::new(Budget::new(1_000_000, 10));
        node.enable_archive();
        let lobby = room("lobby");
        let changes = (0..2000).map(|id| change(kind, &id.to_string(), &body));
        let mut outcomes = changes.map(|change| node.amend(&lobby, change));
        let rejection = outcomes.find(|outcome| *outcome != Outcome::Done);
        assert_eq!(rejection, Some(expected), "{kind:?}");
        let used = node.world.budget.usage().total();
        assert!((90_000..300_000).contains(&used), "{used}");

        let mut from_backend = change(Delete, "other", "null");
        from_backend.set_from_backend();
        assert_eq!(node.amend(&lobby, from_backend), Outcome::Done);

        let tombstone = SenderTombstone {
            sender: user("eve"),
            version: Version(u64::MAX / 2),
            remaining_ms: 1_000_000,
        };
        node.world.sent.add(0, &tombstone);
        let ctx = node.world.context();
        node.store.remove_sent(&ctx, &ctx.sent.all(0));
        // The ids go with the dedupe window.
        node.advance(60);
        let (eve, _) = open("m", "1").charge();
        assert_eq!(node.world.budget.usage_of(eve).total(), 0);
        assert!(node.world.budget.usage().pinned < 1000);
    }
}

#[test]
fn deleting_backend_messages_counts_toward_the_users_quota() {
    let mut node = Node::new(Budget::new(1_000_000, 10));
    let lobby = room("lobby");
    let mut outcomes = (0..2000).map(|number| {
        let id = number.to_string();
        let body = text(0);
        let mut message = open(&id, &body);
        message.set_from_backend();
        node.accept(&lobby, message);
        node.send(&lobby, change(Delete, &id, "null"))
    });
    let rejection = outcomes.find(|outcome| *outcome != Outcome::Done);
    assert_eq!(rejection, Some(Outcome::OverNodeQuota));
}

#[test]
fn a_stream_unloads_the_message_that_changed_longest_ago() {
    let mut node = Node::new(Budget::default());
    node.enable_archive();
    let lobby = room("lobby");
    for id in 0..257 {
        let outcome = node.amend(&lobby, change(Edit, &id.to_string(), "2"));
        assert_eq!(outcome, Outcome::Done);
        if id == 100 {
            node.accept(&lobby, change(Delete, "0", "null"));
        }
    }
    let loaded = node.replica(&lobby).streams().loaded(&lobby);
    let ids: Vec<_> = loaded.iter().map(|entry| entry.message.id()).collect();
    assert_eq!((ids.len(), &ids[..2]), (256, &["0", "2"][..]));
}

#[test]
fn anonymous_clients_from_one_address_share_a_lookup_limit() {
    const SENDER_LOOKUPS_MAX: usize = 64;
    let mut node = Node::new(Budget::default());
    let mut targets = ArchivedTargets::default();
    // Returns the number of lookups that were started.
    let mut look_up = |address: u64, number: u8| {
        let user = UserId::anonymous(address, number.into());
        let inbox = StreamKey::from(&user);
        let lookup = Lookup {
            stream: inbox.clone(),
            target: MessageName::new(user.as_str(), "m"),
            user: Some(user),
            change: MessageKey([number; 16]),
        };
        let ctx = node.world.context();
        node.store
            .write_to(&ctx, &inbox, |tx| targets.look_up(tx, lookup, true));
        node.store.events().len()
    };
    let started: usize = (1..=u8::MAX).map(|number| look_up(1, number)).sum();
    assert_eq!(started, SENDER_LOOKUPS_MAX);
    assert_eq!(look_up(2, 0), 1);
}
