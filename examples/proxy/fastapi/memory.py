"""The shared lists of main.py, without a database: rooms exist only in memory, and move between instances.

Its node needs `--key path:2 --handoff-path /handoff`.
"""

import json
from contextlib import suppress
from dataclasses import dataclass, field
from urllib.parse import unquote

from fastapi import FastAPI, WebSocket, WebSocketDisconnect
from ringpost import HandoffMiddleware


@dataclass
class Room:
    items: list[str]
    members: set[WebSocket] = field(default_factory=set)


# An empty room stays here until it is released.
rooms: dict[str, Room] = {}


async def release(name: str) -> str | None:
    return json.dumps(rooms.pop(name).items) if name in rooms else None


async def restore(name: str, state: bytes) -> None:
    rooms[name] = Room(json.loads(state))


app = FastAPI()
app.add_middleware(HandoffMiddleware, release=release, restore=restore)


@app.websocket("/rooms/{name}")
async def join(websocket: WebSocket, name: str) -> None:
    if unquote(websocket.headers.get("ringpost-key", "")) != name:
        return await websocket.close()
    room = rooms.setdefault(name, Room([]))
    await websocket.accept()
    room.members.add(websocket)
    try:
        await websocket.send_json({"items": room.items})
        async for item in websocket.iter_text():
            room.items.append(item)
            for member in list(room.members):
                # The member may have just left.
                with suppress(WebSocketDisconnect, RuntimeError):
                    await member.send_json({"added": item})
    finally:
        room.members.remove(websocket)
