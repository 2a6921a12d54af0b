"""Sends one message between two users with a stock `websockets` client, following redirects.

Arguments: SENDER_URL RECIPIENT_URL RECIPIENT [SENDER_TOKEN RECIPIENT_TOKEN]
Prints the result as one line of JSON.
"""

import asyncio
import json
import sys

import websockets


def connect(url, token=None):
    headers = {"Authorization": f"Bearer {token}"} if token else None
    return websockets.connect(url, additional_headers=headers)


async def main(sender_url, recipient_url, recipient, *tokens):
    async with (
        connect(recipient_url, *tokens[1:]) as receiving,
        connect(sender_url, *tokens[:1]) as sending,
    ):
        nodes = [json.loads(await c.recv())["node"] for c in (sending, receiving)]
        send = {"type": "send", "id": "m1", "to": {"user": recipient}, "qos": 0, "body": "hi" * 1000}
        await sending.send(json.dumps(send))
        message = json.loads(await receiving.recv())
        receipt = json.loads(await sending.recv())
        print(json.dumps({"nodes": nodes, "message": message, "receipt": receipt}))


asyncio.run(asyncio.wait_for(main(*sys.argv[1:]), 20))
