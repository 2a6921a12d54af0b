//! The admin port and the command line.

use std::process::{Command, Stdio};

use ringpost_testkit::node::{binary, run};
use ringpost_testkit::process::first_line;
use ringpost_testkit::{KillOnDrop, TIMEOUT, http, scaled, wait_until};
use serde_json::{Value, json};

use crate::proxies::{API_KEY, Proxies, holder};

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
    let forged = ("Ringpost-From", "forged");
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
    }
    let hop_by_hop = ("Connection", "Ringpost-From");
    let all = || call("PUT", "/v1/all/a%2Fb/c?room=1", API_KEY, hop_by_hop);
    assert_eq!(
        all().json(),
        json!({"nodes": {"n1": 200, "n2": 200, "n3": 200}})
    );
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
        assert_eq!(request.header("ringpost-from"), "n1");
        assert_eq!(request.header("authorization"), "");
    }
}

#[test]
fn commands_and_metrics_use_the_admin_port_and_the_client_port_belongs_to_the_app() {
    let proxies = Proxies::reserve(2, &[]).started();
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
    node.wait_for_log("no key");

    let admin = format!("--node=http://{}", node.admin);
    let (status, ok) = run(&["status", &admin]);
    assert!(
        ok && status.contains("n1") && status.contains("n2"),
        "{status}"
    );
    let (located, ok) = run(&["locate", &admin, &key]);
    assert!(ok && located.contains("n2"), "{located}");
    assert!(run(&["health", &admin]).1 && run(&["health", "--ready", &admin]).1);
}

#[test]
fn settings_are_checked_and_the_id_defaults_to_the_peer_address() {
    let proxy = ["proxy", "--upstream=127.0.0.1:1", "--key=path:1"];
    let check = |flag| run(&[&proxy[..], &["--check", flag]].concat());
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
        "--admin-listen=0.0.0.0:0",
        "--handoff-delay=never",
        "--handoff-delay=-1s",
        "--handoff-delay=25h",
        "--rebalance=",
        "--rebalance=always",
        "--rebalance=25h",
    ] {
        assert!(!check(flag).1, "{flag}");
    }
    for flag in ["--handoff-delay=0s", "--rebalance=never", "--rebalance=24h"] {
        assert!(check(flag).1, "{flag}");
    }
    assert!(!run(&[proxy[0], proxy[1], "--check"]).1 && !run(&[proxy[0], proxy[2], "--check"]).1);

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
