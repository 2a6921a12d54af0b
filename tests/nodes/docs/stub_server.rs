//! A server with scripted HTTP answers. Clients connect to it before they reach the cluster.

use std::io::{self, BufRead, BufReader, Write as _};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::thread;

/// A node's answer to a ticket that was used before, or that an earlier process of the node has issued.
pub const UNAUTHORIZED: &str = "HTTP/1.1 401 Unauthorized\r\nRingpost-Close-Code: 4501\r\n";

/// Starts a server at this IP address. Each connection gets one answer and then ends. With an empty answer, the
/// connection ends without a response.
pub fn open(ip: IpAddr, answers: &[&str]) -> SocketAddr {
    let listener = TcpListener::bind((ip, 0)).expect("a free port");
    let at = listener.local_addr().expect("an address");
    let answers: Vec<_> = answers.iter().map(ToString::to_string).collect();
    thread::spawn(move || {
        for (stream, text) in listener.incoming().map_while(Result::ok).zip(answers) {
            // The client may close the connection at any time.
            let _ = answer(stream, &text);
        }
    });
    at
}

fn answer(mut stream: TcpStream, text: &str) -> io::Result<()> {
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
