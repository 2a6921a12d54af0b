//! JSON Schema constraints that span several fields, which utoipa cannot derive.
//!
//! They use only keywords that validators enforce and client generators ignore, so generated types
//! stay flat.

use ringpost_protocol::client::json::backend_fields;
use serde_json::{Value, json};
use utoipa::openapi::{Components, Object, RefOr, Schema};

/// Adds the constraints to the derived schemas.
pub(super) fn add(components: &mut Components) {
    // `#[serde(flatten)]` would list the options first, and lose `additionalProperties`.
    let options = object(components, "MemberOptions").properties.clone();
    object(components, "MemberUpdate")
        .properties
        .extend(options);

    let neither_add_nor_remove =
        json!({"not": {"anyOf": [{"required": ["add"]}, {"required": ["remove"]}]}});
    // Use one keyword per schema, because utoipa serializes several in a random order.
    for (name, keyword, rule) in [
        ("Message", "dependentSchemas", message_rules()),
        ("MemberUpdate", "not", neither_add_nor_remove),
        // A failed receipt also has an `error` field, and must match only one side of a `oneOf`.
        ("Fault", "not", json!({"required": ["status"]})),
    ] {
        let keywords = object(components, name).extensions.get_or_insert_default();
        keywords.insert(keyword.to_owned(), rule);
    }
}

fn object<'a>(components: &'a mut Components, name: &str) -> &'a mut Object {
    match components.schemas.get_mut(name) {
        Some(RefOr::T(Schema::Object(object))) => object,
        _ => panic!("the schema {name} must be an object"),
    }
}

fn not_everyone() -> Value {
    json!({"not": {"const": "everyone"}})
}

/// Returns the `dependentSchemas` for a message: the constraints that apply when each field is
/// present.
fn message_rules() -> Value {
    let to_user = json!({"not": {"anyOf": [{"const": "everyone"}, {"required": ["room"]}]}});
    let part = json!({"type": "object", "additionalProperties": true});
    let appendable_body = json!({"type": ["string", "array"], "items": part});
    let when = |field: &str, value: Value, properties: Value| {
        json!({
            "if": {"properties": {field: {"const": value}}},
            "then": {"properties": properties},
        })
    };
    let open = json!({"qos": {"const": 1}, "to": not_everyone(), "body": appendable_body});
    json!({
        // `to` is required, so this constraint applies to every message.
        "to": {"anyOf": message_types()},
        "qos": when("qos", json!(1), json!({"to": not_everyone()})),
        "notify": when("notify", json!(true), json!({"qos": {"const": 1}, "to": to_user})),
        "open": when("open", json!(true), open),
        "timeout_s": {"required": ["open"], "properties": {"open": {"const": true}}},
    })
}

/// Returns the required and allowed fields for each message `type`.
fn message_types() -> [Value; 6] {
    let of_type = |kind: &str, required: &[&str]| {
        json!({
            "properties": {"type": {"const": kind}},
            "required": required,
            "propertyNames": {"enum": backend_fields(kind).expect("the type exists")},
        })
    };
    let change = |kind: &str, required: &[&str]| {
        let mut schema = of_type(kind, &[&["type", "target"][..], required].concat());
        schema["properties"]["qos"] = json!({"const": 1});
        schema["properties"]["to"] = not_everyone();
        schema
    };
    let mut append = change("append", &[]);
    append["anyOf"] = json!([
        {"required": ["text"]},
        {"required": ["parts"]},
        {"required": ["done"], "properties": {"done": {"const": true}}},
    ]);
    let mut react = change("react", &["name"]);
    react["properties"]["to"]["required"] = json!(["room"]);
    [
        of_type("send", &["body"]),
        change("edit", &["body"]),
        change("delete", &[]),
        append,
        change("cancel", &[]),
        react,
    ]
}
