//! When the keys of a node that runs its app move: in a deploy, in a drain, and after a crash.

use std::time::Instant;

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::raw_ws::RawWs;
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Rng, TIMEOUT, holds_for, scaled, wait_until};
use rustix::process::{Signal, test_kill_process};

use crate::pod_app::SAVE_MS;
use crate::pods::{Case, Event, Pods, expect_going_away, send, to_pid, update};
use crate::proxies::{POLL_INTERVAL, SECOND, assert_echoes, ring};
use crate::traffic::Traffic;
use crate::wire::Wire;

const SHORT_DELAY: &str = "--handoff-delay=100ms";
/// Outlasts every test.
const ENDLESS_SAVE: &str = "600000";

#[test]
fn a_deploy_loses_no_update_although_saves_outlast_the_delay() {
    let mut pods = Pods::reserve(3, &[SHORT_DELAY]).with(SAVE_MS, "1500");
    let seeds = format!("{},{}", pods.node(0).peer, pods.node(1).peer);
    for node in &mut pods.cluster.nodes {
        node.seeds.clone_from(&seeds);
    }
    pods.cluster.start_in_order(&[0, 1]);
    pods.wait_ring(&[0, 1]);
    let traffic = Traffic::start(&pods, &Rng::from_env());
    traffic.wait_served();

    // This scales out, and then replaces each of the first pods.
    for index in [2, 0, 1] {
        if pods.node(index).is_started() {
            pods.cluster.drain(&[index], scaled(TIMEOUT));
        }
        pods.cluster.nodes[index].start();
        pods.wait_ring(&[0, 1, 2]);
        traffic.wait_served();
    }
    traffic.stop_and_check_saves(&mut pods);
}

#[test]
fn after_a_crash_keys_move_once_the_app_is_gone() {
    let cases: [(usize, Case); 5] = [
        (2, the_app_is_killed),
        (2, the_node_is_killed),
        (2, the_node_is_killed_and_the_app_never_finishes_its_save),
        (2, the_keeper_is_killed),
        (2, the_keeper_is_killed_and_the_app_never_finishes_its_save),
    ];
    Pods::run_together(&[], &cases);
}

/// Updates a room on n2, lets `kill` loose on that pod, and waits until the room is served again.
/// Returns the updates that it has then.
#[track_caller]
fn crash(pods: &mut Pods, kill: fn(&mut Pods, &Event)) -> String {
    let (key, app) = (pods.key_of(1), pods.wait_for(1, "start"));
    let mut socket = pods.websocket(0, &key, 1);
    update(&mut socket, "kept");
    kill(pods, &app);
    // Until the socket ends, in whatever way, the old app may still be serving.
    let end = socket.read_frame_within(scaled(TIMEOUT));
    assert!(!end.is_err_and(|it| is_timeout(&it)), "the socket is open");
    drop(socket);
    let updates = retry(POLL_INTERVAL, scaled(3 * TIMEOUT), || {
        let response = pods.connect(0).get(&format!("/updates?room={key}"), "");
        let status = response.status();
        (status == 200).then_some(response.body).ok_or(status)
    });
    assert!(test_kill_process(to_pid(app.pid)).is_err(), "the app runs");
    pods.assert_no_overlap();
    updates
}

fn kill_node(_: &mut Pods, app: &Event) {
    send(app.parent, Signal::KILL);
}

fn kill_keeper(pods: &mut Pods, _: &Event) {
    pods.cluster.signal(&[1], ringpost_testkit::Signal::Kill);
}

fn the_app_is_killed(pods: Pods) {
    let mut pods = pods.started();
    assert_eq!(crash(&mut pods, |_, app| send(app.pid, Signal::KILL)), "");
    assert_eq!(pods.exit_code(1), 137);
    pods.wait_ring(&[0]);
}

fn the_node_is_killed(pods: Pods) {
    let mut pods = pods.with(SAVE_MS, "300").started();
    assert_eq!(crash(&mut pods, kill_node), "kept");
    pods.wait_ring(&[0, 1]);
    pods.assert_history(1, &["start", "sigterm", "saved", "start"]);
    let starts = pods.events(1, "start");
    assert_ne!(starts[0].parent, starts[1].parent, "the node is a new one");
    pods.terminate(1);
    assert_eq!(pods.exit_code(1), 0);
}

fn the_node_is_killed_and_the_app_never_finishes_its_save(pods: Pods) {
    let mut pods = pods.with(SAVE_MS, ENDLESS_SAVE).started();
    assert_eq!(crash(&mut pods, kill_node), "");
    pods.wait_ring(&[0, 1]);
    pods.assert_history(1, &["start", "sigterm", "start"]);
}

fn the_keeper_is_killed(pods: Pods) {
    let mut pods = pods.with(SAVE_MS, "300").started();
    assert_eq!(crash(&mut pods, kill_keeper), "kept");
    pods.assert_history(1, &["start", "close 1012", "sigterm", "saved"]);
    pods.wait_ring(&[0]);
}

fn the_keeper_is_killed_and_the_app_never_finishes_its_save(pods: Pods) {
    let mut pods = pods.with(SAVE_MS, ENDLESS_SAVE).started();
    assert_eq!(crash(&mut pods, kill_keeper), "");
    pods.assert_history(1, &["start", "close 1012", "sigterm"]);
}

#[test]
fn a_stopping_node_closes_its_sockets_and_lets_go_as_its_flags_say() {
    let cases: [(usize, Case); 6] = [
        (3, a_node_without_keys_completes_a_request_that_waits),
        (2, a_drain_lasts_while_its_keys_have_connections),
        (1, a_drain_ends_at_its_timeout),
        (2, forwarded_sockets_stay_until_the_youngest_is_a_second_old),
        (2, keys_wait_for_the_exit),
        (2, the_keys_of_a_stateless_app_do_not_wait_for_the_exit),
    ];
    Pods::run_together(&[], &cases);
}

fn a_drain_lasts_while_its_keys_have_connections(pods: Pods) {
    let pods = pods.with_flag("--drain-timeout=10m").with_flag(SHORT_DELAY);
    let mut pods = pods.started();
    let keys: Vec<_> = pods.keys_of(1).take(2).collect();
    let mut player = pods.websocket(0, &keys[0], 1);
    pods.terminate(1);
    wait_until(scaled(TIMEOUT), "n2 is out of the ring", || {
        pods.cluster.running().all(|node| ring(node) == ["n1"]) && !pods.node(1).is_ready()
    });
    // A game can still be joined, but a new one starts elsewhere.
    let mut latecomer = pods.websocket(1, &keys[0], 1);
    let forwarded = pods.websocket(1, &keys[1], 0);
    holds_for(2 * SECOND, "the game goes on", || {
        assert_echoes(&mut player);
        assert_echoes(&mut latecomer);
        pods.events(1, "sigterm").is_empty()
    });
    drop((player, latecomer));
    expect_going_away(forwarded);
    assert_eq!(pods.exit_code(1), 0);
    pods.assert_history(1, &["start", "sigterm", "saved"]);
}

fn a_drain_ends_at_its_timeout(pods: Pods) {
    let pods = pods.with_flag("--drain-timeout=2s").with_flag(SHORT_DELAY);
    let mut pods = pods.started();
    let (socket, start) = (pods.websocket(0, "a", 0), Instant::now());
    pods.terminate(0);
    expect_going_away(socket);
    assert!(start.elapsed() >= 2 * SECOND, "{:?}", start.elapsed());
    assert_eq!(pods.exit_code(0), 0);
}

fn forwarded_sockets_stay_until_the_youngest_is_a_second_old(pods: Pods) {
    let mut pods = pods.started();
    let key = pods.key_of(0);
    let mut old = pods.websocket(1, &key, 0);
    holds_for(SECOND, "the first socket ages", || {
        assert_echoes(&mut old);
        true
    });
    let (start, young) = (Instant::now(), pods.websocket(1, &key, 0));
    pods.terminate(1);
    expect_going_away(old);
    assert!(start.elapsed() >= SECOND, "{:?}", start.elapsed());
    expect_going_away(young);
    assert_eq!(pods.exit_code(1), 0);
}

/// Stops n2 until its app is in a save that never ends. Returns a key that the app has.
fn stop_until_saving(pods: &Pods) -> String {
    let key = pods.key_of(1);
    let socket = pods.websocket(0, &key, 1);
    pods.terminate(1);
    expect_going_away(socket);
    pods.wait_for(1, "sigterm");
    key
}

fn keys_wait_for_the_exit(pods: Pods) {
    let pods = pods.with_flag(SHORT_DELAY).with(SAVE_MS, ENDLESS_SAVE);
    let pods = pods.started();
    let key = stop_until_saving(&pods);
    let mut waiting = pods.request(0, &key);
    // The app may be the caller, and would then never exit.
    let own = pods.node(1).get_admin(&format!("/v1/keys/{key}/"));
    assert_eq!(own.status, 503);
    holds_for(2 * SECOND, "no other app has the room", || {
        pods.events(0, &format!("overlap {key}")).is_empty()
    });
    pods.terminate(1);
    assert_eq!(waiting.response().body, "n1");
    pods.assert_no_overlap();
}

fn a_node_without_keys_completes_a_request_that_waits(pods: Pods) {
    let pods = pods.with_flag(SHORT_DELAY).with(SAVE_MS, ENDLESS_SAVE);
    let pods = pods.started();
    let key = stop_until_saving(&pods);
    // The node has accepted this connection once it has responded on it.
    let mut waiting = pods.connect(2);
    assert_eq!(waiting.get("/", "").body, "n3");
    waiting.request(&format!("GET /?room={key}"), "");
    let is_waiting = |wire: &Wire, time| {
        let socket = wire.0.get_ref();
        socket.set_read_timeout(Some(time)).expect("it is open");
        socket.peek(&mut [0]).is_err_and(|it| is_timeout(&it))
    };
    assert!(is_waiting(&waiting, SECOND));
    pods.terminate(2);
    send(pods.wait_for(2, "sigterm").pid, Signal::KILL);
    assert!(is_waiting(&waiting, 2 * SECOND), "n3 has given up");
    pods.terminate(1);
    assert!(!is_waiting(&waiting, scaled(TIMEOUT)));
    assert_eq!(waiting.response().body, "n1");
}

fn the_keys_of_a_stateless_app_do_not_wait_for_the_exit(pods: Pods) {
    let pods = pods.with_flag("--stateless").with(SAVE_MS, ENDLESS_SAVE);
    let pods = pods.started();
    let keyless = RawWs::connect(&pods.node(0).listen.to_string(), "/");
    assert_echoes(&mut keyless.expect("it needs no key"));
    let key = stop_until_saving(&pods);
    assert_eq!(pods.request(0, &key).response().body, "n1");
    pods.wait_for(0, &format!("overlap {key}"));
}
