"""Generates the types from docs/api/*.json, and the synchronous client from the asynchronous one.

Fails if a generated file is out of date, or rewrites the files with --write. Run it through
./check, which installs the pinned tools.
"""

import copy
import json
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import unasync

HERE = Path(__file__).resolve().parent
PACKAGE = HERE / "src/ringpost"
API = HERE.parent.parent / "docs" / "api"
# Before Python 3.12, pydantic (and therefore FastAPI) accepts only typing_extensions.TypedDict.
GENERATOR = """
    datamodel-codegen --input-file-type openapi --output-model-type typing.TypedDict --target-python-version 3.10
    --openapi-scopes schemas paths parameters --use-operation-id-as-name --naming-strategy parent-prefixed
    --disable-future-imports --use-schema-description --use-field-description --use-single-line-docstring
    --no-use-closed-typed-dict --formatters builtin --import-overrides {"TypedDict":"typing_extensions"}
"""
# Names that unasync replaces, in addition to removing `async` and `await`.
SYNC_NAMES = {
    "_tasks": "_threads",
    "aclose": "close",
    "aclosing": "closing",
    "aiter_bytes": "iter_bytes",
    "aread": "read",
    "asynccontextmanager": "contextmanager",
    "AsyncBackend": "Backend",
    "AsyncClient": "Client",
    "AsyncHTTPTransport": "HTTPTransport",
}


def output(*command: str, input: str) -> str:
    return subprocess.check_output(command, input=input, encoding="utf-8", cwd=HERE)


def types(document: Any, title: str) -> str:
    return output(*GENERATOR.split(), "--custom-file-header", f'"""{title}"""', input=json.dumps(document))


def api_document() -> Any:
    """Returns the OpenAPI document, adapted to the messages that `send` accepts.

    `id` becomes optional, and multi-user messages get their own type so that `send` can overload
    its return type.
    """
    document = json.loads((API / "openapi.json").read_bytes())
    schemas = document["components"]["schemas"]
    schemas["Message"]["required"].remove("id")
    targets = schemas["Target"]["oneOf"]
    for target in [target for target in targets if "required" in target]:
        name = f"To{target['required'][0].title()}"
        schemas[name] = target
        targets[targets.index(target)] = {"$ref": f"#/components/schemas/{name}"}
    to_users = {"$ref": "#/components/schemas/ToUsers"}
    targets.remove(to_users)
    schemas["MessageToUsers"] = copy.deepcopy(schemas["Message"])
    schemas["MessageToUsers"]["properties"]["to"] = to_users
    return document


def generated() -> Iterator[tuple[str, str, str]]:
    """Yields the name, source path and code of each generated file."""
    yield "types.py", "docs/api/openapi.json", types(api_document(), "Request and response types for the HTTP API.")
    webhooks = json.loads((API / "webhooks.json").read_bytes())
    yield (
        "webhook_types.py",
        "docs/api/webhooks.json",
        types(webhooks, "Types for webhook events, callbacks and callback responses."),
    )
    with tempfile.TemporaryDirectory() as directory:
        for source in sorted((PACKAGE / "_async").glob("[a-z]*.py")):
            unasync.unasync_files([str(source)], [unasync.Rule(str(source.parent), directory, SYNC_NAMES)])
            yield f"_sync/{source.name}", f"_async/{source.name}", Path(directory, source.name).read_text("utf-8")


for name, origin, code in generated():
    file = PACKAGE / name
    code = f"# Generated from {origin} by `check --write`. Do not edit.\n{code}"
    code = output("ruff", "check", "--quiet", "--fix-only", "--stdin-filename", str(file), input=code)
    code = output("ruff", "format", "--stdin-filename", str(file), input=code)
    if "--write" in sys.argv:
        file.write_text(code, "utf-8")
    elif not file.exists() or file.read_text("utf-8") != code:
        sys.exit(f"{file} is out of date: run clients/python/check --write")
