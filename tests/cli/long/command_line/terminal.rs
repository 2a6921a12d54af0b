//! Tests that a node exits when its terminal is closed, unless it was detached.
#![cfg(target_os = "linux")]
#![allow(clippy::unwrap_used)]

use std::process::{Command, Stdio};
use std::time::Duration;

use ringpost_testkit::process::{KillOnDrop, lines};
use ringpost_testkit::{Client, Cluster, Node, TIMEOUT, holds_for, http, wait_until};

/// Longer than the 3 s for which a node polls its terminal after SIGHUP.
const OBSERVATION_PERIOD: Duration = Duration::from_secs(4);

/// A node running in a pseudoterminal.
struct Session {
    terminal: KillOnDrop,
    output: Box<dyn Iterator<Item = String>>,
    pid: String,
    cluster: Cluster,
}

impl Session {
    /// Runs a shell script in a new terminal. `"$@"` in the script expands to the node's command
    /// line.
    fn start(script: &str) -> Self {
        let mut cluster = Cluster::reserve(1);
        let pid_file = cluster.directory.join("pid");
        let terminal = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/kit/terminal.py");
        let shell = ["python3", terminal, "sh", "-c", script, "sh"];
        let record_pid = r#"echo $$ >"$0"; exec "$@""#;
        let record_pid = ["sh", "-c", record_pid, pid_file.to_str().unwrap()];
        let runner = shell.into_iter().chain(record_pid);
        cluster.nodes[0].runner = runner.map(str::to_owned).collect();
        let mut command = cluster.nodes[0].command();
        command.stdin(Stdio::piped()).stdout(Stdio::piped());
        let mut terminal = KillOnDrop(command.spawn().unwrap());
        let output = Box::new(lines(terminal.0.stdout.take().unwrap()));
        wait_until(2 * TIMEOUT, "the node is ready", || {
            is_ready(&cluster.nodes[0])
        });
        let pid = std::fs::read_to_string(pid_file).unwrap().trim().to_owned();
        Self {
            terminal,
            output,
            pid,
            cluster,
        }
    }

    fn reload(&mut self) {
        let sent = Command::new("kill").args(["-HUP", &self.pid]).status();
        assert!(sent.unwrap().success());
        assert!(self.output.any(|line| line.contains("SIGHUP")));
    }

    fn close_terminal(&mut self) {
        // `wait` closes stdin first, which makes the helper script close the terminal.
        assert!(self.terminal.0.wait().unwrap().success());
    }

    fn is_running(&self) -> bool {
        // A zombie process has no `exe` link.
        std::fs::read_link(format!("/proc/{}/exe", self.pid)).is_ok()
    }

    #[track_caller]
    fn assert_keeps_running(&self) {
        let node = &self.cluster.nodes[0];
        holds_for(OBSERVATION_PERIOD, "the node is ready", || is_ready(node));
    }

    #[track_caller]
    fn assert_exits(&self) {
        wait_until(2 * TIMEOUT, "the node has exited", || !self.is_running());
    }
}

impl Drop for Session {
    fn drop(&mut self) {
        if self.is_running() {
            let _ = Command::new("kill").args(["-KILL", &self.pid]).status();
        }
    }
}

fn is_ready(node: &Node) -> bool {
    http::get(node.admin, "/readyz").is_ok_and(|response| response.status == 200)
}

#[test]
fn sighup_only_reloads_until_the_terminal_is_closed() {
    let mut session = Session::start(r#""$@"; true"#);
    session.reload();
    session.assert_keeps_running();
    let _client = Client::welcomed(&session.cluster.nodes[0].url("alice"));
    session.close_terminal();
    session.assert_exits();
}

#[test]
fn a_node_with_redirected_output_stops_with_its_terminal() {
    let mut session = Session::start(r#"exec "$@" </dev/null >/dev/null 2>&1"#);
    session.close_terminal();
    session.assert_exits();
}

#[test]
fn a_node_stops_if_sighup_arrives_before_the_terminal_is_closed() {
    // This shell survives the hangup, so the kernel does not send the node a second SIGHUP.
    let mut session = Session::start(r#"trap : HUP; "$@"; true"#);
    session.reload();
    session.close_terminal();
    session.assert_exits();
}

#[test]
fn a_node_under_nohup_or_setsid_outlives_its_terminal() {
    for script in [r#"nohup "$@" >/dev/null; true"#, r#"setsid "$@"; true"#] {
        let mut session = Session::start(script);
        session.close_terminal();
        let sent = Command::new("kill").args(["-HUP", &session.pid]).status();
        assert!(sent.unwrap().success());
        session.assert_keeps_running();
    }
}
