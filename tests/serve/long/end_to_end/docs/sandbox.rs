//! The environment that documented commands run in: a scratch directory, nodes on free ports, and
//! interpreters.

use std::fs::{self, File};
use std::os::unix::fs::symlink;
use std::os::unix::process::CommandExt as _;
use std::path::{Path, PathBuf};
use std::process::{Child, Command, ExitStatus, Stdio};

use ringpost_testkit::Cluster;
use ringpost_testkit::node::built_binary;
use ringpost_testkit::skipped;

/// A scratch directory and the processes running in it, which are killed on drop.
pub struct Sandbox {
    pub cluster: Cluster,
    directory: PathBuf,
    groups: Vec<u32>,
    outputs: usize,
}

/// A spawned command.
pub struct Running {
    child: Child,
    output: PathBuf,
}

impl Running {
    /// Returns the combined stdout and stderr so far, including that of child processes.
    pub fn output(&self) -> String {
        fs::read_to_string(&self.output).unwrap_or_default()
    }

    /// Returns the exit status, or `None` if the command is still running.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("the status is available")
    }
}

impl Sandbox {
    pub fn new(cluster: Cluster) -> Self {
        let directory = cluster.directory.join("sandbox");
        fs::create_dir_all(directory.join("bin")).expect("a new directory");
        let link = |target: &Path, name: &str| {
            symlink(target, directory.join(name)).expect("a new link");
        };
        link(Path::new(built_binary()), "bin/ringpost");
        if let Some(python) = python() {
            // Use a wrapper script, because Python would not find its virtual environment through a
            // symlink.
            let script = format!("#!/bin/sh\nexec '{}' \"$@\"\n", python.display());
            for name in ["bin/python", "bin/python3"] {
                write_script(&directory.join(name), &script);
            }
        }
        if let Some(modules) = node_modules() {
            link(&modules, "node_modules");
        }
        Self {
            cluster,
            directory,
            groups: Vec::new(),
            outputs: 0,
        }
    }

    /// Replaces the documented addresses in `text` with the cluster's real ones.
    pub fn localized(&self, text: &str) -> String {
        let mut text = text.to_owned();
        for (index, node) in (1..).zip(&self.cluster.nodes) {
            for (kind, address) in [(0, node.listen), (1, node.peer), (2, node.admin)] {
                let port = 7000 + 100 * kind + index;
                let documented = format!("127.0.0.1:{port}");
                text = text.replace(&documented, &address.to_string());
                let [documented, real] =
                    [port, address.port()].map(|port| format!("http.server {port}"));
                text = text.replace(&documented, &real);
            }
        }
        text
    }

    /// Writes a file into the sandbox, with addresses substituted.
    pub fn write(&self, name: &str, text: &str) {
        fs::write(self.directory.join(name), self.localized(text)).expect("a writable file");
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.directory.join(name)
    }

    /// Starts a shell command in the sandbox, with addresses substituted.
    pub fn start(&mut self, command: &str) -> Running {
        self.outputs += 1;
        let output = self.directory.join(format!("output-{}", self.outputs));
        let file = File::create(&output).expect("a new file");
        let mut bash = Command::new("bash");
        bash.args([
            "-c",
            &format!("set -euo pipefail\n{}", self.localized(command)),
        ]);
        bash.current_dir(&self.directory).process_group(0);
        bash.stdin(Stdio::null());
        bash.stdout(file.try_clone().expect("a second handle"))
            .stderr(file);
        self.set_environment(&mut bash);
        let child = bash.spawn().expect("bash starts");
        self.groups.push(child.id());
        Running { child, output }
    }

    fn set_environment(&self, command: &mut Command) {
        for (name, _) in std::env::vars().filter(|(name, _)| name.starts_with("RINGPOST_")) {
            command.env_remove(name);
        }
        let before = std::env::var("PATH").unwrap_or_default();
        command.env(
            "PATH",
            format!("{}:{before}", self.directory.join("bin").display()),
        );
        // Centrifugo's client probes `localStorage`, which would add a warning to its output.
        command.env("NODE_OPTIONS", "--no-experimental-webstorage");
        // Default to the first node's addresses. Flags still override them.
        if let Some(first) = self.cluster.nodes.first() {
            command.env("RINGPOST_LISTEN", first.listen.to_string());
            command.env("RINGPOST_PEER_LISTEN", first.peer.to_string());
            command.env("RINGPOST_ADMIN_LISTEN", first.admin.to_string());
        }
        command.env("RUST_LOG", "info").env("PYTHONUNBUFFERED", "1");
        // Debian's Go library packages predate modules.
        command
            .env("GO111MODULE", "off")
            .env("GOPATH", "/usr/share/gocode");
        command.env(
            "GOCACHE",
            Path::new(env!("CARGO_TARGET_TMPDIR")).join("go-cache"),
        );
    }

    /// Returns the process ID of the node `id`, if a command in this sandbox started it.
    pub fn pid_of(&self, id: &str) -> Option<u32> {
        let is_match = |pid: &u32| {
            let stat = fs::read_to_string(format!("/proc/{pid}/stat")).unwrap_or_default();
            // The fields after the command name are the state, the parent PID and the process
            // group.
            let rest = stat.rsplit_once(')').map_or("", |(_, rest)| rest);
            let group = rest
                .split_whitespace()
                .nth(2)
                .and_then(|group| group.parse().ok());
            let line = fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            group.is_some_and(|group| self.groups.contains(&group))
                && line.contains("ringpost\0serve\0")
                && line.contains(&format!("\0--id\0{id}\0"))
        };
        let processes = fs::read_dir("/proc").ok()?.filter_map(Result::ok);
        let pids = processes.filter_map(|entry| entry.file_name().to_str()?.parse().ok());
        pids.into_iter().find(is_match)
    }

    /// Returns whether the tools that `command` needs are installed, and reports a skip if not.
    pub fn can_run(command: &str) -> bool {
        let has_word = |name: &str| command.split_whitespace().any(|word| word == name);
        let missing = if has_word("python") || has_word("python3") {
            python().is_none().then_some(
                "no Python with websockets, aiohttp, cent, centrifuge and ringpost (RINGPOST_PYTHON)",
            )
        } else if has_word("node") {
            node_modules()
                .is_none()
                .then_some("no node with the packages ws and centrifuge (from clients/js)")
        } else if has_word("go") {
            (!has_go()).then_some("no go with gorilla/websocket")
        } else if has_word("java") {
            (!succeeds("javac", &["-version"])).then_some("no JDK")
        } else {
            None
        };
        if let Some(missing) = missing {
            skipped(missing);
        }
        missing.is_none()
    }

    /// Kills a command and its child processes.
    pub fn end(&mut self, mut running: Running) {
        let group = running.child.id();
        kill_group(group);
        self.groups.retain(|other| *other != group);
        let _ = running.child.wait();
    }
}

impl Drop for Sandbox {
    fn drop(&mut self) {
        for group in &self.groups {
            kill_group(*group);
        }
    }
}

/// Kills a process group created by this process.
fn kill_group(group: u32) {
    // The group may have exited already.
    let command = format!("kill -KILL -- -{group} 2>/dev/null");
    let _ = Command::new("bash").args(["-c", &command]).status();
}

fn write_script(path: &Path, text: &str) {
    use std::os::unix::fs::PermissionsExt as _;
    fs::write(path, text).expect("a writable file");
    fs::set_permissions(path, fs::Permissions::from_mode(0o755)).expect("the mode can be set");
}

fn succeeds(program: &str, arguments: &[&str]) -> bool {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .stdout(Stdio::null())
        .stderr(Stdio::null());
    command.status().is_ok_and(|status| status.success())
}

/// Returns a Python interpreter that has the libraries used in the docs.
fn python() -> Option<PathBuf> {
    let python = std::env::var("RINGPOST_PYTHON").unwrap_or_else(|_| "python3".to_owned());
    let imports = "import websockets, aiohttp, cent, centrifuge, ringpost";
    succeeds(&python, &["-c", imports]).then(|| PathBuf::from(python))
}

/// Returns the `node_modules` directory that contains `ws` and `centrifuge`, if Node is installed.
pub fn node_modules() -> Option<PathBuf> {
    let modules = super::markdown::root().join("clients/js/node_modules");
    (modules.join("centrifuge").is_dir() && succeeds("node", &["--version"])).then_some(modules)
}

fn has_go() -> bool {
    succeeds("go", &["version"])
        && Path::new("/usr/share/gocode/src/github.com/gorilla/websocket").is_dir()
}
