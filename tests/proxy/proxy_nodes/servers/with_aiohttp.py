"""The server that smuggling.rs describes, on aiohttp."""

import asyncio
import logging

from aiohttp import web

SURPLUS = b"HTTP/1.1 200 OK\r\nContent-Length: 7\r\n\r\nsurplus"


async def respond(request):
    target = request.raw_path
    if request.path == "/read":
        await request.read()
    if request.path == "/surplus":
        # aiohttp never exceeds a Content-Length by itself. The handler ends with the connection.
        request.transport.write(SURPLUS * 2)
        await asyncio.Future()
    status = 413 if request.path == "/reject" else 200
    return web.Response(status=status, text=target, headers={"Target": target})


async def main():
    runner = web.ServerRunner(web.Server(respond, handler_cancellation=True))
    await runner.setup()
    await web.TCPSite(runner, "127.0.0.1", 0).start()
    print(runner.addresses[0][1], flush=True)
    await asyncio.Future()


# The node hangs up on many of the attacks.
logging.disable()
asyncio.run(main())
