"""HTTP routes. The backend holds no WebSockets, because browsers connect directly to the nodes."""

import logging
from dataclasses import dataclass
from pathlib import Path

from aiohttp import web
from ringpost import AsyncBackend, RingpostError

from .assistant import Assistant
from .hooks import Hooks
from .login import Account, Login
from .tickets import Tickets

PAGE = Path(__file__).resolve().parent.parent / "page"
TICKET = r"/api/tickets/{room:ticket:[^/]+}"


@dataclass(frozen=True, repr=False)
class Settings:
    origins: list[str]  # origins that serve the web app
    client_urls: list[str]  # node URLs for browsers
    admin_urls: list[str]  # node URLs for this backend
    api_key: str
    jwt_secret: str
    webhook_secret: str
    client_directory: Path  # source directory of the JavaScript client


def create_app(settings: Settings, accounts: dict[str, Account]) -> web.Application:
    ringpost = AsyncBackend(settings.admin_urls, api_key=settings.api_key)
    login = Login(accounts, settings.jwt_secret, settings.client_urls)
    tickets = Tickets(ringpost, login, agents=[name for name, account in accounts.items() if account.role == "agent"])
    assistant = Assistant(ringpost)
    hooks = Hooks(settings.webhook_secret, ringpost, assistant)

    async def lifetime(_):
        async with ringpost:
            yield
            await assistant.stop()

    app = web.Application(middlewares=[browser_security(settings), report_outages])
    app.cleanup_ctx.append(lifetime)
    app.router.add_post("/api/login", login.log_in)
    app.router.add_post("/api/logout", login.log_out)
    app.router.add_post("/api/me", login.me)
    app.router.add_post("/api/token", login.token)
    app.router.add_post("/api/tickets", tickets.open)
    app.router.add_post(f"{TICKET}/escalate", tickets.escalate)
    app.router.add_post(f"{TICKET}/close", tickets.close)
    app.router.add_post("/hooks/access", hooks.access)
    app.router.add_post("/hooks/events", hooks.events)
    app.router.add_get("/", index)
    app.router.add_static("/page", PAGE)
    app.router.add_static("/ringpost", settings.client_directory)
    return app


async def index(_):
    return web.FileResponse(PAGE / "index.html")


def browser_security(settings: Settings):
    """Returns middleware that blocks cross-site requests and sets a Content Security Policy."""
    # Allow both schemes: the client looks up its user's node over HTTP, then opens a WebSocket.
    nodes = " ".join(f"{url} {url.replace('ws', 'http', 1)}" for url in settings.client_urls)
    policy = f"default-src 'self'; connect-src 'self' {nodes}; base-uri 'none'; frame-ancestors 'none'"
    headers = {"Content-Security-Policy": policy, "X-Content-Type-Options": "nosniff", "Cache-Control": "no-cache"}

    @web.middleware
    async def middleware(request: web.Request, handler):
        if request.path.startswith("/api/") and request.headers.get("Origin") not in settings.origins:
            raise web.HTTPForbidden(text="Cross-site requests are not allowed.")
        response = await handler(request)
        response.headers.update(headers)
        return response

    return middleware


@web.middleware
async def report_outages(request: web.Request, handler):
    try:
        return await handler(request)
    except RingpostError as error:
        logging.error("%r: %s", request.path, error)
        raise web.HTTPServiceUnavailable(text="Something went wrong. Please try again later.") from error
