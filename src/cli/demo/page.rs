//! The page and its small API, over HTTP/1.1.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::Full;
use hyper::header::{self, HeaderMap, HeaderName};
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper::{Method, Request, Response};
use hyper_util::rt::{TokioIo, TokioTimer};
use percent_encoding::percent_decode_str;
use ringpost::client::{Target, http};
use ringpost::id::{NodeId, ZoneName};
use ringpost_cluster::ring::{Partitions, Ring, RingNode, Seed};
use ringpost_protocol::websocket::handshake::origin::Origin;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::cluster::{CLUSTER, Cluster, Machine, State};

/// Delay after a failed `accept`. The usual cause is a lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(50);
/// Maximum time for a node's state. Without an answer, the node is shown without details.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of equal parts of the circle whose owner the page gets. The ring's 4,096 partitions would be too narrow to see.
const PARTS: u32 = 720;

/// The web server of the demonstration.
pub struct Page {
    pub cluster: Arc<Cluster>,
    pub origins: Vec<Origin>,
}

/// The origins under which the page is served at a loopback address.
pub fn origins(at: SocketAddr) -> Vec<Origin> {
    let hosts = ["127.0.0.1", "localhost", "[::1]"].map(|host| format!("{host}:{}", at.port()));
    let hosts = hosts.into_iter().chain([at.to_string()]);
    hosts.filter_map(|host| origin_of(&host)).collect()
}

fn origin_of(host: &str) -> Option<Origin> {
    format!("http://{host}").parse().ok()
}

impl Page {
    /// Allows files of the page's server and connections to the nodes, and nothing else.
    fn policy(&self) -> String {
        let nodes = self.cluster.0.iter().map(|machine| machine.config.listen);
        let nodes: Vec<_> = nodes.map(|at| format!("ws://{at} http://{at}")).collect();
        format!(
            "default-src 'self'; base-uri 'none'; form-action 'none'; object-src 'none'; frame-ancestors 'none'; \
             require-trusted-types-for 'script'; connect-src 'self' {}",
            nodes.join(" ")
        )
    }

    /// Answers requests until the process ends.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            };
            let page = Arc::clone(&self);
            let service = service_fn(move |request| {
                let page = Arc::clone(&page);
                async move { Ok::<_, Infallible>(page.answer(&request).await) }
            });
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn answer<B>(&self, request: &Request<B>) -> Response<Full<Bytes>> {
        let (status, kind, body) = if self.is_of_page(request.method(), request.headers()) {
            self.route(request).await
        } else {
            text(403, "only this page itself may do that")
        };
        Response::builder()
            .status(status)
            .header(header::CONTENT_TYPE, kind)
            .header(header::CONTENT_SECURITY_POLICY, self.policy())
            .header("x-content-type-options", "nosniff")
            .header("cache-control", "no-store")
            .header("referrer-policy", "same-origin")
            .header("cross-origin-opener-policy", "same-origin")
            .header("cross-origin-resource-policy", "same-origin")
            .body(Full::new(body))
            .expect("the status and the fields are valid")
    }

    /// Any web site can make a browser send requests to loopback addresses, and can even give those addresses a name of
    /// its own (DNS rebinding). So `Host` must be one of the page's own names, and a change needs the `Origin` of the page,
    /// which browsers always send with it.
    fn is_of_page(&self, method: &Method, headers: &HeaderMap) -> bool {
        let value = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = value(header::HOST).and_then(origin_of);
        let origin = value(header::ORIGIN).and_then(|origin| origin.parse().ok());
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        host.as_ref()
            .is_some_and(|host| self.origins.contains(host))
            && (is_read || origin == host)
    }

    async fn route<B>(&self, request: &Request<B>) -> (u16, &'static str, Bytes) {
        let (path, query) = (request.uri().path(), request.uri().query());
        let parts: Vec<_> = path.split('/').skip(1).collect();
        let machine = |id: &str| self.cluster.machines().find(|machine| machine.id() == id);
        let done = match (request.method(), &parts[..]) {
            (&Method::POST, ["api", "nodes"]) => self.cluster.add().await,
            (&Method::POST, ["api", "nodes", id, order]) => match (machine(id), *order) {
                (Some(machine), "start") => self.cluster.start_node(machine).await,
                (Some(machine), "stop") => machine.stop(),
                (Some(machine), "kill") => machine.kill().await,
                _ => return text(404, "there is no such node or order"),
            },
            (_, ["api", "state"]) => {
                let state = self.state(query.unwrap_or_default()).await;
                return (200, "application/json", state.to_string().into());
            }
            _ => return file_at(path).unwrap_or_else(|| text(404, "not found")),
        };
        done.map_or_else(|why| text(409, &why.to_string()), |()| text(200, "done"))
    }

    /// All nodes, the cluster as a running node sees it, and the URLs of all nodes, including those that can still be added.
    async fn state(&self, query: &str) -> Value {
        let (mut nodes, mut cluster) = (Vec::new(), Value::Null);
        for machine in self.cluster.machines() {
            let (state, view) = (machine.state(), ask(machine).await.unwrap_or_default());
            nodes.push(json!({
                "id": machine.id(),
                "url": machine.url(),
                "admin": format!("http://{}", machine.config.admin_listen),
                "state": state,
                "sessions": view["sessions"],
                "digest": view["digest"],
            }));
            // A stopping node may have an old view.
            if cluster.is_null() || state == State::Running && !view.is_null() {
                cluster = view;
            }
        }
        let urls = self.cluster.0.iter().map(Machine::url);
        json!({
            "nodes": nodes,
            "ring": ring_of(&cluster, query),
            "cluster": cluster,
            "addresses": urls.collect::<Vec<_>>(),
        })
    }
}

async fn ask(machine: &Machine) -> Option<Value> {
    let admin: Target = machine.config.admin_listen.to_string().parse().ok()?;
    let answer = tokio::time::timeout(ADMIN_TIMEOUT, http::get(&admin, "/v1/cluster", None)).await;
    serde_json::from_slice(&answer.ok()?.ok()?).ok()
}

fn text(status: u16, text: &str) -> (u16, &'static str, Bytes) {
    let text = format!("{text}\n");
    (status, "text/plain; charset=utf-8", text.into())
}

/// Describes the ring of a cluster, with the places of the keys in a query (`key=alice&key=bob`).
fn ring_of(cluster: &Value, query: &str) -> Option<Value> {
    let members = cluster["members"].as_array()?.iter();
    let owners = members.filter(|member| member["state"] != "down" && member["draining"] == false);
    let nodes = owners.map(|member| {
        let id = NodeId::new(member["id"].as_str()?).ok()?;
        let weight = member["weight"].as_u64()?.try_into().ok()?;
        let zone = member["zone"]
            .as_str()
            .and_then(|zone| ZoneName::new(zone).ok());
        Some(RingNode { id, weight, zone })
    });
    let nodes = nodes.collect::<Option<Vec<_>>>()?;
    let ring = Ring::build(Seed::of_cluster(CLUSTER), Partitions::DEFAULT, nodes);
    let keys = query
        .split('&')
        .filter_map(|parameter| parameter.strip_prefix("key="));
    let places = keys.filter_map(|key| {
        let key = percent_decode_str(key).decode_utf8().ok()?;
        let owner = ring.owner(ring.partition(key.as_bytes()));
        let owner = owner.map(|index| ring.nodes[usize::from(index)].id.as_str());
        #[expect(clippy::cast_precision_loss, reason = "53 bits suffice for a drawing")]
        let at = ring.hash(key.as_bytes()) as f64 / 2_f64.powi(64);
        Some((key.into_owned(), json!({"at": at, "owner": owner})))
    });
    Some(json!({
        "digest": ring.digest.to_string(),
        "nodes": ring.nodes.iter().map(|node| node.id.as_str()).collect::<Vec<_>>(),
        "parts": ring.sampled(PARTS),
        "places": places.collect::<serde_json::Map<_, _>>(),
    }))
}

macro_rules! files {
    ($($path:literal from $folder:literal: $($name:literal)*;)*) => {
        &[$($((concat!($path, $name), include_str!(concat!($folder, $name)))),*),*]
    };
}

/// Paths on the page's server, and texts.
const FILES: &[(&str, &str)] = files! {
    "/" from "page/":
        "bubble.js" "chat.css" "cluster.js" "demo.js" "desk.js" "dom.js" "index.html" "ledger.js" "list.js" "network.js"
        "nodes.js" "pane.js" "ring.js" "style.css" "thread.js" "traffic.js" "way.js";
    "/" from "../../server/admin/page/": "base.css" "favicon.svg";
    "/server/admin/page/" from "../../server/admin/page/": "dom.js";
    "/ringpost/" from "../../../clients/js/src/":
        "backoff.js" "catchup.js" "client.js" "connections.js" "errors.js" "events.js" "heartbeat.js" "inbox.js" "index.js"
        "link.js" "machine.js" "options.js" "pace.js" "position.js" "rooms.js" "route.js" "seen.js" "shell.js" "standing.js"
        "storage.js" "subscriptions.js" "urls.js" "watches.js" "wire.js";
    "/ringpost/live/" from "../../../clients/js/src/live/":
        "activity.js" "chat.js" "entries.js" "index.js" "list.js" "memory.js" "model.js" "outbox.js" "preview.js"
        "readers.js" "timeline.js" "view.js";
};

fn file_at(path: &str) -> Option<(u16, &'static str, Bytes)> {
    let path = if path == "/" { "/index.html" } else { path };
    let (_, text) = FILES.iter().find(|(at, _)| *at == path)?;
    let kind = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((200, kind, (*text).into()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns whether a page at this port answers a request.
    fn answers(port: u16, method: &Method, host: &str, origin: Option<&str>) -> bool {
        let cluster = Arc::new(Cluster(Vec::new()));
        let origins = origins(([127, 0, 0, 1], port).into());
        let origin = origin.map(|origin| (header::ORIGIN, origin));
        let fields = origin.into_iter().chain([(header::HOST, host)]);
        let fields = fields.map(|(name, value)| (name, value.parse().unwrap()));
        Page { cluster, origins }.is_of_page(method, &fields.collect())
    }

    #[test]
    fn the_page_is_served_only_under_its_own_host_names() {
        let is_served = |host| answers(8080, &Method::GET, host, None);
        for host in [
            "127.0.0.1:8080",
            "localhost:8080",
            "LOCALHOST:8080",
            "[::1]:8080",
        ] {
            assert!(is_served(host), "{host}");
        }
        for host in [
            "evil.example:8080",
            "127.0.0.1:80",
            "127.0.0.1",
            "localhost.evil:8080",
            "",
        ] {
            assert!(!is_served(host), "{host}");
        }
        assert!(answers(80, &Method::GET, "localhost", None));
    }

    #[test]
    fn a_change_requires_the_origin_of_the_page() {
        let may = |host, origin| answers(8080, &Method::POST, host, origin);
        assert!(may("localhost:8080", Some("http://localhost:8080")));
        for origin in [
            None,
            Some("http://evil.example"),
            Some("http://localhost"),
            Some("http://localhost:8081"),
            Some("https://localhost:8080"),
            Some("null"),
        ] {
            assert!(!may("localhost:8080", origin), "{origin:?}");
        }
        let foreign = "evil.example:8080";
        assert!(!may(foreign, Some("http://evil.example:8080")));
    }

    fn described(states: &[(&str, &str, bool)], query: &str) -> Value {
        let member = |(id, state, draining): &(&str, &str, bool)| json!({"id": id, "state": state, "draining": draining, "weight": 1});
        let members: Vec<_> = states.iter().map(member).collect();
        ring_of(&json!({"members": members}), query).unwrap()
    }

    #[test]
    fn only_nodes_that_own_users_are_drawn() {
        let members = [
            ("n2", "alive", false),
            ("n1", "suspect", false),
            ("n3", "alive", true),
            ("n4", "down", false),
        ];
        let ring = described(&members, "");
        assert_eq!(ring["nodes"], json!(["n1", "n2"]));
        let parts = ring["parts"].as_array().unwrap();
        assert_eq!(parts.len(), PARTS as usize);
        let firsts = parts.iter().filter(|owner| **owner == 0).count();
        assert!((250..470).contains(&firsts), "{firsts}");
    }

    #[test]
    fn each_key_has_a_place_on_the_ring_and_an_owner() {
        let members = ["n1", "n2", "n3"].map(|id| (id, "alive", false));
        let ring = described(&members, "key=alice&key=J%C3%BCrgen&other=1");
        assert_eq!(ring["places"].as_object().unwrap().len(), 2);
        assert!(ring["places"]["J\u{fc}rgen"]["at"].as_f64().unwrap() < 1.0);
        assert!(ring["places"]["alice"]["owner"].is_string());
        assert_eq!(
            described(&[], "key=alice")["places"]["alice"]["owner"],
            Value::Null
        );
    }

    /// Returns the paths that a script imports, as a browser requests them.
    fn imports(path: &str, text: &str) -> Vec<String> {
        let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let parent = folder.rsplit_once('/').map_or("", |(parent, _)| parent);
        text.lines()
            .filter(|line| line.starts_with("import ") || line.starts_with("export {"))
            .filter_map(|line| line.split_once(" from \""))
            .map(|(_, from)| from.trim_end_matches([';', '"']))
            .map(|from| match from.strip_prefix("./") {
                Some(name) => format!("{folder}/{name}"),
                // Browsers replace a path above the root by the root.
                None if from.starts_with("../../../") => from.replacen("../../..", "", 1),
                None => from.replacen("..", parent, 1),
            })
            .collect()
    }

    #[test]
    fn all_imports_of_the_scripts_are_served() {
        let mut count = 0;
        for (script, text) in FILES.iter().filter(|(path, _)| path.contains(".js")) {
            for path in imports(script, text) {
                assert!(file_at(&path).is_some(), "{script} imports {path}");
                count += 1;
            }
        }
        assert!(count > 20, "{count}");
    }

    #[test]
    fn every_file_of_the_page_and_of_the_client_is_served() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        for (folder, prefix) in [
            ("src/cli/demo/page", "/"),
            ("clients/js/src", "/ringpost/"),
            ("clients/js/src/live", "/ringpost/live/"),
        ] {
            let entries = root.join(folder).read_dir().unwrap().map(Result::unwrap);
            for file in entries.filter(|entry| entry.path().is_file()) {
                let name = file.file_name().into_string().unwrap();
                let path = format!("{prefix}{name}");
                assert!(file_at(&path).is_some(), "{path}");
            }
        }
    }
}
