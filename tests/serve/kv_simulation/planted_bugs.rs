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
    let bugs: Bugs = toml::from_str(include_str!("../partition_simulation/planted.toml")).unwrap();
    let root = Path::new(env!("CARGO_MANIFEST_DIR"));
    let mut stale = Vec::new();
    for Bug { name, file, right } in bugs.bug {
        let source = std::fs::read_to_string(root.join(&file)).unwrap_or_default();
        if source.matches(&right).count() != 1 {
            stale.push(format!(
                "{name}: {} must contain this exactly once: {right}",
                file.display()
            ));
        }
    }
    assert!(stale.is_empty(), "{stale:#?}");
}
