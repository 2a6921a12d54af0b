use ringpost_protocol::client::presence::{LIST_BYTES_MAX, ProfileFields};
use ringpost_protocol::link::ClientReport;

use super::*;

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn peer(name: &str) -> PeerId {
    PeerId {
        node: node(name),
        generation: Generation(1),
    }
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

const NOW: Duration = Duration::from_secs(100);

fn report(rosters: &mut Rosters, by: &str, users: &[(&str, PresenceState)]) -> Vec<(String, bool)> {
    report_at(NOW, rosters, by, false, users)
}

fn report_at(
    now: Duration,
    rosters: &mut Rosters,
    by: &str,
    whole: bool,
    users: &[(&str, PresenceState)],
) -> Vec<(String, bool)> {
    // Each user has one session on a node.
    let users = users.iter().map(|(name, standing)| MemberReport {
        user: user(name),
        standing: *standing,
        ..client(1, *standing, None)
    });
    let extent = if whole {
        Extent::Whole
    } else {
        Extent::Changes
    };
    names(rosters.update(
        now,
        (&lobby(), false),
        &peer(by),
        (extent, &users.collect::<Vec<_>>()),
    ))
}

fn names(changes: Vec<Change>) -> Vec<(String, bool)> {
    let users = changes.into_iter().filter_map(|change| match change.who {
        Who::User(user) => Some((user.as_str().to_owned(), change.joined)),
        Who::Client(_) => None,
    });
    users.collect()
}

fn there(rosters: &Rosters) -> Vec<String> {
    let page = rosters.page(&lobby(), None, 100);
    assert_eq!(page.count, page.users.len() as u64);
    page.users.iter().map(|u| u.as_str().to_owned()).collect()
}

fn joined(name: &str) -> (String, bool) {
    (name.to_owned(), true)
}

fn left(name: &str) -> (String, bool) {
    (name.to_owned(), false)
}

#[test]
fn a_user_reported_by_several_nodes_joins_once() {
    let mut rosters = Rosters::default();
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Came)]),
        [joined("a")]
    );
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Came)]),
        []
    );
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Left)]),
        []
    );
    assert_eq!(there(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Left)]),
        [left("a")]
    );
    assert!(there(&rosters).is_empty() && rosters.all().next().is_none());
}

#[test]
fn users_who_were_in_the_room_before_are_not_announced() {
    let mut rosters = Rosters::default();
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::There)]),
        []
    );
    assert_eq!(there(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Left)]),
        [left("a")]
    );
}

#[test]
fn a_user_who_returns_in_time_has_not_left() {
    let mut rosters = Rosters::default();
    report(&mut rosters, "n1", &[("a", PresenceState::Came)]);
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Gone)]),
        []
    );
    assert!(there(&rosters).is_empty(), "the user is gone");
    let soon = NOW + LEAVE_AFTER / 2;
    assert!(rosters.expire(soon).is_empty());
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Came)]),
        []
    );
    assert!(rosters.expire(NOW + LEAVE_AFTER).is_empty());
    assert_eq!(there(&rosters), ["a"]);
    // The user leaves again, which restarts the time.
    report_at(
        soon,
        &mut rosters,
        "n2",
        false,
        &[("a", PresenceState::Gone)],
    );
    assert!(rosters.expire(NOW + LEAVE_AFTER).is_empty());
    assert_eq!(names(rosters.expire(soon + LEAVE_AFTER)), [left("a")]);
    assert!(rosters.all().next().is_none());
}

#[test]
fn users_missing_in_a_full_report_are_gone() {
    let mut rosters = Rosters::default();
    report(
        &mut rosters,
        "n1",
        &[("a", PresenceState::Came), ("b", PresenceState::Came)],
    );
    report(
        &mut rosters,
        "n2",
        &[("b", PresenceState::Came), ("c", PresenceState::Came)],
    );
    let whole = [("d", PresenceState::Came)];
    assert_eq!(
        report_at(NOW, &mut rosters, "n1", true, &whole),
        [joined("d")]
    );
    assert_eq!(there(&rosters), ["b", "c", "d"]);
    assert_eq!(names(rosters.expire(NOW + LEAVE_AFTER)), [left("a")]);
}

#[test]
fn the_users_of_a_dead_node_are_gone() {
    let mut rosters = Rosters::default();
    report(
        &mut rosters,
        "n1",
        &[("a", PresenceState::Came), ("b", PresenceState::Came)],
    );
    report(&mut rosters, "n2", &[("b", PresenceState::Came)]);
    rosters.retain_nodes(NOW, |name, _| *name != node("n1"));
    assert_eq!(there(&rosters), ["b"]);
    assert_eq!(names(rosters.expire(NOW + LEAVE_AFTER)), [left("a")]);
}

#[test]
fn the_users_of_a_room_are_returned_in_pages() {
    let mut rosters = Rosters::default();
    let users = ["c", "a", "b", "e", "d"].map(|name| (name, PresenceState::Came));
    report(&mut rosters, "n1", &users);
    report(&mut rosters, "n1", &[("b", PresenceState::Gone)]);
    let page = |after: Option<&str>, max| {
        let page = rosters.page(&lobby(), after.map(user).as_ref(), max);
        let users = page.users.iter().map(|user| user.as_str().to_owned());
        (page.count, users.collect::<Vec<_>>(), page.more)
    };
    let names = |names: &[&str]| {
        names
            .iter()
            .map(|&name| name.to_owned())
            .collect::<Vec<_>>()
    };
    assert_eq!(page(None, 2), (4, names(&["a", "c"]), true));
    assert_eq!(page(Some("c"), 2), (4, names(&["d", "e"]), false));
    assert_eq!(page(Some("b"), 1), (4, names(&["c"]), true));
    assert_eq!(page(Some("e"), 2), (4, names(&[]), false));
}

#[test]
fn every_report_and_every_dead_node_marks_the_count_as_changed() {
    let mut rosters = Rosters::default();
    let mut is_recounted = |act: &mut dyn FnMut(&mut Rosters)| {
        act(&mut rosters);
        let first = std::mem::take(&mut rosters.recounted).contains(&lobby());
        assert!(rosters.recounted.is_empty());
        first
    };
    let all = [
        PresenceState::Came,
        PresenceState::There,
        PresenceState::Gone,
    ];
    for standing in all {
        assert!(is_recounted(
            &mut |rosters| _ = report(rosters, "n1", &[("a", standing)])
        ));
    }
    assert!(is_recounted(
        &mut |rosters| _ = report(rosters, "n1", &[("a", PresenceState::Came)])
    ));
    assert!(is_recounted(
        &mut |rosters| _ = rosters.retain_nodes(NOW, |_, _| false)
    ));
    assert!(!is_recounted(
        &mut |rosters| _ = rosters.expire(NOW + LEAVE_AFTER)
    ));
}

/// Returns the report about a session of the user `a`.
fn client(session: u64, standing: PresenceState, profile: Option<ProfileFields>) -> MemberReport {
    MemberReport {
        user: user("a"),
        standing: PresenceState::Came,
        client: ClientReport {
            session: SessionId(session),
            standing,
            profile: profile.map(Profile::from),
            infos_follow: false,
        },
    }
}

/// Describes changes, such as `+a +1` for a user who joins with the session 1.
fn shown(changes: &[Change]) -> String {
    let shown = changes.iter().map(|change| {
        let sign = if change.joined { '+' } else { '-' };
        match &change.who {
            Who::User(user) => format!("{sign}{user}"),
            Who::Client(client) => format!("{sign}{}", client.session.0),
        }
    });
    shown.collect::<Vec<_>>().join(" ")
}

fn take(
    rosters: &mut Rosters,
    by: &str,
    extent: Extent,
    members: &[(u64, PresenceState)],
) -> String {
    let members = members
        .iter()
        .map(|(id, standing)| client(*id, *standing, None));
    let members = members.collect::<Vec<_>>();
    shown(&rosters.update(NOW, (&lobby(), false), &peer(by), (extent, &members)))
}

#[test]
fn each_client_joins_and_leaves_at_once_and_its_user_with_the_first_and_after_the_last() {
    let mut rosters = Rosters::default();
    let mut change = |by, id, standing| take(&mut rosters, by, Extent::Changes, &[(id, standing)]);
    assert_eq!(change("n1", 1, PresenceState::Came), "+a +1");
    assert_eq!(change("n1", 2, PresenceState::Came), "+2");
    assert_eq!(
        change("n1", 2, PresenceState::Came),
        "",
        "a repeated report"
    );
    assert_eq!(
        change("n2", 3, PresenceState::There),
        "",
        "known to an earlier owner"
    );
    assert_eq!(change("n1", 1, PresenceState::Left), "-1");
    assert_eq!(change("n1", 2, PresenceState::Gone), "-2");
    assert_eq!(
        shown(&rosters.retain_nodes(NOW, |_, _| false).changes),
        "-3"
    );
    assert_eq!(shown(&rosters.expire(NOW + LEAVE_AFTER)), "-a");
}

#[test]
fn after_a_new_connection_only_clients_that_are_not_reported_again_leave() {
    let mut rosters = Rosters::default();
    let came = [1, 2].map(|id| (id, PresenceState::Came));
    take(&mut rosters, "n1", Extent::Changes, &came);
    take(
        &mut rosters,
        "n2",
        Extent::Changes,
        &[(3, PresenceState::Came)],
    );
    for name in ["n1", "n2"] {
        rosters.doubt(NOW, &node(name));
    }
    assert!(there(&rosters).is_empty());
    assert_eq!(take(&mut rosters, "n1", Extent::Whole, &came[..1]), "-2");
    assert_eq!(shown(&rosters.expire(NOW + LEAVE_AFTER / 2)), "");
    assert_eq!(shown(&rosters.expire(NOW + LEAVE_AFTER)), "-3");
    rosters.doubt(NOW + LEAVE_AFTER, &node("n1"));
    assert_eq!(shown(&rosters.expire(NOW + 2 * LEAVE_AFTER)), "-1 -a");
    assert!(rosters.all().next().is_none());
}

#[test]
fn a_former_holder_drops_clients_without_a_change() {
    let mut rosters = Rosters::default();
    take(
        &mut rosters,
        "n1",
        Extent::Changes,
        &[(1, PresenceState::Came)],
    );
    assert_eq!(take(&mut rosters, "n1", Extent::Released, &[]), "");
    assert_eq!(rosters.clients(&lobby(), 0), Clients::default());
}

#[test]
fn lists_are_bounded_and_leave_out_hidden_clients_and_followers_are_counted_by_node() {
    let mut rosters = Rosters::default();
    let follower = |is_hidden| ProfileFields {
        session_info: Some("1".into()),
        follows: true,
        is_hidden,
        ..ProfileFields::default()
    };
    let members = [Some(follower(false)), Some(follower(true)), None];
    let members = (1..)
        .zip(members)
        .map(|(id, profile)| client(id, PresenceState::Came, profile));
    let members = members.collect::<Vec<_>>();
    rosters.update(
        NOW,
        (&lobby(), false),
        &peer("n1"),
        (Extent::Changes, &members),
    );
    // A report without profiles leaves them as they are.
    take(
        &mut rosters,
        "n1",
        Extent::Whole,
        &[1, 2, 3].map(|id| (id, PresenceState::There)),
    );
    assert_eq!(rosters.followers(&lobby()), [(node("n1"), 2)]);
    let all = rosters.clients(&lobby(), LIST_BYTES_MAX);
    assert_eq!((all.clients, all.users, all.entries.len()), (2, 1, 2));
    assert_eq!(*all.entries[0].profile, follower(false));
    let some = rosters.clients(&lobby(), u32::try_from(all.size() - 1).unwrap());
    assert_eq!((some.clients, &some.entries[..]), (2, &all.entries[..1]));
    take(
        &mut rosters,
        "n1",
        Extent::Whole,
        &[(3, PresenceState::There)],
    );
    assert_eq!(rosters.followers(&lobby()), []);
}

#[test]
fn a_node_that_has_started_again_loses_only_the_clients_of_its_earlier_generation() {
    let mut rosters = Rosters::default();
    take(
        &mut rosters,
        "n1",
        Extent::Changes,
        &[(1, PresenceState::Came)],
    );
    let mut again = peer("n1");
    again.generation = Generation(2);
    let members = [client(2, PresenceState::Came, None)];
    rosters.update(NOW, (&lobby(), false), &again, (Extent::Changes, &members));
    let lost = rosters.retain_nodes(NOW, |_, generation| generation == again.generation);
    assert_eq!(shown(&lost.changes), "-1");
    assert_eq!(Vec::from_iter(lost.nodes), [node("n1")]);
}

#[test]
fn the_clients_of_a_node_that_was_taken_for_dead_join_again_in_a_room_that_is_served() {
    let mut rosters = Rosters::default();
    let members = [MemberReport {
        standing: PresenceState::There,
        ..client(1, PresenceState::There, None)
    }];
    let report = |rosters: &mut Rosters, is_served| {
        let report = (Extent::Whole, &members[..]);
        shown(&rosters.update(NOW, (&lobby(), is_served), &peer("n1"), report))
    };
    assert_eq!(report(&mut rosters, false), "");
    assert_eq!(report(&mut rosters, true), "");
    assert_eq!(
        shown(&rosters.retain_nodes(NOW, |_, _| false).changes),
        "-1"
    );
    assert_eq!(report(&mut rosters, true), "+1");
    rosters.retain_nodes(NOW, |_, _| false);
    assert_eq!(shown(&rosters.expire(NOW + LEAVE_AFTER)), "-a");
    assert_eq!(report(&mut rosters, true), "+a +1");
}

#[test]
fn a_client_whose_infos_follow_counts_at_once_keeps_known_infos_and_is_announced_with_them() {
    let mut rosters = Rosters::default();
    let report = |rosters: &mut Rosters, id, info: Option<&str>| {
        let profile = ProfileFields {
            session_info: info.map(Into::into),
            follows: true,
            ..ProfileFields::default()
        };
        let mut member = client(id, PresenceState::Came, Some(profile));
        member.client.infos_follow = info.is_none();
        let report = (Extent::Whole, &[member][..]);
        shown(&rosters.update(NOW, (&lobby(), false), &peer("n1"), report))
    };
    assert_eq!(report(&mut rosters, 1, None), "+a");
    assert_eq!(rosters.clients(&lobby(), 0).clients, 1);
    assert_eq!(rosters.followers(&lobby()), [(node("n1"), 1)]);
    assert_eq!(report(&mut rosters, 2, None), "", "no leave without a join");
    assert_eq!(report(&mut rosters, 2, Some("7")), "+2");
    assert_eq!(report(&mut rosters, 2, None), "");
    let entries = rosters.clients(&lobby(), LIST_BYTES_MAX).entries;
    assert_eq!(entries[0].profile.session_info.as_deref(), Some("7"));
}

#[test]
fn a_list_visits_only_users_with_a_client_that_is_not_hidden() {
    let mut rosters = Rosters::default();
    for is_hidden in [true, false, true] {
        let profile = ProfileFields {
            is_hidden,
            ..ProfileFields::default()
        };
        let report = (
            Extent::Changes,
            &[client(1, PresenceState::Came, Some(profile))][..],
        );
        rosters.update(NOW, (&lobby(), false), &peer("n1"), report);
        assert_eq!(rosters.by_room[&lobby()].listed.is_empty(), is_hidden);
        assert_eq!(rosters.clients(&lobby(), 0).users, u64::from(!is_hidden));
    }
}
