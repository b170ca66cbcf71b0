"""Dispatches HTTP requests to their handlers (spec autorecovery-admin §9.1).

GET, PUT, POST and DELETE reach a path's handler, which decides which of them it supports; other methods get 405. An
unknown path gets Java's 404 page. A handler's failure is logged, and gets 500.
"""

from __future__ import annotations

import logging
from collections.abc import Collection, Mapping
from typing import Protocol

from ..errors import NoSuchLedger, NoSuchLedgerOnMetadataError
from .browsers import is_cross_site, refusal
from .messages import BadBodyError, Handler, Reply, Request, text

log = logging.getLogger(__name__)

METHODS = ("DELETE", "POST", "GET", "PUT")

PROBES = frozenset({"/heartbeat", "/api/v1/bookie/is_ready", "/api/v1/bookie/state", "/api/v1/autorecovery/is_ready"})
WRITING_GETS = frozenset({"/api/v1/bookie/sanity"})

NOT_FOUND = Reply(
    404, b"<html><body><h1>Resource not found</h1></body></html>", content_type="text/html; charset=utf-8"
)
FAILED = text("Internal Server Error", 500)


class Authentication(Protocol):
    """Checks the credentials of requests."""

    def refusal(self, request: Request, *, needs_admin: bool) -> Reply | None:
        """Return the response to a request that is not allowed, else None."""


class Routes:
    """Checks each request's origin and credentials, and dispatches it by path."""

    def __init__(
        self,
        handlers: Mapping[str, Handler],
        allowed_hosts: Collection[str] = (),
        authenticator: Authentication | None = None,
        public: Collection[str] = PROBES,
        *,
        loopback: bool = False,
    ) -> None:
        """`allowed_hosts`: names that browsers may use, besides `localhost` and IP addresses. `public`: paths that need
        no credentials. `loopback`: whether the server listens on a loopback address."""
        self._authenticator = authenticator
        self._public = public
        self._loopback = loopback
        self._allowed_hosts = {name.strip().lower() for name in allowed_hosts}
        self._handlers = handlers

    async def answer(self, request: Request) -> Reply:
        """Return the handler's response, or an error response. Raises only if it is cancelled."""
        handler = self._handlers.get(request.path)
        if handler is None:
            return NOT_FOUND
        if request.method not in METHODS:
            return Reply(405, allow=",".join(METHODS))
        reply = await self._call(handler, request)
        if request.method != "GET" and request.path.startswith("/api/"):
            # A body with settings may contain secrets.
            details = "" if request.path.endswith("/server_config") else (dict(request.parameters), request.body[:200])
            log.info("%s %s %.300r from %s: %d", request.method, request.path, details, request.peer, reply.status)
        return reply

    def _refusal(self, request: Request) -> Reply | None:
        writes = request.method != "GET" or request.path in WRITING_GETS
        check_all = self._loopback and request.path not in PROBES
        if request.path.startswith("/api/") and (reason := refusal(request, self._allowed_hosts, check_all=check_all)):
            return text(reason, 403)
        if request.path in WRITING_GETS and is_cross_site(request):
            return text("cross-origin requests are not allowed", 403)
        if self._authenticator is None or (request.path in self._public and not writes):
            return None
        return self._authenticator.refusal(request, needs_admin=writes)

    async def _call(self, handler: Handler, request: Request) -> Reply:
        if (refused := self._refusal(request)) is not None:
            return refused
        try:
            return await handler(request)
        except BadBodyError as error:
            return text(f"Failed to handle the request, exception: {error}", 400)
        except (NoSuchLedger, NoSuchLedgerOnMetadataError) as error:
            return text(str(error), 404)
        except Exception:
            log.exception("%s %s failed", request.method, request.path)
            return FAILED
