mod changes;
mod feed;
mod last_messages;
mod members;
mod quotas;

use std::time::Duration;

use ringpost_base::config::{MinCopies, Shares};
use ringpost_base::id::{Generation, NodeId, ZoneName};
use ringpost_chat::{
    Bookmark, Count, Cursor, History, Key, Message, Offset, Resume, SavedStream, SendCondition,
    SenderTombstones, StreamLimits, Version, Versioned, WhenFull,
};
use ringpost_cluster::map::{PartitionMap, fixture};
use ringpost_cluster::ring::Seed;
use ringpost_cluster::ring::view::MemberState::{Alive, Down};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_messaging::auth::access::Rules;

use super::*;
use crate::context::PartitionConfig;
use crate::placement::{Owners, Placement};
use crate::{Command, Follow, IfBehind, LocalDisk};

const LIMITS: StreamLimits = StreamLimits {
    unread_max: 100,
    unread_bytes_max: 1 << 20,
    read_max: 100,
    read_bytes_max: 1 << 20,
    age_max_ms: 20_000,
    ids_max: 100,
    when_full: WhenFull::Reject,
};

/// Returns the view of `n1`.
fn view(members: &[(&str, MemberState)]) -> View {
    let members = members.iter().map(|(name, state)| Member {
        id: NodeId::new(name).unwrap(),
        generation: Generation(1),
        revision: 0,
        peer: Arc::from("127.0.0.1:1"),
        url: Arc::from("ws://127.0.0.1:2"),
        weight: 1,
        zone: None,
        replicas: 2,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        disk: None,
        state: *state,
    });
    View::new(
        NodeId::new("n1").unwrap(),
        Seed(7),
        Partitions(10),
        members.collect(),
    )
}

/// Returns the placement of a view whose members have all joined the map.
fn placement(view: &View) -> Placement {
    let map = Arc::new(fixture::elected(view));
    Placement::new(view, &fixture::map_state(&map, &view.me))
}

/// Everything that a [`Context`] refers to.
struct World {
    now: Duration,
    view: View,
    map: PartitionMap,
    is_cut_off: bool,
    placement: Placement,
    owners: Arc<Owners>,
    budget: Arc<Budget>,
    config: PartitionConfig,
    rules: Rules,
    sent: SenderTombstones,
}

impl World {
    fn new(members: &[&str]) -> Self {
        let members: Vec<_> = members.iter().map(|name| (*name, Alive)).collect();
        let view = view(&members);
        Self {
            now: Duration::from_secs(1000),
            map: fixture::initialized(&view),
            is_cut_off: false,
            placement: placement(&view),
            owners: Arc::new(Owners::new(view.partitions)),
            view,
            budget: Arc::new(Budget::new(1 << 20, 100)),
            config: PartitionConfig {
                feed: crate::FeedConfig::default(),
                min_copies: MinCopies::Fixed(1),
                inboxes: LIMITS,
                rooms: LIMITS,
                conversations: LIMITS,
                room_members_max: 100,
                repair_after_ms: Some(0),
                ids_ms: 40_000,
                absence_ms: 30 * 24 * 3_600_000,
                node_bytes_max: 1 << 20,
                message_bytes_max: 64 * 1024,
                open_bytes_max: 512 * 1024,
                shares: Shares {
                    node_percent: 100,
                    inbox_percent: 100,
                },
            },
            rules: Rules::default(),
            sent: SenderTombstones::default(),
        }
    }

    fn partitions(&self) -> PartitionSet<()> {
        let me = Process::from(&self.view.members[0]);
        let mut partitions = PartitionSet::new(me, 0, 1, &self.budget, self.view.partitions);
        partitions.update(&self.context(), true);
        partitions
    }

    fn context(&self) -> Context<'_> {
        Context {
            now: self.now,
            unix_us: 1000 * millis(self.now),
            sent: &self.sent,
            view: &self.view,
            map: &self.map,
            has_majority: !self.is_cut_off,
            is_cut_off: self.is_cut_off,
            placement: &self.placement,
            owners: &self.owners,
            config: &self.config,
            rules: &self.rules,
            disk: LocalDisk::Normal,
        }
    }
}

fn effects(partitions: &mut PartitionSet<()>) -> Vec<Effect<()>> {
    std::iter::from_fn(|| partitions.next_effect()).collect()
}

#[test]
fn zones_determine_the_replacement_for_an_unresponsive_node() {
    let mut world = World::new(&["n1", "n2", "n3", "n4"]);
    for (member, zone) in world.view.members.iter_mut().zip(["a", "b", "a", "b"]) {
        member.zone = ZoneName::new(zone).ok();
    }
    world.placement = placement(&world.view);
    let all = &world.placement.processes;
    let desired = members(&world.context(), all, &[]).desired_without(&[all[1]]);
    assert_eq!(desired, [all[0], all[3]]);
}

#[test]
fn messages_ids_and_low_watermarks_expire_on_time() {
    let mut world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let message = Message::new(&user, "m", "1", 0, false);
    let key = message.key(&inbox);
    partitions.append(
        &world.context(),
        &inbox,
        vec![message],
        None,
        SendCondition::Always,
        (),
    );
    let partition = world.context().partition(&inbox);
    // For each second: whether the message is still stored, and whether its id is still known.
    let mut seconds = Vec::new();
    let mut expired = 0;
    for _ in 0..150 {
        world.now += Duration::from_secs(1);
        partitions.tick(&world.context());
        let counts = effects(&mut partitions)
            .into_iter()
            .map(|effect| match effect {
                Effect::Expired(count) => count,
                _ => 0,
            });
        expired += counts.sum::<usize>();
        let replica = partitions.of(partition).replica().unwrap();
        seconds.push((
            replica.stream(&inbox).is_some(),
            replica.accepted(&key).is_some(),
        ));
    }
    let last = |is_there: fn(&(bool, bool)) -> bool| seconds.iter().rposition(is_there).unwrap();
    assert_eq!(expired, 1);
    assert!((19..23).contains(&last(|(message, _)| *message)));
    assert!((39..55).contains(&last(|(_, id)| *id)));
    assert!(partitions.of(partition).replica().unwrap().is_empty());
    assert_eq!(world.budget.usage().total(), 0);
}

#[test]
fn a_rejected_message_blocks_later_new_messages() {
    let world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let mut append = |ids: &[&str]| {
        let body = |id: &str| "1".repeat(if id == "large" { 2 << 20 } else { 1 });
        let new = |id: &&str| Message::new(&user, id, &body(id), 0, false);
        let messages = ids.iter().map(new).collect();
        partitions.append(
            &world.context(),
            &inbox,
            messages,
            None,
            SendCondition::Always,
            (),
        );
        let outcome_lists =
            effects(&mut partitions)
                .into_iter()
                .filter_map(|effect| match effect {
                    Effect::Settled { outcomes, .. } => Some(outcomes),
                    _ => None,
                });
        outcome_lists.flatten().collect::<Vec<_>>()
    };
    assert_eq!(append(&["old"]), [Outcome::Done]);
    assert_eq!(
        append(&["first", "large", "second", "old", "third"]),
        [
            Outcome::Done,
            Outcome::OverNodeShare,
            Outcome::OutOfOrder,
            Outcome::Repeated,
            Outcome::OutOfOrder,
        ]
    );
    assert_eq!(append(&["second", "third"]), [Outcome::Done; 2]);
}

#[test]
fn uses_the_highest_replica_count_among_live_nodes() {
    let mut view = view(&[("n1", Alive), ("n2", Alive), ("n3", Down)]);
    view.members[1].replicas = 3;
    view.members[2].replicas = 5;
    assert_eq!(placement(&view).replicas, 3);
}

#[test]
fn routes_to_the_first_ring_node_without_a_live_owner() {
    let all = view(&[("n1", Alive), ("n2", Alive), ("n3", Alive)]);
    let without_n3 = view(&[("n1", Alive), ("n2", Alive), ("n3", Down)]);
    let owners = Owners::new(all.partitions);
    let owner = |view: &View, partition| {
        let owner = Placement::new(view, &ringpost_cluster::map::MapState::default())
            .owner(view, &owners, partition);
        owner.unwrap().id.clone()
    };
    let first = |view: &View, partition| {
        let place = view.preference_indexes(partition).next().unwrap();
        view.members[place].id.clone()
    };
    let n3 = Process::from(&all.members[2]);
    for partition in all.partitions.all().take(20) {
        assert_eq!(owner(&all, partition), first(&all, partition));
        owners.set(partition, Some(n3), true);
        assert_eq!(owner(&all, partition).as_str(), "n3");
        assert!(owners.is_ready(partition));
        assert_eq!(owner(&without_n3, partition), first(&without_n3, partition));
    }
}

#[test]
fn sender_tombstone_removes_only_earlier_messages_despite_clock_skew() {
    let world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    let ctx = world.context();
    let sender = UserId::new("ann").unwrap();
    let inbox = StreamKey::Inbox(UserId::new("bob").unwrap());
    let message = |id| vec![Message::new(&sender, id, "1", 0, false)];
    partitions.append(
        &ctx,
        &inbox,
        message("earlier"),
        None,
        SendCondition::Always,
        (),
    );
    let tombstone = SenderTombstone {
        sender: sender.clone(),
        version: Version::at_ms(ctx.unix_ms() + 60_000),
        remaining_ms: 1000,
    };
    assert!(world.sent.add(0, &tombstone));
    partitions.append(
        &ctx,
        &inbox,
        message("later"),
        None,
        SendCondition::Always,
        (),
    );
    partitions.remove_sent(&ctx);
    let replica = partitions.of(ctx.partition(&inbox)).replica().unwrap();
    let ids: Vec<&str> = replica
        .messages(&inbox)
        .map(|entry| entry.message.id())
        .collect();
    assert_eq!(ids, ["later"]);
}

/// Returns whether the first part of a backup may lack something.
fn save(partitions: &mut PartitionSet<()>, world: &World) -> Result<bool, Outcome> {
    let cursor = Cursor {
        backup: 1,
        partition: PartitionId(0),
        place: Bookmark::Start,
    };
    let part = partitions.save(&world.context(), &cursor);
    part.map(|part| part.may_lack)
}

#[test]
fn backups_are_complete_and_require_a_quorum() {
    let mut world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    assert_eq!(save(&mut partitions, &world), Ok(false));
    world.is_cut_off = true;
    assert_eq!(save(&mut partitions, &world), Err(Outcome::Unreachable));
}

#[test]
fn a_restored_sender_tombstone_is_propagated_once() {
    let world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    let ctx = world.context();
    let inbox = StreamKey::Inbox(UserId::new("ann").unwrap());
    let partition = ctx.partition(&inbox);
    let tombstone = SavedStream::from_entry(inbox, Key::Sent, Versioned::removed(Version(5)));
    for expected in [1, 0] {
        partitions.restore(&ctx, partition, vec![tombstone.clone()], |_| ());
        let effects = effects(&mut partitions).into_iter();
        let passed = effects.filter(|effect| matches!(effect, Effect::SenderTombstones(_)));
        assert_eq!(
            (passed.count(), world.sent.newest()),
            (expected, Version(5))
        );
    }
}

/// Returns the partitions of a node whose disk writes nothing by itself.
fn with_journal(world: &World) -> (PartitionSet<()>, Arc<Journal>) {
    let me = Process::from(&world.view.members[0]);
    let mut partitions = PartitionSet::new(me, 0, 1, &world.budget, world.view.partitions);
    let journal = Arc::new(Journal::new(false));
    partitions.attach_journal(&journal, &mut BTreeMap::new());
    (partitions, journal)
}

#[test]
fn an_owner_with_a_slow_disk_throttles_only_the_flooding_sender() {
    let mut world = World::new(&["n1"]);
    world.budget = Arc::default();
    let (mut partitions, journal) = with_journal(&world);
    partitions.update(&world.context(), true);
    let mut send = |from: &str, number: usize| {
        let from = UserId::new(from).unwrap();
        let inbox = StreamKey::Inbox(UserId::new(&format!("user{number}")).unwrap());
        let message = Message::new(&from, "m", &"1".repeat(100_000), 0, false);
        partitions.append(
            &world.context(),
            &inbox,
            vec![message],
            None,
            SendCondition::Always,
            (),
        );
        let replica = partitions.of(world.context().partition(&inbox)).replica();
        replica.unwrap().stream(&inbox).is_some()
    };
    let accepted = (0..200).take_while(|number| send("loud", *number)).count();
    assert!((60..90).contains(&accepted), "{accepted}");
    assert!(send("quiet", 200) && !send("loud", 201));
    journal.take(usize::MAX, 0);
    assert!(send("loud", 201));
}

#[test]
fn a_follower_with_a_slow_disk_delays_acks_and_then_ignores_appends() {
    let mut world = World::new(&["n1", "n2"]);
    world.budget = Arc::default();
    let (mut partitions, journal) = with_journal(&world);
    let ctx = world.context();
    let owner = Process::from(&world.view.members[1]);
    let is_theirs =
        |partition: &PartitionId| world.view.preference_indexes(*partition).next() == Some(1);
    let partition = world.view.partitions.all().find(is_theirs).unwrap();
    let command = Command {
        map: world.map.stamp.map.name,
        epoch: world.map.entries.of(partition).epoch,
        attempt: 1,
    };
    let mut history = History::default();
    history.open(command.epoch, false);
    let follow = ReplicaMessage::Follow(Box::new(Follow {
        command,
        history,
        start: 0,
        earlier: Vec::new(),
        expired: 0,
        if_behind: IfBehind::Backfill,
    }));
    partitions.receive(&ctx, owner, partition, vec![follow]);
    let user = UserId::new("alice").unwrap();
    let message = Message::new(&user, "m", &"1".repeat(1 << 20), 0, false);
    let stream = StreamKey::from(&user);
    let operation = Operation::Append {
        reactions: ringpost_chat::Reactions::default(),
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
            attempt: command.attempt,
            before,
            committed: 0,
            operations: vec![operation.clone()],
        };
        partitions.receive(&ctx, owner, partition, vec![append]);
    }
    let acked = |partitions: &mut PartitionSet<()>| -> Vec<Offset> {
        let offsets = effects(partitions)
            .into_iter()
            .filter_map(|effect| match effect {
                Effect::Send(_, _, ReplicaMessage::Acked { offset, .. }) => Some(offset),
                _ => None,
            });
        offsets.collect()
    };
    assert_eq!(acked(&mut partitions), (0..24).collect::<Vec<_>>());
    assert_eq!(partitions.of(partition).replica().unwrap().end(), 48);
    journal.set_written(journal.take(usize::MAX, 0).count);
    partitions.changes_written(&ctx);
    assert_eq!(acked(&mut partitions), (24..=48).collect::<Vec<_>>());
}

#[test]
fn a_node_without_a_quorum_rejects_readers_and_messages() {
    let mut world = World::new(&["n1"]);
    let mut partitions = world.partitions();
    let user = UserId::new("alice").unwrap();
    let inbox = StreamKey::from(&user);
    let from = Resume::After(Position::START);
    for (is_cut_off, expected) in [(true, Outcome::Unreachable), (false, Outcome::Done)] {
        world.is_cut_off = is_cut_off;
        let ctx = world.context();
        let resumed = partitions.subscribe(&ctx, &inbox, from, false);
        assert_eq!(resumed.err().unwrap_or(Outcome::Done), expected);
        let messages = vec![Message::new(&user, "m", "1", 0, false)];
        partitions.append(&ctx, &inbox, messages, None, SendCondition::Always, ());
        let is_settled = |effect: &Effect<()>| matches!(effect, Effect::Settled { outcomes, .. } if *outcomes == [expected]);
        assert!(effects(&mut partitions).iter().any(is_settled));
    }
}
