//! Post-processes the OpenAPI document that the handlers declare.
//!
//! This adds the error responses that come from the shared checks, so that each handler only
//! declares its own. It also simplifies utoipa's derived schemas, so that client generators produce
//! clean types.

use std::mem::take;

use ringpost_net::listen::browsers::OPEN_PATHS;
use ringpost_protocol::api::reply::ErrorBody;
use utoipa::OpenApi as _;
use utoipa::openapi::path::{Operation, Parameter};
use utoipa::openapi::schema::{AdditionalProperties, ArrayItems, Object, SchemaType, Type};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{Content, OpenApi, Ref, RefOr, Response, Schema};

use super::{API_PREFIX, CROSS_ORIGIN_PATH, DIAGNOSTIC_PATHS, constraints};

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Ringpost",
        description = "The API for backends and operators, served on every node's admin port. \
                       Under `/v1/`, a request fails with 400 if it has an unknown or duplicate \
                       parameter or field, or a body that the endpoint does not accept."
    ),
    servers((url = "http://127.0.0.1:7201")),
    // The empty requirement covers nodes that have authentication disabled.
    security(("apiKey" = []), ()),
    components(schemas(ErrorBody))
)]
struct Preamble;

/// Builds the full document from the paths and schemas in `endpoints`.
pub(super) fn complete(endpoints: OpenApi) -> OpenApi {
    let mut document = Preamble::openapi().merge_from(endpoints);
    for (path, item) in &mut document.paths.paths {
        let writes = [
            &mut item.post,
            &mut item.put,
            &mut item.patch,
            &mut item.delete,
        ];
        let writes = writes.into_iter().flatten().map(|write| (write, true));
        let reads = item.get.iter_mut().map(|read| (read, false));
        for (operation, is_write) in reads.chain(writes) {
            add_shared_errors(path, operation, is_write);
            simplify_operation(operation);
        }
    }
    let components = document.components.get_or_insert_default();
    components.schemas.values_mut().for_each(simplify);
    constraints::add(components);
    let bearer = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .description(Some(
            "An API key from `--api-keys-file`. Not required if that flag is not set.",
        ));
    components.add_security_scheme("apiKey", SecurityScheme::Http(bearer.build()));
    document
}

/// Returns the parameters that an operation declares inline.
pub(super) fn parameters(operation: &Operation) -> impl Iterator<Item = &Parameter> {
    operation
        .parameters
        .iter()
        .flatten()
        .filter_map(|parameter| match parameter {
            RefOr::T(parameter) => Some(parameter),
            RefOr::Ref(_) => None,
        })
}

/// Adds the error responses that the shared checks can produce for this operation. `is_write` is
/// set for every method except GET.
fn add_shared_errors(path: &str, operation: &mut Operation, is_write: bool) {
    if OPEN_PATHS.contains(&path) {
        operation.security = Some(Vec::new());
        return;
    }
    let has_idempotency_key =
        parameters(operation).any(|parameter| parameter.name == "Idempotency-Key");
    // If the handler already describes this status, append the shared cause to its description.
    let mut add = |status: &str, code: &str, reason: &str| {
        let responses = &mut operation.responses.responses;
        if let Some(RefOr::T(response)) = responses.get_mut(status) {
            response.description = format!("{} Also returned if {reason}.", response.description);
        } else {
            let response = Response::new(format!("`{code}`: {reason}."));
            responses.insert(status.to_owned(), response.into());
        }
    };
    add("401", "not_allowed", "the API key is missing or invalid");
    if !path.starts_with(API_PREFIX) {
        return;
    }
    let invalid = if has_idempotency_key {
        "a parameter, the body or the `Idempotency-Key` is invalid or unexpected"
    } else {
        "a parameter or the body is invalid or unexpected"
    };
    add("400", "bad_request", invalid);
    let forbidden = if path == CROSS_ORIGIN_PATH {
        "the API key lacks permission"
    } else {
        "the API key lacks permission, or the request came from a browser"
    };
    add("403", "not_allowed", forbidden);
    let needs_cluster = !DIAGNOSTIC_PATHS.contains(&path);
    let unavailable = match (needs_cluster, is_write) {
        (true, true) => "this node has not joined a cluster, or was paused before the request ran",
        (true, false) => "this node has not joined a cluster",
        (false, true) => "this node was paused before the request ran",
        (false, false) => return,
    };
    add("503", "unreachable", unavailable);
    if is_write {
        add("504", "unknown", "this node was paused during the request");
    }
}

/// Simplifies an operation's schemas, and gives the standard error body to every error response
/// that does not declare its own.
fn simplify_operation(operation: &mut Operation) {
    fn simplify_content(content: &mut RefOr<Content>) {
        if let RefOr::T(content) = content {
            content.schema.iter_mut().for_each(simplify);
        }
    }
    for parameter in operation.parameters.iter_mut().flatten() {
        if let RefOr::T(parameter) = parameter {
            unwrap_lines(&mut parameter.description);
            parameter.schema.iter_mut().for_each(simplify);
        }
    }
    unwrap_lines(&mut operation.description);
    if let Some(RefOr::T(body)) = &mut operation.request_body {
        body.content.values_mut().for_each(simplify_content);
    }
    for (status, response) in &mut operation.responses.responses {
        let RefOr::T(response) = response else {
            continue;
        };
        response.content.values_mut().for_each(simplify_content);
        if status.starts_with(['4', '5']) && response.content.is_empty() {
            let error = Content::new(Some(Ref::from_schema_name("Fault")));
            response
                .content
                .insert("application/json".to_owned(), error.into());
        }
    }
}

/// Recursively rewrites a derived schema into a form that client generators handle well:
///
/// - An `Option` becomes a field that may be absent, since the API never uses `null` for one.
/// - A struct with a `#[serde(flatten)]` and `#[schema(inline)]` field becomes a single object.
/// - An enum with one value becomes a constant.
fn simplify(schema: &mut RefOr<Schema>) {
    match schema {
        RefOr::Ref(reference) => reference.description = reference.description.replace('\n', " "),
        RefOr::T(Schema::Object(object)) => simplify_object(object),
        RefOr::T(Schema::Array(array)) => {
            remove_null(&mut array.schema_type);
            unwrap_lines(&mut array.description);
            if let ArrayItems::RefOrSchema(items) = &mut array.items {
                simplify(items);
            }
        }
        RefOr::T(Schema::OneOf(choice)) => {
            choice.items.retain(|item| !is_null(item));
            choice.items.iter_mut().for_each(simplify);
            unwrap_lines(&mut choice.description);
            if let [only] = &mut choice.items[..] {
                set_description(only, choice.description.take());
                *schema = take(only);
            }
        }
        RefOr::T(Schema::AllOf(all)) => {
            let parts = take(&mut all.items);
            let description = all.description.take();
            *schema = merge_all_of(parts);
            set_description(schema, description);
        }
        RefOr::T(_) => {}
    }
}

fn simplify_object(object: &mut Object) {
    remove_null(&mut object.schema_type);
    unwrap_lines(&mut object.description);
    // utoipa records the Rust type of a map's keys here, but JSON keys are always strings.
    object.property_names = None;
    object.properties.values_mut().for_each(simplify);
    if let Some(AdditionalProperties::RefOr(values)) = object.additional_properties.as_deref_mut() {
        simplify(values);
    }
    if let Some(values) = object.enum_values.take_if(|values| values.len() == 1) {
        // utoipa's `Object` has no field for this keyword.
        let keywords = object.extensions.get_or_insert_default();
        keywords.insert("const".to_owned(), values[0].clone());
    }
}

/// Merges the parts of an `allOf` into a single schema.
fn merge_all_of(mut parts: Vec<RefOr<Schema>>) -> RefOr<Schema> {
    // utoipa represents an inline field's doc comment as an extra object that has only a
    // description.
    if let [inline, RefOr::T(Schema::Object(comment))] = &mut parts[..]
        && comment.properties.is_empty()
    {
        simplify(inline);
        set_description(inline, comment.description.take());
        return take(inline);
    }
    let mut object = Object::new();
    for mut part in parts {
        let is_optional =
            matches!(&part, RefOr::T(Schema::OneOf(choice)) if choice.items.iter().any(is_null));
        simplify(&mut part);
        let RefOr::T(Schema::Object(part)) = part else {
            panic!("a field with #[serde(flatten)] must be a struct, and have #[schema(inline)]");
        };
        object.properties.extend(part.properties);
        if !is_optional {
            object.required.extend(part.required);
        }
    }
    Schema::Object(object).into()
}

/// Replaces a schema's description, unless `description` is `None`.
fn set_description(schema: &mut RefOr<Schema>, mut description: Option<String>) {
    unwrap_lines(&mut description);
    let Some(description) = description else {
        return;
    };
    match schema {
        RefOr::Ref(reference) => reference.description = description,
        RefOr::T(Schema::Object(object)) => object.description = Some(description),
        RefOr::T(Schema::Array(array)) => array.description = Some(description),
        RefOr::T(Schema::OneOf(choice)) => choice.description = Some(description),
        RefOr::T(_) => {}
    }
}

fn is_null(schema: &RefOr<Schema>) -> bool {
    let null = SchemaType::Type(Type::Null);
    matches!(schema, RefOr::T(Schema::Object(object)) if object.schema_type == null)
}

fn remove_null(schema_type: &mut SchemaType) {
    if let SchemaType::Array(types) = schema_type
        && let [other, Type::Null] = &types[..]
    {
        *schema_type = SchemaType::Type(other.clone());
    }
}

/// Joins the lines that a description inherits from its doc comment, preserving paragraph breaks.
fn unwrap_lines(description: &mut Option<String>) {
    if let Some(text) = description {
        let paragraphs = text.split("\n\n").map(|lines| lines.replace('\n', " "));
        *text = paragraphs.collect::<Vec<_>>().join("\n\n");
    }
}
