//! A cluster of proxy nodes and their apps. An app is named after its node.

use std::process::Command;
use std::thread;
use std::time::{Duration, Instant};

use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::node::binary;
use ringpost_testkit::raw_ws::{ClientFrame, RawWs};
use ringpost_testkit::wait::retry;
use ringpost_testkit::{Cluster, Node, TIMEOUT, View, http, scaled, wait_until};
use serde_json::Value;

use crate::app::App;
use crate::files::write;
use crate::rooms::Rooms;
use crate::wire::{CHUNKED, EVENT_STREAM, EVENTS, Message, SWITCH, UPGRADE, Wire};

/// The full key, for nodes that require one.
pub const API_KEY: &str = "full-0123456789abcdef";
pub const SECOND: Duration = Duration::from_secs(1);
/// The handoff delay of tests that measure it, and the flag that sets it.
pub const DELAY: Duration = SECOND;
pub const DELAY_FLAG: &str = "--handoff-delay=1s";
/// The flag that [`log_lines`] and [`assert_logged`] need.
pub const JSON_LOG: &str = "--log-format=json";
pub const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// A part of a test, which gets a cluster that has not been started.
pub type Case = fn(Proxies);

pub struct Proxies {
    pub cluster: Cluster,
    pub apps: Vec<App>,
    pub rooms: Rooms,
}

impl Proxies {
    /// Starts the apps, but not the nodes. The first key source is the query parameter `room`.
    ///
    /// The nodes are sidecars, so they declare a handoff delay unless `args` describes the app.
    pub fn reserve(count: usize, args: &[&str]) -> Self {
        let mut cluster = Cluster::reserve(count)
            .with(&["--key=query:room"])
            .with(args);
        let declares = |arg: &&str| arg.starts_with("--handoff-delay") || *arg == "--stateless";
        if !args.iter().any(declares) {
            cluster = cluster.with(&["--handoff-delay=3s"]);
        }
        let rooms = Rooms::default();
        let apps = cluster.nodes.iter_mut().map(|node| {
            let app = App::started(&node.id, free_addresses(cluster.ip)[0], rooms.clone());
            node.args.push(format!("--upstream={}", app.address));
            node.env.clear();
            app
        });
        let apps = apps.collect();
        Self {
            cluster,
            apps,
            rooms,
        }
    }

    /// Runs cases at the same time, each with its own cluster of the given size.
    pub fn run_together(args: &[&str], cases: &[(usize, Case)]) {
        thread::scope(|scope| {
            for &(count, case) in cases {
                let proxies = Self::reserve(count, args);
                scope.spawn(move || case(proxies));
            }
        });
    }

    /// Starts all nodes. This once, the first gets no seeds, so that it need not wait 3 s.
    #[track_caller]
    pub fn started(mut self) -> Self {
        let first = &mut self.cluster.nodes[0];
        let seeds = std::mem::take(&mut first.seeds);
        first.start();
        first.seeds = seeds;
        let all = self.cluster.all();
        if all.len() > 1 {
            self.cluster.start_in_order(&all[1..]);
        }
        self.wait_ring(&all);
        self
    }

    /// Starts all nodes at once, each with its seeds.
    #[track_caller]
    pub fn started_together(mut self) -> Self {
        let all = self.cluster.all();
        self.cluster.start_in_order(&all);
        self.wait_ring(&all);
        self
    }

    pub fn node(&self, index: usize) -> &Node {
        &self.cluster.nodes[index]
    }

    pub fn flag(&mut self, index: usize, flag: &str) {
        self.cluster.nodes[index].args.push(flag.to_owned());
    }

    /// Puts a node in front of another server than its [`App`].
    pub fn set_upstream(&mut self, index: usize, address: &str) {
        let args = &mut self.cluster.nodes[index].args;
        args.retain(|arg| !arg.starts_with("--upstream"));
        args.push(format!("--upstream={address}"));
    }

    /// Passes a file with this text to a node. Returns its path.
    pub fn flag_file(&mut self, index: usize, flag: &str, text: &str) -> String {
        let path = self.cluster.directory.join(format!("{index}{flag}"));
        write(&path, text);
        self.flag(index, &format!("{flag}={}", path.display()));
        path.display().to_string()
    }

    /// Waits until every running node is ready, and has exactly these members in its ring.
    #[track_caller]
    pub fn wait_ring(&self, members: &[usize]) {
        let ids: Vec<_> = members.iter().map(|&m| self.node(m).id.clone()).collect();
        wait_until(scaled(2 * TIMEOUT), &format!("the ring is {ids:?}"), || {
            self.cluster
                .running()
                .all(|node| node.is_ready() && ring(node) == ids)
        });
    }

    /// Returns the keys that a node holds or would take, according to the last running node.
    pub fn keys_of(&self, index: usize) -> impl Iterator<Item = String> {
        let asked = self.cluster.running().last().expect("a node is running");
        let keys = (0..1000).map(|number| format!("key{number}"));
        keys.filter(move |key| holder(asked, key) == self.node(index).id)
    }

    pub fn key_of(&self, index: usize) -> String {
        self.keys_of(index).next().expect("the node owns a key")
    }

    pub fn connect(&self, entry: usize) -> Wire {
        Wire::connect(self.node(entry).listen)
    }

    /// Opens a WebSocket, and asserts which app it leads to. An empty key is no key.
    #[track_caller]
    pub fn websocket(&self, entry: usize, key: &str, app: usize) -> RawWs {
        let socket = RawWs::connect(
            &self.node(entry).listen.to_string(),
            &format!("/?room={key}"),
        );
        let socket = socket.expect("the upgrade succeeds");
        assert_eq!(socket.response_header("app"), Some(&*self.node(app).id));
        socket
    }

    /// Sends the head of a request for `/manual`. Returns the client's end and the app's end.
    #[track_caller]
    pub fn manual(&self, route: Route, method: &str, headers: &str) -> (Wire, Wire) {
        let (entry, key, app) = route;
        let mut client = self.connect(entry);
        client.request(&format!("{method} /manual?room={key}"), headers);
        (client, self.apps[app].accept().1)
    }

    /// Like [`Self::manual`], but completes a WebSocket handshake.
    #[track_caller]
    pub fn tunnel(&self, route: Route) -> (Wire, Wire) {
        let (mut client, mut app) = self.manual(route, "GET", UPGRADE);
        app.send(format!("{SWITCH}\r\n"));
        assert_eq!(client.response().status(), 101);
        (client, app)
    }

    /// Like [`Self::manual`], but starts an event stream, and passes one event through it.
    #[track_caller]
    pub fn event_stream(&self, route: Route) -> (Wire, Wire) {
        let (mut client, mut app) = self.manual(route, "GET", EVENTS);
        app.send(format!("{EVENT_STREAM}{CHUNKED}\r\n8\r\ndata:a\n\n\r\n"));
        assert_eq!(client.head().expect("a response").status(), 200);
        let event = client.chunk().expect("an event");
        assert_eq!(event.as_deref(), Some("data:a\n\n"));
        (client, app)
    }

    /// Sends a request with a key, without waiting for the response.
    #[track_caller]
    pub fn request(&self, entry: usize, key: &str) -> Wire {
        let mut client = self.connect(entry);
        client.request(&format!("GET /?room={key}"), "");
        client
    }

    /// Returns when an app first saw a key.
    pub fn first_request(&self, app: usize, key: &str) -> Option<Instant> {
        let (state, query) = (self.apps[app].state(), format!("?room={key}"));
        let mut requests = state.requests.iter();
        let first = requests.find(|request| request.target().ends_with(&query));
        first.map(|request| request.received)
    }

    /// Asserts that an app first saw a key [`DELAY`] after the previous app was `done` with it. The
    /// tolerance is well below the 5 s for which a node waits for a connection to close.
    #[track_caller]
    pub fn assert_handed_off(&self, app: usize, key: &str, done: Instant) {
        let first = self.first_request(app, key).expect("the key has moved");
        let pause = first.saturating_duration_since(done);
        let expected = DELAY..DELAY + scaled(2 * SECOND);
        assert!(expected.contains(&pause), "{key} paused for {pause:?}");
    }

    /// Returns the requests that any app has seen.
    pub fn requests(&self) -> Vec<Message> {
        let requests = self.apps.iter().map(|app| app.state().requests.clone());
        requests.flatten().collect()
    }
}

/// The node that a client connects to, its key, and the key's holder.
pub type Route<'a> = (usize, &'a str, usize);

#[track_caller]
pub fn get_admin(node: &Node, target: &str) -> http::Response {
    let bearer = format!("Bearer {API_KEY}");
    let response = http::get_with(node.admin, target, &[("Authorization", &bearer)]);
    response.expect("the node responds")
}

/// Returns the sorted IDs of the members in a node's ring.
pub fn ring(node: &Node) -> Vec<String> {
    let view = View(get_admin(node, "/v1/cluster").json());
    let members = view.members().filter(|member| member["in_ring"] == true);
    let ids = members.filter_map(|member| member["id"].as_str());
    let mut ids: Vec<_> = ids.map(str::to_owned).collect();
    ids.sort();
    ids
}

/// Returns the ID of a node that a URL-encoded key leads to, or `""` if there is none.
pub fn holder(node: &Node, key: &str) -> String {
    let response = get_admin(node, &format!("/locate?user={key}"));
    let located = (response.status == 200).then(|| response.json());
    let id = located.as_ref().and_then(|json| json["node"].as_str());
    id.unwrap_or_default().to_owned()
}

/// Returns how many keys a node holds.
pub fn holds(node: &Node) -> u64 {
    let view = get_admin(node, "/v1/cluster").json();
    view["holds"].as_u64().expect("a number")
}

/// Runs a command of `ringpost` against a node. Returns its stdout, and its stderr if it fails.
fn command(node: &Node, args: &[&str]) -> (String, Result<(), String>) {
    let mut command = Command::new(binary());
    command.env_clear().args(args);
    command.arg(format!("--node=http://{}", node.admin));
    let mut flags = node.args.iter();
    if let Some(path) = flags.find_map(|it| it.strip_prefix("--api-keys-file=")) {
        command.args(["--api-key-file", path]);
    }
    let output = command.output().expect("ringpost starts");
    let [stdout, stderr] =
        [output.stdout, output.stderr].map(|it| String::from_utf8_lossy(&it).into_owned());
    (stdout, output.status.success().then_some(()).ok_or(stderr))
}

/// Returns the output of `ringpost status`.
pub fn status(node: &Node) -> String {
    command(node, &["status"]).0
}

/// Runs `ringpost remove` at a node.
pub fn remove(node: &Node, member: &str) -> Result<(), String> {
    command(node, &["remove", member]).1
}

#[track_caller]
pub fn wait_for_status(node: &Node, words: &str) {
    retry(POLL_INTERVAL, scaled(TIMEOUT), || {
        let status = status(node);
        status.contains(words).then_some(()).ok_or(status)
    });
}

/// Returns a cell from the table of members in `ringpost status`.
#[track_caller]
pub fn status_cell(node: &Node, member: &str, column: &str) -> String {
    let status = status(node);
    let row = |first: &str| {
        let mut rows = status.lines().map(str::split_whitespace);
        let row = rows.find(|row| {
            row.clone()
                .next()
                .is_some_and(|it| it.eq_ignore_ascii_case(first))
        });
        row.unwrap_or_else(|| panic!("no row starts with {first}: {status}"))
    };
    let cell = row("id")
        .zip(row(member))
        .find(|(name, _)| name.eq_ignore_ascii_case(column));
    cell.unwrap_or_else(|| panic!("no column {column}: {status}"))
        .1
        .to_owned()
}

/// Returns the fields and the `level` of each line that a node has logged.
pub fn log_lines(node: &Node) -> Vec<Value> {
    let parse = |line| {
        let mut line: Value = serde_json::from_str(line).ok()?;
        line["fields"]["level"] = line["level"].take();
        Some(line["fields"].take())
    };
    node.log_text().lines().filter_map(parse).collect()
}

/// Waits for the log line of a failed request, with these `fields` and a `cause` that contains
/// these words. A field that is null must be absent.
#[track_caller]
pub fn assert_logged(node: &Node, fields: &Value, cause: &str) {
    let text = |value: &Value| {
        value
            .as_str()
            .map_or_else(|| value.to_string(), |it| it.replace('"', ""))
    };
    let is_match = |line: &Value| {
        let mut fields = fields.as_object().expect("an object").iter();
        fields.all(|(name, value)| text(&line[name]) == text(value))
            && text(&line["cause"]).contains(cause)
    };
    retry(POLL_INTERVAL, scaled(TIMEOUT), || {
        let error = || format!("no line has {fields} and {cause:?}:\n{}", node.log_text());
        log_lines(node)
            .iter()
            .any(is_match)
            .then_some(())
            .ok_or_else(error)
    });
}

/// Asserts that a timer, started at or after `start`, has just expired. A health check can make it
/// up to a second early.
#[track_caller]
pub fn assert_took(start: Instant, seconds: u32) {
    let (elapsed, expected) = (start.elapsed(), seconds * SECOND);
    let is_on_time = elapsed + SECOND >= expected && elapsed < expected + scaled(4 * SECOND);
    assert!(is_on_time, "took {elapsed:?} instead of {expected:?}");
}

#[track_caller]
pub fn assert_echoes(socket: &mut RawWs) {
    let sent = socket.send(&ClientFrame::binary([0, 0xff]));
    let echo = sent.and_then(|()| socket.read_frame()).expect("no error");
    assert_eq!(echo.expect("the socket is open").payload, [0, 0xff]);
}
