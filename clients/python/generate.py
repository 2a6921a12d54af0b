"""Generates the types from api/*.json, and the synchronous client from the asynchronous one.

Fails if a file is outdated, or with --write writes it. ./check runs this with the pinned tools.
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
API = HERE.parent.parent / "api"
# Before Python 3.12, pydantic and so FastAPI accept only the TypedDict of typing_extensions.
GENERATOR = """
    datamodel-codegen --input-file-type openapi --output-model-type typing.TypedDict --target-python-version 3.10
    --openapi-scopes schemas paths parameters --use-operation-id-as-name --naming-strategy parent-prefixed
    --disable-future-imports --use-schema-description --use-field-description --use-single-line-docstring
    --no-use-closed-typed-dict --formatters builtin --import-overrides {"TypedDict":"typing_extensions"}
"""
# Beside these, unasync removes `async` and `await`.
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
    """Returns the API with the messages that `send` takes. Their id is optional, and `to` decides what it returns."""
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
    """Yields the name, the origin and the code of each file."""
    yield "types.py", "api/openapi.json", types(api_document(), "The types of the HTTP API.")
    webhooks = json.loads((API / "webhooks.json").read_bytes())
    yield "webhook_types.py", "api/webhooks.json", types(webhooks, "The types of events, questions and answers.")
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
        sys.exit(f"{file} is outdated: run clients/python/check --write")
