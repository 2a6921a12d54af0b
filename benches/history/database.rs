//! Measures what the archive costs PostgreSQL: when idle, for an import, and for a backlog of
//! messages. Linux only.

use std::io::{self, Read as _, Write as _};
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::Duration;

use ringpost_testkit::backend::message;
use ringpost_testkit::postgres::{Postgres, Psql, wait_archive_state, wait_archived, with_url};
use ringpost_testkit::process::{cpu_time, reaped_cpu_time};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Node, wait_until};
use serde_json::Value;

use crate::tickets::{MESSAGES, Tickets};
use crate::{POSTGRES_SETTINGS, WAIT_MAX, call, command, report, total};

pub fn measure(is_test: bool) {
    println!("\n== the cost to PostgreSQL");
    let cluster = Cluster::reserve(3).with_disks("auto").with(&["--archive"]);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.configure(POSTGRES_SETTINGS);
    database.start();
    let mut sql = database.session();

    // The relay costs the database nothing.
    let (relay, received) = relay_to(database.address);
    let url = database.url();
    let url = url.replace(&database.address.to_string(), &relay.to_string());
    let cluster = with_url(cluster, &format!("{url}?sslmode=disable")).started();
    wait_archive_state(&cluster, "ok");
    let partitions = cluster.nodes[0].get_admin("/v1/cluster").json()["partitions"]["total"].take();
    let synced = "SELECT count(*) FROM ringpost_partitions WHERE generation > 0";
    sql.wait_for(synced, &[&partitions.to_string()]);

    let seconds = if is_test { 1 } else { 20 };
    thread::sleep(Duration::from_secs(2));
    received.store(0, Ordering::Relaxed);
    thread::sleep(Duration::from_secs(seconds));
    let rate = received.load(Ordering::Relaxed) as u64 / seconds / 3;
    report(
        format_args!("an idle node reads {rate} bytes/s"),
        2000,
        rate <= 2000,
    );

    let tickets = Tickets::new(if is_test { 100 } else { 20_000 });
    import(&cluster, &mut sql, tickets);
    drain(&cluster, &mut sql, tickets);
}

/// Compares the CPU time of all processes during an import with a `COPY` of the same messages.
fn import(cluster: &Cluster, sql: &mut Psql, tickets: Tickets) {
    let path = cluster.directory.join("tickets.jsonl");
    tickets.write(&path).expect("the file can be written");
    let all = |sql: &mut Psql| {
        let nodes: Duration = cluster.running().map(Node::cpu_time).sum();
        nodes + reaped_cpu_time(std::process::id()) + server_time(sql) + session_time(sql)
    };
    let before = all(sql);
    command(&cluster.nodes[0], &["import", &path.to_string_lossy()]).expect("the import succeeds");
    wait_until(WAIT_MAX, "all conversations are passive", || {
        total(cluster, "ringpost_conversations_passive") == u64::from(tickets.imported())
    });
    let count = tickets.imported() * MESSAGES;
    let imported = all(sql).saturating_sub(before) / count;

    sql.run(
        "CREATE TABLE copied (LIKE ringpost_messages INCLUDING ALL);
        SELECT current_setting('data_directory') || '/copied' AS file \\gset
        COPY ringpost_messages TO :'file'",
    );
    let before = session_time(sql);
    sql.run("COPY copied FROM :'file'");
    let copied = session_time(sql).saturating_sub(before) / count;
    let ratio = imported.div_duration_f64(copied);
    let result = format!("import: {imported:.0?} of CPU per message, {ratio:.1} times a COPY");
    report(result, 3, ratio <= 3.0);
}

/// Builds a backlog behind a lock, and measures how the database works it off.
fn drain(cluster: &Cluster, sql: &mut Psql, tickets: Tickets) {
    let send_round = |round: u32| {
        let tickets = (0..tickets.imported()).map(|number| tickets.get(number));
        let (id, body) = (format!("round{round}"), "x".repeat(100));
        let messages = tickets.map(|it| message(&it.customer, &it.room, &id, &body));
        for batch in messages.collect::<Vec<_>>().chunks(200) {
            let batch = Value::from(batch).to_string();
            retry(Duration::from_millis(100), WAIT_MAX, || {
                call(&cluster.nodes[0], "POST", "/v1/send", &batch)
            });
        }
    };
    send_round(0);
    wait_archived(cluster);
    sql.run("BEGIN; LOCK ringpost_partitions IN EXCLUSIVE MODE");
    // One message per conversation, as in a busy cluster whose archive keeps up.
    send_round(1);
    let count = tickets.imported();
    let target = total(cluster, "ringpost_archive_written_total") + u64::from(count);
    sql.run("COMMIT");

    let before = server_time(sql);
    let (mut samples, mut waiting) = (0, 0);
    let events = "SELECT wait_event_type IS NOT DISTINCT FROM 'Lock' FROM pg_stat_activity
        WHERE state = 'active' AND query LIKE '%SELECT ringpost_write(%' AND pid <> pg_backend_pid()";
    while total(cluster, "ringpost_archive_written_total") < target {
        for _ in 0..10 {
            for is_waiting in sql.run(events) {
                samples += 1;
                waiting += u32::from(is_waiting == "t");
            }
            thread::sleep(Duration::from_millis(10));
        }
    }
    let used = server_time(sql).saturating_sub(before) / count;
    println!("a backlog: {used:.0?} of database CPU per message");
    let share = 100 * waiting / samples.max(1);
    let result = format!("waiting for other nodes: {share}% of {samples} samples of a write");
    report(result, "5%", share < 5);
}

/// Returns the CPU time of the server's past and present processes, except for this session.
fn server_time(sql: &mut Psql) -> Duration {
    let pids = |rows: Vec<String>| rows.into_iter().map(|row| row.parse().expect("a PID"));
    let server = sql.run("SELECT split_part(pg_read_file('postmaster.pid'), E'\\n', 1)");
    let others = sql.run("SELECT pid FROM pg_stat_activity WHERE pid <> pg_backend_pid()");
    // A process may have exited since the query.
    let is_running = |pid: &u32| std::path::Path::new(&format!("/proc/{pid}")).exists();
    let running = pids(others).filter(is_running).map(cpu_time);
    running.chain(pids(server).map(reaped_cpu_time)).sum()
}

fn session_time(sql: &mut Psql) -> Duration {
    cpu_time(
        sql.run("SELECT pg_backend_pid()")[0]
            .parse()
            .expect("a PID"),
    )
}

/// Relays connections to the server. Returns its address, and a count of the bytes from the server.
fn relay_to(server: SocketAddr) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind((server.ip(), 0)).expect("a free port");
    let address = listener.local_addr().expect("it is bound");
    let received = Arc::new(AtomicUsize::new(0));
    let copy = |from: &TcpStream, to: &TcpStream, count: Arc<AtomicUsize>| -> io::Result<()> {
        let (mut from, mut to) = (from.try_clone()?, to.try_clone()?);
        to.set_nodelay(true)?;
        thread::spawn(move || {
            let mut buffer = vec![0; 1 << 16];
            while let Ok(bytes @ 1..) = from.read(&mut buffer)
                && to.write_all(&buffer[..bytes]).is_ok()
            {
                count.fetch_add(bytes, Ordering::Relaxed);
            }
            to.shutdown(std::net::Shutdown::Both)
        });
        Ok(())
    };
    let count = Arc::clone(&received);
    thread::spawn(move || -> io::Result<()> {
        loop {
            let (node, database) = (listener.accept()?.0, TcpStream::connect(server)?);
            copy(&node, &database, Arc::default())?;
            copy(&database, &node, Arc::clone(&count))?;
        }
    });
    (address, received)
}
