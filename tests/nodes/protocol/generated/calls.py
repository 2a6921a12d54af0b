"""Calls a node with the package that openapi-python-client has generated. The argument is its admin address, where bob has a session."""

import importlib
import io
import pkgutil
import sys

import attrs
import ringpost_api.api.default
from ringpost_api import Client, models
from ringpost_api.models import Message, MessageQos, MessageType, TargetType0, TargetType1, TargetType2
from ringpost_api.types import File

ROOM = "team/ü 1"
client = Client(sys.argv[1], raise_on_unexpected_status=True)
uncalled = {module.name for module in pkgutil.iter_modules(ringpost_api.api.default.__path__)}


def assert_known(value):
    """Fails if a model has put a field among its additional properties. Only maps, which have no other fields, may do so."""
    if isinstance(value, list):
        for item in value:
            assert_known(item)
    elif attrs.has(type(value)):
        fields = attrs.asdict(value, recurse=False)
        more = fields.pop("additional_properties", {})
        assert not (fields and more), f"{type(value).__name__} lacks {list(more)}"
        assert_known([*fields.values(), *more.values()])


def call(name, *path, status=200, **arguments):
    uncalled.discard(name)
    response = importlib.import_module(f"ringpost_api.api.default.{name}").sync_detailed(*path, client=client, **arguments)
    assert response.status_code == status and response.parsed is not None, (name, response)
    assert_known(response.parsed)
    return response.parsed


def send(id, to=TargetType2(ROOM), status=200, **fields):
    return call("send", body=Message(from_="shop", to=to, id=id, **fields), status=status)


assert call("update_members", ROOM, body=models.MemberUpdate(add=["bob"])).count == 1
assert call("add_member", ROOM, "carol").member
assert call("add_member", ROOM, "dave", body=models.MemberOptions(rights=models.Rights.R)).member

assert send("plain", body={"text": "hello"}).copies == 2
assert send("plain", body={"text": "hello"}).duplicate is True
send("1", type_=MessageType.EDIT, target="plain", body=["again"])
send("gone", body=None)
send("2", type_=MessageType.DELETE, target="gone")
send("growing", body="a", open_=True)
send("3", type_=MessageType.APPEND, target="growing", text="b")
send("4", type_=MessageType.CANCEL, target="growing")
assert [receipt.status for receipt in send("5", TargetType1(["bob", ""]), body=5)] == ["accepted", "failed"]
assert send("6", "everyone", body=6).status == "sent"
assert send("7", TargetType0("away"), body=7, qos=MessageQos.VALUE_0, status=404).error.code == "offline"
assert send("8", type_=MessageType.APPEND, target="growing", text="c", status=409).error.code == "closed"
assert send("9", status=400).error.code == "bad_request"
assert call("send", body=[Message(from_="shop", to=TargetType0("carol"), id="10", body=10)])[0].id == "10"
published = client.get_httpx_client().post("/api/publish", json={"channel": "#bob", "data": 11, "tags": {"kind": "news"}})
assert "result" in published.json(), published.text

history = call("get_room_messages", ROOM)
assert [(message.id, message.from_, message.to.room, message.state, message.body) for message in history.messages] == [
    ("plain", "shop", ROOM, "edited", ["again"]),
    ("gone", "shop", ROOM, "deleted", None),
    ("growing", "shop", ROOM, "cancelled", "ab"),
]
position = f"{history.messages[1].epoch}:{history.messages[1].offset}"
assert [message.id for message in call("get_room_messages", ROOM, before=position).messages] == ["plain"]
assert call("get_room_messages", ROOM, since=position).recovered
first, second = call("get_messages", "bob").messages
assert (first.to.user, second.tags["kind"]) == ("bob", "news")
bob = call("get_user", "bob")
assert bob.online and bob.sessions[0].protocol
for rooms in call("get_user_rooms", "bob").rooms, bob.conversations.rooms:
    assert [(room.unread, room.last.body) for room in rooms] == [(2, "ab")]
assert call("get_user", "away").recent[0].to.user == "away"
assert [member.user for member in call("get_members", ROOM).members] == ["bob", "carol", "dave"]
assert call("get_room", ROOM, details=True).members == 3
assert [room.room for room in call("list_rooms").rooms] == [ROOM]

data = models.Data.from_dict({"title": "Team", "pins": [1]})
assert call("patch_room_data", ROOM, body=data, idempotency_key="title").data == data
assert call("get_room_data", ROOM).data == data
prefs = models.PrefsPatch(alerts=models.Alerts.MENTIONS, data=data)
assert call("patch_prefs", ROOM, "bob", body=prefs).alerts == "mentions"
call("add_member", ROOM, "bob", body=models.MemberOptions(data=data))
assert call("get_members", ROOM).members[0].data == data
send("named", body=12, mentions=["bob"])
send("silent", body=13, silent=True)
send("14", type_=MessageType.REACT, target="named", name="👍")
[room] = call("get_user_rooms", "bob").rooms
assert (room.data, room.prefs.data, room.mentions) == (data, data, 1)
assert (room.last.mentions, room.last.reactions["👍"].users) == (["bob"], ["shop"])

assert len(call("cluster").members) == 2
for name in "get_stats", "get_config", "healthz", "readyz", "metrics", "compact":
    call(name)
assert call("bootstrap").cluster_id == call("cluster").cluster_id
assert call("remove_node", "n9").state == "gone"
call("set_log_filter", body=models.SetLogFilterBody(filter_="info"))
assert call("backup").payload.read()
# A tail does not end, and the steps of a restore are those of `ringpost restore`. So these two are only refused.
call("tail", status=400)
call("restore", body=File(io.BytesIO(b"\xff")), status=400)

assert call("disconnect", "bob").closed == 1
assert not call("remove_member", ROOM, "dave").member
assert call("clear_inbox", "carol").removed == 1
for name, subject in ("remove_sent", "shop"), ("clear_room", ROOM), ("erase_room", ROOM), ("erase_user", "bob"):
    call(name, subject)
assert not uncalled, uncalled
