//! Keeps generated files in sync with their sources.

use std::fs;

/// Asserts that the file at `path`, relative to the repository root, contains exactly `content`.
///
/// With `RINGPOST_TEST_WRITE=1`, writes the file first.
pub fn assert_up_to_date(path: &str, content: &str) {
    let file = crate::repository_root().join(path);
    if std::env::var_os("RINGPOST_TEST_WRITE").is_some() {
        fs::write(&file, content).expect("the repository is writable");
    }
    let is_current = fs::read_to_string(&file).is_ok_and(|text| text == content);
    assert!(is_current, "{path} is out of date; run `just generate`");
}
