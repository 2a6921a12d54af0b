//! A server with scripted HTTP responses, which clients hit before they reach the cluster.

use std::io::{self, BufRead, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;

/// What a node responds to a ticket that was already used, or was issued before the node restarted.
pub const UNAUTHORIZED: &str = "HTTP/1.1 401 Unauthorized\r\nRingpost-Close-Code: 4501\r\n";

/// Starts a server on `ip` that serves one of `responses` per connection, in order. An empty
/// response closes the connection without sending anything.
pub fn open(ip: IpAddr, responses: &[&str]) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).expect("a free port");
    let at = listener.local_addr().expect("an address");
    let responses: Vec<_> = responses.iter().map(ToString::to_string).collect();
    thread::spawn(move || {
        for (stream, text) in listener.incoming().map_while(Result::ok).zip(responses) {
            // The client may close the connection at any time.
            let _ = respond(stream, &text);
        }
    });
    at
}

fn respond(mut stream: TcpStream, text: &str) -> io::Result<()> {
    for line in BufReader::new(&stream).lines() {
        if line?.is_empty() {
            break;
        }
    }
    if text.is_empty() {
        return Ok(());
    }
    let (head, body) = text.split_once("\r\n\r\n").unwrap_or((text.trim_end(), ""));
    let length = body.len();
    let head = format!("{head}\r\nConnection: close\r\nContent-Length: {length}\r\n\r\n");
    stream.write_all(&[head.as_bytes(), body.as_bytes()].concat())
}
