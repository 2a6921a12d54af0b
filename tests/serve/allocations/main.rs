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
use ringpost_chat::features::{members, room_index, tally};
use ringpost_chat::{
    Budget, Context, Grant, Operation, PartitionSet, Process, Replica, SenderTombstones, Store,
    Version,
};
use ringpost_cluster::ring::PartitionId;
use ringpost_common::metrics::counters::Counters;
use ringpost_map::fixture;
use ringpost_messaging::auth::access::Rules;
use ringpost_messaging::subsystem::testing::{partition_config, view_of};
use ringpost_replication::{LocalDisk, Owners, Placement};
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

/// Discards a store's effects and events.
fn drain(store: &mut Store<()>) {
    while store.next_effect().is_some() || store.next_event().is_some() {}
}

/// Models 1,000,000 memberships across 4,096 partitions at 1% scale, measured on the owner.
#[test]
fn membership_takes_at_most_250_bytes_and_is_accounted_accurately() {
    const PARTITIONS: usize = 41;
    const ROOMS: usize = 100;
    const USERS: usize = 1000;
    const MEMBERS: usize = 100;
    let _guard = SERIAL.lock();
    let version = Version(1);
    let view = view_of("n1", &["n1"]);
    let map = Arc::new(fixture::initialized(&view));
    let config = partition_config();
    let mut ctx = Context {
        cluster: ringpost_replication::Context {
            now: Duration::from_secs(1),
            view: &view,
            map: &map,
            has_quorum: true,
            is_cut_off: false,
            placement: &Placement::new(&view, &fixture::map_state(&map, &view.me)),
            owners: &Owners::new(view.partitions),
            replication: &config.replication,
            disk: LocalDisk::Normal,
        },
        unix_us: version.0,
        sent: &SenderTombstones::default(),
        config: &config,
        rules: &Rules::default(),
        counters: &Counters::default(),
    };
    let me = Process::from(view.me().expect("the node is a member"));
    let budget = Arc::new(Budget::default());
    let mut store = Store::new(PartitionSet::new(me, 0, 1, &budget, view.partitions));
    store.replicate(&ctx, |partitions| partitions.update(&ctx, true));
    store.take_opened();
    drain(&mut store);
    let mut apply = |name: usize, plan: &mut dyn FnMut(&Replica) -> Vec<Operation>| {
        let partition = PartitionId((name % PARTITIONS).try_into().expect("a small number"));
        let written = store.write(&ctx, partition, |tx| tx.append_all(plan(tx.replica())));
        written.expect("the partition is open");
        drain(&mut store);
    };
    let before = allocated();
    for number in 0..ROOMS {
        let name = RoomName::new(&format!("room-{}", 1000 + number)).expect("a valid name");
        let room = StreamKey::Room(name);
        let user_indices = (0..MEMBERS).map(|member| (number * MEMBERS + member) % USERS);
        let user = |index| UserId::new(&format!("user-{}", 10_000 + index)).expect("valid ID");
        let users: Vec<_> = user_indices.map(user).collect();
        apply(number, &mut |replica| {
            Vec::from_iter(tally::start_tally_operation(replica, &room, version))
        });
        apply(number, &mut |replica| {
            let add = |user| {
                members::add_member_operation(replica, &room, user, &Grant::default(), version)
            };
            users.iter().map(add).collect()
        });
        let mut changes = Vec::new();
        apply(number, &mut |replica| {
            changes.extend(room_index::pending(replica, replica.end()));
            changes
                .iter()
                .filter_map(|change| room_index::clear_pending_operation(replica, change))
                .collect()
        });
        for change in &changes {
            let index = change.user.as_str()["user-".len()..].parse();
            apply(index.expect("a number"), &mut |replica| {
                Vec::from_iter(room_index::index_operation(replica, change, 0))
            });
        }
    }
    // Let the owner's log of recent membership changes expire.
    ctx.cluster.now += Duration::from_secs(60);
    store.tick(&ctx);
    drain(&mut store);
    let [actual, counted] =
        [allocated() - before, budget.usage().total()].map(|bytes| bytes / (ROOMS * MEMBERS));
    println!("a membership takes {actual} bytes, and counts as {counted}");
    assert!(actual <= 250 && actual.abs_diff(counted) <= counted / 20);
}
