//! A node that runs its app: the start, the signals, and the exit status.

use std::fs;
use std::net::{Ipv4Addr, TcpListener};
use std::process::Command;

use ringpost_proxy::command::reserve_port;
use ringpost_testkit::{TIMEOUT, holds_for, scaled, skipped, wait_until};
use rustix::process::{Signal, kill_process_group};

use crate::files::write;
use crate::pod_app::{GATE, HANDLES_SIGNALS, SAVE_MS, STATUS};
use crate::pods::{Case, Pods, expect_going_away, send, to_pid, update};
use crate::proxies::{DELAY, DELAY_FLAG, SECOND, ring};

/// Leaves the time for a second signal to arrive, or for the node to exit too early.
const SLOW_SAVE: &str = "1000";

#[test]
fn a_node_starts_its_app_and_exits_with_its_status() {
    let cases: [(usize, Case); 7] = [
        (1, it_is_ready_once_the_app_answers),
        (1, upstream_names_the_port),
        (1, an_upstream_that_is_in_use_is_an_error),
        (1, a_command_that_exits_takes_the_node_with_it),
        (1, a_failed_save_is_the_status),
        (1, dying_of_sigterm_is_a_success),
        (1, a_second_signal_kills_the_app),
    ];
    Pods::run_together(&[], &cases);
}

fn it_is_ready_once_the_app_answers(mut pods: Pods) {
    let gate = pods.cluster.directory.join(GATE);
    write(&gate, "");
    pods.cluster.nodes[0].start();
    pods.wait_for(0, "start");
    let (node, mut early) = (pods.node(0), pods.request(0, "a"));
    holds_for(SECOND, "the node waits for its app", || {
        !node.is_ready() && ring(node).is_empty()
    });
    let reason = node.check_ready().expect_err("the app does not listen");
    fs::remove_file(gate).expect("the file exists");
    pods.wait_ring(&[0]);
    assert_eq!(early.response().body, "n1");

    let port = node.get("/env/PORT").text();
    assert!(reason.contains(&format!(":{port}")), "{port}: {reason}");
    let url = node.get("/env/RINGPOST_ADMIN_URL").text();
    assert_eq!(url, format!("http://{}", node.admin));
}

fn upstream_names_the_port(pods: Pods) {
    let address = reserve_port().and_then(|socket| socket.local_addr());
    let address = address.expect("a free port");
    let pods = pods.with_flag(&format!("--upstream={address}")).started();
    let port = pods.node(0).get("/env/PORT").text();
    assert_eq!(port, address.port().to_string());
}

fn an_upstream_that_is_in_use_is_an_error(pods: Pods) {
    let stranger = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).expect("a free port");
    let address = stranger.local_addr().expect("it is bound");
    let mut pods = pods.with_flag(&format!("--upstream={address}"));
    pods.cluster.nodes[0].start();
    assert_eq!(pods.exit_code(0), 1);
    pods.node(0)
        .wait_for_log(&format!("already listening at {address}"));
    pods.assert_history(0, &[]);
}

fn a_command_that_exits_takes_the_node_with_it(pods: Pods) {
    let mut pods = pods.with_script("exit 7");
    pods.cluster.nodes[0].start();
    assert_eq!(pods.exit_code(0), 7);
}

fn a_failed_save_is_the_status(pods: Pods) {
    let mut pods = pods.with(STATUS, "3").started();
    pods.terminate(0);
    assert_eq!(pods.exit_code(0), 3);
}

fn dying_of_sigterm_is_a_success(pods: Pods) {
    let mut pods = pods.with(HANDLES_SIGNALS, "false").started();
    pods.terminate(0);
    assert_eq!(pods.exit_code(0), 0);
    pods.assert_history(0, &["start"]);
}

fn a_second_signal_kills_the_app(pods: Pods) {
    let mut pods = pods.with(SAVE_MS, "600000").started();
    pods.terminate(0);
    pods.wait_for(0, "sigterm");
    pods.terminate_again(0);
    assert_eq!(pods.exit_code(0), 137);
    pods.assert_history(0, &["start", "sigterm"]);
}

#[test]
fn the_app_gets_one_sigterm_after_the_delay_and_the_node_waits_for_its_save() {
    let cases: [(usize, Case); 6] = [
        (1, as_the_command),
        (1, under_a_shell_that_dies_first),
        (1, as_a_grandchild_in_another_session),
        (1, after_ctrl_c),
        (1, under_pid_1),
        (1, when_its_command_has_left_it_behind),
    ];
    Pods::run_together(&[DELAY_FLAG], &cases);
}

/// Starts a pod, has `stop` signal it, and checks every step of a planned stop.
#[track_caller]
fn assert_stops_in_order(pods: Pods, stop: impl FnOnce(&Pods), code: i32) {
    let mut pods = pods.with(SAVE_MS, SLOW_SAVE).started();
    let mut socket = pods.websocket(0, "a", 0);
    update(&mut socket, "kept");
    stop(&pods);
    expect_going_away(socket);
    assert_eq!(pods.exit_code(0), code);
    pods.assert_history(0, &["start", "close 1012", "sigterm", "saved"]);
    assert_eq!(Vec::from_iter(pods.saved("a")), ["kept"]);
    let [closed, signaled] = ["close 1012", "sigterm"].map(|it| pods.wait_for(0, it).at);
    assert!(signaled >= closed + DELAY, "the app had no delay");
}

/// Returns whether a command that ends in a program can run one, and otherwise skips the case.
fn can_run(runner: &[&str]) -> bool {
    let output = Command::new(runner[0])
        .args(&runner[1..])
        .arg("true")
        .output();
    let can_run = output.is_ok_and(|it| it.status.success());
    if !can_run {
        skipped(&format!("cannot run `{}`", runner.join(" ")));
    }
    can_run
}

fn as_the_command(pods: Pods) {
    assert_stops_in_order(pods, |pods| pods.terminate(0), 0);
}

fn under_a_shell_that_dies_first(pods: Pods) {
    // The second command keeps the shell from replacing itself with the app.
    let pods = pods.with_script(r#""$@"; exit 9"#).with(STATUS, "3");
    let code = if cfg!(target_os = "linux") { 3 } else { 0 };
    assert_stops_in_order(pods, |pods| pods.terminate(0), code);
}

fn as_a_grandchild_in_another_session(pods: Pods) {
    if can_run(&["setsid"]) {
        let pods = pods.with_script(r#"(setsid "$@"; exit 9) & wait"#);
        assert_stops_in_order(pods, |pods| pods.terminate(0), 0);
    }
}

/// A terminal sends SIGINT to the whole group of the process that it has started.
fn after_ctrl_c(mut pods: Pods) {
    if can_run(&["setsid"]) {
        pods.cluster.nodes[0].runner = vec!["setsid".to_owned()];
        let interrupt = |pods: &Pods| {
            let group = to_pid(pods.node(0).pid());
            kill_process_group(group, Signal::INT).expect("the keeper leads a group");
        };
        assert_stops_in_order(pods, interrupt, 0);
    }
}

fn under_pid_1(mut pods: Pods) {
    let runner = ["unshare", "--pid", "--fork", "--mount-proc", "--kill-child"];
    if can_run(&runner) {
        pods.cluster.nodes[0].runner = runner.map(str::to_owned).into();
        let stop = |pods: &Pods| send(child_of(pods.node(0).pid()), Signal::TERM);
        assert_stops_in_order(pods.with_script(r#""$@"; exit 9"#), stop, 0);
    }
}

fn child_of(parent: u32) -> u32 {
    let line = format!("\nPPid:\t{parent}\n");
    let mut processes = fs::read_dir("/proc").expect("this is Linux").flatten();
    let child = processes.find_map(|entry| {
        let status = fs::read_to_string(entry.path().join("status")).ok()?;
        let pid = entry.file_name().to_str()?.parse().ok()?;
        status.contains(&line).then_some(pid)
    });
    child.expect("the process has a child")
}

/// This is no planned stop, so the app has no delay.
fn when_its_command_has_left_it_behind(pods: Pods) {
    let pods = pods.with_script(r#""$@"; exit 9"#);
    let mut pods = pods.with(SAVE_MS, SLOW_SAVE).started();
    assert_eq!(pods.request(0, "a").response().body, "n1");
    send(pods.wait_for(0, "start").parent, Signal::KILL);
    wait_until(scaled(TIMEOUT), "the node is no longer ready", || {
        !pods.node(0).is_ready()
    });
    assert_eq!(pods.exit_code(0), 137);
    pods.assert_history(0, &["start", "sigterm", "saved"]);
}
