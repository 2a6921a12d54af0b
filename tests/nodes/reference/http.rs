//! Generates the HTTP endpoint reference from the OpenAPI document.

use std::collections::BTreeSet;

use ringpost_testkit::generated::assert_up_to_date;
use serde_json::Value;

use super::wrap::wrap;

const METHODS: [&str; 5] = ["get", "post", "put", "patch", "delete"];

const HEADER: &str = "\
<!-- `just generate` writes this file from the handlers in src/admin/http/. Do not edit. -->

# HTTP endpoints

This page lists every endpoint on the admin port, with its parameters, responses and
[schemas](#schemas). For authentication, errors, retries and pagination, see the
[HTTP API](http-api.md). The same information is available as an
[OpenAPI document](../api/openapi.json).
";

/// The page's sections, each with the path prefixes that it covers.
///
/// The document has no tags to group by. Adding them would change the package layout of clients
/// that users have generated from it.
const SECTIONS: [(&str, &[&str]); 7] = [
    ("Sending", &["/v1/send"]),
    ("Users", &["/v1/users"]),
    ("Rooms", &["/v1/rooms"]),
    ("Cluster management", &["/v1/cluster"]),
    ("Storage", &["/v1/backup", "/v1/restore", "/v1/compact"]),
    (
        "Inspection",
        &["/v1/tail", "/v1/stats", "/v1/config", "/v1/log-filter"],
    ),
    ("Health and metrics", &["/healthz", "/readyz", "/metrics"]),
];

/// The JSON Schema keywords to show after a description, with their labels.
const CONSTRAINTS: [(&str, &str); 5] = [
    ("minimum", "Minimum"),
    ("maximum", "Maximum"),
    ("maxLength", "Maximum length"),
    ("maxItems", "Maximum items"),
    ("default", "Default"),
];

#[test]
fn the_endpoint_reference_is_up_to_date() {
    let document = serde_json::from_str(&ringpost_admin::openapi_json()).expect("valid JSON");
    assert_up_to_date("docs/reference/http-endpoints.md", &render(&document));
}

struct Endpoint<'a> {
    /// The index into [`SECTIONS`].
    section: usize,
    /// The method and path, such as `POST /v1/send`.
    route: String,
    operation: &'a Value,
}

fn render(document: &Value) -> String {
    let endpoints = endpoints(document);
    let mut page = Page::default();
    page.line(HEADER);
    page.line("| Endpoint | Description |");
    page.line("| --- | --- |");
    for endpoint in &endpoints {
        let summary = link(text(&endpoint.operation["summary"]));
        page.line(&format!("| `{}` | {summary} |", endpoint.route));
    }
    for section in endpoints.chunk_by(|a, b| a.section == b.section) {
        page.heading("##", SECTIONS[section[0].section].0);
        for endpoint in section {
            page.endpoint(endpoint);
        }
    }
    page.heading("##", "Schemas");
    page.paragraphs("In a response, a field that is marked as required is always present.");
    for (name, schema) in entries(&document["components"]["schemas"]) {
        page.schema(name, schema);
    }
    page.markdown
}

/// Returns all endpoints in page order.
fn endpoints(document: &Value) -> Vec<Endpoint<'_>> {
    let mut endpoints = Vec::new();
    for (path, item) in entries(&document["paths"]) {
        let section = SECTIONS
            .iter()
            .position(|(_, prefixes)| prefixes.iter().any(|prefix| path.starts_with(prefix)))
            .unwrap_or_else(|| panic!("add {path} to SECTIONS"));
        endpoints.extend(METHODS.iter().filter_map(|method| {
            Some(Endpoint {
                section,
                route: format!("{} {path}", method.to_uppercase()),
                operation: item.get(method)?,
            })
        }));
    }
    endpoints.sort_by_key(|endpoint| endpoint.section);
    endpoints
}

#[derive(Default)]
struct Page {
    markdown: String,
    anchors: BTreeSet<String>,
}

impl Page {
    fn endpoint(&mut self, endpoint: &Endpoint<'_>) {
        let operation = endpoint.operation;
        self.heading("###", text(&operation["summary"]));
        let id = text(&operation["operationId"]);
        self.paragraphs(&format!("`{}` (operation `{id}`)", endpoint.route));
        self.paragraphs(text(&operation["description"]));

        if let Some(parameters) = operation["parameters"].as_array() {
            self.start_list("**Parameters**");
            for parameter in parameters {
                let name = text(&parameter["name"]);
                let location = text(&parameter["in"]);
                let schema = &parameter["schema"];
                let kind = type_label(schema, parameter["required"] == true);
                self.item(
                    0,
                    &format!("`{name}` ({location}, {kind})"),
                    parameter,
                    schema,
                );
            }
        }
        if let Some(body) = operation.get("requestBody") {
            self.start_list("**Request body**");
            let label = if body["required"] == true {
                "Required"
            } else {
                "Optional"
            };
            self.body(label, body);
        }
        self.start_list("**Responses**");
        for (status, response) in entries(&operation["responses"]) {
            self.body(&format!("`{status}`"), response);
        }
    }

    /// Adds a list item for a request body or a response.
    fn body(&mut self, label: &str, body: &Value) {
        for (media_type, content) in entries(&body["content"]) {
            let schema = &content["schema"];
            let kind = match media_type.as_str() {
                "application/json" => type_name(schema),
                other => format!("`{other}`"),
            };
            self.item(0, &format!("{label} ({kind})"), body, schema);
        }
    }

    fn schema(&mut self, name: &str, schema: &Value) {
        self.heading("###", name);
        self.paragraphs(text(&schema["description"]));
        if let Some(variants) = schema["oneOf"].as_array() {
            self.start_list("One of:");
            for variant in variants {
                self.item(0, &type_name(variant), variant, variant);
            }
        } else if schema["properties"].is_object() {
            self.line("");
            self.fields(0, schema);
        } else {
            let kind = type_name(schema);
            let constraints = constraints(schema);
            self.paragraphs(&format!("Type: {kind}. {constraints}"));
        }
    }

    /// Lists the fields of an inline object, required ones first. Looks inside arrays and maps.
    fn fields(&mut self, depth: usize, schema: &Value) {
        if let Some(element) = schema.get("items").or_else(|| map_values(schema)) {
            return self.fields(depth, element);
        }
        let is_required = |name: &str| elements(&schema["required"]).any(|other| other == name);
        let mut fields: Vec<_> = entries(&schema["properties"]).collect();
        fields.sort_by_key(|(name, _)| !is_required(name));
        for (name, field) in fields {
            let kind = type_label(field, is_required(name));
            self.item(depth, &format!("`{name}` ({kind})"), field, field);
        }
    }

    /// Adds a list item with the description of `subject`, followed by the details of `schema`.
    fn item(&mut self, depth: usize, label: &str, subject: &Value, schema: &Value) {
        let details = format!("{} {}", text(&subject["description"]), constraints(schema));
        let separator = if details.trim().is_empty() { "" } else { ":" };
        let indent = "  ".repeat(depth);
        self.line(&wrap(&format!("{indent}- {label}{separator} {details}")));
        self.fields(depth + 1, schema);
    }

    fn heading(&mut self, level: &str, title: &str) {
        // GitHub would number a duplicate, and links to it would lead to the first heading.
        assert!(self.anchors.insert(anchor(title)), "duplicate: {title}");
        self.paragraphs(&format!("{level} {title}"));
    }

    fn start_list(&mut self, caption: &str) {
        self.paragraphs(caption);
        self.line("");
    }

    fn paragraphs(&mut self, text: &str) {
        for paragraph in text.split_terminator("\n\n") {
            self.line("");
            self.line(&wrap(paragraph));
        }
    }

    fn line(&mut self, line: &str) {
        self.markdown.push_str(line);
        self.markdown.push('\n');
    }
}

fn type_label(schema: &Value, is_required: bool) -> String {
    let suffix = if is_required { ", required" } else { "" };
    type_name(schema) + suffix
}

/// Describes a schema's type in a few words, with links to named schemas.
fn type_name(schema: &Value) -> String {
    if let Some(reference) = schema["$ref"].as_str() {
        link(reference.trim_start_matches("#/components/schemas/"))
    } else if let Some(value) = schema.get("const") {
        format!("`{value}`")
    } else if let Some(variants) = schema["oneOf"].as_array() {
        let names: Vec<_> = variants.iter().map(type_name).collect();
        names.join(" or ")
    } else if let Some(items) = schema.get("items") {
        let either = if items["oneOf"].is_array() {
            "either "
        } else {
            ""
        };
        format!("array of {either}{}", type_name(items))
    } else if let Some(values) = map_values(schema) {
        format!("map of {}", type_name(values))
    } else {
        schema["type"].as_str().unwrap_or("any JSON").to_owned()
    }
}

/// Returns the value schema if `schema` is a map whose values have a declared type.
fn map_values(schema: &Value) -> Option<&Value> {
    let values = schema.get("additionalProperties")?;
    entries(values).next().is_some().then_some(values)
}

/// Describes a schema's allowed values, limits and default.
fn constraints(schema: &Value) -> String {
    let mut sentences = Vec::new();
    if let Some(values) = schema["enum"].as_array() {
        let values: Vec<_> = values.iter().map(|value| format!("`{value}`")).collect();
        sentences.push(format!("One of {}.", values.join(", ")));
    }
    for (keyword, label) in CONSTRAINTS {
        // Every unsigned integer has a minimum of 0, which is not worth mentioning.
        if let Some(value) = schema.get(keyword)
            && (keyword != "minimum" || value != 0)
        {
            sentences.push(format!("{label}: {value}."));
        }
    }
    sentences.join(" ")
}

fn link(heading: &str) -> String {
    format!("[{heading}](#{})", anchor(heading))
}

/// Returns the anchor that GitHub assigns to a heading.
fn anchor(heading: &str) -> String {
    let mut anchor = heading.to_lowercase().replace(' ', "-");
    anchor.retain(|c| c.is_alphanumeric() || c == '-' || c == '_');
    anchor
}

fn text(value: &Value) -> &str {
    value.as_str().unwrap_or_default()
}

fn entries(object: &Value) -> impl Iterator<Item = (&String, &Value)> {
    object.as_object().into_iter().flatten()
}

fn elements(array: &Value) -> impl Iterator<Item = &Value> {
    array.as_array().into_iter().flatten()
}
