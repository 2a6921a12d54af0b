"""Tokens with which clients log in."""

import time
from collections.abc import Mapping

import jwt

# A node refuses a shorter secret.
SECRET_BYTES_MIN = 32


def sign_token(
    claims: Mapping[str, object],
    key: str | bytes,
    *,
    expires_in_s: int = 3600,
    alg: str = "HS256",
    kid: str | None = None,
) -> str:
    """Returns a token with which a client logs in.

    Args:
        claims: `sub` is the user. `rooms` and `users` give rights, such as `{"news:*": "r"}`; members need none.
        key: The content of `--jwt-secret-file`. With another `alg` than HS…, a private key in PEM, which needs
            the package `ringpost[crypto]`.
        expires_in_s: How long the token is valid, unless the claims have `exp`.
        alg: The algorithm, as JWT names it.
        kid: Names the key among those of `--jwt-keys`.

    Raises:
        ValueError: There is no `sub`, or the key has fewer than 32 bytes.
    """
    # A node, too, ignores the white space at the end of a secret.
    key = (key.encode() if isinstance(key, str) else key).rstrip()
    if len(key) < SECRET_BYTES_MIN:
        raise ValueError(f"the key needs at least {SECRET_BYTES_MIN} bytes")
    if claims.get("sub") is None:
        raise ValueError("the claims need `sub`, the user")
    return jwt.encode({"exp": int(time.time()) + expires_in_s, **claims}, key, alg, {"kid": kid} if kid else None)
