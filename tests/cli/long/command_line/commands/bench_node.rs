//! A fake node with scripted responses, which serves one sender and one receiver.

use std::io::Write;
use std::net::{Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Condvar, Mutex};
use std::thread;

use serde_json::{Value, json};

use super::clients::{read_head, read_text_frame, upgrade_response};

/// How the fake node responds to a request.
pub enum Action {
    /// Sends these messages to the receiver, followed by a receipt to the sender.
    Deliver(Vec<Value>),
    /// Sends a failed receipt with this error code.
    Fail(&'static str),
    /// Closes the sender's connection.
    Disconnect,
    /// Redirects the sender to this node, and then delivers the message.
    RedirectSender,
    /// Redirects the receiver to this node, and delivers the message to its new connection.
    RedirectReceiver,
    /// Confirms a join.
    Join,
    /// Sends nothing.
    Ignore,
}

/// Chooses the response to each request. Called in request order.
type Script = Box<dyn FnMut(&Value) -> Action + Send>;

/// A fake node. It runs until the test process exits.
#[derive(Clone)]
pub struct Node {
    pub address: String,
    /// The request line of every handshake so far.
    pub handshakes: Arc<Mutex<Vec<String>>>,
    script: Arc<Mutex<Script>>,
    /// The receiver's current connection, and a condition variable that is notified when it
    /// connects.
    receiver: Arc<(Mutex<Option<TcpStream>>, Condvar)>,
}

/// Starts a fake node that responds as `script` specifies.
pub fn node(script: impl FnMut(&Value) -> Action + Send + 'static) -> Node {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let started = Node {
        address: listener.local_addr().unwrap().to_string(),
        handshakes: Arc::default(),
        script: Arc::new(Mutex::new(Box::new(script))),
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

/// Builds the `message` event that a send request would deliver.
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
        let head = read_head(&mut stream);
        let handshake = head.lines().next().unwrap().to_owned();
        let is_receiver = handshake.contains("-r0");
        self.handshakes.lock().unwrap().push(handshake);
        stream
            .write_all(upgrade_response(&head).as_bytes())
            .unwrap();
        write_frame(
            &mut stream,
            &json!({"node": "n", "user": "u", "type": "welcome"}),
        );
        if is_receiver {
            let (current, connected) = &*self.receiver;
            *current.lock().unwrap() = Some(stream.try_clone().unwrap());
            connected.notify_all();
        }
        while let Some(request) = read_text_frame(&mut stream) {
            let id = &request["id"];
            let accepted =
                json!({"type": "receipt", "id": id, "status": "accepted", "replicas": 2});
            let action = self.script.lock().unwrap()(&request);
            match action {
                Action::Deliver(messages) => {
                    self.deliver(&messages);
                    write_frame(&mut stream, &accepted);
                }
                Action::Fail(code) => {
                    let error = json!({"code": code, "message": "no", "retry": false});
                    let receipt =
                        json!({"type": "receipt", "id": id, "status": "failed", "error": error});
                    write_frame(&mut stream, &receipt);
                }
                Action::Disconnect => break,
                Action::RedirectSender => {
                    write_frame(&mut stream, &self.redirect("u-s0"));
                    self.deliver(&[message(&request)]);
                    write_frame(&mut stream, &accepted);
                }
                Action::RedirectReceiver => {
                    let moved = self.receiver.0.lock().unwrap().take();
                    write_frame(&mut moved.unwrap(), &self.redirect("u-r0"));
                    self.deliver(&[message(&request)]);
                    write_frame(&mut stream, &accepted);
                }
                Action::Join => {
                    let joined = json!({"type": "receipt", "id": id, "status": "joined",
                        "epoch": "e", "offset": 0});
                    write_frame(&mut stream, &joined);
                }
                Action::Ignore => {}
            }
        }
        // The client may have closed the connection already.
        let _ = stream.shutdown(Shutdown::Both);
    }

    /// Waits until the receiver is connected, and sends it the messages.
    fn deliver(&self, messages: &[Value]) {
        let (receiver, connected) = &*self.receiver;
        let receiver = receiver.lock().unwrap();
        let mut receiver = connected
            .wait_while(receiver, |stream| stream.is_none())
            .unwrap();
        // Use a single write, so that the receiver reads the messages together.
        let frames: Vec<u8> = messages.iter().flat_map(frame).collect();
        let _ = receiver.as_mut().unwrap().write_all(&frames);
    }

    fn redirect(&self, user: &str) -> Value {
        let url = format!("ws://{}/ws?user={user}&hop=1", self.address);
        json!({"type": "redirect", "url": url, "reason": "moved", "after_ms": 1})
    }
}

/// Writes a text frame. Ignores errors, because the client may have closed the connection.
fn write_frame(stream: &mut TcpStream, message: &Value) {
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
