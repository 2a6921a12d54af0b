//! A test node with scripted answers, for one sender and one receiver.

use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use serde_json::{Value, json};

use super::clients::{head_of, masked_text, switching};

/// The node's answer to a request.
pub enum Act {
    /// Sends these messages to the receiver, and then a receipt to the sender.
    Deliver(Vec<Value>),
    /// Sends the sender a receipt with this error code.
    Fail(&'static str),
    /// Closes the sender's connection.
    Break,
    /// Redirects the sender to this node, and then delivers the message.
    MoveSender,
    /// Redirects the receiver to this node, and delivers the message to its new connection.
    MoveReceiver,
    /// Confirms a join.
    Join,
    /// Sends nothing.
    Ignore,
}

/// Decides the answer to each request, in the order of the requests.
type Behave = Box<dyn FnMut(&Value) -> Act + Send>;

/// A test node, which runs until the test process ends.
#[derive(Clone)]
pub struct Node {
    pub address: String,
    /// Request lines of all handshakes.
    pub handshakes: Arc<Mutex<Vec<String>>>,
    behave: Arc<Mutex<Behave>>,
    /// The receiver's connection, and a signal that it has connected.
    receiver: Arc<(Mutex<Option<TcpStream>>, Condvar)>,
}

/// Starts a test node. `behave` decides its answers.
pub fn node(behave: impl FnMut(&Value) -> Act + Send + 'static) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let started = Node {
        address: listener.local_addr().unwrap().to_string(),
        handshakes: Arc::default(),
        behave: Arc::new(Mutex::new(Box::new(behave))),
        receiver: Arc::default(),
    };
    let node = started.clone();
    thread::spawn(move || {
        for stream in listener.incoming() {
            let node = node.clone();
            thread::spawn(move || node.serve(stream.unwrap()));
        }
    });
    started
}

/// Returns the message that a send request delivers.
pub fn message(send: &Value) -> Value {
    let stream = match send["to"]["room"].as_str() {
        Some(room) => format!("room:{room}"),
        None => "inbox".to_owned(),
    };
    json!({"type": "message", "stream": stream, "id": send["id"], "from": "s", "to": send["to"],
        "body": send["body"]})
}

impl Node {
    fn serve(&self, mut stream: TcpStream) {
        let head = head_of(&mut stream);
        let handshake = head.lines().next().unwrap().to_owned();
        let is_receiver = handshake.contains("-r0");
        self.handshakes.lock().unwrap().push(handshake);
        stream.write_all(switching(&head).as_bytes()).unwrap();
        say(
            &mut stream,
            &json!({"node": "n", "user": "u", "type": "welcome"}),
        );
        if is_receiver {
            let (stream_now, came) = &*self.receiver;
            *stream_now.lock().unwrap() = Some(stream.try_clone().unwrap());
            came.notify_all();
        }
        while let Some(request) = masked_text(&mut stream) {
            let id = &request["id"];
            let accepted = json!({"type": "receipt", "id": id, "status": "accepted", "copies": 2});
            let act = self.behave.lock().unwrap()(&request);
            match act {
                Act::Deliver(messages) => {
                    self.deliver(&messages);
                    say(&mut stream, &accepted);
                }
                Act::Fail(code) => {
                    let error = json!({"code": code, "message": "no", "retry": false});
                    let receipt =
                        json!({"type": "receipt", "id": id, "status": "failed", "error": error});
                    say(&mut stream, &receipt);
                }
                Act::Break => break,
                Act::MoveSender => {
                    say(&mut stream, &self.redirect("u-s0"));
                    self.deliver(&[message(&request)]);
                    say(&mut stream, &accepted);
                }
                Act::MoveReceiver => {
                    let moved = self.receiver.0.lock().unwrap().take();
                    say(&mut moved.unwrap(), &self.redirect("u-r0"));
                    self.deliver(&[message(&request)]);
                    say(&mut stream, &accepted);
                }
                Act::Join => {
                    let joined = json!({"type": "receipt", "id": id, "status": "joined",
                        "epoch": "e", "offset": 0});
                    say(&mut stream, &joined);
                }
                Act::Ignore => {}
            }
        }
        // The client may have closed the connection already.
        let _ = stream.shutdown(Shutdown::Both);
    }

    /// Sends messages to the receiver. Waits until it is connected.
    fn deliver(&self, messages: &[Value]) {
        let (receiver, came) = &*self.receiver;
        let receiver = receiver.lock().unwrap();
        let mut receiver = came
            .wait_while(receiver, |stream| stream.is_none())
            .unwrap();
        // One write, so that the receiver reads all messages together.
        let frames: Vec<u8> = messages.iter().flat_map(frame).collect();
        let _ = receiver.as_mut().unwrap().write_all(&frames);
    }

    fn redirect(&self, user: &str) -> Value {
        let url = format!("ws://{}/ws?user={user}&hop=1", self.address);
        json!({"type": "redirect", "url": url, "reason": "moved", "after_ms": 1})
    }
}

/// Writes a text frame. Ignores errors, because the client may have closed the connection.
fn say(stream: &mut TcpStream, message: &Value) {
    let _ = stream.write_all(&frame(message));
}

/// Encodes a text frame of up to 64 KiB.
fn frame(message: &Value) -> Vec<u8> {
    let text = message.to_string();
    let length = u16::try_from(text.len()).unwrap();
    let mut frame = match u8::try_from(length) {
        Ok(short @ 0..126) => vec![0x81, short],
        _ => [&[0x81, 126], &length.to_be_bytes()[..]].concat(),
    };
    frame.extend_from_slice(text.as_bytes());
    frame
}
