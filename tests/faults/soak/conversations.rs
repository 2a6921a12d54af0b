//! The conversations: users of their own, and a backend, act on rooms with members, and compare the cluster with each
//! room's [ledger](crate::room).
//!
//! A *desk* is a task that has one room at a time. It erases the room after a while, and begins the next one.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::Request;
use ringpost::client::{Change, ChangeOptions, Changed, Client, Event, Failure, Members};
use ringpost::client::{Message, Recipient, SendError, SendOptions, Target, http};
use ringpost_testkit::{Cluster, promised};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::archive::RoomReader;
use crate::ledger::{Connection, FEED_TIME, SharedLedger, User};
use crate::room::{Action, Author, CANCEL_TIME, Checks, Delivery, Listed, Room, Shown, Step};
use crate::{NODES, login, webhook};

/// Time between two actions of a desk.
const PACE: Duration = Duration::from_millis(500);
/// Messages a second of the main load for each desk and each user. With [`PACE`] the actions are a tenth of that load.
const RATE_PER_DESK: usize = 20;
/// Number of users that a desk chooses its members from. Each user is one of them at as many desks.
const USERS_PER_DESK: usize = 6;
/// `--max-rooms-per-user`. It is so low that entries which stay in a user's index soon cause refusals.
pub const ROOMS_PER_USER: usize = 3 * USERS_PER_DESK;
/// Least and greatest number of actions in a room.
const LIFETIME: std::ops::Range<Step> = 20..400;
/// Number of actions between two audits of a room.
const AUDIT_STEPS: Step = 25;
/// Time between two tries of an action.
const RETRY: Duration = Duration::from_millis(300);
/// Time in which a client gets what it lacks, outside faults. After a fault it may wait 5 s to repeat a request.
const CATCH_UP_TIME: Duration = Duration::from_secs(8);
/// Time between two looks at the screens of a room's members.
const POLL: Duration = Duration::from_millis(20);
/// Time between two looks at the archive.
const FEED_POLL: Duration = Duration::from_millis(250);
/// Time in which the desks end their last actions and audits, apart from waiting for the feed.
const FINISH_TIME: Duration = Duration::from_secs(120);
const ASSISTANT: &str = "assistant";

/// A request that has failed.
#[derive(Debug)]
struct Rejection {
    why: String,
}

impl From<SendError> for Rejection {
    fn from(error: SendError) -> Self {
        Self {
            why: error.to_string(),
        }
    }
}

/// All that one audit has read about a room.
struct Audit {
    members: Vec<User>,
    history: Vec<Shown>,
    /// For each user of the desk, the rooms of the desk in its list.
    lists: Vec<Vec<(String, Listed)>>,
}

/// What all desks and users share.
pub struct Office {
    admins: Vec<Target>,
    clients: Vec<Client>,
    /// The present room of each desk. Lock it before the ledger.
    rooms: Vec<Mutex<Room>>,
    ledger: SharedLedger,
    archive: RoomReader,
    is_over: CancellationToken,
}

/// All conversations, on a thread of their own. They end when this is dropped.
pub struct Conversations {
    pub office: Arc<Office>,
    desks: JoinSet<()>,
    runtime: Runtime,
}

impl Conversations {
    /// Connects the users, and starts the desks beside a main load of `rate` messages a second.
    pub fn start(cluster: &Cluster, ledger: &SharedLedger, archive: RoomReader, rate: u32) -> Self {
        let mut builder = Builder::new_multi_thread();
        let runtime = builder.worker_threads(1).enable_all().build();
        let runtime = runtime.expect("the runtime starts");
        let count = (rate as usize / RATE_PER_DESK).max(2 * USERS_PER_DESK);
        let nodes = cluster.nodes.iter();
        let urls: Vec<_> = nodes
            .clone()
            .map(|node| format!("ws://{}", node.listen))
            .collect();
        let admins = nodes.map(|node| node.admin.to_string().parse().expect("an address"));
        let not_before = Instant::now();
        let office = Arc::new(Office {
            admins: admins.collect(),
            clients: (0..count)
                .map(|user| runtime.block_on(connect(&urls, user)))
                .collect(),
            rooms: (0..count)
                .map(|desk| Mutex::new(new_room(desk, 0)))
                .collect(),
            ledger: ledger.clone(),
            archive,
            is_over: CancellationToken::new(),
        });
        let mut desks = JoinSet::new();
        for number in 0..count {
            runtime.spawn(Arc::clone(&office).listen(number, not_before));
            let desk = Desk {
                office: Arc::clone(&office),
                number,
                users: std::array::from_fn(|place| (number + place) % count),
                erased: 0,
                audited: not_before,
            };
            desks.spawn_on(desk.run(), runtime.handle());
        }
        Self {
            office,
            desks,
            runtime,
        }
    }

    /// Ends the actions, and audits all rooms that there are or have been. Returns false if a desk hangs or has panicked.
    pub fn finish(&mut self) -> bool {
        self.office.is_over.cancel();
        let all = async {
            while let Some(ended) = self.desks.join_next().await {
                ended.ok()?;
            }
            Some(())
        };
        let ended = async { timeout(promised(FINISH_TIME + FEED_TIME), all).await };
        self.runtime.block_on(ended) == Ok(Some(()))
    }
}

fn user_name(user: User) -> String {
    format!("member-{user}")
}

fn room_name(desk: usize, generation: usize) -> String {
    format!("desk-{desk}-{generation}")
}

/// Returns the first number in the name of a user or a room.
fn number_in(name: &str) -> usize {
    let number = name
        .split('-')
        .nth(1)
        .and_then(|digits| digits.parse().ok());
    number.expect("the name is one of ours")
}

/// Returns the id of a step's request. A sender must not use the same id in two rooms.
fn request_id(room: &str, step: Step) -> String {
    format!("{room}/{step}")
}

fn step_of(id: &str) -> Step {
    let step = id.split_once('/').and_then(|(_, step)| step.parse().ok());
    step.expect("the id is one of ours")
}

fn new_room(desk: usize, generation: usize) -> Room {
    Room::new(room_name(desk, generation), rand::random())
}

fn shown(message: &Message) -> Shown {
    Shown {
        id: step_of(&message.id),
        text: message.json().expect("the body is a text or null"),
        state: message.state,
    }
}

async fn connect(urls: &[String], user: User) -> Client {
    // Memberships are its only rights.
    let mut options = login::options(&json!({"sub": user_name(user)}));
    options.also = urls.to_vec();
    options.keep_trying = true;
    options.backoff_max = Duration::from_secs(2);
    // Deleted text that comes again must be seen.
    options.seen_max = 0;
    let connected = Client::connect(&urls[user % NODES], options).await;
    connected.expect("the client keeps trying")
}

impl Office {
    fn room(&self, desk: usize) -> MutexGuard<'_, Room> {
        self.rooms[desk]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    /// Hands an event `message` or `changed` of the webhook to the ledger of its room, unless that is erased.
    pub fn take_event(&self, event: webhook::Event) {
        let stream = event.stream.expect("a message has a stream");
        let mut room = self.room(number_in(&stream));
        if stream.strip_prefix("room:") == Some(&room.name) {
            let shown = Shown {
                id: step_of(&event.message_id.expect("a message has an id")),
                text: event.body,
                state: event.state,
            };
            room.take_event(event.id, event.version.expect("it has a version"), shown);
        }
    }

    /// Returns the archived messages of a room, the oldest first.
    async fn archived(&self, room: &str) -> Vec<Shown> {
        let rows = self.archive.rows(room).await.into_iter();
        let shown = rows.map(|(id, text, state)| Shown {
            id: step_of(&id),
            text,
            state,
        });
        shown.collect()
    }

    /// Checks all that reaches a user, for ever.
    async fn listen(self: Arc<Self>, user: User, not_before: Instant) {
        let on = Connection { not_before };
        while let Some(event) = self.clients[user].next().await {
            match event {
                Event::Message(message) => {
                    let Shown { id, text, .. } = shown(&message);
                    let what = Delivery::Message(text.as_deref());
                    self.deliver(user, on, &message.stream, id, what);
                }
                Event::Changed(Changed { message, .. }) => {
                    let Shown { id, text, .. } = shown(&message);
                    let what = Delivery::Changed(text.as_deref());
                    self.deliver(user, on, &message.stream, id, what);
                }
                Event::Appended(appended) => {
                    let id = step_of(&appended.target);
                    self.deliver(
                        user,
                        on,
                        &appended.stream,
                        id,
                        Delivery::Appended(&appended.text),
                    );
                }
                Event::Connected { .. } => {
                    (0..self.rooms.len()).for_each(|desk| self.room(desk).reconnected(user));
                }
                Event::RoomGap { room } => self.note_gap(user, &room),
                Event::Ended(error) => {
                    let what = format!("{}: {error}", user_name(user));
                    self.ledger.lock().reject(Instant::now(), &what);
                }
                _ => {}
            }
        }
    }

    /// Excuses what one user lacks in one room, if a fault explains the gap. Otherwise the next audit finds what is missing.
    fn note_gap(&self, user: User, name: &str) {
        let (mut room, mut ledger) = (self.room(number_in(name)), self.ledger.lock());
        let since = Instant::now().checked_sub(CATCH_UP_TIME);
        if room.name == name && since.is_some_and(|since| ledger.had_fault_since(since)) {
            room.excuse_gap(user);
            ledger.findings.conversations.gaps += 1;
        }
    }

    fn deliver(&self, user: User, on: Connection, stream: &str, id: Step, what: Delivery<'_>) {
        let (mut room, now) = (self.room(number_in(stream)), Instant::now());
        let text = what.text();
        // The ledger of an erased room is gone. The audits look for its messages.
        if stream.strip_prefix("room:") != Some(&room.name) {
            return;
        }
        let mut ledger = self.ledger.lock();
        room.deliver(user, id, what, &mut ledger.findings.conversations);
        if let Some(deleted) = room.deleted_at(id).filter(|_| text.is_some())
            && !on.may_still_bring(deleted, now)
        {
            let ago = now - deleted;
            let example =
                format!("{stream}: {text:?} reaches user {user} {ago:?} after its delete");
            ledger.findings.returned.add(example);
        }
    }

    /// Calls the API of a random node.
    async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<T, Rejection> {
        let node = &self.admins[rand::random_range(0..NODES)];
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let answer = http::send(node, request, None, body.into(), usize::MAX).await;
        let answer = answer.map_err(|error| Rejection {
            why: format!("{method} {path}: {error}"),
        })?;
        Ok(serde_json::from_slice(&answer).expect("the answer has the documented form"))
    }

    /// Sends a message or a change in the name of the assistant.
    async fn assist(&self, room: &str, id: &str, mut message: Value) -> Result<(), Rejection> {
        #[derive(Deserialize)]
        struct Receipt {
            error: Option<Failure>,
        }
        (message["from"], message["id"]) = (ASSISTANT.into(), id.into());
        message["to"] = json!({ "room": room });
        let receipt: Receipt = self.call("POST", "/v1/send", Some(message)).await?;
        receipt
            .error
            .map_or(Ok(()), |Failure { code, message, .. }| {
                Err(Rejection {
                    why: format!("{code}: {message}"),
                })
            })
    }

    /// Returns the members of a room, sorted.
    async fn members(&self, room: &str) -> Result<Vec<User>, Rejection> {
        let path = format!("/v1/rooms/{room}/members");
        let page: Members = self.call("GET", &path, None).await?;
        let mut users: Vec<_> = page
            .members
            .iter()
            .map(|member| number_in(&member.user))
            .collect();
        users.sort_unstable();
        Ok(users)
    }

    /// Returns all stored messages of a room, the oldest first.
    async fn history(&self, room: &str) -> Result<Vec<Shown>, Rejection> {
        #[derive(Deserialize)]
        struct Page {
            messages: Vec<Message>,
            more: bool,
        }
        let (mut all, mut before) = (Vec::new(), String::new());
        loop {
            let path = format!("/v1/rooms/{room}/messages?limit=1000{before}");
            let Page { messages, more } = self.call("GET", &path, None).await?;
            all.splice(..0, messages.iter().map(shown));
            match messages
                .first()
                .and_then(|message| message.position.as_ref())
            {
                Some(first) if more => before = format!("&before={}:{}", first.epoch, first.offset),
                _ => return Ok(all),
            }
        }
    }
}

/// The task that acts on one room at a time.
struct Desk {
    office: Arc<Office>,
    number: usize,
    users: [User; USERS_PER_DESK],
    /// Number of rooms that it has erased.
    erased: usize,
    /// The time of the room's last audit, or of its start.
    audited: Instant,
}

impl Desk {
    fn room(&self) -> MutexGuard<'_, Room> {
        self.office.room(self.number)
    }

    async fn run(mut self) {
        sleep(PACE.mul_f64(rand::random())).await;
        let mut ticks = interval(PACE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut lifetime = rand::random_range(LIFETIME);
        while !self.office.is_over.is_cancelled() {
            ticks.tick().await;
            let is_known = self.act().await;
            let step = self.room().step;
            let is_due = step.is_multiple_of(AUDIT_STEPS) || step >= lifetime;
            if is_known && (is_due || self.had_fault_since(self.audited)) {
                self.audit().await;
                if self.erased > 0 {
                    self.audit_erased(rand::random_range(0..self.erased)).await;
                }
            }
            if is_known && step >= lifetime {
                self.audit_feed().await;
            }
            if !is_known || step >= lifetime {
                self.erase().await;
                lifetime = rand::random_range(LIFETIME);
            }
        }
        self.audit().await;
        self.audit_feed().await;
        for generation in 0..self.erased {
            self.audit_erased(generation).await;
        }
    }

    fn had_fault_since(&self, time: Instant) -> bool {
        self.office.ledger.lock().had_fault_since(time)
    }

    /// Records a refusal. Returns true if a fault excuses it.
    fn rejected(&self, asked: Instant, what: impl Debug, rejection: &Rejection) -> bool {
        let what = format!("{}: {what:?}: {}", self.room().name, rejection.why);
        let mut ledger = self.office.ledger.lock();
        ledger.reject(asked, &what);
        ledger.had_fault_since(asked)
    }

    /// Carries out the next action. Returns false if it was given up, so that the state of the room is unknown.
    async fn act(&self) -> bool {
        let began = Instant::now();
        let action = self.room().choose(&self.users, began);
        let step = self.room().begin(action);
        loop {
            let asked = Instant::now();
            let Err(rejection) = self.attempt(action, step).await else {
                self.room().complete(action, began..Instant::now());
                self.office.ledger.lock().findings.conversations.actions += 1;
                return true;
            };
            let is_excused = self.rejected(asked, (step, action), &rejection);
            sleep(RETRY).await;
            if !is_excused || self.room().is_too_late(action, Instant::now()) {
                self.office.ledger.lock().findings.conversations.given_up += 1;
                return false;
            }
        }
    }

    async fn attempt(&self, action: Action, step: Step) -> Result<(), Rejection> {
        let (office, text) = (&self.office, &step.to_string());
        let (room, hides_history) = {
            let room = self.room();
            (&room.name.clone(), room.hides_history)
        };
        let (to, id) = (&Recipient::room(room), &request_id(room, step));
        let member = |user| format!("/v1/rooms/{room}/members/{}", user_name(user));
        let body = &*to_raw_value(text).expect("a text is JSON");
        let (user, target, change) = match action {
            Action::Add(user) => {
                let terms = Some(json!({"history": !hides_history}));
                return office
                    .call("PUT", &member(user), terms)
                    .await
                    .map(|IgnoredAny| ());
            }
            Action::Remove(user) => {
                return office
                    .call("DELETE", &member(user), None)
                    .await
                    .map(|IgnoredAny| ());
            }
            Action::Send(user) => {
                office.clients[user]
                    .send(to, text, SendOptions::default().id(id))
                    .await?;
                return Ok(());
            }
            Action::Read(user) => return self.read(user, room, step).await,
            Action::Open => {
                return office
                    .assist(room, id, json!({"body": text, "open": true}))
                    .await;
            }
            Action::Append { target, done } => {
                let (target, text) = (request_id(room, target), format!(" {step}"));
                let append =
                    json!({"type": "append", "target": target, "text": text, "done": done});
                return office.assist(room, id, append).await;
            }
            Action::Edit {
                author: Author::Assistant,
                target,
            } => {
                let edit =
                    json!({"type": "edit", "target": request_id(room, target), "body": text});
                return office.assist(room, id, edit).await;
            }
            Action::Delete {
                author: Author::Assistant,
                target,
            } => {
                let delete = json!({"type": "delete", "target": request_id(room, target)});
                return office.assist(room, id, delete).await;
            }
            Action::Edit {
                author: Author::User(user),
                target,
            } => (
                user,
                target,
                Change::Edit {
                    body,
                    mentions: None,
                },
            ),
            Action::Delete {
                author: Author::User(user),
                target,
            } => (user, target, Change::Delete),
            Action::Cancel { by, target } => (by, target, Change::Cancel { author: ASSISTANT }),
        };
        let (target, options) = (request_id(room, target), ChangeOptions::default().id(id));
        let receipt = office.clients[user].start_change(to, &target, change, options);
        receipt.await?.await?;
        Ok(())
    }

    /// Lets a member read all but the last zero to two messages. Each try of a step leaves out as many.
    async fn read(&self, user: User, room: &str, step: Step) -> Result<(), Rejection> {
        let (client, stream) = (&self.office.clients[user], format!("room:{room}"));
        let page = client.history(&stream, None, [1, 2, 3][step % 3]).await?;
        let Some(last) = page.messages.first() else {
            return Ok(());
        };
        // Before the request, which may fail and still count.
        self.room().read(user, shown(last).id);
        let position = last.position.as_ref().expect("the message is stored");
        Ok(client.read(room, position).await?)
    }

    async fn erase(&mut self) {
        let path = format!("/v1/rooms/{}", self.room().name);
        loop {
            let asked = Instant::now();
            match self.office.call("DELETE", &path, None).await {
                Ok(IgnoredAny) => break,
                Err(rejection) => self.rejected(asked, "erase", &rejection),
            };
            sleep(RETRY).await;
        }
        (self.erased, self.audited) = (self.erased + 1, Instant::now());
        *self.room() = new_room(self.number, self.erased);
        self.audit_erased(self.erased - 1).await;
    }

    /// Returns the result of queries that no fault has touched. In a fault, screens and lists may be behind.
    async fn outside_faults<T>(
        &self,
        queries: impl Future<Output = Result<T, Rejection>>,
        asked: Instant,
    ) -> Option<T> {
        let is_calm = || !self.had_fault_since(asked);
        if !is_calm() {
            return None;
        }
        let found = queries
            .await
            .map_err(|rejection| self.rejected(asked, "audit", &rejection));
        found.ok().filter(|_| is_calm())
    }

    /// Compares the members, the history, and the lists and screens of all users of the desk with the ledger.
    async fn audit(&mut self) {
        let asked = Instant::now();
        let Some(found) = self.outside_faults(self.query_room(), asked).await else {
            return;
        };
        let audited = std::mem::replace(&mut self.audited, asked);
        let follows_fault = self.had_fault_since(audited);
        let (room, mut ledger) = (self.room(), self.office.ledger.lock());
        let calm_from = asked.checked_sub(CANCEL_TIME.end);
        let was_calm = calm_from.is_some_and(|from| !ledger.had_fault_since(from));
        let checks: &mut Checks = &mut ledger.findings.conversations;
        checks.audits_after_faults += usize::from(follows_fault);
        room.check_screens(checks);
        room.check_members(&found.members, checks);
        room.check_history(&found.history, &(asked..Instant::now()), was_calm, checks);
        for (&user, list) in self.users.iter().zip(found.lists) {
            let (present, erased): (Vec<_>, Vec<_>) =
                list.into_iter().partition(|(name, _)| *name == room.name);
            if present.len() > 1 || !erased.is_empty() {
                let example = format!("user {user} lists {erased:?} beside {present:?}");
                checks.wrong_members.add(example);
            }
            let listed = present.first().map(|(_, listed)| listed);
            room.check_listed(user, listed, found.history.last(), checks);
        }
    }

    async fn query_room(&self) -> Result<Audit, Rejection> {
        let deadline = Instant::now() + promised(CATCH_UP_TIME);
        while self.room().screen_difference().is_some() && Instant::now() < deadline {
            sleep(POLL).await;
        }
        let room = self.room().name.clone();
        let mut found = Audit {
            members: self.office.members(&room).await?,
            history: self.office.history(&room).await?,
            lists: Vec::new(),
        };
        for user in self.users {
            let page = self.office.clients[user].rooms(None, 1000).await?;
            if !page.unavailable.is_empty() {
                let why = format!("{:?} are unavailable", page.unavailable);
                return Err(Rejection { why });
            }
            if page.unread
                != page
                    .rooms
                    .iter()
                    .map(|conversation| conversation.unread)
                    .sum::<u64>()
            {
                let example = format!("user {user} has a wrong sum: {page:?}");
                let findings = &mut self.office.ledger.lock().findings;
                findings.conversations.wrong_unread.add(example);
            }
            let own = page
                .rooms
                .into_iter()
                .filter(|conversation| number_in(&conversation.room) == self.number);
            let own = own.map(|conversation| {
                let unread = usize::try_from(conversation.unread).unwrap_or(usize::MAX);
                let last = conversation.last.as_ref().map(shown);
                (conversation.room, Listed { unread, last })
            });
            found.lists.push(own.collect());
        }
        Ok(found)
    }

    /// Waits until the webhook and the archive have all messages of the room in their last form. Faults excuse nothing here.
    async fn audit_feed(&self) {
        let (name, deadline) = (
            self.room().name.clone(),
            Instant::now() + promised(FEED_TIME),
        );
        loop {
            let rows = self.office.archived(&name).await;
            let differences = {
                let room = self.room();
                [&room.at_webhook(), &rows].map(|found| room.feed_difference(found))
            };
            if differences == [None, None] || Instant::now() > deadline {
                let findings = &mut self.office.ledger.lock().findings;
                findings.conversations.in_feed += rows.len();
                let violations = [&mut findings.not_at_webhook, &mut findings.not_archived];
                for (violations, difference) in violations.into_iter().zip(differences) {
                    if let Some(example) = difference {
                        violations.add(example);
                    }
                }
                return;
            }
            sleep(FEED_POLL).await;
        }
    }

    /// Checks that an erased room has no members and no messages, and waits until it has no rows in the archive.
    async fn audit_erased(&self, generation: usize) {
        let (office, room) = (&self.office, room_name(self.number, generation));
        let queries = async { Ok((office.members(&room).await?, office.history(&room).await?)) };
        let Some((members, history)) = self.outside_faults(queries, Instant::now()).await else {
            return;
        };
        let deadline = Instant::now() + promised(FEED_TIME);
        let mut rows = office.archived(&room).await;
        while !rows.is_empty() && Instant::now() < deadline {
            sleep(FEED_POLL).await;
            rows = office.archived(&room).await;
        }
        let findings = &mut office.ledger.lock().findings;
        findings.conversations.erased_rooms += 1;
        if !members.is_empty() || !history.is_empty() || !rows.is_empty() {
            let example =
                format!("{room} is erased, and has {members:?}, {history:?} and the rows {rows:?}");
            findings.returned.add(example);
        }
    }
}
