"""Authentication: exchanges a password for a session cookie, and the cookie for Ringpost tokens."""

import asyncio
import hashlib
import hmac
import secrets
import time
from dataclasses import dataclass
from urllib.parse import unquote

from aiohttp import web
from ringpost import sign_token

COOKIE = "desk_session"
# Names the user that the requesting tab shows.
USER_HEADER = "X-Desk-User"
SESSION_TTL_S = 8 * 3600
# Tokens cannot be revoked, so keep them short-lived. The client renews them without reconnecting.
TOKEN_TTL_S = 300


def hash_password(password: str, salt: bytes) -> bytes:
    return hashlib.pbkdf2_hmac("sha256", password.encode(), salt, 600_000)


@dataclass(frozen=True)
class Account:
    name: str
    role: str  # "customer" or "agent"
    salt: bytes
    password_hash: bytes

    @classmethod
    def create(cls, name: str, role: str, password: str):
        salt = secrets.token_bytes(16)
        return cls(name, role, salt, hash_password(password, salt))


@dataclass(frozen=True)
class Session:
    account: Account
    expires: float


class Login:
    """Login and session routes. If your application already has a login, keep `token` and `account_of`."""

    def __init__(self, accounts: dict[str, Account], jwt_secret: str, client_urls: list[str]):
        self._accounts = accounts
        self._jwt_secret = jwt_secret
        self._client_urls = client_urls
        self._sessions: dict[str, Session] = {}

    async def token(self, request: web.Request):
        # The token grants no permissions. Those come from room memberships, which the backend can
        # change at any time.
        account = self.account_of(request)
        claims = {"sub": account.name, "role": account.role, "aud": "ringpost"}
        return web.json_response({"token": sign_token(claims, self._jwt_secret, expires_in_s=TOKEN_TTL_S)})

    async def me(self, request: web.Request):
        account = self._session_of(request).account
        return web.json_response({"user": account.name, "role": account.role, "nodes": self._client_urls})

    async def log_in(self, request: web.Request):
        form = await request.post()
        account = self._accounts.get(str(form.get("user")))
        # Hash even for an unknown user, so that timing does not reveal which accounts exist.
        salt = account.salt if account else b""
        digest = await asyncio.to_thread(hash_password, str(form.get("password", "")), salt)
        if not account or not hmac.compare_digest(digest, account.password_hash):
            raise web.HTTPForbidden(text="Incorrect username or password.")

        self._sessions = {id: session for id, session in self._sessions.items() if session.expires > time.time()}
        id = secrets.token_urlsafe(32)
        self._sessions[id] = Session(account, time.time() + SESSION_TTL_S)
        response = web.json_response({})
        is_https = request.headers["Origin"].startswith("https:")
        response.set_cookie(COOKIE, id, max_age=SESSION_TTL_S, httponly=True, samesite="Strict", secure=is_https)
        return response

    async def log_out(self, request: web.Request):
        self.account_of(request)  # An outdated tab must not end another user's session.
        del self._sessions[request.cookies[COOKIE]]
        response = web.json_response({})
        response.del_cookie(COOKIE)
        return response

    def account_of(self, request: web.Request) -> Account:
        """Returns the logged-in account, provided that the requesting tab shows the same user.

        All tabs share the cookie, so a login in one of them changes it for the others.
        """
        account = self._session_of(request).account
        if unquote(request.headers.get(USER_HEADER, "")) != account.name:
            raise web.HTTPUnauthorized(text="Please log in.")
        return account

    def _session_of(self, request: web.Request) -> Session:
        session = self._sessions.get(request.cookies.get(COOKIE, ""))
        if not session or session.expires < time.time():
            raise web.HTTPUnauthorized(text="Please log in.")
        return session
