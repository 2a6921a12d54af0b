//! The connection to the database: its absence, and TLS.

use std::fs;

use rcgen::generate_simple_self_signed;

use super::{connect, message};
use crate::support::Cluster;
use crate::support::postgres::{PASSWORD, Postgres, relay_of};

#[test]
fn a_url_in_place_of_its_file_is_refused_without_its_password() {
    let url = format!("postgres://app:{PASSWORD}@127.0.0.1/shop");
    let cluster = Cluster::reserve(1).with(&["--check", "--outbox", "--postgres-url-file", &url]);
    let output = cluster.nodes[0]
        .command()
        .output()
        .expect("the program starts");
    let printed = format!("{output:?}");
    assert!(
        printed.contains("into a file") && !printed.contains(PASSWORD),
        "{printed}"
    );
}

#[test]
fn a_node_serves_without_its_database_says_why_and_uses_it_once_its_certificate_is_trusted() {
    let cluster = Cluster::reserve(1);
    let Some(database) = Postgres::beside(&cluster) else {
        return;
    };
    let certified =
        || generate_simple_self_signed([cluster.ip.to_string()]).expect("a certificate");
    let (own, foreign) = (certified(), certified());
    database.write("cert.pem", &own.cert.pem());
    database.write("key.pem", &own.signing_key.serialize_pem());
    database.configure("ssl = on\nssl_cert_file = '../cert.pem'\nssl_key_file = '../key.pem'");
    database.start();
    let ca = cluster.directory.join("ca.pem");
    fs::write(&ca, foreign.cert.pem()).expect("the file can be written");
    let cluster = cluster.with(&["--postgres-ca", &ca.display().to_string()]);
    let cluster = database.as_outbox_of(cluster, "verify-full").started();

    let (node, mut bob) = (&cluster.nodes[0], connect(&cluster, "bob"));
    node.log_with("--postgres-ca names the root certificate");
    assert!(node.metric("ringpost_postgres_errors_total") > 0);
    node.call_admin("POST", "/v1/send", &message("bob", "direct").to_string());
    bob.expect_messages(&["direct"]);

    fs::write(&ca, own.cert.pem()).expect("the file can be written");
    relay_of(&cluster);
    let mut sql = database.session();
    sql.insert(message("bob", "by-outbox"));
    bob.expect_messages(&["by-outbox"]);
    let is_encrypted = "SELECT ssl FROM pg_stat_ssl JOIN pg_stat_activity USING (pid) WHERE application_name = 'ringpost'";
    assert_eq!(sql.run(is_encrypted), ["t"]);
    assert!(!node.log_text().contains(PASSWORD));
}
