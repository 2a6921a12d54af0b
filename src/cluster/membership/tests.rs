//! Unit tests that drive [`Membership`] with hand-built messages.

use std::cell::RefCell;

use bytes::{Buf, BufMut};
use foca::{Header, Identity as _};

use super::*;

const NOW: Duration = Duration::from_secs(1);

thread_local! {
    static HEADERS: RefCell<Vec<Header<Identity>>> = RefCell::default();
    static RECORDS: RefCell<Vec<Record>> = RefCell::default();
}

/// Encodes a value as its index in a per-thread table. The real codec is in the protocol crate.
struct TableCodec;

fn intern<T: Clone>(table: &mut Vec<T>, value: &T, mut buffer: impl BufMut) -> std::io::Result<()> {
    if buffer.remaining_mut() < size_of::<u32>() {
        return Err(std::io::ErrorKind::WriteZero.into());
    }
    buffer.put_u32(u32::try_from(table.len()).unwrap());
    table.push(value.clone());
    Ok(())
}

fn look_up<T: Clone>(table: &[T], mut buffer: impl Buf) -> std::io::Result<T> {
    table
        .get(buffer.try_get_u32()? as usize)
        .cloned()
        .ok_or(std::io::ErrorKind::InvalidData.into())
}

impl foca::Codec<Identity> for TableCodec {
    type Error = std::io::Error;

    fn encode_header(
        &mut self,
        header: &Header<Identity>,
        buffer: impl BufMut,
    ) -> std::io::Result<()> {
        HEADERS.with_borrow_mut(|table| intern(table, header, buffer))
    }

    fn decode_header(&mut self, buffer: impl Buf) -> std::io::Result<Header<Identity>> {
        HEADERS.with_borrow(|table| look_up(table, buffer))
    }

    fn encode_member(&mut self, member: &Record, buffer: impl BufMut) -> std::io::Result<()> {
        RECORDS.with_borrow_mut(|table| intern(table, member, buffer))
    }

    fn decode_member(&mut self, buffer: impl Buf) -> std::io::Result<Record> {
        RECORDS.with_borrow(|table| look_up(table, buffer))
    }
}

/// Returns an identity whose addresses are derived from its ID.
pub fn node(id: &str, generation: u64) -> Identity {
    Identity::new(Member {
        id: NodeId::new(id).unwrap(),
        generation: Generation(generation),
        revision: 0,
        peer: format!("{id}:7101").into(),
        url: format!("ws://{id}:7001").into(),
        weight: 1,
        zone: None,
        metadata: Metadata::default(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    })
}

/// Creates the membership state of the node `id`, with one seed.
fn membership(id: &str, generation: u64) -> Membership<TableCodec> {
    let config = GossipConfig::default();
    Membership::new(
        node(id, generation),
        "test",
        vec!["seed:7101".into()],
        config,
        TableCodec,
        1,
    )
}

/// Runs an exchange between two memberships.
fn exchange(requester: &mut Membership<TableCodec>, responder: &mut Membership<TableCodec>) {
    let exchange = Exchange {
        feedback: HealthFeedback::default(),
        from: requester.own_record(),
        digest: requester.digest(),
        members: Vec::new(),
    };
    let response = responder.handle_exchange(NOW, exchange);
    requester.handle(NOW, Input::ExchangeResponse(response));
}

/// Delivers an exchange response from the peer `from` that contains `members`.
fn receive(membership: &mut Membership<TableCodec>, from: &str, members: Vec<Record>) {
    receive_from(membership, node(from, 1), members);
}

fn receive_from(membership: &mut Membership<TableCodec>, from: Identity, members: Vec<Record>) {
    let response = Exchange {
        feedback: HealthFeedback::default(),
        from: Record::alive(from),
        digest: 0,
        members,
    };
    membership.handle(NOW, Input::ExchangeResponse(response));
}

fn state(membership: &Membership<TableCodec>, id: &str) -> Option<MemberState> {
    let id = NodeId::new(id).unwrap();
    membership.view().member(&id).map(|member| member.state)
}

/// Drains outputs until one reports that this process was replaced, and returns the generation of
/// its replacement.
fn replaced_by(membership: &mut Membership<TableCodec>) -> Option<Generation> {
    std::iter::from_fn(|| membership.poll_output()).find_map(|output| match output {
        Output::Replaced { by, .. } => Some(by),
        _ => None,
    })
}

#[test]
fn only_a_new_node_accepts_records_of_unknown_dead_nodes() {
    let mut newcomer = membership("n1", 1);
    // The first response is accepted in full. By the second, the node has joined.
    receive(&mut newcomer, "n2", vec![Record::down(node("n3", 1))]);
    assert_eq!(state(&newcomer, "n3"), Some(MemberState::Down));
    receive(&mut newcomer, "n2", vec![Record::down(node("n4", 1))]);
    assert_eq!(
        state(&newcomer, "n4"),
        None,
        "other nodes may already have evicted the dead node"
    );
}

#[test]
fn a_node_that_has_not_joined_starts_an_exchange_with_the_first_caller() {
    let mut early = membership("n1", 1);
    let mut late = membership("n2", 1);
    let queried_peers = |membership: &mut Membership<TableCodec>| {
        let outputs = std::iter::from_fn(|| membership.poll_output());
        let peer = |output| match output {
            Output::Exchange(Target::Peer(peer), _) => Some(peer),
            _ => None,
        };
        outputs.filter_map(peer).collect::<Vec<_>>()
    };
    exchange(&mut late, &mut early);
    assert_eq!(queried_peers(&mut early), ["n2:7101".into()]);
    exchange(&mut early, &mut late);
    exchange(&mut late, &mut early);
    assert!(queried_peers(&mut early).is_empty(), "the node has joined");
}

#[test]
fn a_returning_member_cannot_back_its_verdict_with_a_fresh_suspicion() {
    let suspect = |id| Record::new(node(id, 1), 0, State::Suspect);
    let mut membership = membership("n1", 1);
    receive(&mut membership, "n2", vec![suspect("n3")]);
    receive(&mut membership, "n3", vec![suspect("n2")]);
    receive(&mut membership, "n3", vec![Record::down(node("n2", 1))]);
    assert_eq!(state(&membership, "n2"), Some(MemberState::Suspect));
    membership.on_timeout(NOW + REFUTATION_TIME);
    receive(&mut membership, "n3", vec![Record::down(node("n2", 1))]);
    assert_eq!(state(&membership, "n2"), Some(MemberState::Down));
}

#[test]
fn an_exchange_marks_a_known_member_as_down() {
    let mut membership = membership("n1", 1);
    receive(&mut membership, "n2", vec![Record::alive(node("n3", 1))]);
    receive(&mut membership, "n2", vec![Record::down(node("n3", 1))]);
    assert_eq!(state(&membership, "n3"), Some(MemberState::Down));
}

#[test]
fn a_member_that_was_just_suspect_cannot_declare_others_down() {
    let suspect = Record::new(node("n2", 1), 0, State::Suspect);
    let mut n1 = membership("n1", 1);
    let n2 = suspect.id().revised(|_| {});
    receive(&mut n1, "n3", vec![suspect]);
    receive_from(&mut n1, n2.clone(), Vec::new());
    receive_from(&mut n1, n2, vec![Record::down(node("n3", 1))]);
    assert_eq!(state(&n1, "n3"), Some(MemberState::Alive));
}

#[test]
fn dead_members_do_not_change_the_digest() {
    let mut one = membership("n1", 1);
    let mut other = membership("n2", 1);
    receive(&mut one, "n3", vec![Record::down(node("n4", 1))]);
    exchange(&mut one, &mut other);
    exchange(&mut other, &mut one);
    assert_eq!(one.digest(), other.digest());
}

#[test]
fn a_node_declared_down_rejoins_with_a_new_revision() {
    let mut membership = membership("n1", 7);
    receive(&mut membership, "n2", Vec::new());
    receive(&mut membership, "n2", vec![Record::down(node("n1", 7))]);
    let identity = membership.identity();
    assert_eq!((identity.generation, identity.revision), (Generation(7), 1));
}

#[test]
fn a_node_that_has_left_does_not_report_itself_as_alive() {
    let mut leaving = membership("n1", 1);
    let mut other = membership("n2", 1);
    leaving.handle(NOW, Input::Leave);
    exchange(&mut other, &mut leaving);
    assert_ne!(state(&other, "n1"), Some(MemberState::Alive));
    assert_eq!(leaving.next_deadline(), None);
}

#[test]
fn a_leave_is_noticed_even_if_its_packets_are_lost() {
    let mut leaving = membership("n1", 1);
    let mut other = membership("n2", 1);
    exchange(&mut leaving, &mut other);
    exchange(&mut other, &mut leaving);
    let draining = || Input::Drain {
        is_leaving: true,
        restarts: false,
    };
    leaving.handle(NOW, draining());
    other.handle(NOW, draining());
    while leaving.poll_output().is_some() {}
    leaving.handle(NOW, Input::Leave);
    while let Some(output) = leaving.poll_output() {
        if let Output::Exchange(Target::Peer(_), request) = output {
            other.handle_exchange(NOW, request);
        }
    }
    let view = other.view();
    let gone = view.member(&NodeId::new("n1").unwrap()).unwrap();
    assert_eq!((gone.state, gone.draining), (MemberState::Down, true));
}

#[test]
fn an_exchange_does_not_revive_a_refuted_suspicion() {
    let mut suspect = membership("n1", 1);
    let mut other = membership("n2", 1);
    exchange(&mut suspect, &mut other);
    receive(
        &mut suspect,
        "n2",
        vec![Record::new(node("n1", 1), 0, State::Suspect)],
    );
    let mut newcomer = membership("n3", 1);
    exchange(&mut newcomer, &mut suspect);
    receive(
        &mut newcomer,
        "n2",
        vec![Record::new(node("n1", 1), 0, State::Suspect)],
    );
    assert_eq!(state(&newcomer, "n1"), Some(MemberState::Alive));
}

#[test]
fn a_suspect_is_notified_until_it_refutes_the_suspicion() {
    let mut suspect = membership("n1", 1);
    let mut other = membership("n2", 1);
    exchange(&mut suspect, &mut other);
    exchange(&mut other, &mut suspect);
    let rumor = Record::new(node("n1", 1), 0, State::Suspect);
    receive(&mut other, "n3", vec![rumor]);
    assert_eq!(state(&other, "n1"), Some(MemberState::Suspect));
    // Drop all gossip about the suspect.
    let _ = std::iter::from_fn(|| other.poll_output()).count();
    other.on_timeout(NOW);
    let request = std::iter::from_fn(|| other.poll_output()).find_map(|output| match output {
        Output::Exchange(Target::Peer(peer), exchange) if &*peer == "n1:7101" => Some(exchange),
        _ => None,
    });
    let response = suspect.handle_exchange(NOW, request.unwrap());
    other.handle(NOW, Input::ExchangeResponse(response));
    assert_eq!(state(&other, "n1"), Some(MemberState::Alive));
}

#[test]
fn a_restarted_node_takes_a_higher_generation_than_its_previous_process() {
    let same_address = Record::alive(node("n1", 9));
    let elsewhere = node("n1", 9).revised(|parts| parts.peer = "other:7101".into());
    // The cluster remembers generation 9, so the node must advance from 5 to 10.
    for (accepted, former) in [
        (true, same_address),
        (true, Record::down(elsewhere.clone())),
        (false, Record::alive(elsewhere)),
    ] {
        let mut membership = membership("n1", 5);
        if accepted {
            receive(&mut membership, "n2", Vec::new());
        }
        receive(&mut membership, "n2", vec![former]);
        assert_eq!(membership.identity().generation, Generation(10));
        assert_eq!(replaced_by(&mut membership), None);
    }
}

#[test]
fn a_newer_process_with_the_same_id_stops_this_one_without_gossip() {
    let mut membership = membership("n1", 5);
    receive(&mut membership, "n2", Vec::new());
    let duplicate = node("n1", 9).revised(|parts| parts.peer = "other:7101".into());
    receive_from(&mut membership, duplicate, Vec::new());
    assert_eq!(replaced_by(&mut membership), Some(Generation(9)));
    let mut rest = std::iter::from_fn(|| membership.poll_output());
    assert!(rest.all(|output| matches!(output, Output::ViewChanged(_))));
    assert_eq!(membership.next_deadline(), None);
}

#[test]
fn the_last_generation_cannot_be_exceeded() {
    let mut membership = membership("n1", 5);
    receive(&mut membership, "n2", Vec::new());
    let last = Generation::END - 1;
    receive(
        &mut membership,
        "n2",
        vec![Record::alive(node("n1", last - 1))],
    );
    assert_eq!(membership.identity().generation, Generation(last));
    receive(&mut membership, "n2", vec![Record::alive(node("n1", last))]);
    assert_eq!(
        replaced_by(&mut membership),
        None,
        "the record is the node's own"
    );

    let mut membership = self::membership("n1", 5);
    receive_from(&mut membership, node("n1", last), Vec::new());
    assert_eq!(replaced_by(&mut membership), Some(Generation(last)));
    let response = membership.handle_exchange(
        NOW,
        Exchange {
            feedback: HealthFeedback::default(),
            from: Record::alive(node("n2", 1)),
            digest: 0,
            members: Vec::new(),
        },
    );
    let records = response.members.iter().chain([&response.from]);
    assert!(
        records
            .map(Record::id)
            .all(|node| node.generation.0 < Generation::END),
        "other nodes can decode the response"
    );
}

#[test]
fn one_packet_reveals_a_duplicate_node_id() {
    let mut membership = membership("n1", 5);
    receive(&mut membership, "n2", Vec::new());
    let duplicate = node("n1", 9).revised(|parts| parts.peer = "other:7101".into());
    let header = foca::Header {
        src: duplicate,
        src_incarnation: 0,
        dst: membership.identity().clone(),
        message: foca::Message::Announce,
    };
    let mut packet = Vec::new();
    foca::Codec::encode_header(&mut TableCodec, &header, &mut packet).unwrap();
    membership.handle(NOW, Input::Packet(packet.into()));
    assert_eq!(replaced_by(&mut membership), Some(Generation(9)));
}

#[test]
fn an_older_process_with_the_same_id_is_ignored() {
    let mut membership = membership("n1", 5);
    receive(&mut membership, "n2", Vec::new());
    let earlier = node("n1", 3).revised(|parts| parts.peer = "other:7101".into());
    receive(&mut membership, "n2", vec![Record::alive(earlier)]);
    assert_eq!(replaced_by(&mut membership), None);
    assert_eq!(*membership.identity(), node("n1", 5));
}

/// Encodes a gossip packet that contains `members`.
fn packet(from: Identity, to: &Membership<TableCodec>, members: &[Record]) -> Bytes {
    let header = foca::Header {
        src: from,
        src_incarnation: 0,
        dst: to.identity().clone(),
        message: foca::Message::Gossip,
    };
    let mut packet = Vec::new();
    foca::Codec::encode_header(&mut TableCodec, &header, &mut packet).unwrap();
    if !members.is_empty() {
        let count = u16::try_from(members.len()).unwrap();
        packet.extend_from_slice(&count.to_be_bytes());
    }
    for member in members {
        foca::Codec::encode_member(&mut TableCodec, member, &mut packet).unwrap();
    }
    packet.into()
}

#[test]
fn invalid_records_are_rejected() {
    let elsewhere = |id: &str| node(id, 1).revised(|parts| parts.peer = "192.168.0.1:1".into());
    let networks = || vec!["10.0.0.0/8".parse().unwrap()];
    let records = vec![
        Record::alive(elsewhere("n3")),
        Record::alive(node("n4", 1)),
        Record::alive(node("n5", u64::MAX >> 11)),
    ];
    let mut by_exchange = membership("n1", 1).with_networks(networks());
    by_exchange.set_wall_clock(1_732_350_000_123);
    receive(&mut by_exchange, "n2", records.clone());
    let mut by_packet = membership("n1", 1).with_networks(networks());
    by_packet.set_wall_clock(1_732_350_000_123);
    let gossip = packet(node("n2", 1), &by_packet, &records);
    by_packet.handle(NOW, Input::Packet(gossip));
    for membership in [&mut by_exchange, &mut by_packet] {
        assert_eq!(state(membership, "n2"), Some(MemberState::Alive));
        assert_eq!(state(membership, "n4"), Some(MemberState::Alive));
        assert_eq!(
            state(membership, "n3"),
            None,
            "n3 is outside the peer networks"
        );
        assert_eq!(
            state(membership, "n5"),
            None,
            "the generation of n5 is in the future"
        );
        let rejected = membership.take_rejected().unwrap();
        assert_eq!((rejected.count, rejected.node.as_str()), (2, "n5"));
        assert!(rejected.reason.contains("a day ahead"), "{rejected:?}");
        assert_eq!(membership.take_rejected(), None);
    }
}

#[test]
fn senders_with_invalid_records_are_ignored() {
    let invalid = node("n2", 1).revised(|parts| parts.url = "http://n2".into());
    let mut membership = membership("n1", 1);
    let members = [Record::alive(node("n3", 1))];
    let gossip = packet(invalid.clone(), &membership, &members);
    membership.handle(NOW, Input::Packet(gossip));
    let exchange = Exchange {
        feedback: HealthFeedback::default(),
        from: Record::alive(invalid.clone()),
        digest: 0,
        members: members.to_vec(),
    };
    membership.handle_exchange(NOW, exchange);
    receive_from(&mut membership, invalid, members.to_vec());
    assert_eq!(membership.view().members.len(), 1);
    assert!(!membership.view().accepted);
    // One rejection each for the packet, the exchange request and the exchange response.
    assert_eq!(
        membership.take_rejected().map(|rejected| rejected.count),
        Some(3)
    );
}

#[test]
fn an_impossible_generation_for_the_local_id_is_ignored() {
    let mut membership = membership("n1", 5);
    membership.set_wall_clock(1_732_350_000_123);
    receive(&mut membership, "n2", Vec::new());
    let absurd = Record::alive(node("n1", (1 << 53) - 1));
    receive(&mut membership, "n2", vec![absurd]);
    assert_eq!(*membership.identity(), node("n1", 5));
    assert_eq!(replaced_by(&mut membership), None);
}

#[test]
fn a_duplicate_node_id_must_be_confirmed_first_hand() {
    let mut membership = membership("n1", 5);
    receive(&mut membership, "n2", Vec::new());
    let duplicate = node("n1", 9).revised(|parts| parts.peer = "other:7101".into());
    let rumor = || vec![Record::alive(duplicate.clone())];
    receive(&mut membership, "n2", rumor());
    receive(&mut membership, "n2", rumor());
    let outputs: Vec<Output> = std::iter::from_fn(|| membership.poll_output()).collect();
    let queries = outputs.iter().filter(|output| {
        let target = Target::Peer(Arc::clone(&duplicate.peer));
        matches!(output, Output::Exchange(to, _) if *to == target)
    });
    assert_eq!(
        queries.count(),
        1,
        "one exchange with the other process: {outputs:?}"
    );
    assert!(
        !outputs
            .iter()
            .any(|output| matches!(output, Output::Replaced { .. }))
    );
    // Only a response from the duplicate itself stops this process.
    receive_from(&mut membership, duplicate, Vec::new());
    assert_eq!(replaced_by(&mut membership), Some(Generation(9)));
}

#[test]
fn a_renewed_identity_replaces_the_old_one_of_the_same_process() {
    let before = node("n1", 7);
    let after = before.revised(|_| {});
    assert_eq!(after.generation, before.generation);
    assert!(after.win_addr_conflict(&before));
    assert!(!before.win_addr_conflict(&after));
    assert!(!after.supersedes(&before), "both are the same process");
}

#[test]
fn identities_with_the_same_id_have_exactly_one_winner() {
    let elsewhere = node("n1", 7).revised(|parts| parts.peer = "other:7101".into());
    let all = [
        node("n1", 7),
        node("n1", 7).revised(|_| {}).revised(|_| {}),
        node("n1", 8),
        elsewhere.clone(),
        elsewhere.revised(|_| {}),
    ];
    for (index, one) in all.iter().enumerate() {
        for other in &all[index + 1..] {
            let wins = [one.win_addr_conflict(other), other.win_addr_conflict(one)];
            assert_ne!(wins[0], wins[1], "{one:?} {other:?}");
        }
    }
}

const MS: Duration = Duration::from_millis(1);

#[test]
fn gossip_rounds_stop_while_there_is_no_news_and_resume_immediately() {
    let config = GossipConfig {
        // Keep the silent peer from being suspected, which would be news.
        probe_period: Duration::from_secs(600),
        ..GossipConfig::default()
    };
    let mut n1 = Membership::new(node("n1", 1), "test", Vec::new(), config, TableCodec, 1);
    receive(&mut n1, "n2", Vec::new());
    let mut now = NOW;
    while now < 20 * NOW {
        now = n1.next_deadline().unwrap().max(now);
        n1.on_timeout(now);
    }
    assert_eq!(n1.next_deadline(), Some(n1.exchange_at));

    receive(&mut n1, "n3", Vec::new());
    assert_eq!(n1.next_deadline(), Some(now));
    while n1.poll_output().is_some() {}
    n1.on_timeout(now);
    assert!(matches!(n1.poll_output(), Some(Output::Send(..))));
}

/// Schedules `timer` to fire after the given delay.
fn schedule_timer(mut runtime: &mut FocaRuntime, after: Duration, timer: Timer<Identity>) {
    runtime.submit_after(timer, after);
}

/// Sets the clock to `now` and drains the timers that are due.
fn take_due_timers(runtime: &mut FocaRuntime, now: Duration) -> Vec<Timer<Identity>> {
    runtime.set_now(now);
    std::iter::from_fn(|| runtime.due_timer()).collect()
}

#[test]
fn timers_fire_in_deadline_order() {
    let mut runtime = FocaRuntime::default();
    schedule_timer(&mut runtime, 30 * MS, Timer::PeriodicGossip(1));
    schedule_timer(&mut runtime, 10 * MS, Timer::PeriodicGossip(2));
    schedule_timer(&mut runtime, 20 * MS, Timer::PeriodicGossip(3));
    assert_eq!(runtime.next_timer(), Some(10 * MS));
    assert_eq!(take_due_timers(&mut runtime, 9 * MS), []);
    let both = [Timer::PeriodicGossip(2), Timer::PeriodicGossip(3)];
    assert_eq!(take_due_timers(&mut runtime, 29 * MS), both);
    assert_eq!(runtime.next_timer(), Some(30 * MS));
}

#[test]
fn an_indirect_probe_comes_before_the_next_probe_at_the_same_time() {
    let mut runtime = FocaRuntime::default();
    let probed_id = node("n1", 1);
    let indirect = Timer::SendIndirectProbe {
        probed_id,
        token: 0,
    };
    schedule_timer(&mut runtime, MS, Timer::ProbeRandomMember(0));
    schedule_timer(&mut runtime, MS, indirect.clone());
    let both = [indirect, Timer::ProbeRandomMember(0)];
    assert_eq!(take_due_timers(&mut runtime, MS), both);
}

#[test]
fn a_long_pause_postpones_all_timers() {
    let mut runtime = FocaRuntime::default();
    schedule_timer(&mut runtime, 100 * MS, Timer::PeriodicGossip(1));
    schedule_timer(&mut runtime, 300 * MS, Timer::PeriodicGossip(2));
    // The first timer is 1000 ms late, so the second moves from 300 ms to 1300 ms.
    runtime.set_now(1100 * MS);
    runtime.postpone_late_timers();
    assert_eq!(
        take_due_timers(&mut runtime, 1100 * MS),
        [Timer::PeriodicGossip(1)]
    );
    assert_eq!(runtime.next_timer(), Some(1300 * MS));
}

#[test]
fn a_timer_that_is_set_after_a_pause_is_not_postponed() {
    let mut runtime = FocaRuntime::default();
    schedule_timer(&mut runtime, 100 * MS, Timer::PeriodicGossip(1));
    runtime.set_now(60_000 * MS);
    schedule_timer(&mut runtime, 200 * MS, Timer::PeriodicGossip(2));
    runtime.postpone_late_timers();
    assert_eq!(take_due_timers(&mut runtime, 60_200 * MS).len(), 2);
}

#[test]
fn a_change_in_slowdown_does_not_hide_a_pause() {
    let mut runtime = FocaRuntime::default();
    schedule_timer(&mut runtime, 125 * MS, Timer::PeriodicGossip(1));
    schedule_timer(&mut runtime, 375 * MS, Timer::PeriodicGossip(2));
    runtime.set_now(1125 * MS);
    runtime.set_slowdown(2.0);
    runtime.postpone_late_timers();
    assert_eq!(
        take_due_timers(&mut runtime, 1125 * MS),
        [Timer::PeriodicGossip(1)]
    );
    assert_eq!(runtime.next_timer(), Some(1625 * MS));
}

#[test]
fn a_long_takeover_does_not_keep_the_startup_threshold() {
    let mut n1 = membership("n1", 1);
    n1.set_starting(true);
    n1.on_timeout(STARTUP_MAX);
    assert_eq!(n1.cohort(), 1);
    n1.on_timeout(STARTUP_MAX + MS);
    assert_eq!(n1.cohort(), 0);
}

#[test]
fn a_short_delay_does_not_postpone_timers() {
    let mut runtime = FocaRuntime::default();
    schedule_timer(&mut runtime, 100 * MS, Timer::PeriodicGossip(1));
    schedule_timer(&mut runtime, 300 * MS, Timer::PeriodicGossip(2));
    runtime.set_now(200 * MS);
    runtime.postpone_late_timers();
    assert_eq!(take_due_timers(&mut runtime, 300 * MS).len(), 2);
}

#[test]
fn the_clock_never_goes_backwards() {
    let mut runtime = FocaRuntime::default();
    runtime.set_now(5 * MS);
    runtime.set_now(3 * MS);
    schedule_timer(&mut runtime, MS, Timer::PeriodicGossip(1));
    // The delay of 1 ms counts from 5 ms, not from 3 ms.
    assert_eq!(runtime.next_timer(), Some(6 * MS));
}

// ---- Record validation ----

const CLOCK: u64 = 1_732_350_000_123;

fn record_filter() -> RecordFilter {
    RecordFilter {
        networks: vec!["10.0.0.0/8".parse().unwrap(), "fd00::/8".parse().unwrap()],
        unix_ms: Some(CLOCK),
        ..RecordFilter::new(node("me", CLOCK))
    }
}

/// Applies `change` to a valid record and validates the result.
fn check(change: impl FnOnce(&mut Member)) -> Result<(), InvalidRecord> {
    record_filter().check(&node("n1", CLOCK).revised(change))
}

#[test]
fn valid_records_are_accepted() {
    assert_eq!(check(|_| {}), Ok(()));
    for peer in [
        "10.1.2.3:7101",
        "[fd00::1]:7101",
        "[::ffff:10.0.0.1]:1",
        "n1.svc:7101",
    ] {
        assert_eq!(check(|member| member.peer = peer.into()), Ok(()), "{peer}");
    }
    assert_eq!(
        check(|member| member.url = "wss://n1.example/ring".into()),
        Ok(())
    );
}

#[test]
fn a_generation_may_be_a_day_ahead() {
    let check_generation = |generation| check(|member| member.generation = Generation(generation));
    assert_eq!(check_generation(1), Ok(()));
    assert_eq!(check_generation(CLOCK + DAY_MS), Ok(()));
    assert!(
        check_generation(CLOCK + DAY_MS + 1)
            .unwrap_err()
            .to_string()
            .contains("ahead")
    );
    assert!(
        check_generation(0)
            .unwrap_err()
            .to_string()
            .contains("1 to 2^53")
    );
    assert!(
        check_generation(1 << 53)
            .unwrap_err()
            .to_string()
            .contains("1 to 2^53")
    );
    let without_a_clock = RecordFilter::new(node("me", 1));
    assert_eq!(without_a_clock.check(&node("n1", (1 << 53) - 1)), Ok(()));
}

#[test]
fn a_clock_that_is_set_back_is_ignored() {
    let mut record_filter = record_filter();
    record_filter.set_clock(CLOCK - 10 * DAY_MS);
    assert_eq!(record_filter.check(&node("n1", CLOCK)), Ok(()));
    record_filter.set_clock(CLOCK + DAY_MS);
    assert_eq!(record_filter.check(&node("n1", CLOCK + 2 * DAY_MS)), Ok(()));
}

#[test]
fn clocks_may_differ_by_a_day() {
    let [n1, n2] = ["n1", "n2"].map(|id| NodeId::new(id).unwrap());
    let differ = |caller_ms| clock_skew_error(&n1, caller_ms, &n2, CLOCK);
    assert_eq!(differ(CLOCK - DAY_MS), None);
    assert_eq!(differ(CLOCK + DAY_MS), None);
    let behind = differ(CLOCK - DAY_MS - 1).unwrap();
    assert!(behind.contains("n1 is more than a day behind that of n2"));
    let ahead = differ(CLOCK + DAY_MS + 1).unwrap();
    assert!(ahead.contains("ahead of that of n2"), "{ahead}");
}

#[test]
fn addresses_must_be_valid_and_in_the_peer_networks() {
    for (peer, reason) in [
        ("", "peer address is invalid"),
        ("n1", "peer address is invalid"),
        ("n1:0", "peer address is invalid"),
        ("0.0.0.0:7101", "peer address is invalid"),
        ("http://n1:7101", "peer address is invalid"),
        ("n1/x:1", "peer address is invalid"),
        ("u@n1:1", "peer address is invalid"),
        ("192.168.0.1:7101", "--peer-networks"),
        ("[fe80::1]:7101", "--peer-networks"),
        ("[::ffff:11.0.0.1]:7101", "--peer-networks"),
    ] {
        let rejected = check(|member| member.peer = peer.into())
            .unwrap_err()
            .to_string();
        assert!(rejected.contains(reason), "{peer}: {rejected}");
    }
    for url in [
        "",
        "http://n1:7001",
        "ws://",
        "ws://n1/?x",
        "ws://u@n1",
        "ws://n1\r\nx",
    ] {
        let rejected = check(|member| member.url = url.into())
            .unwrap_err()
            .to_string();
        assert!(rejected.contains("URL is invalid"), "{url}: {rejected}");
    }
    let anywhere = RecordFilter::new(node("me", 1));
    let node = node("n1", 1).revised(|member| member.peer = "192.168.0.1:1".into());
    assert_eq!(anywhere.check(&node), Ok(()));
}

#[test]
fn a_new_node_exchanges_eagerly_only_while_the_cluster_is_forming() {
    let next_interval = |membership: &mut Membership<TableCodec>| {
        membership.exchange();
        membership.exchange_at.saturating_sub(NOW)
    };
    let eager = EAGER_INTERVAL.mul_f64(1.2);
    let mut membership = membership("a", 1);
    receive(&mut membership, "b", Vec::new());
    assert!(next_interval(&mut membership) <= eager);
    assert!(
        next_interval(&mut membership) <= eager,
        "the seed is missing"
    );
    receive(&mut membership, "seed", Vec::new());
    assert!(
        next_interval(&mut membership) <= eager,
        "the members have changed"
    );
    assert!(next_interval(&mut membership) > eager);
}
