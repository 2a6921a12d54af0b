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

/// Adds a session to a room held by `n1` and `n2`.
fn join(clients: &mut TestClients, number: u64, user: &str, profile: Profile) -> Vec<Report> {
    let client = ClientEntry {
        user: UserId::new(user).unwrap(),
        session: SessionId(number),
        profile,
    };
    clients.put(&lobby(), client, &(), || nodes(&["n1", "n2"]))
}

/// Acknowledges the reports. Returns each one's recipient and users.
fn ack_all(clients: &mut TestClients, reports: Vec<Report>) -> Vec<String> {
    let ack = |report: Report| {
        let users = report
            .members
            .iter()
            .map(|member| format!(" {} {:?}", member.user, member.state));
        let text = format!("{}:{}", report.id.holder, users.collect::<String>());
        clients.handle_response(report.id, Outcome::Done);
        text
    };
    reports.into_iter().map(ack).collect()
}

fn ack_full_reports(clients: &mut TestClients) -> Vec<String> {
    let reports = clients.take_full_reports();
    ack_all(clients, reports)
}

#[test]
fn only_the_owner_confirms_a_session() {
    let mut clients = TestClients::default();
    for (number, confirmed) in [(1, Confirmed::All), (2, Confirmed::One(SessionId(2)))] {
        let reports = join(&mut clients, number, "a", Profile::default());
        let [to_owner, to_replica] = reports.try_into().unwrap();
        assert_eq!(to_owner.members[0].client.state, PresenceState::Joined);
        assert_eq!(
            clients.handle_response(to_replica.id, Outcome::NotOwner).0,
            None
        );
        assert_eq!(
            clients.handle_response(to_owner.id, Outcome::Done).0,
            Some(confirmed)
        );
    }
    assert_eq!(clients.take_full_reports(), []);
}

#[test]
fn user_is_new_until_owner_confirms_a_session() {
    let mut clients = TestClients::default();
    let first = join(&mut clients, 1, "a", Profile::default());
    assert_eq!(
        ack_all(&mut clients, first),
        ["n1: a Joined", "n2: a Joined"]
    );
    let second = join(&mut clients, 2, "a", Profile::default());
    assert_eq!(
        ack_all(&mut clients, second),
        ["n1: a Present", "n2: a Present"]
    );

    // The report of `b`'s join is not acknowledged, so `b` is still `Joined` in the next full
    // report. Only after that report is acknowledged does `b` become `Present`.
    let failed = join(&mut clients, 3, "b", Profile::default()).remove(0);
    assert_eq!(
        clients.handle_response(failed.id, Outcome::Unknown),
        (None, None)
    );
    assert_eq!(
        ack_full_reports(&mut clients),
        ["n1: a Present a Present b Joined"]
    );
    clients.resend_all_to(&node("n1"));
    assert_eq!(
        ack_full_reports(&mut clients),
        ["n1: a Present a Present b Present"]
    );
}

#[test]
fn new_holders_get_full_reports_and_former_holders_empty_ones() {
    let mut clients = TestClients::default();
    let first = join(&mut clients, 1, "a", Profile::default());
    ack_all(&mut clients, first);
    clients.update_holders(|_| nodes(&["n1", "n2"]));
    assert_eq!(clients.take_full_reports(), []);
    // The room moves from n1 and n2 to n2 and n3. n1 receives an empty report, and then no more.
    clients.update_holders(|_| nodes(&["n2", "n3"]));
    assert_eq!(
        ack_full_reports(&mut clients),
        ["n1:", "n2: a Present", "n3: a Present"]
    );
    clients.resend_all_to(&node("n1"));
    assert_eq!(clients.take_full_reports(), []);

    // The report of the last user leaving can be lost.
    let lost = clients
        .remove(&lobby(), SessionId(1), PresenceState::Left)
        .remove(0);
    assert_eq!(
        clients.remove(&lobby(), SessionId(1), PresenceState::Left),
        []
    );
    clients.handle_response(lost.id, Outcome::Unknown);
    assert_eq!(ack_full_reports(&mut clients), ["n2:"]);
}

/// Returns a room with 200 client watchers whose info spans four reports. `n1` needs a full report,
/// and only session 1 is unconfirmed.
fn clients_with_large_infos() -> TestClients {
    let mut clients = TestClients::default();
    let profile = Profile::from(ProfileFields {
        session_info: Some("1".repeat(2048).into()),
        follows: true,
        ..ProfileFields::default()
    });
    for number in 0..200 {
        let reports = join(&mut clients, number, "a", profile.clone());
        if number != 1 {
            ack_all(&mut clients, reports);
        }
    }
    clients.resend_all_to(&node("n1"));
    clients
}

/// Returns the sessions whose info is included in a report.
fn sessions_with_info(report: &Report) -> Vec<u64> {
    let clients = report.members.iter().map(|member| &member.client);
    let with_infos = clients.filter(|client| {
        let profile = client.profile.as_ref().unwrap();
        assert!(profile.follows && client.infos_follow == (profile.info_bytes() == 0));
        !client.infos_follow
    });
    with_infos.map(|client| client.session.0).collect()
}

#[test]
fn full_report_lists_all_sessions_and_large_info_follows_in_parts() {
    let mut clients = clients_with_large_infos();
    let first = clients.take_full_reports().remove(0);
    assert_eq!((first.scope, first.members.len()), (ReportScope::Full, 200));
    let mut all = sessions_with_info(&first);
    assert!(all.contains(&1) && all.len() * 2048 <= REPORT_INFO_BYTES);

    // This session leaves before its info is sent.
    clients.remove(&lobby(), SessionId(0), PresenceState::Left);
    let (confirmed, mut next) = clients.handle_response(first.id, Outcome::Done);
    assert_eq!(
        confirmed,
        Some(Confirmed::All),
        "a join does not wait for the info"
    );
    while let Some(part) = next {
        assert_eq!(part.scope, ReportScope::Changes);
        assert!(part.members.len() * 2048 <= REPORT_INFO_BYTES);
        all.extend(sessions_with_info(&part));
        next = clients.handle_response(part.id, Outcome::Done).1;
    }
    // Every session except 0, which left, had its info sent exactly once.
    all.sort_unstable();
    assert_eq!(all, (1..200).collect::<Vec<_>>());
    assert!(clients.chains.is_empty() && clients.outdated.is_empty());

    clients.update_holders(|_| nodes(&["n2"]));
    assert_eq!(clients.take_full_reports()[0].scope, ReportScope::Released);
}

#[test]
fn one_chain_is_in_flight_per_holder() {
    let mut clients = clients_with_large_infos();
    let only_report = |clients: &mut TestClients| {
        let [report] = clients.take_full_reports().try_into().unwrap();
        report.id
    };
    let report = only_report(&mut clients);
    assert_eq!(
        clients.handle_response(report, Outcome::NotOwner),
        (None, None)
    );
    let report = only_report(&mut clients);
    let part = clients.handle_response(report, Outcome::Done).1.unwrap();
    clients.outdated.insert((lobby(), node("n1")));
    assert_eq!(clients.take_full_reports(), []);
    assert_eq!(clients.handle_response(part.id, Outcome::Done).1, None);
    let old = only_report(&mut clients);

    // A reconnect does not wait for the outstanding response, and a late response does not continue
    // the old chain.
    clients.resend_all_to(&node("n1"));
    let new = only_report(&mut clients);
    assert_eq!(clients.handle_response(old, Outcome::Done), (None, None));
    assert!(clients.handle_response(new, Outcome::Done).1.is_some());
}
