//! A reconnect storm. A crowd of members connects simultaneously and fetches their room lists. Then
//! a node is killed, and its share of the crowd reconnects to the other two. Throughout,
//! *bystanders* in unrelated rooms keep sending messages.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::{Client, Conversations, Event, Options};
use ringpost_testkit::{Node, Signal, backend, background_runtime, within};
use tokio::task::JoinSet;

use crate::Settings;
use crate::deployment::{Deployment, poll, send_until_accepted};
use crate::report::Report;
use crate::senders::client_options;
use crate::summary::Summary;
use crate::timeline::Timeline;

const ROOMS_PER_MEMBER: usize = 50;

/// Number of bystanders on each surviving node, and their combined messages per second.
const BYSTANDERS_PER_NODE: usize = 5;
const BYSTANDER_RATE: f64 = 20.0;
/// Index of the node to kill.
const KILLED: usize = 2;
/// Deadline for the whole crowd to be served.
const SERVED_MAX: Duration = Duration::from_secs(300);
/// Delay before a member retries after an incomplete room list.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The members and their progress. There are as many rooms as members, and member `n` belongs to
/// the rooms from `n` onward, wrapping around.
struct Crowd {
    members: usize,
    /// For each member, the node that it is connected to, once that node has served its complete
    /// list.
    served_by: Mutex<Vec<Option<String>>>,
    /// Number of lists that silently omitted a room.
    wrong: AtomicUsize,
    /// Number of lists that reported rooms as unavailable.
    partial: AtomicUsize,
    /// Number of failed list requests.
    failed: AtomicUsize,
}

impl Crowd {
    fn served_by(&self) -> MutexGuard<'_, Vec<Option<String>>> {
        self.served_by
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn rooms_of(&self, member: usize) -> BTreeSet<String> {
        let rooms = member..member + ROOMS_PER_MEMBER;
        rooms
            .map(|room| format!("group-{}", room % self.members))
            .collect()
    }

    /// Creates the rooms, with one message each.
    fn fill(&self, deployment: &Deployment) {
        deployment.call_for_each(self.members, |node, room| {
            let members =
                (0..ROOMS_PER_MEMBER).map(|back| (room + self.members - back) % self.members);
            let members: Vec<_> = members.map(|member| format!("member-{member}")).collect();
            backend::add_members(node, &format!("group-{room}"), &members);
        });
        let body = "x".repeat(100);
        let message = |room| backend::message("shop", &format!("group-{room}"), "first", &body);
        let messages: Vec<_> = (0..self.members).map(message).collect();
        send_until_accepted(&deployment.cluster.nodes[0], &messages);
    }

    /// Behaves like an app, which fetches the room list after every connect.
    async fn run_member(self: Arc<Self>, member: usize, url: String, options: Options) {
        let client = Client::connect(&url, options).await;
        let client = client.expect("the client is not permanently rejected");
        let mut requests = JoinSet::new();
        while let Some(event) = client.next().await {
            if matches!(event, Event::Connected { .. } | Event::Disconnected { .. }) {
                requests.shutdown().await;
                self.served_by()[member] = None;
            }
            if let Event::Connected { node, .. } = event {
                requests.spawn(Arc::clone(&self).fetch_list(member, client.clone(), node));
            }
        }
    }

    async fn fetch_list(self: Arc<Self>, member: usize, client: Client, node: String) {
        loop {
            let counter = match client.rooms(None, 1000).await {
                Ok(list) if !self.covers_all_rooms(member, &list) => &self.wrong,
                Ok(list) if !list.unavailable.is_empty() => &self.partial,
                Ok(_) => break,
                Err(_) => &self.failed,
            };
            counter.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(RETRY_DELAY).await;
        }
        self.served_by()[member] = Some(node);
    }

    /// Returns whether each of the member's rooms is either listed with its message or reported as
    /// unavailable.
    fn covers_all_rooms(&self, member: usize, list: &Conversations) -> bool {
        let complete = list
            .rooms
            .iter()
            .filter(|room| room.unread == 1 && room.last.is_some());
        let covered = complete.map(|room| &room.room).chain(&list.unavailable);
        covered
            .collect::<BTreeSet<_>>()
            .into_iter()
            .eq(&self.rooms_of(member))
    }

    /// Waits until every member has received its list from a node other than `dead`, and reports
    /// the results.
    fn wait_served(&self, phase: &str, since: Instant, dead: Option<&str>, report: &mut Report) {
        let served = || {
            let nodes = self.served_by();
            nodes
                .iter()
                .flatten()
                .filter(|node| Some(node.as_str()) != dead)
                .count()
        };
        let is_served = within(SERVED_MAX, || served() == self.members).is_some();
        report.check(
            &format!("{phase}: members with their lists"),
            format!(
                "{} of {} after {:.1?}",
                served(),
                self.members,
                since.elapsed()
            ),
            "all",
            is_served,
        );
        let [wrong, partial, failed] = [&self.wrong, &self.partial, &self.failed]
            .map(|count| count.swap(0, Ordering::Relaxed));
        report.check(
            &format!("{phase}: incomplete lists"),
            format!("{wrong} silently incomplete, {partial} partial, {failed} failed requests"),
            "none",
            wrong + partial == 0,
        );
    }
}

pub fn measure(settings: &Settings, report: &mut Report) {
    let mut deployment = Deployment::start("members", settings, report);
    let members = settings.pick(6000, 60);
    let crowd = Arc::new(Crowd {
        members,
        served_by: Mutex::new(vec![None; members]),
        wrong: AtomicUsize::new(0),
        partial: AtomicUsize::new(0),
        failed: AtomicUsize::new(0),
    });
    deployment.without_limits(|| crowd.fill(&deployment));
    let users_of = |index| {
        deployment
            .cluster
            .users_of(index, "quiet-", BYSTANDERS_PER_NODE)
    };
    let mut bystanders = deployment.connect_quiet((0..KILLED).flat_map(users_of).collect());
    bystanders.offer(BYSTANDER_RATE);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(5));

    let runtime = background_runtime();
    let urls = deployment.urls();
    let start = Instant::now();
    let cpu_times = deployment.cpu_times();
    for member in 0..members {
        let (url, options) = client_options(&format!("member-{member}"), member, &urls);
        runtime.spawn(Arc::clone(&crowd).run_member(member, url, options));
    }
    crowd.wait_served("all connect", start, None, report);
    let connecting = timeline.shade(start);
    report.note("meanwhile", deployment.cpu_use_since(&cpu_times));
    thread::sleep(settings.seconds(5));

    let dead = deployment.cluster.nodes[KILLED].id.clone();
    let killed_at = Instant::now();
    deployment.cluster.nodes[KILLED].signal(Signal::Kill);
    poll("the failover is complete", || {
        let mut views = deployment.cluster.running().map(Node::view);
        views.all(|view| {
            view.is_some_and(|view| {
                view.state(&dead) == "down" && view.0["partitions"]["unavailable"] == 0
            })
        })
    });
    let failed_over_at = Instant::now();
    crowd.wait_served("after kill -9", killed_at, Some(&dead), report);
    thread::sleep(settings.seconds(1));
    let reconnecting = timeline.shade(killed_at);
    thread::sleep(settings.seconds(5));
    let end = bystanders.finish();

    let ledger = &bystanders.ledger;
    report.check_latency(
        "all connect: bystander latency",
        &Summary::of(ledger, &connecting),
    );
    // Until the failover, a room with a replica on the dead node is blocked regardless of the
    // crowd.
    let failover = format!(
        "after kill -9: bystander latency in the {:.1?} until the failover",
        failed_over_at - killed_at
    );
    report.note(
        &failover,
        Summary::of(ledger, &(killed_at..failed_over_at)).latencies(),
    );
    let sends = Summary::of(ledger, &(failed_over_at..reconnecting.end));
    report.check_latency("after kill -9: bystander latency from then on", &sends);
    timeline.draw(
        end,
        &[ledger],
        "Bystander latency, ms",
        &settings.out.join("members.svg"),
    );
}
