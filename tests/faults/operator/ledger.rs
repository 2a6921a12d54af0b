//! The safety checker: records accepted messages, and compares them with what nodes serve.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Mutex, MutexGuard};
use std::{fs, thread};

use ringpost_testkit::{Node, http};
use serde_json::{Value, json};

/// Number of inboxes: enough for each pair of five nodes to hold both replicas of a few.
pub const USERS: usize = 48;

/// Shared by all ledgers, so that one cluster's message cannot pass for another's.
static NEXT_ID: AtomicUsize = AtomicUsize::new(0);

/// User numbers, below [`USERS`].
pub type Users = BTreeSet<usize>;
type Ids = BTreeSet<String>;

/// The IDs of the messages that one cluster has accepted, by recipient.
#[derive(Default)]
pub struct Ledger(Mutex<BTreeMap<usize, Ids>>);

impl Ledger {
    fn accepted(&self) -> MutexGuard<'_, BTreeMap<usize, Ids>> {
        self.0.lock().expect("not poisoned")
    }

    /// Sends a new message to each of these users. Returns those for whom it was not accepted.
    pub fn write(&self, admin: SocketAddr, users: &Users) -> Users {
        let id = format!("m{}", NEXT_ID.fetch_add(1, Ordering::Relaxed));
        let messages = users.iter().map(|&user| {
            let to = json!({"user": format!("user{user}")});
            json!({"from": "shop", "to": to, "id": id, "body": format!("|{user}:{id}|")})
        });
        let request = messages.collect::<Value>().to_string();
        let response = http::call(admin, ("POST", "/v1/send"), &[], request.as_bytes());
        let response = response.ok().filter(|response| response.status == 200);
        let receipts = response.map_or(Value::Null, |response| response.json());
        let mut failed = Users::new();
        for (index, &user) in users.iter().enumerate() {
            if receipts[index]["status"] == "accepted" {
                self.accepted().entry(user).or_default().insert(id.clone());
            } else {
                failed.insert(user);
            }
        }
        failed
    }

    /// Reads all inboxes through a node, and returns the unavailable ones.
    ///
    /// # Panics
    /// If the node serves an inbox without a message that was accepted before this call.
    pub fn audit(&self, node: &Node) -> Users {
        let accepted = self.accepted().clone();
        // In parallel, because each unavailable inbox may take the whole request timeout.
        let inboxes: Vec<_> = thread::scope(|scope| {
            let read = |&user| scope.spawn(move || read_inbox(node.admin, user));
            let readers: Vec<_> = accepted.keys().map(read).collect();
            let results = readers.into_iter().map(thread::ScopedJoinHandle::join);
            results.map(|inbox| inbox.expect("a valid page")).collect()
        });
        let mut unavailable = Users::new();
        let mut lost = BTreeMap::new();
        for ((&user, ids), inbox) in accepted.iter().zip(inboxes) {
            match inbox {
                Some(served) if ids.is_subset(&served) => {}
                Some(served) => _ = lost.insert(user, ids - &served),
                None => _ = unavailable.insert(user),
            }
        }
        assert!(
            lost.is_empty(),
            "safety: {} serves {} inboxes without accepted messages, such as {:?}",
            node.id,
            lost.len(),
            lost.first_key_value(),
        );
        unavailable
    }

    /// Records an operator's consent to lose what these users have received so far.
    pub fn accept_loss(&self, users: &Users) {
        self.accepted().retain(|user, _| !users.contains(user));
    }

    /// Returns the accepted messages of these users, in the format of [`assert_on_disk`].
    pub fn bodies(&self, users: &Users) -> Vec<String> {
        let accepted = self.accepted();
        let inboxes = accepted.iter().filter(|(user, _)| users.contains(user));
        inboxes
            .flat_map(|(user, ids)| ids.iter().map(move |id| format!("{user}:{id}")))
            .collect()
    }
}

pub fn all_users() -> Users {
    (0..USERS).collect()
}

/// Checks that the files in a stopped node's directory contain these message bodies.
pub fn assert_on_disk(directory: &Path, bodies: &[String]) {
    assert!(!bodies.is_empty(), "there are no messages to look for");
    let files = fs::read_dir(directory).expect("the directory exists");
    let contents = files.flatten().flat_map(|file| fs::read(file.path()));
    let bytes = contents.collect::<Vec<_>>().concat();
    let found: BTreeSet<_> = bytes.split(|&byte| byte == b'|').collect();
    let lost = bodies.iter().find(|body| !found.contains(body.as_bytes()));
    assert_eq!(lost, None, "safety: {} lost data", directory.display());
}

/// Returns the message IDs in an inbox, or `None` if it is unavailable.
fn read_inbox(admin: SocketAddr, user: usize) -> Option<Ids> {
    let text = |value: &Value| value.as_str().expect("a string").to_owned();
    let mut ids = Ids::new();
    let mut before = String::new();
    loop {
        let target = format!("/v1/users/user{user}/messages?limit=1000{before}");
        let response = http::get(admin, &target).ok()?;
        if matches!(response.status, 429 | 503 | 504) {
            return None;
        }
        assert_eq!(response.status, 200, "{target}: {}", response.text());
        let page = response.json();
        let messages = page["messages"].as_array().expect("a list");
        ids.extend(messages.iter().map(|message| text(&message["id"])));
        if page["more"] != true {
            return Some(ids);
        }
        let oldest = &messages[0];
        before = format!("&before={}:{}", text(&oldest["epoch"]), oldest["offset"]);
    }
}
