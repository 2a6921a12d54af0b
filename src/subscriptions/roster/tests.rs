use super::*;

fn user(name: &str) -> UserId {
    UserId::new(name).unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

const NOW: Duration = Duration::from_secs(100);

fn report(rosters: &mut Rosters, by: &str, users: &[(&str, Standing)]) -> Vec<(String, bool)> {
    report_at(NOW, rosters, by, false, users)
}

fn report_at(
    now: Duration,
    rosters: &mut Rosters,
    by: &str,
    whole: bool,
    users: &[(&str, Standing)],
) -> Vec<(String, bool)> {
    let users: Vec<_> = users.iter().map(|(name, how)| (user(name), *how)).collect();
    names(rosters.update(now, &lobby(), &node(by), (whole, &users)))
}

fn names(changes: Vec<Change>) -> Vec<(String, bool)> {
    let changes = changes.into_iter();
    changes
        .map(|change| (change.user.as_str().to_owned(), change.joined))
        .collect()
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
        report(&mut rosters, "n1", &[("a", Standing::Came)]),
        [joined("a")]
    );
    assert_eq!(report(&mut rosters, "n2", &[("a", Standing::Came)]), []);
    assert_eq!(report(&mut rosters, "n1", &[("a", Standing::Left)]), []);
    assert_eq!(there(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n2", &[("a", Standing::Left)]),
        [left("a")]
    );
    assert!(there(&rosters).is_empty() && rosters.all().next().is_none());
}

#[test]
fn users_who_were_in_the_room_before_are_not_announced() {
    let mut rosters = Rosters::default();
    assert_eq!(report(&mut rosters, "n1", &[("a", Standing::There)]), []);
    assert_eq!(there(&rosters), ["a"]);
    assert_eq!(
        report(&mut rosters, "n1", &[("a", Standing::Left)]),
        [left("a")]
    );
}

#[test]
fn a_user_who_returns_in_time_has_not_left() {
    let mut rosters = Rosters::default();
    report(&mut rosters, "n1", &[("a", Standing::Came)]);
    assert_eq!(report(&mut rosters, "n1", &[("a", Standing::Gone)]), []);
    assert!(there(&rosters).is_empty(), "the user is gone");
    let soon = NOW + LEAVE_AFTER / 2;
    assert!(rosters.expire(soon).is_empty());
    assert_eq!(report(&mut rosters, "n2", &[("a", Standing::Came)]), []);
    assert!(rosters.expire(NOW + LEAVE_AFTER).is_empty());
    assert_eq!(there(&rosters), ["a"]);
    // The user leaves again, which restarts the time.
    report_at(soon, &mut rosters, "n2", false, &[("a", Standing::Gone)]);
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
        &[("a", Standing::Came), ("b", Standing::Came)],
    );
    report(
        &mut rosters,
        "n2",
        &[("b", Standing::Came), ("c", Standing::Came)],
    );
    let whole = [("d", Standing::Came)];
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
        &[("a", Standing::Came), ("b", Standing::Came)],
    );
    report(&mut rosters, "n2", &[("b", Standing::Came)]);
    rosters.retain_nodes(NOW, |name| *name != node("n1"));
    assert_eq!(there(&rosters), ["b"]);
    assert_eq!(names(rosters.expire(NOW + LEAVE_AFTER)), [left("a")]);
}

#[test]
fn the_users_of_a_room_are_returned_in_pages() {
    let mut rosters = Rosters::default();
    let users = ["c", "a", "b", "e", "d"].map(|name| (name, Standing::Came));
    report(&mut rosters, "n1", &users);
    report(&mut rosters, "n1", &[("b", Standing::Gone)]);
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
    let all = [Standing::Came, Standing::There, Standing::Gone];
    for standing in all {
        assert!(is_recounted(
            &mut |it| _ = report(it, "n1", &[("a", standing)])
        ));
    }
    assert!(is_recounted(
        &mut |it| _ = report(it, "n1", &[("a", Standing::Came)])
    ));
    assert!(is_recounted(&mut |it| it.retain_nodes(NOW, |_| false)));
    assert!(!is_recounted(&mut |it| _ = it.expire(NOW + LEAVE_AFTER)));
}
