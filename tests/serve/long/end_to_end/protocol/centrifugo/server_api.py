"""Runs a `cent` backend against `centrifuge-python` clients. API calls rotate over three nodes."""

import asyncio
import itertools
import json
import signal
import time
from urllib.request import Request, urlopen

import cent
from centrifuge import Client, ClientEventHandler, SubscriptionEventHandler

# Exit eventually if the test process has died.
signal.alarm(300)
setup = json.load(open("setup.json"))


class Events(ClientEventHandler, SubscriptionEventHandler):
    """Records a client's events, except for subscription changes on its inbox channel."""

    def __init__(self):
        self.queue = asyncio.Queue()

    def record(self, channel, *event):
        if not channel.startswith("#"):
            self.queue.put_nowait(event)

    async def on_connected(self, context):
        self.id = context.client
        self.record("", "connected")

    async def on_subscribed(self, context):
        self.record(context.channel, "subscribed", context.channel, context.data)

    async def on_unsubscribed(self, context):
        self.record(context.channel, "unsubscribed", context.channel)

    async def on_publication(self, context):
        self.last = context.pub
        self.record("", "got", context.pub.data)

    async def on_disconnected(self, context):
        self.record("", "disconnected", context.code, context.reason)

    async def on_connecting(self, context):
        if context.code != 0:
            self.record("", "connecting", context.code)

    async def expect(self, *event):
        actual = await asyncio.wait_for(self.queue.get(), setup["timeout"])
        assert actual == event, f"{actual} instead of {event}"


async def connect(node, user):
    events = Events()
    events.client = Client(setup["clients"][node], token=setup["tokens"][user], events=events)
    await events.client.connect()
    await events.expect("connected")
    return events


async def call(method, **fields):
    return await getattr(next(backends), method)(**fields)


async def error_of(method, **fields):
    try:
        await call(method, **fields)
    except cent.ApiError as error:
        return error.code


async def publishing():
    first = await call(
        "publish", channel="news", data=0, tags={"a": "b"}, idempotency_key="k" * 100
    )
    for _ in range(3):
        assert (
            await call("publish", channel="news", data="other", idempotency_key="k" * 100) == first
        )
    assert (await call("publish", channel="news", data="lost", skip_history=True)).offset == 0
    assert await error_of("publish", channel="unknown:news", data=1) == 102

    # More than one page, in both directions.
    texts = [f"{number:04000}" for number in range(1, 60)]
    batch = next(backends).new_batch()
    pending = [batch.publish(channel="news", data=text) for text in texts]
    await batch.send()
    replies = [it.result() for it in pending]
    history = await call("history", channel="news", limit=-1)
    assert [it.data for it in history.publications] == [0] + texts
    assert [it.offset for it in history.publications] == [it.offset for it in [first] + replies]
    assert (history.epoch, history.offset) == (first.epoch, replies[-1].offset)
    assert history.publications[0] == cent.Publication(data=0, offset=first.offset, tags={"a": "b"})

    async def read(**fields):
        result = await call("history", channel="news", **fields)
        assert result.offset == replies[-1].offset
        return [it.data for it in result.publications]

    assert await read() == []
    assert await read(limit=40, reverse=True) == texts[::-1][:40]
    since = cent.StreamPosition(offset=replies[1].offset)
    assert await read(limit=2, since=since) == texts[2:4]
    assert await read(limit=-1, since=since, reverse=True) == [texts[0], 0]
    assert (
        await error_of("history", channel="news", limit=1, since=cent.StreamPosition(epoch="xyz"))
        == 112
    )
    await call("history_remove", channel="news")
    assert (await call("history", channel="news", limit=-1)).publications == []

    channels = [f"chat:{number}" for number in range(2500)]
    try:
        result = await call("broadcast", channels=channels + ["x" * 1000, "unknown:1"], data=1)
    except cent.BroadcastFailedChannelsError as error:
        result = error.result
    responses = result.channels
    assert all(it.result.offset for it in responses[:-2])
    assert [it.error.code for it in responses[-2:]] == [107, 102]


async def subscribing(ann, ann2, bob):
    before = await call("publish", channel="team", data="old")
    await call("publish", channel="team", data="missed")
    await call("subscribe", user="ann", channel="team", data="hello", info={"role": "admin"})
    since = cent.StreamPosition(offset=before.offset, epoch=before.epoch)
    hidden = cent.SubscribeOptionOverride(presence=False)
    await call("subscribe", user="bob", channel="team", recover_since=since, override=hidden)
    await call("subscribe", user="ann", channel="team", info={"role": "admin"})
    sent = await call("publish", channel="team", data="new", tags={"a": "b"})
    await bob.expect("subscribed", "team", None)
    await bob.expect("got", "missed")
    for client in ann, ann2:
        await client.expect("subscribed", "team", "hello")
    for client in ann, ann2, bob:
        await client.expect("got", "new")
        assert (client.last.offset, client.last.info, client.last.tags) == (
            sent.offset,
            None,
            {"a": "b"},
        )

    presence = (await call("presence", channel="team")).presence
    described = {id: (it.client, it.user, it.chan_info) for id, it in presence.items()}
    assert described == {it.id: (it.id, "ann", {"role": "admin"}) for it in (ann, ann2)}, presence
    stats = await call("presence_stats", channel="team")
    assert (stats.num_clients, stats.num_users) == (2, 1)
    assert cent.to_dict(await call("channels", pattern="t?a*")) == {
        "channels": {"team": {"num_clients": 3}}
    }
    assert (await call("channels", pattern="tea")).channels == {}
    nodes = (await call("info")).nodes
    counts = [(it.name, it.num_clients, it.num_users, it.num_channels, it.num_subs) for it in nodes]
    assert counts == [(f"n{number}", 1, 1, 1, 1) for number in (1, 2, 3)], counts
    assert all(it.uptime < 600 for it in nodes), nodes

    await call(
        "refresh",
        user="ann",
        client=ann.id,
        expire_at=int(time.time()) + 3600,
        info={"name": "Ann"},
    )
    while (await call("presence", channel="team")).presence[ann.id].conn_info != {"name": "Ann"}:
        await asyncio.sleep(0.05)

    await call("unsubscribe", user="ann", channel="team", client=ann2.id)
    # An empty channel means all of them, but `cent` does not send one.
    everywhere = Request(
        f"{setup['backends'][0]}/unsubscribe",
        json.dumps({"user": "bob", "channel": ""}).encode(),
        {"X-API-Key": setup["key"], "Content-Type": "application/json"},
    )
    (await asyncio.to_thread(urlopen, everywhere)).close()
    await call("broadcast", channels=["team"], data="private")
    await call("broadcast", channels=["#ann", "#bob"], data="personal")
    for client in ann2, bob:
        await client.expect("unsubscribed", "team")
        await client.expect("got", "personal")
    both = [await asyncio.wait_for(ann.queue.get(), setup["timeout"]) for _ in range(2)]
    assert sorted(both) == [("got", "personal"), ("got", "private")]


async def closing(ann, ann2, bob):
    await call("disconnect", user="ann", client="no such client")
    await call(
        "disconnect",
        user="ann",
        whitelist=[ann.id],
        disconnect=cent.Disconnect(code=4501, reason="banned"),
    )
    await ann2.expect("disconnected", 4501, "banned")
    await call("disconnect", user="ann")
    await ann.expect("disconnected", 3503, "force disconnect")
    await call("refresh", user="bob", expire_at=int(time.time()) + 2)
    await bob.expect("connecting", 3005)


async def main():
    global backends
    sessions = [
        cent.AsyncClient(url, api_key=setup["key"], request_timeout=setup["timeout"])
        for url in setup["backends"]
    ]
    backends = itertools.cycle(sessions)
    await publishing()
    clients = [await connect(node, user) for node, user in enumerate(["ann", "ann", "bob"])]
    await subscribing(*clients)
    await closing(*clients)
    print("done", flush=True)
    for session in sessions:
        await session.aclose()


asyncio.run(main())
