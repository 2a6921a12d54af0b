//! A minimal Markdown parser that extracts fenced code blocks and heading anchors.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};

/// A Markdown file in the repository.
pub struct Document {
    /// Path relative to the repository root, such as `docs/getting-started/quickstart.md`.
    pub name: String,
    pub text: String,
    pub blocks: Vec<Block>,
    /// The anchor of every heading, without the leading `#`.
    pub anchors: BTreeSet<String>,
}

/// A fenced code block.
#[derive(Debug, Clone)]
pub struct Block {
    pub document: String,
    /// The 1-based line number of the opening fence.
    pub line: usize,
    /// The anchor of the level-2 heading above the block. Empty before the first such heading.
    pub section: String,
    pub language: String,
    words: Vec<String>,
    pub text: String,
}

impl Block {
    /// Returns whether the info string contains `word` after the language.
    pub fn has(&self, word: &str) -> bool {
        self.words.iter().any(|w| w == word)
    }

    /// Returns the value of a `name=value` attribute in the info string.
    pub fn value(&self, name: &str) -> Option<&str> {
        let mut words = self.words.iter().filter_map(|word| word.split_once('='));
        words.find_map(|(n, value)| (n == name).then_some(value))
    }

    /// Returns whether the block contains no commands, as with a diagram, sample output or a
    /// message trace.
    pub fn looks_like_a_figure(&self) -> bool {
        let starts = ["ringpost ", "curl ", "cargo ", "$ "];
        !self
            .text
            .lines()
            .any(|line| starts.iter().any(|start| line.starts_with(start)))
    }
}

/// Returns the repository root.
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
        "docs/internals",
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

/// Reads and parses the file at `name`, relative to the repository root.
pub fn read(name: &str) -> Document {
    let text = fs::read_to_string(root().join(name)).unwrap_or_else(|e| panic!("{name}: {e}"));
    let mut blocks = Vec::new();
    let mut anchors = BTreeSet::new();
    let mut section = String::new();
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
            (None, Some(info)) => open = Some(open_block(name, index + 1, &section, info)),
            (None, None) if line.starts_with('#') => {
                let heading = anchor(&anchors, line.trim_start_matches('#').trim());
                if line.starts_with("## ") {
                    section.clone_from(&heading);
                }
                anchors.insert(heading);
            }
            (None, None) => {}
        }
    }
    assert!(open.is_none(), "{name}: unclosed code fence");
    let name = name.to_owned();
    Document {
        name,
        text,
        blocks,
        anchors,
    }
}

fn open_block(document: &str, line: usize, section: &str, info: &str) -> Block {
    let mut words = info.split_whitespace().map(ToOwned::to_owned);
    Block {
        document: document.to_owned(),
        line,
        section: section.to_owned(),
        language: words.next().unwrap_or_default(),
        words: words.collect(),
        text: String::new(),
    }
}

/// Returns a heading's anchor, following GitHub's rules: lowercase it, turn spaces into `-`, drop
/// other punctuation, and number it if it is already in `anchors`.
fn anchor(anchors: &BTreeSet<String>, heading: &str) -> String {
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
    let numbered = (1..).map(|number| format!("{slug}-{number}"));
    let free = std::iter::once(slug.clone())
        .chain(numbered)
        .find(|name| !anchors.contains(name));
    free.expect("some number is unused")
}
