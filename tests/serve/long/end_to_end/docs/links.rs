//! Checks relative links to files and headings.

use std::path::{Component, Path, PathBuf};

use super::markdown::{Document, documents, read, root};

/// Markdown files whose links are checked in addition to [`documents`].
const OTHERS: [&str; 11] = [
    "ARCHITECTURE.md",
    "CONTRIBUTING.md",
    "RELEASING.md",
    "SECURITY.md",
    "CHANGELOG.md",
    "src/README.md",
    "clients/js/README.md",
    "examples/assistant/README.md",
    "examples/integrations/README.md",
    "examples/proxy/README.md",
    "examples/support-desk/README.md",
];

/// Returns the target of every `[text](target)` link outside code.
fn targets(document: &Document) -> Vec<String> {
    let mut in_fence = false;
    let prose = document.text.lines().filter(|line| {
        let fence = line.trim_start().starts_with("```");
        in_fence ^= fence;
        !in_fence && !fence
    });
    let mut found = Vec::new();
    for line in prose {
        // Strip inline code spans.
        let text: String = line.split('`').step_by(2).collect::<Vec<_>>().join("`");
        let ends = text.match_indices("](");
        found.extend(ends.filter_map(|(at, _)| Some(text[at + 2..].split_once(')')?.0.to_owned())));
    }
    found
}

/// Resolves `.` and `..` components without touching the file system.
fn normalize(path: &Path) -> PathBuf {
    let mut normalized = PathBuf::new();
    for part in path.components() {
        match part {
            Component::ParentDir => {
                normalized.pop();
            }
            Component::CurDir => {}
            other => normalized.push(other),
        }
    }
    normalized
}

#[test]
fn every_link_points_to_an_existing_file_and_heading() {
    let mut broken = Vec::new();
    let others = OTHERS.iter().map(|name| read(name));
    for document in documents().into_iter().chain(others) {
        for target in targets(&document) {
            if target.contains("://") || target.starts_with("mailto:") {
                continue;
            }
            let (file, anchor) = target.split_once('#').unwrap_or((&target, ""));
            let folder = Path::new(&document.name).parent().expect("a file path");
            let path = match file {
                "" => PathBuf::from(&document.name),
                file => normalize(&folder.join(file)),
            };
            let exists = root().join(&path).exists();
            let has_anchor =
                || anchor.is_empty() || read(&path.to_string_lossy()).anchors.contains(anchor);
            if !exists || !has_anchor() {
                broken.push(format!("{}: {target}", document.name));
            }
        }
    }
    assert!(broken.is_empty(), "{broken:#?}");
}

#[test]
fn landing_page_and_summary_link_to_every_page() {
    let indexes = [read("docs/README.md"), read("docs/SUMMARY.md")];
    for document in documents() {
        if indexes.iter().any(|index| index.name == document.name) {
            continue;
        }
        // The top-level README is not part of the book.
        let Some(page) = document.name.strip_prefix("docs/") else {
            continue;
        };
        let link = format!("]({page})");
        for index in &indexes {
            assert!(index.text.contains(&link), "{} omits {page}", index.name);
        }
    }
}
