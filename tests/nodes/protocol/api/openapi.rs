//! The server behaves as `api/openapi.json` describes.

use std::collections::{BTreeMap, BTreeSet};
use std::{env, fs};

use ringpost_testkit::schema::validator;
use ringpost_testkit::{Cluster, Response};
use serde_json::{Value, json};

use super::{call, message};

/// HEAD is left out, because its responses have a length but no body.
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "DELETE", "PATCH"];

fn description() -> Value {
    serde_json::from_str(&ringpost_server::openapi_json()).expect("valid JSON")
}

/// Returns the methods of each path, in capitals. GET implies HEAD.
fn documented() -> BTreeMap<String, BTreeSet<String>> {
    let description = description();
    let paths = description["paths"].as_object().expect("paths");
    let methods = |path: &Value| {
        let path = path.as_object().expect("methods");
        let mut methods: BTreeSet<_> = path.keys().map(|name| name.to_uppercase()).collect();
        if methods.contains("GET") {
            methods.insert("HEAD".to_owned());
        }
        methods
    };
    let each = paths
        .iter()
        .map(|(name, path)| (name.clone(), methods(path)));
    each.collect()
}

/// Validates a value against a schema of the description `root`.
fn fits(root: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let validator = validator(root, schema);
    validator
        .validate(value)
        .map_err(|error| format!("{}: {error}", error.instance_path()))
}

/// Asserts that the description has this status for the call, and a schema that fits the body.
#[track_caller]
fn assert_described(root: &Value, path: &str, method: &str, response: &Response) {
    let operation = &root["paths"][path][method.to_lowercase()];
    let status = response.status.to_string();
    let described = &operation["responses"][&status];
    assert!(
        described.is_object(),
        "{method} {path}: {status} is not described"
    );
    let content = &described["content"]["application/json"]["schema"];
    if !content.is_null() {
        let fits = fits(root, content, &response.json());
        assert_eq!(fits, Ok(()), "{method} {path} {status}");
    }
}

#[test]
fn the_checked_in_description_is_the_one_that_the_handlers_declare() {
    let (file, declared) = (
        concat!(env!("CARGO_MANIFEST_DIR"), "/api/openapi.json"),
        ringpost_server::openapi_json(),
    );
    if env::var_os("RINGPOST_WRITE_OPENAPI").is_some() {
        fs::write(file, &declared).expect("the file is writable");
    }
    let is_current = fs::read_to_string(file).expect("the file exists") == declared;
    assert!(
        is_current,
        "api/openapi.json is outdated: run `just openapi`"
    );
}

#[test]
fn the_server_has_exactly_the_described_paths_and_methods() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let documented = documented();
    for (path, methods) in &documented {
        let target = path
            .replace("{user}", "bob")
            .replace("{room}", "lobby")
            .replace("{member}", "n9");
        assert!(!target.contains('{'), "an unknown parameter in {path}");
        for method in METHODS {
            // The calls about data answer 404 for a room without members, and other calls remove the member.
            node.call_admin("PUT", "/v1/rooms/lobby/members/bob", "");
            let response = call(node, method, &target, "");
            if methods.contains(method) {
                assert!(![404, 405].contains(&response.status), "{method} {path}");
                assert_described(&description(), path, method, &response);
            } else {
                assert_eq!(response.status, 405, "{method} {path}");
                let allow = response.header("allow").expect("an Allow header");
                let allow: BTreeSet<_> = allow.split(", ").map(str::to_owned).collect();
                assert_eq!(&allow, methods, "{path}");
            }
        }
    }
    // The answer to an unknown path lists all paths.
    let answer = call(node, "GET", "/nothing", "").json();
    let text = answer["error"]["message"].as_str().expect("a sentence");
    let told = text.split([' ', ',']).filter(|word| word.starts_with('/'));
    let told: BTreeSet<_> = told.map(str::to_owned).collect();
    assert_eq!(told, documented.into_keys().collect());
}

#[test]
fn every_call_rejects_what_it_does_not_take_and_changes_nothing() {
    let cluster = Cluster::of(1, &[]);
    let (node, root) = (&cluster.nodes[0], description());
    let mut bob = super::session_at(&cluster, 0, "bob").0;
    let to = |to, id| json!({"from": "bob", "to": to, "id": id, "body": 1});
    let stored = [json!({"user": "bob"}), json!({"room": "lobby"})].map(|target| to(target, "m1"));
    assert_eq!(super::send(node, &json!(stored)).0, 200);
    bob.expect_messages(&["m1"]);
    let new = to(json!({"user": "bob"}), "m2").to_string();
    let with_ttl = new.replacen('{', r#"{"ttl":5,"#, 1);
    let calls = documented().into_iter();
    for (path, methods) in calls.filter(|(path, _)| path.starts_with("/v1/")) {
        let target = path
            .replace("{user}", "bob")
            .replace("{room}", "lobby")
            .replace("{member}", "n9");
        for method in methods.iter().filter(|method| *method != "HEAD") {
            let body = match &**method {
                "POST" => &*new,
                "PATCH" => "{}",
                _ => "",
            };
            let mut requests = vec![
                ("?id=m1", body),
                ("?limit=1&limit=2", body),
                // The data of a room may have any field.
                (
                    "",
                    if path.ends_with("/data") {
                        "[5]"
                    } else {
                        &with_ttl
                    },
                ),
            ];
            if method != "GET" {
                requests.extend([("?limit=1", body), ("?before=0:0", body)]);
            }
            for (query, body) in requests {
                let response = call(node, method, &format!("{target}{query}"), body);
                assert_eq!(response.status, 400, "{method} {target}{query} {body}");
                assert_eq!(response.json()["error"]["code"], "bad_request");
                assert_described(&root, &path, method, &response);
            }
        }
    }
    for stream in ["users/bob", "rooms/lobby"] {
        let page = call(node, "GET", &format!("/v1/{stream}/messages?limit=5"), "").json();
        assert_eq!(page["messages"].as_array().map(Vec::len), Some(1), "{page}");
    }
    bob.assert_quiet_and_alive();
}

#[test]
fn answers_fit_their_schemas() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "1"]);
    let node = &cluster.nodes[0];
    let root = description();
    let bob = cluster.user_of(1, "bob");
    let _session = super::session_at(&cluster, 0, &bob);
    let stored = message("shop", &bob, "o1", &json!(1));
    let with = |field: &str, value: Value| {
        let mut message = stored.clone();
        message[field] = value;
        message
    };
    let mut statuses = BTreeSet::new();
    for body in [
        stored.clone(),
        stored.clone(),
        with("id", json!("o2")),
        with("to", json!({"user": "carol"})),
        with("to", json!({"users": ["carol", "dave", ""]})),
        json!({"from": "shop", "to": "everyone", "id": "o3", "body": 1}),
        json!({"from": "shop", "to": {"room": "lobby"}, "id": "o4", "body": 1}),
        with("qos", json!(0)),
        with("id", json!(7)),
        json!([stored, {}, with("qos", json!(0))]),
        json!(7),
    ] {
        if body.is_object() {
            let request = &root["paths"]["/v1/send"]["post"]["requestBody"];
            let schema = &request["content"]["application/json"]["schema"];
            let fitting = fits(&root, schema, &body).is_ok();
            assert_eq!(fitting, body["id"].is_string(), "{body}");
        }
        let response = call(node, "POST", "/v1/send", &body.to_string());
        assert_described(&root, "/v1/send", "POST", &response);
        statuses.insert(response.status);
    }
    assert_eq!(statuses, [200, 400, 507].into());
    for (method, path, target) in [
        ("GET", "/v1/users/{user}", format!("/v1/users/{bob}")),
        ("GET", "/v1/users/{user}", "/v1/users/%ff".to_owned()),
        (
            "GET",
            "/v1/rooms/{room}",
            "/v1/rooms/lobby?limit=1".to_owned(),
        ),
        (
            "GET",
            "/v1/rooms/{room}",
            "/v1/rooms/lobby?limit=0".to_owned(),
        ),
        (
            "DELETE",
            "/v1/users/{user}/sessions",
            format!("/v1/users/{bob}/sessions"),
        ),
        ("GET", "/v1/cluster", "/v1/cluster".to_owned()),
        ("GET", "/v1/rooms", "/v1/rooms".to_owned()),
        (
            "GET",
            "/v1/rooms/{room}",
            "/v1/rooms/lobby?details=true".to_owned(),
        ),
    ] {
        let response = call(node, method, &target, "");
        assert_described(&root, path, method, &response);
    }
}

#[test]
fn requests_and_answers_with_data_settings_and_reactions_fit_their_schemas() {
    let cluster = Cluster::of(1, &[]);
    let (node, root) = (&cluster.nodes[0], description());
    let (data, prefs) = (
        "/v1/rooms/{room}/data",
        "/v1/rooms/{room}/members/{user}/prefs",
    );
    let (small, large) = (json!({"a": [1], "b": null}), json!({"a": "x".repeat(9000)}));
    let from_ann = |mut request: Value| {
        (request["from"], request["to"]) = (json!("ann"), json!({"room": "lobby"}));
        request
    };
    let named = from_ann(json!({"id": "m", "body": 1, "mentions": ["bob"]}));
    let silent = from_ann(json!({"id": "s", "body": 1, "silent": true}));
    let react =
        from_ann(json!({"type": "react", "id": "r", "target": "m", "name": "👍", "on": true}));
    for (method, path, body, status) in [
        ("GET", data, Value::Null, 404),
        ("PATCH", data, small.clone(), 404),
        ("PATCH", prefs, json!({}), 404),
        (
            "PUT",
            "/v1/rooms/{room}/members/{user}",
            json!({"data": small}),
            200,
        ),
        ("PATCH", data, small.clone(), 200),
        ("PATCH", data, large.clone(), 413),
        ("GET", data, Value::Null, 200),
        (
            "PATCH",
            prefs,
            json!({"alerts": "none", "data": small}),
            200,
        ),
        ("PATCH", prefs, json!({"data": large}), 413),
        ("POST", "/v1/send", named, 200),
        ("POST", "/v1/send", silent, 200),
        ("POST", "/v1/send", react, 200),
        ("GET", "/v1/rooms/{room}/members", Value::Null, 200),
        ("GET", "/v1/rooms/{room}/messages", Value::Null, 200),
        ("GET", "/v1/users/{user}/rooms", Value::Null, 200),
    ] {
        let mut text = String::new();
        if !body.is_null() {
            let request = &root["paths"][path][method.to_lowercase()]["requestBody"];
            let schema = &request["content"]["application/json"]["schema"];
            assert_eq!(fits(&root, schema, &body), Ok(()), "{method} {path}");
            text = body.to_string();
        }
        let target = path.replace("{user}", "bob").replace("{room}", "lobby");
        let response = call(node, method, &target, &text);
        assert_eq!(response.status, status, "{method} {path}");
        assert_described(&root, path, method, &response);
    }
}

#[test]
fn a_field_that_is_missing_or_not_described_does_not_fit() {
    let (root, fault) = (description(), json!({"$ref": "#/components/schemas/Fault"}));
    let check = |error: Value| fits(&root, &fault, &json!({"error": error}));
    assert_eq!(
        check(json!({"code": "offline", "message": "", "retry": true})),
        Ok(())
    );
    assert!(check(json!({"code": "offline", "message": ""})).is_err());
    assert!(check(json!({"code": "offline", "message": "", "retry": true, "why": 1})).is_err());
}

#[test]
fn generators_find_no_default_to_send_and_no_reference_into_a_schema() {
    let root = description();
    let mut schemas = vec![&root["components"]["schemas"]];
    while let Some(schema) = schemas.pop() {
        assert!(schema.get("default").is_none(), "{schema}");
        let reference = schema["$ref"].as_str().unwrap_or_default();
        assert!(reference.matches('/').count() <= 3, "{reference}");
        schemas.extend(
            schema
                .as_object()
                .into_iter()
                .flat_map(|fields| fields.values()),
        );
        schemas.extend(schema.as_array().into_iter().flatten());
    }
}

#[test]
fn every_error_code_is_described_with_its_status() {
    let root = description();
    let codes = root["components"]["schemas"]["Error"]["properties"]["code"]["enum"].clone();
    let told: BTreeSet<_> = codes
        .as_array()
        .expect("codes")
        .iter()
        .map(|code| code.as_str().expect("a string").to_owned())
        .collect();
    let all = [
        "bad_request",
        "closed",
        "id_reused",
        "inbox_full",
        "not_allowed",
        "not_found",
        "offline",
        "rate_limited",
        "too_large",
        "unknown",
        "unreachable",
        "unsupported",
    ];
    assert_eq!(told, all.map(str::to_owned).into());
    let responses = root["paths"]["/v1/send"]["post"]["responses"].as_object();
    let statuses: BTreeSet<_> = responses.expect("responses").keys().cloned().collect();
    for status in [400, 403, 404, 409, 413, 429, 503, 504, 507] {
        assert!(statuses.contains(&status.to_string()), "{status}");
    }
}
