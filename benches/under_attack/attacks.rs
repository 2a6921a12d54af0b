//! The attacks. Each one runs until its process is killed.

use std::io::{self, Read as _, Write as _};
use std::net::{IpAddr, Ipv4Addr, SocketAddr, TcpStream};
use std::thread;
use std::time::Duration;

use super::socket::{TEXT, connect, frame, handshake, open};

/// The attackers' source address, which differs from that of the legitimate clients.
const ATTACKER_IP: IpAddr = IpAddr::V4(Ipv4Addr::new(127, 0, 0, 2));

/// One type of attack, and the impact that it is allowed to have.
pub struct Attack {
    pub name: &'static str,
    /// Allowed growth in the node's memory, in MiB: what its limits grant the attackers, plus
    /// allocator overhead.
    pub memory_mib: f64,
    /// The counter that shows the node's defenses at work, or empty if there is none.
    pub counter: &'static str,
    /// Whether to target the peer port instead of the client port.
    pub targets_peer_port: bool,
    threads: usize,
    run: fn(SocketAddr, usize) -> io::Result<()>,
}

pub const ATTACKS: [Attack; 9] = [
    Attack {
        name: "message flood",
        memory_mib: 32.0,
        counter: "sessions_over_rate",
        targets_peer_port: false,
        threads: 8,
        run: messages,
    },
    Attack {
        name: "inbox flood",
        memory_mib: 96.0,
        counter: "messages_inbox_full",
        targets_peer_port: false,
        threads: 8,
        run: inboxes,
    },
    Attack {
        name: "unfinished fragments",
        memory_mib: 64.0,
        counter: "",
        targets_peer_port: false,
        threads: 4,
        run: fragments,
    },
    Attack {
        name: "clients that never read",
        memory_mib: 96.0,
        counter: "messages_inbox_full",
        targets_peer_port: false,
        threads: 8,
        run: stalled_readers,
    },
    Attack {
        name: "handshake flood",
        memory_mib: 32.0,
        counter: "handshakes_over_rate",
        targets_peer_port: false,
        threads: 4,
        run: handshakes,
    },
    Attack {
        name: "slow handshakes",
        memory_mib: 96.0,
        counter: "",
        targets_peer_port: false,
        threads: 4,
        run: slow_handshakes,
    },
    Attack {
        name: "lookup flood",
        memory_mib: 32.0,
        counter: "handshakes_over_rate",
        targets_peer_port: false,
        threads: 4,
        run: lookups,
    },
    Attack {
        name: "garbage on the peer port",
        memory_mib: 32.0,
        counter: "peers_refused",
        targets_peer_port: true,
        threads: 4,
        run: garbage,
    },
    Attack {
        name: "HTTP/2 rapid reset",
        memory_mib: 32.0,
        counter: "",
        targets_peer_port: true,
        threads: 4,
        run: resets,
    },
];

impl Attack {
    /// Runs the attack forever, reconnecting whenever the node cuts it off.
    pub fn run(&self, to: SocketAddr) {
        thread::scope(|scope| {
            for number in 0..self.threads {
                scope.spawn(move || {
                    loop {
                        if (self.run)(to, number).is_err() {
                            thread::sleep(Duration::from_millis(1));
                        }
                    }
                });
            }
        });
    }
}

fn send(to: &str, id: usize, bytes: usize) -> Vec<u8> {
    let body = "x".repeat(bytes);
    let text =
        format!(r#"{{"type":"send","id":"{id}","to":{{"user":"{to}"}},"qos":1,"body":"{body}"}}"#);
    frame(true, TEXT, text.as_bytes())
}

/// Discards responses on a background thread, so that the node never blocks on this client.
fn drain(stream: &TcpStream) -> io::Result<()> {
    let mut stream = stream.try_clone()?;
    thread::spawn(move || {
        let mut bytes = [0; 16 * 1024];
        while stream.read(&mut bytes).is_ok_and(|count| count > 0) {}
    });
    Ok(())
}

fn messages(to: SocketAddr, number: usize) -> io::Result<()> {
    let mut stream = open(ATTACKER_IP, to, &format!("talker{number}"))?;
    drain(&stream)?;
    for id in 0.. {
        stream.write_all(&send("nobody", id, 100))?;
    }
    Ok(())
}

/// Fills offline users' inboxes with large messages, while staying under the rate limit.
fn inboxes(to: SocketAddr, number: usize) -> io::Result<()> {
    let mut stream = open(ATTACKER_IP, to, &format!("filler{number}"))?;
    drain(&stream)?;
    for id in 0.. {
        stream.write_all(&send(&format!("absent{}", id % 4), id, 60_000))?;
        thread::sleep(Duration::from_millis(6));
    }
    Ok(())
}

fn fragments(to: SocketAddr, number: usize) -> io::Result<()> {
    let mut streams = Vec::new();
    for count in 0..200 {
        let mut stream = open(ATTACKER_IP, to, &format!("fragment{number}x{count}"))?;
        stream.write_all(&frame(false, TEXT, &vec![b' '; 60_000]))?;
        streams.push(stream);
    }
    // Never finish the messages, and wait for the node to close the sessions.
    for stream in &mut streams {
        while stream.read(&mut [0; 1024])? > 0 {}
    }
    Ok(())
}

/// Opens ten sessions that never read, and sends to them from another.
fn stalled_readers(to: SocketAddr, number: usize) -> io::Result<()> {
    let readers: Vec<String> = (0..10)
        .map(|index| format!("deaf{number}x{index}"))
        .collect();
    let sessions = readers
        .iter()
        .map(|user| open(ATTACKER_IP, to, user))
        .collect::<io::Result<Vec<_>>>()?;
    let mut stream = open(ATTACKER_IP, to, &format!("writer{number}"))?;
    drain(&stream)?;
    for id in 0..2000 {
        stream.write_all(&send(&readers[id % readers.len()], id, 30_000))?;
        thread::sleep(Duration::from_millis(6));
    }
    drop(sessions);
    Ok(())
}

fn handshakes(to: SocketAddr, number: usize) -> io::Result<()> {
    let mut stream = connect(ATTACKER_IP, to)?;
    stream.write_all(handshake(to, &format!("user=knocker{number}")).as_bytes())?;
    stream.read_exact(&mut [0; 12])
}

fn slow_handshakes(to: SocketAddr, _: usize) -> io::Result<()> {
    let mut streams = Vec::new();
    for _ in 0..1500 {
        let mut stream = connect(ATTACKER_IP, to)?;
        stream.write_all(b"GET /ws")?;
        streams.push(stream);
    }
    loop {
        thread::sleep(Duration::from_secs(1));
        streams.retain_mut(|stream| stream.write_all(b"?").is_ok());
        if streams.is_empty() {
            return Ok(());
        }
    }
}

fn lookups(to: SocketAddr, number: usize) -> io::Result<()> {
    let mut stream = connect(ATTACKER_IP, to)?;
    drain(&stream)?;
    let request = format!("GET /locate?user=asker{number} HTTP/1.1\r\nHost: {to}\r\n\r\n");
    loop {
        stream.write_all(request.as_bytes())?;
    }
}

fn garbage(to: SocketAddr, _: usize) -> io::Result<()> {
    let mut stream = connect(ATTACKER_IP, to)?;
    stream.write_all(b"GET / HTTP/1.0\r\n\r\n")?;
    while stream.read(&mut [0; 1024])? > 0 {}
    Ok(())
}

fn resets(to: SocketAddr, _: usize) -> io::Result<()> {
    let http2 = |kind: u8, flags: u8, stream: u32, payload: &[u8]| {
        let length = u32::try_from(payload.len()).unwrap_or_default();
        let mut frame = length.to_be_bytes()[1..].to_vec();
        frame.extend([kind, flags]);
        frame.extend(stream.to_be_bytes());
        frame.extend(payload);
        frame
    };
    let mut stream = connect(ATTACKER_IP, to)?;
    let mut chunk = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec();
    chunk.extend(http2(4, 0, 0, &[]));
    for number in 0..10_000 {
        let id = 2 * number + 1;
        // A HEADERS frame for `POST http://a/`, followed immediately by RST_STREAM.
        chunk.extend(http2(1, 5, id, &[0x83, 0x86, 0x84, 0x41, 0x01, b'a']));
        chunk.extend(http2(3, 0, id, &8_u32.to_be_bytes()));
        stream.write_all(&chunk)?;
        chunk.clear();
    }
    Ok(())
}
