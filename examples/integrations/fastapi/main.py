"""A pydantic-ai agent behind its stock Vercel AI adapter, with Ringpost added."""

import logging
import os
from contextlib import asynccontextmanager
from pathlib import Path
from uuid import UUID, uuid4

import uvicorn
from fastapi import Depends, FastAPI, Request
from fastapi.responses import (
    FileResponse,
    HTMLResponse,
    PlainTextResponse,
    RedirectResponse,
    StreamingResponse,
)
from pydantic_ai import Agent
from pydantic_ai.models.openai import OpenAIChatModel
from pydantic_ai.providers.openai import OpenAIProvider
from pydantic_ai.ui.vercel_ai import VercelAIAdapter
from ringpost import AsyncBackend, Rejection, RingpostError, drain_relays, relay, sign_token

PAGE = """<!doctype html><meta charset="utf-8"><title>Chat</title>
<div id="root"></div><script type="module" src="/page.js"></script>"""

provider = OpenAIProvider(os.environ["MODEL_URL"], os.getenv("MODEL_API_KEY", "none"))
agent = Agent(OpenAIChatModel(os.environ["MODEL"], provider=provider))

ringpost = AsyncBackend(os.getenv("RINGPOST_NODES", "http://localhost:7201").split(","))
urls = os.getenv("RINGPOST_URLS", "localhost:7001").split(",")


@agent.tool_plain
def add(a: int, b: int) -> int:
    """Adds two numbers."""
    return a + b


def current_user() -> str:
    """Replace this with your login."""
    return "alice"


@asynccontextmanager
async def lifespan(app: FastAPI):
    yield
    await drain_relays()


app = FastAPI(lifespan=lifespan)


@app.exception_handler(Rejection)
async def reject(request: Request, error: Rejection):
    return PlainTextResponse(error.message, error.status)


@app.put("/api/chats/{chat_id}")
async def open_chat(chat_id: UUID, user: str = Depends(current_user)):
    room = f"chat:{user}:{chat_id}"
    try:
        await ringpost.with_timeout(2).add_member(room, user)
    except RingpostError:
        logging.exception("Could not join %s", room)
    return {"room": room, "user": user, "urls": urls}


@app.post("/api/token")
async def token(user: str = Depends(current_user)):
    return sign_token({"sub": user}, os.environ["JWT_SECRET"])


@app.post("/api/chat")
async def chat(request: Request, user: str = Depends(current_user)):
    adapter = await VercelAIAdapter.from_request(request, agent=agent, sdk_version=7)
    body = await request.json()
    events = adapter.encode_stream(adapter.run_stream())
    events = await relay(ringpost, events, room=body["id"], user=user, body=body)
    return StreamingResponse(events, media_type="text/event-stream")


@app.get("/")
async def page(chat: UUID | None = None):
    return HTMLResponse(PAGE) if chat else RedirectResponse(f"/?chat={uuid4()}")


@app.get("/page.js")
async def script():
    return FileResponse(Path(__file__).parent / "dist/page.js")


if __name__ == "__main__":
    uvicorn.run(app, port=int(os.getenv("PORT", "3000")), access_log=False)
