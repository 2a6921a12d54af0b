//! Replaces all nodes and their disks, and checks what the new cluster serves.

use std::fs;
use std::time::{Duration, Instant};

use ringpost_testkit::backend::message;
use ringpost_testkit::postgres::wait_archived;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Node, Signal, wait_until};
use serde_json::{Value, json};

use crate::memory::Timeline;
use crate::tickets::{NOVICE, Ticket, Tickets, UNREAD, VETERAN};
use crate::{WAIT_MAX, call, command, report, total};

const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// The argument of [`Tickets::sample`], which yields about five times as many tickets.
const SAMPLE_GROUPS: u32 = 100;

pub fn measure(cluster: &mut Cluster, tickets: Tickets) {
    wait_archived(cluster);
    println!("  destroying all nodes and disks");
    let all = cluster.all();
    cluster.signal(&all, Signal::Kill);
    for &index in &all {
        fs::remove_dir_all(cluster.data_dir(index)).expect("the directory exists");
    }

    let start = Instant::now();
    cluster.start_in_order(&all);
    cluster.wait_settled(WAIT_MAX);
    let settled = start.elapsed();
    let node = &cluster.nodes[0];
    command(node, &["bootstrap", "--from-archive"]).expect("the cluster takes over the archive");
    Timeline::new(cluster).record(|| {
        wait_until(WAIT_MAX, "the nodes know all conversations", || {
            let known = total(cluster, "ringpost_conversations_passive")
                + total(cluster, "ringpost_conversations_active");
            known >= u64::from(tickets.created().end)
        });
        // This ticket is not in the sample.
        let ticket = tickets.get(4);
        let probe = json!([message(&ticket.customer, &ticket.room, "probe", "Hello?")]).to_string();
        retry(RETRY_INTERVAL, WAIT_MAX, || {
            call(node, "POST", "/v1/send", &probe)
        });
    });
    let elapsed = start.elapsed();
    report(
        format_args!("serving after the loss of all nodes and disks: {elapsed:.1?}"),
        "60 s",
        elapsed <= Duration::from_secs(60),
    );
    println!("  of which {settled:.1?} to start the new cluster");

    for agent in [VETERAN, NOVICE] {
        let list = get(node, &format!("users/{agent}/rooms?limit=1"));
        assert_eq!(list["unread"], tickets.unread_tickets() * UNREAD, "{agent}");
    }
    let mut count = 0;
    for (ticket, node) in tickets
        .sample(SAMPLE_GROUPS)
        .zip(cluster.nodes.iter().cycle())
    {
        check(node, &ticket);
        count += 1;
    }
    println!(
        "members, titles, unread counts and history of {count} conversations are correct, \
         {:.1?} after the start",
        start.elapsed()
    );
}

/// Retries until the response is complete. A cluster that is recovering may be unavailable, but it
/// must never be wrong.
fn get(node: &Node, path: &str) -> Value {
    retry(RETRY_INTERVAL, WAIT_MAX, || {
        call(node, "GET", &format!("/v1/{path}"), "")
    })
}

/// Returns these fields of each entry of a list.
fn table(list: &Value, fields: &[&str]) -> Value {
    let row = |entry: &Value| -> Value { fields.iter().map(|name| entry[name].clone()).collect() };
    list.as_array().expect("a list").iter().map(row).collect()
}

fn check(node: &Node, ticket: &Ticket) {
    let room = &ticket.room;
    let check_list = || {
        let list = get(node, &format!("users/{}/rooms", ticket.customer));
        assert_eq!(
            table(&list["rooms"], &["room", "data", "unread"]),
            json!([[room, ticket.data(), ticket.customer_unread()]])
        );
    };
    // The first list comes from the database if the room is passive. The member query then
    // activates it, so the second comes from its owner.
    check_list();
    let page = get(node, &format!("rooms/{room}/members"));
    let mut members = [[&ticket.customer], [&ticket.agent]];
    members.sort_unstable();
    assert_eq!(table(&page["members"], &["user"]), json!(members), "{room}");
    check_list();

    let page = get(node, &format!("rooms/{room}/messages"));
    let fields = ["from", "id", "body"];
    let expected = table(&ticket.history().into(), &fields);
    assert_eq!(table(&page["messages"], &fields), expected, "{room}");
}
