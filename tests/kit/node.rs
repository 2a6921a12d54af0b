//! A `ringpost` process of a cluster.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use serde_json::Value;

use super::view::View;
use super::wait::{PATIENCE, promised, wait_until};
use super::{http, process};

/// Returns the path of the `ringpost` binary that Cargo built for the running test or benchmark.
pub fn built_binary() -> &'static str {
    static PATH: LazyLock<String> =
        LazyLock::new(|| crate::profile_dir().join("ringpost").display().to_string());
    &PATH
}

/// Returns the program that nodes run: [`built_binary`], or the one in `RINGPOST_BIN`. So a benchmark that is quick to build can
/// measure the program that we ship.
pub fn program() -> String {
    std::env::var("RINGPOST_BIN").unwrap_or_else(|_| built_binary().to_owned())
}

/// A signal to a process.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Signal {
    Kill,
    Stop,
    Continue,
    Terminate,
    Hangup,
}

impl Signal {
    const fn name(self) -> &'static str {
        match self {
            Self::Kill => "KILL",
            Self::Stop => "STOP",
            Self::Continue => "CONT",
            Self::Terminate => "TERM",
            Self::Hangup => "HUP",
        }
    }
}

/// A node: its addresses, its command line, and its process while it runs.
#[derive(Debug)]
pub struct Node {
    pub id: String,
    pub listen: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// Peer addresses for `--seeds`. Like `args`, they take effect at the next start.
    pub seeds: String,
    pub args: Vec<String>,
    /// A program with arguments that runs the node, for example `ip netns exec …`.
    pub runner: Vec<String>,
    /// [`program`], unless another build is to run.
    pub program: String,
    pub log: PathBuf,
    child: Option<Child>,
}

impl Node {
    /// Creates a node with these three addresses and a log file in this directory. Does not start it.
    pub fn new(id: &str, addresses: [SocketAddr; 3], directory: &Path) -> Self {
        let [listen, peer, admin] = addresses;
        Self {
            id: id.to_owned(),
            listen,
            peer,
            admin,
            seeds: String::new(),
            args: Vec::new(),
            runner: Vec::new(),
            program: program(),
            log: directory.join(format!("{id}.log")),
            child: None,
        }
    }

    /// Returns the command line: `ringpost serve` with all flags.
    pub fn command(&self) -> Command {
        let mut words = self.runner.iter().chain([&self.program]);
        let mut command = Command::new(words.next().expect("the command line has a program"));
        command.args(words).args(["serve", "--id", &self.id]);
        command.args(["--listen", &self.listen.to_string()]);
        command.args(["--peer-listen", &self.peer.to_string()]);
        command.args(["--admin-listen", &self.admin.to_string()]);
        command.args(["--seeds", &self.seeds]);
        if !self.args.iter().any(|arg| arg.starts_with("--jwt")) {
            command.arg("--insecure-users");
        }
        command.args(&self.args);
        clean_environment(&mut command);
        // Tests send as fast as possible. Flags override these variables.
        command.env("RINGPOST_MESSAGE_RATE", "1000000");
        command.env("RINGPOST_MESSAGE_BURST", "1000000");
        command.env("RINGPOST_OVERLOAD_DELAY", "0s");
        // Most tests that kill a node wait for the new copies.
        command.env("RINGPOST_REPAIR_AFTER", "0s");
        // A node must ignore these. If it did not, each test with a backend or a provider would fail.
        command.env("ALL_PROXY", "http://127.0.0.1:1");
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        command
    }

    /// Starts the process and waits for its ready line. Returns the time of that line.
    ///
    /// # Panics
    /// If the process prints no valid ready line within [`PATIENCE`].
    #[track_caller]
    pub fn start(&mut self) -> Instant {
        self.start_within(PATIENCE)
    }

    /// Like [`Self::start`], for a node that has much to read from its disk.
    #[track_caller]
    pub fn start_within(&mut self, deadline: Duration) -> Instant {
        let ready = self.spawn();
        self.take_ready(&ready, deadline)
    }

    /// Starts the process. The channel returns its lines, beginning with the ready line.
    pub(super) fn spawn(&mut self) -> mpsc::Receiver<(Instant, String)> {
        assert!(self.child.is_none(), "{} is already running", self.id);
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.expect("the log can be opened");
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(log).spawn().expect("the program starts");
        let stdout = child.stdout.take().expect("standard output is a pipe");
        self.child = Some(child);
        let (sender, receiver) = mpsc::channel();
        thread::spawn(move || {
            for line in BufReader::new(stdout).lines().map_while(Result::ok) {
                let _ = sender.send((Instant::now(), line));
            }
        });
        receiver
    }

    #[track_caller]
    pub(super) fn take_ready(
        &mut self,
        lines: &mpsc::Receiver<(Instant, String)>,
        deadline: Duration,
    ) -> Instant {
        let Ok((when, line)) = lines.recv_timeout(deadline) else {
            panic!("{} printed no ready line:\n{}", self.id, self.log_text());
        };
        let ready: Value = serde_json::from_str(&line)
            .unwrap_or_else(|e| panic!("{}: no ready line ({e}): {line}", self.id));
        assert_eq!(ready["ready"], true, "{line}");
        assert_eq!(ready["id"], self.id.as_str(), "{line}");
        if self.listen.port() == 0 {
            // With a fixed port, the URL may be that of a load balancer.
            self.listen = address(&ready["url"]);
        }
        self.peer = address(&ready["peer"]);
        self.admin = address(&ready["admin"]);
        when
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node runs").id()
    }

    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Sends a signal to the process. After [`Signal::Kill`], waits for its end.
    pub fn signal(&mut self, signal: Signal) {
        let command = format!("kill -{} {}", signal.name(), self.pid());
        let status = Command::new("sh").args(["-c", &command]).status();
        assert!(status.expect("the shell starts").success(), "{command}");
        if signal == Signal::Kill {
            let mut child = self.child.take().expect("the node runs");
            child.wait().expect("the process can be waited for");
        }
        if signal == Signal::Stop {
            let pid = self.pid();
            wait_until(PATIENCE, "all threads of the node have stopped", || {
                process::has_stopped(pid)
            });
        }
    }

    /// Waits until the process ends by itself, and returns its status.
    #[track_caller]
    pub fn wait_exit(&mut self, deadline: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("the node runs");
        let mut status = None;
        wait_until(deadline, &format!("{} has exited", self.id), || {
            status = child.try_wait().expect("the process can be waited for");
            status.is_some()
        });
        self.child = None;
        status.expect("the process has exited")
    }

    /// Returns the URL at which a user connects. The user must be URL-encoded.
    pub fn url(&self, query_user: &str) -> String {
        format!("ws://{}/ws?user={query_user}", self.listen)
    }

    /// Sends a `GET` request to the client address.
    #[track_caller]
    pub fn get(&self, target: &str) -> http::Response {
        let response = http::get(self.listen, target);
        response.unwrap_or_else(|e| panic!("{} {target}: {e}", self.id))
    }

    /// Sends a `GET` request to the admin address.
    #[track_caller]
    pub fn get_admin(&self, target: &str) -> http::Response {
        let response = http::get(self.admin, target);
        response.unwrap_or_else(|e| panic!("{} {target}: {e}", self.id))
    }

    /// Calls the admin address, and returns the JSON of the answer, which must have the status 200.
    #[track_caller]
    pub fn call_admin(&self, method: &str, target: &str, body: &str) -> serde_json::Value {
        let answer = http::call(self.admin, (method, target), &[], body.as_bytes());
        let answer = answer.expect("the node answers");
        assert_eq!(answer.status, 200, "{}", answer.text());
        answer.json()
    }

    /// Waits until the node is ready for clients. After a map in doubt, that takes the 15 s in which old leases end.
    #[track_caller]
    pub fn wait_ready(&self) {
        let what = format!("{} is ready", self.id);
        wait_until(promised(3 * PATIENCE), &what, || {
            self.get_admin("/readyz").status == 200
        });
    }

    /// Waits until the node is not ready because it has no majority.
    #[track_caller]
    pub fn wait_cut_off(&self) {
        let what = format!("{} has no majority", self.id);
        wait_until(promised(3 * PATIENCE), &what, || {
            let ready = self.get_admin("/readyz");
            ready.status == 503 && ready.text().contains("no majority")
        });
    }

    /// Returns the user's owner, as this node sees it. The user must be URL-encoded.
    #[track_caller]
    pub fn locate(&self, query_user: &str) -> String {
        let response = self.get(&format!("/locate?user={query_user}"));
        assert_eq!(response.status, 200, "{response:?}");
        let answer = response.json();
        answer["node"].as_str().expect("a node id").to_owned()
    }

    /// Returns the node's view of the cluster, or `None` if it does not answer.
    pub fn view(&self) -> Option<View> {
        let response = http::get(self.admin, "/v1/cluster").ok()?;
        (response.status == 200).then(|| View(response.json()))
    }

    /// Returns the value of a metric, by its full name with labels.
    #[track_caller]
    pub fn metric(&self, name: &str) -> u64 {
        self.sample(name).parse().expect("a whole number")
    }

    /// Like [`Self::metric`], for one with fractions.
    #[track_caller]
    pub fn reading(&self, name: &str) -> f64 {
        self.sample(name).parse().expect("a number")
    }

    /// Sends messages of the user `ann`, each with its number as the id and the body. All must be accepted.
    #[track_caller]
    pub fn post_numbered(&self, to: &serde_json::Value, numbers: std::ops::Range<u64>) {
        let message =
            |n: u64| serde_json::json!({"from": "ann", "to": to, "id": n.to_string(), "body": n});
        for list in numbers.map(message).collect::<Vec<_>>().chunks(500) {
            let receipts =
                self.call_admin("POST", "/v1/send", &serde_json::json!(list).to_string());
            assert!(!receipts.to_string().contains("failed"), "{receipts}");
        }
    }

    #[track_caller]
    fn sample(&self, name: &str) -> String {
        let text = self.get_admin("/metrics").text();
        let mut lines = text.lines();
        let value = lines.find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        let value = value.unwrap_or_else(|| panic!("{}: no {name} in {text}", self.id));
        value.to_owned()
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log has these words, and returns it. A node may write a line after its event shows.
    #[track_caller]
    pub fn log_with(&self, words: &str) -> String {
        let what = format!("the log of {} has: {words}", self.id);
        wait_until(PATIENCE, &what, || self.log_text().contains(words));
        self.log_text()
    }

    /// Returns the resident memory of the process in KiB.
    pub fn resident_kib(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("the process runs");
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
        let number = line.and_then(|l| l.split_whitespace().next());
        number.and_then(|n| n.parse().ok()).expect("a number")
    }

    /// Returns the CPU time that the process has used, to 10 ms. Linux only.
    pub fn cpu_time(&self) -> Duration {
        process::cpu_time(self.pid())
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        if let Some(mut child) = self.child.take() {
            let _ = child.kill();
            let _ = child.wait();
        }
        if thread::panicking() {
            let log = self.log_text();
            let lines: Vec<_> = log.lines().collect();
            let last = &lines[lines.len().saturating_sub(60)..];
            eprintln!("--- the end of {}'s log\n{}", self.id, last.join("\n"));
        }
    }
}

/// Runs the program to its end. Returns its standard output, and whether it succeeded.
pub fn run(args: &[&str]) -> (String, bool) {
    let mut command = Command::new(built_binary());
    clean_environment(command.args(args));
    let output = command.output().expect("the program starts");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    (stdout, output.status.success())
}

/// Returns a [`Node::runner`] under which the wall clock is behind by this time. Without faketime, prints that the test is
/// skipped.
pub fn runner_with_late_clock(behind: Duration) -> Option<Vec<String>> {
    // The node uses the library directly, because the program `faketime` would run the node as a child process.
    let asked = ["-f", "+0d", "printenv", "LD_PRELOAD"];
    let Ok(library) = Command::new("faketime").args(asked).output() else {
        super::skipped("faketime is not installed");
        return None;
    };
    let library = String::from_utf8_lossy(&library.stdout);
    Some(vec![
        "env".to_owned(),
        format!("LD_PRELOAD={}", library.trim()),
        format!("FAKETIME=-{}", behind.as_secs()),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ])
}

/// Removes the settings of the test's own environment.
fn clean_environment(command: &mut Command) {
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RINGPOST_")) {
        command.env_remove(name);
    }
    let log = std::env::var("RINGPOST_TEST_LOG").unwrap_or_else(|_| "info".to_owned());
    command.env("RUST_LOG", log);
}

/// Parses an address in the ready line, with or without a scheme.
fn address(value: &Value) -> SocketAddr {
    let text = value.as_str().unwrap_or_default();
    let authority = text.rsplit("//").next().unwrap_or_default();
    let address = authority.trim_end_matches('/').parse();
    address.unwrap_or_else(|e| panic!("no address in the ready line ({e}): {value}"))
}

/// Removes the data directory of a running node. An attempt fails if the node creates a file meanwhile.
#[track_caller]
pub fn remove_in_use(directory: &Path) {
    super::wait_until(super::PATIENCE, "the directory is removed", || {
        fs::remove_dir_all(directory).is_ok()
    });
}
