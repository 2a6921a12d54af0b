//! Tests of the documentation: its commands and programs run, its links lead to existing targets, and its flags,
//! defaults, codes and metrics exist.
//!
//! The tests run `sh` and `console` blocks in the order of their document, against real nodes. Free ports replace 7001,
//! 7101 and so on. A word after the language of a block changes this:
//!
//! - `file=NAME`: the block is a file for the commands after it.
//! - `until-output`: the command does not end by itself. The test ends it after the output that the block shows.
//! - `no-test`: the block is not run. At most [`NOT_RUN_MAX`] blocks may have this word.
//!
//! `cargo test --doc` compiles the Rust blocks of documents that the library includes. `text` blocks are not run.
//!
//! The tests need `RINGPOST_PYTHON`, `node` with the packages of `clients/js`, `go`, `RINGPOST_CHROMIUM`, the proxies in
//! `RINGPOST_PROXIES`, PostgreSQL, and `garage`.

mod browser;
mod commands;
mod files;
mod links;
mod many_clients;
pub mod markdown;
mod matching;
mod proxies;
#[cfg(feature = "postgres")]
mod recipes;
pub mod sandbox;
pub mod snippets;
mod start;
mod stub_server;
mod tables;

use markdown::{Block, documents, root};

/// Maximum number of `no-test` blocks in all documents together.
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
            | "sql" => block.has("no-test") || block.value("file").is_some(),
            // clients/js/test/guides.test.js runs these.
            "ts" | "tsx" | "diff" => block.value("file").is_some(),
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
