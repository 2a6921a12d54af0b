//! A node whose peers and clients send any requests and replies.

use std::collections::VecDeque;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, LazyLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use ringpost::config::{Config, MinCopies, Shares};
use ringpost::id::{Generation, NodeId, StreamKey, UserId};
use ringpost_chat::{Eviction, Resume, StreamLimits};
use ringpost_cluster::map::{
    Applicant, Coordinator, ExclusiveResources, PartitionMap, Standing, Token,
};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_messaging::auth::login::Principal;
use ringpost_messaging::conversations::requests;
use ringpost_messaging::presence::Query;
use ringpost_protocol::client::json::{encode, parse};
use ringpost_protocol::client::{Request as Asked, RequestLimits};
use ringpost_protocol::link::{PeerId, Request};
use ringpost_protocol::wire::{Replies, Requests, Wire as _};
use ringpost_replication::PartitionConfig;
use ringpost_server::router::{
    PeerLink, Recovery, ReplyQueue, Router, RouterConfig, Session, SessionConfig,
};
use ringpost_server::runtime::clock::Clock;

const OUTBOUND_BYTES_MAX: usize = 64 * 1024;
/// Fewer than a node has, so that each input is quick.
const PARTITIONS: Partitions = Partitions(6);
const SESSIONS_MAX: usize = 3;
const START_MS: u64 = 1_732_350_000_123;

/// Small limits, so that some streams are full.
const LIMITS: StreamLimits = StreamLimits {
    waiting_max: 4,
    waiting_bytes_max: 4096,
    read_max: 4,
    read_bytes_max: 4096,
    age_max_ms: 60_000,
    ids_max: 8,
    when_full: ringpost_chat::WhenFull::Reject,
};

/// Views with all three nodes, and without the last one. They are built once, because rings take the most time.
static VIEWS: LazyLock<[Arc<View>; 2]> = LazyLock::new(|| [view(3), view(2)]);

/// A map that all three nodes have joined, after its first elections. Its name is small, so that inputs find it.
static MAP: LazyLock<PartitionMap> = LazyLock::new(|| {
    let mut map = PartitionMap::founded(1);
    for member in &VIEWS[0].members {
        let applicant = Applicant {
            node: member.id.clone(),
            process: member.generation,
            token: Token(1),
            inherited: Vec::new(),
            resources: ExclusiveResources {
                peer: Arc::clone(&member.peer),
                directory: None,
            },
            has_disk: false,
            had_copies: false,
            is_leaving: false,
            has_drained: false,
        };
        map.apply(&applicant.next_record(&map).expect("it has not joined"));
    }
    elect(&mut map, &VIEWS[0]);
    map
});

fn elect(map: &mut PartitionMap, view: &View) {
    for record in Coordinator::new(None).decide(Duration::ZERO, 0, map, view, |_| true) {
        map.apply(&record);
    }
}

/// Input: steps. Each step has one byte for its kind, two bytes for the length of its data (big-endian), and the data.
pub fn peer(data: &[u8]) {
    let mut node = Node::new();
    let mut rest = data;
    while let [kind, high, low, after @ ..] = rest {
        let length = usize::from(u16::from_be_bytes([*high, *low])).min(after.len());
        let (bytes, next) = after.split_at(length);
        rest = next;
        node.step(*kind, bytes);
        node.carry_out();
    }
}

#[derive(Debug, Default)]
struct Hands(AtomicU64);

impl Clock for Hands {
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
    clock: Arc<Hands>,
    replies: Arc<ReplyQueue>,
    sessions: VecDeque<Arc<Session>>,
    /// Links with a connection. Each peer has at most one connection at a time.
    connected: Vec<Arc<PeerLink>>,
}

impl Node {
    fn new() -> Self {
        let clock = Arc::new(Hands::default());
        let shared: Arc<dyn Clock> = Arc::clone(&clock) as _;
        let router = Router::new(Arc::clone(&VIEWS[0]), config(), 1, shared);
        router.apply_view(Arc::clone(&VIEWS[0]));
        router.cluster.found();
        let mut node = Self {
            router,
            map: MAP.clone(),
            clock,
            connected: Vec::new(),
            replies: Arc::default(),
            sessions: VecDeque::new(),
        };
        node.publish_map();
        node.carry_out();
        node
    }

    fn publish_map(&self) {
        self.router.apply_standing(Standing {
            map: Arc::new(self.map.clone()),
            incarnation: Some(self.map.members[self.router.me()].incarnation),
            lease_until: Duration::from_secs(u32::MAX.into()),
            voters: self.map.members.keys().cloned().collect(),
            ..Standing::default()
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
                    // The decoder checks partitions against the number that a node has.
                    if let Request::Replica(partition, _)
                    | Request::TrimFeed(ringpost_chat::FeedTrim { partition, .. })
                    | Request::Evict(Eviction { partition, .. }) = request
                    {
                        partition.0 %= PARTITIONS.count();
                    }
                }
                self.router.peer_requests(&peer, batch, &self.replies);
            }
            5..=7 => {
                let topology = self.router.topology();
                if let Some(link) = topology.link(&peer.node) {
                    for reply in Replies::decode(bytes).map_or(Vec::new(), |batch| batch.items) {
                        self.router.link_reply(link, reply);
                    }
                }
            }
            8 => self.pass(u64::try_from(bytes.len()).unwrap_or(0) * 50),
            9 => self.pass(100),
            10 => self.open(bytes),
            11 => self.ask(bytes),
            12 => {
                if let Some(session) = self.sessions.pop_front() {
                    self.router.close(&session);
                }
            }
            13 => self.router.peer_opened(&peer.node),
            14 => self.connect_or_break(&peer.node),
            _ => {
                let view = &VIEWS[bytes.len() % 2];
                self.router.apply_view(Arc::clone(view));
                elect(&mut self.map, view);
                self.publish_map();
            }
        }
    }

    fn connect_or_break(&mut self, peer: &NodeId) {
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

    fn pass(&self, ms: u64) {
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
                is_raw: false,
                sees_clients: false,
                needs_subscriptions: false,
                resume: Resume::Unread,
                may_move: true,
                room_positions: Vec::new(),
                recovery: Recovery::Partial,
            }));
        }
    }

    /// Handles a request of a client, as `session` does.
    fn ask(&self, text: &[u8]) {
        let limits = RequestLimits {
            presence_users_max: 5,
            rooms_max: 5,
        };
        let (Some(session), Ok(text)) = (self.sessions.back(), std::str::from_utf8(text)) else {
            return;
        };
        let Ok(asked) = parse(text, &limits) else {
            return;
        };
        match asked {
            Asked::Ack { position } => {
                if let Some(position) = position {
                    self.router.ack(session, position);
                }
            }
            Asked::Send(send) => self.router.send(session, &send),
            Asked::Join(join) => {
                if let Some(mut joining) = self.router.begin_join(session, join, false) {
                    while self.router.join_next(&mut joining) {}
                }
            }
            Asked::History { id, room, page } => {
                self.router.history(session, &id, room, page, None);
            }
            Asked::Rooms { id, selection } => self
                .router
                .call_conversations(requests::rooms(session, &id, selection), None),
            Asked::Members { id, room, query } => self
                .router
                .call_conversations(requests::members(session, &id, room, query), None),
            Asked::Read { id, room, position } => {
                self.router
                    .call_conversations(requests::mark_read(session, &id, room, position), None);
            }
            Asked::Leave { room, .. } => _ = self.router.leave(session, &room),
            Asked::Presence {
                id,
                users,
                subscribe,
            } => {
                let keys: Vec<_> = users.iter().map(StreamKey::from).collect();
                let _ = self.router.watch(session, &keys, subscribe == Some(true));
                self.router
                    .query_presence(Query::online(session, &id, users), None);
            }
            Asked::RoomPresence {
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
            Asked::MembersPresence { room, .. } => {
                let call = requests::members_for_presence(&**session, room, |_| ());
                self.router.call_conversations(call, None);
            }
            // Without authentication there are no tokens, and there is no backend for calls. JSON has no `Clients`.
            Asked::Ping { .. }
            | Asked::Auth { .. }
            | Asked::Clients { .. }
            | Asked::JoinClaimed(_)
            | Asked::JoinWithToken { .. }
            | Asked::RenewRoomToken { .. }
            | Asked::Call(_) => {}
        }
    }

    /// Applies the node's proposals. Checks that peers can decode everything that it sends, and that frames for clients are
    /// within the limit.
    fn carry_out(&mut self) {
        if let Some(record) = self.router.cluster.take_proposals() {
            self.map.apply(&record);
            self.publish_map();
        }
        let replies = Replies::new(self.replies.take()).encode_to_vec();
        let replies = Replies::decode(&replies).expect("the peer can decode it");
        assert!(replies.rejected.is_empty(), "{:?}", replies.rejected);
        let topology = self.router.topology();
        for link in topology.links() {
            let requests = Requests::new(link.take_batch(256, 256 * 1024)).encode_to_vec();
            let requests = Requests::decode(&requests).expect("the peer can decode it");
            assert!(requests.rejected.is_empty(), "{:?}", requests.rejected);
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

fn config() -> RouterConfig {
    let mut settings = Config::new(node_id(1));
    settings.limits.peer_window = 16;
    settings.limits.peer_queue_bytes_max = 16 * 1024;
    settings.limits.sessions_per_user_max = 2;
    settings.limits.outbound_bytes_max = OUTBOUND_BYTES_MAX;
    let mut config = RouterConfig::new(&settings, Arc::default());
    config.streams = PartitionConfig {
        feed: ringpost_replication::FeedConfig::default(),
        min_copies: MinCopies::Fixed(1),
        repair_after_ms: Some(0),
        inboxes: LIMITS,
        rooms: LIMITS,
        conversations: LIMITS,
        room_members_max: 100,
        ids_ms: 60_000,
        absence_ms: 30 * 24 * 3_600_000,
        node_bytes_max: 4 * 1024 * 1024,
        message_bytes_max: 64 * 1024,
        open_bytes_max: 512 * 1024,
        shares: Shares {
            user_of_node: 100,
            user_of_inbox: 100,
        },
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
        replicas: 2,
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        disk: None,
        state: MemberState::Alive,
    };
    let members = (1..=count).map(member).collect();
    let mut view = View::new(node_id(1), Seed(7), PARTITIONS, members);
    view.accepted = true;
    LazyLock::force(&view.ring);
    Arc::new(view)
}

fn node_id(number: usize) -> NodeId {
    NodeId::new(&format!("n{number}")).expect("a valid id")
}
