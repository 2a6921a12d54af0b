//! `DELETE /v1/cluster/members/{member}`: takes a node out of the cluster.

use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;

use super::{Admin, Answer, json};
use crate::error::ErrorCode;
use crate::id::NodeId;
use crate::inspect::Inspection;
use crate::map::{PartitionMap, Record, Removal};
use crate::protocol::api::route::switch;
use crate::protocol::api::{Fault, bad};
use crate::ring::view::{MemberState, View};
use crate::runtime::tasks::wait_until;
use crate::util::json::to_vec;

/// Longest time for which a call waits until the member is gone.
const WAIT_MAX: Duration = Duration::from_secs(2);

/// How the admin address changes the partition map. Neither method waits, and either request may get lost.
pub(crate) trait MapWriter: Send + Sync {
    /// Sends a record to the coordinator.
    fn write(&self, record: Record);

    /// Takes an operator's word that a member is gone for good, which also counts without a majority.
    fn force_out(&self, node: NodeId);
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
enum State {
    Live,
    Leaving,
    Absent,
    /// The node is no member.
    Gone,
}

/// A member, and the numbers of partitions that depend on it.
#[derive(Debug, Serialize)]
struct Report<'a> {
    member: &'a str,
    state: State,
    #[serde(skip_serializing_if = "Option::is_none")]
    generation: Option<u64>,
    /// The partitions of which it has a copy.
    copies: usize,
    /// Those of which no other member has an in-sync copy.
    only_copies: usize,
    /// Those whose other in-sync copies are all on absent members.
    shared_with_absent: usize,
}

impl<'a> Report<'a> {
    fn new(view: &View, map: &PartitionMap, node: &'a NodeId) -> Self {
        let live = |node: &NodeId| {
            let seen = view.member(node);
            seen.filter(|seen| seen.state != MemberState::Down)
        };
        let member = map.members.get(node);
        let mut report = Self {
            member: node.as_str(),
            state: match (member, live(node)) {
                (None, _) => State::Gone,
                (Some(_), None) => State::Absent,
                (Some(_), Some(seen)) if seen.draining => State::Leaving,
                (Some(_), Some(_)) => State::Live,
            },
            generation: member.map(|member| member.process.0),
            copies: 0,
            only_copies: 0,
            shared_with_absent: 0,
        };
        let Some(member) = member else {
            return report;
        };
        for entry in map.entries.all.iter().filter(|entry| entry.mentions(node)) {
            let others = entry.in_sync().filter(|copy| {
                let other = map.members.get(&copy.node);
                copy.node != *node && other.is_some_and(|other| other.holder == copy.holder)
            });
            let are_live: Vec<bool> = others.map(|copy| live(&copy.node).is_some()).collect();
            report.copies += usize::from(entry.names(member.holder) || are_live.is_empty());
            if are_live.is_empty() {
                report.only_copies += 1;
            } else if entry.is_in_sync(member.holder) && !are_live.contains(&true) {
                report.shared_with_absent += 1;
            }
        }
        report
    }
}

impl Admin {
    /// Begins or repeats the removal of a member. Answers with 200 if it is gone, and with 202 if it is not yet.
    pub(super) async fn remove_node(&self, name: &str, query: &str) -> Answer {
        let node = NodeId::new(name).map_err(|why| bad(format!("not a node id: {why}")))?;
        let is_set = |name: &str| switch(query, name).map(Option::unwrap_or_default);
        let is_forced = is_set("force")?;
        let accepts_loss = is_set("accept_loss")? || is_forced;
        let is_dry_run = is_set("dry_run")?;
        let topology = Arc::clone(&self.router.topology());
        let map = &topology.standing.map;
        if topology.standing.voters.is_empty() {
            let message = "this node has no partition map yet: try another, or again in a second";
            return Err(Fault::new(ErrorCode::Unreachable, message));
        }
        let report = Report::new(&topology.view, map, &node);
        if is_dry_run {
            return Ok(json(200, to_vec(&report)));
        }
        let has_majority = self.router.cluster.has_majority();
        match report.state {
            State::Gone | State::Leaving => {}
            State::Live if !has_majority => {
                return Err(conflict(
                    "there is no majority, and this member lives: start or remove the absent ones first",
                ));
            }
            State::Live if !map.goes_on_without(&node) => {
                return Err(conflict("no other member stays to take its copies"));
            }
            State::Live => self.order_to_leave(&node).await?,
            State::Absent if !has_majority && is_forced => self.map.force_out(node.clone()),
            State::Absent if !has_majority => {
                return Err(conflict(
                    "there is no majority: start the absent nodes, or use --force (force=true) if they are gone for good",
                ));
            }
            State::Absent if report.only_copies > 0 && !accepts_loss => {
                return Err(conflict(format!(
                    "it has the only in-sync copies of {} partitions: start it again, or use --accept-loss (accept_loss=true)",
                    report.only_copies
                )));
            }
            State::Absent => {
                if let Some(record) = map.removal(&node, Removal::Ordered) {
                    self.map.write(record);
                }
            }
        }
        let is_gone = || !(self.router.topology().standing.map.members).contains_key(&node);
        wait_until(Instant::now() + WAIT_MAX, is_gone).await;
        let topology = Arc::clone(&self.router.topology());
        let report = Report::new(&topology.view, &topology.standing.map, &node);
        let status = if report.state == State::Gone {
            200
        } else {
            202
        };
        Ok(json(status, to_vec(&report)))
    }

    /// Makes a live member drain and stop.
    async fn order_to_leave(&self, node: &NodeId) -> Result<(), Fault> {
        let (nodes, order) = (vec![node.clone()], Inspection::Leave);
        let answers = self.inspector.survey::<bool>(nodes, &order).await.found;
        match answers.get(node.as_str()) {
            Some(true) => Ok(()),
            Some(false) => {
                let message =
                    "the program that runs this member takes no order to stop: drain it there";
                Err(Fault::new(ErrorCode::Unsupported, message))
            }
            None => {
                let message =
                    "the member has not answered, and is not known to be down yet: repeat the call";
                Err(Fault::new(ErrorCode::Unknown, message))
            }
        }
    }
}

/// Refuses a removal that the state of the cluster does not allow.
fn conflict(message: impl Into<String>) -> Fault {
    Fault::with_status(409, ErrorCode::NotAllowed, message)
}
