//! A crowd of members connects at once and asks for its lists of conversations. Then a node is killed, and its part of the crowd
//! comes to the other two. Meanwhile users who are in none of these rooms send messages.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use ringpost::client::{Client, Conversations, Event, Options};
use ringpost_testkit::{Node, Signal, backend, within};
use tokio::task::JoinSet;

use crate::Settings;
use crate::deployment::{Deployment, poll, send_until_accepted};
use crate::report::Report;
use crate::senders::{one_thread, options_of};
use crate::timeline::Timeline;

const ROOMS_OF_A_MEMBER: usize = 50;

/// The uninvolved senders on each of the two nodes that live on, and the messages a second of all.
const UNINVOLVED_OF_A_NODE: usize = 5;
const UNINVOLVED_RATE: f64 = 20.0;
/// The index of the node that is killed.
const KILLED: usize = 2;
/// A crowd that is not served by then is taken to be stuck.
const SERVED_MAX: Duration = Duration::from_secs(300);
/// A member asks again this long after it has not got its whole list.
const PAUSE: Duration = Duration::from_secs(1);

/// The members, and what they have got. There are as many rooms as members, and each member is in those that follow its number.
struct Crowd {
    members: usize,
    /// For each member, the node that it is connected to, once it has got its whole list there.
    served_by: Mutex<Vec<Option<String>>>,
    /// Lists that lack a room, and do not say so.
    wrong: AtomicUsize,
    /// Lists that name rooms as unavailable.
    partial: AtomicUsize,
    /// Requests for a list that have failed.
    failed: AtomicUsize,
}

impl Crowd {
    fn served_by(&self) -> MutexGuard<'_, Vec<Option<String>>> {
        self.served_by
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn rooms_of(&self, member: usize) -> BTreeSet<String> {
        let rooms = member..member + ROOMS_OF_A_MEMBER;
        rooms
            .map(|room| format!("group-{}", room % self.members))
            .collect()
    }

    /// Creates the rooms, each with a message.
    fn fill(&self, deployment: &Deployment) {
        deployment.call_for_each(self.members, |node, room| {
            let members =
                (0..ROOMS_OF_A_MEMBER).map(|back| (room + self.members - back) % self.members);
            let members: Vec<_> = members.map(|member| format!("member-{member}")).collect();
            backend::add_members(node, &format!("group-{room}"), &members);
        });
        let body = "x".repeat(100);
        let message = |room| backend::message("shop", &format!("group-{room}"), "first", &body);
        let messages: Vec<_> = (0..self.members).map(message).collect();
        send_until_accepted(&deployment.cluster.nodes[0], &messages);
    }

    /// Does what an app does: it asks for the list after each connect.
    async fn attend(self: Arc<Self>, member: usize, url: String, options: Options) {
        let client = Client::connect(&url, options).await;
        let client = client.expect("the client is not refused for good");
        let mut asking = JoinSet::new();
        while let Some(event) = client.next().await {
            if matches!(event, Event::Connected { .. } | Event::Disconnected { .. }) {
                asking.shutdown().await;
                self.served_by()[member] = None;
            }
            if let Event::Connected { node, .. } = event {
                asking.spawn(Arc::clone(&self).get_list(member, client.clone(), node));
            }
        }
    }

    async fn get_list(self: Arc<Self>, member: usize, client: Client, node: String) {
        loop {
            let fault = match client.rooms(None, 1000).await {
                Ok(list) if !self.names_all_rooms(member, &list) => &self.wrong,
                Ok(list) if !list.unavailable.is_empty() => &self.partial,
                Ok(_) => break,
                Err(_) => &self.failed,
            };
            fault.fetch_add(1, Ordering::Relaxed);
            tokio::time::sleep(PAUSE).await;
        }
        self.served_by()[member] = Some(node);
    }

    /// Returns whether the list has each of the member's rooms with its message, or names it as unavailable.
    fn names_all_rooms(&self, member: usize, list: &Conversations) -> bool {
        let whole = list
            .rooms
            .iter()
            .filter(|room| room.unread == 1 && room.last.is_some());
        let named = whole.map(|room| &room.room).chain(&list.unavailable);
        named
            .collect::<BTreeSet<_>>()
            .into_iter()
            .eq(&self.rooms_of(member))
    }

    /// Waits until every member has got its list from a node other than `dead`, and reports how that went.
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
            format!("{wrong} lack rooms silently, {partial} name unavailable ones; {failed} requests fail"),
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
            .users_of(index, "quiet-", UNINVOLVED_OF_A_NODE)
    };
    let mut uninvolved = deployment.connect_quiet((0..KILLED).flat_map(users_of).collect());
    uninvolved.offer(UNINVOLVED_RATE);
    let mut timeline = Timeline::start(&deployment.cluster);
    thread::sleep(settings.seconds(5));

    let (runtime, urls, start) = (one_thread(), deployment.urls(), Instant::now());
    let cpu_times = deployment.cpu_times();
    for member in 0..members {
        let (url, options) = options_of(&format!("member-{member}"), member, &urls);
        runtime.spawn(Arc::clone(&crowd).attend(member, url, options));
    }
    crowd.wait_served("all connect", start, None, report);
    let connecting = timeline.shade(start);
    report.note("meanwhile", deployment.cpu_use_since(&cpu_times));
    thread::sleep(settings.seconds(5));

    let (dead, killed) = (deployment.cluster.nodes[KILLED].id.clone(), Instant::now());
    deployment.cluster.nodes[KILLED].signal(Signal::Kill);
    poll("the others have taken over", || {
        let mut views = deployment.cluster.running().map(Node::view);
        views.all(|view| {
            view.is_some_and(|view| {
                view.state(&dead) == "down" && view.0["partitions"]["unavailable"] == 0
            })
        })
    });
    let taken_over = Instant::now();
    crowd.wait_served("after kill -9", killed, Some(&dead), report);
    thread::sleep(settings.seconds(1));
    let returning = timeline.shade(killed);
    thread::sleep(settings.seconds(5));
    let end = uninvolved.finish();

    let ledger = &*uninvolved.ledger;
    report.check_receipts(
        "all connect: uninvolved receipts",
        &ledger.summary(&connecting),
    );
    // Until the failover, a room with a copy on the dead node waits whether there is a crowd or not.
    let failover = format!(
        "after kill -9: uninvolved receipts in the {:.1?} until the failover",
        taken_over - killed
    );
    report.note(&failover, ledger.summary(&(killed..taken_over)).times());
    let sends = ledger.summary(&(taken_over..returning.end));
    report.check_receipts("after kill -9: uninvolved receipts from then on", &sends);
    let timed = ("Time until an uninvolved message is accepted, ms", ledger);
    timeline.draw(end, &[ledger], timed, &settings.out.join("members.svg"));
}
