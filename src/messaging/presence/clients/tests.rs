use super::*;

type TestClients = LocalClients<()>;

fn lobby() -> RoomName {
    RoomName::new("lobby").unwrap()
}

fn node(name: &str) -> NodeId {
    NodeId::new(name).unwrap()
}

fn nodes(names: &[&str]) -> Vec<NodeId> {
    names.iter().map(|name| node(name)).collect()
}

/// Adds a session to a room whose holders are `n1` and `n2`.
fn join(clients: &mut TestClients, number: u64, user: &str, profile: Profile) -> Vec<Report> {
    let client = ClientEntry {
        user: UserId::new(user).unwrap(),
        session: SessionId(number),
        profile,
    };
    clients.put(&lobby(), client, &(), || nodes(&["n1", "n2"]))
}

/// Answers reports with success. Returns their receivers, and the users in each.
fn answer_all(clients: &mut TestClients, reports: Vec<Report>) -> Vec<String> {
    let answer = |report: Report| {
        let users = report.members.iter();
        let users = users.map(|member| format!(" {} {:?}", member.user, member.standing));
        let text = format!("{}:{}", report.id.holder, users.collect::<String>());
        clients.answered(report.id, Outcome::Done);
        text
    };
    reports.into_iter().map(answer).collect()
}

fn answer_full_reports(clients: &mut TestClients) -> Vec<String> {
    let reports = clients.take_full_reports();
    answer_all(clients, reports)
}

#[test]
fn only_the_owner_confirms_a_session() {
    let mut clients = TestClients::default();
    for (number, confirmed) in [(1, Confirmed::All), (2, Confirmed::One(SessionId(2)))] {
        let reports = join(&mut clients, number, "a", Profile::default());
        let [to_owner, to_replica] = reports.try_into().unwrap();
        assert_eq!(to_owner.members[0].client.standing, PresenceState::Came);
        assert_eq!(clients.answered(to_replica.id, Outcome::NotOwner).0, None);
        assert_eq!(
            clients.answered(to_owner.id, Outcome::Done).0,
            Some(confirmed)
        );
    }
    assert_eq!(clients.take_full_reports(), []);
}

#[test]
fn a_user_has_come_until_the_owner_knows_one_of_its_sessions() {
    let mut clients = TestClients::default();
    let first = join(&mut clients, 1, "a", Profile::default());
    assert_eq!(
        answer_all(&mut clients, first),
        ["n1: a Came", "n2: a Came"]
    );
    let second = join(&mut clients, 2, "a", Profile::default());
    assert_eq!(
        answer_all(&mut clients, second),
        ["n1: a There", "n2: a There"]
    );

    let failed = join(&mut clients, 3, "b", Profile::default()).remove(0);
    assert_eq!(clients.answered(failed.id, Outcome::Unknown), (None, None));
    assert_eq!(
        answer_full_reports(&mut clients),
        ["n1: a There a There b Came"]
    );
    clients.forgotten_by(&node("n1"));
    assert_eq!(
        answer_full_reports(&mut clients),
        ["n1: a There a There b There"]
    );
}

#[test]
fn after_a_change_of_holders_new_ones_get_reports_and_old_ones_empty_reports() {
    let mut clients = TestClients::default();
    let first = join(&mut clients, 1, "a", Profile::default());
    answer_all(&mut clients, first);
    clients.update_holders(|_| nodes(&["n1", "n2"]));
    assert_eq!(clients.take_full_reports(), []);
    clients.update_holders(|_| nodes(&["n2", "n3"]));
    assert_eq!(
        answer_full_reports(&mut clients),
        ["n1:", "n2: a There", "n3: a There"]
    );
    clients.forgotten_by(&node("n1"));
    assert_eq!(clients.take_full_reports(), []);

    // The report about the last user may get lost.
    let lost = clients
        .remove(&lobby(), SessionId(1), PresenceState::Left)
        .remove(0);
    assert_eq!(
        clients.remove(&lobby(), SessionId(1), PresenceState::Left),
        []
    );
    clients.answered(lost.id, Outcome::Unknown);
    assert_eq!(answer_full_reports(&mut clients), ["n2:"]);
}

/// Returns a room with 200 followers, whose infos need four reports. `n1` needs a full one. Only the session 1 has just come.
fn with_large_infos() -> TestClients {
    let mut clients = TestClients::default();
    let profile = Profile::from(ProfileFields {
        session_info: Some("1".repeat(2048).into()),
        follows: true,
        ..ProfileFields::default()
    });
    for number in 0..200 {
        let reports = join(&mut clients, number, "a", profile.clone());
        if number != 1 {
            answer_all(&mut clients, reports);
        }
    }
    clients.forgotten_by(&node("n1"));
    clients
}

/// Returns the sessions whose infos a report has.
fn described(report: &Report) -> Vec<u64> {
    let clients = report.members.iter().map(|member| &member.client);
    let with_infos = clients.filter(|client| {
        let profile = client.profile.as_ref().unwrap();
        assert!(profile.follows && client.infos_follow == (profile.info_bytes() == 0));
        !client.infos_follow
    });
    with_infos.map(|client| client.session.0).collect()
}

#[test]
fn a_full_report_has_all_sessions_and_large_infos_follow_it_in_bounded_parts() {
    let mut clients = with_large_infos();
    let first = clients.take_full_reports().remove(0);
    assert_eq!((first.extent, first.members.len()), (Extent::Whole, 200));
    let mut all = described(&first);
    assert!(all.contains(&1) && all.len() * 2048 <= REPORT_INFO_BYTES);

    // This session leaves before its info is sent.
    clients.remove(&lobby(), SessionId(0), PresenceState::Left);
    let (confirmed, mut next) = clients.answered(first.id, Outcome::Done);
    assert_eq!(confirmed, Some(Confirmed::All), "a join waits for no infos");
    while let Some(part) = next {
        assert_eq!(part.extent, Extent::Changes);
        assert!(part.members.len() * 2048 <= REPORT_INFO_BYTES);
        all.extend(described(&part));
        next = clients.answered(part.id, Outcome::Done).1;
    }
    all.sort_unstable();
    assert_eq!(all, (1..200).collect::<Vec<_>>());
    assert!(clients.chains.is_empty() && clients.outdated.is_empty());

    clients.update_holders(|_| nodes(&["n2"]));
    assert_eq!(clients.take_full_reports()[0].extent, Extent::Released);
}

#[test]
fn a_holder_gets_one_chain_of_reports_at_a_time() {
    let mut clients = with_large_infos();
    let only_report = |clients: &mut TestClients| {
        let [report] = clients.take_full_reports().try_into().unwrap();
        report.id
    };
    let report = only_report(&mut clients);
    assert_eq!(clients.answered(report, Outcome::NotOwner), (None, None));
    let report = only_report(&mut clients);
    let part = clients.answered(report, Outcome::Done).1.unwrap();
    clients.outdated.insert((lobby(), node("n1")));
    assert_eq!(clients.take_full_reports(), []);
    assert_eq!(clients.answered(part.id, Outcome::Done).1, None);
    let old = only_report(&mut clients);

    // A new connection waits for no answer, and a late one does not continue its chain.
    clients.forgotten_by(&node("n1"));
    let new = only_report(&mut clients);
    assert_eq!(clients.answered(old, Outcome::Done), (None, None));
    assert!(clients.answered(new, Outcome::Done).1.is_some());
}
