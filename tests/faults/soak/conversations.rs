//! The conversation workload: a separate set of users and a backend act on rooms with members, and
//! compare the cluster with each room's [model](crate::room).
//!
//! A *driver* is a task that works on one room at a time. After a random number of actions, it
//! erases the room and starts a new one. It audits the room after each fault, every [`AUDIT_STEPS`]
//! actions, and at the end of the run.

use std::fmt::Debug;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hyper::Request;
use ringpost::client::{Change, ChangeOptions, Changed, Client, Event, Failure, Members};
use ringpost::client::{Message, Recipient, SendError, SendOptions, Target, http};
use ringpost_testkit::ledger::{Findings, SharedLedger, User, may_be_in_flight};
use ringpost_testkit::{Cluster, Rng, background_runtime, scaled, violations};
use serde::Deserialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use serde_json::value::to_raw_value;
use serde_json::{Value, json};
use tokio::runtime::Runtime;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::archive::RoomReader;
use crate::room::{
    Action, Author, Checks, Delivery, ListEntry, MessageView, OPEN_TIMEOUT, Room, Step,
    WRONG_MEMBERS, WRONG_UNREAD,
};
use crate::{FEED_TIME, NODES, login, webhook};

/// Interval between a driver's actions.
const PACE: Duration = Duration::from_millis(500);
/// There is one driver and one user per this many messages per second of steady load. Given
/// [`PACE`], the actions add a tenth to that load.
const RATE_PER_DRIVER: usize = 20;
/// Size of the pool from which a driver picks members. Each user is in as many pools.
const POOL_SIZE: usize = 6;
/// `--max-rooms-per-user`: three times what a user needs, so that only leaked room list entries
/// can reach it.
pub const ROOMS_PER_USER: usize = 3 * POOL_SIZE;
/// `--passivate-after`. It exceeds [`PACE`], so a room is passivated only while its driver pauses.
pub const PASSIVATE_AFTER: Duration = Duration::from_secs(1);
/// Probability that a driver pauses before an action, and the length of the pause.
const PAUSE_CHANCE: f64 = 0.02;
const PAUSE: Duration = Duration::from_secs(3);
/// Range of the number of actions in a room's lifetime.
const LIFETIME: std::ops::Range<Step> = 20..400;
/// Number of actions between audits.
const AUDIT_STEPS: Step = 25;
/// Delay before retrying an action.
const RETRY_DELAY: Duration = Duration::from_millis(300);
/// Deadline for a client to catch up outside faults. After a fault, it may wait 5 s before retrying
/// a request.
const CATCH_UP_TIME: Duration = Duration::from_secs(8);
/// Polling interval for the members' transcripts.
const TRANSCRIPT_POLL: Duration = Duration::from_millis(20);
/// Polling interval for the archive.
const FEED_POLL: Duration = Duration::from_millis(250);
/// Deadline for the drivers' last actions and audits, excluding the wait for the feed.
const FINISH_TIME: Duration = Duration::from_secs(120);
const ASSISTANT: &str = "assistant";

/// A failed request.
#[derive(Debug)]
struct Rejection {
    reason: String,
}

impl From<SendError> for Rejection {
    fn from(error: SendError) -> Self {
        Self {
            reason: error.to_string(),
        }
    }
}

/// Everything that one audit has read about a room.
struct Audit {
    members: Vec<User>,
    history: Vec<MessageView>,
    /// For each user in the pool, the entries in their room list that belong to this driver.
    lists: Vec<Vec<(String, ListEntry)>>,
}

/// State shared by all drivers and users.
pub struct Context {
    admins: Vec<Target>,
    clients: Vec<Client>,
    /// Each driver's current room. The lock order is room, then `checks`, then `ledger`.
    rooms: Vec<Mutex<Room>>,
    checks: Mutex<Checks>,
    pub ledger: SharedLedger,
    archive: RoomReader,
    rng: Rng,
    stop: CancellationToken,
}

/// All conversations, running on a dedicated thread until this is dropped.
pub struct Conversations {
    pub context: Arc<Context>,
    drivers: JoinSet<()>,
    runtime: Runtime,
}

impl Conversations {
    /// Connects the users and starts the drivers, sized for a steady load of `rate` messages per
    /// second.
    pub fn start(
        cluster: &Cluster,
        ledger: &SharedLedger,
        archive: RoomReader,
        rate: u32,
        rng: Rng,
    ) -> Self {
        let runtime = background_runtime();
        let count = (rate as usize / RATE_PER_DRIVER).max(2 * POOL_SIZE);
        let urls = cluster.client_urls();
        let admins = cluster
            .nodes
            .iter()
            .map(|node| node.admin.to_string().parse().expect("an address"));
        let connected_at = Instant::now();
        let context = Arc::new(Context {
            admins: admins.collect(),
            clients: (0..count)
                .map(|user| runtime.block_on(connect(&urls, user)))
                .collect(),
            rooms: (0..count)
                .map(|driver| Mutex::new(new_room(driver, 0, &rng)))
                .collect(),
            checks: Mutex::default(),
            ledger: ledger.clone(),
            archive,
            rng,
            stop: CancellationToken::new(),
        });
        let mut drivers = JoinSet::new();
        for number in 0..count {
            runtime.spawn(Arc::clone(&context).listen(number, connected_at));
            let driver = Driver {
                context: Arc::clone(&context),
                rng: context.rng.fork(),
                number,
                users: std::array::from_fn(|offset| (number + offset) % count),
                erased: 0,
                audited_at: connected_at,
            };
            drivers.spawn_on(driver.run(), runtime.handle());
        }
        Self {
            context,
            drivers,
            runtime,
        }
    }

    /// Stops the drivers, and audits all current and erased rooms. Returns `false` if a driver
    /// hangs or has panicked.
    pub fn finish(&mut self) -> bool {
        self.context.stop.cancel();
        let all = async {
            while let Some(ended) = self.drivers.join_next().await {
                ended.ok()?;
            }
            Some(())
        };
        let ended = async { timeout(scaled(FINISH_TIME + FEED_TIME), all).await };
        self.runtime.block_on(ended) == Ok(Some(()))
    }
}

fn user_name(user: User) -> String {
    format!("member-{user}")
}

fn room_name(driver: usize, generation: usize) -> String {
    format!("conversation-{driver}-{generation}")
}

/// Parses the first number in a user or room name.
fn number_in(name: &str) -> usize {
    let number = name
        .split('-')
        .nth(1)
        .and_then(|digits| digits.parse().ok());
    number.expect("the name was generated by this test")
}

/// Returns the request ID for a step. It includes the room, because a sender's IDs must be unique
/// across rooms.
fn request_id(room: &str, step: Step) -> String {
    format!("{room}/{step}")
}

fn step_of(id: &str) -> Step {
    let step = id.split_once('/').and_then(|(_, step)| step.parse().ok());
    step.expect("the ID was generated by this test")
}

fn new_room(driver: usize, generation: usize, rng: &Rng) -> Room {
    Room::new(room_name(driver, generation), rng.chance(0.5))
}

fn view_of(message: &Message) -> MessageView {
    MessageView {
        id: step_of(&message.id),
        text: message.json().expect("the body is a string or null"),
        state: message.state,
    }
}

async fn connect(urls: &[String], user: User) -> Client {
    // The token grants no permissions, so all access comes from membership.
    let mut options = login::options(&json!({"sub": user_name(user)}));
    options.fallback_urls = urls.to_vec();
    options.keep_trying = true;
    options.backoff_max = Duration::from_secs(2);
    // Disable client-side deduplication, which would hide deleted text that reappears.
    options.seen_max = 0;
    let connected = Client::connect(&urls[user % NODES], options).await;
    connected.expect("the client keeps trying")
}

impl Context {
    fn room(&self, driver: usize) -> MutexGuard<'_, Room> {
        self.rooms[driver]
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }

    fn checks(&self) -> MutexGuard<'_, Checks> {
        self.checks.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the findings of both workloads, and how often each conversation check ran.
    pub fn findings(&self) -> (Findings, Checks) {
        let checks = self.checks().clone();
        let mut findings = self.ledger.lock().findings.clone();
        findings.violations.0.extend(checks.violations.0.clone());
        (findings, checks)
    }

    /// Passes a `message` or `changed` webhook event to its room's model, unless the room has been
    /// erased.
    pub fn on_webhook_event(&self, event: webhook::Event) {
        let stream = event.stream.expect("a message has a stream");
        let mut room = self.room(number_in(&stream));
        if stream.strip_prefix("room:") == Some(&room.name) {
            let view = MessageView {
                id: step_of(&event.message_id.expect("a message has an ID")),
                text: event.body,
                state: event.state,
            };
            room.on_webhook_event(
                event.id,
                event.version.expect("a message has a version"),
                view,
            );
        }
    }

    /// Returns a room's archived messages, oldest first.
    async fn archived(&self, room: &str) -> Vec<MessageView> {
        let view = self
            .archive
            .rows(room)
            .await
            .into_iter()
            .map(|(id, text, state)| MessageView {
                id: step_of(&id),
                text,
                state,
            });
        view.collect()
    }

    /// Checks every event that a user receives, until the client terminates.
    async fn listen(self: Arc<Self>, user: User, connected_at: Instant) {
        while let Some(event) = self.clients[user].next().await {
            match event {
                Event::Message(message) => {
                    let MessageView { id, text, .. } = view_of(&message);
                    let what = Delivery::Message(text.as_deref());
                    self.deliver(user, connected_at, &message.stream, id, what);
                }
                Event::Changed(Changed { message, .. }) => {
                    let MessageView { id, text, .. } = view_of(&message);
                    let what = Delivery::Changed(text.as_deref());
                    self.deliver(user, connected_at, &message.stream, id, what);
                }
                Event::Appended(appended) => {
                    let id = step_of(&appended.target);
                    self.deliver(
                        user,
                        connected_at,
                        &appended.stream,
                        id,
                        Delivery::Appended(&appended.text),
                    );
                }
                Event::Connected { .. } => {
                    (0..self.rooms.len()).for_each(|driver| self.room(driver).reconnected(user));
                }
                Event::RoomGap { room } => self.on_gap(user, &room),
                Event::Ended(error) => {
                    let what = format!("{}: {error}", user_name(user));
                    self.ledger.lock().reject(Instant::now(), what);
                }
                _ => {}
            }
        }
    }

    /// Excuses a user's missing messages in one room if a recent fault explains the gap. Otherwise,
    /// the next audit reports them.
    fn on_gap(&self, user: User, name: &str) {
        let mut room = self.room(number_in(name));
        let since = Instant::now().checked_sub(CATCH_UP_TIME);
        if room.name == name && since.is_some_and(|since| self.ledger.lock().had_fault_since(since))
        {
            room.excuse_gap(user);
            self.checks().gaps += 1;
        }
    }

    fn deliver(
        &self,
        user: User,
        connected_at: Instant,
        stream: &str,
        id: Step,
        what: Delivery<'_>,
    ) {
        let mut room = self.room(number_in(stream));
        let now = Instant::now();
        let text = what.text();
        // An erased room no longer has a model. The audits check that it stays empty.
        if stream.strip_prefix("room:") != Some(&room.name) {
            return;
        }
        room.deliver(user, id, what, &mut self.checks());
        if let Some(deleted) = room.deleted_at(id).filter(|_| text.is_some())
            && !may_be_in_flight(connected_at, deleted, now)
        {
            let delay = now - deleted;
            let example =
                format!("{stream}: user {user} received {text:?} {delay:?} after its deletion");
            self.ledger.lock().report(violations::RESURRECTED, example);
        }
    }

    /// Sends an API request to a random node.
    async fn call<T: DeserializeOwned>(
        &self,
        method: &str,
        path: &str,
        body: Option<Value>,
    ) -> Result<T, Rejection> {
        let node = self.rng.pick(&self.admins);
        let request = Request::builder().method(method).uri(path);
        let request = request.header("content-type", "application/json");
        let body = body.map(|body| body.to_string()).unwrap_or_default();
        let response = http::send(node, request, None, body.into(), usize::MAX).await;
        let response = response.map_err(|error| Rejection {
            reason: format!("{method} {path}: {error}"),
        })?;
        Ok(serde_json::from_slice(&response).expect("the response has the documented format"))
    }

    /// Sends a message or a change on behalf of the assistant.
    async fn send_as_assistant(
        &self,
        room: &str,
        id: &str,
        mut message: Value,
    ) -> Result<(), Rejection> {
        #[derive(Deserialize)]
        struct Receipt {
            error: Option<Failure>,
        }
        (message["from"], message["id"]) = (ASSISTANT.into(), id.into());
        message["to"] = json!({ "room": room });
        let receipt: Receipt = self.call("POST", "/v1/send", Some(message)).await?;
        match receipt.error {
            None => Ok(()),
            Some(Failure { code, message, .. }) => Err(Rejection {
                reason: format!("{code}: {message}"),
            }),
        }
    }

    /// Returns a room's members, sorted.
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

    /// Returns a room's full history, oldest first.
    async fn history(&self, room: &str) -> Result<Vec<MessageView>, Rejection> {
        #[derive(Deserialize)]
        struct Page {
            messages: Vec<Message>,
            more: bool,
        }
        let mut all = Vec::new();
        let mut before = String::new();
        loop {
            let path = format!("/v1/rooms/{room}/messages?limit=1000{before}");
            let Page { messages, more } = self.call("GET", &path, None).await?;
            all.splice(..0, messages.iter().map(view_of));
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

/// The task that drives one room at a time.
struct Driver {
    context: Arc<Context>,
    rng: Rng,
    number: usize,
    users: [User; POOL_SIZE],
    /// Number of rooms that this driver has erased.
    erased: usize,
    /// When the current room was last audited, or created.
    audited_at: Instant,
}

impl Driver {
    fn room(&self) -> MutexGuard<'_, Room> {
        self.context.room(self.number)
    }

    async fn run(mut self) {
        sleep(self.rng.up_to(PACE)).await;
        let mut ticks = interval(PACE);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
        let mut lifetime = self.rng.range(LIFETIME);
        while !self.context.stop.is_cancelled() {
            if self.rng.chance(PAUSE_CHANCE) {
                sleep(PAUSE).await;
            }
            ticks.tick().await;
            let is_known = self.act().await;
            let step = self.room().step;
            let is_due = step.is_multiple_of(AUDIT_STEPS) || step >= lifetime;
            if is_known && (is_due || self.had_fault_since(self.audited_at)) {
                self.audit().await;
                if self.erased > 0 {
                    self.audit_erased(self.rng.range(0..self.erased)).await;
                }
            }
            if is_known && step >= lifetime {
                self.audit_feed().await;
            }
            if !is_known || step >= lifetime {
                self.erase().await;
                lifetime = self.rng.range(LIFETIME);
            }
        }
        self.audit().await;
        self.audit_feed().await;
        for generation in 0..self.erased {
            self.audit_erased(generation).await;
        }
    }

    fn had_fault_since(&self, time: Instant) -> bool {
        self.context.ledger.lock().had_fault_since(time)
    }

    /// Records a rejection, and returns whether a fault excuses it.
    fn record_rejection(
        &self,
        requested_at: Instant,
        what: impl Debug,
        rejection: &Rejection,
    ) -> bool {
        let what = format!("{}: {what:?}: {}", self.room().name, rejection.reason);
        let mut ledger = self.context.ledger.lock();
        ledger.reject(requested_at, what);
        ledger.had_fault_since(requested_at)
    }

    /// Performs the next action. Returns `false` if it had to be abandoned, leaving the room's
    /// state unknown.
    async fn act(&self) -> bool {
        let started_at = Instant::now();
        let action = self.room().choose(&self.users, started_at, &self.rng);
        let step = self.room().begin(action);
        loop {
            let requested_at = Instant::now();
            let Err(rejection) = self.attempt(action, step).await else {
                self.room().complete(action, started_at..Instant::now());
                self.context.checks().actions += 1;
                return true;
            };
            let is_excused = self.record_rejection(requested_at, (step, action), &rejection);
            sleep(RETRY_DELAY).await;
            if !is_excused || self.room().is_too_late(action, Instant::now()) {
                self.context.checks().abandoned_rooms += 1;
                return false;
            }
        }
    }

    async fn attempt(&self, action: Action, step: Step) -> Result<(), Rejection> {
        let context = &self.context;
        let text = &step.to_string();
        let (room, hides_history) = {
            let room = self.room();
            (&room.name.clone(), room.hides_history)
        };
        let to = &Recipient::room(room);
        let id = &request_id(room, step);
        let member = |user| format!("/v1/rooms/{room}/members/{}", user_name(user));
        let body = &*to_raw_value(text).expect("a string is valid JSON");
        let (user, target, change) = match action {
            Action::Add(user) => {
                let request = Some(json!({"history": !hides_history}));
                return context
                    .call("PUT", &member(user), request)
                    .await
                    .map(|IgnoredAny| ());
            }
            Action::Remove(user) => {
                return context
                    .call("DELETE", &member(user), None)
                    .await
                    .map(|IgnoredAny| ());
            }
            Action::Send(user) => {
                context.clients[user]
                    .send(to, text, SendOptions::default().id(id))
                    .await?;
                return Ok(());
            }
            Action::Read(user) => return self.read(user, room, step).await,
            Action::Open => {
                return context
                    .send_as_assistant(room, id, json!({"body": text, "open": true}))
                    .await;
            }
            Action::Append { target, done } => {
                let target = request_id(room, target);
                let text = format!(" {step}");
                let append =
                    json!({"type": "append", "target": target, "text": text, "done": done});
                return context.send_as_assistant(room, id, append).await;
            }
            Action::Edit {
                author: Author::Assistant,
                target,
            } => {
                let edit =
                    json!({"type": "edit", "target": request_id(room, target), "body": text});
                return context.send_as_assistant(room, id, edit).await;
            }
            Action::Delete {
                author: Author::Assistant,
                target,
            } => {
                let delete = json!({"type": "delete", "target": request_id(room, target)});
                return context.send_as_assistant(room, id, delete).await;
            }
            Action::Edit {
                author: Author::User(user),
                target,
            } => {
                let mentions = None;
                (user, target, Change::Edit { body, mentions })
            }
            Action::Delete {
                author: Author::User(user),
                target,
            } => (user, target, Change::Delete),
            Action::Cancel { by, target } => (by, target, Change::Cancel { author: ASSISTANT }),
        };
        let target = request_id(room, target);
        let options = ChangeOptions::default().id(id);
        let receipt = context.clients[user].start_change(to, &target, change, options);
        receipt.await?.await?;
        Ok(())
    }

    /// Has a member read all but the last zero to two messages. Every attempt of a step leaves the
    /// same number unread.
    async fn read(&self, user: User, room: &str, step: Step) -> Result<(), Rejection> {
        let client = &self.context.clients[user];
        let stream = format!("room:{room}");
        let page = client.history(&stream, None, [1, 2, 3][step % 3]).await?;
        let Some(last) = page.messages.first() else {
            return Ok(());
        };
        // Update the model first, because the request may take effect even if it fails.
        self.room().read(user, view_of(last).id);
        let position = last.position.as_ref().expect("the message is stored");
        Ok(client.read(room, position).await?)
    }

    async fn erase(&mut self) {
        let path = format!("/v1/rooms/{}", self.room().name);
        loop {
            let requested_at = Instant::now();
            match self.context.call("DELETE", &path, None).await {
                Ok(IgnoredAny) => break,
                Err(rejection) => self.record_rejection(requested_at, "erase", &rejection),
            };
            sleep(RETRY_DELAY).await;
        }
        (self.erased, self.audited_at) = (self.erased + 1, Instant::now());
        *self.room() = new_room(self.number, self.erased, &self.rng);
        self.audit_erased(self.erased - 1).await;
    }

    /// Runs queries, and returns their result only if no fault overlapped them. During a fault,
    /// transcripts and room lists may lag.
    async fn outside_faults<T>(
        &self,
        queries: impl Future<Output = Result<T, Rejection>>,
        requested_at: Instant,
    ) -> Option<T> {
        let is_calm = || !self.had_fault_since(requested_at);
        if !is_calm() {
            return None;
        }
        let found = queries
            .await
            .map_err(|rejection| self.record_rejection(requested_at, "audit", &rejection));
        found.ok().filter(|_| is_calm())
    }

    /// Compares the member list, the history, and each pool user's room list and transcript with
    /// the model.
    async fn audit(&mut self) {
        let requested_at = Instant::now();
        let Some(found) = self.outside_faults(self.query_room(), requested_at).await else {
            return;
        };
        let audited_at = std::mem::replace(&mut self.audited_at, requested_at);
        let follows_fault = self.had_fault_since(audited_at);
        let calm_from = requested_at.checked_sub(OPEN_TIMEOUT.end);
        let was_calm = calm_from.is_some_and(|from| !self.had_fault_since(from));
        let room = self.room();
        let checks = &mut *self.context.checks();
        if follows_fault {
            checks.audits_after_faults += 1;
        }
        room.check_transcripts(checks);
        room.check_members(&found.members, checks);
        room.check_history(
            &found.history,
            &(requested_at..Instant::now()),
            was_calm,
            checks,
        );
        for (&user, list) in self.users.iter().zip(found.lists) {
            let (present, erased): (Vec<_>, Vec<_>) =
                list.into_iter().partition(|(name, _)| *name == room.name);
            if present.len() > 1 || !erased.is_empty() {
                let example = format!("user {user} lists {erased:?} in addition to {present:?}");
                checks.violations.add(WRONG_MEMBERS, example);
            }
            let entry = present.first().map(|(_, entry)| entry);
            room.check_list_entry(user, entry, found.history.last(), checks);
        }
    }

    async fn query_room(&self) -> Result<Audit, Rejection> {
        let deadline = Instant::now() + scaled(CATCH_UP_TIME);
        while self.room().transcript_difference().is_some() && Instant::now() < deadline {
            sleep(TRANSCRIPT_POLL).await;
        }
        let room = self.room().name.clone();
        let mut found = Audit {
            members: self.context.members(&room).await?,
            history: self.context.history(&room).await?,
            lists: Vec::new(),
        };
        for user in self.users {
            let page = self.context.clients[user].rooms(None, 1000).await?;
            if !page.unavailable.is_empty() {
                let reason = format!("{:?} are unavailable", page.unavailable);
                return Err(Rejection { reason });
            }
            let total: u64 = page.rooms.iter().map(|room| room.unread).sum();
            if page.unread != total {
                let example = format!("user {user} has a wrong unread total: {page:?}");
                self.context.checks().violations.add(WRONG_UNREAD, example);
            }
            let own = page
                .rooms
                .into_iter()
                .filter(|conversation| number_in(&conversation.room) == self.number);
            let own = own.map(|conversation| {
                let unread = usize::try_from(conversation.unread).unwrap_or(usize::MAX);
                let last = conversation.last.as_ref().map(view_of);
                (conversation.room, ListEntry { unread, last })
            });
            found.lists.push(own.collect());
        }
        Ok(found)
    }

    /// Waits until the webhook and the archive have the final state of every message in the room.
    /// Faults are no excuse here.
    async fn audit_feed(&self) {
        let name = self.room().name.clone();
        let deadline = Instant::now() + scaled(FEED_TIME);
        loop {
            let rows = self.context.archived(&name).await;
            let differences = {
                let room = self.room();
                [&room.at_webhook(), &rows].map(|found| room.feed_difference(found))
            };
            if differences == [None, None] || Instant::now() > deadline {
                self.context.checks().in_feed += rows.len();
                let kinds = [violations::WEBHOOK, violations::ARCHIVE];
                for (kind, difference) in kinds.into_iter().zip(differences) {
                    if let Some(example) = difference {
                        self.context.ledger.lock().report(kind, example);
                    }
                }
                return;
            }
            sleep(FEED_POLL).await;
        }
    }

    /// Checks that an erased room has no members or messages, and that its archive rows disappear.
    async fn audit_erased(&self, generation: usize) {
        let context = &self.context;
        let room = room_name(self.number, generation);
        let queries = async { Ok((context.members(&room).await?, context.history(&room).await?)) };
        let Some((members, history)) = self.outside_faults(queries, Instant::now()).await else {
            return;
        };
        let deadline = Instant::now() + scaled(FEED_TIME);
        let mut rows = context.archived(&room).await;
        while !rows.is_empty() && Instant::now() < deadline {
            sleep(FEED_POLL).await;
            rows = context.archived(&room).await;
        }
        context.checks().erased_rooms += 1;
        if !members.is_empty() || !history.is_empty() || !rows.is_empty() {
            let example =
                format!("{room} was erased but has {members:?}, {history:?} and rows {rows:?}");
            context
                .ledger
                .lock()
                .report(violations::RESURRECTED, example);
        }
    }
}
