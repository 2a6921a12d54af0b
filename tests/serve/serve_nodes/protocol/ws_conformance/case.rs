//! Declarative test cases, and a runner that plays them against a dedicated echo server.

use std::io::{self, BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::thread;

use super::raw_ws::{CLOSE, ClientFrame, PING, RawWs, ServerFrame, TIMEOUT};

const PATH: &str = "/ws?user=conformance";
pub const MESSAGE_BYTES_MAX: usize = 4 << 20;

pub const NORMAL: u16 = 1000;
pub const PROTOCOL: u16 = 1002;
pub const INVALID_UTF8: u16 = 1007;
pub const TOO_BIG: u16 = 1009;

/// One connection: the steps to run, and how it must end.
pub struct Case {
    name: String,
    steps: Vec<Step>,
    end: End,
}

pub enum Step {
    /// Sends bytes in one write.
    Send(Vec<u8>),
    /// Sends bytes in writes of this size.
    Chop(Vec<u8>, usize),
    /// Expects a frame with this opcode and payload, skipping heartbeat pings.
    Receive(u8, Vec<u8>),
}

/// How the connection ends after the last step.
pub enum End {
    /// The client sends Close 1000, and the server echoes it and disconnects.
    Clean,
    /// The server sends a Close with one of these codes (`None` for no code) and disconnects.
    Closed(Vec<Option<u16>>),
}

pub fn case(name: impl Into<String>, steps: Vec<Step>, end: End) -> Case {
    let name = name.into();
    Case { name, steps, end }
}

pub fn closed(code: u16) -> End {
    End::Closed(vec![Some(code)])
}

pub fn send(frames: &[ClientFrame]) -> Step {
    Step::Send(wire(frames))
}

pub fn chop(frames: &[ClientFrame], size: usize) -> Step {
    Step::Chop(wire(frames), size)
}

pub fn receive(opcode: u8, payload: impl AsRef<[u8]>) -> Step {
    Step::Receive(opcode, payload.as_ref().to_vec())
}

fn wire(frames: &[ClientFrame]) -> Vec<u8> {
    frames.iter().flat_map(ClientFrame::encode).collect()
}

/// Splits a message into frames of at most `size` bytes. An empty message becomes one empty frame.
pub fn fragments(opcode: u8, payload: &[u8], size: usize) -> Vec<ClientFrame> {
    let mut pieces: Vec<&[u8]> = payload.chunks(size).collect();
    if pieces.is_empty() {
        pieces.push(&[]);
    }
    let last = pieces.len() - 1;
    let frame = |(index, piece): (usize, &&[u8])| {
        let frame = ClientFrame::new(if index == 0 { opcode } else { 0 }, piece);
        if index == last { frame } else { frame.more() }
    };
    pieces.iter().enumerate().map(frame).collect()
}

/// An echo server process, killed on drop.
struct EchoServer {
    process: Child,
    address: String,
}

impl EchoServer {
    fn start() -> Self {
        let program = Path::new(env!("CARGO_BIN_EXE_ringpost"))
            .with_file_name("examples")
            .join(format!("echo{}", std::env::consts::EXE_SUFFIX));
        let mut process = Command::new(&program)
            .args(["--listen", "127.0.0.1:0", "--max-message-bytes"])
            .arg(MESSAGE_BYTES_MAX.to_string())
            .stdin(Stdio::null())
            .stdout(Stdio::piped())
            .spawn()
            .unwrap_or_else(|error| {
                let program = program.display();
                panic!("{program}: {error}; `cargo build --example echo` builds it")
            });
        let output = process.stdout.take().expect("standard output is a pipe");
        let (lines, ready) = mpsc::channel();
        thread::spawn(move || {
            // Read to the end, so that the server never writes into a broken pipe.
            for line in BufReader::new(output).lines().map_while(Result::ok) {
                let _ = lines.send(line);
            }
        });
        // From here on, a panic kills the process.
        let mut server = Self {
            process,
            address: String::new(),
        };
        let line = ready.recv_timeout(TIMEOUT).expect("a ready line in time");
        let ready: serde_json::Value = serde_json::from_str(&line).expect("the ready line is JSON");
        let url = ready["url"].as_str().expect("a url in the ready line");
        url.strip_prefix("ws://")
            .expect("a ws:// url")
            .trim_end_matches('/')
            .clone_into(&mut server.address);
        server
    }
}

impl Drop for EchoServer {
    fn drop(&mut self) {
        let _ = self.process.kill();
        let _ = self.process.wait();
    }
}

/// Runs all cases against one server, and then panics with the names of all failed cases.
pub fn run(cases: &[Case]) {
    let server = EchoServer::start();
    let failures: Vec<String> = cases
        .iter()
        .filter_map(|case| {
            let error = run_case(&server.address, case).err()?;
            Some(format!("  {}: {error}", case.name))
        })
        .collect();
    assert!(
        failures.is_empty(),
        "{} of {} cases failed:\n{}",
        failures.len(),
        cases.len(),
        failures.join("\n")
    );
}

fn run_case(address: &str, case: &Case) -> Result<(), String> {
    let mut client = RawWs::connect(address, PATH).map_err(|error| format!("connect: {error}"))?;
    for (index, step) in case.steps.iter().enumerate() {
        run_step(&mut client, step, &case.end)
            .map_err(|error| format!("step {}: {error}", index + 1))?;
    }
    match &case.end {
        End::Clean => {
            let close = ClientFrame::close(NORMAL, "");
            client
                .send(&close)
                .map_err(|error| format!("close: {error}"))?;
            let code = read_close(&mut client)?;
            if code != Some(NORMAL) {
                return Err(format!("closed with {code:?} instead of 1000"));
            }
        }
        End::Closed(codes) => {
            let code = read_close(&mut client)?;
            if !codes.contains(&code) {
                return Err(format!("closed with {code:?} instead of {codes:?}"));
            }
            // Reply to the Close, as a client must. The server may have closed the socket already.
            let _ = client.send(&ClientFrame::close(NORMAL, ""));
            let _ = client.finish();
        }
    }
    client.read_end().map_err(|error| format!("end: {error}"))
}

fn run_step(client: &mut RawWs, step: &Step, end: &End) -> Result<(), String> {
    let sent = match step {
        Step::Send(bytes) => client.send_raw(bytes),
        Step::Chop(bytes, size) => client.send_chopped(bytes, *size),
        Step::Receive(opcode, payload) => {
            let frame = read(client)?;
            let good = frame.fin && frame.rsv == 0 && !frame.masked;
            if good && frame.opcode == *opcode && frame.payload == *payload {
                return Ok(());
            }
            let length = payload.len();
            return Err(format!(
                "expected opcode {opcode:#x} with {length} bytes, got a {frame:?}"
            ));
        }
    };
    match sent {
        // The server may close the connection before it has received the whole violation.
        Err(error) if matches!(end, End::Clean) => Err(format!("send: {error}")),
        _ => Ok(()),
    }
}

/// Returns the next frame, skipping heartbeat pings.
fn read(client: &mut RawWs) -> Result<ServerFrame, String> {
    loop {
        match client.read_frame() {
            Ok(Some(frame)) if frame.opcode == PING => {}
            Ok(Some(frame)) => return Ok(frame),
            Ok(None) => return Err("the connection ended without a close".to_owned()),
            Err(error) => return Err(describe(&error)),
        }
    }
}

fn read_close(client: &mut RawWs) -> Result<Option<u16>, String> {
    let frame = read(client)?;
    if frame.opcode == CLOSE {
        Ok(frame.close_code())
    } else {
        Err(format!("expected a close, got a {frame:?}"))
    }
}

fn describe(error: &io::Error) -> String {
    match error.kind() {
        io::ErrorKind::TimedOut => "timed out waiting for a frame".to_owned(),
        _ => error.to_string(),
    }
}
