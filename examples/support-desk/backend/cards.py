"""Removes payment card numbers from text, and leaves order and tracking numbers alone."""

import re

# One or more groups of digits, such as "4242 4242" or "28.12.2026".
NUMBER = re.compile(r"\d+(?:[\s.-]{1,2}\d+)*")
# The first digits and lengths that the major card networks use.
CARD = re.compile(r"3\d{13,14}|[2-6]\d{15}|[46]\d{18}")
CARD_DIGITS_MAX = 19


def remove_card_numbers(text: str) -> str:
    return NUMBER.sub(lambda number: "[card number removed]" if _contains_card(number[0]) else number[0], text)


def _contains_card(number: str) -> bool:
    """Tries all consecutive groups, because a date or a security code may adjoin the card number."""
    groups = re.findall(r"\d+", number)
    for start in range(len(groups)):
        digits = ""
        for group in groups[start : start + CARD_DIGITS_MAX]:
            # `int` also reads other scripts' digits, such as the full-width ones of Japanese keyboards.
            digits += "".join(str(int(digit)) for digit in group)
            # A security code or an expiry date may follow without a separator.
            if any(_is_card(candidate) for candidate in (digits, digits[:-3], digits[:-4])):
                return True
    return False


def _is_card(digits: str) -> bool:
    return bool(CARD.fullmatch(digits)) and _passes_luhn_check(digits)


def _passes_luhn_check(digits: str) -> bool:
    values = (int(digit) * (2 if index % 2 else 1) for index, digit in enumerate(reversed(digits)))
    return sum(value // 10 + value % 10 for value in values) % 10 == 0
