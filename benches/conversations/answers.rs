//! Compares the cost of streaming a response as appends with sending each word as a stored message.
//!
//! 200 responses each grow by 50 words per second for one minute. Every room has two members
//! reading it, and each of a few backend workers sends one batch of words every 20 ms.

use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::{Client, Cluster, Node, TIMEOUT};
use serde_json::{Value, json};

use crate::{Scale, backend, cpu_time_of, sleep_until};

const WORDS_PER_SECOND: u32 = 50;
const WORKERS: usize = 4;
const READERS: usize = 2;
/// The length of every word, including its leading space.
const WORD_BYTES: usize = 6;

/// How the words are sent.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Mode {
    Appends,
    Messages,
}

/// The parameters of one run.
#[derive(Clone, Copy)]
struct Load {
    mode: Mode,
    rooms: usize,
    seconds: u32,
}

pub fn measure(scale: Scale) -> bool {
    let (rooms, seconds) = scale.pick((200, 60), (20, 1));
    let [append, message] = [Mode::Appends, Mode::Messages].map(|mode| {
        let load = Load {
            mode,
            rooms,
            seconds,
        };
        load.run()
    });
    let ratio = append.div_duration_f64(message);
    println!("cost of an append relative to a stored message: {ratio:.2} (target: at most 1)");
    ratio <= 1.0
}

fn word(number: u32) -> String {
    format!(" {number:05}")
}

impl Load {
    /// Runs the load on a new cluster, and returns the nodes' CPU time per word.
    ///
    /// # Panics
    ///
    /// Panics if a word is rejected, or if a reader's text differs from what was sent.
    fn run(self) -> Duration {
        let cluster = Cluster::of(3, &[]);
        let rooms: Vec<_> = (0..self.rooms)
            .map(|number| format!("room-{number}"))
            .collect();
        let mut readers = Vec::new();
        for room in &rooms {
            let members: Vec<_> = (0..READERS)
                .map(|number| format!("{room}-{number}"))
                .collect();
            backend::add_members(&cluster.nodes[0], room, &members);
            readers.extend(
                members
                    .iter()
                    .map(|user| Reader::connect(&cluster.nodes[0], user)),
            );
            let mut first = backend::message("assistant", room, "answer", "");
            first["open"] = json!(self.mode == Mode::Appends);
            backend::send(&cluster.nodes[0], &[first]);
        }
        let start = Instant::now();
        let cpu_time = cpu_time_of(&cluster, || {
            thread::scope(|scope| {
                let chunks = rooms.chunks(self.rooms / WORKERS);
                for (rooms, node) in chunks.zip(cluster.nodes.iter().cycle()) {
                    scope.spawn(move || self.send(node, rooms, start));
                }
                self.read(&mut readers, start);
            });
        });
        let words =
            self.seconds * WORDS_PER_SECOND * u32::try_from(self.rooms).expect("fits in u32");
        let per_word = cpu_time / words;
        let mode = self.mode;
        println!(
            "{mode:?}: {words} accepted and read in {:.1?}, {per_word:.1?} of CPU per word",
            start.elapsed()
        );
        per_word
    }

    fn send(self, node: &Node, rooms: &[String], start: Instant) {
        let words = self.seconds * WORDS_PER_SECOND;
        for number in 0..words {
            sleep_until(start + Duration::from_secs(1) * number / WORDS_PER_SECOND);
            let id = format!("w{number}");
            let word = word(number);
            let request = |room: &String| match self.mode {
                Mode::Appends => json!({
                    "type": "append", "from": "assistant", "to": {"room": room}, "id": id,
                    "target": "answer", "text": word, "done": number + 1 == words,
                }),
                Mode::Messages => backend::message("assistant", room, &id, &word),
            };
            backend::send(node, &rooms.iter().map(request).collect::<Vec<_>>());
        }
    }

    /// Reads each socket only once per second, to leave the CPU to the nodes.
    fn read(self, readers: &mut [Reader], start: Instant) {
        for second in 1..=self.seconds {
            sleep_until(start + Duration::from_secs(second.into()));
            for reader in &mut *readers {
                reader.read_words(second * WORDS_PER_SECOND);
            }
        }
        let sent: String = (0..self.seconds * WORDS_PER_SECOND).map(word).collect();
        assert!(readers.iter().all(|reader| reader.text == sent));
    }
}

/// A member's session, and the text that it has received so far.
struct Reader {
    client: Client,
    text: String,
}

impl Reader {
    fn connect(node: &Node, user: &str) -> Self {
        Self {
            client: Client::welcomed(&node.url(user)).0,
            text: String::new(),
        }
    }

    /// Reads until at least `words` words have arrived.
    fn read_words(&mut self, words: u32) {
        let text = |value: &Value| value.as_str().expect("a text").to_owned();
        while self.text.len() < words as usize * WORD_BYTES {
            let event = self.client.recv_json(TIMEOUT);
            match event["type"].as_str() {
                Some("message") => self.text += &text(&event["body"]),
                Some("appended") => self.text += &text(&event["text"]),
                Some("changed") => self.text = text(&event["message"]["body"]),
                _ => panic!("unexpected: {event}"),
            }
        }
    }
}
