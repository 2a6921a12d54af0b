"""Shared lists, one per room. A room stays in memory once it is loaded, and is saved on shutdown.

A client first receives the room's items, and then each item that anyone adds, including its own.
"""

import json
import os
import sqlite3
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, field
from pathlib import Path

from fastapi import FastAPI, WebSocket, WebSocketDisconnect


@dataclass
class Room:
    items: list[str]
    members: set[WebSocket] = field(default_factory=set)


db = sqlite3.connect(Path(os.environ.get("DATA_DIR", "."), "rooms.db"))
db.execute("CREATE TABLE IF NOT EXISTS rooms (name TEXT PRIMARY KEY, items TEXT)")
rooms: dict[str, Room] = {}


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncIterator[None]:
    yield
    with db:
        rows = [(name, json.dumps(room.items)) for name, room in rooms.items()]
        db.executemany("REPLACE INTO rooms VALUES (?, ?)", rows)


app = FastAPI(lifespan=lifespan)


@app.websocket("/rooms/{name}")
async def join(websocket: WebSocket, name: str) -> None:
    await websocket.accept()
    if name not in rooms:
        row = db.execute("SELECT items FROM rooms WHERE name = ?", [name]).fetchone()
        rooms[name] = Room(json.loads(row[0]) if row else [])
    room = rooms[name]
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
