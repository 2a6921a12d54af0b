"""Connects without a token with Centrifugo's Python client, in protobuf: by a cookie that expires, and anonymously."""

import asyncio
import signal
import sys

from centrifuge import Client, ClientEventHandler

# Ends this process if the test has died.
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

    stranger = Client(url, use_protobuf=True)
    await stranger.connect()
    news = stranger.new_subscription("news:1")
    await news.subscribe()
    await news.ready()
    print("anonymous", news.state.value)
    await stranger.disconnect()


asyncio.run(main())
