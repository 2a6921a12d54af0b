"""The equivalent of talk.mjs for the Centrifugo Python SDK."""

import asyncio
import json
import signal
import sys

from centrifuge import Client, ClientEventHandler, SubscriptionEventHandler

# Exit eventually if the test process has died.
signal.alarm(300)
url, token, peer, protocol = sys.argv[1:5]
is_protobuf = protocol == "protobuf"
is_stopped = False


def encode(data):
    return json.dumps(data).encode() if is_protobuf else data


def emit(*words):
    print(*words, flush=True)


def report_publication(channel, publication):
    global is_stopped
    data = json.loads(publication.data) if is_protobuf else publication.data
    emit("got", channel, publication.info.user, data)
    is_stopped |= data == "stop"


def subscribed(channel, context):
    is_gap = context.was_recovering and not context.recovered
    emit("gap" if is_gap else "subscribed", channel)


class Events(ClientEventHandler):
    async def on_publication(self, context):
        report_publication(context.channel, context.pub)

    async def on_subscribed(self, context):
        subscribed(context.channel, context)

    async def on_disconnected(self, context):
        emit("disconnected", context.code, context.reason)


class RoomEvents(SubscriptionEventHandler):
    async def on_publication(self, context):
        report_publication("talk", context.pub)

    async def on_subscribed(self, context):
        subscribed("talk", context)


async def write(client, channel):
    number = 0
    while not is_stopped:
        try:
            await client.publish(channel, encode(number))
            number += 1
        except Exception as error:
            emit("again", channel, number, type(error).__name__)
        await asyncio.sleep(0.005)
    emit("sent", channel, number)


async def main():
    client = Client(
        url, events=Events(), token=token, use_protobuf=is_protobuf, max_reconnect_delay=1
    )
    room = client.new_subscription("talk", RoomEvents())
    await client.connect()
    await room.subscribe()
    await room.ready()
    await asyncio.gather(write(client, "talk"), write(client, f"#{peer}"))
    # Keep receiving, because the other client may still be publishing.
    await asyncio.Event().wait()


asyncio.run(main())
