"""Three nodes, of which the client's is killed or stands still."""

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


def rooms_of_n1(backend: Backend) -> Iterator[str]:
    # A room has the same owner as a user of its name.
    return (name for name in map(str, itertools.count()) if backend.get_user(name)["owner"] == "n1")


def test_a_pipe_and_a_list_survive_the_kill_of_their_node_and_owner(connect: Connect, nodes: list[Node]) -> None:
    backend, witness = connect(*(node.admin for node in nodes)), connect(nodes[2].admin)
    piped, listed = itertools.islice(rooms_of_n1(witness), 2)
    words = [f"{number} {'ü' * 30} " for number in range(3000)]

    def model() -> Iterator[str]:
        yield from words[:500]
        until(lambda: bodies(witness, piped)[0])
        with ThreadPoolExecutor() as pool:
            pool.submit(
                lambda: backend.send([{"from": "aab"[n % 3], "to": {"room": listed}, "body": n} for n in range(200)])
            )
            until(lambda: bodies(witness, listed))
            yield from words[500:1000]
            nodes[0].process.kill()
            yield from words[1000:]

    assert backend.pipe(model(), from_="bot", to={"room": piped}).ended == "done"
    assert bodies(witness, piped) == ["".join(words)]
    assert bodies(witness, listed) == list(range(200))


def test_calls_leave_a_node_that_stands_still_and_it_undoes_nothing(connect: Connect, nodes: list[Node]) -> None:
    changer, sender = (connect(*(node.admin for node in nodes), attempt_timeout_s=3) for _ in range(2))
    room = next(rooms_of_n1(changer))
    nodes[0].process.send_signal(signal.SIGSTOP)
    with ThreadPoolExecutor() as pool:
        sent = pool.submit(lambda: sender.send({"from": "ann", "to": {"room": room}, "body": "once"}))
        changer.add_member(room, "mallory")
        changer.remove_member(room, "mallory")
        assert sent.result()["status"] == "accepted"
    nodes[0].process.send_signal(signal.SIGCONT)
    connect(nodes[0].admin).add_member(room, "ann")
    assert [member["user"] for member in changer.get_members(room)["members"]] == ["ann"]
    assert bodies(sender, room) == ["once"]
