"""Ringpost backend library: HTTP API client, streaming responses, tokens and webhooks."""

from . import types, webhook_types
from ._ai.relay import drain_relays, relay
from ._ai.request import Rejection
from ._async.backend import AsyncBackend
from ._deltas import Delta, Piped
from ._error import RingpostError
from ._handoff import HandoffMiddleware
from ._sync.backend import Backend
from ._text import text_of
from ._tokens import sign_token
from ._webhooks import verify_callback, verify_events

__all__ = [
    "AsyncBackend",
    "Backend",
    "Delta",
    "HandoffMiddleware",
    "Piped",
    "Rejection",
    "RingpostError",
    "drain_relays",
    "relay",
    "sign_token",
    "text_of",
    "types",
    "verify_callback",
    "verify_events",
    "webhook_types",
]
