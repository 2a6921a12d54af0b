//! Tests for how `ringpost serve` merges flags, the configuration file and defaults, and for the
//! errors that it reports.

use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::FileFailurePersistence::SourceParallel;
use ringpost::config::{InboxConfig, Quotas};
use ringpost::{Config, Node};
use ringpost_base::config::parse_duration;

use super::*;
use crate::cli::serve::command::Command::Serve;

/// Name prefix of the temporary configuration files.
const FILE_PREFIX: &str = "ringpost-settings-";

/// Parses and validates flags and a configuration file, as `ringpost serve` does.
fn load(line: &str, toml: &str) -> Result<(Config, Settings), Failure> {
    static COUNT: AtomicU32 = AtomicU32::new(0);
    let count = COUNT.fetch_add(1, Ordering::Relaxed);
    let name = format!("{FILE_PREFIX}{}-{count}.toml", std::process::id());
    let file = std::env::temp_dir().join(name);
    std::fs::write(&file, toml).unwrap();
    let words = ["ringpost", "serve", "--config", file.to_str().unwrap()];
    let words = words.into_iter().chain(line.split_whitespace());
    let read = Settings::read(words.map(OsString::from), None);
    std::fs::remove_file(&file).unwrap();
    let (Cli::Serve(Serve(args)), settings) = read? else {
        panic!("the subcommand is not serve");
    };
    let load = Node::check(&args.node);
    load.map_err(|error| settings.rejection(error.key, &error.value, &error.reason))?;
    Ok((args.node, settings))
}

/// Returns the settings of `ringpost serve`.
fn settings() -> Vec<Arg> {
    let serve = Settings {
        command: "serve",
        ..Settings::default()
    };
    serve.declared()
}

/// The flags that a node needs in order to pass validation.
const MINIMAL_FLAGS: &str = "--id n1 --data-dir none --insecure-users";

#[test]
fn the_memory_limit_only_changes_defaults() {
    // Parses `flags` under a 2 GiB memory limit. Returns the inbox byte limit, the connection
    // limit, and whether the printed settings attribute the connection limit to the memory limit.
    let within_2_gib = |flags: &str| {
        let line = format!("ringpost serve {MINIMAL_FLAGS} {flags}");
        let words = line.split_whitespace().map(OsString::from);
        let Ok((Cli::Serve(Serve(args)), settings)) = Settings::read(words, Some(2 << 30)) else {
            panic!("{line} was rejected");
        };
        let inbox = args.node.inbox;
        let limits = &args.node.connections;
        let line = "max_connections = 32768  # the memory limit";
        (
            inbox.node_bytes_max,
            limits.connections_max,
            settings.to_toml().contains(line),
        )
    };
    // Each flag overrides one limit. The other keeps its default for 2 GiB: 32,768 connections, or
    // 1 GiB of inbox data.
    assert_eq!(
        within_2_gib("--max-node-inbox-bytes 5000000"),
        (5_000_000, 32_768, true)
    );
    assert_eq!(within_2_gib("--max-connections 7"), (1 << 30, 7, false));
}

#[test]
fn flags_override_the_file_and_the_file_overrides_defaults() {
    let (config, settings) = load(
        &format!("{MINIMAL_FLAGS} --weight 3"),
        "weight = 2\ndrain_timeout = 5\nseeds = ['a:1', 'b:2']\nallowed_origins = 'http://a'",
    )
    .unwrap();
    assert_eq!(config.weight, 3);
    assert_eq!(config.drain_timeout, Duration::from_secs(5));
    assert_eq!(config.seeds, ["a:1", "b:2"]);
    assert_eq!(config.allowed_origins, ["http://a"]);
    assert_eq!(config.rebalance_rate, 100);
    assert_eq!(settings.source("weight").as_deref(), Some("flag"));
    assert!(settings.source("seeds").unwrap().contains(FILE_PREFIX));
    assert_eq!(settings.source("rebalance_rate"), None);
}

#[test]
fn inbox_settings_come_from_flags_and_the_file() {
    let (config, settings) = load(
        &format!("{MINIMAL_FLAGS} --replicas 3 --inbox-age 30d --max-inbox-messages 7"),
        "replicas = 2\nmin_replicas = 2\nmax_inbox_bytes = 70000\ndedupe_window = '30m'\n\
         max_dedupe_ids = 9\nmax_node_inbox_bytes = 80000\nmax_pending_sends = 5\n\
         max_user_inbox_quota = 2",
    )
    .unwrap();
    assert_eq!(config.replicas, 3);
    assert_eq!(config.min_replicas, ringpost::config::MinReplicas::Fixed(2));
    let inbox = InboxConfig {
        messages_max: 7,
        bytes_max: 70_000,
        age_max: Some(Duration::from_hours(30 * 24)),
        dedupe_window: Duration::from_mins(30),
        dedupe_ids_max: 9,
        node_bytes_max: 80_000,
        quotas: Quotas {
            node_percent: 10,
            inbox_percent: 2,
        },
    };
    assert_eq!(config.inbox, inbox);
    assert_eq!(config.limits.pending_sends_max, 5);
    let printed = settings.to_toml();
    assert!(printed.contains("inbox_age = \"30d\"  # flag"), "{printed}");
    assert!(printed.contains("dedupe_window = \"30m\""), "{printed}");
}

#[test]
fn a_flag_can_disable_a_boolean_set_in_the_file() {
    let error = load(
        "--id n1 --data-dir none --insecure-users=false",
        "insecure_users = true",
    )
    .unwrap_err()
    .message;
    assert!(error.starts_with("--insecure-users = false:"), "{error}");
}

#[test]
fn an_error_is_one_line_with_the_key_the_value_and_a_hint() {
    for (line, toml, words) in [
        ("--insecure-users", "", "--id: it is required|n1"),
        (
            "--insecure-users",
            "id = 'a b'",
            "--id = a b (|ringpost-settings-|use 1 to 64",
        ),
        (
            "--id n1 --insecure-users",
            "",
            "--data-dir: it is required|--data-dir DIR|--data-dir none",
        ),
        (
            "--id n1 --data-dir none",
            "",
            "--insecure-users = false|--jwt-keys|--jwt-secret-file",
        ),
        (
            MINIMAL_FLAGS,
            "weight = 0",
            "--weight = 0 (|ringpost-settings-|1 to 64",
        ),
        (MINIMAL_FLAGS, "weight = 70000", "--weight = 70000|2^16"),
        (MINIMAL_FLAGS, "weight = -1", "--weight = -1|whole number"),
        (MINIMAL_FLAGS, "weight = [1]", "--weight = [1]|a number"),
        (
            MINIMAL_FLAGS,
            "seed = []",
            "seed = []|no such key|mean seeds?",
        ),
        (
            MINIMAL_FLAGS,
            "peer-listen = 'x'",
            "peer-listen = |mean peer_listen?",
        ),
        (
            MINIMAL_FLAGS,
            "colour = 'red'",
            "colour = \"red\"|no such key|ringpost serve --help-all",
        ),
        (
            MINIMAL_FLAGS,
            "listen = 'localhost'",
            "--listen = localhost|127.0.0.1:7001",
        ),
        (MINIMAL_FLAGS, "seeds = [1]", "--seeds = [1]|string"),
        (
            MINIMAL_FLAGS,
            "drain_timeout = 'soon'",
            "--drain-timeout = soon|30s",
        ),
        (
            MINIMAL_FLAGS,
            "redirect = 'always'",
            "--redirect = always|auto or never",
        ),
        (
            MINIMAL_FLAGS,
            "log_format = 'xml'",
            "--log-format = xml|text or json",
        ),
        (
            "--id n1 --data-dir none --insecure-users --suspicion-timeout 400ms",
            "",
            "= 400ms|two probe periods, 500ms",
        ),
        (
            MINIMAL_FLAGS,
            "replicas = 3\nmin_replicas = 4",
            "--min-replicas = 4 (|ringpost-settings-|--replicas, 3",
        ),
        (MINIMAL_FLAGS, "replicas = 300", "--replicas = 300|2^8"),
        (
            MINIMAL_FLAGS,
            "request_timeout = '6m'",
            "--dedupe-window = 10m|two request timeouts, 12m",
        ),
        (
            "--id n1 --data-dir none --insecure-users --listen 0.0.0.0:7001",
            "",
            "= 0.0.0.0:7001|--advertise-url",
        ),
        (
            "--id n1 --data-dir none --insecure-users --advertise-url http://a",
            "",
            "= http://a|ws or wss",
        ),
        (
            MINIMAL_FLAGS,
            "webhook_events = ['connected', 'gone']",
            "--webhook-events = connected,gone|inbox_full",
        ),
    ] {
        assert_one_line_error(line, toml, words);
    }
}

/// Asserts that loading fails with a single line that contains each of the `|`-separated `words`.
fn assert_one_line_error(line: &str, toml: &str, words: &str) {
    let error = load(line, toml).unwrap_err().message;
    for word in words.split('|') {
        assert!(
            error.contains(word),
            "{line} {toml}: {error:?} without {word:?}"
        );
    }
    assert!(!error.contains('\n'), "{error:?}");
}

#[test]
fn the_printed_configuration_round_trips() {
    let line = format!(
        "{MINIMAL_FLAGS} --seeds a:1,b:2 --advertise-url wss://n1 --access-timeout 0.2 --log-format json \
         --compression auto --drain-timeout 0 --inbox-age 36h"
    );
    let values = |settings: Settings| -> toml::Table { settings.to_toml().parse().unwrap() };
    let first = values(load(&line, "").unwrap().1);
    let second = values(load("", &first.to_string()).unwrap().1);
    assert_eq!(first, second);
}

#[test]
fn every_setting_has_a_flag_and_an_environment_variable() {
    let cli = Cli::command();
    let commands = NODE_COMMANDS
        .iter()
        .map(|it| cli.find_subcommand(it.name).unwrap());
    for argument in commands.flat_map(Command::get_arguments) {
        let key = argument.get_id().as_str();
        // The app's command is no setting: it follows `--`.
        if key == "command" && argument.is_last_set() {
            continue;
        }
        assert_eq!(argument.get_long(), Some(&*key.replace('_', "-")));
        let has_variable = argument.get_env() == Some(variable(key).as_ref());
        assert!(has_variable || matches!(key, "check" | "help_all"), "{key}");
    }
}

#[test]
fn the_help_states_the_actual_default() {
    for argument in settings() {
        let value = argument.get_default_values().first();
        let value = value.and_then(|value| value.to_str()).unwrap_or_default();
        let help = argument.get_help().unwrap().to_string();
        // Empty defaults and the default webhook events are described in words instead.
        let is_described = value.is_empty() || argument.get_id() == "webhook_events";
        assert!(
            is_described || help.ends_with(&format!("Default: {value}")),
            "{value}: {help}"
        );
    }
}

#[test]
fn warns_about_misspelled_variables_with_a_suggestion() {
    for (name, suggestion) in [
        ("RINGPOST_SEED", "RINGPOST_SEEDS?"),
        ("RINGPOST_JWT_SECRET", "RINGPOST_JWT_SECRET_FILE?"),
        ("RINGPOST_API_KEYS", "RINGPOST_API_KEYS_FILE?"),
    ] {
        let warnings = Settings::default().unknown_variables([name.into()]);
        assert_eq!(warnings.len(), 1, "{name}: {warnings:?}");
        assert!(
            warnings[0].contains(name) && warnings[0].contains(suggestion),
            "{warnings:?}"
        );
    }
}

#[test]
fn does_not_warn_about_known_or_kubernetes_variables() {
    let fine = [
        "RINGPOST_SEEDS",
        "RINGPOST_CONFIG",
        "RINGPOST_TOKEN",
        "RINGPOST_API_KEY_FILE",
        "RINGPOST_SERVICE_HOST",
        "RINGPOST_SERVICE_PORT_CLIENTS",
        "RINGPOST_PORT",
        "RINGPOST_PORT_7001_TCP_PROTO",
        "RINGPOST_ADMIN_SERVICE_HOST",
        "PATH",
    ];
    assert_eq!(
        Settings::default().unknown_variables(fine.map(OsString::from)),
        Vec::<String>::new()
    );
}

/// Generates arbitrary TOML values, many of which are nearly valid settings.
fn any_value() -> impl Strategy<Value = toml::Value> {
    let text = prop_oneof![
        any::<String>(),
        "[0-9]{1,20}(ns|us|ms|s|m|h|d|ki?b|mi?b)?",
        "(wss?|https?)://[a-z*.\\[\\]:0-9/@?#-]{0,20}",
        "[a-z0-9.:\\[\\]/,-]{0,20}",
    ]
    .prop_map(toml::Value::String);
    let one = prop_oneof![
        text,
        any::<i64>().prop_map(toml::Value::Integer),
        (0..100_i64).prop_map(toml::Value::Integer),
        any::<f64>().prop_map(toml::Value::Float),
        any::<bool>().prop_map(toml::Value::Boolean),
    ];
    one.prop_recursive(2, 8, 4, |inner| {
        let table = proptest::collection::btree_map("[a-z_]{1,8}", inner.clone(), 0..3);
        prop_oneof![
            proptest::collection::vec(inner, 0..4).prop_map(toml::Value::Array),
            table.prop_map(|table| toml::Value::Table(table.into_iter().collect())),
        ]
    })
}

proptest! {
    #![proptest_config(ProptestConfig {
        cases: 1000,
        ..ProptestConfig::with_failure_persistence(SourceParallel("tests/proptest-regressions"))
    })]

    #[test]
    fn any_file_is_accepted_or_rejected_with_an_error_that_names_a_key(
        entries in proptest::collection::vec((any::<prop::sample::Index>(), any_value()), 1..4),
    ) {
        let keys: Vec<_> = settings().iter().map(|arg| arg.get_id().to_string()).collect();
        let table: toml::Table = entries
            .into_iter()
            .map(|(key, value)| (keys[key.index(keys.len())].clone(), value))
            .collect();
        let required = toml::Table::from_iter([
            ("id".to_owned(), "n1".into()),
            ("data_dir".to_owned(), "none".into()),
            ("insecure_users".to_owned(), true.into()),
        ]);
        let table: toml::Table = required.into_iter().chain(table).collect();
        if let Err(failure) = load("", &table.to_string()) {
            let named = |key: &String| failure.message.starts_with(&format!("--{}", key.replace('_', "-")));
            prop_assert!(keys.iter().any(named), "{}", failure);
        }
    }
}

#[test]
fn durations_have_a_unit_or_are_in_seconds() {
    for (text, ms) in [
        ("500ms", 500),
        ("30s", 30_000),
        ("1.5s", 1500),
        ("5m", 300_000),
        ("1h", 3_600_000),
        ("30d", 720 * 3_600_000),
        ("0.5d", 12 * 3_600_000),
        ("2", 2000),
        ("0.25", 250),
        ("0", 0),
        ("10 s", 10_000),
    ] {
        assert_eq!(
            parse_duration(text),
            Ok(Duration::from_millis(ms)),
            "{text}"
        );
    }
    for text in [
        "",
        "s",
        "-1s",
        "5 minutes",
        "1e9",
        "inf",
        "0.5ms",
        "1..2s",
        "99999999999999999999h",
    ] {
        assert!(parse_duration(text).is_err(), "{text}");
    }
}
