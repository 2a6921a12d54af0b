"""Connects the Centrifugo Python SDK without a token: with an expiring cookie, then anonymously."""

import asyncio
import signal
import sys

from centrifuge import Client, ClientEventHandler

# Exit eventually if the test process has died.
signal.alarm(120)
url = f"ws://{sys.argv[1]}/connection/websocket"


async def main():
    connections = asyncio.Queue()

    class Events(ClientEventHandler):
        async def on_connected(self, ctx):
            connections.put_nowait(ctx.client)

    brief = Client(url, events=Events(), use_protobuf=True, headers={"cookie": "brief=dave"})
    await brief.connect()
    print("connected again", await connections.get() != await connections.get())
    await brief.disconnect()

    anonymous = Client(url, use_protobuf=True)
    await anonymous.connect()
    news = anonymous.new_subscription("news:1")
    await news.subscribe()
    await news.ready()
    print("anonymous", news.state.value)
    await anonymous.disconnect()


asyncio.run(main())
