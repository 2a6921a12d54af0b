"""Converts message bodies to text. page/bodies.js does the same for the web app."""

import json


def text_of(body: object) -> str:
    """Returns a body's text, which is empty for a deleted message.

    Moderation limits users to strings, but the dashboard and other backends can send any JSON.
    """
    text = body.get("text", body) if isinstance(body, dict) else body
    if text is None:
        return ""
    return text if isinstance(text, str) else json.dumps(text, ensure_ascii=False, separators=(",", ":"))
