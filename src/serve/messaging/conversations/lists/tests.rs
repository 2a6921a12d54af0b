//! Runs the workflow against a model of the owners and the archive.

use std::cell::Cell;
use std::collections::BTreeMap;
use std::sync::{Arc, mpsc};

use ringpost_chat::features::summary::Summary;
use ringpost_chat::{Data, Permissions, Position, Prefs, Version};
use ringpost_common::error::Outcome;
use ringpost_common::id::SessionId;
use ringpost_common::rpc::{Call, Payload};
use ringpost_protocol::client::conversation::{Recency, TAG_MODULUS};
use ringpost_protocol::link::commands::CommandResult;

use super::*;
use crate::auth::access::{Access, Rules};
use crate::subsystem::Caller;
use crate::subsystem::testing::TestNode;

/// When the user was added to each room.
const ADDED_MS: u64 = 5;

fn found(ts_ms: u64, last_bytes: u32) -> Summary {
    Summary {
        permissions: Permissions::ReadWrite,
        unread: 1,
        mentions: 0,
        data: Data::default(),
        prefs: Prefs::default(),
        data_bytes: 0,
        data_digest: 1,
        read: Position::START,
        top: Position::START,
        since: Version::at_ms(ADDED_MS),
        recency: (ts_ms > 0).then(|| Recency {
            ts_ms,
            ..Recency::default()
        }),
        last_bytes,
        last: None,
    }
}

fn name(room: &str) -> RoomName {
    RoomName::new(room).unwrap()
}

fn names(page: &Conversations) -> String {
    let names: Vec<_> = page.rooms.iter().map(|it| it.room.as_str()).collect();
    names.join(" ")
}

/// One user's rooms. Those whose names contain `passive` are passive, and the session does not
/// listen to those with `unheard`.
struct Model {
    node: TestNode,
    user: UserId,
    orders: RecentOrders,
    rooms: BTreeMap<RoomName, Result<Summary, Outcome>>,
    /// The archive returns at most this many rooms with their content.
    rows_max: usize,
    is_partial: bool,
    /// The number of summaries and names that the owners have returned.
    work: Cell<usize>,
}

impl Model {
    /// Creates rooms with the given times of their last messages.
    fn new<'a>(rooms: impl IntoIterator<Item = (&'a str, u64)>) -> Self {
        let room = |(room, ts_ms)| (name(room), Ok(found(ts_ms, 9)));
        Self {
            node: TestNode::among(&["n1"]).with_archive(),
            user: UserId::new("ann").unwrap(),
            orders: RecentOrders::default(),
            rooms: rooms.into_iter().map(room).collect(),
            rows_max: usize::MAX,
            is_partial: false,
            work: Cell::new(0),
        }
    }

    fn numbered(prefix: &str, count: u64) -> Self {
        let names: Vec<_> = (0..count).map(|n| format!("{prefix}{n}")).collect();
        Self::new(names.iter().map(String::as_str).zip(10..))
    }

    fn set(&mut self, room: &str, summary: Result<Summary, Outcome>) {
        self.rooms.insert(name(room), summary);
    }

    fn user_rooms(&self, list: &ListUserRooms) -> UserRooms {
        let (rooms, after, limit) = match &list.selection {
            ListSelection::Named(rooms) => (rooms.clone(), None, rooms.len()),
            ListSelection::Page { after, limit } => {
                let after = after.clone().map(RoomCursor::from);
                (self.rooms.keys().cloned().collect(), after, *limit as usize)
            }
        };
        let limit = limit.min(if list.is_brief { limit } else { self.rows_max });
        let mut reply = UserRooms {
            is_partial: self.is_partial,
            ..UserRooms::default()
        };
        let mut passive = Vec::new();
        for room in rooms {
            match self.rooms.get(&room) {
                Some(Ok(summary)) if room.as_str().contains("passive") => {
                    reply.passive_unread += summary.alerting();
                    passive.push((order::cursor(summary, room, true), summary.clone()));
                }
                Some(_) => reply.active.push(room),
                None => {}
            }
        }
        passive.retain(|(cursor, _)| Some(cursor) > after.as_ref());
        passive.sort_by(|a, b| a.0.cmp(&b.0));
        if passive.len() > limit {
            passive.truncate(limit);
            reply.end = passive.last().map(|(cursor, _)| cursor.clone().into());
        }
        let named = |(cursor, summary): (RoomCursor, _)| (cursor.room().clone(), summary);
        reply.passive = passive.into_iter().map(named).collect();
        reply
    }

    fn execute(&self, call: &Call) -> CommandResult {
        if let Ok(list) = call.decode::<ListUserRooms>() {
            let reply = self.user_rooms(&list);
            self.work
                .update(|work| work + reply.active.len() + reply.passive.len());
            return Ok(Payload::new(reply));
        }
        let Summarize { room, .. } = call.decode().unwrap();
        assert!(!room.as_str().contains("passive"), "{room} was activated");
        self.work.update(|work| work + 1);
        let summary = self.rooms.get(&room).ok_or(Outcome::NoMember)?;
        summary.clone().map(Payload::new)
    }

    fn list(&self, selection: impl Into<RoomSelection>) -> Conversations {
        let user = self.user.clone();
        let requester = Requester {
            session: Some(SessionId(1)),
            ..Requester::new(user.clone(), None)
        };
        let (sender, result) = mpsc::channel();
        let mut workflow = list_for_listener(
            user,
            selection.into(),
            Some(requester),
            &self.orders,
            Box::new(|room| !room.as_str().contains("unheard")),
            Caller::new(move |page| sender.send(page).unwrap()),
        );
        while let Some(round) = workflow.advance(&self.node.ctx()) {
            let results = round.commands.calls.iter().map(|call| self.execute(call));
            workflow = round.then.with(results.collect());
        }
        result.try_recv().unwrap().unwrap()
    }

    fn page(&self, after: Option<&Conversations>, limit: u32) -> Conversations {
        let after = after.map(|page| page.next.clone().unwrap());
        self.list(RoomsQuery { after, limit })
    }

    fn all_pages(&mut self, limit: u32, pause: Duration) -> Vec<Conversations> {
        let mut pages = vec![self.page(None, limit)];
        while let Some(last) = pages.last().filter(|page| page.next.is_some()) {
            self.node.now += pause;
            pages.push(self.page(Some(last), limit));
        }
        pages
    }

    /// Returns the room names on each page. Asserts that these do not depend on a kept order, and
    /// that every page counts `unread` messages and reports the room `down` as unavailable.
    fn pages(&mut self, limit: u32, unread: u64) -> Vec<String> {
        self.set("down", Err(Outcome::Unknown));
        let pages = self.all_pages(limit, Duration::ZERO);
        assert_eq!(pages, self.all_pages(limit, recent::LIFETIME));
        for page in &pages {
            assert_eq!(page.unread, unread);
            assert_eq!(page.unavailable, [name("down")]);
            for room in &page.rooms {
                let is_passive = room.room.as_str().contains("passive");
                assert_eq!(room.start, is_passive.then_some(room.top));
            }
        }
        pages.iter().map(names).collect()
    }

    fn tags(&mut self) -> BTreeMap<RoomName, u64> {
        let pages = self.all_pages(1000, Duration::ZERO).into_iter();
        let rooms = pages.flat_map(|page| page.rooms);
        rooms.map(|it| (it.room, it.tag.unwrap())).collect()
    }

    fn compare(&self, known: &BTreeMap<RoomName, u64>, buckets: usize) -> Conversations {
        let mut sums = vec![0; buckets];
        for tag in known.values() {
            let sum = &mut sums[usize::try_from(*tag).unwrap() % buckets];
            *sum = (*sum + tag) % TAG_MODULUS;
        }
        self.list(RoomSelection::Changed { sums, limit: 2 })
    }

    /// Returns the rooms that a client with the `known` tags would request by name.
    fn changed(&self, known: &BTreeMap<RoomName, u64>, buckets: usize) -> Vec<String> {
        let difference = self.compare(known, buckets).difference.unwrap();
        let differs = |tag: u64| {
            let bucket = usize::try_from(tag).unwrap() % buckets;
            difference.buckets.contains(&bucket)
        };
        let before = known.iter().filter(|(_, tag)| differs(**tag));
        let before: BTreeSet<_> = before.map(|(room, tag)| (room.clone(), *tag)).collect();
        let after = difference.tags.iter().cloned().collect();
        let changed = before.symmetric_difference(&after);
        let changed: BTreeSet<_> = changed.map(|(room, _)| room.as_str().to_owned()).collect();
        changed.into_iter().collect()
    }
}

#[test]
fn pages_interleave_active_and_passive_rooms() {
    let rooms = ["a", "passive-b", "passive-c", "passive-d", "e", "passive-f"];
    let mut model = Model::new(rooms.into_iter().zip((10..20).rev()));
    let expected = ["a passive-b", "passive-c passive-d", "e passive-f"];
    assert_eq!(model.pages(2, 6), expected);
    // The first page ends where the archive's result does, or `e` would overtake `passive-c`.
    model.rows_max = 1;
    let expected = ["a passive-b", "passive-c passive-d e passive-f"];
    assert_eq!(model.pages(50, 6), expected);
}

#[test]
fn rooms_sort_by_last_visible_message_or_membership_start() {
    let rooms = [
        ("empty", 0),
        ("hidden", 9),
        ("hidden-passive", 9),
        ("passive-new", 8),
        ("new", 7),
        ("passive-old", 1),
    ];
    let mut model = Model::new(rooms);
    model.set("left", Err(Outcome::NoMember));
    let rules = "[[room]]\nname = \"hidden*\"\njoin = \"nobody\"";
    model.node.ctx().access.store(Arc::new(Access {
        rules: Rules::parse(rules).unwrap(),
        is_open: false,
        ..Access::default()
    }));
    let expected = [
        "passive-new new",
        "empty hidden",
        "hidden-passive passive-old",
    ];
    assert_eq!(model.pages(2, 6), expected);
}

#[test]
fn a_page_ends_at_the_byte_limit() {
    let mut model = Model::new([]);
    for (room, ts_ms) in [("a", 13), ("b", 12), ("c", 11)] {
        model.set(room, Ok(found(ts_ms, 300_000)));
    }
    assert_eq!(model.pages(50, 3), ["a b", "c"]);
    let page = model.list(RoomSelection::Named(["a", "b", "c"].map(name).into()));
    assert_eq!((&*names(&page), page.unread, page.next), ("a b", 2, None));
    assert_eq!(page.unavailable, [name("c")]);
}

#[test]
fn named_rooms_that_the_archive_cut_off_are_reported_as_unavailable() {
    let mut model = Model::new([("passive-a", 9), ("passive-b", 8)]);
    model.rows_max = 1;
    let page = model.list(RoomSelection::Named(model.rooms.keys().cloned().collect()));
    assert_eq!((page.rooms.len(), page.next, page.unread), (1, None, 1));
    assert_eq!(page.unavailable, [name("passive-b")]);
}

#[test]
fn without_the_archive_a_list_is_partial_and_replaces_a_comparison() {
    let mut model = Model::new([("a", 9)]);
    let known = model.tags();
    model.is_partial = true;
    for page in [model.page(None, 50), model.compare(&known, 1)] {
        assert_eq!((&*names(&page), page.is_partial), ("a", true));
        assert_eq!(page.difference, None);
    }
}

#[test]
fn a_whole_list_takes_work_in_proportion_to_its_rooms() {
    for prefix in ["active", "passive"] {
        for count in [200, 2000] {
            let mut model = Model::numbered(prefix, count);
            let pages = model.all_pages(50, Duration::ZERO);
            let listed: usize = pages.iter().map(|page| page.rooms.len()).sum();
            assert_eq!(listed as u64, count);
            assert!(model.work.get() <= 4 * listed, "{:?}", model.work);
        }
    }
}

#[test]
fn one_users_abandoned_lists_leave_space_for_anothers_order() {
    let mut model = Model::numbered("active", 4000);
    for limit in 1..=u32::try_from(recent::ROOMS_MAX / 4000).unwrap() {
        model.page(None, limit);
    }
    model.user = UserId::new("bob").unwrap();
    let first = model.page(None, 10);
    model.work.set(0);
    model.page(Some(&first), 10);
    assert_eq!(model.work.get(), 20);
}

#[test]
fn a_kept_order_serves_current_content() {
    let rooms = ["a", "moves", "left", "read", "passive-read", "passive-left"];
    let mut model = Model::new(rooms.into_iter().zip((10..20).rev()));
    let first = model.page(None, 1);
    model.set("moves", Ok(found(99, 9)));
    let second = model.page(Some(&first), 4);
    assert_eq!(names(&second), "left read passive-read");

    model.set("moves", Ok(found(18, 9)));
    let first = model.page(None, 2);
    model
        .rooms
        .retain(|room, _| !room.as_str().contains("left"));
    for (room, summary) in &mut model.rooms {
        summary.as_mut().unwrap().unread = u64::from(!room.as_str().contains("read"));
    }
    let second = model.page(Some(&first), 50);
    assert_eq!(names(&second), "read passive-read");
    assert!(second.rooms.iter().all(|room| room.unread == 0));
    assert_eq!((second.unread, second.next), (2, None));
}

#[test]
fn a_comparison_finds_every_kind_of_change() {
    type Change = fn(&mut Summary);
    let changes: [Change; 9] = [
        |it| it.permissions = Permissions::Read,
        |it| it.prefs.alerts = ringpost_chat::Alerts::None,
        |it| it.data_digest += 1,
        |it| it.unread += 1,
        |it| it.mentions += 1,
        |it| it.read.offset += 1,
        |it| it.top.offset += 1,
        |it| it.since.0 += 1,
        |it| it.last_bytes += 1,
    ];
    for prefix in ["active", "passive"] {
        let mut model = Model::numbered(prefix, 300);
        let known = model.tags();
        assert_eq!(model.changed(&known, 20), [""; 0]);
        for (number, change) in changes.into_iter().enumerate() {
            let room = model.rooms.get_mut(&name(&format!("{prefix}{number}")));
            change(room.unwrap().as_mut().unwrap());
        }
        model.rooms.remove(&name(&format!("{prefix}9")));
        model.set("new", Ok(found(1, 9)));
        let mut expected: Vec<_> = (0..10).map(|n| format!("{prefix}{n}")).collect();
        expected.push("new".to_owned());
        expected.sort();
        assert_eq!(model.changed(&known, 20), expected);
    }
}

#[test]
fn a_comparison_of_many_rooms_returns_only_a_few_tags() {
    let count = u64::from(SURVEYED_ROOMS) + 100;
    let mut model = Model::numbered("passive", count);
    let known = model.tags();
    model.set("passive0", Ok(found(10, 10)));
    assert_eq!(model.changed(&known, 256), ["passive0"]);
    let reply = model.compare(&known, 256);
    assert_eq!(reply.unread, count);
    assert!(reply.size() < 2000, "{}", reply.size());
}

#[test]
fn a_comparison_vouches_for_no_room_that_the_session_does_not_hear() {
    let mut model = Model::new([("a", 9), ("b", 9), ("unheard", 8)]);
    let known = model.tags();
    model.set("b", Err(Outcome::Unknown));
    assert_eq!(model.changed(&known, 4), ["b", "unheard"]);
    assert_eq!(
        model.compare(&known, 4).unavailable,
        ["b", "unheard"].map(name)
    );
}
