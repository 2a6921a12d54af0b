//! Fuzzes a node's router with arbitrary requests and replies from peers and clients.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use ringpost::config::{Config, MinReplicas, Quotas};
use ringpost::id::{Generation, NodeId, StreamKey, UserId};
use ringpost_chat::{FeedConfig, PartitionConfig, Resume, StreamLimits};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_common::rpc::{Call, Decoder, Payload, RpcType};
use ringpost_engine::router::{
    PeerLink, Recovery, ReplyQueue, Router, RouterConfig, Session, SessionConfig,
};
use ringpost_map::advertised::Storage;
use ringpost_map::{Coordinator, ExclusiveResources, MapState, PartitionMap, Registration, Token};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::conversations::requests;
use ringpost_messaging::presence::Query;
use ringpost_net::runtime::clock::Clock;
use ringpost_protocol::client::json::{encode, parse};
use ringpost_protocol::client::{Request as ClientRequest, RequestLimits};
use ringpost_protocol::link::catalog::RPCS;
use ringpost_protocol::link::commands::{CommandResult, RunCommands};
use ringpost_protocol::link::{Evict, PeerId, Reply, ReplyBody, Request, TrimFeed};
use ringpost_protocol::wire::{Replies, Requests, Wire as _};

const OUTBOUND_BYTES_MAX: usize = 64 * 1024;
/// Fewer partitions than a real node has, to keep each run fast.
const PARTITIONS: Partitions = Partitions(6);
const SESSIONS_MAX: usize = 3;
const START_MS: u64 = 1_732_350_000_123;

/// Small limits, so that inputs can fill a stream.
const LIMITS: StreamLimits = StreamLimits {
    unread_max: 4,
    unread_bytes_max: 4096,
    read_max: 4,
    read_bytes_max: 4096,
    age_max_ms: 60_000,
    ids_max: 8,
    when_full: ringpost_chat::WhenFull::Reject,
};

/// Two views, one with all three nodes and one without the last. They are cached because building
/// the rings would otherwise dominate the run time.
static VIEWS: LazyLock<[Arc<View>; 2]> = LazyLock::new(|| [view(3), view(2)]);

/// A partition map that all three nodes have joined, after the first elections. Its ID is a small
/// number, so that the fuzzer can guess it.
static MAP: LazyLock<PartitionMap> = LazyLock::new(|| {
    let mut map = PartitionMap::initial(1);
    for member in &VIEWS[0].members {
        let registration = Registration {
            node: member.id.clone(),
            process: member.generation,
            token: Token(1),
            inherited: Vec::new(),
            resources: ExclusiveResources {
                peer: Arc::clone(&member.peer),
                directory: None,
            },
            has_disk: false,
            had_replicas: false,
            is_leaving: false,
            has_drained: false,
        };
        map.apply(
            &registration
                .next_record(&map)
                .expect("the node has not joined yet"),
        );
    }
    elect(&mut map, &VIEWS[0]);
    map
});

fn elect(map: &mut PartitionMap, view: &View) {
    for record in Coordinator::new(None).decide(Duration::ZERO, 0, map, view, |_| true) {
        map.apply(&record);
    }
}

/// The input is a sequence of steps, each consisting of a kind byte, a big-endian 16-bit length and
/// that many bytes of data.
pub fn peer(data: &[u8]) {
    let mut node = Node::new();
    let mut rest = data;
    while let [kind, high, low, after @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (bytes, next) = after.split_at(length);
        rest = next;
        node.step(*kind, bytes);
        node.drain_outputs();
    }
}

#[derive(Debug, Default)]
struct FakeClock(AtomicU64);

impl Clock for FakeClock {
    fn now(&self) -> Instant {
        static START: LazyLock<Instant> = LazyLock::new(Instant::now);
        *START + Duration::from_millis(self.0.load(Ordering::Relaxed))
    }

    fn unix_ms(&self) -> u64 {
        START_MS + self.0.load(Ordering::Relaxed)
    }
}

struct Node {
    router: Router,
    map: PartitionMap,
    clock: Arc<FakeClock>,
    replies: Arc<ReplyQueue>,
    sessions: VecDeque<Arc<Session>>,
    /// The links that are currently connected. Each peer has at most one connection at a time.
    connected: Vec<Arc<PeerLink>>,
}

impl Node {
    fn new() -> Self {
        let clock = Arc::new(FakeClock::default());
        let shared: Arc<dyn Clock> = Arc::clone(&clock) as _;
        let router = Router::new(Arc::clone(&VIEWS[0]), config(), 1, shared);
        router.apply_view(Arc::clone(&VIEWS[0]));
        router.cluster.bootstrap();
        let mut node = Self {
            router,
            map: MAP.clone(),
            clock,
            connected: Vec::new(),
            replies: Arc::default(),
            sessions: VecDeque::new(),
        };
        node.publish_map();
        node.drain_outputs();
        node
    }

    fn publish_map(&self) {
        self.router.apply_map_state(MapState {
            map: Arc::new(self.map.clone()),
            incarnation: Some(self.map.members[self.router.me()].incarnation),
            lease_until: Duration::from_secs(u32::MAX.into()),
            voters: self.map.members.keys().cloned().collect(),
            ..MapState::default()
        });
    }

    fn step(&mut self, kind: u8, bytes: &[u8]) {
        let peer = PeerId {
            node: node_id(2 + usize::from(kind >> 7)),
            generation: Generation(START_MS),
        };
        match kind & 0xf {
            0..=4 => {
                let mut batch = Requests::decode(bytes).map_or(Vec::new(), |batch| batch.items);
                for (_, request) in &mut batch {
                    if let Request::Call(call) = request {
                        assert_call_round_trips(call);
                    }
                    wrap_partition(request);
                }
                self.router.peer_requests(&peer, batch, &self.replies);
            }
            5..=7 => {
                let batch = Replies::decode(bytes).map_or(Vec::new(), |batch| batch.items);
                batch.iter().for_each(assert_reply_round_trips);
                let topology = self.router.topology();
                if let Some(link) = topology.link(&peer.node) {
                    for reply in batch {
                        self.router.link_reply(link, reply);
                    }
                }
            }
            8 => self.advance_clock(u64::try_from(bytes.len()).unwrap_or(0) * 50),
            9 => self.advance_clock(100),
            10 => self.open(bytes),
            11 => self.client_request(bytes),
            12 => {
                if let Some(session) = self.sessions.pop_front() {
                    self.router.close(&session);
                }
            }
            13 => self.router.peer_opened(&peer.node),
            14 => self.toggle_link(&peer.node),
            _ => {
                let view = &VIEWS[bytes.len() % 2];
                self.router.apply_view(Arc::clone(view));
                elect(&mut self.map, view);
                self.publish_map();
            }
        }
    }

    fn toggle_link(&mut self, peer: &NodeId) {
        let topology = self.router.topology().clone();
        let Some(link) = topology.link(peer) else {
            return;
        };
        let up = self.connected.iter().position(|up| Arc::ptr_eq(up, link));
        if let Some(at) = up {
            self.connected.swap_remove(at);
            self.router.link_disconnected(link);
        } else {
            self.connected.push(Arc::clone(link));
            self.router.link_connected(link);
        }
    }

    fn advance_clock(&self, ms: u64) {
        self.clock.0.fetch_add(ms.max(1), Ordering::Relaxed);
        self.router.tick();
        self.router.fan_out_next();
    }

    fn open(&mut self, name: &[u8]) {
        let name = std::str::from_utf8(name).ok();
        let Some(Ok(user)) = name.map(UserId::new) else {
            return;
        };
        if self.sessions.len() < SESSIONS_MAX {
            self.sessions.push_back(self.router.open(SessionConfig {
                principal: Principal::without_token(user),
                onward: "hop=1".into(),
                sees_clients: false,
                needs_subscriptions: false,
                resume: Resume::Unread,
                may_move: true,
                room_positions: Vec::new(),
                recovery: Recovery::Partial,
            }));
        }
    }

    /// Dispatches a client request, as the `session` module would.
    fn client_request(&self, text: &[u8]) {
        let limits = RequestLimits {
            presence_users_max: 5,
            rooms_max: 5,
        };
        let (Some(session), Ok(text)) = (self.sessions.back(), std::str::from_utf8(text)) else {
            return;
        };
        let Ok(request) = parse(text, &limits) else {
            return;
        };
        match request {
            ClientRequest::Ack {
                position: Some(position),
            } => self.router.ack(session, position),
            ClientRequest::Send(send) => self.router.send(session, &send),
            ClientRequest::Join(join) => {
                if let Some(mut joining) = self.router.begin_join(session, join, false) {
                    while self.router.join_next(&mut joining) {}
                }
            }
            ClientRequest::History { id, room, page } => {
                self.router.history(session, &id, room, page, None);
            }
            ClientRequest::Rooms {
                id,
                selection,
                has_tags,
            } => self.router.run_workflow(
                requests::rooms(
                    session,
                    &id,
                    selection,
                    has_tags,
                    usize::MAX,
                    self.router.room_orders(),
                ),
                None,
            ),
            ClientRequest::Members { id, room, query } => self
                .router
                .run_workflow(requests::members(session, &id, room, query), None),
            ClientRequest::Read { id, room, position } => {
                self.router
                    .run_workflow(requests::mark_read(session, &id, room, position), None);
            }
            ClientRequest::Leave { room, .. } => _ = self.router.leave(session, &room),
            ClientRequest::Presence {
                id,
                users,
                subscribe,
            } => {
                let keys: Vec<_> = users.iter().map(StreamKey::from).collect();
                let _ = self.router.watch(session, &keys, subscribe == Some(true));
                self.router
                    .query_presence(Query::online(session, &id, users), None);
            }
            ClientRequest::RoomPresence {
                id,
                room,
                after,
                subscribe,
            } => {
                let key = StreamKey::Room(room.clone());
                let _ = self.router.watch(session, &[key], subscribe == Some(true));
                self.router
                    .query_presence(Query::users(session, &id, room, after), None);
            }
            ClientRequest::MembersPresence { room, .. } => {
                let call = requests::members_for_presence(&**session, room, |_| ());
                self.router.run_workflow(call, None);
            }
            // The other requests need tokens or a backend, or are not part of the JSON protocol.
            _ => {}
        }
    }

    /// Applies the node's proposals and drains its output. Asserts that peers can decode everything
    /// it sends, and that client output stays within the limit.
    fn drain_outputs(&mut self) {
        if let Some(record) = self.router.cluster.take_proposals() {
            self.map.apply(&record);
            self.publish_map();
        }
        let replies = self.replies.take();
        replies.iter().for_each(assert_reply_round_trips);
        let replies = Replies::new(replies).encode_to_vec();
        let replies = Replies::decode(&replies).expect("peers must be able to decode this");
        assert!(replies.rejected.is_empty(), "{:?}", replies.rejected);
        let topology = self.router.topology();
        for link in topology.links() {
            let requests = Requests::new(link.take_batch(256, 256 * 1024)).encode_to_vec();
            let requests = Requests::decode(&requests).expect("peers must be able to decode this");
            assert!(requests.rejected.is_empty(), "{:?}", requests.rejected);
            for (_, request) in &requests.items {
                if let Request::Call(call) = request {
                    assert!(is_valid(call), "{call:?}");
                }
            }
        }
        let cx = Context::from_waker(Waker::noop());
        let router = &self.router;
        self.sessions.retain(|session| {
            loop {
                let Poll::Ready(taken) = session.outbox().poll_take(&cx) else {
                    return true;
                };
                let is_last = taken.is_last;
                session.outbox().written(taken.bytes);
                let bytes: usize = taken
                    .into_outgoing()
                    .map(|outgoing| encode(&outgoing).len())
                    .sum();
                assert!(bytes <= 2 * OUTBOUND_BYTES_MAX);
                if session.take_delivery_paused() {
                    router.resume_delivery(session);
                }
                if is_last {
                    router.close(session);
                    return false;
                }
            }
        });
    }
}

/// Wraps a request's partition ID into this node's range. The router would reject almost every
/// other ID before it reached a partition.
fn wrap_partition(request: &mut Request) {
    match request {
        Request::Replica(partition, _) => partition.0 %= PARTITIONS.count(),
        Request::Call(call) => {
            if let Ok(Evict(mut eviction)) = call.decode() {
                eviction.partition.0 %= PARTITIONS.count();
                *call = Call::new(Evict(eviction));
            } else if let Ok(TrimFeed(mut trim)) = call.decode() {
                trim.partition.0 %= PARTITIONS.count();
                *call = Call::new(TrimFeed(trim));
            }
        }
        _ => {}
    }
}

/// Returns every RPC and every command.
fn rpcs() -> impl Iterator<Item = RpcType> {
    let commands = ringpost_messaging::commands().map(|command| command.rpc);
    RPCS.iter().copied().chain(commands)
}

/// Returns the commands in a batch, or nothing for any other call.
fn commands_in(call: &Call) -> Vec<Call> {
    call.decode::<RunCommands>()
        .map_or(Vec::new(), |batch| batch.commands)
}

fn is_valid(call: &Call) -> bool {
    rpcs().any(|rpc| rpc.name == call.name && (rpc.decode_request)(&call.request).is_ok())
        && commands_in(call).iter().all(is_valid)
}

fn assert_call_round_trips(call: &Call) {
    for call in commands_in(call).iter().chain([call]) {
        for rpc in rpcs() {
            assert_round_trips(&call.request, rpc.decode_request);
        }
    }
}

/// Asserts that a peer would accept `payload` unchanged, if `decode` accepts it here.
fn assert_round_trips(payload: &Payload, decode: Decoder) {
    if let Ok(value) = decode(payload) {
        assert_eq!(decode(&Payload::from_bytes(&value.to_bytes())), Ok(value));
    }
}

/// A reply does not name its RPC, so this tries every reply type.
fn assert_reply_round_trips(reply: &Reply) {
    if let ReplyBody::Call(payload) = &reply.body {
        let results: Vec<CommandResult> = payload.decode().unwrap_or_default();
        for payload in results.iter().flatten().chain([payload]) {
            for rpc in rpcs() {
                assert_round_trips(payload, rpc.decode_reply);
            }
        }
    }
}

fn config() -> RouterConfig {
    let mut settings = Config::new(node_id(1));
    settings.limits.peer_window = 16;
    settings.limits.peer_queue_bytes_max = 16 * 1024;
    settings.limits.sessions_per_user_max = 2;
    settings.limits.outbound_bytes_max = OUTBOUND_BYTES_MAX;
    let mut config = RouterConfig::new(&settings, Arc::default());
    config.streams = PartitionConfig {
        feed: FeedConfig::default(),
        replication: ringpost_replication::Config {
            min_replicas: MinReplicas::Fixed(1),
            repair_after_ms: Some(0),
        },
        inboxes: LIMITS,
        rooms: LIMITS,
        conversations: LIMITS,
        room_members_max: 100,
        ids_ms: 60_000,
        absence_ms: 30 * 24 * 3_600_000,
        node_bytes_max: 4 * 1024 * 1024,
        message_bytes_max: 64 * 1024,
        open_bytes_max: 512 * 1024,
        quotas: Quotas {
            node_percent: 100,
            inbox_percent: 100,
        },
        ..config.streams
    };
    config.fan_out_work = 100;
    config
}

fn view(count: usize) -> Arc<View> {
    let member = |number| Member {
        id: node_id(number),
        generation: Generation(START_MS),
        revision: 0,
        peer: format!("n{number}:1").into(),
        url: format!("ws://n{number}:2").into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    };
    let members = (1..=count).map(member).collect();
    let mut view = View::new(node_id(1), Seed(7), PARTITIONS, members);
    view.accepted = true;
    LazyLock::force(&view.ring);
    Arc::new(view)
}

fn node_id(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).expect("valid ID")
}
