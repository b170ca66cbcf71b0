"""Admits the browser of the person who started the console, through an address with a one-time secret.

Other users of the machine can reach a loopback port too. The secret is exchanged for a cookie, so that the address in
the browser's history and in the terminal is of no further use.
"""

from __future__ import annotations

import hmac
from collections.abc import Callable

from ..runtime import Runtime
from ..web.messages import Handler, Reply, Request, text

REFUSAL = "open the newest address that `bookkeeper console` has printed\n"


class SignIn:
    """`on_secret` is called after a sign-in, so that the next secret can be shown."""

    def __init__(self, runtime: Runtime, on_secret: Callable[[], None]) -> None:
        self._runtime, self._on_secret = runtime, on_secret
        self.secret = self._runtime.uuid()
        # Browsers share cookies among all ports of a host, so each console needs a name of its own.
        self._cookie = f"bookkeeper-{runtime.uuid()[:8]}={runtime.uuid()}"

    def refusal(self, request: Request, *, needs_admin: bool) -> Reply | None:  # noqa: ARG002
        """Return the response to a request without the cookie, else None."""
        cookies = request.headers.get("cookie", "").split(";")
        return None if any(_equal(each.strip(), self._cookie) for each in cookies) else text(REFUSAL, 403)

    def entrance(self, page: Handler) -> Handler:
        """Wrap the handler of the first page."""

        async def respond(request: Request) -> Reply:
            if (given := request.parameters.get("secret")) is None:
                return await page(request)
            if request.method == "GET" and _equal(given, self.secret):
                self.secret = self._runtime.uuid()
                self._on_secret()
            elif refused := self.refusal(request, needs_admin=False):
                return refused
            cookie = f"{self._cookie}; HttpOnly; SameSite=Strict; Path=/"
            return Reply(303, headers=(("location", "/"), ("set-cookie", cookie), ("cache-control", "no-store")))

        return respond


def _equal(given: str, known: str) -> bool:
    return hmac.compare_digest(given.encode(errors="replace"), known.encode())
