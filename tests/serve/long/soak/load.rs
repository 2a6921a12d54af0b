//! The steady load: WebSocket clients that send, read and acknowledge messages. Some of them
//! periodically disconnect and resume.

use std::pin::pin;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use ringpost::client::{Client, Event, Position, Recipient, SendOptions};
use ringpost_testkit::ledger::{Ledger, Message, SharedLedger, Stream, User};
use ringpost_testkit::{Cluster, Rng, TIMEOUT, background_runtime, scaled, wait_until};
use serde_json::json;
use serde_json::value::to_raw_value;
use tokio::runtime::Runtime;
use tokio::time::{MissedTickBehavior, interval, sleep};
use tokio_util::sync::CancellationToken;

use crate::{NODES, login};

/// Size of a JSON-encoded message body.
pub const BODY_BYTES: usize = 1000;
/// Number of inboxes that each user writes to, in addition to its room.
const FRIENDS: usize = 4;
/// One in this many users periodically disconnects, so no room has more than one such member.
const INTERMITTENT_EVERY: usize = 3 * NODES + 1;
/// Maximum time that such a user stays online and offline.
const ONLINE_MAX_MS: u64 = 60_000;
const OFFLINE_MAX_MS: u64 = 30_000;

/// The user IDs, chosen so that each room has one member on every node. A fault therefore never
/// disconnects all members of a room.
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

    pub fn count(&self) -> usize {
        self.0.len()
    }

    pub fn user(&self, user: User) -> &str {
        &self.0[user]
    }

    /// Returns the recipient that addresses a stream.
    pub fn recipient(&self, stream: Stream) -> Recipient {
        match stream {
            Stream::Inbox(user) => Recipient::user(self.user(user)),
            Stream::Room(room) => Recipient::Room(format!("r{room}")),
        }
    }

    /// Returns the streams that a user writes to.
    pub fn targets(&self, user: User) -> [Stream; FRIENDS + 1] {
        std::array::from_fn(|index| match index {
            0 => Stream::room_of(user),
            _ => Stream::Inbox((user + 7 * index) % self.count()),
        })
    }
}

fn parse_user(name: &str) -> Option<User> {
    name.strip_prefix('u')?.split('-').next()?.parse().ok()
}

/// Returns whether a user ID belongs to the steady load rather than to the conversations.
pub fn is_user(name: &str) -> bool {
    parse_user(name).is_some()
}

/// Parses a stream name of the form `inbox:USER` or `room:NAME`.
pub fn stream(name: &str) -> Stream {
    let stream = match name.strip_prefix("inbox:") {
        Some(user) => parse_user(user).map(Stream::Inbox),
        None => name
            .strip_prefix("room:r")
            .and_then(|room| room.parse().ok().map(Stream::Room)),
    };
    stream.expect("the stream belongs to the load")
}

/// Reconstructs a message's ledger identity from its sender and ID.
pub fn message(from: &str, id: &str, to: Stream) -> Message {
    Message {
        number: id.parse().expect("the ID is a number"),
        from: parse_user(from).expect("the sender belongs to the load"),
        to,
    }
}

/// State shared by all user tasks.
struct Users {
    names: Arc<Names>,
    urls: Vec<String>,
    rng: Rng,
    ledger: SharedLedger,
    /// The client of each user who is online and has joined its room.
    online: Mutex<Vec<Option<Client>>>,
    /// Canceled once all users must come online and stay there.
    stay_online: CancellationToken,
}

/// All users, running on a dedicated thread until this is dropped.
pub struct Load {
    pub ledger: SharedLedger,
    pub names: Arc<Names>,
    rate: u32,
    users: Arc<Users>,
    runtime: Runtime,
}

impl Load {
    /// Connects `rate` users (at least 60), and waits until all have joined their rooms.
    pub fn connect(cluster: &Cluster, rate: u32, rng: Rng) -> Self {
        let names = Arc::new(Names::spread_over(cluster, (rate as usize).max(60)));
        let users = Arc::new(Users {
            names: Arc::clone(&names),
            urls: cluster.client_urls(),
            rng,
            ledger: SharedLedger::new(Ledger::with_feed()),
            online: Mutex::new(vec![None; names.count()]),
            stay_online: CancellationToken::new(),
        });
        let runtime = background_runtime();
        let (joined, all_joined) = std::sync::mpsc::channel::<()>();
        for user in 0..names.count() {
            runtime.spawn(Arc::clone(&users).run_user(user, joined.clone()));
        }
        let mut count = 0;
        wait_until(scaled(6 * TIMEOUT), "all users have joined", || {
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

    /// Starts sending at a fixed rate, regardless of receipts.
    pub fn send_for(&self, duration: Duration) {
        self.runtime
            .spawn(Arc::clone(&self.users).send(self.rate, duration));
    }

    /// Brings all users online for the rest of the run.
    pub fn keep_all_online(&self) {
        self.users.stay_online.cancel();
    }
}

/// The positions from which a disconnected user resumes.
#[derive(Default)]
struct Bookmarks {
    inbox: Option<Position>,
    room: Option<Position>,
}

impl Users {
    fn set_client(&self, user: User, client: Option<Client>) {
        self.online.lock().expect("no task has panicked")[user] = client;
    }

    /// Returns the next online user after `after`, wrapping around.
    fn next_online(&self, after: User) -> (User, Client) {
        let online = self.online.lock().expect("no task has panicked");
        let mut users = (1..=online.len()).map(|step| (after + step) % online.len());
        let next = users.find_map(|user| Some((user, online[user].clone()?)));
        next.expect("most users are always online")
    }

    async fn send(self: Arc<Self>, rate: u32, duration: Duration) {
        // Use random text, so that compression gains no more than it would on real messages.
        let text: String = (0..64 * BODY_BYTES)
            .map(|_| self.rng.range('a'..='z'))
            .collect();
        let mut ticks = interval(Duration::from_millis(10));
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let started_at = Instant::now();
        let mut sent = 0;
        let mut from = 0;
        while started_at.elapsed() < duration {
            ticks.tick().await;
            let due = started_at.elapsed().min(duration).as_millis() * u128::from(rate) / 1000;
            // After a stall, catch up on at most one second of messages.
            sent = sent.max(due.saturating_sub(rate.into()));
            while sent < due {
                sent += 1;
                let client;
                (from, client) = self.next_online(from);
                let to = self.names.targets(from)[self.rng.range(0..=FRIENDS)];
                let body = &text[self.rng.range(0..text.len() - BODY_BYTES)..];
                let body = to_raw_value(&body[..BODY_BYTES - 2]).expect("a string is valid JSON");
                let number = self.ledger.lock().send(from, to, Instant::now()).number;
                let options = SendOptions::default().id(&number.to_string());
                let to = self.names.recipient(to);
                let ledger = self.ledger.clone();
                let receipt = client.start_send(&to, &body, options).await;
                tokio::spawn(async move {
                    match async { receipt?.await }.await {
                        Ok(_) => ledger.lock().accept(number, Instant::now()),
                        Err(error) => {
                            let reason = error.to_string();
                            let now = Instant::now();
                            ledger
                                .lock()
                                .fail(number, &reason, error.is_definite(), now);
                        }
                    }
                });
            }
        }
    }

    /// Simulates one user for the whole run. Signals `joined` after its first join.
    async fn run_user(self: Arc<Self>, user: User, joined: std::sync::mpsc::Sender<()>) {
        let Recipient::Room(room) = self.names.recipient(Stream::room_of(user)) else {
            unreachable!("this stream is a room");
        };
        let mut bookmarks = Bookmarks::default();
        let mut joined = Some(joined);
        loop {
            let connected_at = Instant::now();
            let client = self.connect(user, bookmarks.inbox.take()).await;
            let mut reading = pin!(self.read(user, &client, connected_at));
            let session = async {
                self.join(user, &client, &room, bookmarks.room.as_ref())
                    .await;
                self.set_client(user, Some(client.clone()));
                if let Some(joined) = joined.take() {
                    joined.send(()).expect("the start waits for all users");
                }
                if !user.is_multiple_of(INTERMITTENT_EVERY) || !self.pause(ONLINE_MAX_MS).await {
                    std::future::pending::<()>().await;
                }
                self.set_client(user, None);
                // Let a send that has just picked this client go through.
                sleep(Duration::from_millis(100)).await;
            };
            tokio::select! {
                () = &mut reading => unreachable!("reading never returns"),
                () = session => {}
            }
            bookmarks = Bookmarks {
                // Resume by position half of the time. Otherwise, everything unacknowledged is
                // redelivered.
                inbox: client.position().filter(|_| self.rng.chance(0.5)),
                room: client.room_position(&room).or(bookmarks.room),
            };
            client.close().await;
            self.pause(OFFLINE_MAX_MS).await;
        }
    }

    /// Sleeps for a random time. Returns `false` if interrupted by [`Load::keep_all_online`].
    async fn pause(&self, max_ms: u64) -> bool {
        let time = Duration::from_millis(self.rng.range(max_ms / 6..max_ms));
        self.stay_online
            .run_until_cancelled(sleep(time))
            .await
            .is_some()
    }

    async fn connect(&self, user: User, resume: Option<Position>) -> Client {
        let claims =
            json!({"sub": self.names.user(user), "rooms": {"*": "rw"}, "users": {"*": "w"}});
        let mut options = login::options(&claims);
        options.fallback_urls.clone_from(&self.urls);
        options.resume = resume;
        options.keep_trying = true;
        options.backoff_max = Duration::from_secs(2);
        // Longer than a node can take to send any receipt.
        options.close_timeout = Duration::from_secs(20);
        // Disable client-side deduplication, which would hide an erased message that reappears.
        options.seen_max = 0;
        let connected = Client::connect(&self.urls[user % NODES], options).await;
        connected.expect("the client keeps trying")
    }

    async fn join(&self, user: User, client: &Client, room: &str, since: Option<&Position>) {
        loop {
            let requested_at = Instant::now();
            match client.join_since(room, since).await {
                Ok(joined) if joined.recovered == Some(false) => {
                    return self.ledger.lock().announce_gap(user, Instant::now());
                }
                Ok(_) => return,
                Err(error) => self
                    .ledger
                    .lock()
                    .reject(requested_at, format_args!("join {room}: {error}")),
            }
            sleep(Duration::from_secs(1)).await;
        }
    }

    /// Consumes a client's events, which also acknowledges them. Never returns.
    async fn read(&self, user: User, client: &Client, connected_at: Instant) {
        while let Some(event) = client.next().await {
            let mut ledger = self.ledger.lock();
            let now = Instant::now();
            match event {
                Event::Message(received) => {
                    assert_eq!(received.body.len(), BODY_BYTES, "{received:?}");
                    let to = match received.room() {
                        Some(_) => Stream::room_of(user),
                        None => Stream::Inbox(user),
                    };
                    let message = message(&received.from, &received.id, to);
                    ledger.deliver(message, user, connected_at, now);
                }
                Event::RoomGap { .. } => ledger.announce_gap(user, now),
                Event::Ended(error) => ledger.reject(now, format_args!("user {user}: {error}")),
                _ => {}
            }
        }
        // The client has terminated, so this user's messages will be reported as lost.
        std::future::pending::<()>().await;
    }
}
