"""Reads key and secret files as the nodes do. See docs/reference/key-files.md."""

import re


def secrets_of(file: str) -> list[str]:
    """Returns the lines, without comments, blank lines, byte order marks and the whitespace around them."""
    # `splitlines` would also split at characters that do not end a line for a node.
    lines = file.replace("\ufeff", "").split("\n")
    return [secret for line in lines if (secret := re.sub(r"(^|\s)#.*", "", line).strip())]
