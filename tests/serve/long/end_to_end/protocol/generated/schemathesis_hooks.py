"""Teaches Schemathesis the parts of the API that OpenAPI cannot express."""

import json
import re

import schemathesis
from schemathesis.core.failures import AcceptedNegativeData
from schemathesis.openapi.checks import RejectedPositiveData, UseAfterFree

# Errors that a request can get even though it matches its schema. Only add one if no schema can
# express the rule.
INEXPRESSIBLE = [
    # Limits count bytes, while `maxLength` counts characters.
    r"longer than 256 bytes|1 to 64 bytes|may have at most \d+ bytes|limited to 8 KiB in total",
    # Rules that relate several query parameters.
    r"`before` excludes `since`|`around_from` and `around_id` |specify either `user` or `room`",
    r"`room` requires `export`|`export` needs the archive|`after` requires `order=name`",
    r"`user` requires `room`",
    # Rules that depend on the node's flags.
    r"import and export need an archive",
    # Rules that compare two fields.
    r"is in both `add` and `remove`|at most 1000 (users|messages) in one request",
    # Values that only the cluster can supply: cursors and node IDs.
    r"the `next` of|is not a live member",
    # Values with their own grammar: log filters and protobuf.
    r"must have a filter with a level|^the body has ",
]

# Rooms that were erased and have had no member added since.
erased_rooms = set()

schemathesis.serializer.alias("application/x-protobuf", "application/octet-stream")


@schemathesis.hook
def filter_failure(context, failure, case, response):
    """Returns whether the failure is a real mismatch."""
    if isinstance(failure, RejectedPositiveData):
        message = response.json()["error"]["message"]
        # JSON Schema counts 1.0 as an integer, and cannot require the spelling 1.
        if field := re.match(r"`(qos|timeout_s)` must be", message):
            return not isinstance(case.body[field[1]], float)
        return not any(re.search(pattern, message) for pattern in INEXPRESSIBLE)
    if isinstance(failure, AcceptedNegativeData) and case.operation.label == "POST /v1/send":
        # In a batch, an invalid message is rejected in its own receipt, with an overall status
        # of 200. A message with no recipients has no receipt.
        receipts = response.json()
        return not (
            isinstance(receipts, list)
            and (any(map(is_rejection, receipts)) or has_no_users(case.body))
        )
    if isinstance(failure, UseAfterFree):
        # Users and rooms are never created, so an erased one reads as empty, like any unused name.
        # The exception is a room's data, which is gone until the room gets a new member.
        is_data = case.operation.label == "GET /v1/rooms/{room}/data"
        return is_data and case.path_parameters["room"] in erased_rooms
    return True


def has_no_users(body):
    return isinstance(body, list) and '"users": []' in json.dumps(body)


def is_rejection(receipt):
    return receipt.get("error", {}).get("code") in ("bad_request", "too_large")


@schemathesis.hook
def before_call(context, case, kwargs):
    if case.operation.label == "GET /v1/tail":
        kwargs["hooks"] = {"response": end_stream}
    # Removing the node under test would stop it.
    if case.operation.label == "DELETE /v1/cluster/members/{member}":
        if case.path_parameters.get("member") == "n1":
            case.path_parameters["member"] = "n2"


@schemathesis.hook
def after_call(context, case, response):
    if response.status_code != 200:
        return
    label = case.operation.label
    if label == "DELETE /v1/rooms/{room}":
        erased_rooms.add(case.path_parameters["room"])
    elif label.startswith(("PUT /v1/rooms/{room}/members", "PATCH /v1/rooms/{room}/members")):
        erased_rooms.discard(case.path_parameters["room"])


def end_stream(response, **_):
    """Keeps only the first chunk of an event stream, which would otherwise never end."""
    if response.headers["Content-Type"] == "text/event-stream":
        response._content = next(response.iter_content(None))
        response.close()
