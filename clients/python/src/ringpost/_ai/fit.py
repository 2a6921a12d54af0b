"""Fits a turn into the limits of a room, by replacing the parts that are too large.

The page that sent the request is not affected, because it reads the HTTP response.
"""

import time
from collections.abc import AsyncIterable, AsyncIterator, Callable

from .._http import encode
from .chunks import Part, omit, pick, to_json
from .options import Options

# Space for a message's envelope, and for the chunks that end a response.
RESERVE_BYTES = 2048
# Upper bound on what a part takes in addition to its JSON.
PART_OVERHEAD_BYTES = 64
# Minimum interval between the stored versions of a part that keeps being replaced.
UPDATE_S = 0.25
END_TYPES = ("finish", "error", "abort")

OMITTED = "[This content is too large to be stored with the chat.]"
# The model may read this, and must not conclude that the call has failed.
OMITTED_OUTPUT = "The call succeeded, but its result is too large to be stored."
PLACEHOLDER: list[Part] = [
    {"type": "text-start", "id": "ringpost-omitted"},
    {"type": "text-delta", "id": "ringpost-omitted", "delta": OMITTED},
    {"type": "text-end", "id": "ringpost-omitted"},
]


def size_of(value: object) -> int:
    return len(encode(value))


async def uploaded(part: Part, options: Options) -> Part | None:
    """Returns a file part with the URL from the `upload` callback, or `None` if there is none."""
    if not options.upload or part["type"] != "file":
        return None
    try:
        return {**part, "url": await options.upload(part)}
    except Exception as error:
        options.on_error(error)
        return None


def request_fits(body: Part, options: Options) -> bool:
    return size_of(body) <= options.message_bytes_max - RESERVE_BYTES


async def fit_request(body: Part, options: Options) -> Part:
    """Returns the body of a user's message, with as few of its largest items replaced as needed."""
    bytes_max = options.message_bytes_max - RESERVE_BYTES
    if size_of([body.get("metadata"), body.get("extra")]) > bytes_max / 2 and size_of(body) > bytes_max:
        body = omit(body, "metadata", "extra")
    field = "parts" if "parts" in body else "decisions"
    items = list(body[field])
    sizes = [size_of(item) for item in items]
    excess = size_of(body) - bytes_max
    for index in sorted(range(len(items)), key=lambda index: -sizes[index]):
        if excess <= 0:
            break
        if field == "parts":
            smaller = await uploaded(items[index], options) or {"type": "text", "text": OMITTED}
        else:
            smaller = {**pick(items[index], "toolCallId"), "state": "output-error", "errorText": OMITTED_OUTPUT}
        if (saved := sizes[index] - size_of(smaller)) > 0:
            excess -= saved
            items[index] = smaller
    if excess > 0 and field == "parts":
        # There are too many parts, each of them small.
        items = [{"type": "text", "text": OMITTED}]
    return {**body, field: items}


async def fit_response(chunks: AsyncIterable[Part], options: Options) -> AsyncIterator[Part]:
    """Yields the chunks of a response that belong in the room."""
    bytes_max = options.response_bytes_max - RESERVE_BYTES
    used, is_full, previous_head = 0, False, ""
    omitted_inputs: set[str] = set()
    # The types of the data parts that have a placeholder. One is enough for all their versions.
    omitted_data: set[str] = set()

    def has_space() -> bool:
        return used < bytes_max / 4

    async for chunk in without_stale_updates(chunks, has_space):
        is_end, is_input = chunk["type"] in END_TYPES, "inputTextDelta" in chunk
        if is_full and not is_end:
            continue
        text = chunk.get("delta", chunk.get("inputTextDelta"))
        head = to_json(omit(chunk, "delta", "inputTextDelta"))
        # Consecutive deltas share a part. A long chunk is stored as a string, and so escaped twice.
        size = 0 if text is None else size_of(text) - 2
        if text is None or head != previous_head:
            size += size_of(head) + PART_OVERHEAD_BYTES
        previous_head = head

        # The last eighth is kept for text, so that a large part does not displace the answer.
        is_bulky = is_input or (text is None and size > 1024)
        if is_input and (head in omitted_inputs or used + size > bytes_max / 3):
            # The complete input follows.
            omitted_inputs.add(head)
        elif used + size <= (bytes_max * 7 / 8 if is_bulky else bytes_max) or (is_end and size < 512):
            used += size
            yield chunk
        elif not is_bulky or chunk["type"] not in omitted_data:
            if chunk["type"].startswith("data-"):
                omitted_data.add(chunk["type"])
            # Replacements take space too.
            is_full = not is_end and (not is_bulky or used >= bytes_max)
            replacement = PLACEHOLDER if is_full else await replace(chunk, options)
            used += size_of(replacement) + len(replacement) * PART_OVERHEAD_BYTES
            for smaller in replacement:
                yield smaller


async def replace(chunk: Part, options: Options) -> list[Part]:
    """Returns small chunks that stand for a large one, and keep the rest of the response valid."""
    kind, call = chunk["type"], pick(chunk, "toolCallId", "toolName", "dynamic")
    if kind.startswith("tool-output"):
        return [{"type": "tool-output-error", **pick(chunk, "toolCallId"), "errorText": OMITTED_OUTPUT}]
    if kind in ("tool-input-available", "tool-input-error"):
        return [{"type": "tool-input-error", **call, "input": OMITTED, "errorText": OMITTED}]
    if kind == "error":
        return [{"type": kind, "errorText": chunk["errorText"][:200]}]
    if kind.startswith(("data-", "file", "reasoning-file", "source-", "custom")):
        file = await uploaded(chunk, options)
        return [file] if file else PLACEHOLDER
    # Only the chunk's metadata can be large.
    return [{**pick(chunk, "type", "id", "approvalId", "messageId", "finishReason"), **call}]


async def without_stale_updates(chunks: AsyncIterable[Part], has_space: Callable[[], bool]) -> AsyncIterator[Part]:
    """Drops transient parts, and most versions of a part that is sent again for each token.

    Storing them all would take quadratic space. The last version is kept.
    """
    stored_at: dict[str | None, float] = {}
    held: dict[str | None, Part] = {}
    async for chunk in chunks:
        if chunk.get("transient"):
            continue
        kind = chunk["type"]
        is_data = kind.startswith("data-") and "id" in chunk
        call_id = chunk.get("toolCallId") if kind.startswith("tool-output") else None
        key = f"{kind} {chunk['id']}" if is_data else call_id
        if kind in END_TYPES or kind in ("start-step", "reset-step"):
            for update in held.values():
                yield update
            held.clear()
        held.pop(key, None)
        if is_data or chunk.get("preliminary"):
            if key in stored_at and (time.monotonic() - stored_at[key] < UPDATE_S or not has_space()):
                held[key] = chunk
                continue
            stored_at[key] = time.monotonic()
        yield chunk
    for update in held.values():
        yield update
