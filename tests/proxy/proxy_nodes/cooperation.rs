//! `--handoff-path`: an app that says when it has let go of a key, and passes on its state.

use std::fs;
use std::process::Command;

use ringpost_testkit::node::binary;
use ringpost_testkit::{Rng, TIMEOUT, scaled, wait_until};

use crate::files::write;
use crate::pod_app::HANDOFF;
use crate::pods::{Case, Pods, expect_going_away, update};
use crate::proxies::SECOND;
use crate::traffic::{Traffic, keys};
use crate::wire::EVENTS;

const PATH: &str = "--handoff-path=/handoff";

fn updates(pods: &Pods, entry: usize, key: &str) -> String {
    let response = pods.connect(entry).get(&format!("/updates?room={key}"), "");
    assert_eq!(response.status(), 200, "{}", response.body);
    response.body
}

#[test]
fn a_deploy_carries_every_room_in_memory() {
    // A stop that waited for this delay would time out.
    let mut pods = Pods::reserve(3, &[PATH, "--handoff-delay=1h"]).started();
    // One room is idle, and loaded from a file that is then gone.
    let (idle, before) = ("caf%C3%A9%2F%25", "x".repeat(2_000_000));
    let file = pods.cluster.directory.join(format!("{idle}.room"));
    write(&file, &before);
    assert_eq!(updates(&pods, 0, idle).len(), before.len());
    fs::remove_file(file).unwrap();
    let traffic = Traffic::start(&pods, &Rng::from_env());
    traffic.wait_served();
    for index in 0..3 {
        pods.cluster.drain(&[index], scaled(TIMEOUT));
        pods.cluster.nodes[index].start();
        pods.wait_ring(&[0, 1, 2]);
        traffic.wait_served();
    }
    for key in keys() {
        let acknowledged = traffic.acknowledged(&key);
        let kept = updates(&pods, 0, &key).lines().map(Into::into).collect();
        assert!(
            !acknowledged.is_empty() && acknowledged.is_subset(&kept),
            "{key}"
        );
        assert!(pods.saved(&key).is_empty(), "an app has exited with {key}");
    }
    assert_eq!(updates(&pods, 1, idle), before);
    pods.assert_no_overlap();
}

#[test]
fn a_room_moves_with_the_update_of_a_request_whose_client_has_left() {
    let mut pods = Pods::reserve(2, &[PATH]).started();
    let keys: Vec<_> = pods.keys_of(0).take(4).collect();
    let requests = [
        (0, "/slow"),
        (1, "/slow"),
        (0, "/slow/stream"),
        (1, "/slow/stream"),
    ];
    for (count, (key, (entry, path))) in keys.iter().zip(requests).enumerate() {
        let mut client = pods.connect(entry);
        client.request(&format!("GET {path}?room={key}"), "");
        if path == "/slow/stream" {
            assert_eq!(client.head().unwrap().status(), 200);
        }
        wait_until(scaled(TIMEOUT), "the handler has started", || {
            pods.events(0, "slow").len() > count
        });
    }
    pods.cluster.drain(&[0], scaled(2 * TIMEOUT));
    for key in &keys {
        assert_eq!(updates(&pods, 1, key), "slow", "{key}");
    }
    pods.assert_no_overlap();
}

#[test]
fn a_handoff_waits_neither_for_an_event_stream_nor_for_a_request_that_the_app_has_closed() {
    let pods = Pods::reserve(2, &[PATH]).started();
    let keys: Vec<_> = pods.keys_of(0).take(2).collect();
    let [mut staying, mut leaving] = [0, 0].map(|entry| pods.connect(entry));
    staying.request(&format!("GET /slow?room={}", keys[0]), "");
    leaving.request(&format!("GET /slow?room={}", keys[1]), EVENTS);
    wait_until(scaled(TIMEOUT), "both handlers have started", || {
        pods.events(0, "slow").len() == 2
    });
    drop(leaving);
    assert_eq!(staying.response().status(), 502);
    pods.terminate(0);
    // An abandoned request would delay this by 5 s.
    wait_until(scaled(4 * SECOND), "both rooms are released", || {
        pods.events(0, "DELETE").len() >= 2
    });
    assert_eq!(updates(&pods, 1, &keys[0]), "slow");
}

#[test]
fn a_key_that_cannot_move_loses_nothing() {
    let cases: [(usize, Case); 4] = [
        (2, the_old_app_refuses_to_let_go),
        (2, the_new_app_declines),
        (2, both_apps_refuse_the_state),
        (1, the_last_node_stops),
    ];
    Pods::run_together(&[PATH, "--handoff-delay=100ms"], &cases);
}

/// Updates a room on n1, and stops that. Returns the room's key.
fn update_and_stop(pods: &mut Pods) -> String {
    let key = pods.key_of(0);
    let mut socket = pods.websocket(0, &key, 0);
    update(&mut socket, "kept");
    pods.terminate(0);
    expect_going_away(socket);
    key
}

fn expect_save_on_exit(mut pods: Pods, history: &[&str]) {
    let key = update_and_stop(&mut pods);
    assert_eq!(pods.exit_code(0), 0);
    pods.assert_history(0, history);
    pods.node(0).wait_for_log("keys were not handed off");
    assert_eq!(pods.saved(&key), ["kept".to_owned()].into());
}

fn the_old_app_refuses_to_let_go(pods: Pods) {
    let pods = pods.with(HANDOFF, "refuse DELETE").started();
    expect_save_on_exit(pods, &["start", "close 1012", "DELETE", "sigterm", "saved"]);
}

fn the_new_app_declines(mut pods: Pods) {
    pods.cluster.nodes[1]
        .env
        .push((HANDOFF, "refuse PUT".into()));
    let directory = pods.cluster.directory.display().to_string();
    let history = ["start", "close 1012", "DELETE", "PUT", "sigterm", "saved"];
    expect_save_on_exit(pods.with("TMPDIR", &directory).started(), &history);
}

fn the_last_node_stops(pods: Pods) {
    expect_save_on_exit(pods.started(), &["start", "close 1012", "sigterm", "saved"]);
}

fn both_apps_refuse_the_state(pods: Pods) {
    let directory = pods.cluster.directory.display().to_string();
    let mut pods = pods
        .with(HANDOFF, "refuse PUT")
        .with("TMPDIR", &directory)
        .started();
    let key = update_and_stop(&mut pods);
    pods.node(0).wait_for_log("does not take back");
    assert_eq!(pods.node(0).metric("ringpost_proxy_stranded_keys"), 1);
    assert!(
        pods.node(0)
            .metric("ringpost_proxy_handoffs_declined_total")
            > 0
    );
    pods.terminate_again(0);
    assert_eq!(pods.exit_code(0), 137);
    let files = fs::read_dir(&directory)
        .unwrap()
        .map(|it| it.unwrap().path());
    let mut files = files.filter(|it| it.to_string_lossy().contains("/ringpost-state-"));
    let (file, log) = (files.next().unwrap(), pods.node(0).log_text());
    assert_eq!(fs::read_to_string(&file).unwrap(), "kept");
    let line = log.lines().find(|it| it.contains(file.to_str().unwrap()));
    assert!(line.is_some_and(|it| it.contains(&key)), "{log}");
}

#[test]
fn an_app_that_does_not_check_the_secret_is_never_ready() {
    let mut pods = Pods::reserve(1, &[PATH]).with(HANDOFF, "careless");
    pods.cluster.nodes[0].start();
    pods.node(0).wait_for_log("for a wrong secret");
    assert!(!pods.node(0).is_ready());
}

#[test]
fn clients_get_neither_the_route_nor_a_key_that_is_too_long_to_keep() {
    let pods = Pods::reserve(1, &[PATH]).started();
    let mut client = pods.connect(0);
    client.request("DELETE /handoff", "Ringpost-Key: a\r\n");
    assert_eq!(client.response().status(), 401);
    // The app's own status shows that the request has reached it.
    for (bytes, status) in [(512, 401), (513, 400)] {
        let key = "k".repeat(bytes);
        let response = pods.connect(0).get(&format!("/handoff?room={key}"), "");
        assert_eq!(response.status(), status, "{}", response.body);
    }
}

#[test]
fn a_sidecar_needs_a_file_with_one_secret() {
    let pods = Pods::reserve(1, &[]);
    let check = |text: Option<&str>| {
        let mut command = Command::new(binary());
        command
            .env_clear()
            .args(["proxy", "--check", "--key=query:room", PATH]);
        command.args(["--upstream=127.0.0.1:1", "--handoff-delay=3s"]);
        if let Some(text) = text {
            let path = pods.cluster.directory.join("secret");
            write(&path, text);
            command.arg("--handoff-secret-file").arg(path);
        }
        let output = command.output().unwrap();
        (
            output.status.code(),
            String::from_utf8_lossy(&output.stderr).into_owned(),
        )
    };
    for (text, words) in [
        (None, "needs --handoff-secret-file"),
        (Some("# only a long enough comment\n"), "contains no secret"),
        (Some("short\n"), "fewer than 16"),
        (
            Some("0123456789abcdef\n0123456789abcdef\n"),
            "line 2 is a second secret",
        ),
    ] {
        let (code, error) = check(text);
        assert!(code == Some(2) && error.contains(words), "{error}");
    }
    let (code, error) = check(Some("\u{feff}# for the app\r\n0123456789abcdef\r\n\r\n"));
    assert_eq!(code, Some(0), "{error}");
}
