"""Exercises conversations with the Centrifugo Python SDK over protobuf, and prints its events."""

import asyncio
import json
import signal
import sys
from urllib.request import Request, urlopen

from centrifuge import Client, ClientEventHandler, SubscriptionEventHandler

# Exit eventually if the test process has died.
signal.alarm(120)
listen, admin = sys.argv[1:]


def call(method, path, **body):
    data = json.dumps(body).encode() if body else None
    urlopen(
        Request(
            f"http://{admin}/v1/{path}", data, {"Content-Type": "application/json"}, method=method
        )
    ).close()


async def main():
    lines, position = asyncio.Queue(), {}

    class Events(ClientEventHandler):
        async def on_subscribed(self, ctx):
            position["epoch"] = ctx.stream_position.epoch
            lines.put_nowait(f"+ {ctx.channel}")

        async def on_unsubscribed(self, ctx):
            lines.put_nowait(f"- {ctx.channel}")

        async def on_publication(self, ctx):
            position["offset"] = ctx.pub.offset
            lines.put_nowait(f"{json.loads(ctx.pub.data)} {ctx.pub.tags.get('ringpost.state')}")

    client = Client(
        f"ws://{listen}/connection/websocket?user=alice", events=Events(), use_protobuf=True
    )
    await client.connect()
    print(await lines.get())
    call("PUT", "rooms/chat/members/alice")
    print(await lines.get())
    from_bob = {"from": "bob", "to": {"room": "chat"}}
    call("POST", "send", id="m", body="hello", **from_bob)
    print(await lines.get())
    call("POST", "send", id="d", type="delete", target="m", **from_bob)
    print(await lines.get())
    result = await client.rpc("ringpost.read", json.dumps({"room": "chat", **position}).encode())
    print("read", json.loads(result.data)["status"])
    call("DELETE", "rooms/chat/members/alice")
    print(await lines.get())

    # An explicit subscription takes over the conversation's channel, on every reconnect.
    received = asyncio.Queue()

    class Own(SubscriptionEventHandler):
        async def on_publication(self, ctx):
            received.put_nowait(json.loads(ctx.pub.data))

    call("PUT", "rooms/chat/members/alice")
    own, numbers = client.new_subscription("chat", events=Own()), []
    await own.subscribe()
    await own.ready()
    for number in range(6):
        if number % 2:
            await client.disconnect()
        call("POST", "send", id=str(number), body=number, **from_bob)
        if number % 2:
            await client.connect()
        numbers.append(await received.get())
    print("own", numbers)
    await client.disconnect()


asyncio.run(main())
