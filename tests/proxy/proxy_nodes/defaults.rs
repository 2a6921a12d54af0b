//! What a node rejects because it could open a second copy of a key: settings, and requests.

use std::process::Command;

use ringpost_testkit::node::binary;

use crate::files::write;
use crate::pods::Pods;
use crate::proxies::Proxies;
use crate::wire::UPGRADE;

#[test]
fn settings_that_rest_on_a_guess_are_errors_that_name_the_choices() {
    const SIDECAR: &str = "--upstream=127.0.0.1:1";
    const CHOICES: [&str; 2] = ["--handoff-delay", "--stateless"];
    let proxy = |args: &[&str]| {
        let mut command = Command::new(binary());
        command.env_clear().env("PATH", "/usr/bin:/bin");
        command.args(["proxy", "--key=query:room"]);
        command
            .args(["listen", "peer-listen", "admin-listen"].map(|f| format!("--{f}=127.0.0.1:0")));
        let output = command.args(args).output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        (output.status.code(), error)
    };
    let cases: [(&[&str], &[&str]); 7] = [
        (&["--check"], &["--upstream", "-- node server.js"]),
        (&["--check", SIDECAR], &CHOICES),
        (&["--check", SIDECAR, "--rebalance=never"], &CHOICES),
        (&["--rebalance=2m", "--", "true"], &CHOICES),
        (
            &["--stateless", "--handoff-delay=1s", "--", "true"],
            &CHOICES,
        ),
        (
            &["--", "node server.js"],
            &["\"node server.js\"", "as separate words"],
        ),
        (&["--", "missing"], &["\"missing\"", "no such program"]),
    ];
    for (args, words) in cases {
        let (code, error) = proxy(args);
        assert_eq!(code, Some(2), "{args:?}: {error}");
        assert!(words.iter().all(|it| error.contains(it)), "{error}");
    }
    for args in [
        &["--check", SIDECAR, "--stateless"][..],
        &["--rebalance=never", "--", "true"],
        &["--rebalance=2m", "--handoff-delay=3s", "--", "true"],
    ] {
        let (code, error) = proxy(args);
        assert_eq!(code, Some(0), "{args:?}: {error}");
    }
}

#[test]
fn a_config_file_can_declare_the_delay_of_a_command() {
    let pods = Pods::reserve(1, &[]);
    let path = pods.cluster.directory.join("ringpost.toml");
    let settings = "handoff_delay = \"1s\"\nrebalance = \"2m\"\nallow_keyless = true\n";
    write(&path, settings);
    let flag = format!("--config={}", path.display());
    let pods = pods.with_flag(&flag).started();
    assert_eq!(pods.connect(0).get("/", UPGRADE).status(), 101);
}

#[test]
fn a_websocket_without_a_key_and_an_ambiguous_path_reach_no_app() {
    let mut proxies = Proxies::reserve(1, &["--key=path:2"]);
    proxies.cluster.nodes[0].seeds.clear();
    let proxies = proxies.started();
    let status = |target, headers| proxies.connect(0).get(target, headers).status();
    for target in ["/", "/rooms/", "/?room="] {
        assert_eq!(status(target, UPGRADE), 400, "{target}");
    }
    let keyless = "ringpost_proxy_keyless_upgrades_total";
    assert_eq!(proxies.node(0).metric(keyless), 3);
    proxies.node(0).wait_for_log("--allow-keyless");
    for target in [
        "/rooms/a/../lobby",
        "/rooms/a/%2E%2e/lobby",
        "/rooms/a/..;/lobby",
        "/rooms/a%2F..%2Flobby",
        "/./rooms/lobby",
        "/rooms\\lobby",
        "//rooms/lobby",
        "/rooms//lobby",
    ] {
        let statuses = ["", UPGRADE].map(|headers| status(target, headers));
        assert_eq!(statuses, [400; 2], "{target}");
    }
    assert!(proxies.requests().is_empty());

    for target in ["/", "/rooms/", "/rooms/a//b", "/rooms/a..b?next=../c"] {
        assert_eq!(status(target, ""), 200, "{target}");
    }
    assert_eq!(status("/rooms/lobby", UPGRADE), 101);
}
