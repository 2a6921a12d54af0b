"""Extracts text from message bodies. See "Storage format" in docs/reference/ai-sdk.md."""


def text_of(body: object) -> str:
    """Returns the text of a message body, for a push notification or preview.

    Like `textOf` in JavaScript, this supports strings, the parts written by `pipe`, and the
    messages and responses of `ringpost/ai`. Reasoning and tool calls are omitted. Since a member
    can send any JSON, an unrecognized body produces an empty string instead of an error.
    """
    if isinstance(body, str):
        return body
    parts = body.get("parts") if isinstance(body, dict) else body
    blocks: list[list[str]] = []
    block_by_id: dict[str, list[str]] = {}
    step_start = 0
    for part in parts if isinstance(parts, list) else []:
        match part:
            case {"type": "start-step"}:
                step_start = len(blocks)
            case {"type": "reset-step"}:
                del blocks[step_start:]
            case {"type": "text", "text": str(text)}:
                blocks.append([text])
            case {"type": "text-start", "id": str(block_id)}:
                block_by_id[block_id] = []
                blocks.append(block_by_id[block_id])
            case {"type": "text-delta", "id": str(block_id), "text": str(text)} if block_id in block_by_id:
                block_by_id[block_id].append(text)
    return "\n\n".join("".join(block) for block in blocks if any(block))
