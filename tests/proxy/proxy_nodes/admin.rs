//! The admin port and the command line.

use std::net::{Ipv4Addr, SocketAddr, UdpSocket};
use std::process::{Command, Stdio};

use ringpost_testkit::node::{binary, run};
use ringpost_testkit::process::first_line;
use ringpost_testkit::{KillOnDrop, TIMEOUT, http, scaled, skipped, wait_until};
use serde_json::{Value, json};

use crate::proxies::{API_KEY, Proxies, holder, status_cell};
use crate::reuse::deliver;
use crate::wire::Wire;

#[test]
fn a_full_api_key_reaches_the_app_of_a_key_or_all_apps() {
    const READER: &str = "reader-0123456789abcdef";
    let mut proxies = Proxies::reserve(3, &[]);
    proxies.flag_file(
        0,
        "--api-keys-file",
        &format!("{API_KEY}\n{READER} read-only\n"),
    );
    let mut proxies = proxies.started();
    let admin = proxies.node(0).admin;
    let call = |method, target: &str, key: &str, extra| {
        let headers = [("Authorization", &*format!("Bearer {key}")), extra];
        http::call(admin, (method, target), &headers, b"hello").unwrap()
    };
    let forged = ("Ringpost-Key", "forged");
    for target in ["/v1/keys/a/push", "/v1/all/push"] {
        assert_eq!(http::get(admin, target).unwrap().status, 401);
        assert_eq!(call("GET", target, READER, forged).status, 403);
        assert_eq!(
            call("POST", target, API_KEY, ("Origin", "https://a.example")).status,
            403
        );
    }
    assert!(proxies.requests().is_empty());

    for key in (0..12).map(|n| format!("a%2Fb%20{n}")) {
        let response = call(
            "PUT",
            &format!("/v1/keys/{key}/a%2Fb/c?room=1"),
            API_KEY,
            forged,
        );
        assert_eq!(response.text(), holder(proxies.node(0), &key));
        let app = proxies.apps.iter().find(|app| app.name == response.text());
        assert_eq!(app.unwrap().last_request().header("ringpost-key"), key);
    }
    let all = || call("PUT", "/v1/all/a%2Fb/c?room=1", API_KEY, forged);
    assert_eq!(
        all().json(),
        json!({"nodes": {"n1": 200, "n2": 200, "n3": 200}})
    );
    for app in &proxies.apps {
        assert_eq!(app.last_request().header("ringpost-key"), "");
    }
    proxies.apps[2].stop();
    let response = all();
    assert_eq!(response.status, 200);
    assert_eq!(
        response.json(),
        json!({"nodes": {"n1": 200, "n2": 200, "n3": 502}})
    );

    assert_eq!(proxies.requests().len(), 12 + 3 + 2);
    for request in proxies.requests() {
        assert_eq!(
            (&*request.line, &*request.body),
            ("PUT /a%2Fb/c?room=1 HTTP/1.1", "hello")
        );
        assert_eq!(request.header("ringpost-from"), "");
        assert_eq!(request.header("authorization"), "");
    }
}

#[test]
fn commands_and_metrics_use_the_admin_port_and_the_client_port_belongs_to_the_app() {
    let proxies = Proxies::reserve(2, &["--allow-keyless"]).started();
    let (node, key) = (proxies.node(0), proxies.key_of(1));
    for target in [
        "/healthz",
        "/readyz",
        "/metrics",
        "/locate?user=a",
        "/v1/all/a",
        "/ws",
    ] {
        assert_eq!(node.get(target).text(), "n1");
    }
    let _sockets = [proxies.websocket(0, "", 0), proxies.websocket(0, &key, 1)];
    for (name, value) in [("requests", 7), ("forwarded", 1), ("keyless_upgrades", 1)] {
        assert_eq!(
            node.metric(&format!("ringpost_proxy_{name}_total")),
            value,
            "{name}"
        );
    }
    wait_until(scaled(TIMEOUT), "both WebSockets are counted", || {
        node.metric("ringpost_proxy_websockets") == 2
    });
    // Only the entry node times a request, and only the holder has its key.
    for (name, values) in [("request_seconds_count", [8, 0]), ("holds", [0, 1])] {
        let metric = |index| {
            proxies
                .node(index)
                .metric(&format!("ringpost_proxy_{name}"))
        };
        assert_eq!([0, 1].map(metric), values, "{name}");
    }
    for resource in ["connections", "holds", "files", "ports"] {
        let name = format!("ringpost_proxy_utilization{{resource=\"{resource}\"}}");
        let used = proxies
            .node(usize::from(resource == "holds"))
            .metric_f64(&name);
        assert!(used > 0.0 && used < 0.1, "{resource}: {used}");
    }

    let admin = format!("--node=http://{}", node.admin);
    let (status, ok) = run(&["status", &admin]);
    assert!(
        ok && status.contains("n1") && status.contains("n2"),
        "{status}"
    );
    assert_eq!(
        ["n1", "n2"].map(|id| status_cell(node, id, "holds")),
        ["0", "1"]
    );
    let (located, ok) = run(&["locate", &admin, &key]);
    assert!(ok && located.contains("n2"), "{located}");
    assert!(run(&["health", &admin]).1 && run(&["health", "--ready", &admin]).1);
}

#[test]
fn without_api_keys_other_machines_get_only_probes_and_metrics() {
    let mut proxies = Proxies::reserve(1, &[]);
    let node = &mut proxies.cluster.nodes[0];
    node.seeds.clear();
    node.admin = (Ipv4Addr::UNSPECIFIED, 0).into();
    node.start();
    node.admin.set_ip(Ipv4Addr::LOCALHOST.into());
    node.wait_ready();
    let loopback = node.admin;
    let private = ["/v1/keys/a/", "/v1/all/", "/v1/cluster", "/locate?user=a"];
    let get = |address: SocketAddr, target: &str, host: &str| {
        let request = format!(
            "GET {target} HTTP/1.1\r\nHost: {host}:{}\r\n\r\n",
            address.port()
        );
        http::exchange(address, request.as_bytes()).unwrap().status
    };
    for target in private {
        for host in ["127.0.0.1", "localhost", "[::1]"] {
            assert_eq!(get(loopback, target, host), 200, "{host}{target}");
        }
        // A website can make a browser reach loopback under each of these names.
        for host in [
            "0.0.0.0",
            "[::]",
            "[::ffff:127.0.0.1]",
            "[::ffff:7f00:1]",
            "a.example",
        ] {
            assert_eq!(get(loopback, target, host), 403, "{host}{target}");
        }
    }

    // Connecting a UDP socket selects a local address, and sends nothing.
    let socket = UdpSocket::bind("0.0.0.0:0").unwrap();
    let own = socket
        .connect("198.51.100.1:9")
        .and_then(|()| socket.local_addr());
    let Some(own) = own.ok().filter(|own| !own.ip().is_loopback()) else {
        return skipped("this machine has only loopback addresses");
    };
    let remote = SocketAddr::new(own.ip(), loopback.port());
    for target in ["/healthz", "/readyz", "/metrics"] {
        assert_eq!(get(remote, target, "a.example"), 200, "{target}");
    }
    for target in private.into_iter().chain(["/v1/log-filter"]) {
        assert_eq!(get(remote, target, "127.0.0.1"), 403, "{target}");
    }
    assert_eq!(proxies.requests().len(), 2 * 3);

    // Idle strangers displace each other, and lock nobody out.
    let mut app = Wire::connect(loopback);
    let deliver = |app: &mut Wire| {
        app.send("GET /v1/keys/a/ HTTP/1.1\r\nHost: localhost\r\n\r\n");
        assert_eq!(app.response().status(), 200);
    };
    deliver(&mut app);
    let mut strangers = [(); 300].map(|()| {
        let mut stranger = Wire::connect(remote);
        assert_eq!(stranger.get("/readyz", "").status(), 200);
        stranger
    });
    // Its idle timeout would close it too, but much later.
    let oldest = strangers[0].0.get_ref();
    oldest.set_read_timeout(Some(TIMEOUT)).unwrap();
    strangers[0].expect_end();
    deliver(&mut app);
}

#[test]
fn settings_are_checked_and_the_id_defaults_to_the_peer_address() {
    const DELAY: &str = "--handoff-delay=3s";
    let proxy = ["proxy", "--upstream=127.0.0.1:1", "--key=path:1", DELAY];
    let check = |flag: &str| {
        let kept = if flag.starts_with("--handoff") { 3 } else { 4 };
        run(&[&proxy[..kept], &["--check", flag]].concat())
    };
    let (settings, ok) = check("--listen=0.0.0.0:0");
    assert!(
        ok && settings.contains("path:1") && !settings.contains("replicas"),
        "{settings}"
    );
    for flag in [
        "--replicas=2",
        "--insecure-users",
        "--key=path:0",
        "--key=body:room",
        "--peer-listen=192.0.2.1:1",
        "--handoff-delay=never",
        "--handoff-delay=-1s",
        "--handoff-delay=25h",
        "--rebalance=",
        "--rebalance=always",
        "--rebalance=25h",
    ] {
        assert!(!check(flag).1, "{flag}");
    }
    for flag in [
        "--handoff-delay=0s",
        "--rebalance=never",
        "--rebalance=24h",
        "--admin-listen=0.0.0.0:0",
    ] {
        assert!(check(flag).1, "{flag}");
    }
    for only in &proxy[1..3] {
        assert!(!run(&["proxy", only, DELAY, "--check"]).1, "{only}");
    }

    let mut command = Command::new(binary());
    command
        .env_clear()
        .args(proxy)
        .stdout(Stdio::piped())
        .stderr(Stdio::null());
    command.args(["listen", "peer-listen", "admin-listen"].map(|f| format!("--{f}=127.0.0.1:0")));
    let mut child = KillOnDrop(command.spawn().unwrap());
    let ready: Value = serde_json::from_str(&first_line(child.0.stdout.take().unwrap())).unwrap();
    assert_eq!(
        ready["id"],
        ready["peer"].as_str().unwrap().replace(':', "-")
    );
}

#[test]
fn a_loopback_peer_address_with_a_remote_seed_is_a_configuration_error() {
    let check = |flags: &[&str]| {
        let mut command = Command::new(binary());
        command.env_clear().args(["proxy", "--check"]).args(flags);
        command.args(["--upstream=127.0.0.1:1", "--key=path:1", "--insecure-peers"]);
        command.arg("--stateless");
        let output = command.output().unwrap();
        let error = String::from_utf8_lossy(&output.stderr).into_owned();
        output.status.success().then_some(()).ok_or(error)
    };
    let remote = "--seeds=127.0.0.1:2,192.0.2.1:2";
    for flag in ["--peer-listen", "--advertise-peer"] {
        let error = check(&[remote, &format!("{flag}=127.0.0.1:2")]).unwrap_err();
        let is_clear = [flag, "192.0.2.1:2", "loopback"].map(|word| error.contains(word));
        assert_eq!(is_clear, [true; 3], "{error}");
    }
    assert_eq!(check(&[remote, "--advertise-peer=192.0.2.2:2"]), Ok(()));
    assert_eq!(check(&["--seeds=127.0.0.2:2,localhost:2"]), Ok(()));
}

#[test]
fn the_handshake_rate_limits_neither_the_app_nor_offers_of_h2c() {
    let flags = [
        "--exempt-networks=192.0.2.0/24",
        "--handshake-rate=1",
        "--handshake-burst=2",
    ];
    let mut proxies = Proxies::reserve(1, &flags);
    proxies.cluster.nodes[0].seeds.clear();
    let proxies = proxies.started();
    let mut client = proxies.connect(0);
    for _ in 0..50 {
        assert_eq!(deliver(&proxies, 0, "key"), "n1");
        let response = client.get("/", "Connection: Upgrade\r\nUpgrade: h2c\r\n");
        assert_eq!(response.body, "n1");
    }
}
