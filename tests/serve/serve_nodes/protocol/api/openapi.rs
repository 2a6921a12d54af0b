//! Checks the server against its OpenAPI spec, `docs/api/openapi.json`.

use std::collections::{BTreeMap, BTreeSet};

use ringpost_testkit::generated::assert_up_to_date;
use ringpost_testkit::schema::validator;
use ringpost_testkit::{Cluster, Response};
use serde_json::{Value, json};

use super::{call, message};

/// HEAD is omitted because its responses have a `Content-Length` but no body.
const METHODS: [&str; 5] = ["GET", "POST", "PUT", "DELETE", "PATCH"];

fn spec() -> Value {
    serde_json::from_str(&ringpost_admin::openapi_json()).expect("valid JSON")
}

/// Returns each path's documented methods in uppercase. GET implies HEAD.
fn documented() -> BTreeMap<String, BTreeSet<String>> {
    let spec = spec();
    let paths = spec["paths"].as_object().expect("paths");
    let methods = |path: &Value| {
        let path = path.as_object().expect("methods");
        let mut methods: BTreeSet<_> = path.keys().map(|name| name.to_uppercase()).collect();
        if methods.contains("GET") {
            methods.insert("HEAD".to_owned());
        }
        methods
    };
    let entries = paths
        .iter()
        .map(|(name, path)| (name.clone(), methods(path)));
    entries.collect()
}

/// Validates a value against `schema`, resolving references in the spec `root`.
fn validate(root: &Value, schema: &Value, value: &Value) -> Result<(), String> {
    let validator = validator(root, schema);
    validator
        .validate(value)
        .map_err(|error| format!("{}: {error}", error.instance_path()))
}

/// Asserts that the spec lists the response's status for this operation, and that the body matches
/// its schema.
#[track_caller]
fn assert_matches_spec(root: &Value, path: &str, method: &str, response: &Response) {
    let operation = &root["paths"][path][method.to_lowercase()];
    let status = response.status.to_string();
    let response_spec = &operation["responses"][&status];
    assert!(
        response_spec.is_object(),
        "{method} {path}: {status} is not documented"
    );
    let content = &response_spec["content"]["application/json"]["schema"];
    if !content.is_null() {
        let result = validate(root, content, &response.json());
        assert_eq!(result, Ok(()), "{method} {path} {status}");
    }
}

#[test]
fn the_checked_in_spec_is_up_to_date() {
    assert_up_to_date("docs/api/openapi.json", &ringpost_admin::openapi_json());
}

#[test]
fn the_server_has_exactly_the_documented_paths_and_methods() {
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
            // Re-add the member: other requests remove it, and the data endpoints return 404 for a
            // room without members.
            node.call_admin("PUT", "/v1/rooms/lobby/members/bob", "");
            let response = call(node, method, &target, "");
            if methods.contains(method) {
                assert!(![404, 405].contains(&response.status), "{method} {path}");
                assert_matches_spec(&spec(), path, method, &response);
            } else {
                assert_eq!(response.status, 405, "{method} {path}");
                let allow = response.header("allow").expect("an Allow header");
                let allow: BTreeSet<_> = allow.split(", ").map(str::to_owned).collect();
                assert_eq!(&allow, methods, "{path}");
            }
        }
    }
    // The error for an unknown path lists all valid paths.
    let error = call(node, "GET", "/nothing", "").json();
    let text = error["error"]["message"]
        .as_str()
        .expect("an error message");
    let listed = text.split([' ', ',']).filter(|word| word.starts_with('/'));
    let listed: BTreeSet<_> = listed.map(str::to_owned).collect();
    assert_eq!(listed, documented.into_keys().collect());
}

#[test]
fn endpoints_reject_unknown_parameters_without_side_effects() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let root = spec();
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
                // Room data accepts any field, so it needs a different invalid body.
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
                assert_matches_spec(&root, &path, method, &response);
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
fn responses_match_their_schemas() {
    let cluster = Cluster::of(2, &["--max-inbox-messages", "1"]);
    let node = &cluster.nodes[0];
    let root = spec();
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
            let is_valid = validate(&root, schema, &body).is_ok();
            assert_eq!(is_valid, body["id"].is_string(), "{body}");
        }
        let response = call(node, "POST", "/v1/send", &body.to_string());
        assert_matches_spec(&root, "/v1/send", "POST", &response);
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
        assert_matches_spec(&root, path, method, &response);
    }
}

#[test]
fn data_prefs_and_reaction_payloads_match_their_schemas() {
    let cluster = Cluster::of(1, &[]);
    let node = &cluster.nodes[0];
    let root = spec();
    let data = "/v1/rooms/{room}/data";
    let prefs = "/v1/rooms/{room}/members/{user}/prefs";
    let small = json!({"a": [1], "b": null});
    let large = json!({"a": "x".repeat(9000)});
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
            assert_eq!(validate(&root, schema, &body), Ok(()), "{method} {path}");
            text = body.to_string();
        }
        let target = path.replace("{user}", "bob").replace("{room}", "lobby");
        let response = call(node, method, &target, &text);
        assert_eq!(response.status, status, "{method} {path}");
        assert_matches_spec(&root, path, method, &response);
    }
}

#[test]
fn missing_or_undocumented_fields_fail_validation() {
    let root = spec();
    let fault = json!({"$ref": "#/components/schemas/Fault"});
    let check = |error: Value| validate(&root, &fault, &json!({"error": error}));
    assert_eq!(
        check(json!({"code": "offline", "message": "", "retry": true})),
        Ok(())
    );
    assert!(check(json!({"code": "offline", "message": ""})).is_err());
    assert!(check(json!({"code": "offline", "message": "", "retry": true, "why": 1})).is_err());
}

#[test]
fn schemas_avoid_defaults_and_nested_refs_that_break_generators() {
    let root = spec();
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
fn every_error_code_and_status_is_documented() {
    let root = spec();
    let codes = root["components"]["schemas"]["Error"]["properties"]["code"]["enum"].clone();
    let listed: BTreeSet<_> = codes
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
    assert_eq!(listed, all.map(str::to_owned).into());
    let responses = root["paths"]["/v1/send"]["post"]["responses"].as_object();
    let statuses: BTreeSet<_> = responses.expect("responses").keys().cloned().collect();
    for status in [400, 403, 404, 409, 413, 429, 503, 504, 507] {
        assert!(statuses.contains(&status.to_string()), "{status}");
    }
}
