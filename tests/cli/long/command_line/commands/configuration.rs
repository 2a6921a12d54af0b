//! Tests for the help text, the precedence of configuration sources, and configuration errors.

use std::path::PathBuf;

use super::{output, ringpost};

/// A temporary TOML file. Deleted on drop.
pub struct TomlFile(pub PathBuf);

impl TomlFile {
    pub fn new(name: &str, text: &str) -> Self {
        let path = PathBuf::from(env!("CARGO_TARGET_TMPDIR"))
            .join(format!("{name}-{}.toml", std::process::id()));
        std::fs::write(&path, text).unwrap();
        Self(path)
    }
}

impl Drop for TomlFile {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

const CHECK: &str = "serve --check --id n1 --data-dir none --insecure-users";

#[test]
fn help_has_an_example_for_each_command_and_a_default_for_each_flag() {
    let (code, text, _) = output(&mut ringpost("--help"));
    assert_eq!(code, 0);
    for command in ["serve", "proxy", "dev", "demo", "locate", "status", "send"] {
        assert!(text.contains(command), "{command}");
        let (code, text, _) = output(&mut ringpost(&format!("{command} --help")));
        assert_eq!(code, 0);
        assert!(
            text.contains(&format!("ringpost {command} --")),
            "{command} has no example"
        );
    }
    let (_, text, _) = output(&mut ringpost("serve --help-all"));
    for words in [
        "RINGPOST_SUSPICION_TIMEOUT",
        "Default: 1.5s",
        "Failure detector",
        "TOML",
    ] {
        assert!(text.contains(words), "{words}");
    }
    assert_eq!(
        text.matches("Default: ").count(),
        107,
        "every flag except --id, --data-dir and --check has a default"
    );
}

#[test]
fn serve_help_lists_common_settings_and_points_to_the_rest() {
    for line in ["serve --help", "serve -h", "help serve"] {
        let (code, text, _) = output(&mut ringpost(line));
        assert_eq!(code, 0, "{line}");
        // Twelve settings, plus `--config`.
        assert_eq!(text.matches("[env: ").count(), 13, "{text}");
        for words in ["--seeds <", "--data-dir <", "--help-all shows the rest"] {
            assert!(text.contains(words), "{words}: {text}");
        }
        assert!(!text.contains("Failure detector"), "{text}");
    }
}

#[test]
fn hidden_flags_are_suggested_for_typos() {
    let (code, _, error) = output(&mut ringpost(&format!("{CHECK} --suspicion-timout 1s")));
    assert_eq!(code, 2, "{error}");
    assert!(error.contains("--suspicion-timeout"), "{error}");
}

#[test]
fn prints_the_package_version() {
    let (code, text, _) = output(&mut ringpost("--version"));
    assert_eq!(
        (code, text.trim()),
        (0, concat!("ringpost ", env!("CARGO_PKG_VERSION")))
    );
}

#[test]
fn warns_about_unknown_variables_unless_set_by_kubernetes() {
    let mut command = ringpost("serve --check --id n1 --data-dir none --insecure-users");
    command
        .env("RINGPOST_SEED", "a:1")
        .env("RINGPOST_PORT", "tcp://10.0.0.1:7001");
    command
        .env("RINGPOST_PORT_7001_TCP", "tcp://10.0.0.1:7001")
        .env("RINGPOST_SERVICE_HOST", "10.0.0.1");
    let (code, _, error) = output(&mut command);
    assert_eq!(code, 0, "{error}");
    assert!(
        error.contains("RINGPOST_SEED is not a setting") && error.contains("RINGPOST_SEEDS?"),
        "{error}"
    );
    assert!(
        !error.contains("RINGPOST_PORT") && !error.contains("RINGPOST_SERVICE"),
        "{error}"
    );
}

#[test]
fn flags_override_the_environment_which_overrides_the_file() {
    let file = TomlFile::new(
        "precedence",
        "id = 'from-file'\nweight = 2\ndrain_timeout = 7\nrebalance_rate = 5\n\
         seeds = ['127.0.0.1:7101', 'localhost:7102']\ninsecure_users = true\n",
    );
    let (code, text, error) = output(
        ringpost("serve --check --data-dir none --weight 4 --config")
            .arg(&file.0)
            .env("RINGPOST_WEIGHT", "3")
            .env("RINGPOST_REBALANCE_RATE", "50"),
    );
    assert_eq!(code, 0, "{error}");
    assert!(text.starts_with("# ok"), "{text}");
    for line in [
        "id = \"from-file\"  # ",
        "weight = 4  # flag",
        "rebalance_rate = 50  # RINGPOST_REBALANCE_RATE",
        "drain_timeout = \"7\"  # ",
        "seeds = [\"127.0.0.1:7101\", \"localhost:7102\"]",
        "suspicion_timeout = \"1.5s\"\n",
    ] {
        assert!(text.contains(line), "{line} in:\n{text}");
    }
}

#[test]
fn the_printed_configuration_can_be_loaded() {
    let (_, first, _) = output(&mut ringpost(&format!("{CHECK} --access-timeout 0.2")));
    let file = TomlFile::new("again", &first);
    let (code, second, error) = output(ringpost("serve --check").env("RINGPOST_CONFIG", &file.0));
    assert_eq!(code, 0, "{error}");
    let values = |text: &str| -> toml::Table { text.parse().unwrap() };
    assert_eq!(values(&first), values(&second));
}

#[test]
fn the_webhook_secret_is_not_printed() {
    let secret = TomlFile::new("secret", "correct+horse+battery+staple\n");
    let mut command = ringpost(&format!("{CHECK} --webhook-url http://127.0.0.1:1/hook"));
    command.args(["--webhook-events", "connected,inbox_full"]);
    command.arg("--webhook-secret-file").arg(&secret.0);
    let (code, text, error) = output(&mut command);
    assert_eq!((code, without_warnings(&error)), (0, String::new()));
    assert!(!error.contains("horse"), "{error}");
    assert!(
        text.contains("webhook_url = \"http://127.0.0.1:1/hook\"  # flag"),
        "{text}"
    );
    assert!(
        text.contains("webhook_events = [\"connected\", \"inbox_full\"]"),
        "{text}"
    );
    assert!(!text.contains("horse"), "{text}");
    let again = TomlFile::new("secret-again", &text);
    let (code, _, error) = output(ringpost("serve --check --config").arg(&again.0));
    assert_eq!((code, without_warnings(&error)), (0, String::new()));
}

/// Returns stderr without its warning lines.
fn without_warnings(error: &str) -> String {
    let others = error
        .lines()
        .filter(|line| !line.starts_with("# warning: "));
    others.collect()
}

#[test]
fn invalid_settings_exit_with_code_2_and_a_one_line_error() {
    for (line, words) in [
        ("serve", "--id|required"),
        (
            "serve --id n1 --data-dir none",
            "--insecure-users|--jwt-keys|--jwt-secret-file",
        ),
        ("serve --id n/1 --insecure-users", "--id = n/1|A-Z"),
        ("--weight 0", "--weight = 0|1 to 64"),
        ("--weight 65", "--weight = 65|1 to 64"),
        ("--partitions 128", "--partitions = 128|256 to 16384"),
        ("--partitions 1000", "--partitions = 1000|power of two"),
        ("--partitions 32768", "--partitions = 32768|256 to 16384"),
        ("--weight many", "--weight = many|whole number"),
        ("--weight -1", "--weight = -1|whole number"),
        (
            "--listen localhost:1",
            "--listen = localhost:1|127.0.0.1:7001",
        ),
        (
            "--listen 0.0.0.0:7001",
            "--listen = 0.0.0.0:7001|--advertise-url",
        ),
        ("--listen [::]:7001", "--advertise-url"),
        (
            "--peer-listen 0.0.0.0:7101 --insecure-peers",
            "--peer-listen|--advertise-peer",
        ),
        (
            "--peer-listen 10.0.0.1:7101",
            "--peer-listen|--insecure-peers",
        ),
        (
            "--admin-listen 0.0.0.0:7201",
            "--admin-listen|--insecure-peers",
        ),
        (
            "--advertise-url http://a",
            "--advertise-url = http://a|ws or wss",
        ),
        ("--advertise-url ws://", "host"),
        ("--allowed-origins *", "--allowed-origins = *|scheme://host"),
        ("--advertise-url ws://a?b", "query"),
        ("--advertise-url ws://a#b", "fragment"),
        ("--advertise-url ws://u@a", "user"),
        ("--seeds a:1,b", "--seeds = b|port"),
        (
            "--suspicion-timeout 499ms",
            "--suspicion-timeout = 499ms|two probe periods",
        ),
        ("--replicas 0", "--replicas = 0|1 to 5"),
        ("--replicas 256", "--replicas = 256|2^8"),
        (
            "--replicas 1 --min-replicas 2",
            "--min-replicas = 2|--replicas, 1",
        ),
        (
            "--max-inbox-bytes 65535",
            "--max-inbox-bytes = 65535|--max-message-bytes, 65536",
        ),
        (
            "--max-node-inbox-bytes 1000000",
            "--max-node-inbox-bytes = 1000000|--max-inbox-bytes",
        ),
        (
            "--dedupe-window 10s",
            "--dedupe-window = 10s|two request timeouts, 30s",
        ),
        ("--room-age 721h", "--room-age|1ms to 30d"),
        ("--max-header-bytes 4096", "--max-header-bytes = 4096|8192"),
        (
            "--max-message-bytes 0",
            "--max-message-bytes = 0|at least 1",
        ),
        ("--handshake-timeout 0", "--handshake-timeout = 0s|1ms"),
        ("--drain-timeout soon", "--drain-timeout = soon|30s"),
        (
            "--insecure-peers=perhaps",
            "--insecure-peers = perhaps|boolean",
        ),
        ("--log-format xml", "text or json"),
        (
            "--config no-such-file",
            "--config = no-such-file|cannot be read",
        ),
    ] {
        assert_rejected(line, words);
    }
}

#[test]
fn invalid_webhook_and_certificate_settings_are_rejected() {
    for (line, words) in [
        (
            "--webhook-url ws://hooks.example/",
            "--webhook-url = ws://hooks.example/|scheme must be http or https",
        ),
        (
            "--webhook-url http://user:secret@hooks.example/",
            "--webhook-url = hooks.example/|must not have a user or a password",
        ),
        (
            "--https-ca no-such-file",
            "--https-ca = no-such-file|no effect unless --webhook-url",
        ),
        (
            "--webhook-url https://hooks.example/ --webhook-secret-file tests/data/webhook-secret.txt --https-ca no-such-file",
            "--https-ca = no-such-file|cannot be read",
        ),
        (
            "--admin-tls-cert no-such-file",
            "--admin-tls-cert = no-such-file|no effect without --admin-tls-key",
        ),
        (
            "--admin-tls-cert no-such-file --admin-tls-key no-such-file",
            "--admin-tls-cert = no-such-file|cannot be read",
        ),
        (
            "--webhook-url http://hooks.example/",
            "--webhook-secret-file|required",
        ),
        (
            "--webhook-secret-file no-such-file",
            "--webhook-secret-file = no-such-file|no effect without --webhook-url",
        ),
        (
            "--webhook-url http://hooks.example/ --webhook-secret-file no-such-file",
            "--webhook-secret-file = no-such-file|cannot be read",
        ),
        (
            "--webhook-events connected,gone",
            "--webhook-events = connected,gone|node_down",
        ),
    ] {
        assert_rejected(line, words);
    }
}

/// Asserts that the command exits with code 2 and a one-line error containing each of the
/// `|`-separated `words`.
#[track_caller]
fn assert_rejected(line: &str, words: &str) {
    let line = if line.starts_with("serve") {
        line.into()
    } else {
        format!("{CHECK} {line}")
    };
    let (code, out, error) = output(&mut ringpost(&line));
    assert_eq!((code, out.as_str()), (2, ""), "{line}: {error}");
    for word in words.split('|') {
        assert!(error.contains(word), "{line}: {error:?} without {word:?}");
    }
    assert_eq!(error.trim().lines().count(), 1, "{line}: {error}");
}

#[test]
fn errors_include_the_source_of_the_value() {
    let file = TomlFile::new("places", "weight = 0\n");
    let (code, _, error) = output(ringpost(&format!("{CHECK} --config")).arg(&file.0));
    assert_eq!(code, 2);
    assert!(
        error.contains("--weight = 0 (") && error.contains("places-"),
        "{error}"
    );
    for (value, words) in [("0", "1 to 64"), ("many", "whole number")] {
        let (code, _, error) = output(ringpost(CHECK).env("RINGPOST_WEIGHT", value));
        assert_eq!(code, 2);
        assert!(
            error.contains("(RINGPOST_WEIGHT)") && error.contains(words),
            "{error}"
        );
    }
}

#[test]
fn a_file_with_an_unknown_key_or_invalid_toml_is_rejected() {
    let file = TomlFile::new("unknown", "id = 'n1'\nseed = ['a:1']\n");
    let (code, _, error) = output(ringpost("serve --check --config").arg(&file.0));
    assert_eq!(code, 2);
    assert!(
        error.contains("seed = [\"a:1\"]") && error.contains("mean seeds?"),
        "{error}"
    );
    let file = TomlFile::new("broken", "id = 'n1'\nweight 3\n");
    let (code, _, error) = output(ringpost("serve --check --config").arg(&file.0));
    assert_eq!(code, 2);
    assert!(error.contains("line 2"), "{error}");
    assert_eq!(error.trim().lines().count(), 1, "{error}");
}

#[test]
fn invalid_arguments_exit_with_code_2() {
    assert_eq!(output(&mut ringpost("serve --colour red")).0, 2);
    assert_eq!(output(&mut ringpost("frobnicate")).0, 2);
    assert_eq!(output(&mut ringpost("locate --node ftp://a alice")).0, 2);
    assert_eq!(output(&mut ringpost("demo --nodes 0")).0, 2);
    assert_eq!(output(&mut ringpost("demo --nodes 9")).0, 2);
}
