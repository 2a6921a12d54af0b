//! The app behind a node.
//!
//! It responds with its name, keeps connections alive, echoes WebSocket frames, and records
//! requests and Close codes. At `/crash`, it hangs up without a response. A WebSocket at `/rooms`
//! joins one of the [`Rooms`], and each message updates it before the echo acknowledges that.
//!
//! A test handles requests for `/manual` itself, through [`App::accept`]. It then owns the
//! connection, so its response needs `Connection: close` if further requests follow.

use std::io::{self, Write as _};
use std::net::{Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread::{self, JoinHandle};

use ringpost_testkit::raw_ws::{CLOSE, ClientFrame};
use ringpost_testkit::wait::wait_closed;
use ringpost_testkit::{TIMEOUT, scaled, wait_until};

use crate::rooms::Rooms;
use crate::wire::{Message, SWITCH, Wire, close_code};

/// Survives a restart of the app.
#[derive(Default)]
pub struct State {
    /// Every request whose head arrived, except for health checks.
    pub requests: Vec<Message>,
    /// How often the node has checked the app without `--health-path`.
    pub probes: usize,
    pub close_codes: Vec<u16>,
    /// Makes `/health` respond with 500.
    pub is_failing: bool,
    is_stopped: bool,
    rooms: Rooms,
    manual: Vec<(Message, Wire)>,
    connections: Vec<Weak<TcpStream>>,
}

pub struct App {
    pub address: SocketAddr,
    pub name: String,
    state: Arc<Mutex<State>>,
    acceptor: Option<JoinHandle<()>>,
}

impl App {
    pub fn started(name: &str, address: SocketAddr, rooms: Rooms) -> Self {
        let state = State {
            rooms,
            ..State::default()
        };
        let (name, state) = (name.to_owned(), Arc::new(Mutex::new(state)));
        let mut app = Self {
            address,
            name,
            state,
            acceptor: None,
        };
        app.start();
        app
    }

    pub fn start(&mut self) {
        let listener = TcpListener::bind(self.address).expect("the port is free");
        self.state().is_stopped = false;
        let (name, state) = (self.name.clone(), Arc::clone(&self.state));
        self.acceptor = Some(thread::spawn(move || {
            let streams = listener.incoming().flatten();
            for stream in streams
                .take_while(|_| !lock(&state).is_stopped)
                .map(Arc::new)
            {
                let number = lock(&state).connections.len();
                lock(&state).connections.push(Arc::downgrade(&stream));
                let (name, state) = (name.clone(), Arc::clone(&state));
                thread::spawn(move || serve(&name, &state, &stream, number));
            }
        }));
    }

    /// Closes the port, but keeps its connections.
    pub fn refuse(&mut self) {
        let Some(acceptor) = self.acceptor.take() else {
            return;
        };
        self.state().is_stopped = true;
        // Wakes the acceptor.
        let _ = TcpStream::connect(self.address);
        let _ = acceptor.join();
        wait_closed(self.address);
    }

    /// Closes the port and all connections, like a crash.
    pub fn stop(&mut self) {
        self.refuse();
        for stream in self.state().connections.iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }

    pub fn state(&self) -> MutexGuard<'_, State> {
        lock(&self.state)
    }

    #[track_caller]
    pub fn last_request(&self) -> Message {
        self.state().requests.last().expect("a request").clone()
    }

    /// Waits for a request for `/manual`. Returns its head, and the app's end of the connection.
    #[track_caller]
    pub fn accept(&self) -> (Message, Wire) {
        let has_arrived = || !self.state().manual.is_empty();
        wait_until(scaled(TIMEOUT), "the app gets a request", has_arrived);
        self.state().manual.remove(0)
    }
}

impl Drop for App {
    fn drop(&mut self) {
        self.stop();
    }
}

fn lock(state: &Mutex<State>) -> MutexGuard<'_, State> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}

fn serve(
    name: &str,
    state: &Mutex<State>,
    mut stream: &TcpStream,
    connection: usize,
) -> io::Result<()> {
    let mut wire = Wire::new(stream.try_clone()?);
    loop {
        let mut request = Message {
            connection,
            ..wire.head()?
        };
        if request.target() == "/health" {
            let status = if lock(state).is_failing { 500 } else { 204 };
            let head = format!("HTTP/1.1 {status} Health\r\nConnection: close\r\n\r\n");
            return stream.write_all(head.as_bytes());
        }
        if request.is_probe() {
            lock(state).probes += 1;
            return stream.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n");
        }
        if request.target().starts_with("/manual") {
            lock(state).requests.push(request.clone());
            lock(state).manual.push((request, wire));
            return Ok(());
        }
        let body = wire.body(&mut request);
        lock(state).requests.push(request.clone());
        body?;
        if request.target().starts_with("/crash") {
            return stream.shutdown(Shutdown::Both);
        }
        if request.target().starts_with("/locate?user=missing") {
            return stream.write_all(b"HTTP/1.1 404 Not Found\r\nConnection: close\r\n\r\n");
        }
        if request.header("upgrade") == "websocket" {
            return echo(name, state, wire, &request);
        }
        let head = format!("HTTP/1.1 200 OK\r\nContent-Length: {}\r\n", name.len());
        stream.write_all(format!("{head}\r\n{name}").as_bytes())?;
    }
}

fn echo(name: &str, state: &Mutex<State>, mut wire: Wire, request: &Message) -> io::Result<()> {
    let room = request.target().strip_prefix("/rooms?room=");
    let seat = room.map(|room| lock(state).rooms.join(room, name));
    wire.0
        .get_mut()
        .write_all(format!("{SWITCH}App: {name}\r\n\r\n").as_bytes())?;
    wire.0.get_ref().set_read_timeout(None)?;
    loop {
        let (opcode, payload) = wire.frame(true)?;
        let echo = ClientFrame::new(opcode, &payload).mask(None).encode();
        if opcode == CLOSE {
            lock(state).close_codes.extend(close_code(&payload));
            return wire.0.get_mut().write_all(&echo);
        }
        if let Some(seat) = &seat {
            seat.update(String::from_utf8_lossy(&payload).into_owned());
        }
        wire.0.get_mut().write_all(&echo)?;
    }
}
