"""The text of stored bodies."""

import pytest

from ringpost import text_of


def test_a_string_and_parts_give_their_text() -> None:
    parts = [{"type": "text", "text": "Look"}, {"type": "file"}, {"type": "text", "text": "here"}]
    assert text_of("Look\n\nhere") == text_of(parts) == text_of({"parts": parts}) == "Look\n\nhere"


def test_an_answer_gives_its_blocks_without_reasoning_and_without_a_step_that_was_reset() -> None:
    answer = [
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
    assert text_of(answer) == "It arrives today.\n\nAnything else?"


@pytest.mark.parametrize(
    "body",
    [
        None,
        {"parts": 7},
        [None, "text", {"type": "text", "text": 7}],
        [{"type": "text-start", "id": []}, {"type": "text-delta", "id": "unknown", "text": "Hi"}],
    ],
)
def test_a_body_of_another_form_has_no_text(body: object) -> None:
    assert text_of(body) == ""
