//! Documentation tests. They check that the commands and programs in the docs run, that links
//! resolve, and that every flag, code and metric mentioned exists.
//!
//! The `sh` and `console` blocks on a page run in order against real nodes, with free ports
//! substituted for 7001, 7101 and so on. Attributes after a block's language change how it is
//! treated:
//!
//! - `file=NAME`: the block is written to a file for later commands to use.
//! - `until-output`: the command does not exit on its own, so it is killed once it has printed the
//!   documented output.
//! - `no-test`: the block is skipped. At most [`NOT_RUN_MAX`] blocks may be marked this way.
//!
//! Rust blocks are compiled by `cargo test --doc`, provided that `src/lib.rs` includes their page.
//! `text` blocks are never run.
//!
//! These tests require Python (`RINGPOST_PYTHON`), `node` with the dependencies of `clients/js`,
//! `go`, `java`, Chromium (`RINGPOST_CHROMIUM`), the proxies (`RINGPOST_PROXIES`), PostgreSQL and
//! `garage`.

mod browser;
mod commands;
mod files;
mod links;
mod many_clients;
pub mod markdown;
mod matching;
mod proxies;
mod quickstart;
#[cfg(feature = "postgres")]
mod recipes;
pub mod sandbox;
pub mod snippets;
mod stub_server;
mod tables;

use markdown::{Block, documents, root};

/// Maximum number of `no-test` blocks across all pages.
const NOT_RUN_MAX: usize = 16;

#[test]
fn every_block_is_tested_or_marked_as_no_test() {
    let documents = documents();
    let blocks = documents.iter().flat_map(|document| &document.blocks);
    let not_run: Vec<&Block> = blocks.filter(|block| block.has("no-test")).collect();
    for block in &not_run {
        println!("not run: {}, line {}", block.document, block.line);
    }
    assert!(
        not_run.len() <= NOT_RUN_MAX,
        "{} blocks are not run",
        not_run.len()
    );
    let library = std::fs::read_to_string(root().join("src/lib.rs")).expect("src/lib.rs exists");
    let compiled = |block: &Block| {
        let named = format!("#[doc = include_str!(\"../{}\")]", block.document);
        library.contains(&named) && !block.has("ignore") && !block.has("no-test")
    };
    for block in documents.iter().flat_map(|document| &document.blocks) {
        let known = match block.language.as_str() {
            "sh" | "console" | "json" | "text" => true,
            "rust" => compiled(block),
            "python" | "js" | "go" | "html" | "toml" | "nginx" | "haproxy" | "caddy" | "yaml"
            | "sql" | "java" => block.has("no-test") || block.value("file").is_some(),
            // clients/js/test/guides.test.js and examples/integrations/test/ check these.
            "ts" | "tsx" | "diff" => block.value("file").or(block.value("alternative")).is_some(),
            "" => block.looks_like_a_figure(),
            _ => false,
        };
        assert!(
            known,
            "{}, line {}: unknown kind of block",
            block.document, block.line
        );
    }
}

#[test]
fn complete_json_blocks_are_valid() {
    let documents = documents();
    let blocks = documents.iter().flat_map(|document| &document.blocks);
    for block in blocks.filter(|block| block.language == "json" && !block.text.contains('…')) {
        for line in block.text.lines() {
            let read = serde_json::from_str::<serde_json::Value>(line);
            assert!(read.is_ok(), "{}: {line}", block.document);
        }
    }
}
