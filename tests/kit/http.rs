//! A minimal HTTP/1.1 client that gives tests control over every byte. Each request uses a new
//! connection.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::time::Duration;

use serde_json::Value;

/// Timeout for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(15);

/// An HTTP response.
#[derive(Debug, Clone)]
pub struct Response {
    pub status: u16,
    /// Headers in wire order, with lowercase names.
    pub headers: Vec<(String, String)>,
    /// The body, with any chunked encoding removed.
    pub body: Vec<u8>,
}

impl Response {
    /// Returns a header's value, asserting that the header is not repeated.
    pub fn header(&self, name: &str) -> Option<&str> {
        let mut values = self.headers.iter().filter(|(n, _)| n == name);
        let value = values.next().map(|(_, value)| value.as_str());
        assert!(values.next().is_none(), "{name} occurs twice: {self:?}");
        value
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    /// Parses the body as JSON.
    #[track_caller]
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body)
            .unwrap_or_else(|e| panic!("invalid JSON ({e}): {self:?}"))
    }
}

/// Sends a `GET` request.
///
/// # Errors
/// Fails if the connection cannot be established or closes mid-response.
pub fn get(address: SocketAddr, target: &str) -> io::Result<Response> {
    get_with(address, target, &[])
}

/// Like [`get`], with extra headers.
pub fn get_with(
    address: SocketAddr,
    target: &str,
    headers: &[(&str, &str)],
) -> io::Result<Response> {
    let mut request = format!("GET {target} HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n");
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    request += "\r\n";
    exchange(address, request.as_bytes())
}

/// Like [`get`], with any method, extra headers and a body.
pub fn call(
    address: SocketAddr,
    (method, target): (&str, &str),
    headers: &[(&str, &str)],
    body: &[u8],
) -> io::Result<Response> {
    let mut request = format!("{method} {target} HTTP/1.1\r\nHost: {address}\r\n");
    request += &format!("Connection: close\r\nContent-Length: {}\r\n", body.len());
    for (name, value) in headers {
        request += &format!("{name}: {value}\r\n");
    }
    request += "\r\n";
    exchange(address, &[request.as_bytes(), body].concat())
}

/// Like [`get`], with the request given as raw bytes.
pub fn exchange(address: SocketAddr, request: &[u8]) -> io::Result<Response> {
    let mut stream = TcpStream::connect(address)?;
    stream.set_read_timeout(Some(IO_TIMEOUT))?;
    stream.set_write_timeout(Some(IO_TIMEOUT))?;
    // Ignore write errors: a server may respond and close before reading the whole request.
    let _ = stream.write_all(request);
    read_response(&mut stream).map(|(response, _)| response)
}

/// Reads a response, and also returns any bytes that follow it, such as WebSocket frames after
/// a 101. For server-sent events, reads only the head.
///
/// # Errors
/// Fails if the response is malformed or the connection closes before it is complete.
pub fn read_response(stream: &mut TcpStream) -> io::Result<(Response, Vec<u8>)> {
    let mut bytes = Vec::new();
    let head_end = loop {
        if let Some(end) = find(&bytes, b"\r\n\r\n") {
            break end;
        }
        read_more(stream, &mut bytes)?;
    };
    let mut rest = bytes.split_off(head_end + 4);
    let mut response = parse_head(&String::from_utf8_lossy(&bytes))?;
    let chunked = response.header("transfer-encoding") == Some("chunked");
    let length = response.header("content-length").map(str::parse::<usize>);
    let is_event_stream = response.header("content-type") == Some("text/event-stream");
    if is_event_stream || matches!(response.status, 100..200 | 204 | 304) {
        return Ok((response, rest));
    }
    if chunked {
        response.body = read_chunks(stream, &mut rest)?;
    } else if let Some(length) = length {
        let length = length.map_err(|_| invalid("content-length is not a number"))?;
        while rest.len() < length {
            read_more(stream, &mut rest)?;
        }
        let after = rest.split_off(length);
        response.body = std::mem::replace(&mut rest, after);
    } else {
        stream.read_to_end(&mut rest)?;
        response.body = std::mem::take(&mut rest);
    }
    Ok((response, rest))
}

fn parse_head(head: &str) -> io::Result<Response> {
    let mut lines = head.split("\r\n").filter(|line| !line.is_empty());
    let status_line = lines.next().unwrap_or_default();
    let status = status_line
        .strip_prefix("HTTP/1.")
        .and_then(|rest| rest.get(2..5))
        .and_then(|code| code.parse().ok())
        .ok_or_else(|| invalid(&format!("invalid status line: {status_line:?}")))?;
    let headers = lines
        .map(|line| {
            let (name, value) = line
                .split_once(':')
                .ok_or_else(|| invalid(&format!("invalid header: {line:?}")))?;
            Ok((name.to_ascii_lowercase(), value.trim().to_owned()))
        })
        .collect::<io::Result<_>>()?;
    Ok(Response {
        status,
        headers,
        body: Vec::new(),
    })
}

fn read_chunks(stream: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<Vec<u8>> {
    let mut body = Vec::new();
    loop {
        let line_end = loop {
            if let Some(end) = find(bytes, b"\r\n") {
                break end;
            }
            read_more(stream, bytes)?;
        };
        let size = std::str::from_utf8(&bytes[..line_end])
            .ok()
            .and_then(|line| usize::from_str_radix(line.trim(), 16).ok())
            .ok_or_else(|| invalid("invalid chunk size"))?;
        while bytes.len() < line_end + 2 + size + 2 {
            read_more(stream, bytes)?;
        }
        body.extend_from_slice(&bytes[line_end + 2..line_end + 2 + size]);
        bytes.drain(..line_end + 2 + size + 2);
        if size == 0 {
            return Ok(body);
        }
    }
}

fn read_more(stream: &mut TcpStream, bytes: &mut Vec<u8>) -> io::Result<()> {
    let mut buffer = [0; 4096];
    match stream.read(&mut buffer)? {
        0 => Err(io::Error::new(
            io::ErrorKind::UnexpectedEof,
            format!(
                "the connection ended after {:?}",
                String::from_utf8_lossy(bytes)
            ),
        )),
        count => {
            bytes.extend_from_slice(&buffer[..count]);
            Ok(())
        }
    }
}

fn find(bytes: &[u8], pattern: &[u8]) -> Option<usize> {
    bytes.windows(pattern.len()).position(|w| w == pattern)
}

fn invalid(what: &str) -> io::Error {
    io::Error::new(io::ErrorKind::InvalidData, what.to_owned())
}
