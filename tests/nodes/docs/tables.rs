//! The flags, defaults, codes and metrics in the documents match the program.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use clap::ValueEnum as _;
use ringpost::error::{CloseCode, ErrorCode, close_means_reconnect};
use ringpost_testkit::Cluster;
use ringpost_testkit::node::built_binary;

use super::markdown::{documents, read};

const COMMANDS: [&str; 19] = [
    "serve",
    "demo",
    "backup",
    "restore",
    "locate",
    "status",
    "bootstrap",
    "remove",
    "user",
    "room",
    "rooms",
    "tail",
    "config",
    "send",
    "access",
    "bench",
    "health",
    "completions",
    "man",
];

/// Flags of other programs in the documents.
const FOREIGN: [&str; 27] = [
    "--preload",
    "--find-links",
    "--ignore-missing",
    "--no-index",
    "--bind",
    "--profile",
    "--release",
    "--bench",
    "--example",
    "--test",
    "--locked",
    "--lib",
    "--nocapture",
    "--checkJs",
    "--host",
    "--strict",
    "--root",
    "--path",
    "--no-deps",
    "--doc",
    "--bin",
    "--all-targets",
    "--proto",
    "--features",
    "--python",
    "--gen",
    "--applicationServerKey",
];

fn help(command: &str) -> String {
    let flag = match command {
        "serve" => "--help-all",
        _ => "--help",
    };
    let output = Command::new(built_binary()).args([command, flag]).output();
    String::from_utf8(output.expect("the program starts").stdout).expect("UTF-8")
}

/// Returns the flags in a text: the words that begin with two dashes.
fn flags_in(text: &str) -> BTreeSet<String> {
    let of_flag = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let starts = text.match_indices("--").filter(|(at, _)| {
        let before = text[..*at].chars().next_back();
        before.is_none_or(|c| !of_flag(c) && c != '|' && c != ':')
    });
    let words = starts.map(|(at, _)| {
        let rest = &text[at..];
        rest[..rest.find(|c| !of_flag(c)).unwrap_or(rest.len())].to_owned()
    });
    words
        .filter(|word| word[2..].starts_with(|c: char| c.is_ascii_lowercase()))
        .collect()
}

/// Returns the default of each flag of `serve`, according to its help.
fn defaults() -> BTreeMap<String, String> {
    let (mut defaults, mut flag) = (BTreeMap::new(), String::new());
    // The help may break a sentence into several lines.
    let text = help("serve");
    let mut words = text.split_whitespace().peekable();
    while let Some(word) = words.next() {
        if word.starts_with("--")
            && words
                .peek()
                .is_some_and(|next| next.starts_with('<') || next.starts_with('['))
        {
            word.split('[')
                .next()
                .unwrap_or_default()
                .clone_into(&mut flag);
        } else if let Some(boolean) = word.strip_suffix("[=<BOOL>]") {
            boolean.clone_into(&mut flag);
        } else if word == "Default:" {
            let value = words
                .next()
                .unwrap_or_default()
                .trim_end_matches([',', '.']);
            defaults
                .entry(flag.clone())
                .or_insert_with(|| value.to_owned());
        }
    }
    defaults
}

/// Returns the cells of all table rows in a document.
fn rows(document: &str) -> Vec<Vec<String>> {
    let text = read(document).text;
    let rows = text
        .lines()
        .filter_map(|line| line.strip_prefix("| ")?.strip_suffix('|'));
    let cells = |row: &str| {
        row.split(" | ")
            .map(|cell| cell.trim().to_owned())
            .collect()
    };
    rows.map(cells).collect()
}

#[test]
fn every_flag_in_the_documents_exists() {
    let helps: String = COMMANDS.iter().map(|command| help(command)).collect();
    let known = flags_in(&helps);
    assert!(
        known.contains("--max-inbox-bytes") && known.contains("--window"),
        "{known:?}"
    );
    for document in documents() {
        for flag in flags_in(&document.text) {
            let known = known.contains(&flag) || FOREIGN.contains(&flag.as_str());
            assert!(known, "{}: {flag}", document.name);
        }
    }
}

#[test]
fn every_setting_is_documented_with_its_default() {
    let defaults = defaults();
    assert!(defaults.len() > 70, "{defaults:?}");
    let rows = [
        rows("docs/reference/configuration.md"),
        rows("docs/reference/limits.md"),
    ]
    .concat();
    for (flag, default) in &defaults {
        // If two flags share a row, the row has both defaults.
        let row = rows
            .iter()
            .find(|row| row[0].starts_with('`') && flags_in(&row[0]).contains(flag));
        let row = row.unwrap_or_else(|| panic!("no table has a row of {flag}"));
        let sandbox = row[0]
            .split(',')
            .position(|cell| flags_in(cell).contains(flag));
        let shown: Vec<&str> = row[1].split(", ").collect();
        let shown = shown.get(sandbox.unwrap_or(0)).unwrap_or(&shown[0]);
        let shown = shown.trim_matches('`');
        let same = shown == default
            || shown.starts_with(&format!("{default}:"))
            // The documents may describe a default without a number in words.
            || !default.starts_with(|c: char| c.is_ascii_digit()) && !shown.starts_with(|c: char| c.is_ascii_digit());
        assert!(
            same,
            "{flag}: the documented default is `{shown}`, the real one is `{default}`"
        );
    }
}

#[test]
fn the_protocol_reference_has_the_error_codes_of_the_program() {
    let retry =
        |row: &Vec<String>| Some((row[0].trim_matches('`').to_owned(), row.last()?.clone()));
    let documented: BTreeMap<_, _> = rows("docs/reference/client-protocol.md")
        .iter()
        .filter_map(retry)
        .collect();
    for code in ErrorCode::value_variants() {
        let shown = documented.get(code.as_str());
        assert_eq!(shown, Some(&code.retry().to_string()), "{code}");
    }
    let codes: BTreeSet<_> = ErrorCode::value_variants()
        .iter()
        .map(|code| code.as_str())
        .collect();
    let flags = ["true", "false"];
    for (code, _) in documented
        .iter()
        .filter(|(_, last)| flags.contains(&last.as_str()))
    {
        assert!(
            codes.contains(code.as_str()),
            "{code} is documented but does not exist"
        );
    }
}

#[test]
fn the_protocol_reference_has_the_close_codes_of_the_program() {
    let rows = rows("docs/reference/client-protocol.md");
    let number = |row: &Vec<String>| {
        row[0]
            .split(' ')
            .next()
            .and_then(|cell| cell.parse::<u16>().ok())
    };
    let documented: BTreeMap<_, _> = rows
        .iter()
        .filter_map(|row| Some((number(row)?, row)))
        .collect();
    let codes: BTreeSet<u16> = CloseCode::value_variants()
        .iter()
        .map(|code| code.number())
        .collect();
    assert_eq!(documented.keys().copied().collect::<BTreeSet<_>>(), codes);
    for (code, row) in documented {
        let reconnect = !row.last().expect("a row has cells").starts_with("no");
        assert_eq!(reconnect, close_means_reconnect(code), "{code}");
    }
}

#[test]
fn every_metric_and_table_in_the_documents_exists() {
    let cluster = Cluster::of(1, &[]);
    let metrics = cluster.nodes[0].get_admin("/metrics").text();
    // The tables in PostgreSQL have the same prefix.
    let known = metrics
        + include_str!("../../../src/server/backend/postgres/schema.rs")
        + include_str!("../../../src/server/backend/postgres/migrations/1_outbox.sql")
        + include_str!("../../../src/server/backend/postgres/migrations/2_archive.sql")
        + include_str!("../../../src/server/backend/postgres/migrations/3_checks.sql")
        + include_str!("../../../src/server/backend/postgres/migrations/4_reactions.sql");
    let names: BTreeSet<&str> = known
        .split(|c: char| !c.is_ascii_alphanumeric() && c != '_')
        .collect();
    let mut count = 0;
    for document in documents() {
        let words = document
            .text
            .split(|c: char| !c.is_ascii_alphanumeric() && c != '_');
        for word in words.filter(|word| word.starts_with("ringpost_") && !word.ends_with('_')) {
            assert!(names.contains(word), "{}: {word}", document.name);
            count += 1;
        }
    }
    assert!(count > 10, "the documents have too few metrics");
}
