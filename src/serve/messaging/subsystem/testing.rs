//! A fake node and session for testing subsystems without a router.

#![allow(clippy::unwrap_used, reason = "test fixtures")]

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use arc_swap::ArcSwap;
use ringpost_base::id::{Generation, NodeId};
use ringpost_base::util::lock::locked;
use ringpost_chat::{
    Budget, FeedConfig, PartitionConfig, PartitionSet, Position, Process, SenderTombstones, Store,
    StreamLimits,
};
use ringpost_cluster::ring::view::{Member, MemberState, View};
use ringpost_cluster::ring::{Partitions, Seed};
use ringpost_common::config::{Config, MinReplicas, Quotas};
use ringpost_common::id::{RoomName, SessionId, StreamKey, UserId};
use ringpost_common::metrics::counters::Counters;
use ringpost_common::metrics::timings::Timings;
use ringpost_map::advertised::Storage;
use ringpost_map::{MapState, fixture};
use ringpost_protocol::client::{Close, Event, Outgoing, Shared, json};
use ringpost_protocol::link::Contents;
use ringpost_protocol::websocket::frame;
use ringpost_replication::{LocalDisk, Owners, Placement};
use serde_json::Value;

use super::{Context, Links, ProtocolNeeds, Queued, Recovery, SessionHandle, Subscriptions};
use crate::auth::access::{Access, Rules};
use crate::auth::login::SessionClaims;
use crate::limits::user_work::UserBudget;

const LIMITS: StreamLimits = StreamLimits {
    unread_max: 100,
    unread_bytes_max: 1 << 20,
    read_max: 100,
    read_bytes_max: 1 << 20,
    age_max_ms: 3_600_000,
    ids_max: 1000,
    when_full: ringpost_chat::WhenFull::Reject,
};

/// Returns node `me`'s view of a cluster with the given members.
pub fn view_of(me: &str, names: &[&str]) -> Arc<View> {
    let members = names.iter().map(|name| Member {
        id: NodeId::new(name).unwrap(),
        generation: Generation(1),
        revision: 0,
        peer: "127.0.0.1:1".into(),
        url: format!("ws://{name}:2").into(),
        weight: 1,
        zone: None,
        metadata: Storage::in_memory(2).into(),
        draining: false,
        leaving: false,
        restarts: false,
        unstable: None,
        state: MemberState::Alive,
    });
    let me = NodeId::new(me).unwrap();
    let mut view = View::new(me, Seed(7), Partitions(10), members.collect());
    view.accepted = names.len() > 1;
    Arc::new(view)
}

/// Returns a partition configuration with small limits.
pub fn partition_config() -> PartitionConfig {
    PartitionConfig {
        feed: FeedConfig::default(),
        passivate_after_ms: 900_000,
        archive_age_ms: None,
        replication: ringpost_replication::Config {
            min_replicas: MinReplicas::Fixed(1),
            repair_after_ms: Some(0),
        },
        inboxes: LIMITS,
        rooms: LIMITS,
        conversations: LIMITS,
        room_members_max: 100,
        user_rooms_max: 100,
        request_timeout: Duration::from_secs(5),
        ids_ms: 600_000,
        absence_ms: 30 * 24 * 3_600_000,
        node_bytes_max: 1 << 24,
        message_bytes_max: 64 * 1024,
        open_bytes_max: 512 * 1024,
        quotas: Quotas {
            node_percent: 100,
            inbox_percent: 100,
        },
    }
}

/// A fake node with the ID `n1`. It holds no replicas, so the ring determines stream ownership.
pub struct TestNode {
    pub now: Duration,
    pub settings: Config,
    pub counters: Counters,
    pub timings: Timings,
    /// Whether the other nodes are reachable.
    pub is_connected: bool,
    view: Arc<View>,
    map_state: MapState,
    placement: Placement,
    owners: Owners,
    config: PartitionConfig,
    access: ArcSwap<Access>,
    rules: Rules,
    sent: SenderTombstones,
}

impl Links for TestNode {
    fn is_connected(&self, node: &NodeId) -> bool {
        self.is_connected || *node == self.view.me
    }

    fn has_capacity(&self, node: &NodeId) -> bool {
        Links::is_connected(self, node)
    }
}

impl TestNode {
    /// Creates the node as part of a cluster with the given members.
    pub fn among(names: &[&str]) -> Self {
        let view = view_of("n1", names);
        let map_state = fixture::map_state(&Arc::new(fixture::elected(&view)), &view.me);
        Self {
            now: Duration::from_secs(1_000_000),
            settings: Config::new(view.me.clone()),
            counters: Counters::default(),
            timings: Timings::default(),
            is_connected: true,
            placement: Placement::new(&view, &map_state),
            owners: Owners::new(view.partitions),
            config: partition_config(),
            access: ArcSwap::default(),
            rules: Rules::default(),
            sent: SenderTombstones::default(),
            map_state,
            view,
        }
    }

    #[must_use]
    pub fn with_archive(mut self) -> Self {
        self.config.feed.filter = ringpost_chat::FeedFilter::new(&[], true);
        self
    }

    pub fn ctx(&self) -> Context<'_> {
        Context {
            chat: ringpost_chat::Context {
                cluster: ringpost_replication::Context {
                    now: self.now,
                    view: &self.view,
                    map: &self.map_state.map,
                    has_quorum: true,
                    is_cut_off: false,
                    placement: &self.placement,
                    owners: &self.owners,
                    replication: &self.config.replication,
                    disk: LocalDisk::Normal,
                },
                unix_us: 1_732_350_000_000_000,
                sent: &self.sent,
                config: &self.config,
                rules: &self.rules,
                counters: &self.counters,
            },
            links: self,
            settings: &self.settings,
            access: &self.access,
            timings: &self.timings,
            is_stale: &|_| false,
            backlog_of: &|_| Arc::default(),
        }
    }

    /// Returns a store that serves no partitions.
    pub fn streams(&self) -> Store<()> {
        let me = Process::new(&self.view.me, Generation(1));
        let budget = Arc::new(Budget::new(1 << 24, 100));
        Store::new(PartitionSet::new(me, 0, 1, &budget, self.view.partitions))
    }

    /// Returns a user whose inbox is owned by the node `owner`.
    pub fn user_at(&self, owner: &str) -> UserId {
        let mut users = (0..1000).map(|number| UserId::new(&format!("u{number}")).unwrap());
        let is_owned = |user: &UserId| self.ctx().owner_of(&user.into()).as_str() == owner;
        users.find(is_owned).unwrap()
    }

    /// Like [`Self::user_at`], but for a room.
    pub fn room_at(&self, owner: &str) -> RoomName {
        RoomName::new(self.user_at(owner).as_str()).unwrap()
    }
}

/// A fake session that never applies backpressure and has an unlimited CPU budget.
#[derive(Debug)]
pub struct TestSession {
    id: SessionId,
    user: UserId,
    inbox: StreamKey,
    needs: ProtocolNeeds,
    budget: UserBudget,
    subscriptions: Mutex<Subscriptions>,
    queued: Mutex<Vec<Outgoing>>,
    is_welcomed: AtomicBool,
    end: Mutex<Option<Close>>,
}

impl TestSession {
    pub fn new(id: u64, user: &UserId) -> Arc<Self> {
        Arc::new(Self {
            id: SessionId(id),
            user: user.clone(),
            inbox: user.into(),
            needs: ProtocolNeeds {
                sees_clients: false,
                needs_subscriptions: false,
                recovery: Recovery::Partial,
            },
            budget: UserBudget::default(),
            subscriptions: Mutex::default(),
            queued: Mutex::default(),
            is_welcomed: AtomicBool::new(false),
            end: Mutex::default(),
        })
    }

    /// Drains the queued output, encodes it in the native protocol, and returns the value of
    /// `field` in each frame.
    pub fn read(&self, field: &str) -> Vec<Value> {
        let mut values = Vec::new();
        for frames in locked(&self.queued)
            .drain(..)
            .map(|outgoing| json::encode(&outgoing))
        {
            let texts = frame::split(&frames).map(|one| frame::parts(one).1);
            let parsed = texts.map(|text| serde_json::from_slice::<Value>(text).unwrap());
            values.extend(parsed.map(|frame| frame[field].clone()));
        }
        values
    }

    pub fn close_code(&self) -> Option<u16> {
        locked(&self.end).as_ref()?.code
    }
}

impl SessionHandle for TestSession {
    fn id(&self) -> SessionId {
        self.id
    }
    fn user(&self) -> &UserId {
        &self.user
    }
    fn inbox(&self) -> &StreamKey {
        &self.inbox
    }
    fn needs(&self) -> ProtocolNeeds {
        self.needs
    }
    fn claims(&self) -> Option<Arc<SessionClaims>> {
        None
    }
    fn info(&self) -> Option<Arc<str>> {
        None
    }
    fn renews_at(&self) -> Option<u64> {
        None
    }
    fn welcome(&self, welcome: Outgoing) -> bool {
        locked(&self.queued).insert(0, welcome);
        !self.is_welcomed.swap(true, Ordering::Relaxed)
    }
    fn is_welcomed(&self) -> bool {
        self.is_welcomed.load(Ordering::Relaxed)
    }
    fn close(&self, close: Close) -> bool {
        locked(&self.end).replace(close).is_none()
    }
    fn is_closing(&self) -> bool {
        locked(&self.end).is_some()
    }
    fn is_gone(&self) -> bool {
        false
    }
    fn push(&self, outgoing: Outgoing) -> bool {
        locked(&self.queued).push(outgoing);
        true
    }
    fn push_paced(&self, outgoing: Outgoing) -> bool {
        self.push(outgoing)
    }
    fn offer(&self, contents: &Contents) -> Queued {
        if let Contents::Messages(messages) = contents {
            self.push(Outgoing::Transient(messages.clone()));
        }
        Queued::Yes
    }
    fn offer_event(&self, event: Shared<Event>) -> Queued {
        self.push(Outgoing::Event(event));
        Queued::Yes
    }
    fn queued_bytes(&self) -> usize {
        0
    }
    fn pending_bytes(&self) -> usize {
        0
    }
    fn is_lagging(&self) -> bool {
        false
    }
    fn has_space_for_inbox(&self) -> bool {
        true
    }
    fn pause_delivery(&self) {}
    fn prioritize_inbox(&self) {}
    fn budget(&self) -> &UserBudget {
        &self.budget
    }
    fn charge(&self, _: u32) -> Duration {
        Duration::ZERO
    }
    fn book(&self, _: u32, _: Duration) -> Option<Duration> {
        Some(Duration::ZERO)
    }
    fn begin_page(&self, estimate: u32) -> u32 {
        estimate
    }
    fn end_page(&self, _: u32) {}
    fn subscriptions<T>(&self, read: impl FnOnce(&Subscriptions) -> T) -> T {
        read(&locked(&self.subscriptions))
    }
    fn change_subscriptions<T>(&self, change: impl FnOnce(&mut Subscriptions) -> T) -> T {
        change(&mut locked(&self.subscriptions))
    }
    fn mark_index_read(&self) {}
    fn offer_membership(&self, _: &RoomName, _: bool) -> bool {
        false
    }
    fn record_ack(&self, _: &StreamKey, _: Option<Position>) {}
}
