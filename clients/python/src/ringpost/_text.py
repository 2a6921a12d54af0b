"""The text of a stored body. docs/reference/ai-sdk.md describes the forms, under "What the room stores"."""


def text_of(body: object) -> str:
    """Returns the text of a message's body, for a push or a preview, as `textOf` does in JavaScript.

    It reads a string, the parts of `pipe`, and the questions and answers of `ringpost/ai`. Reasoning and tools are
    left out. The result is empty if the body has no text or another form, since a member can send any JSON.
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
