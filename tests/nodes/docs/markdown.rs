//! Parses the documents into fenced blocks and headings.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A document of the repository.
pub struct Document {
    /// Path from the root of the repository, such as `docs/getting-started/quickstart.md`.
    pub name: String,
    pub text: String,
    pub blocks: Vec<Block>,
    /// The anchors of all headings, without `#`.
    pub anchors: BTreeSet<String>,
}

/// A fenced block.
#[derive(Debug, Clone)]
pub struct Block {
    pub document: String,
    /// Line of the opening fence, from 1.
    pub line: usize,
    pub language: String,
    words: Vec<String>,
    pub text: String,
}

impl Block {
    /// Returns whether this word follows the language.
    pub fn has(&self, word: &str) -> bool {
        self.words.iter().any(|w| w == word)
    }

    /// Returns the value of a word of the form `name=value`.
    pub fn value(&self, name: &str) -> Option<&str> {
        let mut words = self.words.iter().filter_map(|word| word.split_once('='));
        words.find_map(|(n, value)| (n == name).then_some(value))
    }

    /// Returns whether the block has no commands. It is then a drawing, an output or a list of messages.
    pub fn looks_like_a_figure(&self) -> bool {
        let starts = ["ringpost ", "curl ", "cargo ", "$ "];
        !self
            .text
            .lines()
            .any(|line| starts.iter().any(|start| line.starts_with(start)))
    }
}

/// Returns the root directory of the repository.
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR"))
}

/// Reads `README.md` and all pages under `docs/`.
pub fn documents() -> Vec<Document> {
    let mut names = vec![PathBuf::from("README.md")];
    let folders = [
        "docs",
        "docs/getting-started",
        "docs/guides",
        "docs/concepts",
        "docs/operations",
        "docs/reference",
    ];
    for folder in folders.map(Path::new) {
        let entries = fs::read_dir(root().join(folder)).expect("the folder exists");
        let files = entries.map(|entry| folder.join(entry.expect("a directory entry").file_name()));
        names.extend(files.filter(|name| name.extension().is_some_and(|end| end == "md")));
    }
    names.sort();
    names
        .iter()
        .map(|name| read(&name.to_string_lossy()))
        .collect()
}

/// Reads a document.
pub fn read(name: &str) -> Document {
    let text = fs::read_to_string(root().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
    let (mut blocks, mut anchors) = (Vec::new(), BTreeSet::new());
    let mut open: Option<Block> = None;
    for (index, line) in text.lines().enumerate() {
        let fence = line.trim_start().strip_prefix("```");
        match (&mut open, fence) {
            (Some(block), Some("")) => {
                blocks.push(block.clone());
                open = None;
            }
            (Some(block), _) => {
                block.text.push_str(line);
                block.text.push('\n');
            }
            (None, Some(info)) => open = Some(opened(name, index + 1, info)),
            (None, None) if line.starts_with('#') => {
                anchor(&mut anchors, line.trim_start_matches('#').trim());
            }
            (None, None) => {}
        }
    }
    assert!(open.is_none(), "{name}: a fence is not closed");
    let name = name.to_owned();
    Document {
        name,
        text,
        blocks,
        anchors,
    }
}

fn opened(document: &str, line: usize, info: &str) -> Block {
    let mut words = info.split_whitespace().map(ToOwned::to_owned);
    Block {
        document: document.to_owned(),
        line,
        language: words.next().unwrap_or_default(),
        words: words.collect(),
        text: String::new(),
    }
}

/// Adds the anchor of a heading, as GitHub does: lower case, `-` for a space, no other marks, a number after a repeat.
fn anchor(anchors: &mut BTreeSet<String>, heading: &str) {
    let kept = |c: char| c.is_alphanumeric() || c == '-' || c == '_';
    let slug: String = heading
        .to_lowercase()
        .chars()
        .filter_map(|c| {
            if c == ' ' {
                Some('-')
            } else {
                kept(c).then_some(c)
            }
        })
        .collect();
    let again = (1..).map(|number| format!("{slug}-{number}"));
    let free = std::iter::once(slug.clone())
        .chain(again)
        .find(|name| !anchors.contains(name));
    anchors.extend(free);
}
