//! Checks that this build opens the tables of each release. If a test here fails, users cannot
//! upgrade. `serve_nodes/formats.rs` covers the other formats.

use std::fs;

use ringpost_testkit::fixtures::{
    Recording, expect_unread_messages, file, releases, with_directory,
};
use ringpost_testkit::node::run;
use ringpost_testkit::postgres::{Postgres, wait_archive_state, with_archive};
use ringpost_testkit::{Cluster, Node};

/// Describes the columns, indexes, constraints, functions and applied migrations.
const SCHEMA: &str = "
    SELECT concat_ws(' ', relname, attname, format_type(atttypid, atttypmod), attnotnull,
        attcollation::regcollation, pg_get_expr(adbin, adrelid), reloptions)
    FROM pg_class c JOIN pg_attribute ON attrelid = c.oid
        LEFT JOIN pg_attrdef ON (adrelid, adnum) = (attrelid, attnum)
    WHERE relname ^@ 'ringpost' AND attnum > 0 AND NOT attisdropped
    UNION SELECT pg_get_indexdef(indexrelid) FROM pg_index
    WHERE indisvalid AND indrelid::regclass::text ^@ 'ringpost'
    UNION SELECT conrelid::regclass || pg_get_constraintdef(oid) FROM pg_constraint
    WHERE conname ^@ 'ringpost'
    UNION SELECT proname || ' ' || md5(pg_get_functiondef(oid)) FROM pg_proc
    WHERE proname ^@ 'ringpost'
    UNION SELECT 'migration ' || version FROM ringpost_migrations
    ORDER BY 1";

/// Starts a database with a release's dump, and configures the cluster to use it.
fn with_dump(cluster: Cluster, release: &str) -> Option<(Cluster, Postgres)> {
    let database = Postgres::for_cluster(&cluster)?;
    database.start();
    let dump = fs::read_to_string(file(release, "postgres.sql")).unwrap();
    database.session().run(&dump);
    let cluster = database.as_outbox_of(cluster.with(&["--archive"]), "disable");
    Some((cluster, database))
}

fn inbox(node: &Node, user: &str) -> Vec<String> {
    let page = node.call_admin("GET", &format!("/v1/users/{user}/messages"), "");
    let messages = page["messages"].as_array().unwrap().iter();
    let ids = messages.map(|message| message["id"].as_str().unwrap().to_owned());
    ids.collect()
}

#[test]
fn a_node_continues_on_each_releases_tables_and_migrates_them() {
    let Some(current) = with_archive(Cluster::reserve(1)).map(|it| it.1.session().run(SCHEMA))
    else {
        return;
    };
    let current: Vec<_> = current.iter().map(String::as_str).collect();
    for release in releases() {
        let recording = Recording::load(&release, "postgres.json").with_open_messages_ended();
        let Some((cluster, database)) = recording
            .reserve_node()
            .and_then(|cluster| with_dump(cluster, &release))
        else {
            return;
        };
        let mut cluster = with_directory(cluster, &release, "postgres.tar.gz").started();
        recording.check_across_a_restart(&mut cluster);
        let node = &cluster.nodes[0];
        expect_unread_messages(node);

        let mut sql = database.session();
        sql.wait_for(SCHEMA, &current);
        sql.wait_sent();
        assert_eq!(
            inbox(node, "customer"),
            ["1", "2", "3", "waiting", "unsent"]
        );
        let failed = "SELECT message::json ->> 'id' FROM ringpost_outbox_failed";
        assert_eq!(sql.run(failed), ["failed"]);
        let backlog = "SELECT id FROM ringpost_messages WHERE stream = 'inbox:backlog'";
        sql.wait_for(backlog, &["unarchived"]);
    }
}

#[test]
fn a_new_cluster_recovers_the_conversations_in_each_releases_tables() {
    for release in releases() {
        let recording = Recording::load(&release, "postgres.json").only_conversations();
        let Some((cluster, _database)) = recording
            .reserve_node()
            .and_then(|cluster| with_dump(cluster, &release))
        else {
            return;
        };
        let mut cluster = cluster.with_disks("always").started();
        let url = format!("http://{}", cluster.nodes[0].admin);
        let (output, is_ok) = run(&["bootstrap", "--from-archive", "--node", &url]);
        assert!(is_ok, "{output}");
        wait_archive_state(&cluster, "ok");
        // The archive has only the first part of an open message.
        let recording = recording.without_open_messages();
        recording.check_across_a_restart(&mut cluster);
    }
}
