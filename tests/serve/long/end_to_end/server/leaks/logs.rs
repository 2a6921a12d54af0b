//! Log injection: clients cannot forge log lines, or get control characters, oversized lines or
//! credentials into the log.

use ringpost_testkit::http::{call, exchange, get_with};
use ringpost_testkit::{Client, Handshake, TIMEOUT};
use serde_json::json;

use super::{all_logs, cluster_with_trace_logs, percent_encode};

/// Maximum log line length, in bytes. The longest lines come from dependencies, not from Ringpost.
const LINE_BYTES_MAX: usize = 4096;

/// Strings that would forge a log line, or change a terminal's color, title or text direction.
const HOSTILE: [&str; 7] = [
    "\nERROR forged",
    "\r\n2026-01-01T00:00:00Z ERROR forged",
    "\u{1b}[31mred\u{1b}]0;title\u{7}",
    "\u{9b}31mred",
    "\u{202e}gnirts a",
    "\u{2028}ERROR forged",
    "\0zero\u{7f}\u{85}",
];

pub fn assert_is_clean(log: &str) {
    assert!(!log.is_empty());
    for line in log.lines() {
        assert!(
            line.len() <= LINE_BYTES_MAX,
            "{} bytes: {line:?}",
            line.len()
        );
        let is_printable = |c: char| {
            !c.is_control() && !matches!(c, '\u{202a}'..='\u{202e}' | '\u{2028}' | '\u{2029}')
        };
        assert!(
            line.chars().all(|c| is_printable(c) || c == '\t'),
            "{line:?}"
        );
        assert!(!line.starts_with("ERROR forged"), "{line:?}");
        assert!(!line.starts_with("2026-01-01T00:00:00Z"), "{line:?}");
    }
}

#[test]
fn user_names_cannot_forge_log_lines() {
    let cluster = cluster_with_trace_logs(2, &[]);
    let node = &cluster.nodes[0];
    // These names are valid, so with `redirect=never` they open a session and appear in the log.
    let longest = [
        "x".repeat(256),
        "\u{202e}".repeat(85),
        "\u{10fffd}".repeat(64),
    ];
    let allowed = ["\u{202e}gnirts a", "\u{2028}ERROR forged", "\"quoted\\n\""];
    for user in HOSTILE
        .iter()
        .copied()
        .chain(longest.iter().map(String::as_str))
        .chain(allowed)
    {
        for mode in ["http", "frame", "never"] {
            let url = format!("{}&redirect={mode}", node.url(&percent_encode(user)));
            let has_control_chars = user.contains(char::is_control);
            match Handshake::to(&url).connect() {
                Ok(_) if has_control_chars => panic!("{user:?} was accepted"),
                Ok(client) => client.close(),
                Err(rejection) if has_control_chars => {
                    assert_eq!(rejection.status, 400, "{user:?}: {rejection:?}");
                    assert!(
                        !rejection.text().trim_end().contains(char::is_control),
                        "{rejection:?}"
                    );
                }
                Err(rejection) => assert_eq!(rejection.status, 307, "{user:?}: {rejection:?}"),
            }
        }
        let located = node.get(&format!("/locate?user={}", percent_encode(user)));
        assert!(
            !located.text().trim_end().contains(char::is_control),
            "{located:?}"
        );
    }
    let log = all_logs(&cluster);
    assert_is_clean(&log);
    assert!(
        log.contains(r"\u{202e}gnirts a"),
        "user names are missing from the log"
    );
    assert!(
        log.contains("... (256 bytes)"),
        "long names are not truncated"
    );
}

#[test]
fn client_and_backend_requests_cannot_forge_log_lines() {
    let cluster = cluster_with_trace_logs(2, &[]);
    let node = &cluster.nodes[0];
    let (mut client, _) = Client::welcomed(&format!("{}&redirect=never", node.url("alice")));
    for (number, text) in HOSTILE.iter().enumerate() {
        let name = format!("{text}{}", "y".repeat(200));
        let id = format!("m{number}");
        for request in [
            json!({"type": "send", "id": id, "to": {"user": name}, "body": name}),
            json!({"type": "send", "id": text, "to": {"room": name}, "body": name}),
            json!({"type": "join", "id": "j", "room": name}),
            json!({"type": "leave", "id": "l", "room": name}),
            json!({"type": "presence", "id": "p", "users": [name], "subscribe": true}),
            json!({"type": name, "id": "t"}),
            json!({"type": "ack", "stream": name, "epoch": name, "offset": 1}),
        ] {
            client.send_json(&request);
        }
        let body = json!({"from": name, "id": id, "to": {"user": name}, "body": name}).to_string();
        let sent = call(node.admin, ("POST", "/v1/send"), &[], body.as_bytes())
            .expect("the node responds");
        assert!(
            !sent.text().trim_end().contains(char::is_control),
            "{sent:?}"
        );
        for path in ["users", "rooms"] {
            node.get_admin(&format!(
                "/v1/{path}/{}?after={}",
                percent_encode(&name),
                percent_encode(text)
            ));
        }
        let field = percent_encode(text);
        let fields = [
            ("User-Agent", &*field),
            ("Origin", &field),
            ("X-Request-Id", "\u{9b}31m"),
        ];
        get_with(node.listen, &format!("/{field}"), &fields).expect("the node responds");
    }
    client.send_json(&json!({"type": "ping", "id": "alive"}));
    client.reply_to("alive", TIMEOUT);
    client.send_frame(true, 8, b"\x0f\xa0\x1b[31m\nERROR forged");
    client.read_to_close(TIMEOUT);
    for bytes in [
        &b"\x1b[31m\nERROR forged\r\n\r\n"[..],
        b"GET /\x1b[31m HTTP/1.1\r\n\r\n",
        b"\0\xff\n\n",
    ] {
        for address in [node.listen, node.peer, node.admin] {
            // The node may close the connection without responding.
            let _ = exchange(address, bytes);
        }
    }
    assert_is_clean(&all_logs(&cluster));
}

#[test]
fn client_credentials_do_not_appear_in_logs_or_responses() {
    const SECRET: &str = "eyJhbGciOiJIUzI1NiJ9.eyJzdWIiOiJhbGljZSJ9.c2VjcmV0";
    let cluster = cluster_with_trace_logs(2, &[]);
    let remote_user = cluster.user_of(1, "u");
    let local_user = cluster.user_of(0, "u");
    let node = &cluster.nodes[0];
    let bearer = format!("Bearer {SECRET}");
    let protocols = format!("ringpost.v1.json, ringpost.bearer.{SECRET}");
    let mut responses: Vec<String> = Vec::new();
    for user in [&*remote_user, &local_user, "", "a%00b"] {
        for mode in ["http", "frame", "never"] {
            for name in ["token", "ticket", "%74oken", "tick%65t"] {
                let query = format!("user={user}&redirect={mode}&{name}={SECRET}");
                let handshake = Handshake::to(&format!("ws://{}/ws?{query}", node.listen))
                    .header("Authorization", &bearer)
                    .header("Sec-WebSocket-Protocol", &protocols)
                    .header("Cookie", &format!("token={SECRET}"));
                match handshake.connect() {
                    Err(rejection) => responses.push(format!("{rejection:?} {}", rejection.text())),
                    Ok(mut client) => {
                        responses.push(format!("{:?}", client.head));
                        client.send_json(&json!({"type": "auth", "id": "a", "token": SECRET}));
                        client.send_json(&json!({"type": "auth", "token": SECRET}));
                        client.send_frame(true, 8, b"\x03\xe8");
                        let (texts, _) = client.read_to_close(TIMEOUT);
                        responses.extend(texts);
                    }
                }
                let target = format!("/locate?{query}");
                let located = get_with(node.listen, &target, &[("Authorization", &bearer)]);
                let located = located.expect("the node responds");
                responses.push(format!("{located:?} {}", located.text()));
            }
        }
    }
    for target in ["/v1/users/alice", "/v1/cluster", "/v1/nothing", "/metrics"] {
        let target = format!("{target}?token={SECRET}");
        let headers = [("Authorization", &*bearer), ("Cookie", SECRET)];
        let response = get_with(node.admin, &target, &headers).expect("the node responds");
        responses.push(format!("{response:?} {}", response.text()));
    }
    let responses = responses.concat();
    assert!(
        responses.contains("307") && responses.contains("welcome"),
        "{responses}"
    );
    assert!(!responses.contains(SECRET), "{responses}");
    let log = all_logs(&cluster);
    assert!(log.contains("TRACE"), "trace logging is not enabled");
    for line in log.lines() {
        assert!(!line.contains(SECRET), "{line}");
    }
}
