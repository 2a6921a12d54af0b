//! Long runs of the archive's differential test. `RINGPOST_CHAOS_SEED` reproduces one.

use ringpost_testkit::answers::{Database, check};

#[test]
fn a_long_history_has_one_answer_in_sqlite() {
    check(Database::Sqlite, 3, 4);
}

#[cfg(feature = "postgres")]
#[test]
fn a_long_history_has_one_answer_in_postgres() {
    check(Database::Postgres, 3, 4);
}
