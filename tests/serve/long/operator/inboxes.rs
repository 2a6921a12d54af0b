//! The workload and its safety check: writes to a fixed set of inboxes, and compares what nodes
//! serve with the ledger.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;
use std::{fs, thread};

use ringpost_testkit::ledger::{Message, SharedLedger, Stream, User};
use ringpost_testkit::{Node, backend, http};
use serde_json::{Value, json};

/// Number of inboxes: enough for every pair of five nodes to hold both replicas of a few.
pub const USERS: usize = 48;
/// The ledger's index for the backend, which sends all messages.
const SENDER: User = USERS;

pub type Users = BTreeSet<User>;

pub fn all_users() -> Users {
    (0..USERS).collect()
}

/// The inboxes of one cluster.
#[derive(Clone)]
pub struct Inboxes {
    /// A unique prefix for message IDs, so that one cluster's message cannot pass for another's.
    prefix: String,
    ledger: SharedLedger,
}

impl Inboxes {
    pub fn new() -> Self {
        static NEXT: AtomicUsize = AtomicUsize::new(0);
        let ledger = SharedLedger::default();
        // Any write may fail as far as safety is concerned. Liveness is checked separately.
        ledger.lock().begin_fault();
        Self {
            prefix: format!("m{}-", NEXT.fetch_add(1, Ordering::Relaxed)),
            ledger,
        }
    }

    /// Sends one message to each user. Returns the users whose message was not accepted.
    pub fn write(&self, admin: SocketAddr, users: &Users) -> Users {
        let register = |&user| {
            self.ledger
                .lock()
                .send(SENDER, Stream::Inbox(user), Instant::now())
        };
        let messages: Vec<_> = users.iter().map(register).collect();
        let request = users.iter().zip(&messages).map(|(user, message)| {
            let id = format!("{}{}", self.prefix, message.number);
            let to = json!({"user": format!("user{user}")});
            json!({"from": "shop", "to": to, "id": id, "body": format!("|{id}|")})
        });
        let request = request.collect::<Value>().to_string();
        let receipts = match http::call(admin, ("POST", "/v1/send"), &[], request.as_bytes()) {
            Ok(response) if response.status == 200 => response.json(),
            _ => Value::Null,
        };
        let mut ledger = self.ledger.lock();
        let mut failed = Users::new();
        for (index, (&user, message)) in users.iter().zip(messages).enumerate() {
            if receipts[index]["status"] == "accepted" {
                ledger.accept(message.number, Instant::now());
            } else {
                ledger.fail(message.number, "not accepted", false, Instant::now());
                failed.insert(user);
            }
        }
        failed
    }

    /// Returns the accepted messages. No client reads the inboxes, so all of them are undelivered.
    fn accepted(&self) -> Vec<(User, Message)> {
        let with_recipient = |message: Message| match message.to {
            Stream::Inbox(user) => (user, message),
            Stream::Room(_) => unreachable!("this workload has no rooms"),
        };
        self.ledger
            .lock()
            .undelivered()
            .map(with_recipient)
            .collect()
    }

    /// Reads every non-empty inbox through `node`, and returns those that are unavailable.
    ///
    /// # Panics
    /// If the node serves an inbox that lacks a message accepted before this call.
    pub fn audit(&self, node: &Node) -> Users {
        let read_at = Instant::now();
        let users: Users = self.accepted().into_iter().map(|(user, _)| user).collect();
        // Read in parallel, because each unavailable inbox may take the full request timeout.
        let inboxes: Vec<_> = thread::scope(|scope| {
            let read = |&user| scope.spawn(move || self.read(node.admin, user));
            let readers: Vec<_> = users.iter().map(read).collect();
            readers
                .into_iter()
                .map(|reader| reader.join().expect("a valid page"))
                .collect()
        });
        let mut ledger = self.ledger.lock();
        let mut unavailable = Users::new();
        for (user, inbox) in users.into_iter().zip(inboxes) {
            if let Some(stored) = inbox {
                ledger.check_stored(Stream::Inbox(user), &stored, read_at, &node.id);
            } else {
                unavailable.insert(user);
            }
        }
        let violations = &ledger.findings.violations;
        assert!(violations.is_empty(), "safety:\n{violations}");
        unavailable
    }

    /// Returns the numbers of this cluster's messages in an inbox, or `None` if it is unavailable.
    fn read(&self, admin: SocketAddr, user: User) -> Option<BTreeSet<usize>> {
        let mut numbers = BTreeSet::new();
        let mut cursor = Some(String::new());
        while let Some(before) = cursor {
            let target = format!("/v1/users/user{user}/messages?limit=1000{before}");
            let response = http::get(admin, &target).ok()?;
            if matches!(response.status, 429 | 503 | 504) {
                return None;
            }
            assert_eq!(response.status, 200, "{target}: {}", response.text());
            let page = response.json();
            for message in page["messages"].as_array().expect("a list") {
                let id = message["id"].as_str().expect("a string");
                if let Some(number) = id.strip_prefix(&self.prefix) {
                    numbers.insert(number.parse().expect("a message number"));
                }
            }
            cursor = backend::older_page(&page);
        }
        Some(numbers)
    }

    /// Records an operator's consent to lose everything that these users have been sent so far.
    pub fn accept_loss(&self, users: &Users) {
        for &user in users {
            self.ledger.lock().accept_loss(Stream::Inbox(user));
        }
    }

    /// Returns the bodies of these users' accepted messages, for [`assert_on_disk`].
    pub fn bodies(&self, users: &Users) -> Vec<String> {
        self.accepted()
            .into_iter()
            .filter(|(user, _)| users.contains(user))
            .map(|(_, message)| format!("{}{}", self.prefix, message.number))
            .collect()
    }
}

/// Asserts that the files in a stopped node's data directory contain these message bodies.
pub fn assert_on_disk(directory: &Path, bodies: &[String]) {
    assert!(!bodies.is_empty(), "there are no messages to look for");
    let files = fs::read_dir(directory).expect("the directory exists");
    let contents = files.flatten().flat_map(|file| fs::read(file.path()));
    let bytes = contents.collect::<Vec<_>>().concat();
    let found: BTreeSet<_> = bytes.split(|&byte| byte == b'|').collect();
    let lost = bodies.iter().find(|body| !found.contains(body.as_bytes()));
    assert_eq!(lost, None, "safety: {} lost data", directory.display());
}
