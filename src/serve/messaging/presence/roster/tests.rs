//! Scenario tests for the rosters that a room's holders keep.
//!
//! Each test plays the nodes that report their sessions in a single room, `lobby`. It applies a
//! fixed sequence of reports, node failures and grace period expiries, passing the time explicitly.
//! It then checks which joins and leaves are announced, and which users and clients are listed.
//!
//! Expected changes are often written as strings: `+a +1` means that user `a` and session 1 joined,
//! and `-1` means that session 1 left.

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

/// Applies an incremental report of `users` from `reporter` at `NOW`. Returns the announced user
/// changes as `(user, joined)` pairs.
fn report(
    rosters: &mut Rosters,
    reporter: &str,
    users: &[(&str, PresenceState)],
) -> Vec<(String, bool)> {
    report_at(NOW, rosters, reporter, false, users)
}

/// Like `report`, but at `now`. If `is_full` is set, the report replaces the node's earlier ones.
fn report_at(
    now: Duration,
    rosters: &mut Rosters,
    reporter: &str,
    is_full: bool,
    users: &[(&str, PresenceState)],
) -> Vec<(String, bool)> {
    // Each user has one session per node.
    let users = users.iter().map(|(name, state)| MemberReport {
        user: user(name),
        state: *state,
        ..client(1, *state, None)
    });
    let scope = if is_full {
        ReportScope::Full
    } else {
        ReportScope::Changes
    };
    names(rosters.update(
        now,
        &lobby(),
        false,
        &peer(reporter),
        scope,
        &users.collect::<Vec<_>>(),
    ))
}

/// Extracts the user changes as `(user, joined)` pairs, ignoring client changes.
fn names(changes: Vec<Change>) -> Vec<(String, bool)> {
    let users = changes.into_iter().filter_map(|change| match change.who {
        Who::User(user) => Some((user.as_str().to_owned(), change.joined)),
        Who::Client(_) => None,
    });
    users.collect()
}

/// Returns the users listed in the lobby, and checks that the reported count matches.
fn present_users(rosters: &Rosters) -> Vec<String> {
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
fn user_reported_by_several_nodes_joins_once() {
    let mut rosters = Rosters::default();
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Joined)]),
        [joined("a")]
    );
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Joined)]),
        []
    );
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Left)]),
        []
    );
    assert_eq!(present_users(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Left)]),
        [left("a")]
    );
    assert!(present_users(&rosters).is_empty() && rosters.all().next().is_none());
}

#[test]
fn existing_users_are_not_announced() {
    let mut rosters = Rosters::default();
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Present)]),
        []
    );
    assert_eq!(present_users(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Left)]),
        [left("a")]
    );
}

#[test]
fn user_who_reconnects_in_time_does_not_leave() {
    let mut rosters = Rosters::default();
    report(&mut rosters, "n1", &[("a", PresenceState::Joined)]);
    assert_eq!(
        report(&mut rosters, "n1", &[("a", PresenceState::Disconnected)]),
        []
    );
    assert!(present_users(&rosters).is_empty(), "the user is gone");
    // The user reconnects to another node within the grace period, so nothing is announced.
    let within_grace = NOW + LEAVE_AFTER / 2;
    assert!(rosters.expire(within_grace).is_empty());
    assert_eq!(
        report(&mut rosters, "n2", &[("a", PresenceState::Joined)]),
        []
    );
    assert!(rosters.expire(NOW + LEAVE_AFTER).is_empty());
    assert_eq!(present_users(&rosters), ["a"]);
    // The user disconnects again, which restarts the grace period.
    report_at(
        within_grace,
        &mut rosters,
        "n2",
        false,
        &[("a", PresenceState::Disconnected)],
    );
    assert!(rosters.expire(NOW + LEAVE_AFTER).is_empty());
    assert_eq!(
        names(rosters.expire(within_grace + LEAVE_AFTER)),
        [left("a")]
    );
    assert!(rosters.all().next().is_none());
}

#[test]
fn removes_users_missing_from_full_report() {
    let mut rosters = Rosters::default();
    report(
        &mut rosters,
        "n1",
        &[("a", PresenceState::Joined), ("b", PresenceState::Joined)],
    );
    report(
        &mut rosters,
        "n2",
        &[("b", PresenceState::Joined), ("c", PresenceState::Joined)],
    );
    // n1's full report omits `a` and `b`. n2 still reports `b`, so only `a` leaves, after the grace
    // period.
    let full = [("d", PresenceState::Joined)];
    assert_eq!(
        report_at(NOW, &mut rosters, "n1", true, &full),
        [joined("d")]
    );
    assert_eq!(present_users(&rosters), ["b", "c", "d"]);
    assert_eq!(names(rosters.expire(NOW + LEAVE_AFTER)), [left("a")]);
}

#[test]
fn removes_users_of_dead_node() {
    let mut rosters = Rosters::default();
    report(
        &mut rosters,
        "n1",
        &[("a", PresenceState::Joined), ("b", PresenceState::Joined)],
    );
    report(&mut rosters, "n2", &[("b", PresenceState::Joined)]);
    // n1 dies. `b` is also connected to n2, so only `a` leaves, after the grace period.
    rosters.retain_nodes(NOW, |name, _| *name != node("n1"));
    assert_eq!(present_users(&rosters), ["b"]);
    assert_eq!(names(rosters.expire(NOW + LEAVE_AFTER)), [left("a")]);
}

#[test]
fn paginates_room_users() {
    let mut rosters = Rosters::default();
    let users = ["c", "a", "b", "e", "d"].map(|name| (name, PresenceState::Joined));
    report(&mut rosters, "n1", &users);
    report(&mut rosters, "n1", &[("b", PresenceState::Disconnected)]);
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
    // A page is `(total, users, more)`. The total is 4 because `b` has disconnected, but `b` still
    // works as a cursor.
    assert_eq!(page(None, 2), (4, names(&["a", "c"]), true));
    assert_eq!(page(Some("c"), 2), (4, names(&["d", "e"]), false));
    assert_eq!(page(Some("b"), 1), (4, names(&["c"]), true));
    assert_eq!(page(Some("e"), 2), (4, names(&[]), false));
}

#[test]
fn reports_and_dead_nodes_mark_room_as_recounted() {
    let mut rosters = Rosters::default();
    let mut is_recounted = |act: &mut dyn FnMut(&mut Rosters)| {
        act(&mut rosters);
        let first = std::mem::take(&mut rosters.recounted).contains(&lobby());
        assert!(rosters.recounted.is_empty());
        first
    };
    let all = [
        PresenceState::Joined,
        PresenceState::Present,
        PresenceState::Disconnected,
    ];
    for state in all {
        assert!(is_recounted(
            &mut |rosters| _ = report(rosters, "n1", &[("a", state)])
        ));
    }
    assert!(is_recounted(
        &mut |rosters| _ = report(rosters, "n1", &[("a", PresenceState::Joined)])
    ));
    assert!(is_recounted(
        &mut |rosters| _ = rosters.retain_nodes(NOW, |_, _| false)
    ));
    assert!(!is_recounted(
        &mut |rosters| _ = rosters.expire(NOW + LEAVE_AFTER)
    ));
}

/// Returns a report entry for one of user `a`'s sessions.
fn client(session: u64, state: PresenceState, profile: Option<ProfileFields>) -> MemberReport {
    MemberReport {
        user: user("a"),
        state: PresenceState::Joined,
        client: ClientReport {
            session: SessionId(session),
            state,
            profile: profile.map(Profile::from),
            infos_follow: false,
        },
    }
}

/// Formats changes, for example `+a +1` when user `a` joins with session 1.
fn format_changes(changes: &[Change]) -> String {
    let parts = changes.iter().map(|change| {
        let sign = if change.joined { '+' } else { '-' };
        match &change.who {
            Who::User(user) => format!("{sign}{user}"),
            Who::Client(client) => format!("{sign}{}", client.session.0),
        }
    });
    parts.collect::<Vec<_>>().join(" ")
}

/// Applies a report from `reporter` of user `a`'s sessions, given as `(session ID, state)` pairs.
/// Returns the announced changes, formatted by `format_changes`.
fn apply_report(
    rosters: &mut Rosters,
    reporter: &str,
    scope: ReportScope,
    members: &[(u64, PresenceState)],
) -> String {
    let members = members.iter().map(|(id, state)| client(*id, *state, None));
    let members = members.collect::<Vec<_>>();
    format_changes(&rosters.update(NOW, &lobby(), false, &peer(reporter), scope, &members))
}

#[test]
fn user_joins_with_first_client_and_leaves_after_last() {
    let mut rosters = Rosters::default();
    let mut change = |reporter, id, state| {
        apply_report(&mut rosters, reporter, ReportScope::Changes, &[(id, state)])
    };
    assert_eq!(change("n1", 1, PresenceState::Joined), "+a +1");
    assert_eq!(change("n1", 2, PresenceState::Joined), "+2");
    assert_eq!(
        change("n1", 2, PresenceState::Joined),
        "",
        "a duplicate report"
    );
    assert_eq!(
        change("n2", 3, PresenceState::Present),
        "",
        "known to an earlier owner"
    );
    // Clients leave immediately. The user leaves one grace period after the last client is lost.
    assert_eq!(change("n1", 1, PresenceState::Left), "-1");
    assert_eq!(change("n1", 2, PresenceState::Disconnected), "-2");
    assert_eq!(
        format_changes(&rosters.retain_nodes(NOW, |_, _| false).changes),
        "-3"
    );
    assert_eq!(format_changes(&rosters.expire(NOW + LEAVE_AFTER)), "-a");
}

#[test]
fn only_unreported_clients_leave_after_reconnect() {
    let mut rosters = Rosters::default();
    let joins = [1, 2].map(|id| (id, PresenceState::Joined));
    apply_report(&mut rosters, "n1", ReportScope::Changes, &joins);
    apply_report(
        &mut rosters,
        "n2",
        ReportScope::Changes,
        &[(3, PresenceState::Joined)],
    );
    // Both nodes are in doubt. n1 then confirms only session 1, so session 2 leaves immediately. n2
    // never reports again, so session 3 leaves when the grace period ends.
    for name in ["n1", "n2"] {
        rosters.mark_in_doubt(NOW, &node(name));
    }
    assert!(present_users(&rosters).is_empty());
    assert_eq!(
        apply_report(&mut rosters, "n1", ReportScope::Full, &joins[..1]),
        "-2"
    );
    assert_eq!(format_changes(&rosters.expire(NOW + LEAVE_AFTER / 2)), "");
    assert_eq!(format_changes(&rosters.expire(NOW + LEAVE_AFTER)), "-3");
    rosters.mark_in_doubt(NOW + LEAVE_AFTER, &node("n1"));
    assert_eq!(
        format_changes(&rosters.expire(NOW + 2 * LEAVE_AFTER)),
        "-1 -a"
    );
    assert!(rosters.all().next().is_none());
}

#[test]
fn former_holder_drops_clients_silently() {
    let mut rosters = Rosters::default();
    apply_report(
        &mut rosters,
        "n1",
        ReportScope::Changes,
        &[(1, PresenceState::Joined)],
    );
    assert_eq!(
        apply_report(&mut rosters, "n1", ReportScope::Released, &[]),
        ""
    );
    assert_eq!(rosters.clients(&lobby(), 0), Clients::default());
}

#[test]
fn bounds_lists_omits_hidden_clients_and_counts_watchers() {
    let mut rosters = Rosters::default();
    let watcher = |is_hidden| ProfileFields {
        session_info: Some("1".into()),
        follows: true,
        is_hidden,
        ..ProfileFields::default()
    };
    // Session 1 is a visible client watcher, session 2 is a hidden client watcher, and session 3
    // has no profile.
    let members = [Some(watcher(false)), Some(watcher(true)), None];
    let members = (1..)
        .zip(members)
        .map(|(id, profile)| client(id, PresenceState::Joined, profile));
    let members = members.collect::<Vec<_>>();
    rosters.update(
        NOW,
        &lobby(),
        false,
        &peer("n1"),
        ReportScope::Changes,
        &members,
    );
    // A report without profiles leaves the existing ones unchanged.
    apply_report(
        &mut rosters,
        "n1",
        ReportScope::Full,
        &[1, 2, 3].map(|id| (id, PresenceState::Present)),
    );
    // The hidden session counts as a client watcher, but only sessions 1 and 3 are listed.
    assert_eq!(rosters.client_watchers(&lobby()), [(node("n1"), 2)]);
    let all = rosters.clients(&lobby(), LIST_BYTES_MAX);
    assert_eq!((all.clients, all.users, all.entries.len()), (2, 1, 2));
    assert_eq!(*all.entries[0].profile, watcher(false));
    // A limit one byte too small omits the last entry, but does not change the count.
    let truncated = rosters.clients(&lobby(), u32::try_from(all.size() - 1).unwrap());
    assert_eq!(
        (truncated.clients, &truncated.entries[..]),
        (2, &all.entries[..1])
    );
    apply_report(
        &mut rosters,
        "n1",
        ReportScope::Full,
        &[(3, PresenceState::Present)],
    );
    assert_eq!(rosters.client_watchers(&lobby()), []);
}

#[test]
fn restarted_node_loses_only_clients_of_previous_generation() {
    let mut rosters = Rosters::default();
    apply_report(
        &mut rosters,
        "n1",
        ReportScope::Changes,
        &[(1, PresenceState::Joined)],
    );
    // n1 restarts and reports session 2. Only session 1 belongs to the old generation.
    let mut restarted = peer("n1");
    restarted.generation = Generation(2);
    let members = [client(2, PresenceState::Joined, None)];
    rosters.update(
        NOW,
        &lobby(),
        false,
        &restarted,
        ReportScope::Changes,
        &members,
    );
    let lost = rosters.retain_nodes(NOW, |_, generation| generation == restarted.generation);
    assert_eq!(format_changes(&lost.changes), "-1");
    assert_eq!(Vec::from_iter(lost.nodes), [node("n1")]);
}

#[test]
fn clients_of_node_presumed_dead_rejoin_served_room() {
    let mut rosters = Rosters::default();
    let members = [MemberReport {
        state: PresenceState::Present,
        ..client(1, PresenceState::Present, None)
    }];
    let report = |rosters: &mut Rosters, is_served| {
        format_changes(&rosters.update(
            NOW,
            &lobby(),
            is_served,
            &peer("n1"),
            ReportScope::Full,
            &members,
        ))
    };
    assert_eq!(report(&mut rosters, false), "");
    assert_eq!(report(&mut rosters, true), "");
    assert_eq!(
        format_changes(&rosters.retain_nodes(NOW, |_, _| false).changes),
        "-1"
    );
    // Within the grace period only the client rejoins. After it, the user rejoins too.
    assert_eq!(report(&mut rosters, true), "+1");
    rosters.retain_nodes(NOW, |_, _| false);
    assert_eq!(format_changes(&rosters.expire(NOW + LEAVE_AFTER)), "-a");
    assert_eq!(report(&mut rosters, true), "+a +1");
}

#[test]
fn client_with_deferred_info_counts_immediately_but_is_announced_later() {
    let mut rosters = Rosters::default();
    let report = |rosters: &mut Rosters, id, info: Option<&str>| {
        let profile = ProfileFields {
            session_info: info.map(Into::into),
            follows: true,
            ..ProfileFields::default()
        };
        let mut member = client(id, PresenceState::Joined, Some(profile));
        member.client.infos_follow = info.is_none();
        format_changes(&rosters.update(
            NOW,
            &lobby(),
            false,
            &peer("n1"),
            ReportScope::Full,
            &[member],
        ))
    };
    // Session 1 is counted, but only its user is announced while its info is pending.
    assert_eq!(report(&mut rosters, 1, None), "+a");
    assert_eq!(rosters.clients(&lobby(), 0).clients, 1);
    assert_eq!(rosters.client_watchers(&lobby()), [(node("n1"), 1)]);
    assert_eq!(report(&mut rosters, 2, None), "", "no leave without a join");
    assert_eq!(report(&mut rosters, 2, Some("7")), "+2");
    assert_eq!(report(&mut rosters, 2, None), "");
    let entries = rosters.clients(&lobby(), LIST_BYTES_MAX).entries;
    assert_eq!(entries[0].profile.session_info.as_deref(), Some("7"));
}

#[test]
fn listing_skips_users_with_only_hidden_clients() {
    let mut rosters = Rosters::default();
    for is_hidden in [true, false, true] {
        let profile = ProfileFields {
            is_hidden,
            ..ProfileFields::default()
        };
        let members = [client(1, PresenceState::Joined, Some(profile))];
        rosters.update(
            NOW,
            &lobby(),
            false,
            &peer("n1"),
            ReportScope::Changes,
            &members,
        );
        assert_eq!(rosters.by_room[&lobby()].listed.is_empty(), is_hidden);
        assert_eq!(rosters.clients(&lobby(), 0).users, u64::from(!is_hidden));
    }
}
