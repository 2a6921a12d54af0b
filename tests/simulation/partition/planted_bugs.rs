//! Checks that the patterns in `planted.toml` still match the source. The `planted` script checks
//! that the simulations catch the bugs.

use std::path::{Path, PathBuf};

use serde::Deserialize;

#[derive(Deserialize)]
struct Bugs {
    bug: Vec<Bug>,
}

#[derive(Deserialize)]
struct Bug {
    name: String,
    file: PathBuf,
    /// The source text that the bug replaces.
    right: String,
}

#[test]
fn every_bug_can_be_planted() {
    let bugs: Bugs = toml::from_str(include_str!("planted.toml")).unwrap();
    for Bug { name, file, right } in bugs.bug {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join(&file);
        let source = std::fs::read_to_string(path).unwrap_or_default();
        let count = source.matches(&right).count();
        assert_eq!(
            count, 1,
            "{name}: {file:?} must contain this exactly once: {right}"
        );
    }
}
