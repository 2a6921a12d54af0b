//! Connecting to the database: unreachable servers, TLS and connection poolers.

use std::fs;

use rcgen::generate_simple_self_signed;
use ringpost_testkit::postgres::{
    PASSWORD, Postgres, Psql, relay_of, wait_archive_state, with_url,
};
use ringpost_testkit::{Cluster, Signal};
use serde_json::json;

use super::{connect, message};

#[test]
fn url_passed_instead_of_a_file_is_rejected_without_leaking_the_password() {
    let url = format!("postgres://app:{PASSWORD}@127.0.0.1/shop");
    let cluster = Cluster::reserve(1).with(&["--check", "--outbox", "--postgres-url-file", &url]);
    let output = cluster.nodes[0]
        .command()
        .output()
        .expect("the binary starts");
    let printed = format!("{output:?}");
    assert!(
        printed.contains("in a file") && !printed.contains(PASSWORD),
        "{printed}"
    );
}

#[test]
fn serves_without_the_database_until_its_certificate_is_trusted() {
    let cluster = Cluster::reserve(1);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    let certified =
        || generate_simple_self_signed([cluster.ip.to_string()]).expect("a certificate");
    let own = certified();
    let foreign = certified();
    database.write("cert.pem", &own.cert.pem());
    database.write("key.pem", &own.signing_key.serialize_pem());
    database.configure("ssl = on\nssl_cert_file = '../cert.pem'\nssl_key_file = '../key.pem'");
    database.start();
    let ca = cluster.directory.join("ca.pem");
    fs::write(&ca, foreign.cert.pem()).expect("the file is writable");
    let cluster = cluster.with(&["--postgres-ca", &ca.display().to_string()]);
    let cluster = database.as_outbox_of(cluster, "verify-full").started();

    let node = &cluster.nodes[0];
    let mut bob = connect(&cluster, "bob");
    node.wait_for_log("set --postgres-ca to its root certificate");
    assert!(node.metric("ringpost_postgres_errors_total") > 0);
    node.call_admin("POST", "/v1/send", &message("bob", "direct").to_string());
    bob.expect_messages(&["direct"]);

    fs::write(&ca, own.cert.pem()).expect("the file is writable");
    relay_of(&cluster);
    let mut sql = database.session();
    sql.insert(message("bob", "by-outbox"));
    bob.expect_messages(&["by-outbox"]);
    let is_encrypted = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'ringpost'";
    assert_eq!(sql.run(is_encrypted), ["t"]);
    assert!(!node.log_text().contains(PASSWORD));
}

#[test]
fn archive_and_outbox_leave_no_state_in_a_pooled_session() {
    const STATE: &str = "SELECT name || '=' || setting FROM pg_settings WHERE source = 'session' AND name <> 'application_name'
        UNION ALL SELECT 'a lock' FROM pg_locks WHERE locktype = 'advisory'
        UNION ALL SELECT statement FROM pg_prepared_statements UNION ALL SELECT pg_listening_channels()";
    let cluster = Cluster::reserve(3).with(&["--archive", "--outbox", "--max-room-messages=2"]);
    let Some(database) = Postgres::for_cluster(&cluster) else {
        return;
    };
    database.start();
    let Some((_pooler, url)) = database.pooler() else {
        return;
    };
    let mut application = database.session_at(&url);
    let baseline = application.run(STATE);
    let mut cluster = with_url(cluster, &format!("{url}?sslmode=disable")).started();
    let relay = relay_of(&cluster);
    wait_archive_state(&cluster, "ok");
    let send = |application: &mut Psql, numbers: std::ops::Range<u8>| {
        for number in numbers {
            let to = json!({"room": "r"});
            application.insert(
                json!({"from": "shop", "to": to, "id": number.to_string(), "body": number}),
            );
        }
    };
    send(&mut application, 0..5);
    application.wait_for("SELECT count(*) FROM ringpost_messages", &["5"]);
    for node in &cluster.nodes {
        let page = node.call_admin("GET", "/v1/rooms/r/messages", "");
        assert_eq!(page["messages"][0]["body"], 0);
        assert_eq!(node.metric("ringpost_postgres_errors_total"), 0);
    }
    assert_eq!(application.run(STATE), baseline);
    cluster.nodes[relay].signal(Signal::Kill);
    send(&mut application, 5..10);
    let bodies = "SELECT string_agg(body, '' ORDER BY version) FROM ringpost_messages";
    application.wait_for(bodies, &["0123456789"]);
    assert_eq!(application.run(STATE), baseline);
}
