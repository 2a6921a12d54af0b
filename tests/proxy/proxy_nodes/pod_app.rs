//! The app of a [pod](crate::pods), which is this program, run again as a node's command.
//!
//! It loads a key's room on the first request, keeps it in memory, and saves only on SIGTERM. It
//! locks each room until it exits, so that an instance which gets the key too early logs `overlap`.
//!
//! | Request | Response |
//! | --- | --- |
//! | A WebSocket | Adds each message to the room, and then echoes it |
//! | `/updates` | The room's updates, one per line |
//! | `/handoff` | See [`HANDOFF`] |
//! | `/env/NAME` | An environment variable |
//! | `/slow`, `/slow/stream` | Adds `slow` to the room after 1 s, the latter after starting a response |
//! | `/hang` | The app's name, and then no more responses to anything |
//! | Anything else | The app's name |

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, Write as _};
use std::net::{Ipv4Addr, TcpListener, TcpStream};
use std::os::unix::process::parent_id;
use std::path::{Path, PathBuf};
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, SystemTime};
use std::{env, process, thread};

use ringpost_testkit::raw_ws::{CLOSE, ClientFrame};
use ringpost_testkit::{TIMEOUT, background_runtime, env_or, wait_until};
use tokio::signal::unix::{SignalKind, signal};

use crate::rooms::Updates;
use crate::wire::{CHUNKED, Message, SWITCH, Wire, close_code};

/// The arguments that make this program the app.
pub const ARGUMENTS: [&str; 4] = ["--exact", "pod_app::main", "--ignored", "--nocapture"];

/// The variable with the directory that all instances share.
pub const DIRECTORY: &str = "APP_DIRECTORY";
pub const NAME: &str = "APP_NAME";
/// How long a save takes.
pub const SAVE_MS: &str = "APP_SAVE_MS";
/// The exit status after a save.
pub const STATUS: &str = "APP_STATUS";
/// Set to `false`, it leaves SIGTERM to kill the app.
pub const HANDLES_SIGNALS: &str = "APP_HANDLES_SIGNALS";
/// Set to `false`, the app answers a probe only if it has no `Host`, like a bare `ws` server.
pub const ANSWERS_ROOT: &str = "APP_ANSWERS_ROOT";
/// How the app answers `/handoff`. By default, it gives and takes a room's updates as its state. It
/// can also be `careless` about the secret, `refuse DELETE` or `refuse PUT`.
pub const HANDOFF: &str = "APP_HANDOFF";

/// The file with a line for each event: the app's name, its process ID, its parent's, the Unix time
/// in microseconds, and what happened.
pub const EVENTS: &str = "events";
/// The file that the test keeps locked. Apps exit when it no longer does, however the test ends.
pub const LIFELINE: &str = "lifeline";
/// No app starts to listen while this file exists.
pub const GATE: &str = "gate";

const STATE_TYPE: &str = "text/x-updates";
const NO_PANIC: &str = "no thread has panicked";

struct Room {
    updates: Updates,
    _lock: File,
}

struct Instance {
    name: String,
    directory: PathBuf,
    rooms: Mutex<BTreeMap<String, Room>>,
    is_hung: AtomicBool,
}

#[test]
#[ignore = "the app that other tests run as a node's command"]
fn main() -> io::Result<()> {
    let Some(directory) = env::var_os(DIRECTORY).map(PathBuf::from) else {
        return Ok(());
    };
    let lifeline = File::open(directory.join(LIFELINE))?;
    thread::spawn(move || {
        let _ = lifeline.lock_shared();
        process::exit(1)
    });
    let app: &Instance = Box::leak(Box::new(Instance {
        name: env_or(NAME, String::new()),
        directory,
        rooms: Mutex::default(),
        is_hung: AtomicBool::new(false),
    }));
    let runtime = background_runtime();
    if env_or(HANDLES_SIGNALS, true) {
        let _guard = runtime.enter();
        for (kind, event) in [
            (SignalKind::terminate(), "sigterm"),
            (SignalKind::interrupt(), "sigint"),
        ] {
            let mut signals = signal(kind)?;
            runtime.spawn(async move {
                while signals.recv().await.is_some() {
                    app.log(event);
                    thread::spawn(|| app.save_and_exit());
                }
            });
        }
    }
    app.log("start");
    wait_until(10 * TIMEOUT, "the gate is open", || {
        !app.directory.join(GATE).exists()
    });
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, env_or("PORT", 0)))?;
    for stream in listener.incoming().flatten() {
        thread::spawn(|| app.serve(stream));
    }
    Ok(())
}

/// Returns what has been saved of a room.
pub fn saved(directory: &Path, key: &str) -> Updates {
    let text = fs::read_to_string(directory.join(format!("{key}.room")));
    text.unwrap_or_default().lines().map(Into::into).collect()
}

fn to_lines(updates: &Updates) -> String {
    updates.iter().cloned().collect::<Vec<_>>().join("\n")
}

impl Instance {
    fn log(&self, event: &str) {
        let now = SystemTime::UNIX_EPOCH.elapsed().expect("it is after 1970");
        let (name, pid, parent) = (&self.name, process::id(), parent_id());
        let line = format!("{name} {pid} {parent} {} {event}\n", now.as_micros());
        let file = File::options()
            .append(true)
            .open(self.directory.join(EVENTS));
        // One write keeps the lines of all instances whole, and in order.
        let written = file.and_then(|mut file| file.write_all(line.as_bytes()));
        written.expect("the log is writable");
    }

    fn save_and_exit(&self) {
        thread::sleep(Duration::from_millis(env_or(SAVE_MS, 0)));
        let rooms = self.rooms.lock().expect(NO_PANIC);
        for (key, room) in &*rooms {
            let path = self.directory.join(format!("{key}.room"));
            fs::write(path, to_lines(&room.updates)).expect("the directory is writable");
        }
        self.log("saved");
        process::exit(env_or(STATUS, 0));
    }

    fn with_room<R>(&self, key: &str, f: impl FnOnce(&mut Updates) -> R) -> R {
        let load = || {
            let lock = File::create(self.directory.join(format!("{key}.lock")));
            let lock = lock.expect("the directory is writable");
            if lock.try_lock().is_err() {
                self.log(&format!("overlap {key}"));
            }
            Room {
                updates: saved(&self.directory, key),
                _lock: lock,
            }
        };
        let mut rooms = self.rooms.lock().expect(NO_PANIC);
        f(&mut rooms.entry(key.to_owned()).or_insert_with(load).updates)
    }

    fn serve(&self, stream: TcpStream) -> io::Result<()> {
        let mut wire = Wire::new(stream);
        wire.0.get_ref().set_read_timeout(None)?;
        loop {
            let mut request = wire.head()?;
            wire.body(&mut request)?;
            let has_host = !request.header("host").is_empty();
            if request.is_probe() {
                self.log(if has_host { "probe" } else { "hostless probe" });
            }
            let is_ignored = request.is_probe() && has_host && !env_or(ANSWERS_ROOT, true);
            if is_ignored || self.is_hung.load(Relaxed) {
                continue;
            }
            let key = request.header("ringpost-key");
            if request.target().starts_with("/handoff") {
                let (status, body) = self.hand_off(&request, &key);
                let head = format!("HTTP/1.1 {status} OK\r\nContent-Type: {STATE_TYPE}\r\n");
                // The end of the connection ends the body, so the node does not know its length.
                return wire
                    .0
                    .get_mut()
                    .write_all(format!("{head}\r\n{body}").as_bytes());
            }
            let updates = (!key.is_empty()).then(|| self.with_room(&key, |it| to_lines(it)));
            if request.header("upgrade") == "websocket" {
                return self.echo(wire, &key);
            }
            let path = request.target().split('?').next().unwrap_or_default();
            if path.starts_with("/slow") {
                if path == "/slow/stream" {
                    wire.send(format!("HTTP/1.1 200 OK\r\n{CHUNKED}\r\n1\r\nx\r\n"));
                }
                self.log("slow");
                thread::sleep(Duration::from_secs(1));
                self.with_room(&key, |updates| updates.insert("slow".to_owned()));
                return Ok(());
            }
            self.is_hung.fetch_or(path == "/hang", Relaxed);
            let body = match path.strip_prefix("/env/") {
                Some(name) => env_or(name, String::new()),
                None if path == "/updates" => updates.unwrap_or_default(),
                None => self.name.clone(),
            };
            let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n", body.len());
            let response = format!("{head}\r\n{body}");
            wire.0.get_mut().write_all(response.as_bytes())?;
        }
    }

    fn hand_off(&self, request: &Message, key: &str) -> (u16, String) {
        let (mode, secret) = (
            env_or(HANDOFF, String::new()),
            env::var("RINGPOST_HANDOFF_SECRET"),
        );
        let is_authorized =
            secret.is_ok_and(|it| request.header("authorization") == format!("Bearer {it}"));
        let method = request.line.split(' ').next().unwrap_or_default();
        let mut rooms = self.rooms.lock().expect(NO_PANIC);
        if !is_authorized && mode != "careless" {
            return (401, String::new());
        }
        if method == "DELETE" && !rooms.contains_key(key) {
            return (204, String::new());
        }
        self.log(method);
        if mode == format!("refuse {method}") {
            return (500, String::new());
        }
        if method == "DELETE" {
            return (
                200,
                to_lines(&rooms.remove(key).expect("it is loaded").updates),
            );
        }
        drop(rooms);
        assert_eq!(request.header("content-type"), STATE_TYPE);
        self.with_room(key, |it| {
            *it = request.body.lines().map(Into::into).collect();
        });
        (204, String::new())
    }

    fn echo(&self, mut wire: Wire, key: &str) -> io::Result<()> {
        let response = format!("{SWITCH}App: {}\r\n\r\n", self.name);
        wire.0.get_mut().write_all(response.as_bytes())?;
        loop {
            let (opcode, payload) = wire.frame(true)?;
            let echo = ClientFrame::new(opcode, &payload).mask(None).encode();
            if opcode == CLOSE {
                self.log(&format!("close {}", close_code(&payload).unwrap_or(0)));
                return wire.0.get_mut().write_all(&echo);
            }
            if !key.is_empty() {
                let update = String::from_utf8_lossy(&payload).into_owned();
                self.with_room(key, |updates| updates.insert(update));
            }
            wire.0.get_mut().write_all(&echo)?;
        }
    }
}
