"""An mdBook preprocessor that appends the endpoints in docs/api/openapi.json to their page."""

import itertools
import json
import re
import sys

from repository import DOCS, chapters

PAGE = "reference/http-endpoints.md"
METHODS = ["get", "post", "put", "patch", "delete"]
# The page's sections, each with the path prefixes that it covers. The document has no tags to group
# by, because they would change the package layout of clients that are generated from it.
SECTIONS = {
    "Sending": ("/v1/send",),
    "Users": ("/v1/users",),
    "Rooms": ("/v1/rooms",),
    "Cluster management": ("/v1/cluster",),
    "Storage": ("/v1/backup", "/v1/restore", "/v1/compact"),
    "Inspection": ("/v1/tail", "/v1/stats", "/v1/config", "/v1/log-filter"),
    "Health and metrics": ("/healthz", "/readyz", "/metrics"),
}
# The JSON Schema keywords to show after a description, with their labels.
CONSTRAINTS = {
    "minimum": "Minimum",
    "maximum": "Maximum",
    "maxLength": "Maximum length",
    "maxItems": "Maximum items",
    "default": "Default",
}


def link(heading):
    anchor = re.sub(r"[^\w-]", "", heading.lower().replace(" ", "-"))
    return f"[{heading}](#{anchor})"


def map_values(schema):
    """Returns the value schema if `schema` is a map whose values have a declared type."""
    values = schema.get("additionalProperties")
    return values if isinstance(values, dict) and values else None


def type_name(schema, is_required=False):
    """Describes a schema's type in a few words, with links to named schemas."""
    if is_required:
        return f"{type_name(schema)}, required"
    if "$ref" in schema:
        return link(schema["$ref"].rpartition("/")[2])
    if "const" in schema:
        return f"`{json.dumps(schema['const'])}`"
    if "oneOf" in schema:
        return " or ".join(map(type_name, schema["oneOf"]))
    if "items" in schema:
        either = "either " if "oneOf" in schema["items"] else ""
        return f"array of {either}{type_name(schema['items'])}"
    if values := map_values(schema):
        return f"map of {type_name(values)}"
    kind = schema.get("type", "any JSON")
    return kind if isinstance(kind, str) else " or ".join(kind)


def constraints(schema):
    """Yields a sentence for each of a schema's allowed values, limits and default."""
    if "enum" in schema:
        yield "One of " + ", ".join(f"`{json.dumps(value)}`" for value in schema["enum"]) + "."
    for keyword, label in CONSTRAINTS.items():
        # Every unsigned integer has a minimum of 0, which is not worth mentioning.
        if keyword in schema and (keyword, schema[keyword]) != ("minimum", 0):
            yield f"{label}: {json.dumps(schema[keyword])}."


def item(label, subject, schema, depth=0):
    """Yields a list item with the description of `subject`, followed by the details of `schema`."""
    details = " ".join([*subject.get("description", "").split(), *constraints(schema)])
    yield f"{'  ' * depth}- {label}{': ' if details else ''}{details}"
    yield from fields(schema, depth + 1)


def fields(schema, depth=0):
    """Yields the fields of an inline object, required ones first. Looks inside arrays and maps."""
    if element := schema.get("items") or map_values(schema):
        yield from fields(element, depth)
        return
    required = schema.get("required", [])
    for name, field in sorted(schema.get("properties", {}).items(), key=lambda entry: entry[0] not in required):
        yield from item(f"`{name}` ({type_name(field, name in required)})", field, field, depth)


def body(label, subject):
    """Yields the list items for a request body or a response."""
    if not subject.get("content"):
        yield from item(label, subject, {})
    for media_type, content in subject.get("content", {}).items():
        schema = content.get("schema", {})
        kind = type_name(schema) if media_type == "application/json" else f"`{media_type}`"
        yield from item(f"{label} ({kind})", subject, schema)


def endpoint(route, operation):
    yield f"\n### {operation['summary']}\n\n`{route}` (operation `{operation['operationId']}`)\n"
    yield operation.get("description", "")
    if "parameters" in operation:
        yield "\n**Parameters**\n"
        for parameter in operation["parameters"]:
            kind = type_name(parameter["schema"], parameter.get("required"))
            yield from item(f"`{parameter['name']}` ({parameter['in']}, {kind})", parameter, parameter["schema"])
    if request := operation.get("requestBody"):
        yield "\n**Request body**\n"
        yield from body("Required" if request.get("required") else "Optional", request)
    yield "\n**Responses**\n"
    for status, response in operation["responses"].items():
        yield from body(f"`{status}`", response)


def named_schema(name, schema):
    yield f"\n### {name}\n\n{schema.get('description', '')}\n"
    if "oneOf" in schema:
        yield "One of:\n"
        for variant in schema["oneOf"]:
            yield from item(type_name(variant), variant, variant)
    elif "properties" in schema:
        yield from fields(schema)
    else:
        yield " ".join([f"Type: {type_name(schema)}.", *constraints(schema)])


def section_of(path):
    for title, prefixes in SECTIONS.items():
        if path.startswith(prefixes):
            return title
    sys.exit(f"add {path} to SECTIONS in {__file__}")


def render(document):
    """Yields the lines of the reference."""
    endpoints = [
        (section_of(path), f"{method.upper()} {path}", operations[method])
        for path, operations in document["paths"].items()
        for method in METHODS
        if method in operations
    ]
    endpoints.sort(key=lambda entry: list(SECTIONS).index(entry[0]))
    yield "\n| Endpoint | Description |\n| --- | --- |"
    for _, route, operation in endpoints:
        yield f"| `{route}` | {link(operation['summary'])} |"
    for title, section in itertools.groupby(endpoints, key=lambda entry: entry[0]):
        yield f"\n## {title}"
        for _, route, operation in section:
            yield from endpoint(route, operation)
    yield "\n## Schemas\n\nIn a response, a field that is marked as required is always present."
    for name, schema in document["components"]["schemas"].items():
        yield from named_schema(name, schema)


def main():
    if sys.argv[1:2] == ["supports"]:
        return
    _context, book = json.load(sys.stdin)
    [page] = [chapter for chapter in chapters(book["items"]) if chapter["path"] == PAGE]
    document = json.loads((DOCS / "api/openapi.json").read_text(encoding="utf-8"))
    page["content"] += "\n".join(render(document)) + "\n"
    json.dump(book, sys.stdout)


if __name__ == "__main__":
    main()
