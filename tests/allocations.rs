//! Counts the allocations of two nodes for a message from one to the other, and the memory of memberships. This is a
//! program of its own, because the allocator counts for all threads.

use std::alloc::System;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost::{Config, Node};
use ringpost_chat::{Budget, EpochId, Grant, Operation, PartitionLog, Process, Version};
use ringpost_cluster::map::{Entry, Incarnation, NamedCopy, Owner};
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::{IncarnationStatus, Members, Partition, Step};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// The tests must not run at the same time.
static ALONE: Mutex<()> = Mutex::new(());

const PATIENCE: Duration = Duration::from_secs(60);
const WRITES_OF_ROUND: usize = 40;
/// A round that is over its bound is repeated, because a busy machine may have disturbed nearly all of its writes.
const ROUNDS_MAX: usize = 10;

/// A WebSocket client that allocates nothing after its handshake.
struct Client(BufReader<TcpStream>);

impl Client {
    /// Returns `None` if the node refuses the user or redirects it.
    fn connect(node: &Node, user: &str) -> Option<Self> {
        let address = node.ready().url.trim_start_matches("ws://");
        let mut socket = TcpStream::connect(address).expect("the node listens");
        socket.set_nodelay(true).ok()?;
        socket.set_read_timeout(Some(PATIENCE)).ok()?;
        let request = format!(
            "GET /ws?user={user} HTTP/1.1\r\nHost: {address}\r\nUpgrade: websocket\r\nConnection: Upgrade\r\n\
             Sec-WebSocket-Key: AAAAAAAAAAAAAAAAAAAAAA==\r\nSec-WebSocket-Version: 13\r\n\r\n"
        );
        socket.write_all(request.as_bytes()).ok()?;
        let mut client = Self(BufReader::new(socket));
        let head = (&mut client.0).lines().map_while(Result::ok);
        let head: Vec<_> = head.take_while(|line| !line.is_empty()).collect();
        head.first().filter(|status| status.contains(" 101 "))?;
        client.expect("welcome");
        Some(client)
    }

    /// Reads the next text, which must contain `part`.
    fn expect(&mut self, part: &str) {
        let mut buffer = [0; 1024];
        let mut read = |buffer: &mut [u8]| self.0.read_exact(buffer).expect("a frame");
        read(&mut buffer[..2]);
        let (is_ping, mut length) = (buffer[0] == 0x89, usize::from(buffer[1]));
        if length == 126 {
            read(&mut buffer[..2]);
            length = u16::from_be_bytes([buffer[0], buffer[1]]).into();
        }
        read(&mut buffer[..length]);
        if is_ping {
            return self.expect(part);
        }
        let text = String::from_utf8_lossy(&buffer[..length]);
        assert!(text.contains(part), "{text}");
    }
}

/// Returns a client's frame with a text of 126 bytes or more. Its mask changes nothing.
fn frame(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("a short text");
    let head = [[0x81, 0xfe], length.to_be_bytes(), [0, 0], [0, 0]];
    [head.as_flattened(), text.as_bytes()].concat()
}

/// Returns the allocations and reallocations for each message, rounded down, if the sender writes `together` messages at
/// once.
///
/// Ticks and gossip allocate, too, and a sum over many writes has the more of that the slower the machine is. So each write
/// is counted alone. All that no timer interrupts have nearly the same count, and the others have more. The result is the
/// count that a tenth of the writes keep to. The very lowest might be that of a write whose last work was counted for the next.
fn count(
    [sender, receiver]: [&mut Client; 2],
    to: &str,
    qos: u8,
    together: usize,
    round: usize,
) -> usize {
    let body = "x".repeat(128);
    let count_write = |write| {
        let send = |number| {
            let id = format!(r#""id":"{together}.{round}.{write}.{number}","#);
            let id = if qos == 0 { "" } else { &id };
            frame(&format!(
                r#"{{"type":"send",{id}"to":{{"user":"{to}"}},"qos":{qos},"body":"{body}"}}"#
            ))
        };
        let frames: Vec<_> = (0..together).flat_map(send).collect();
        let before = ALLOCATOR.stats();
        sender
            .0
            .get_mut()
            .write_all(&frames)
            .expect("the node reads");
        for _ in 0..together {
            receiver.expect(&body);
            if qos == 1 {
                sender.expect("accepted");
            }
        }
        let change = ALLOCATOR.stats() - before;
        (change.allocations + change.reallocations) / together
    };
    let mut counts: Vec<_> = (0..WRITES_OF_ROUND).map(count_write).collect();
    counts.sort_unstable();
    counts[WRITES_OF_ROUND / 10 - 1]
}

#[test]
fn a_message_between_two_nodes_needs_few_allocations() {
    let _alone = ALONE.lock();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let start = |id, seeds| {
        let mut config = Config::new(NodeId::new(id).expect("a valid id"));
        let any = "127.0.0.1:0".parse().expect("an address");
        (config.listen, config.peer_listen, config.admin_listen) = (any, any, any);
        (config.insecure_users, config.seeds, config.threads) = (true, seeds, Some(1));
        (config.limits.message_rate, config.limits.message_burst) = (1_000_000, 1_000_000);
        (config.inbox.messages_max, config.inbox.bytes_max) = (100_000, 1 << 24);
        (config.inbox.dedupe_ids_max, config.min_members) = (100_000, 2);
        runtime
            .block_on(Node::start(config))
            .expect("the node starts")
    };
    let first = start("n1", Vec::new());
    let second = start("n2", vec![first.ready().peer.clone()]);
    let deadline = Instant::now() + PATIENCE;
    while first.why_not_ready().or(second.why_not_ready()).is_some() {
        assert!(Instant::now() < deadline, "the nodes are not ready");
        std::thread::sleep(Duration::from_millis(10));
    }
    let at_home = |node| {
        let mut users = (0..40).map(|number| format!("u{number}"));
        let found = users.find_map(|user| Some((Client::connect(node, &user)?, user)));
        found.expect("the node owns some users")
    };
    let ((mut sender, _), (mut receiver, to)) = (at_home(&first), at_home(&second));
    let bounds = [(0, 1, 24), (0, 32, 3), (1, 1, 77), (1, 32, 13)];
    let within = bounds.map(|(qos, together, most)| {
        (0..ROUNDS_MAX).any(|round| {
            let count = count([&mut sender, &mut receiver], &to, qos, together, round);
            println!("qos {qos}, {together} at once: {count} allocations for each, at most {most}");
            count <= most
        })
    });
    assert_eq!(within, [true; 4]);
}

/// Returns the memory that the program has allocated, with the 16 bytes that an allocator adds to a block at most.
fn allocated() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated + 16 * (stats.allocations - stats.deallocations)
}

/// Returns the entry of a partition that has only its owner's copy.
fn owned_by(member: &IncarnationStatus) -> Arc<Entry> {
    let (node, incarnation, process) = (member.node.clone(), member.incarnation, member.process);
    Arc::new(Entry {
        epoch: EpochId::numbered(1),
        owner: Some(Owner { incarnation, process }),
        named: vec![NamedCopy {
            node,
            directory: ringpost_cluster::map::DirectoryId(1),
            incarnation,
            first: 0,
        }],
        ..Entry::default()
    })
}

/// This is a hundredth of 1,000,000 memberships in 4,096 partitions, at their owner.
#[test]
fn a_membership_and_its_index_entry_take_at_most_250_bytes_and_about_what_the_budget_counts() {
    const PARTITIONS: usize = 41;
    const ROOMS: usize = 100;
    const USERS: usize = 1000;
    const MEMBERS: usize = 100;
    let _alone = ALONE.lock();
    let (live, version) = ([Process::default()], Version(1));
    let incarnations = [IncarnationStatus {
        node: NodeId::new("n1").expect("a valid id"),
        incarnation: Incarnation(1),
        process: live[0],
        is_live: true,
        intent: ringpost_cluster::ring::view::Intent::Stay,
        has_disk: false,
        had_copies: false,
    }];
    let members = Members {
        now: 1000,
        clock: version,
        map: 1,
        me: Some(incarnations[0].incarnation),
        incarnations: &incarnations,
        missing: &[],
        has_majority: true,
        awaits_leases: false,
        preference: &live,
        zones: &[],
        replicas: 1,
        min_copies: 1,
        repair_after_ms: None,
        chunk_bytes: 1,
        delays: &[],
    };
    let budget = Arc::new(Budget::default());
    let open = |_| {
        let mut partition = Partition::<()>::new(PartitionId(0), live[0], Arc::clone(&budget));
        partition.update(&mut Step::new(members), &owned_by(&incarnations[0]));
        partition
    };
    let mut all: Vec<_> = (0..PARTITIONS).map(open).collect();
    let mut apply = |name: usize, plan: &mut dyn FnMut(&PartitionLog) -> Vec<Operation>| {
        let partition = &mut all[name % PARTITIONS];
        let operations = plan(partition.copy().expect("the partition is open"));
        partition.append_all(&mut Step::new(members), &operations);
    };
    let before = allocated();
    for number in 0..ROOMS {
        let name = RoomName::new(&format!("room-{}", 1000 + number)).expect("a valid name");
        let room = StreamKey::Room(name);
        let places = (0..MEMBERS).map(|member| (number * MEMBERS + member) % USERS);
        let user = |place| UserId::new(&format!("user-{}", 10_000 + place)).expect("a valid id");
        let users: Vec<_> = places.map(user).collect();
        apply(number, &mut |copy| {
            Vec::from_iter(copy.start_tally_operation(&room, version))
        });
        apply(number, &mut |copy| {
            let add = |user| copy.add_member_operation(&room, user, &Grant::default(), version);
            users.iter().map(add).collect()
        });
        let mut changes = Vec::new();
        apply(number, &mut |copy| {
            changes.extend(copy.pending(copy.end()));
            changes
                .iter()
                .filter_map(|change| copy.clear_pending_operation(change))
                .collect()
        });
        for change in &changes {
            let place = change.user.as_str()["user-".len()..].parse();
            apply(place.expect("a number"), &mut |copy| {
                Vec::from_iter(copy.index_operation(change))
            });
        }
    }
    for partition in &mut all {
        partition.expire_member_log(members.now + 60_000);
    }
    let [real, counted] =
        [allocated() - before, budget.usage().total()].map(|bytes| bytes / (ROOMS * MEMBERS));
    println!("a membership takes {real} bytes, and counts as {counted}");
    assert!(real <= 250 && real.abs_diff(counted) <= counted / 20);
}
