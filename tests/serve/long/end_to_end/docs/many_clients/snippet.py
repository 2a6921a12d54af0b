"""Runs the `websockets` client from docs/guides/other-languages.md for many users.

Usage: snippet.py CLIENT_FILE URL USERS_FILE

Each user keeps sending messages to another. Output lines have the form "TIME USER TEXT", with TIME
in milliseconds. TEXT is a line printed by the client, "lost" after a disconnect, or "sent COUNT"
once the user has stopped.
"""

import asyncio
import json
import signal
import sys
import time

# Exit eventually even if the test dies without killing this process.
signal.alarm(600)
client_file, url, users_file = sys.argv[1:4]
with open(client_file) as file:
    SOURCE = file.read().split("\nasync def main(")[0]


async def run_user(user, to, token, pause):
    is_stopped = False

    def log(*words, **_):
        nonlocal is_stopped
        text = " ".join(map(str, words))
        print(round(time.time() * 1000), user, text, flush=True)
        is_stopped |= text.endswith(': "stop"')

    names = {"print": log}
    exec(SOURCE, names)

    class Client(names["Client"]):
        def __setattr__(self, name, value):
            if name == "ws" and value is None and getattr(self, "ws", None):
                log("lost")
            super().__setattr__(name, value)

    client = Client(url, token)
    running = asyncio.create_task(client.run())
    sent = 0
    while not is_stopped:
        await client.send(to, sent)
        sent += 1
        await asyncio.sleep(pause)
    log("sent", sent)
    await running


async def main():
    with open(users_file) as file:
        users = json.load(file)
    await asyncio.gather(*(run_user(**user) for user in users))


asyncio.run(main())
