//! Asks all nodes for an operator, and joins their answers.
//!
//! Operators look when something is broken. So a node that does not answer soon is named, and does not fail the call.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use ringpost_base::error::{ErrorCode, Rejection};
use ringpost_base::id::{NodeId, StreamKey};
use ringpost_cluster::ring::view::MemberState;
use ringpost_messaging::subsystem::Links as _;
use ringpost_protocol::inspect::{
    Activity, Inspection, RoomRanking, SubjectReport, TAILS_MAX, TailBatch, TailCursor,
    TailRequest, keep_latest,
};
use ringpost_protocol::link::{Answer, Request};
use serde::de::DeserializeOwned;
use tokio::sync::Semaphore;

use crate::router::Router;

/// Time for a node to answer. It is well below the lease of a tail, which one silent node must not end on the others.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(2);
/// Pause between the polls of a tail.
const TAIL_INTERVAL: Duration = Duration::from_millis(200);
/// Maximum number of calls that ask all nodes at a time, because their questions share the links with messages. A further
/// one waits for [`ANSWER_TIMEOUT`], and then has no answers.
const SURVEYS_MAX: usize = 16;

/// The answers of the live members.
#[derive(Debug)]
pub(crate) struct Survey<T> {
    pub found: T,
    /// The ids of those that have not answered.
    pub missing: Vec<String>,
}

impl<T> FromIterator<(NodeId, Option<T>)> for Survey<BTreeMap<String, T>> {
    fn from_iter<I: IntoIterator<Item = (NodeId, Option<T>)>>(answers: I) -> Self {
        let (mut found, mut missing) = (BTreeMap::new(), Vec::new());
        for (node, answer) in answers {
            match answer {
                Some(answer) => _ = found.insert(node.to_string(), answer),
                None => missing.push(node.to_string()),
            }
        }
        Self { found, missing }
    }
}

/// The calls of operators that ask all nodes.
#[derive(Debug)]
pub(crate) struct Inspector {
    router: Arc<Router>,
    surveys: Semaphore,
    /// Apart from `surveys`, so that a backend that looks up many users does not starve the dashboard.
    subject_surveys: Semaphore,
    /// A list of rooms visits every stream of the cluster, so a node makes one at a time; more wait.
    room_lists: Semaphore,
}

/// A tail that this node serves. The nodes forget it some seconds after its last poll.
#[derive(Debug)]
pub(crate) struct OpenTail {
    request: TailRequest,
    cursors: BTreeMap<NodeId, TailCursor>,
}

impl Inspector {
    /// Creates the service.
    pub fn new(router: Arc<Router>) -> Self {
        Self {
            router,
            surveys: Semaphore::new(SURVEYS_MAX),
            subject_surveys: Semaphore::new(SURVEYS_MAX),
            room_lists: Semaphore::new(1),
        }
    }

    /// Asks these nodes, and returns their answers by their ids.
    pub async fn survey<T: DeserializeOwned>(
        &self,
        nodes: Vec<NodeId>,
        inspection: &Inspection,
    ) -> Survey<BTreeMap<String, T>> {
        let permits = match inspection {
            Inspection::Subject(_) => &self.subject_surveys,
            _ => &self.surveys,
        };
        let Ok(_permit) = tokio::time::timeout(ANSWER_TIMEOUT, permits.acquire()).await else {
            return nodes.into_iter().map(|node| (node, None)).collect();
        };
        let answers = join_all(nodes.iter().map(|node| self.ask(node, inspection.clone()))).await;
        nodes.into_iter().zip(answers).collect()
    }

    /// Returns what all nodes know about a user or room. Members that are down count as missing, because the user may have
    /// been connected there.
    pub async fn subject(&self, subject: StreamKey) -> Survey<SubjectReport> {
        let inspection = Inspection::Subject(subject);
        let survey = self
            .survey::<SubjectReport>(self.router.cluster.live_nodes(), &inspection)
            .await;
        let (mut found, mut missing) = (SubjectReport::default(), survey.missing);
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

    /// Returns the `limit` busiest rooms whose names begin with `prefix`.
    pub async fn rooms(&self, prefix: &str, limit: u16) -> Survey<RoomRanking> {
        let _permit = self.room_lists.acquire().await;
        let nodes = self.router.cluster.live_nodes();
        let rankings = join_all(nodes.iter().map(|node| self.rooms_of(node, prefix, limit))).await;
        let survey: Survey<BTreeMap<_, _>> = nodes.into_iter().zip(rankings).collect();
        let (mut found, mut missing) = (RoomRanking::default(), survey.missing);
        // No live node lists the rooms that wait for these.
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
        survey
            .found
            .into_values()
            .for_each(|ranking| found.merge(ranking, limit));
        Survey { found, missing }
    }

    async fn rooms_of(&self, node: &NodeId, prefix: &str, limit: u16) -> Option<RoomRanking> {
        let mut all = RoomRanking::default();
        for part in 0..=u8::MAX {
            let prefix = prefix.to_owned();
            let ranking: RoomRanking = self
                .ask(
                    node,
                    Inspection::Rooms {
                        prefix,
                        limit,
                        part,
                    },
                )
                .await?;
            let more = ranking.more;
            all.merge(ranking, limit);
            if !more {
                return Some(all);
            }
        }
        None
    }

    /// Begins a tail. On return every node collects for it, or has a gap in the returned activity.
    ///
    /// Fails with [`ErrorCode::RateLimited`] if there are too many tails.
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
        let here = self.ask::<TailBatch>(self.router.me(), Inspection::Tail(request.clone()));
        if here.await.is_none() {
            let message = format!(
                "the cluster has {TAILS_MAX} tails already; one that is closed ends within seconds"
            );
            return Err(Rejection::new(ErrorCode::RateLimited, message));
        }
        let cursors = BTreeMap::new();
        let mut tail = OpenTail { request, cursors };
        let activity = self.poll(&mut tail).await;
        Ok((tail, activity))
    }

    /// Waits a moment, and returns what has happened since the last call, by time. That may be nothing.
    pub async fn follow(&self, tail: &mut OpenTail) -> Vec<Activity> {
        tokio::time::sleep(TAIL_INTERVAL).await;
        self.poll(tail).await
    }

    async fn poll(&self, tail: &mut OpenTail) -> Vec<Activity> {
        let live = self.router.cluster.live_nodes();
        for node in &live {
            tail.cursors.entry(node.clone()).or_default();
        }
        // A node that has gone is asked once more, which gives it a gap.
        let polls = tail.cursors.iter_mut().map(|(node, cursor)| {
            let batch = self.ask(node, Inspection::Tail(tail.request.clone()));
            async move { cursor.advance(node, batch.await, self.router.unix_ms()) }
        });
        let mut activity: Vec<_> = join_all(polls).await.into_iter().flatten().collect();
        tail.cursors
            .retain(|node, _| live.binary_search(node).is_ok());
        activity.sort_by_key(|activity| activity.at);
        activity
    }

    /// Returns `None` if the node does not answer in time, or not with a `T`.
    async fn ask<T: DeserializeOwned>(&self, node: &NodeId, inspection: Inspection) -> Option<T> {
        let router = &self.router;
        if !router.topology().is_connected(node) {
            return None;
        }
        // This node answers at once, and other tasks of this thread need their turns.
        tokio::task::yield_now().await;
        let answer = router.request_and_wait(
            node,
            Request::Inspect(inspection),
            router.now() + ANSWER_TIMEOUT,
        );
        let Ok(Ok((_, Answer::Inspected(json)))) =
            tokio::time::timeout(ANSWER_TIMEOUT, answer).await
        else {
            return None;
        };
        serde_json::from_slice(&json).ok()
    }
}
