//! Checks that the flags, error codes, close codes and metrics mentioned in the docs match the
//! binary.

use std::collections::{BTreeMap, BTreeSet};
use std::process::Command;

use clap::ValueEnum as _;
use ringpost::error::{CloseCode, ErrorCode, close_means_reconnect};
use ringpost_base::metrics::exposition::Exposition;
use ringpost_proxy::metrics::{Metrics, ProxyReadings};
use ringpost_testkit::Cluster;
use ringpost_testkit::node::built_binary;

use super::markdown::{documents, read};

const COMMANDS: [&str; 24] = [
    "serve",
    "proxy",
    "dev",
    "demo",
    "backup",
    "restore",
    "import",
    "export",
    "locate",
    "status",
    "bootstrap",
    "remove",
    "archive",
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

/// Flags of other tools that appear in the docs.
const THIRD_PARTY_FLAGS: [&str; 37] = [
    "--format",
    "--install-links",
    "--data-only",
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
    "--http",
    "--http-socket",
    "--http11-socket",
    "--no-default-features",
    "--offline",
    "--package",
    "--no-install",
];

fn help(command: &str) -> String {
    let flag = match command {
        "serve" => "--help-all",
        _ => "--help",
    };
    let output = Command::new(built_binary()).args([command, flag]).output();
    String::from_utf8(output.expect("the binary starts").stdout).expect("UTF-8")
}

/// Extracts everything that looks like a long flag from `text`.
fn flags_in(text: &str) -> BTreeSet<String> {
    let is_flag_char = |c: char| c.is_ascii_alphanumeric() || c == '-';
    let starts = text.match_indices("--").filter(|(index, _)| {
        let before = text[..*index].chars().next_back();
        before.is_none_or(|c| !is_flag_char(c) && c != '|' && c != ':')
    });
    let words = starts.map(|(index, _)| {
        let rest = &text[index..];
        rest[..rest.find(|c| !is_flag_char(c)).unwrap_or(rest.len())].to_owned()
    });
    words
        .filter(|word| word[2..].starts_with(|c: char| c.is_ascii_lowercase()))
        .collect()
}

/// Returns the cells of every table row in a document.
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
fn every_documented_flag_exists() {
    let helps: String = COMMANDS.iter().map(|command| help(command)).collect();
    let known = flags_in(&helps);
    assert!(
        known.contains("--max-inbox-bytes") && known.contains("--window"),
        "{known:?}"
    );
    for document in documents() {
        for flag in flags_in(&document.text) {
            let known = known.contains(&flag) || THIRD_PARTY_FLAGS.contains(&flag.as_str());
            assert!(known, "{}: {flag}", document.name);
        }
    }
}

#[test]
fn protocol_reference_lists_all_error_codes() {
    let retry =
        |row: &Vec<String>| Some((row[0].trim_matches('`').to_owned(), row.last()?.clone()));
    let documented: BTreeMap<_, _> = rows("docs/reference/client-protocol.md")
        .iter()
        .filter_map(retry)
        .collect();
    for code in ErrorCode::value_variants() {
        let documented_retry = documented.get(code.as_str());
        assert_eq!(documented_retry, Some(&code.retry().to_string()), "{code}");
    }
    let codes: BTreeSet<_> = ErrorCode::value_variants()
        .iter()
        .map(|code| code.as_str())
        .collect();
    let booleans = ["true", "false"];
    for (code, _) in documented
        .iter()
        .filter(|(_, last)| booleans.contains(&last.as_str()))
    {
        assert!(
            codes.contains(code.as_str()),
            "{code} is documented but does not exist"
        );
    }
}

#[test]
fn protocol_reference_lists_all_close_codes() {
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
fn every_documented_metric_and_table_exists() {
    let cluster = Cluster::of(1, &[]);
    let metrics = cluster.nodes[0].get_admin("/metrics").text();
    let mut proxy = Exposition::new();
    Metrics::default().expose(&mut proxy, &ProxyReadings::default(), "", &[("", 0, 0)]);
    // PostgreSQL tables and the crates in log targets share the `ringpost_` prefix with metrics.
    let known = metrics
        + &proxy.finish()
        + &include_str!("../../../../../Cargo.toml").replace('-', "_")
        + include_str!("../../../../../src/serve/archive/postgres/schema.rs")
        + include_str!("../../../../../src/serve/archive/postgres/migrations/1_outbox.sql")
        + include_str!("../../../../../src/serve/archive/postgres/migrations/2_archive.sql");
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
    assert!(count > 10, "found suspiciously few metrics in the docs");
}
