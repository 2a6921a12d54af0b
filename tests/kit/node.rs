//! A single `ringpost serve` or `ringpost proxy` process.

use std::fs::{self, File};
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};
use std::str::FromStr;
use std::sync::{LazyLock, mpsc};
use std::thread;
use std::time::{Duration, Instant};

use ringpost_cluster::ring::Partitions;
use serde_json::Value;

use super::metrics::Metrics;
use super::view::View;
use super::wait::{TIMEOUT, scaled, wait_until};
use super::{http, process};

/// Returns the path of the `ringpost` binary that Cargo built for the running test or benchmark.
pub fn built_binary() -> &'static str {
    static PATH: LazyLock<String> = LazyLock::new(|| {
        std::env::var("CARGO_BIN_EXE_ringpost")
            .expect("CARGO_BIN_EXE_ringpost is set, as it is by `cargo test` and `cargo bench`")
    });
    &PATH
}

/// Returns the partitions of test nodes, unless a test passes `--partitions`.
///
/// Three unoptimized nodes need about 2 ms of CPU time to bootstrap each partition, so they get
/// 256. Optimized tests use the default count.
pub fn partitions() -> Partitions {
    let is_unoptimized = cfg!(debug_assertions) && std::env::var_os("RINGPOST_BIN").is_none();
    if is_unoptimized {
        Partitions(8)
    } else {
        Partitions::DEFAULT
    }
}

/// Returns the binary that nodes run: `RINGPOST_BIN` if set, otherwise [`built_binary`]. The
/// override lets a quickly built benchmark measure the release artifact.
pub fn binary() -> String {
    std::env::var("RINGPOST_BIN").unwrap_or_else(|_| built_binary().to_owned())
}

/// A Unix signal.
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

/// A node's addresses and command line, plus its process while it is running. Changes to the public
/// fields take effect at the next start.
#[derive(Debug)]
pub struct Node {
    pub id: String,
    pub listen: SocketAddr,
    pub peer: SocketAddr,
    pub admin: SocketAddr,
    /// The value of `--seeds`.
    pub seeds: String,
    pub args: Vec<String>,
    /// Settings passed as environment variables, which `args` can override. By default, they lift
    /// the rate limits, disable load shedding, and replace lost replicas immediately.
    pub env: Vec<(&'static str, String)>,
    /// A command prefix that wraps the node, such as `ip netns exec …`.
    pub runner: Vec<String>,
    /// Path of the binary to run.
    pub binary: String,
    /// Replaces the wall clock, and with it `binary`.
    pub clock: Option<LateClock>,
    pub log: PathBuf,
    child: Option<Child>,
}

impl Node {
    /// Creates a stopped node with the given client, peer and admin addresses that logs to a file
    /// in `directory`.
    pub fn new(id: &str, addresses: [SocketAddr; 3], directory: &Path) -> Self {
        let [listen, peer, admin] = addresses;
        Self {
            id: id.to_owned(),
            listen,
            peer,
            admin,
            seeds: String::new(),
            args: Vec::new(),
            env: vec![
                ("RINGPOST_MESSAGE_RATE", "1000000".to_owned()),
                ("RINGPOST_MESSAGE_BURST", "1000000".to_owned()),
                ("RINGPOST_OVERLOAD_DELAY", "0s".to_owned()),
                ("RINGPOST_REPAIR_AFTER", "0s".to_owned()),
            ],
            runner: Vec::new(),
            binary: binary(),
            clock: None,
            log: directory.join(format!("{id}.log")),
            child: None,
        }
    }

    /// Builds the command: `ringpost proxy` if `args` has `--upstream`, `--witness` or an app's
    /// command after `--`, otherwise `ringpost serve`.
    pub fn command(&self) -> Command {
        let is_for_proxy =
            |arg: &String| arg.starts_with("--upstream") || arg == "--witness" || arg == "--";
        let is_proxy = self.args.iter().any(is_for_proxy);
        let mode = if is_proxy { "proxy" } else { "serve" };
        let program = match &self.clock {
            Some(clock) => clock.program(),
            None => vec![self.binary.clone()],
        };
        let mut words = self.runner.iter().chain(&program);
        let mut command = Command::new(words.next().expect("the command line has a program"));
        command.args(words).args([mode, "--id", &self.id]);
        command.args(["--listen", &self.listen.to_string()]);
        command.args(["--peer-listen", &self.peer.to_string()]);
        command.args(["--admin-listen", &self.admin.to_string()]);
        command.args(["--seeds", &self.seeds]);
        if !is_proxy && !self.args.iter().any(|arg| arg.starts_with("--jwt")) {
            command.arg("--insecure-users");
        }
        command.args(&self.args);
        clean_environment(&mut command);
        if !is_proxy {
            // The variables yield to flags in `args`.
            command.env("RINGPOST_DATA_DIR", "none");
            command.env("RINGPOST_PARTITIONS", partitions().count().to_string());
        }
        command.envs(self.env.clone());
        // Nodes must ignore proxy variables. If they did not, this dead proxy would fail every test
        // that involves a backend or an identity provider.
        command.env("ALL_PROXY", "http://127.0.0.1:1");
        command.env_remove("NO_PROXY").env_remove("no_proxy");
        command
    }

    /// Starts the process and waits for its ready line. Returns when that line arrived.
    ///
    /// # Panics
    /// If no valid ready line arrives within [`TIMEOUT`].
    #[track_caller]
    pub fn start(&mut self) -> Instant {
        self.start_within(TIMEOUT)
    }

    /// Like [`Self::start`], with a custom deadline for nodes that load a large data directory.
    #[track_caller]
    pub fn start_within(&mut self, deadline: Duration) -> Instant {
        let ready = self.spawn();
        self.take_ready(&ready, deadline)
    }

    /// Spawns the process, and returns its timestamped stdout lines. The first is the ready line.
    pub(super) fn spawn(&mut self) -> mpsc::Receiver<(Instant, String)> {
        assert!(self.child.is_none(), "{} is already running", self.id);
        let log = File::options().create(true).append(true).open(&self.log);
        let log = log.expect("the log can be opened");
        let mut command = self.command();
        command.stdin(Stdio::null()).stdout(Stdio::piped());
        let mut child = command.stderr(log).spawn().expect("ringpost starts");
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
            // Only trust the URL for port 0. With a fixed port, it may point at a load balancer.
            self.listen = address(&ready["url"]);
        }
        // A node that advertises a name is still at the address that it was given.
        if !ready["peer"]
            .as_str()
            .is_some_and(|it| it.starts_with(char::is_alphabetic))
        {
            self.peer = address(&ready["peer"]);
        }
        self.admin = address(&ready["admin"]);
        when
    }

    pub fn pid(&self) -> u32 {
        self.child.as_ref().expect("the node is running").id()
    }

    pub fn is_started(&self) -> bool {
        self.child.is_some()
    }

    /// Sends a signal. For [`Signal::Kill`] and [`Signal::Stop`], also waits until it has taken
    /// effect.
    pub fn signal(&mut self, signal: Signal) {
        let command = format!("kill -{} {}", signal.name(), self.pid());
        let status = Command::new("sh").args(["-c", &command]).status();
        assert!(status.expect("the shell starts").success(), "{command}");
        if signal == Signal::Kill {
            let mut child = self.child.take().expect("the node is running");
            child.wait().expect("the process can be waited for");
        }
        if signal == Signal::Stop {
            let pid = self.pid();
            wait_until(TIMEOUT, "all threads of the node have stopped", || {
                process::has_stopped(pid)
            });
        }
    }

    /// Waits for the process to exit on its own.
    #[track_caller]
    pub fn wait_exit(&mut self, deadline: Duration) -> ExitStatus {
        let child = self.child.as_mut().expect("the node is running");
        let mut status = None;
        wait_until(deadline, &format!("{} has exited", self.id), || {
            status = child.try_wait().expect("the process can be waited for");
            status.is_some()
        });
        self.child = None;
        status.expect("the process has exited")
    }

    /// Returns the WebSocket URL for a user, whose ID must be URL-encoded.
    pub fn url(&self, encoded_user: &str) -> String {
        format!("ws://{}/ws?user={encoded_user}", self.listen)
    }

    /// Sends a `GET` request to the client port.
    #[track_caller]
    pub fn get(&self, target: &str) -> http::Response {
        let response = http::get(self.listen, target);
        response.unwrap_or_else(|e| panic!("{} {target}: {e}", self.id))
    }

    /// Sends a `GET` request to the admin port.
    #[track_caller]
    pub fn get_admin(&self, target: &str) -> http::Response {
        let response = http::get(self.admin, target);
        response.unwrap_or_else(|e| panic!("{} {target}: {e}", self.id))
    }

    /// Sends a request to the admin port, asserts a 200, and returns the JSON body.
    #[track_caller]
    pub fn call_admin(&self, method: &str, target: &str, body: &str) -> Value {
        let response = http::call(self.admin, (method, target), &[], body.as_bytes());
        let response = response.expect("the node responds");
        assert_eq!(response.status, 200, "{}", response.text());
        response.json()
    }

    /// Queries `/readyz`. The error explains why the node is not ready.
    pub fn check_ready(&self) -> Result<(), String> {
        match http::get(self.admin, "/readyz") {
            Ok(response) if response.status == 200 => Ok(()),
            Ok(response) => Err(format!("{} is not ready: {}", self.id, response.text())),
            Err(error) => Err(format!("{} does not respond: {error}", self.id)),
        }
    }

    pub fn is_ready(&self) -> bool {
        self.check_ready().is_ok()
    }

    /// Waits until the node is ready for clients. After a bootstrap that may have lost map changes,
    /// this includes 15 s for old leases to expire.
    #[track_caller]
    pub fn wait_ready(&self) {
        let what = format!("{} is ready", self.id);
        wait_until(scaled(3 * TIMEOUT), &what, || {
            self.get_admin("/readyz").status == 200
        });
    }

    /// Waits until the node reports that it is not ready because it lacks a quorum.
    #[track_caller]
    pub fn wait_cut_off(&self) {
        let what = format!("{} has no quorum", self.id);
        wait_until(scaled(3 * TIMEOUT), &what, || {
            let ready = self.get_admin("/readyz");
            ready.status == 503 && ready.text().contains("no quorum")
        });
    }

    /// Returns the ID of a user's owner, according to this node. The user ID must be URL-encoded.
    #[track_caller]
    pub fn locate(&self, encoded_user: &str) -> String {
        let response = self.get(&format!("/locate?user={encoded_user}"));
        assert_eq!(response.status, 200, "{response:?}");
        let located = response.json();
        located["node"].as_str().expect("a node ID").to_owned()
    }

    /// Returns the node's view of the cluster, or `None` if it does not respond.
    pub fn view(&self) -> Option<View> {
        let response = http::get(self.admin, "/v1/cluster").ok()?;
        (response.status == 200).then(|| View(response.json()))
    }

    /// Returns the value of an integer metric, given its full name including labels.
    #[track_caller]
    pub fn metric(&self, name: &str) -> u64 {
        self.sample(name)
    }

    /// Like [`Self::metric`], for fractional values.
    #[track_caller]
    pub fn metric_f64(&self, name: &str) -> f64 {
        self.sample(name)
    }

    /// Sends one message from `ann` per number, with the number as both ID and body, and asserts
    /// that all are accepted.
    #[track_caller]
    pub fn post_numbered(&self, to: &Value, numbers: std::ops::Range<u64>) {
        let message =
            |n: u64| serde_json::json!({"from": "ann", "to": to, "id": n.to_string(), "body": n});
        for batch in numbers.map(message).collect::<Vec<_>>().chunks(500) {
            let receipts =
                self.call_admin("POST", "/v1/send", &serde_json::json!(batch).to_string());
            assert!(!receipts.to_string().contains("failed"), "{receipts}");
        }
    }

    #[track_caller]
    fn sample<T: FromStr>(&self, name: &str) -> T {
        let metrics = self.metrics();
        let Some(value) = metrics.get(name) else {
            panic!("{}: no valid {name} in {}", self.id, metrics.0);
        };
        value
    }

    /// Scrapes the node's metrics.
    #[track_caller]
    pub fn metrics(&self) -> Metrics {
        Metrics(self.get_admin("/metrics").text())
    }

    pub fn log_text(&self) -> String {
        fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// Waits until the log contains `text`, and returns the whole log. A log line can lag behind
    /// the event that it describes.
    #[track_caller]
    pub fn wait_for_log(&self, text: &str) -> String {
        let what = format!("{} logs {text:?}", self.id);
        wait_until(TIMEOUT, &what, || self.log_text().contains(text));
        self.log_text()
    }

    /// Returns the resident set size in KiB. Linux only.
    pub fn resident_kib(&self) -> usize {
        let status = fs::read_to_string(format!("/proc/{}/status", self.pid()));
        let status = status.expect("the process is running");
        let line = status.lines().find_map(|l| l.strip_prefix("VmRSS:"));
        let number = line.and_then(|l| l.split_whitespace().next());
        number.and_then(|n| n.parse().ok()).expect("a number")
    }

    /// Returns the CPU time used so far, with 10 ms resolution. Linux only.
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
            eprintln!("--- tail of {}'s log\n{}", self.id, last.join("\n"));
        }
    }
}

/// Runs `ringpost` to completion. Returns its stdout and whether it succeeded.
pub fn run(args: &[&str]) -> (String, bool) {
    let mut command = Command::new(built_binary());
    clean_environment(command.args(args));
    let output = command.output().expect("ringpost starts");
    let stdout = String::from_utf8_lossy(&output.stdout).into_owned();
    eprint!("{}", String::from_utf8_lossy(&output.stderr));
    (stdout, output.status.success())
}

/// A wall clock that libfaketime sets back.
#[derive(Debug, Clone)]
pub struct LateClock {
    library: String,
    behind: Duration,
}

impl LateClock {
    /// Skips the test if faketime is not installed.
    pub fn new(behind: Duration) -> Option<Self> {
        let args = ["-f", "+0d", "printenv", "LD_PRELOAD"];
        let Ok(output) = Command::new("faketime").args(args).output() else {
            super::skipped("faketime is not installed");
            return None;
        };
        let library = String::from_utf8_lossy(&output.stdout).trim().to_owned();
        Some(Self { library, behind })
    }

    /// Returns the command that runs Ringpost with this clock. It uses [`built_binary`], because a
    /// release binary is static and cannot preload a library.
    fn program(&self) -> Vec<String> {
        // Preload the library directly. The `faketime` wrapper would start a child process.
        vec![
            "env".to_owned(),
            format!("LD_PRELOAD={}", self.library),
            format!("FAKETIME=-{}", self.behind.as_secs()),
            "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
            built_binary().to_owned(),
        ]
    }
}

/// Keeps the test's own `RINGPOST_*` variables from configuring the child.
fn clean_environment(command: &mut Command) {
    for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RINGPOST_")) {
        command.env_remove(name);
    }
    let log = std::env::var("RINGPOST_TEST_LOG").unwrap_or_else(|_| "info".to_owned());
    command.env("RUST_LOG", log);
}

/// Parses an address from the ready line, with or without a scheme.
fn address(value: &Value) -> SocketAddr {
    let text = value.as_str().unwrap_or_default();
    let authority = text.rsplit("//").next().unwrap_or_default();
    let address = authority.trim_end_matches('/').parse();
    address.unwrap_or_else(|e| panic!("no address in the ready line ({e}): {value}"))
}

/// Deletes the data directory of a running node, retrying if the node creates a file concurrently.
#[track_caller]
pub fn remove_live_data_dir(directory: &Path) {
    super::wait_until(super::TIMEOUT, "the directory is removed", || {
        fs::remove_dir_all(directory).is_ok()
    });
}
