//! Completes the OpenAPI document that the handlers declare.
//!
//! It adds the refusals that the shared checks cause, so that a handler names only its own. It also simplifies the schemas
//! that utoipa derives, for the generators of clients.

use std::mem::take;

use ringpost_protocol::api::reply::ErrorBody;
use utoipa::OpenApi as _;
use utoipa::openapi::path::{Operation, Parameter};
use utoipa::openapi::schema::{AdditionalProperties, ArrayItems, Object, SchemaType, Type};
use utoipa::openapi::security::{HttpAuthScheme, HttpBuilder, SecurityScheme};
use utoipa::openapi::{Content, OpenApi, Ref, RefOr, Response, Schema};

use super::{API_PREFIX, FOR_ANY_PAGE, WITHOUT_CLUSTER, constraints};
use crate::admin::permissions::OPEN_PATHS;

#[derive(utoipa::OpenApi)]
#[openapi(
    info(
        title = "Ringpost",
        description = "The API for backends and operators, on the admin address of every node. Backends can also send with the \
                       gRPC service ringpost.v1.Api on the same port; see proto/ringpost/v1/api.proto. Under /v1/, an unknown or \
                       repeated parameter or field, and a body on a call that takes none, get 400."
    ),
    servers((url = "http://127.0.0.1:7201")),
    // The empty requirement is for nodes without API keys.
    security(("apiKey" = []), ()),
    components(schemas(ErrorBody))
)]
struct Preamble;

/// Returns the whole document for the paths and schemas in `calls`.
pub(super) fn complete(calls: OpenApi) -> OpenApi {
    let mut document = Preamble::openapi().merge_from(calls);
    for (path, item) in &mut document.paths.paths {
        let changes = [
            &mut item.post,
            &mut item.put,
            &mut item.patch,
            &mut item.delete,
        ];
        let changes = changes.into_iter().flatten().map(|call| (call, true));
        for (operation, is_change) in item.get.iter_mut().map(|call| (call, false)).chain(changes) {
            add_shared_rejections(path, operation, is_change);
            simplify_operation(operation);
        }
    }
    let components = document.components.get_or_insert_default();
    components.schemas.values_mut().for_each(simplify);
    constraints::add(components);
    let bearer = HttpBuilder::new()
        .scheme(HttpAuthScheme::Bearer)
        .description(Some(
            "A key of `--api-keys-file`. Not needed if the node has no such file.",
        ));
    components.add_security_scheme("apiKey", SecurityScheme::Http(bearer.build()));
    document
}

/// Returns the parameters that an operation declares.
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

/// Adds the statuses that any such call may have. `is_change`: the call is not a GET.
fn add_shared_rejections(path: &str, operation: &mut Operation, is_change: bool) {
    if OPEN_PATHS.contains(&path) {
        operation.security = Some(Vec::new());
        return;
    }
    let has_key = parameters(operation).any(|parameter| parameter.name == "Idempotency-Key");
    // A status that the handler has described gets this as a further reason.
    let mut add = |status: &str, code: &str, reason: &str| {
        let responses = &mut operation.responses.responses;
        if let Some(RefOr::T(response)) = responses.get_mut(status) {
            response.description = format!("{}. Also if {reason}", response.description);
        } else {
            let response = Response::new(format!("`{code}`: {reason}"));
            responses.insert(status.to_owned(), response.into());
        }
    };
    let no_key =
        "the node has API keys, and the request has no valid one. `WWW-Authenticate` is `Bearer`";
    add("401", "not_allowed", no_key);
    if !path.starts_with(API_PREFIX) {
        return;
    }
    let invalid =
        "a name, a parameter or a field is wrong or unknown, or the call takes no body and has one";
    add("400", "bad_request", invalid);
    if has_key {
        add("400", "bad_request", "the `Idempotency-Key` is invalid");
    }
    add("403", "not_allowed", "the key has too few rights");
    if path != FOR_ANY_PAGE {
        let of_page = "the request has an Origin, and so comes from a page in a browser";
        add("403", "not_allowed", of_page);
    }
    if !WITHOUT_CLUSTER.contains(&path) {
        add(
            "503",
            "unreachable",
            "this node has not found its cluster yet",
        );
    }
    if is_change {
        add(
            "503",
            "unreachable",
            "this node has stood still, and has not begun the call",
        );
        add(
            "504",
            "unknown",
            "this node has stood still during the call; repeat it",
        );
    }
}

/// Simplifies the schemas of an operation, and gives the usual error to each refusal that names no body.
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

/// Rewrites a derived schema, and all within it, into the plain form from which generators make plain types:
///
/// - An `Option` is a field that may be absent. The API never has `null` for it.
/// - A struct with `#[serde(flatten)]` and `#[schema(inline)]` on a field is one object.
/// - An enum with one value is a constant.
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
                describe(only, choice.description.take());
                *schema = take(only);
            }
        }
        RefOr::T(Schema::AllOf(all)) => {
            let (parts, description) = (take(&mut all.items), all.description.take());
            *schema = merged(parts);
            describe(schema, description);
        }
        RefOr::T(_) => {}
    }
}

fn simplify_object(object: &mut Object) {
    remove_null(&mut object.schema_type);
    unwrap_lines(&mut object.description);
    // utoipa puts the Rust type of a map's keys here. In JSON, all keys are strings.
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

/// Returns one schema in place of the parts of an `allOf`.
fn merged(mut parts: Vec<RefOr<Schema>>) -> RefOr<Schema> {
    // For the comment of an inline field, utoipa adds an object that has nothing but that description.
    if let [inline, RefOr::T(Schema::Object(comment))] = &mut parts[..]
        && comment.properties.is_empty()
    {
        simplify(inline);
        describe(inline, comment.description.take());
        return take(inline);
    }
    let mut whole = Object::new();
    for mut part in parts {
        let is_optional =
            matches!(&part, RefOr::T(Schema::OneOf(choice)) if choice.items.iter().any(is_null));
        simplify(&mut part);
        let RefOr::T(Schema::Object(part)) = part else {
            panic!("a field with #[serde(flatten)] must be a struct, and have #[schema(inline)]");
        };
        whole.properties.extend(part.properties);
        if !is_optional {
            whole.required.extend(part.required);
        }
    }
    Schema::Object(whole).into()
}

/// Replaces the description of a schema, if there is a new one.
fn describe(schema: &mut RefOr<Schema>, mut description: Option<String>) {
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
    matches!(schema, RefOr::T(Schema::Object(object)) if object.schema_type == SchemaType::Type(Type::Null))
}

fn remove_null(schema_type: &mut SchemaType) {
    if let SchemaType::Array(types) = schema_type
        && let [other, Type::Null] = &types[..]
    {
        *schema_type = SchemaType::Type(other.clone());
    }
}

/// Removes the line breaks that a description has from its comment.
fn unwrap_lines(description: &mut Option<String>) {
    if let Some(text) = description {
        *text = text.replace('\n', " ");
    }
}
