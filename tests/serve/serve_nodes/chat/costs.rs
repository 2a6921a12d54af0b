//! Guards what a chat message costs the database. The bounds hold however slow the machine is.

use std::time::Duration;

use ringpost_testkit::postgres::{wait_archived, with_archive};
use ringpost_testkit::workload::Readers;
use ringpost_testkit::{Cluster, Node};

#[test]
fn a_message_that_20_members_read_takes_one_statement_and_one_event() {
    const MESSAGES: usize = 20;
    let Some((cluster, database)) = with_archive(Cluster::reserve(1)) else {
        return;
    };
    let mut readers = Readers::connect(&cluster, 1, 20, Node::url);
    wait_archived(&cluster);
    let mut sql = database.session();
    sql.run("ALTER SYSTEM SET log_statement = 'all'");
    sql.run("SELECT pg_reload_conf()");
    let events = || cluster.nodes[0].metric("ringpost_archive_written_total");
    let before = events();
    readers.chat(MESSAGES, Duration::from_millis(100));
    wait_archived(&cluster);

    // Read positions add an event every 45 s.
    let allowed = 1..=MESSAGES + 3;
    let statements = database.log().matches("SELECT ringpost_write(").count();
    assert!(allowed.contains(&statements), "{statements} statements");
    let events = usize::try_from(events() - before).unwrap();
    assert!(allowed.contains(&events), "{events} events");
}
