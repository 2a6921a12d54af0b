"""Signs the JWTs that clients authenticate with."""

import re
import time
from collections.abc import Mapping

import jwt

from ._secrets import secrets_of

# Nodes reject shorter secrets.
SECRET_BYTES_MIN = 32


def sign_token(
    claims: Mapping[str, object],
    key: str | bytes,
    *,
    expires_in_s: int = 3600,
    alg: str = "HS256",
    kid: str | None = None,
) -> str:
    """Returns a signed token that a client can authenticate with.

    Args:
        claims: `sub` is the user ID. `rooms` and `users` grant permissions, such as
            `{"news:*": "r"}`. Room members need no additional permissions.
        key: The contents of `--jwt-secret-file` or, for algorithms other than HMAC, a PEM-encoded
            private key. Private keys require `PyJWT[crypto]`.
        expires_in_s: The token's lifetime. Ignored if the claims include `exp`.
        alg: The JWT algorithm name.
        kid: Identifies the key among those in `--jwt-keys`.

    Raises:
        ValueError: `sub` is missing, or the key is shorter than 32 bytes or has several secrets.
    """
    file = key.encode() if isinstance(key, str) else key
    text = file.decode(errors="replace")
    lines = secrets_of(text)
    if re.search(r"[\x00-\x08\x0b\x0e-\x1f\x7f]", text) or "\ufffd" in "".join(lines):
        # Raw bytes have no lines or comments.
        key = file.rstrip(b" \t\n\f\r")
    elif len(lines) > 1 and alg.startswith("HS"):
        raise ValueError("the key must be one secret on one line, or a private key with its alg")
    else:
        key = "\n".join(lines).encode()
    if len(key) < SECRET_BYTES_MIN:
        raise ValueError(f"the key must be at least {SECRET_BYTES_MIN} bytes")
    if claims.get("sub") is None:
        raise ValueError("the claims must include `sub`, the user ID")
    return jwt.encode({"exp": int(time.time()) + expires_in_s, **claims}, key, alg, {"kid": kid} if kid else None)
