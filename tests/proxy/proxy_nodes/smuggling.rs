//! Attacks on reused connections to real servers, while victims check that every response is
//! theirs.
//!
//! Each script in `servers/` prints its port, and responds with the target of the request. `/read`
//! reads the body first, `/ignore` does not, and `/reject` responds with 413 at once. `/surplus`
//! sends a second response beyond its `Content-Length`.

use std::io::Write as _;
use std::process::{Command, Stdio};
use std::thread;

use ringpost_testkit::client::is_timeout;
use ringpost_testkit::process::first_line;
use ringpost_testkit::python::python_with;
use ringpost_testkit::{KillOnDrop, repository_root, skipped};

use crate::proxies::Proxies;
use crate::wire::{CHUNKED, UPGRADE, Wire};

/// A whole request, and one that swallows the request line of the next.
const SMUGGLED: [&str; 2] = [
    "GET /smuggled HTTP/1.1\r\nHost: a\r\n\r\n",
    "GET /smuggled HTTP/1.1\r\nA: ",
];

#[test]
fn no_client_of_node_gets_the_response_of_another() {
    if Command::new("node").arg("--version").output().is_err() {
        return skipped("Node is not installed");
    }
    attack("node", "with_http.mjs");
}

#[test]
fn no_client_of_python_http_server_gets_the_response_of_another() {
    if let Some(python) = python_with("http.server") {
        attack(&python, "with_http_server.py");
    }
}

#[test]
fn no_client_of_aiohttp_gets_the_response_of_another() {
    if let Some(python) = python_with("aiohttp") {
        attack(&python, "with_aiohttp.py");
    }
}

/// Returns the method, headers and body of each known way to hide a request in another.
fn variants(hidden: &str) -> Vec<(&'static str, String, String)> {
    let size = hidden.len();
    let length = |bytes: usize| format!("Content-Length: {bytes}\r\n");
    let (inside, after) = (
        format!("{size:x}\r\n{hidden}\r\n0\r\n\r\n"),
        format!("0\r\n\r\n{hidden}"),
    );
    let mut all = vec![
        // CL.TE and TE.CL.
        ("POST", length(after.len()) + CHUNKED, after.clone()),
        ("POST", length(4) + CHUNKED, inside.clone()),
        ("POST", CHUNKED.to_owned(), inside.clone()),
        (
            "POST",
            CHUNKED.to_owned(),
            format!("0\r\nA: a\r\n{hidden}\r\n\r\n"),
        ),
        ("HEAD", String::new(), String::new()),
        ("GET", String::new(), String::new()),
    ];
    // CL.0: the server ignores the body.
    for method in ["POST", "GET", "HEAD", "OPTIONS", "DELETE"] {
        all.push((method, length(size), hidden.to_owned()));
    }
    for headers in [
        length(0) + &length(size),
        format!("Content-Length: +{size}\r\n"),
        format!("Content_Length: 0\r\n{}", length(size)),
        format!("Connection: Content-Length\r\n{}", length(size)),
        format!("Expect: 100-continue\r\n{}", length(size)),
        format!("Expect: y 100-continue\r\n{}", length(size)),
        format!("{UPGRADE}{}", length(size)),
    ] {
        all.push(("POST", headers, hidden.to_owned()));
    }
    // TE.TE: only one side recognizes the encoding.
    for encoding in [
        "Transfer-Encoding: xchunked",
        "Transfer-Encoding : chunked",
        "Transfer-Encoding:\tCHUNKED",
        "Transfer-Encoding: \x0bchunked",
        "Transfer-Encoding:\r\n chunked",
        "Transfer-Encoding: identity, chunked",
        "Transfer-Encoding: chunked\r\nTransfer-Encoding: x",
        "Transfer_Encoding: chunked",
        "A: a\nTransfer-Encoding: chunked",
        "A: a\rTransfer-Encoding: chunked",
    ] {
        all.push((
            "POST",
            format!("{}{encoding}\r\n", length(after.len())),
            after.clone(),
        ));
    }
    // The two sides disagree about a chunk's size, or about where its extension ends.
    for chunk in [
        "0x1\r\na",
        "-1\r\na",
        "1_0\r\na",
        "10000000000000001\r\na",
        "1\r\nabc",
        "1\na",
        "1;a\nb\r\na",
        "1;a=\"\r\n\"",
        "1;a=b\r\na",
    ] {
        all.push(("POST", CHUNKED.to_owned(), format!("{chunk}\r\n{after}")));
    }
    all
}

fn attack(interpreter: &str, script: &str) {
    let mut proxies = Proxies::reserve(2, &[]);
    let mut command = Command::new(interpreter);
    command.arg(
        repository_root()
            .join("tests/proxy/proxy_nodes/servers")
            .join(script),
    );
    let server = command.stdout(Stdio::piped()).spawn();
    let mut server = KillOnDrop(server.expect("the interpreter starts"));
    let port = first_line(server.0.stdout.take().expect("a pipe"));
    proxies.set_upstream(1, &format!("127.0.0.1:{}", port.trim()));
    let proxies = &proxies.started();
    let key = &proxies.key_of(1);
    let visit = |client: &mut Wire, nonce: &str, is_post: bool| {
        let target = format!("/read?room={key}&victim={nonce}");
        let response = if is_post {
            client.post(&target, "")
        } else {
            client.get(&target, "")
        };
        assert_eq!((response.status(), response.body), (200, target));
    };
    let attacker = |entry: usize| {
        // The last two can make the node stop reusing connections.
        for path in ["read", "reject", "ignore", "surplus"] {
            let variants = SMUGGLED.into_iter().flat_map(variants);
            for (number, (method, headers, body)) in variants.enumerate() {
                let request = format!(
                    "{method} /{path}?room={key} HTTP/1.1\r\nHost: a\r\n{headers}\r\n{body}"
                );
                let mut wire = proxies.connect(entry);
                // The node may hang up at any point.
                let _ = wire.0.get_mut().write_all(request.as_bytes());
                let head = std::iter::repeat_with(|| wire.head())
                    .find(|it| !it.as_ref().is_ok_and(|it| it.status() == 100));
                match head.expect("the iterator is endless") {
                    Ok(head) => assert!(!head.header("target").contains("victim"), "{request:?}"),
                    Err(error) => assert!(!is_timeout(&error), "{request:?}"),
                }
                // This victim would get the attacker's connection, as the most recently used.
                visit(
                    &mut proxies.connect(entry),
                    &format!("{entry}-{number}-{path}"),
                    false,
                );
            }
        }
    };
    thread::scope(|scope| {
        let attackers = [0, 1].map(|entry| scope.spawn(move || attacker(entry)));
        let mut victims = [0, 1, 0, 1].map(|entry| proxies.connect(entry));
        for nonce in (0..usize::MAX)
            .take_while(|_| !attackers.iter().all(thread::ScopedJoinHandle::is_finished))
        {
            // After its first POST, a victim has a connection to the app for itself.
            visit(&mut victims[nonce % 4], &nonce.to_string(), nonce % 4 >= 2);
        }
    });
}
