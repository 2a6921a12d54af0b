//! Runs the conformance suite on a real PostgreSQL server.

use std::net::Ipv4Addr;
use std::panic::AssertUnwindSafe;
use std::sync::Arc;

use futures_util::FutureExt as _;
use ringpost_engine::router::testing::with_silent_peer;
use ringpost_net::credentials::Reloadable;
use ringpost_testkit::postgres::Postgres;

use super::PostgresStore;
use crate::conformance::CASES;
use crate::postgres::Database;
use crate::postgres::PostgresLogin;

/// One test runs all cases, because starting a server takes longer than they do.
#[tokio::test]
async fn postgresql_passes_the_conformance_suite() {
    let Some(server) = Postgres::at(Ipv4Addr::LOCALHOST.into()) else {
        return;
    };
    server.configure("fsync = off");
    server.start();
    let mut sql = server.session();
    let login = Arc::new(Reloadable::from_pointee(PostgresLogin::plain(
        &server.url(),
    )));
    let router = Arc::new(with_silent_peer().0);

    let mut failed = Vec::new();
    for (name, case) in CASES {
        sql.run(
            "SET client_min_messages = error; DROP SCHEMA public CASCADE; CREATE SCHEMA public",
        );
        let database = Database::new(Arc::clone(&login), Arc::clone(&router));
        let store = PostgresStore::new(Arc::new(database));
        if AssertUnwindSafe(case(&store)).catch_unwind().await.is_err() {
            failed.push(name);
        }
    }
    assert!(failed.is_empty(), "{failed:#?}");
}
