//! A cluster of proxy nodes and their apps. An app is named after its node.

use ringpost_testkit::cluster::free_addresses;
use ringpost_testkit::raw_ws::{ClientFrame, RawWs};
use ringpost_testkit::{Cluster, Node, TIMEOUT, View, http, scaled, wait_until};

use crate::app::App;
use crate::files::write;
use crate::wire::{Message, SWITCH, UPGRADE, Wire};

/// The full key, for nodes that require one.
pub const API_KEY: &str = "full-0123456789abcdef";

pub struct Proxies {
    pub cluster: Cluster,
    pub apps: Vec<App>,
}

impl Proxies {
    /// Starts the apps, but not the nodes. The first key source is the query parameter `room`.
    pub fn reserve(count: usize, args: &[&str]) -> Self {
        let mut cluster = Cluster::reserve(count)
            .with(&["--key=query:room"])
            .with(args);
        let apps = cluster.nodes.iter_mut().map(|node| {
            let app = App::started(&node.id, free_addresses(cluster.ip)[0]);
            node.args.push(format!("--upstream={}", app.address));
            // Keys must not move just because the machine is busy.
            node.env = vec![("RINGPOST_SUSPICION_TIMEOUT", "20s".to_owned())];
            app
        });
        let apps = apps.collect();
        Self { cluster, apps }
    }

    #[track_caller]
    pub fn started(mut self) -> Self {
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

    /// Returns the keys that a node owns, according to the last running node.
    pub fn keys_of(&self, index: usize) -> impl Iterator<Item = String> {
        let asked = self.cluster.running().last().expect("a node is running");
        let keys = (0..1000).map(|number| format!("key{number}"));
        keys.filter(move |key| owner(asked, key) == self.node(index).id)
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

    /// Returns the requests that any app has seen.
    pub fn requests(&self) -> Vec<Message> {
        let requests = self.apps.iter().map(|app| app.state().requests.clone());
        requests.flatten().collect()
    }
}

/// The node that a client connects to, its key, and the key's owner.
pub type Route<'a> = (usize, &'a str, usize);

#[track_caller]
fn get_admin(node: &Node, target: &str) -> http::Response {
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

/// Returns the ID of a URL-encoded key's owner according to a node, or `""` if there is none.
pub fn owner(node: &Node, key: &str) -> String {
    let response = get_admin(node, &format!("/locate?user={key}"));
    let located = (response.status == 200).then(|| response.json());
    let id = located.as_ref().and_then(|json| json["node"].as_str());
    id.unwrap_or_default().to_owned()
}

#[track_caller]
pub fn assert_echoes(socket: &mut RawWs) {
    let sent = socket.send(&ClientFrame::binary([0, 0xff]));
    let echo = sent.and_then(|()| socket.read_frame()).expect("no error");
    assert_eq!(echo.expect("the socket is open").payload, [0, 0xff]);
}
