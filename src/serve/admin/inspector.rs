//! Fans an operator's query out to all nodes and merges the responses.
//!
//! Operators tend to look when something is already broken, so a node that does not respond
//! promptly is reported as missing instead of failing the request.
//!
//! A *tail* streams live events for one user or room. The node that serves it polls every node's
//! observer over the links, so message delivery never waits for an operator. Each poll renews a
//! lease, which leaves nothing to clean up when the operator disconnects.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_base::id::NodeId;
use ringpost_cluster::ring::view::MemberState;
use ringpost_common::error::{ErrorCode, Rejection};
use ringpost_common::id::StreamKey;
use ringpost_engine::router::Router;
use ringpost_messaging::subsystem::Links as _;
use ringpost_protocol::inspect::{
    Activity, Inspection, RoomRanking, SubjectReport, TAILS_MAX, TailBatch, TailCursor,
    TailRequest, keep_latest,
};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

/// How long to wait for a node's response. This is well below a tail's lease, so that one
/// unresponsive node cannot cause the tail to expire on the others.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(2);
/// Interval between a tail's polls.
const TAIL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of concurrent surveys, which share the links with message traffic. A further
/// survey waits up to [`RESPONSE_TIMEOUT`] for a permit, and then reports every node as missing.
const SURVEYS_MAX: usize = 16;

/// The result of querying several nodes.
#[derive(Debug)]
pub struct Survey<T> {
    pub found: T,
    /// The IDs of the nodes that did not respond.
    pub missing: Vec<String>,
}

impl<T> FromIterator<(NodeId, Option<T>)> for Survey<BTreeMap<String, T>> {
    fn from_iter<I: IntoIterator<Item = (NodeId, Option<T>)>>(responses: I) -> Self {
        let mut found = BTreeMap::new();
        let mut missing = Vec::new();
        for (node, response) in responses {
            match response {
                Some(response) => _ = found.insert(node.to_string(), response),
                None => missing.push(node.to_string()),
            }
        }
        Self { found, missing }
    }
}

/// Runs operator queries that involve all nodes.
#[derive(Debug)]
pub struct Inspector {
    router: Arc<Router>,
    surveys: Semaphore,
    /// Separate from `surveys`, so that a backend looking up many users cannot starve the
    /// dashboard.
    subject_surveys: Semaphore,
    /// Listing rooms scans every stream in the cluster, so each node runs one listing at a time.
    pub(super) room_lists: Semaphore,
}

/// A tail that this node is serving. It expires on all nodes a few seconds after its last poll.
#[derive(Debug)]
pub struct OpenTail {
    request: TailRequest,
    cursors: BTreeMap<NodeId, TailCursor>,
}

impl Inspector {
    /// Creates the inspector on top of `router`.
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            surveys: Semaphore::new(SURVEYS_MAX),
            subject_surveys: Semaphore::new(SURVEYS_MAX),
            room_lists: Semaphore::new(1),
        }
    }

    /// Sends `inspection` to `nodes`, and returns their responses keyed by node ID.
    pub async fn survey<T: DeserializeOwned>(
        &self,
        nodes: Vec<NodeId>,
        inspection: &Inspection,
    ) -> Survey<BTreeMap<String, T>> {
        let permits = match inspection {
            Inspection::Subject(_) => &self.subject_surveys,
            _ => &self.surveys,
        };
        let Ok(_permit) = tokio::time::timeout(RESPONSE_TIMEOUT, permits.acquire()).await else {
            return nodes.into_iter().map(|node| (node, None)).collect();
        };
        let responses = join_all(
            nodes
                .iter()
                .map(|node| self.query_node(node, inspection.clone())),
        )
        .await;
        nodes.into_iter().zip(responses).collect()
    }

    /// Collects what all nodes know about a user or room. Nodes that are down are reported as
    /// missing, because the user may have been connected to one of them.
    pub async fn subject(&self, subject: StreamKey) -> Survey<SubjectReport> {
        let inspection = Inspection::Subject(subject);
        let survey = self
            .survey::<SubjectReport>(self.router.cluster.live_nodes(), &inspection)
            .await;
        let mut found = SubjectReport::default();
        let mut missing = survey.missing;
        let topology = self.router.topology();
        let down = topology
            .view
            .members
            .iter()
            .filter(|member| member.state == MemberState::Down);
        missing.extend(down.map(|member| member.id.to_string()));
        missing.sort();
        missing.dedup();
        for report in survey.found.into_values() {
            found.sessions.extend(report.sessions);
            found.recent.extend(report.recent);
            found.room = found.room.or(report.room);
        }
        keep_latest(&mut found.recent);
        Survey { found, missing }
    }

    /// Returns the `limit` busiest rooms whose names start with `prefix`.
    pub async fn rooms(&self, prefix: &str, limit: u16) -> Survey<RoomRanking> {
        let _permit = self.room_lists.acquire().await;
        let nodes = self.router.cluster.live_nodes();
        let rankings = join_all(
            nodes
                .iter()
                .map(|node| self.rank_rooms_on(node, prefix, limit)),
        )
        .await;
        let survey: Survey<BTreeMap<_, _>> = nodes.into_iter().zip(rankings).collect();
        let mut found = RoomRanking::default();
        let mut missing = survey.missing;
        // Rooms in unavailable partitions are not listed, so report the nodes that they are waiting
        // for.
        let topology = self.router.topology();
        missing.extend(
            topology
                .availability()
                .waiting_for
                .keys()
                .map(NodeId::to_string),
        );
        missing.sort();
        missing.dedup();
        for ranking in survey.found.into_values() {
            found.merge(ranking, limit);
        }
        Survey { found, missing }
    }

    async fn rank_rooms_on(&self, node: &NodeId, prefix: &str, limit: u16) -> Option<RoomRanking> {
        let mut merged = RoomRanking::default();
        for part in 0..=u8::MAX {
            let inspection = Inspection::Rooms {
                prefix: prefix.to_owned(),
                limit,
                part,
            };
            let ranking: RoomRanking = self.query_node(node, inspection).await?;
            let more = ranking.more;
            merged.merge(ranking, limit);
            if !more {
                return Some(merged);
            }
        }
        None
    }

    /// Opens a tail. On return, every node is either collecting events or has a gap in the returned
    /// activity.
    ///
    /// Fails with [`ErrorCode::RateLimited`] if too many tails are open.
    pub async fn open_tail(
        &self,
        subject: StreamKey,
        has_bodies: bool,
    ) -> Result<(OpenTail, Vec<Activity>), Rejection> {
        let id = rand::random();
        let request = TailRequest {
            id,
            subject,
            has_bodies,
        };
        let local_batch =
            self.query_node::<TailBatch>(self.router.me(), Inspection::Tail(request.clone()));
        if local_batch.await.is_none() {
            let message = format!(
                "the cluster already has {TAILS_MAX} tails; a closed tail expires within seconds"
            );
            return Err(Rejection::new(ErrorCode::RateLimited, message));
        }
        let cursors = BTreeMap::new();
        let mut tail = OpenTail { request, cursors };
        let activity = self.poll(&mut tail).await;
        Ok((tail, activity))
    }

    /// Waits for [`TAIL_INTERVAL`], and returns any events since the last poll in time order.
    pub async fn follow(&self, tail: &mut OpenTail) -> Vec<Activity> {
        tokio::time::sleep(TAIL_INTERVAL).await;
        self.poll(tail).await
    }

    async fn poll(&self, tail: &mut OpenTail) -> Vec<Activity> {
        let live = self.router.cluster.live_nodes();
        for node in &live {
            tail.cursors.entry(node.clone()).or_default();
        }
        // Poll a departed node one last time, so that the tail reports a gap for it.
        let polls = tail.cursors.iter_mut().map(|(node, cursor)| {
            let batch = self.query_node(node, Inspection::Tail(tail.request.clone()));
            async move { cursor.advance(node, batch.await, self.router.unix_ms()) }
        });
        let mut activity: Vec<_> = join_all(polls).await.into_iter().flatten().collect();
        tail.cursors
            .retain(|node, _| live.binary_search(node).is_ok());
        activity.sort_by_key(|activity| activity.at);
        activity
    }

    /// Queries one node. Returns `None` if it does not respond in time, or if the response is not a
    /// `T`.
    pub(super) async fn query_node<T: DeserializeOwned>(
        &self,
        node: &NodeId,
        inspection: Inspection,
    ) -> Option<T> {
        let router = &self.router;
        if !router.topology().is_connected(node) {
            return None;
        }
        // Local requests complete immediately, so yield to avoid starving other tasks.
        tokio::task::yield_now().await;
        let reply = router.call(node, inspection, router.now() + RESPONSE_TIMEOUT);
        let json = tokio::time::timeout(RESPONSE_TIMEOUT, reply)
            .await
            .ok()?
            .ok()?;
        serde_json::from_str(&json).ok()
    }
}
