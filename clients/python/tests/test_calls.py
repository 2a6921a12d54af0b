"""Tests every API method against a healthy node."""

import asyncio
import contextlib
import json
import pickle
import re
import subprocess
import sys
from pathlib import Path

import httpx
import pytest
from support import ENVIRONMENT, ROOT, SECRET, TIMEOUT_S, Connect, Node, bodies, fails, signed

from ringpost import AsyncBackend, Backend, RingpostError


def test_every_api_operation_has_a_method() -> None:
    paths = json.loads((ROOT / "docs/api/openapi.json").read_bytes())["paths"].values()
    names = {re.sub("(?=[A-Z])", "_", call["operationId"]).lower() for path in paths for call in path.values()}
    for client in (Backend, AsyncBackend):
        assert {name for name in dir(client) if name[0] != "_"} - {"pipe", "with_timeout", "close", "aclose"} == names


def test_creates_reads_and_erases_a_room(backend: Backend, room: str) -> None:
    user = f"ann-{room}"
    backend.add_member(room, user, permissions="r", data={"name": "Ann"})
    assert backend.update_members(room, add=["bob", "cy"])["count"] == 3
    assert not backend.remove_member(room, "cy")["member"]
    assert [member["data"] for member in backend.get_members(room, limit=1)["members"]] == [{"name": "Ann"}]
    backend.patch_room_data(room, {"title": "Küche", "pin": 1})
    backend.patch_room_data(room, {"pin": None})
    assert backend.get_room_data(room)["data"] == {"title": "Küche"}
    assert backend.patch_prefs(room, user, alerts="none")["alerts"] == "none"
    assert backend.send({"from": "bob", "to": {"room": room}, "body": None})["status"] == "accepted"
    assert [(entry["permissions"], entry["unread"]) for entry in backend.get_user_rooms(user)["rooms"]] == [("r", 1)]
    assert backend.get_room(room, details=True)["stored"] == 1
    assert backend.list_rooms(prefix=room)["total"] == 1
    assert backend.clear_room(room)["removed"] == 1
    assert backend.get_members(room)["count"] == 2
    backend.erase_room(room)
    with fails("not_found"):
        backend.get_room_data(room)


def test_reads_and_removes_user_messages(backend: Backend, room: str) -> None:
    ann, bob, cy = users = [f"{name}-{room}" for name in ("ann", "bob", "cy")]
    assert len(backend.send({"from": room, "to": {"users": users}, "body": "hello"})) == 3
    assert backend.get_messages(cy)["messages"][0]["body"] == "hello"
    assert backend.get_user(ann, details=False)["inbox"]["waiting"] == 1
    assert backend.disconnect(ann)["closed"] == 0
    assert backend.clear_inbox(ann)["removed"] == 1
    assert backend.erase_user(bob)["removed"] == 1
    assert backend.remove_sent(room)["removed"] == 1


def test_operator_endpoints_work(backend: Backend, room: str) -> None:
    with backend.tail(room=room, bodies=True) as activities:
        backend.send({"from": "ann", "to": {"room": room}, "body": "one\u2028line"})
        assert "one\u2028line" in next(activities)["body"]
    assert backend.healthz() and backend.readyz() and backend.backup()
    assert "ringpost_" in backend.metrics()
    assert backend.cluster()["node"] == backend.get_config()["node"] == "n1"
    assert list(backend.get_stats()["nodes"]) == backend.compact()["nodes"] == ["n1"]
    assert backend.set_log_filter("warn", node="n1")["nodes"] == {"n1": "warn"}
    assert backend.bootstrap()["cluster_id"] == backend.cluster()["cluster_id"]
    assert backend.remove_node("n9", dry_run=True)["state"] == "gone"
    with fails("not_allowed"):  # The node has no archive.
        backend.accept_archive_loss()
    with fails("not_allowed"):  # The `begin` step is rejected on a non-empty cluster.
        backend.restore(b"\x0912345678\x12\x00")


def test_names_can_contain_special_characters(backend: Backend) -> None:
    for name in ("a/b", "../x", "a?b=c&d#e", "100%", "%2F", " a+b ", "ü🙂", "a\\b;c", "..."):
        assert backend.add_member(name, name) == {"room": name, "user": name, "member": True}
        id = backend.send({"from": name, "to": {"room": name}, "body": name})["id"]
        assert backend.get_room_messages(name, around_from=name, around_id=id)["messages"][-1]["id"] == id


def test_names_cannot_traverse_to_another_endpoint(backend: Backend, room: str) -> None:
    backend.send({"from": "ann", "to": {"room": room}, "body": "stays"})
    for name in ("", ".", ".."):
        with contextlib.suppress(RingpostError):
            assert backend.remove_member(room, name)["user"] == name
    assert bodies(backend, room) == ["stays"]


def test_batch_returns_a_receipt_per_message_and_user(backend: Backend, room: str) -> None:
    receipts = backend.send(
        [
            {"from": "ann", "to": {"users": [room, ""]}, "body": 1},
            {"from": "ann", "to": {"user": room}, "body": 2, "qos": 0},
            {"from": "ann", "to": {"user": room}, "body": 3},
        ]
    )
    codes = [receipt["error"]["code"] if receipt["status"] == "failed" else None for receipt in receipts]
    assert codes == [None, "bad_request", "offline", None]
    assert backend.send([]) == []


def test_wrong_api_key_fails_permanently(connect: Connect, node: Node) -> None:
    with fails("unauthorized") as failure:
        connect(node.admin, api_key="guessed").send([{"from": "ann", "to": "everyone", "body": 1}])
    error = pickle.loads(pickle.dumps(failure.value))
    assert (error.code, error.retry, error.definite) == ("unauthorized", False, True)


def test_rejects_invalid_arguments() -> None:
    with pytest.raises(ValueError, match="admin URLs"):
        Backend("ws://127.0.0.1:7001")
    with pytest.raises(ValueError, match="at least 3"):
        Backend("http://127.0.0.1:7201", attempt_timeout_s=1)
    with pytest.raises(ValueError, match="ASCII"):
        Backend("http://127.0.0.1:7201", api_key="clé")


def test_limits_concurrency_and_releases_abandoned_slots(node: Node) -> None:
    started: asyncio.Queue[None] = asyncio.Queue()
    resume = asyncio.Event()

    async def hold(_: httpx.Request) -> None:
        started.put_nowait(None)
        await resume.wait()

    async def main() -> None:
        async with httpx.AsyncClient(event_hooks={"request": [hold]}, trust_env=False) as http:
            backend = AsyncBackend(node.admin, http=http)
            for is_cancelled in (True, False):
                calls = asyncio.gather(*(backend.healthz() for _ in range(50)))
                for _ in range(32):
                    await started.get()
                with fails("rate_limited"):
                    await backend.with_timeout(0.1).healthz()
                assert started.empty()
                if is_cancelled:
                    calls.cancel()
                    await asyncio.gather(calls, return_exceptions=True)
            resume.set()
            assert all(await calls)

    asyncio.run(asyncio.wait_for(main(), TIMEOUT_S))


def test_reference_examples_run(node: Node, observer: Backend, tmp_path: Path) -> None:
    page = (ROOT / "docs/reference/backend-libraries.md").read_text("utf-8")
    for name, code in re.findall(r"^```python file=(\S+)\n(.*?)^```", page, re.M | re.S):
        (tmp_path / name).write_text(re.sub(r'\["http.*"\]', f"{node.admin!r}, api_key={SECRET!r}", code))
    event = json.dumps({"events": [{"type": "unread", "user": "ann", "count": 2}]})
    question = json.dumps({"action": "join", "room": "lobby"})
    script = f"""import answer, routes
routes.webhook({event!r}, {signed(event)})
print(routes.access({question!r}, {signed(question)})["allow"], routes.token("ann")[:3], answer.ended)"""
    secrets = {**ENVIRONMENT, "JWT_SECRET": SECRET, "WEBHOOK_SECRET": SECRET}
    output = subprocess.check_output([sys.executable, "-c", script], cwd=tmp_path, env=secrets, timeout=TIMEOUT_S)
    assert output == b"ann has 2 unread\nTrue eyJ done\n"
    assert bodies(observer, "ticket:42") == ["Thank you!", "It arrives today."]
