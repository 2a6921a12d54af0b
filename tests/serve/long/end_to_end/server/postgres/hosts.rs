//! A database URL with several hosts.

use std::io::{Read as _, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst};
use std::thread;

use ringpost_testkit::postgres::{PASSWORD, Postgres, relay_of, wait_archive_state, with_url};
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};

use super::{connect, message};

/// Another way to a database, which can go silent without closing its connections.
struct Relay {
    address: SocketAddr,
    is_silent: Arc<AtomicBool>,
    accepted: Arc<AtomicUsize>,
}

impl Relay {
    fn new(ip: IpAddr, target: SocketAddr, is_silent: bool) -> Self {
        let listener = TcpListener::bind((ip, 0)).expect("a free port");
        let relay = Self {
            address: listener.local_addr().expect("it is bound"),
            is_silent: Arc::new(is_silent.into()),
            accepted: Arc::default(),
        };
        let (is_silent, accepted) = (Arc::clone(&relay.is_silent), Arc::clone(&relay.accepted));
        thread::spawn(move || {
            for client in listener.incoming().flatten() {
                accepted.fetch_add(1, SeqCst);
                let Ok(server) = TcpStream::connect(target) else {
                    return;
                };
                let (client, server) = (Arc::new(client), Arc::new(server));
                for (from, to) in [(Arc::clone(&client), Arc::clone(&server)), (server, client)] {
                    let is_silent = Arc::clone(&is_silent);
                    thread::spawn(move || copy(&from, &to, &is_silent));
                }
            }
        });
        relay
    }
}

fn copy(mut from: &TcpStream, mut to: &TcpStream, is_silent: &AtomicBool) {
    let mut buffer = [0; 4096];
    _ = to.set_nodelay(true);
    while let Ok(count @ 1..) = from.read(&mut buffer) {
        if !is_silent.load(SeqCst) {
            _ = to.write_all(&buffer[..count]);
        }
    }
    _ = to.shutdown(std::net::Shutdown::Both);
}

fn with_hosts(cluster: Cluster, [first, second]: [SocketAddr; 2], parameters: &str) -> Cluster {
    let url =
        format!("postgres://app:{PASSWORD}@{first},{second}/postgres?sslmode=disable{parameters}");
    with_url(cluster, &url).started()
}

/// Makes the nodes reconnect.
const DISCONNECT: &str =
    "SELECT pg_terminate_backend(pid) FROM pg_stat_activity WHERE application_name = 'ringpost'";

#[test]
fn a_silent_first_host_delays_only_the_first_connection_and_is_used_once_it_recovers() {
    let cluster = Cluster::reserve(1).with(&["--outbox"]);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let [first, second] = [true, false].map(|it| Relay::new(cluster.ip, database.address, it));
    let cluster = with_hosts(
        cluster,
        [first.address, second.address],
        "&connect_timeout=3",
    );
    relay_of(&cluster);
    let (mut sql, mut bob) = (database.session(), connect(&cluster, "bob"));
    let mut reconnect = |id: &str| {
        sql.run(DISCONNECT);
        sql.insert(message("bob", id));
        bob.expect_messages(&[id]);
        sql.wait_sent();
    };
    for id in ["1", "2", "3", "4"] {
        reconnect(id);
    }
    // The first host has seen only the first connection, and rechecks in the background.
    let [silent, working] = [&first, &second].map(|relay| relay.accepted.load(SeqCst));
    assert!(silent < 4 && working >= 5, "{silent} and {working}");

    first.is_silent.store(false, SeqCst);
    let mut id = 4;
    wait_until(6 * TIMEOUT, "the node returns to the first host", || {
        let before = second.accepted.load(SeqCst);
        id += 1;
        reconnect(&id.to_string());
        second.accepted.load(SeqCst) == before
    });
}

#[test]
fn the_archive_and_the_outbox_move_to_the_second_host_when_the_first_goes_silent() {
    let cluster = Cluster::reserve(1).with(&["--archive", "--outbox"]);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let first = Relay::new(cluster.ip, database.address, false);
    let cluster = with_hosts(cluster, [first.address, database.address], "");
    relay_of(&cluster);
    wait_archive_state(&cluster, "ok");
    assert!(first.accepted.load(SeqCst) > 0);

    first.is_silent.store(true, SeqCst);
    let mut sql = database.session();
    sql.insert(message("bob", "after"));
    sql.wait_for("SELECT id FROM ringpost_messages", &["after"]);
    wait_archive_state(&cluster, "ok");
}

#[test]
fn a_standby_is_skipped_and_the_log_explains_each_host() {
    let cluster = Cluster::reserve(1).with(&["--outbox"]);
    let Some(standby) = Postgres::for_cluster(&cluster) else {
        return;
    };
    standby.write("data/standby.signal", "");
    standby.start();
    let primary = Postgres::for_cluster(&cluster).expect("PostgreSQL is installed");
    let cluster = with_hosts(cluster, [standby.address, primary.address], "");
    let reason = format!("host 1 at {}: the server is a standby; host 2", cluster.ip);
    cluster.nodes[0].wait_for_log(&reason);
    primary.start();
    relay_of(&cluster);
}
