"""Tests failover in a three-node cluster when the client's node is killed or paused."""

import itertools
import signal
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from support import Connect, Node, bodies, cluster, until

from ringpost import Backend


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Node]]:
    with cluster(tmp_path, 3) as nodes:
        yield nodes


def rooms_owned_by_n1(backend: Backend) -> Iterator[str]:
    # A room and a user with the same name have the same owner.
    return (name for name in map(str, itertools.count()) if backend.get_user(name)["owner"] == "n1")


def test_pipe_and_batch_survive_a_crash_of_their_node_and_owner(connect: Connect, nodes: list[Node]) -> None:
    backend, observer = connect(*(node.admin for node in nodes)), connect(nodes[2].admin)
    pipe_room, batch_room = itertools.islice(rooms_owned_by_n1(observer), 2)
    words = [f"{number} {'ü' * 30} " for number in range(3000)]

    def model() -> Iterator[str]:
        yield from words[:500]
        until(lambda: bodies(observer, pipe_room)[0])
        with ThreadPoolExecutor() as pool:
            pool.submit(
                lambda: backend.send(
                    [{"from": "aab"[n % 3], "to": {"room": batch_room}, "body": n} for n in range(200)]
                )
            )
            until(lambda: bodies(observer, batch_room))
            yield from words[500:1000]
            nodes[0].process.kill()
            yield from words[1000:]

    assert backend.pipe(model(), from_="bot", to={"room": pipe_room}).ended == "done"
    assert bodies(observer, pipe_room) == ["".join(words)]
    assert bodies(observer, batch_room) == list(range(200))


def test_fails_over_from_a_paused_node_without_stale_writes(connect: Connect, nodes: list[Node]) -> None:
    mutator, sender = (connect(*(node.admin for node in nodes), attempt_timeout_s=3) for _ in range(2))
    room = next(rooms_owned_by_n1(mutator))
    nodes[0].process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        sent = pool.submit(lambda: sender.send({"from": "ann", "to": {"room": room}, "body": "once"}))
        mutator.add_member(room, "mallory")
        mutator.remove_member(room, "mallory")
        assert sent.result()["status"] == "accepted"
    nodes[0].process.send_signal(signal.SIGCONT)
    connect(nodes[0].admin).add_member(room, "ann")
    assert [member["user"] for member in mutator.get_members(room)["members"]] == ["ann"]
    assert bodies(sender, room) == ["once"]
