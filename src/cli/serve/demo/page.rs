//! The HTTP/1.1 server for the demo's web UI: static files, and a small API to control the nodes.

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
use ringpost::id::{NodeId, ZoneName};
use ringpost_admin::{BASE_CSS, DOM_JS, FAVICON_SVG};
use ringpost_client::{Target, http};
use ringpost_cluster::ring::{Partitions, Ring, RingNode, Seed};
use ringpost_protocol::websocket::handshake::origin::Origin;
use serde_json::{Value, json};
use tokio::net::TcpListener;

use super::cluster::{CLUSTER, Cluster, Machine, State};

/// Delay after a failed `accept`, which usually means that the process is out of file descriptors.
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(50);
/// Timeout for fetching a node's state. A node that does not respond is shown without details.
const ADMIN_TIMEOUT: Duration = Duration::from_secs(1);
/// Number of equal segments in the drawing of the ring. The partitions would be too narrow to see
/// individually.
const SEGMENTS: u32 = 720;

/// The demo's web server.
pub struct Page {
    pub cluster: Arc<Cluster>,
    pub origins: Vec<Origin>,
}

/// Returns the origins under which a browser can reach a server bound to this loopback address.
pub fn origins(at: SocketAddr) -> Vec<Origin> {
    let hosts = ["127.0.0.1", "localhost", "[::1]"].map(|host| format!("{host}:{}", at.port()));
    let hosts = hosts.into_iter().chain([at.to_string()]);
    hosts.filter_map(|host| origin_of(&host)).collect()
}

fn origin_of(host: &str) -> Option<Origin> {
    format!("http://{host}").parse().ok()
}

impl Page {
    /// Returns a Content-Security-Policy that allows only this server's files and connections to
    /// the nodes.
    fn policy(&self) -> String {
        let nodes = self
            .cluster
            .all_machines
            .iter()
            .map(|machine| machine.config.listen);
        let nodes: Vec<_> = nodes.map(|at| format!("ws://{at} http://{at}")).collect();
        format!(
            "default-src 'self'; base-uri 'none'; form-action 'none'; object-src 'none'; \
             frame-ancestors 'none'; require-trusted-types-for 'script'; connect-src 'self' {}",
            nodes.join(" ")
        )
    }

    /// Serves requests until the process exits.
    pub async fn serve(self: Arc<Self>, listener: TcpListener) {
        loop {
            let Ok((stream, _)) = listener.accept().await else {
                tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                continue;
            };
            let page = Arc::clone(&self);
            let service = service_fn(move |request| {
                let page = Arc::clone(&page);
                async move { Ok::<_, Infallible>(page.handle(&request).await) }
            });
            let mut server = http1::Builder::new();
            server.timer(TokioTimer::new());
            tokio::spawn(server.serve_connection(TokioIo::new(stream), service));
        }
    }

    async fn handle<B>(&self, request: &Request<B>) -> Response<Full<Bytes>> {
        let (status, content_type, body) =
            if self.is_same_origin(request.method(), request.headers()) {
                self.route(request).await
            } else {
                text(403, "cross-origin requests are not allowed")
            };
        Response::builder()
            .status(status)
            .header(header::CONTENT_TYPE, content_type)
            .header(header::CONTENT_SECURITY_POLICY, self.policy())
            .header("x-content-type-options", "nosniff")
            .header("cache-control", "no-store")
            .header("referrer-policy", "same-origin")
            .header("cross-origin-opener-policy", "same-origin")
            .header("cross-origin-resource-policy", "same-origin")
            .body(Full::new(body))
            .expect("the status and headers are valid")
    }

    /// Returns whether a request comes from the demo UI itself.
    ///
    /// Any website can make a browser send requests to a loopback address, and can even point its
    /// own host name at one (DNS rebinding). `Host` must therefore be one of this server's names.
    /// Requests that change state must also have a matching `Origin`, which browsers always send
    /// with them.
    fn is_same_origin(&self, method: &Method, headers: &HeaderMap) -> bool {
        let value = |name: HeaderName| headers.get(name).and_then(|value| value.to_str().ok());
        let host = value(header::HOST).and_then(origin_of);
        let origin = value(header::ORIGIN).and_then(|origin| origin.parse().ok());
        let is_read = matches!(*method, Method::GET | Method::HEAD);
        host.as_ref()
            .is_some_and(|host| self.origins.contains(host))
            && (is_read || origin == host)
    }

    async fn route<B>(&self, request: &Request<B>) -> (u16, &'static str, Bytes) {
        let path = request.uri().path();
        let query = request.uri().query();
        let parts: Vec<_> = path.split('/').skip(1).collect();
        let machine = |id: &str| self.cluster.machines().find(|machine| machine.id() == id);
        let result = match (request.method(), &parts[..]) {
            (&Method::POST, ["api", "nodes"]) => self.cluster.add().await,
            (&Method::POST, ["api", "nodes", id, action]) => match (machine(id), *action) {
                (Some(machine), "start") => self.cluster.start_node(machine).await,
                (Some(machine), "stop") => machine.stop(),
                (Some(machine), "kill") => machine.kill().await,
                _ => return text(404, "no such node or action"),
            },
            (_, ["api", "state"]) => {
                let state = self.state(query.unwrap_or_default()).await;
                return (200, "application/json", state.to_string().into());
            }
            _ => return file_at(path).unwrap_or_else(|| text(404, "not found")),
        };
        result.map_or_else(
            |error| text(409, &error.to_string()),
            |()| text(200, "done"),
        )
    }

    /// Builds the `/api/state` response: each node's state, one node's view of the cluster, and the
    /// URLs of all nodes, including those that have not been added yet.
    async fn state(&self, query: &str) -> Value {
        let mut nodes = Vec::new();
        let mut cluster = Value::Null;
        for machine in self.cluster.machines() {
            let state = machine.state();
            let view = fetch_cluster_view(machine).await.unwrap_or_default();
            nodes.push(json!({
                "id": machine.id(),
                "url": machine.url(),
                "admin": format!("http://{}", machine.config.admin_listen),
                "state": state,
                "sessions": view["sessions"],
                "digest": view["digest"],
            }));
            // Prefer a running node, because a stopping one may have a stale view.
            if cluster.is_null() || state == State::Running && !view.is_null() {
                cluster = view;
            }
        }
        let urls = self.cluster.all_machines.iter().map(Machine::url);
        json!({
            "nodes": nodes,
            "ring": describe_ring(&cluster, query),
            "cluster": cluster,
            "addresses": urls.collect::<Vec<_>>(),
        })
    }
}

async fn fetch_cluster_view(machine: &Machine) -> Option<Value> {
    let admin: Target = machine.config.admin_listen.to_string().parse().ok()?;
    let request = http::get(&admin, "/v1/cluster", None);
    let response = tokio::time::timeout(ADMIN_TIMEOUT, request).await;
    serde_json::from_slice(&response.ok()?.ok()?).ok()
}

fn text(status: u16, text: &str) -> (u16, &'static str, Bytes) {
    let text = format!("{text}\n");
    (status, "text/plain; charset=utf-8", text.into())
}

/// Describes a cluster's ring for drawing, including the position and owner of each key in `query`
/// (`key=alice&key=bob`).
fn describe_ring(cluster: &Value, query: &str) -> Option<Value> {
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
    let ring = Ring::build(Seed::for_cluster(CLUSTER), Partitions::DEFAULT, nodes);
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
        "parts": ring.sample_owners(SEGMENTS),
        "places": places.collect::<serde_json::Map<_, _>>(),
    }))
}

macro_rules! files {
    ($($path:literal from $folder:literal: $($name:literal)*;)*) => {
        &[$($((concat!($path, $name), include_str!(concat!($folder, $name)))),*),*]
    };
}

/// The embedded files, as `(URL path, contents)` pairs. See also [`SHARED_FILES`].
const FILES: &[(&str, &str)] = files! {
    "/" from "page/":
        "bubble.js" "chat.css" "cluster.js" "demo.js" "desk.js" "dom.js" "index.html" "ledger.js"
        "list.js" "network.js" "nodes.js" "pane.js" "ring.js" "style.css" "thread.js" "traffic.js"
        "way.js";
    "/ringpost/" from "../../../../clients/js/src/":
        "backoff.js" "catchup.js" "client.js" "connections.js" "errors.js" "events.js"
        "heartbeat.js" "inbox.js" "index.js" "link.js" "machine.js" "options.js" "pace.js"
        "position.js" "rooms.js" "route.js" "secrets.js" "seen.js" "shell.js" "standing.js"
        "storage.js" "subscriptions.js" "tags.js" "urls.js" "watches.js" "wire.js";
    "/ringpost/live/" from "../../../../clients/js/src/live/":
        "activity.js" "chat.js" "entries.js" "index.js" "list.js" "memory.js" "model.js" "outbox.js"
        "preview.js" "readers.js" "timeline.js" "view.js";
};

/// Files shared with the dashboard. The server crate embeds them, because they are not part of
/// this crate's package.
const SHARED_FILES: &[(&str, &str)] = &[
    ("/base.css", BASE_CSS),
    ("/favicon.svg", FAVICON_SVG),
    ("/serve/admin/page/dom.js", DOM_JS),
];

fn all_files() -> impl Iterator<Item = &'static (&'static str, &'static str)> {
    FILES.iter().chain(SHARED_FILES)
}

/// Returns the status, content type and body for the static file at `path`.
fn file_at(path: &str) -> Option<(u16, &'static str, Bytes)> {
    let path = if path == "/" { "/index.html" } else { path };
    let (_, text) = all_files().find(|(url, _)| *url == path)?;
    let content_type = match path.rsplit('.').next() {
        Some("html") => "text/html; charset=utf-8",
        Some("css") => "text/css; charset=utf-8",
        Some("svg") => "image/svg+xml",
        _ => "text/javascript; charset=utf-8",
    };
    Some((200, content_type, (*text).into()))
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Returns whether a server on `port` would accept a request.
    fn accepts(port: u16, method: &Method, host: &str, origin: Option<&str>) -> bool {
        let cluster = Arc::new(Cluster::empty());
        let origins = origins(([127, 0, 0, 1], port).into());
        let origin = origin.map(|origin| (header::ORIGIN, origin));
        let fields = origin.into_iter().chain([(header::HOST, host)]);
        let fields = fields.map(|(name, value)| (name, value.parse().unwrap()));
        Page { cluster, origins }.is_same_origin(method, &fields.collect())
    }

    #[test]
    fn serves_only_its_own_host_names() {
        let is_served = |host| accepts(8080, &Method::GET, host, None);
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
        assert!(accepts(80, &Method::GET, "localhost", None));
    }

    #[test]
    fn post_requires_a_matching_origin() {
        let is_allowed = |host, origin| accepts(8080, &Method::POST, host, origin);
        assert!(is_allowed("localhost:8080", Some("http://localhost:8080")));
        for origin in [
            None,
            Some("http://evil.example"),
            Some("http://localhost"),
            Some("http://localhost:8081"),
            Some("https://localhost:8080"),
            Some("null"),
        ] {
            assert!(!is_allowed("localhost:8080", origin), "{origin:?}");
        }
        let foreign = "evil.example:8080";
        assert!(!is_allowed(foreign, Some("http://evil.example:8080")));
    }

    fn ring_with(states: &[(&str, &str, bool)], query: &str) -> Value {
        let member = |(id, state, draining): &(&str, &str, bool)| json!({"id": id, "state": state, "draining": draining, "weight": 1});
        let members: Vec<_> = states.iter().map(member).collect();
        describe_ring(&json!({"members": members}), query).unwrap()
    }

    #[test]
    fn only_nodes_that_own_users_are_drawn() {
        let members = [
            ("n2", "alive", false),
            ("n1", "suspect", false),
            ("n3", "alive", true),
            ("n4", "down", false),
        ];
        let ring = ring_with(&members, "");
        assert_eq!(ring["nodes"], json!(["n1", "n2"]));
        let parts = ring["parts"].as_array().unwrap();
        assert_eq!(parts.len(), SEGMENTS as usize);
        let owned_by_first = parts.iter().filter(|owner| **owner == 0).count();
        assert!((250..470).contains(&owned_by_first), "{owned_by_first}");
    }

    #[test]
    fn each_key_has_a_ring_position_and_an_owner() {
        let members = ["n1", "n2", "n3"].map(|id| (id, "alive", false));
        let ring = ring_with(&members, "key=alice&key=J%C3%BCrgen&other=1");
        assert_eq!(ring["places"].as_object().unwrap().len(), 2);
        assert!(ring["places"]["J\u{fc}rgen"]["at"].as_f64().unwrap() < 1.0);
        assert!(ring["places"]["alice"]["owner"].is_string());
        assert_eq!(
            ring_with(&[], "key=alice")["places"]["alice"]["owner"],
            Value::Null
        );
    }

    /// Returns a script's imports, resolved to the paths that a browser would request.
    fn imports(path: &str, text: &str) -> Vec<String> {
        let folder = path.rsplit_once('/').map_or("", |(folder, _)| folder);
        let parent = folder.rsplit_once('/').map_or("", |(parent, _)| parent);
        text.lines()
            .filter(|line| line.starts_with("import ") || line.starts_with("export {"))
            .filter_map(|line| line.split_once(" from \""))
            .map(|(_, from)| from.trim_end_matches([';', '"']))
            .map(|from| match from.strip_prefix("./") {
                Some(name) => format!("{folder}/{name}"),
                // Browsers ignore `..` segments that would go above the root.
                None if from.starts_with("../../../../") => from.replacen("../../../..", "", 1),
                None => from.replacen("..", parent, 1),
            })
            .collect()
    }

    #[test]
    fn serves_every_imported_script() {
        let mut count = 0;
        for (script, text) in all_files().filter(|(path, _)| path.contains(".js")) {
            for path in imports(script, text) {
                assert!(file_at(&path).is_some(), "{script} imports {path}");
                count += 1;
            }
        }
        assert!(count > 20, "{count}");
    }

    #[test]
    fn serves_every_ui_and_client_file() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR"));
        for (folder, prefix) in [
            ("src/cli/serve/demo/page", "/"),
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
