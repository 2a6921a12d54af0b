//! The users: WebSocket clients that send, read and acknowledge. Some of them leave from time to time, and resume.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost::client::{Client, Event, Position, Recipient, SendOptions};
use ringpost_testkit::{Cluster, PATIENCE, promised, wait_until};
use serde_json::json;
use serde_json::value::to_raw_value;
use tokio::runtime::{Builder, Runtime};
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::ledger::{Connection, Message, SharedLedger, Stream, User};
use crate::{NODES, login};

/// Size of a body, in bytes.
pub const BODY_BYTES: usize = 1000;
/// Number of inboxes that each user writes to, besides its room.
const FRIENDS: usize = 4;
/// One of so many users leaves from time to time. So a room has at most one of them.
const TRAVELLERS: usize = 3 * NODES + 1;
/// Longest stay and longest absence of such a user, in milliseconds.
const STAY_MS: u64 = 60_000;
const ABSENCE_MS: u64 = 30_000;

/// The names of all users. Each room has a member on each node, so a fault never takes away all of its members.
#[derive(Debug)]
pub struct Names(Vec<String>);

impl Names {
    fn spread_over(cluster: &Cluster, count: usize) -> Self {
        let owner = |name: &str| {
            cluster.nodes[0]
                .get_admin(&format!("/v1/users/{name}"))
                .json()["owner"]
                .take()
        };
        let name = |user: User| {
            let mut names = (0..).map(|attempt| format!("u{user}-{attempt}"));
            let name = names.find(|name| owner(name) == cluster.nodes[user % NODES].id);
            name.expect("each node owns users")
        };
        Self((0..count.next_multiple_of(NODES)).map(name).collect())
    }

    /// Returns the number of users.
    pub fn count(&self) -> usize {
        self.0.len()
    }

    /// Returns the name of a user.
    pub fn user(&self, user: User) -> &str {
        &self.0[user]
    }

    /// Returns the name of a stream.
    pub fn recipient(&self, stream: Stream) -> Recipient {
        match stream {
            Stream::Inbox(user) => Recipient::user(self.user(user)),
            Stream::Room(room) => Recipient::Room(format!("r{room}")),
        }
    }

    /// Returns all streams that a user writes to.
    pub fn targets(&self, user: User) -> [Stream; FRIENDS + 1] {
        std::array::from_fn(|place| match place {
            0 => Stream::room_of(user),
            _ => Stream::Inbox((user + 7 * place) % self.count()),
        })
    }
}

fn user_named(name: &str) -> Option<User> {
    name.strip_prefix('u')?.split('-').next()?.parse().ok()
}

/// Returns true if this is the name of a user of the load, and not of the conversations.
pub fn is_user(name: &str) -> bool {
    user_named(name).is_some()
}

/// Returns the stream with this name, which is `inbox:USER` or `room:NAME`.
pub fn stream(name: &str) -> Stream {
    let stream = match name.strip_prefix("inbox:") {
        Some(user) => user_named(user).map(Stream::Inbox),
        None => name
            .strip_prefix("room:r")
            .and_then(|room| room.parse().ok().map(Stream::Room)),
    };
    stream.expect("the stream is one of the load")
}

/// Returns the message with this sender and id in a stream.
pub fn message(from: &str, id: &str, to: Stream) -> Message {
    Message {
        number: id.parse().expect("the id is a number"),
        from: user_named(from).expect("the sender is one of the users"),
        to,
    }
}

/// What the tasks of all users share.
struct Users {
    names: Arc<Names>,
    urls: Vec<String>,
    ledger: SharedLedger,
    /// The client of each user that is there and has joined its room.
    present: Mutex<Vec<Option<Client>>>,
    /// Cancelled when nobody may leave any more.
    stay: CancellationToken,
}

/// All users, on a thread of their own. They end when this is dropped.
pub struct Load {
    pub ledger: SharedLedger,
    pub names: Arc<Names>,
    rate: u32,
    users: Arc<Users>,
    runtime: Runtime,
}

impl Load {
    /// Connects a user for each message of a second, and waits until all are in their rooms.
    pub fn connect(cluster: &Cluster, rate: u32) -> Self {
        let names = Arc::new(Names::spread_over(cluster, (rate as usize).max(60)));
        let urls = cluster
            .nodes
            .iter()
            .map(|node| format!("ws://{}", node.listen));
        let users = Arc::new(Users {
            names: Arc::clone(&names),
            urls: urls.collect(),
            ledger: SharedLedger::default(),
            present: Mutex::new(vec![None; names.count()]),
            stay: CancellationToken::new(),
        });
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let (joined, all_joined) = std::sync::mpsc::channel::<()>();
        for user in 0..names.count() {
            runtime.spawn(Arc::clone(&users).live(user, joined.clone()));
        }
        let mut count = 0;
        wait_until(promised(6 * PATIENCE), "all users have joined", || {
            count += all_joined.try_iter().count();
            count == names.count()
        });
        Self {
            ledger: users.ledger.clone(),
            names,
            rate,
            users,
            runtime,
        }
    }

    /// Sends at the rate from now on, whatever becomes of the messages.
    pub fn send_for(&self, duration: Duration) {
        self.runtime
            .spawn(Arc::clone(&self.users).send(self.rate, duration));
    }

    /// Ends all absences, and allows no more.
    pub fn call_all_back(&self) {
        self.users.stay.cancel();
    }
}

/// Where a user that has left goes on.
#[derive(Default)]
struct Bookmarks {
    inbox: Option<Position>,
    room: Option<Position>,
}

impl Users {
    fn set_client(&self, user: User, client: Option<Client>) {
        self.present.lock().expect("no task has panicked")[user] = client;
    }

    /// Returns the next user after this one that is there.
    fn next_present(&self, after: User) -> (User, Client) {
        let present = self.present.lock().expect("no task has panicked");
        let mut users = (1..=present.len()).map(|step| (after + step) % present.len());
        let next = users.find_map(|user| Some((user, present[user].clone()?)));
        next.expect("most users never leave")
    }

    async fn send(self: Arc<Self>, rate: u32, duration: Duration) {
        // Random text, so that a disk or a link that compresses gains no more than with real messages.
        let text: String = (0..64 * BODY_BYTES)
            .map(|_| rand::random_range('a'..='z'))
            .collect();
        let mut ticks = interval(Duration::from_millis(10));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let (began, mut sent, mut from) = (Instant::now(), 0, 0);
        while began.elapsed() < duration {
            ticks.tick().await;
            let due = began.elapsed().min(duration).as_millis() * u128::from(rate) / 1000;
            // After a pause, at most a second is made up for.
            sent = sent.max(due.saturating_sub(rate.into()));
            while sent < due {
                sent += 1;
                let client;
                (from, client) = self.next_present(from);
                let to = self.names.targets(from)[rand::random_range(0..=FRIENDS)];
                let body = &text[rand::random_range(0..text.len() - BODY_BYTES)..];
                let body = to_raw_value(&body[..BODY_BYTES - 2]).expect("a text is JSON");
                let number = self.ledger.lock().send(from, to, Instant::now()).number;
                let options = SendOptions::default().id(&number.to_string());
                let (to, ledger) = (self.names.recipient(to), self.ledger.clone());
                let receipt = client.start_send(&to, &body, options).await;
                tokio::spawn(async move {
                    match async { receipt?.await }.await {
                        Ok(_) => ledger.lock().accept(number),
                        Err(error) => ledger.lock().fail(number, &error.to_string()),
                    }
                });
            }
        }
    }

    /// Is one user for the whole run. Reports its first join to `joined`.
    async fn live(self: Arc<Self>, user: User, joined: std::sync::mpsc::Sender<()>) {
        let Recipient::Room(room) = self.names.recipient(Stream::room_of(user)) else {
            unreachable!("this stream is a room");
        };
        let (mut bookmarks, mut joined) = (Bookmarks::default(), Some(joined));
        loop {
            let not_before = Instant::now();
            let client = self.connect(user, bookmarks.inbox.take()).await;
            let mut reading = pin!(self.read(user, &client, not_before));
            let visit = async {
                self.join(user, &client, &room, bookmarks.room.as_ref())
                    .await;
                self.set_client(user, Some(client.clone()));
                if let Some(joined) = joined.take() {
                    joined.send(()).expect("the start waits for all users");
                }
                if !user.is_multiple_of(TRAVELLERS) || !self.pause(STAY_MS).await {
                    std::future::pending::<()>().await;
                }
                self.set_client(user, None);
                // A send that has just chosen this client reaches it first.
                sleep(Duration::from_millis(100)).await;
            };
            tokio::select! {
                () = &mut reading => unreachable!("reading has no end"),
                () = visit => {}
            }
            bookmarks = Bookmarks {
                // Without a position the user gets what it has not acknowledged.
                inbox: client.position().filter(|_| rand::random()),
                room: client.room_position(&room).or(bookmarks.room),
            };
            client.close().await;
            self.pause(ABSENCE_MS).await;
        }
    }

    /// Waits for a random time. Returns false if all users are called back before.
    async fn pause(&self, max_ms: u64) -> bool {
        let time = Duration::from_millis(rand::random_range(max_ms / 6..max_ms));
        self.stay.run_until_cancelled(sleep(time)).await.is_some()
    }

    async fn connect(&self, user: User, resume: Option<Position>) -> Client {
        let claims =
            json!({"sub": self.names.user(user), "rooms": {"*": "rw"}, "users": {"*": "w"}});
        let mut options = login::options(&claims);
        options.also.clone_from(&self.urls);
        options.resume = resume;
        options.keep_trying = true;
        options.backoff_max = Duration::from_secs(2);
        // Longer than a node takes for any receipt.
        options.close_timeout = Duration::from_secs(20);
        // A removed message that comes again must be seen.
        options.seen_max = 0;
        let connected = Client::connect(&self.urls[user % NODES], options).await;
        connected.expect("the client keeps trying")
    }

    async fn join(&self, user: User, client: &Client, room: &str, since: Option<&Position>) {
        loop {
            let asked = Instant::now();
            match client.join_since(room, since).await {
                Ok(joined) if joined.recovered == Some(false) => {
                    return self.ledger.lock().tell_gap(user, Instant::now());
                }
                Ok(_) => return,
                Err(error) => self
                    .ledger
                    .lock()
                    .reject(asked, &format!("join {room}: {error}")),
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Takes the events of a client for ever. The client acknowledges what is taken.
    async fn read(&self, user: User, client: &Client, not_before: Instant) {
        let on = Connection { not_before };
        while let Some(event) = client.next().await {
            let (mut ledger, now) = (self.ledger.lock(), Instant::now());
            match event {
                Event::Message(received) => {
                    assert_eq!(received.body.len(), BODY_BYTES, "{received:?}");
                    let to = received
                        .room()
                        .map_or(Stream::Inbox(user), |_| Stream::room_of(user));
                    ledger.deliver(message(&received.from, &received.id, to), user, on, now);
                }
                Event::RoomGap { .. } => ledger.tell_gap(user, now),
                Event::Ended(error) => ledger.reject(now, &format!("user {user}: {error}")),
                _ => {}
            }
        }
        // The messages of this user count as lost from now on.
        std::future::pending::<()>().await;
    }
}
