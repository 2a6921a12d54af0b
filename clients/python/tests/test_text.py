"""Tests text extraction from message bodies."""

import pytest

from ringpost import text_of


def test_extracts_text_from_strings_and_parts() -> None:
    parts = [{"type": "text", "text": "Look"}, {"type": "file"}, {"type": "text", "text": "here"}]
    assert text_of("Look\n\nhere") == text_of(parts) == text_of({"parts": parts}) == "Look\n\nhere"


def test_omits_reasoning_and_reset_steps() -> None:
    response = [
        {"type": "ringpost-answer", "askedBy": "alice"},
        {"type": "text-start", "id": "a"},
        {"type": "text-start", "id": "empty"},
        {"type": "text-start", "id": "b"},
        {"type": "text-delta", "id": "a", "text": "It arrives"},
        {"type": "reasoning-delta", "id": "a", "text": "Let me think"},
        {"type": "text-delta", "id": "b", "text": "Anything else?"},
        {"type": "text-delta", "id": "a", "text": " today."},
        {"type": "start-step"},
        {"type": "text-start", "id": "a"},
        {"type": "text-delta", "id": "a", "text": "Wrong"},
        {"type": "reset-step"},
    ]
    assert text_of(response) == "It arrives today.\n\nAnything else?"


@pytest.mark.parametrize(
    "body",
    [
        None,
        {"parts": 7},
        [None, "text", {"type": "text", "text": 7}],
        [{"type": "text-start", "id": []}, {"type": "text-delta", "id": "unknown", "text": "Hi"}],
    ],
)
def test_unrecognized_body_has_no_text(body: object) -> None:
    assert text_of(body) == ""
