"""Tests token signing and request verification against a real node."""

import base64
import json
import subprocess
from pathlib import Path

import httpx
import jwt
import pytest
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey
from cryptography.hazmat.primitives.serialization import Encoding, NoEncryption, PrivateFormat, PublicFormat
from support import BINARY, ENVIRONMENT, SECRET, TIMEOUT_S, cluster, fails, server, signed, until

from ringpost import Backend, sign_token, verify_callback, verify_events
from ringpost.webhook_types import Event

OTHER_SECRET = "A" * 44


def test_node_accepts_only_valid_tokens(tmp_path: Path) -> None:
    key = Ed25519PrivateKey.generate()
    (tmp_path / "key.pem").write_bytes(key.public_key().public_bytes(Encoding.PEM, PublicFormat.SubjectPublicKeyInfo))
    private = key.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption())
    with cluster(tmp_path, 1, "--jwt-keys=key.pem") as (node,):

        def status(token: str) -> int:
            url, headers = f"{node.url.replace('ws', 'http')}/locate", {"Authorization": f"Bearer {token}"}
            return httpx.get(url, headers=headers, timeout=TIMEOUT_S, trust_env=False).status_code

        assert status(sign_token({"sub": "ann"}, (tmp_path / "secret").read_text())) == 200
        assert status(sign_token({"sub": "ann"}, private, alg="EdDSA")) == 200
        assert status(sign_token({"sub": "ann"}, SECRET, expires_in_s=-600)) == 401
        assert status(sign_token({"sub": "ann"}, OTHER_SECRET)) == 401
    with pytest.raises(ValueError, match="32 bytes"):
        sign_token({"sub": "ann"}, "short")


def test_verifies_callbacks_and_events_with_any_listed_secret(tmp_path: Path) -> None:
    events: list[Event] = []

    def handle(request: httpx.Request) -> httpx.Response:
        if request.url.path == "/events":
            events.extend(verify_events(request.content, request.headers, [OTHER_SECRET, f"whsec_{SECRET}\n"]))
            return httpx.Response(204)
        callback = verify_callback(request.content, request.headers, SECRET)
        assert callback["action"] == "check"
        return httpx.Response(200, json={"allow": True, "body": callback["body"].upper()})

    (tmp_path / "rules.toml").write_text('[[room]]\nname = "*"\ncheck = "backend"\n')
    flags = ["--webhook-secret-file=secret", "--webhook-events=message", "--access=rules.toml"]
    with (
        server(handle) as url,
        cluster(tmp_path, 1, *flags, f"--webhook-url={url}/events", f"--access-url={url}/callbacks") as (node,),
    ):
        token = sign_token({"sub": "ann", "rooms": {"r": "rw"}}, SECRET)
        command = [str(BINARY), "send", "--node", node.url, "--from", "ann", "--to-room", "r", "küche"]
        subprocess.run(command, env={**ENVIRONMENT, "RINGPOST_TOKEN": token}, check=True, timeout=TIMEOUT_S)
        event = until(lambda: events)[0]
    assert event["type"] == "message" and event["body"] == "KÜCHE"


def files_of(text: str) -> list[str]:
    """Returns the ways to save a secret, as in the tests of src/base/util/key_file.rs."""
    return [
        f"\n \t {text} \r\n\r\n",
        f"\ufeff# generated\n\ufeff{text}\n",
        f"  # indented\n#retired\n{text}\n####\n",
        f"{text} # production # since May\r\n",
        f"# cl\ufffd in Latin-1\n{text}\t#production",
    ]


def test_signs_with_the_secret_that_a_node_reads_from_the_file() -> None:
    key = f"a#b {SECRET}".encode()
    cases: list[tuple[str | bytes, bytes]] = [(file, key) for file in files_of(key.decode())]
    cases.append((b"# cl\xe9\n" + key, key))
    cases += [(raw + b"\n", raw) for raw in (b" \x9c\n#" + key, b"\x00\n" + key + b"\x0b")]
    for file, expected in cases:
        assert jwt.decode(sign_token({"sub": "ann"}, file), expected, ["HS256"])["sub"] == "ann"
    for file in (f"# {SECRET}", f"short # {SECRET}", f"{SECRET}\n{SECRET}"):
        with pytest.raises(ValueError, match="the key must"):
            sign_token({"sub": "ann"}, file)
    private = Ed25519PrivateKey.generate()
    pem = private.private_bytes(Encoding.PEM, PrivateFormat.PKCS8, NoEncryption()).decode()
    assert jwt.decode(sign_token({"sub": "ann"}, f"\ufeff# May\n{pem}", alg="EdDSA"), private.public_key(), ["EdDSA"])


def test_verifies_with_the_secret_that_a_node_reads_from_the_file() -> None:
    body, secret = json.dumps({"events": []}), base64.b64encode(bytes(range(64))).decode()
    for text in [secret, *(f"whsec_{secret[:width]}\n{secret[width:]}" for width in (64, 76))]:
        for file in files_of(text):
            assert verify_events(body, signed(body, secret), file) == []
    for file in (f"# {secret}", "AAAA\nAAAA", ("A" * 64 + "\n") * 2):
        with pytest.raises(ValueError, match="secret"):
            verify_events(body, signed(body, secret), file)


def test_sends_the_first_api_key_of_a_file_without_its_scope() -> None:
    sent: list[str] = []

    def handle(request: httpx.Request) -> httpx.Response:
        sent.append(request.headers["authorization"])
        return httpx.Response(200, json={})

    with server(handle) as url:
        for file in files_of("a#b") + files_of("a#b read-only\nsecond"):
            with Backend(url, api_key=file) as backend:
                backend.cluster()
        with pytest.raises(ValueError, match="api_key"):
            Backend(url, api_key="# retired")
    assert sent == ["Bearer a#b"] * 10


def test_rejects_forged_expired_or_misdirected_requests() -> None:
    body = json.dumps({"events": []})
    assert verify_events(body, signed(body), SECRET) == []
    malformed = [{**signed(body), name: value} for name in signed(body) for value in ("x", "v1,\udcff", "1e999")]
    for headers in [{}, signed(body, OTHER_SECRET), signed(body, age_s=600), *malformed]:
        with fails("unauthorized"):
            verify_events(body, headers, SECRET)
    with fails("unauthorized"):
        verify_events(body + " ", signed(body), SECRET)
    with fails("unauthorized"):
        verify_callback(body, signed(body), SECRET)
    for secret in ("", "whsec_", "!!!!"):
        with pytest.raises(ValueError, match="secret"):
            verify_events(body, signed(body), secret)
