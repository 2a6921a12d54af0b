//! Tests for `ringpost serve`: the ready line, signals, exit codes and systemd notifications.

use std::net::{TcpListener, TcpStream};
use std::process::{Command, Stdio};

use ringpost_testkit::process::{KillOnDrop, first_line};
use ringpost_testkit::{Cluster, TIMEOUT, wait_until};

use super::{output, ringpost};

/// A running `ringpost serve` process. Killed on drop.
pub struct Serving {
    process: KillOnDrop,
    pub ready: serde_json::Value,
}

impl Serving {
    pub fn start(extra_flags: &str) -> Self {
        Self::run(&mut Self::command(extra_flags))
    }

    fn command(extra_flags: &str) -> Command {
        let line = format!(
            "serve --id n1 --data-dir none --insecure-users --listen 127.0.0.1:0 \
             --peer-listen 127.0.0.1:0 --admin-listen 127.0.0.1:0 {extra_flags}"
        );
        ringpost(&line)
    }

    fn run(command: &mut Command) -> Self {
        let child = command.stdout(Stdio::piped()).stderr(Stdio::null()).spawn();
        let mut process = KillOnDrop(child.unwrap());
        let ready = first_line(process.0.stdout.take().unwrap());
        Self {
            process,
            ready: serde_json::from_str(&ready).unwrap(),
        }
    }

    fn exit_code(&mut self) -> Option<i32> {
        let mut status = None;
        wait_until(2 * TIMEOUT, "the node has exited", || {
            status = self.process.0.try_wait().unwrap();
            status.is_some()
        });
        status?.code()
    }

    fn signal(&self, name: &str) {
        let id = self.process.0.id().to_string();
        assert!(
            Command::new("kill")
                .args([name, &id])
                .status()
                .unwrap()
                .success()
        );
    }
}

#[cfg(unix)]
#[test]
fn a_node_prints_its_addresses_and_drains_on_a_signal() {
    for signal in ["-TERM", "-INT"] {
        // `start` closes the node's stdout after reading the ready line.
        let mut node = Serving::start("--drain-timeout 1s");
        let field = |key: &str| node.ready[key].as_str().unwrap_or_default().to_owned();
        assert_eq!(node.ready["ready"], true);
        assert_eq!(field("id"), "n1");
        let admin = field("admin");
        for address in [
            field("url").strip_prefix("ws://").unwrap(),
            &field("peer"),
            &admin,
        ] {
            TcpStream::connect(address).unwrap();
        }
        node.signal(signal);
        assert_eq!(node.exit_code(), Some(0));
    }
}

#[cfg(unix)]
#[test]
fn a_node_survives_closed_stdout_and_stderr() {
    // The cluster is only used to reserve a port.
    let cluster = Cluster::reserve(1);
    let port = cluster.nodes[0].listen;
    let mut command = ringpost(&format!(
        "serve --id n1 --data-dir none --insecure-users --listen {port} --peer-listen 127.0.0.1:0 \
         --admin-listen 127.0.0.1:0 --drain-timeout 1s"
    ));
    let mut child = command
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    drop((child.stdout.take(), child.stderr.take()));
    let mut node = Serving {
        process: KillOnDrop(child),
        ready: serde_json::Value::Null,
    };
    wait_until(2 * TIMEOUT, "the node is listening", || {
        assert!(
            node.process.0.try_wait().unwrap().is_none(),
            "the node exited"
        );
        TcpStream::connect(port).is_ok()
    });
    node.signal("-TERM");
    assert_eq!(node.exit_code(), Some(0));
}

#[cfg(unix)]
#[test]
fn a_port_in_use_is_reported_with_exit_code_1() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let taken = listener.local_addr().unwrap();
    let line = format!(
        "serve --id n1 --data-dir none --insecure-users --peer-listen 127.0.0.1:0 \
         --admin-listen 127.0.0.1:0 --listen {taken}"
    );
    let (code, out, error) = output(&mut ringpost(&line));
    assert_eq!((code, out.as_str()), (1, ""), "{error}");
    assert!(error.contains(&taken.to_string()), "{error}");
    drop(listener);
}

/// Receives the next notification from a node, as systemd would for `Type=notify`.
#[cfg(target_os = "linux")]
fn next_notification(socket: &std::os::unix::net::UnixDatagram) -> String {
    let mut buffer = [0; 4096];
    let length = socket.recv(&mut buffer).unwrap();
    String::from_utf8(buffer[..length].to_vec()).unwrap()
}

#[cfg(target_os = "linux")]
#[test]
fn notifies_systemd_when_waiting_ready_and_draining() {
    use std::os::unix::net::UnixDatagram;

    // A path in the build directory may exceed the length limit for Unix sockets.
    let name = format!("ringpost-notify-{}", std::process::id());
    let path = std::env::temp_dir().join(name);
    let socket = UnixDatagram::bind(&path).unwrap();
    socket.set_read_timeout(Some(2 * TIMEOUT)).unwrap();
    // This seed accepts connections but never responds. A real node replaces it below.
    let seed = TcpListener::bind("127.0.0.1:0").unwrap();
    let address = seed.local_addr().unwrap();
    let extra_flags = format!("--drain-timeout 1s --seeds {address}");
    let mut node = Serving::run(Serving::command(&extra_flags).env("NOTIFY_SOCKET", &path));

    assert_eq!(
        next_notification(&socket),
        "STATUS=no other node has responded yet\n"
    );
    drop(seed);
    ringpost_testkit::wait::wait_closed(address);
    let _seed = Serving::run(&mut ringpost(&format!(
        "serve --id n2 --data-dir none --insecure-users --listen 127.0.0.1:0 \
         --peer-listen {address} --admin-listen 127.0.0.1:0"
    )));
    let mut last = next_notification(&socket);
    while last.starts_with("STATUS=") {
        last = next_notification(&socket);
    }
    assert_eq!(last, "READY=1\nSTATUS=ready\n");
    node.signal("-TERM");
    assert_eq!(next_notification(&socket), "STOPPING=1\nSTATUS=draining\n");
    std::fs::remove_file(&path).unwrap();
    assert_eq!(node.exit_code(), Some(0));
}
