//! Validates JSON against the schemas in `docs/api/`, from which the backend libraries derive their
//! types.

use std::sync::LazyLock;

use jsonschema::Validator;
use serde_json::{Value, json};

/// Compiles a validator for one schema in the OpenAPI document `root`.
pub fn validator(root: &Value, schema: &Value) -> Validator {
    // Include `components`, so that `$ref`s resolve.
    let mut schema = json!({"allOf": [schema], "components": root["components"]});
    forbid_other_fields(&mut schema);
    jsonschema::draft202012::new(&schema).expect("a valid schema")
}

/// Sets `additionalProperties: false` on every object. The published schemas stay open for forward
/// compatibility, but must list every field that this version sends.
fn forbid_other_fields(schema: &mut Value) {
    match schema {
        Value::Object(keywords) => {
            keywords.values_mut().for_each(forbid_other_fields);
            if keywords.get("type").is_some_and(|kind| kind == "object") {
                keywords
                    .entry("additionalProperties")
                    .or_insert(false.into());
            }
        }
        Value::Array(schemas) => schemas.iter_mut().for_each(forbid_other_fields),
        _ => {}
    }
}

/// Asserts that a webhook or callback request body conforms to `docs/api/webhooks.json`.
#[track_caller]
pub fn assert_matches_webhook_schema(body: &Value) {
    static POSTS: LazyLock<Validator> = LazyLock::new(|| {
        let root = serde_json::from_str(include_str!("../../docs/api/webhooks.json"));
        let kinds = ["Events", "Callback"]
            .map(|name| json!({"$ref": format!("#/components/schemas/{name}")}));
        validator(&root.expect("valid JSON"), &json!({"anyOf": kinds}))
    });
    assert!(
        POSTS.is_valid(body),
        "docs/api/webhooks.json does not describe {body}"
    );
}
