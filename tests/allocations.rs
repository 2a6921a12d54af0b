//! Measures the allocations needed to send a message between two nodes, and the memory used per
//! membership.
//!
//! This is a separate test binary because the counting allocator is global to the process.

use std::alloc::System;
use std::io::{BufRead as _, BufReader, Read as _, Write as _};
use std::net::TcpStream;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost::id::{NodeId, RoomName, StreamKey, UserId};
use ringpost::{Config, Node};
use ringpost_chat::{Budget, EpochId, Grant, Operation, Process, Replica, Version};
use ringpost_cluster::map::{Entry, Incarnation, ListedReplica, Owner};
use ringpost_cluster::ring::PartitionId;
use ringpost_replication::{IncarnationStatus, Members, Partition, Step};
use stats_alloc::{INSTRUMENTED_SYSTEM, StatsAlloc};

#[global_allocator]
static ALLOCATOR: &StatsAlloc<System> = &INSTRUMENTED_SYSTEM;

/// Serializes the tests, since they share the allocator's counters.
static SERIAL: Mutex<()> = Mutex::new(());

const TIMEOUT: Duration = Duration::from_secs(60);
const WRITES_PER_ROUND: usize = 40;
/// A round that exceeds its limit is retried, because on a busy machine, background work can
/// disturb nearly every write.
const ROUNDS_MAX: usize = 10;

/// A WebSocket client that does not allocate after the handshake.
struct Client(BufReader<TcpStream>);

impl Client {
    /// Returns `None` if the node rejects or redirects the user.
    fn connect(node: &Node, user: &str) -> Option<Self> {
        let address = node.ready().url.trim_start_matches("ws://");
        let mut socket = TcpStream::connect(address).expect("failed to connect");
        socket.set_nodelay(true).ok()?;
        socket.set_read_timeout(Some(TIMEOUT)).ok()?;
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

    /// Reads the next text message, skipping pings, and asserts that it contains `part`.
    fn expect(&mut self, part: &str) {
        let mut buffer = [0; 1024];
        let mut read =
            |buffer: &mut [u8]| self.0.read_exact(buffer).expect("failed to read a frame");
        read(&mut buffer[..2]);
        let is_ping = buffer[0] == 0x89;
        let mut length = usize::from(buffer[1]);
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

/// Builds a client text frame with an all-zero mask. `text` must be at least 126 bytes long.
fn frame(text: &str) -> Vec<u8> {
    let length = u16::try_from(text.len()).expect("text too long");
    let head = [[0x81, 0xfe], length.to_be_bytes(), [0, 0], [0, 0]];
    [head.as_flattened(), text.as_bytes()].concat()
}

/// Returns the number of allocations and reallocations per message, rounded down, when the sender
/// writes `batch_size` messages at a time.
///
/// Ticks and gossip also allocate, so a total over many writes would be higher on a slower machine.
/// Instead, each write is measured separately. Writes that no timer interrupts have nearly
/// identical counts, and the rest have higher ones, so the result is the 10th percentile. The
/// minimum would be unreliable, because the tail end of one write's work can be attributed to the
/// next.
fn count(
    sender: &mut Client,
    receiver: &mut Client,
    to: &str,
    qos: u8,
    batch_size: usize,
    round: usize,
) -> usize {
    let body = "x".repeat(128);
    let count_write = |write| {
        let send = |number| {
            let id = format!(r#""id":"{batch_size}.{round}.{write}.{number}","#);
            let id = if qos == 0 { "" } else { &id };
            frame(&format!(
                r#"{{"type":"send",{id}"to":{{"user":"{to}"}},"qos":{qos},"body":"{body}"}}"#
            ))
        };
        let frames: Vec<_> = (0..batch_size).flat_map(send).collect();
        let before = ALLOCATOR.stats();
        sender
            .0
            .get_mut()
            .write_all(&frames)
            .expect("failed to write");
        for _ in 0..batch_size {
            receiver.expect(&body);
            if qos == 1 {
                sender.expect("accepted");
            }
        }
        let change = ALLOCATOR.stats() - before;
        (change.allocations + change.reallocations) / batch_size
    };
    let mut counts: Vec<_> = (0..WRITES_PER_ROUND).map(count_write).collect();
    counts.sort_unstable();
    counts[WRITES_PER_ROUND / 10 - 1]
}

#[test]
fn cross_node_messages_stay_within_their_allocation_budget() {
    let _guard = SERIAL.lock();
    let runtime = tokio::runtime::Runtime::new().expect("a runtime");
    let start = |id, seeds| {
        let mut config = Config::new(NodeId::new(id).expect("valid ID"));
        let any = "127.0.0.1:0".parse().expect("an address");
        (config.listen, config.peer_listen, config.admin_listen) = (any, any, any);
        (config.insecure_users, config.seeds, config.threads) = (true, seeds, Some(1));
        (config.limits.message_rate, config.limits.message_burst) = (1_000_000, 1_000_000);
        (config.inbox.messages_max, config.inbox.bytes_max) = (100_000, 1 << 24);
        (config.inbox.dedupe_ids_max, config.min_members) = (100_000, 2);
        runtime
            .block_on(Node::start(config))
            .expect("failed to start the node")
    };
    let first = start("n1", Vec::new());
    let second = start("n2", vec![first.ready().peer.clone()]);
    let deadline = Instant::now() + TIMEOUT;
    while first.why_not_ready().or(second.why_not_ready()).is_some() {
        assert!(Instant::now() < deadline, "the nodes did not become ready");
        std::thread::sleep(Duration::from_millis(10));
    }
    let connect_owned_user = |node| {
        let mut users = (0..40).map(|number| format!("u{number}"));
        let found = users.find_map(|user| Some((Client::connect(node, &user)?, user)));
        found.expect("the node owns none of the users")
    };
    let ((mut sender, _), (mut receiver, to)) =
        (connect_owned_user(&first), connect_owned_user(&second));
    let bounds = [(0, 1, 24), (0, 32, 3), (1, 1, 77), (1, 32, 13)];
    let within_limit = bounds.map(|(qos, batch_size, limit)| {
        (0..ROUNDS_MAX).any(|round| {
            let count = count(&mut sender, &mut receiver, &to, qos, batch_size, round);
            println!(
                "qos {qos}, batch of {batch_size}: {count} allocations per message, limit {limit}"
            );
            count <= limit
        })
    });
    assert_eq!(within_limit, [true; 4]);
}

/// Returns the process's heap usage, assuming the worst-case allocator overhead of 16 bytes per
/// block.
fn allocated() -> usize {
    let stats = ALLOCATOR.stats();
    stats.bytes_allocated - stats.bytes_deallocated + 16 * (stats.allocations - stats.deallocations)
}

/// Returns a partition map entry whose only replica is on the owner.
fn owned_by(member: &IncarnationStatus) -> Arc<Entry> {
    let node = member.node.clone();
    let incarnation = member.incarnation;
    let process = member.process;
    Arc::new(Entry {
        epoch: EpochId::numbered(1),
        owner: Some(Owner {
            incarnation,
            process,
        }),
        listed: vec![ListedReplica {
            node,
            directory: ringpost_cluster::map::DirectoryId(1),
            incarnation,
            first: 0,
        }],
        ..Entry::default()
    })
}

/// Models 1,000,000 memberships across 4,096 partitions at 1% scale, measured on the owner.
#[test]
fn membership_takes_at_most_250_bytes_and_is_accounted_accurately() {
    const PARTITIONS: usize = 41;
    const ROOMS: usize = 100;
    const USERS: usize = 1000;
    const MEMBERS: usize = 100;
    let _guard = SERIAL.lock();
    let live = [Process::default()];
    let version = Version(1);
    let incarnations = [IncarnationStatus {
        node: NodeId::new("n1").expect("valid ID"),
        incarnation: Incarnation(1),
        process: live[0],
        is_live: true,
        intent: ringpost_cluster::ring::view::Intent::Stay,
        has_disk: false,
        had_replicas: false,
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
    let mut partitions: Vec<_> = (0..PARTITIONS).map(open).collect();
    let mut apply = |name: usize, plan: &mut dyn FnMut(&Replica) -> Vec<Operation>| {
        let partition = &mut partitions[name % PARTITIONS];
        let operations = plan(partition.replica().expect("the partition is open"));
        partition.append_all(&mut Step::new(members), &operations);
    };
    let before = allocated();
    for number in 0..ROOMS {
        let name = RoomName::new(&format!("room-{}", 1000 + number)).expect("a valid name");
        let room = StreamKey::Room(name);
        let user_indices = (0..MEMBERS).map(|member| (number * MEMBERS + member) % USERS);
        let user = |index| UserId::new(&format!("user-{}", 10_000 + index)).expect("valid ID");
        let users: Vec<_> = user_indices.map(user).collect();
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
            let index = change.user.as_str()["user-".len()..].parse();
            apply(index.expect("a number"), &mut |copy| {
                Vec::from_iter(copy.index_operation(change))
            });
        }
    }
    for partition in &mut partitions {
        partition.expire_member_log(members.now + 60_000);
    }
    let [actual, counted] =
        [allocated() - before, budget.usage().total()].map(|bytes| bytes / (ROOMS * MEMBERS));
    println!("a membership takes {actual} bytes, and counts as {counted}");
    assert!(actual <= 250 && actual.abs_diff(counted) <= counted / 20);
}
