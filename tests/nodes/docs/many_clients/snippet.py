"""Runs the `websockets` client of docs/guides/other-languages.md for many users. Each user keeps writing to another one.

Arguments: file of the client, URL, file with the users.

Output: "TIME USER TEXT", with the time in milliseconds. TEXT is a line of the client, "lost" when a connection ends, or
"sent COUNT" at the end.
"""

import asyncio
import json
import signal
import sys
import time

# Ends this process if the test has died.
signal.alarm(600)
client_file, url, users_file = sys.argv[1:4]
with open(client_file) as file:
    PROGRAM = file.read().split("\nasync def main(")[0]


async def live(user, to, token, pause):
    is_stopped = False

    def say(*words, **_):
        nonlocal is_stopped
        text = " ".join(map(str, words))
        print(round(time.time() * 1000), user, text, flush=True)
        is_stopped |= text.endswith(': "stop"')

    names = {"print": say}
    exec(PROGRAM, names)

    class Client(names["Client"]):
        def __setattr__(self, name, value):
            if name == "ws" and value is None and getattr(self, "ws", None):
                say("lost")
            super().__setattr__(name, value)

    client = Client(url, token)
    running = asyncio.create_task(client.run())
    sent = 0
    while not is_stopped:
        await client.send(to, sent)
        sent += 1
        await asyncio.sleep(pause)
    say("sent", sent)
    await running


async def main():
    with open(users_file) as file:
        users = json.load(file)
    await asyncio.gather(*(live(**user) for user in users))


asyncio.run(main())
